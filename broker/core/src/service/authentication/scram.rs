//! The server's side of SCRAM (RFC 5802) on the verifiers of a user's password or token. Pure.
//!
//! A user that does not exist gets a challenge too, with a salt that is the same each time and on each node. So the
//! exchange does not tell which users exist, unless a password has another length of salt or more iterations.

use std::{num::NonZeroU32, ops::RangeInclusive};

use busbar_machine::catalog::{EARLIER_TOKENS_MAX, OctetString, Octets, Password, ScramHash};
use busbar_proto::{Reason, Refusal};
use ring::{digest, hmac, pbkdf2};
use subtle::ConstantTimeEq as _;

use super::user_token::SCRAM_ITERATIONS;

/// The iteration counts that Kafka allows.
const ITERATIONS: RangeInclusive<u32> = SCRAM_ITERATIONS.get()..=16_384;
const SALT_BYTES: RangeInclusive<usize> = 1..=128;

/// What a client must prove that it knows.
#[derive(Clone)]
pub struct ScramChallenge {
    pub(super) user: String,
    hash: ScramHash,
    /// Stands in for the salt and the keys of a user that does not exist.
    decoy: [u8; 16],
    /// The client may prove any of these, which share a salt and an iteration count. Empty if there is no such user.
    passwords: Vec<Password>,
}

impl ScramChallenge {
    /// `secret` keys the decoy salt. All nodes must have the same secret, and no client may know it.
    pub(super) fn new(hash: ScramHash, user: &str, passwords: Vec<Password>, secret: &[u8]) -> Self {
        let mut decoy = [0; 16];
        decoy.copy_from_slice(&hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, secret), user.as_bytes()).as_ref()[..16]);
        Self { user: user.to_owned(), hash, decoy, passwords }
    }

    pub fn hash(&self) -> ScramHash {
        self.hash
    }

    pub fn salt(&self) -> &[u8] {
        self.passwords.first().map_or(self.decoy.as_slice(), |password| password.salt.0.as_slice())
    }

    pub fn iterations(&self) -> u32 {
        self.passwords.first().map_or(SCRAM_ITERATIONS.get(), |password| password.iterations)
    }

    /// Whether both challenges are for the same passwords, or for none.
    pub(super) fn has_same_password(&self, other: &Self) -> bool {
        self.passwords == other.passwords
    }

    /// The id of the password that equals `text`. Takes milliseconds, also if there is no such user.
    pub(super) fn verify_text(&self, text: &str) -> Option<Octets<16>> {
        let derivation = match self.hash {
            ScramHash::Sha256 => pbkdf2::PBKDF2_HMAC_SHA256,
            ScramHash::Sha512 => pbkdf2::PBKDF2_HMAC_SHA512,
        };
        let algorithm = algorithm(self.hash);
        let mut salted = vec![0; algorithm.digest_algorithm().output_len()];
        // Kafka's tools salt the UTF-8 as it is, without SASLprep.
        pbkdf2::derive(derivation, NonZeroU32::new(self.iterations())?, self.salt(), text.as_bytes(), &mut salted);

        let [stored_key, _] = keys(algorithm, &salted);
        let is_match = |password: &&Password| bool::from(stored_key.as_slice().ct_eq(&password.stored_key.0));
        self.passwords.iter().find(is_match).map(|password| password.id)
    }

    /// The password's id and the server's signature of `message`, if `proof` is the client's. The work is the same if
    /// there is no such user.
    ///
    /// After rotations, up to `EARLIER_TOKENS_MAX` replaced tokens may be valid beside the current one. A wrong proof
    /// is always tried that many times and once more, so the timing does not reveal how many a user has.
    pub(super) fn verify(&self, message: &[u8], proof: &[u8]) -> Option<(Octets<16>, Vec<u8>)> {
        (0..=EARLIER_TOKENS_MAX).find_map(|index| self.verify_against(self.passwords.get(index), message, proof))
    }

    /// Recovers the client key from `proof`, and compares its hash with the stored key. Without a `password` the same
    /// work is done on the decoy, so that the timing does not reveal which users exist.
    fn verify_against(
        &self,
        password: Option<&Password>,
        message: &[u8],
        proof: &[u8],
    ) -> Option<(Octets<16>, Vec<u8>)> {
        let (stored_key, server_key) = match password {
            Some(password) => (password.stored_key.0.as_slice(), password.server_key.0.as_slice()),
            None => (self.decoy.as_slice(), self.decoy.as_slice()),
        };

        let algorithm = algorithm(self.hash);
        let sign = |key| hmac::sign(&hmac::Key::new(algorithm, key), message);
        let client_key: Vec<u8> = proof.iter().zip(sign(stored_key).as_ref()).map(|(a, b)| a ^ b).collect();
        let is_match = digest::digest(algorithm.digest_algorithm(), &client_key).as_ref().ct_eq(stored_key);
        // `zip` has ignored the end of a proof that is too long.
        if !bool::from(is_match) || proof.len() != stored_key.len() {
            return None;
        }
        let password = password?;
        Some((password.id, sign(server_key).as_ref().to_vec()))
    }
}

/// A password as Kafka's tools send it. `salted` is enough to log in, so it is not stored.
pub struct SaltedPassword<'a> {
    pub salt: &'a [u8],
    pub iterations: u32,
    pub salted: &'a [u8],
}

impl SaltedPassword<'_> {
    /// Checks the parameters, and derives the keys that the catalog stores. `id` must be random.
    pub(crate) fn verifiers(&self, hash: ScramHash, id: [u8; 16]) -> Result<Password, Refusal> {
        let &Self { salt, iterations, salted } = self;
        let algorithm = algorithm(hash);
        let faults = [
            (!ITERATIONS.contains(&iterations), "a password needs 4096 to 16384 iterations"),
            (!SALT_BYTES.contains(&salt.len()), "a password needs a salt of 1 to 128 bytes"),
            (salted.len() != algorithm.digest_algorithm().output_len(), "the password is not salted by this mechanism"),
        ];
        if let Some((_, fault)) = faults.into_iter().find(|(is_found, _)| *is_found) {
            return Err(Refusal::new(Reason::InvalidArgument, fault));
        }

        let [stored_key, server_key] = keys(algorithm, salted).map(OctetString);
        Ok(Password { id: Octets(id), salt: OctetString(salt.to_vec()), iterations, stored_key, server_key })
    }
}

/// The stored key and the server key (RFC 5802, section 3).
pub(super) fn keys(algorithm: hmac::Algorithm, salted_password: &[u8]) -> [Vec<u8>; 2] {
    let key = hmac::Key::new(algorithm, salted_password);
    let stored_key = digest::digest(algorithm.digest_algorithm(), hmac::sign(&key, b"Client Key").as_ref());
    [stored_key.as_ref().to_vec(), hmac::sign(&key, b"Server Key").as_ref().to_vec()]
}

fn algorithm(hash: ScramHash) -> hmac::Algorithm {
    if hash == ScramHash::Sha256 { hmac::HMAC_SHA256 } else { hmac::HMAC_SHA512 }
}

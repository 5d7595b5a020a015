//! The server's side of SCRAM (RFC 5802) on the verifiers of a user's token. Pure.
//!
//! A user that does not exist gets a challenge too, with a salt that is the same each time and on each node. So the
//! exchange does not tell which users exist.

use busbar_machine::catalog::{Octets, TokenVerifiers};
use ring::{digest, hmac};
use subtle::ConstantTimeEq as _;

use super::user_token::SCRAM_ITERATIONS;

/// The hash function of an exchange.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ScramHash {
    Sha256,
    Sha512,
}

/// What a client must prove that it knows.
pub struct ScramChallenge {
    pub(super) user: String,
    hash: ScramHash,
    salt: Octets<16>,
    /// `None` if there is no such user.
    verifiers: Option<TokenVerifiers>,
}

impl ScramChallenge {
    /// `secret` is any that all nodes have and no client has.
    pub(super) fn new(hash: ScramHash, user: &str, verifiers: Option<&TokenVerifiers>, secret: &[u8]) -> Self {
        let mut decoy = [0; 16];
        decoy.copy_from_slice(&hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, secret), user.as_bytes()).as_ref()[..16]);
        let salt = verifiers.map_or(Octets(decoy), |verifiers| verifiers.salt);
        Self { user: user.to_owned(), hash, salt, verifiers: verifiers.cloned() }
    }

    pub fn hash(&self) -> ScramHash {
        self.hash
    }

    pub fn salt(&self) -> [u8; 16] {
        self.salt.0
    }

    pub fn iterations(&self) -> u32 {
        self.verifiers.as_ref().map_or(SCRAM_ITERATIONS.get(), |verifiers| verifiers.iterations)
    }

    /// Whether both are for the same token, or for none.
    pub(super) fn has_same_token(&self, other: &Self) -> bool {
        self.verifiers == other.verifiers
    }

    /// The server's signature of `message`, if `proof` is the client's. The work is the same if there is no such user.
    pub(super) fn verify(&self, message: &[u8], proof: &[u8]) -> Option<Vec<u8>> {
        let (stored_key, server_key): (&[u8], &[u8]) = match (&self.verifiers, self.hash) {
            (Some(it), ScramHash::Sha256) => (&it.scram_sha_256.stored_key.0, &it.scram_sha_256.server_key.0),
            (Some(it), ScramHash::Sha512) => (&it.scram_sha_512.stored_key.0, &it.scram_sha_512.server_key.0),
            (None, _) => (&self.salt.0, &self.salt.0),
        };
        let algorithm = if self.hash == ScramHash::Sha256 { hmac::HMAC_SHA256 } else { hmac::HMAC_SHA512 };
        let sign = |key| hmac::sign(&hmac::Key::new(algorithm, key), message);
        let client_key: Vec<u8> = proof.iter().zip(sign(stored_key).as_ref()).map(|(a, b)| a ^ b).collect();
        let is_match = digest::digest(algorithm.digest_algorithm(), &client_key).as_ref().ct_eq(stored_key);
        let is_proven = bool::from(is_match) && proof.len() == stored_key.len() && self.verifiers.is_some();
        is_proven.then(|| sign(server_key).as_ref().to_vec())
    }
}

//! The tokens of users: `busbar_<name>_<64 hex digits>`. The name says whose verifiers to check, and the digits are 256
//! random bits.
//!
//! A slow hash protects passwords that can be guessed, and these tokens can't be. So a bearer token is checked with one
//! salted HMAC, which is as cheap as a lookup in a cache, also for a wrong token. Only SCRAM's keys use PBKDF2.

use std::num::NonZeroU32;

use busbar_machine::catalog::{EARLIER_TOKENS_MAX, Octets, ScramKeys, TokenVerifiers, check_user_name};
use rand::CryptoRng;
use ring::{hmac, pbkdf2};
use subtle::ConstantTimeEq as _;

/// Lets people and secret scanners recognize a token.
const PREFIX: &str = "busbar_";
const SECRET_BYTES: usize = 32;
/// The minimum of RFC 7677, and Kafka's default.
pub(super) const SCRAM_ITERATIONS: NonZeroU32 = NonZeroU32::new(4096).expect("not zero");

/// A new token for a user, and its verifiers. Takes milliseconds.
pub(crate) fn issue(name: &str, salt: [u8; 16], random: &mut impl CryptoRng) -> (String, TokenVerifiers) {
    let mut secret = [0; SECRET_BYTES];
    random.fill_bytes(&mut secret);
    let token = format!("{PREFIX}{name}_{}", secret.map(|byte| format!("{byte:02x}")).concat());
    let verifiers = TokenVerifiers {
        salt: Octets(salt),
        bearer: bearer_verifier(&token, &salt),
        iterations: SCRAM_ITERATIONS.get(),
        scram_sha_256: scram_keys(pbkdf2::PBKDF2_HMAC_SHA256, hmac::HMAC_SHA256, &token, &salt),
        scram_sha_512: scram_keys(pbkdf2::PBKDF2_HMAC_SHA512, hmac::HMAC_SHA512, &token, &salt),
    };
    (token, verifiers)
}

/// The user that a token names; `None` if the text is not in the form of a user's token.
pub(super) fn user_of(token: &str) -> Option<&str> {
    let (name, secret) = token.strip_prefix(PREFIX)?.rsplit_once('_')?;
    (secret.len() == SECRET_BYTES * 2 && check_user_name(name).is_ok()).then_some(name)
}

/// The id of `token`, if it is one of a user's `valid` tokens, which share a salt. The work is the same for a wrong token
/// and for a user that does not exist.
pub(super) fn matching_id<'a>(token: &str, valid: impl IntoIterator<Item = &'a TokenVerifiers>) -> Option<Octets<16>> {
    let mut valid = valid.into_iter().peekable();
    let salt = valid.peek().map_or([0; 16], |verifiers| verifiers.salt.0);
    let presented = bearer_verifier(token, &salt);

    // Always compare as many tokens as a user can have, with zeros in the place of the missing ones.
    let mut id = None;
    for _ in 0..=EARLIER_TOKENS_MAX {
        let verifiers = valid.next();
        let expected = verifiers.map_or([0; 32], |verifiers| verifiers.bearer.0);
        if bool::from(presented.0.ct_eq(&expected)) {
            id = verifiers.map(TokenVerifiers::id);
        }
    }
    id
}

fn bearer_verifier(token: &str, salt: &[u8]) -> Octets<32> {
    octets(hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, salt), token.as_bytes()).as_ref())
}

/// RFC 5802, section 3. A token is printable ASCII, which SASLprep leaves as it is.
fn scram_keys<const N: usize>(
    derivation: pbkdf2::Algorithm,
    mac: hmac::Algorithm,
    password: &str,
    salt: &[u8],
) -> ScramKeys<N> {
    let mut salted_password = [0; N];
    pbkdf2::derive(derivation, SCRAM_ITERATIONS, salt, password.as_bytes(), &mut salted_password);
    let [stored_key, server_key] = super::scram::keys(mac, &salted_password);
    ScramKeys { stored_key: octets(&stored_key), server_key: octets(&server_key) }
}

fn octets<const N: usize>(hash: &[u8]) -> Octets<N> {
    Octets(hash.try_into().expect("N is the length of the hash"))
}

#[cfg(test)]
mod tests {
    use base64::{Engine as _, engine::general_purpose::STANDARD};
    use ring::digest;

    use super::*;

    const SALT: &str = "W22ZaJ0SNY7soEsUEjb6gQ==";

    /// Plays the server in the exchange of RFC 7677, section 3.
    #[test]
    fn the_keys_serve_scram_sha_256() {
        let salt = STANDARD.decode(SALT).unwrap();
        let keys = scram_keys::<32>(pbkdf2::PBKDF2_HMAC_SHA256, hmac::HMAC_SHA256, "pencil", &salt);
        let nonce = "rOprNGfwEbeRWgbNEkqO%hvYDpWUa2RaTCAfuxFIlj)hNlF$k0";
        let exchange = format!("n=user,r=rOprNGfwEbeRWgbNEkqO,r={nonce},s={SALT},i=4096,c=biws,r={nonce}");
        let sign = |key: Octets<32>| hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &key.0), exchange.as_bytes());
        let proof = STANDARD.decode("dHzbZapWIk4jUhN+Ute9ytag9zjfMHgsqmmiz7AndVQ=").unwrap();
        let client_key: Vec<u8> = proof.iter().zip(sign(keys.stored_key).as_ref()).map(|(a, b)| a ^ b).collect();
        assert_eq!(digest::digest(&digest::SHA256, &client_key).as_ref(), keys.stored_key.0);
        assert_eq!(STANDARD.encode(sign(keys.server_key)), "6rriTRBi23WpRR/wtup+mMhUZUn/dB5nLTJRsjl95G4=");
    }

    /// The expected values are from Python's `hashlib` and `hmac`.
    #[test]
    fn the_other_verifiers_are_pinned() {
        let salt = STANDARD.decode(SALT).unwrap();
        let keys = scram_keys::<64>(pbkdf2::PBKDF2_HMAC_SHA512, hmac::HMAC_SHA512, "pencil", &salt);
        assert_eq!(
            STANDARD.encode(keys.stored_key.0),
            "6AAub3065EYRmyFpM2RNwqK+eGnrkYuEWbXn19LsEmBqzu8QaCXNc1FwpnX9NhH2hK/60dzj9DoO5DvVkOHbvg=="
        );
        assert_eq!(
            STANDARD.encode(keys.server_key.0),
            "jZHbYjC1aHh0/hKbxyBuGFjDrgjgKTT1esA7awWiKcRZ0o/0b1yWEebBeSVkkCFewf91nLDfKF24mvD5nmE6rA=="
        );
        assert_eq!(STANDARD.encode(bearer_verifier("pencil", &salt).0), "7TmYlyoIRY9EVVS1BRPZHjJXB6z9kjBphif09+fWK74=");
    }

    #[test]
    fn a_token_names_its_user_and_matches_only_its_own_verifiers() {
        let [(token, verifiers), (other, newer)] = [(); 2].map(|()| issue("eu_shop.1", [7; 16], &mut rand::rng()));
        assert_eq!(user_of(&token), Some("eu_shop.1"));
        assert!(token.chars().all(|c| c.is_ascii_alphanumeric() || "._-".contains(c)));
        assert_ne!(verifiers.id(), newer.id());
        assert_eq!(matching_id(&token, [&newer, &verifiers]), Some(verifiers.id()));
        assert_eq!(matching_id(&other, [&verifiers]), None);
        assert_eq!(matching_id(&token, []), None);
        assert_eq!(matching_id(&token.replace("eu_shop.1", "admin"), [&verifiers]), None);
        for malformed in ["", "busbar_", "busbar_shop", &token[1..], &token[..token.len() - 1]] {
            assert_eq!(user_of(malformed), None);
        }
    }
}

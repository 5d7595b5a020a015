//! What the catalog stores of a user's token: salted hashes, from which the token can't be recovered. The proposer
//! computes them.

use std::fmt;

use base64::{Engine as _, engine::general_purpose::STANDARD};
use serde::{Deserialize, Deserializer, Serialize, Serializer, de::Error as _};

/// The salted verifiers of one token.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TokenVerifiers {
    /// Random, so it also identifies the token.
    pub salt: Octets<16>,
    /// HMAC-SHA-256 of the token, with the salt as its key.
    pub bearer: Octets<32>,
    /// SCRAM's iteration count.
    pub iterations: u32,
    /// The keys for SCRAM-SHA-256, with the token as the password.
    pub scram_sha_256: ScramKeys<32>,
    /// The keys for SCRAM-SHA-512.
    pub scram_sha_512: ScramKeys<64>,
}

/// What a SCRAM server stores for one hash function (RFC 5802, section 3).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ScramKeys<const N: usize> {
    /// Verifies the client's proof.
    pub stored_key: Octets<N>,
    /// Signs the server's response.
    pub server_key: Octets<N>,
}

/// Bytes that are serialized as base64, and that `Debug` does not show.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Octets<const N: usize>(pub [u8; N]);

impl<const N: usize> fmt::Debug for Octets<N> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "[{N} bytes]")
    }
}

impl<const N: usize> Serialize for Octets<N> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&STANDARD.encode(self.0))
    }
}

impl<'de, const N: usize> Deserialize<'de> for Octets<N> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let bytes = STANDARD.decode(String::deserialize(deserializer)?).ok().and_then(|bytes| bytes.try_into().ok());
        bytes.map(Self).ok_or_else(|| D::Error::custom(format_args!("expected {N} bytes in base64")))
    }
}

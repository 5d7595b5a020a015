//! A backup: a copy of the catalog, or of one shard's offsets, in the bucket.
//!
//! ```text
//! backup = version u8 | written_ms | length, content | crc32 of all before, u32 big-endian
//! ```

use bytes::Bytes;

use super::manifest::{decode_checksummed, encode_checksummed};
use crate::codec::DecodeError;

/// The envelope of a backup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Backup {
    /// When the copy was made, in milliseconds since the Unix epoch.
    pub written_ms: i64,
    /// An encoded [`Catalog`](crate::catalog::Catalog) or [`SavedGroups`](crate::group::SavedGroups).
    pub content: Bytes,
}

fields!(Backup { written_ms, content });

impl Backup {
    /// Encodes the backup.
    pub fn encode(&self) -> Bytes {
        encode_checksummed(self)
    }

    /// Decodes a backup that fills all of `bytes`.
    ///
    /// # Errors
    /// The bytes are corrupt, or have an unknown version.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        decode_checksummed("the backup", bytes)
    }
}

//! Maps a key to a partition with murmur2, as Kafka's Java client does by default. librdkafka does so with
//! `partitioner=murmur2_random`; its default and sarama's use other hashes.
//! The broker maps a consumer group to its shard in the same way.
//!
//! Invariant: a key's partition does not change while the partition count stays the same.

use std::{fmt, str::FromStr};

use crate::{Reason, Refusal, ids::PartitionId, v1};

/// The topic that `busbar lock` uses by default, and creates if it is missing.
pub const LOCKS_TOPIC: &str = "busbar-locks";

/// The version of a key in a topic with a key index: the offset of the key's last record. The incarnation identifies
/// one numbering of the topic's offsets, so a version from a deleted, restored or recovered topic never matches.
///
/// The text form is `OFFSET-INCARNATION`, the latter as 16 hex digits. Versions of one incarnation are ordered by offset.
///
/// ```
/// use busbar_proto::keys::Version;
///
/// assert_eq!("7-00000000000000ff".parse(), Ok(Version::new(7, 255)));
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Version {
    incarnation: u64,
    offset: u64,
}

impl Version {
    /// The version of the record at `offset`.
    pub const fn new(offset: u64, incarnation: u64) -> Self {
        Self { incarnation, offset }
    }

    /// The record's offset in its partition.
    pub const fn offset(self) -> u64 {
        self.offset
    }

    /// The numbering that the offset belongs to.
    pub const fn incarnation(self) -> u64 {
        self.incarnation
    }
}

impl fmt::Display for Version {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}-{:016x}", self.offset, self.incarnation)
    }
}

impl FromStr for Version {
    type Err = Refusal;

    fn from_str(text: &str) -> Result<Self, Refusal> {
        let parse = || {
            let (offset, incarnation) = text.split_once('-')?;
            let version = Self::new(offset.parse().ok()?, u64::from_str_radix(incarnation, 16).ok()?);
            // Only the exact form passes, so that a version that was cut short is an error and not a mismatch.
            (version.to_string() == text).then_some(version)
        };
        let expected = "a version is an offset, `-` and 16 hex digits, such as 7-00c0ffee00c0ffee";
        parse().ok_or_else(|| Refusal::new(Reason::InvalidArgument, expected))
    }
}

impl From<v1::KeyVersion> for Version {
    fn from(version: v1::KeyVersion) -> Self {
        Self::new(version.offset, version.incarnation)
    }
}

impl From<Version> for v1::KeyVersion {
    fn from(version: Version) -> Self {
        Self { offset: version.offset, incarnation: version.incarnation }
    }
}

/// The partition of a key among `partitions` (at least 1).
pub fn partition_of_key(key: &[u8], partitions: u32) -> PartitionId {
    assert!(partitions > 0, "a topic has at least one partition");
    PartitionId::new((murmur2(key) & 0x7fff_ffff) % partitions)
}

/// MurmurHash2, 32 bits, with the seed that Kafka uses.
fn murmur2(data: &[u8]) -> u32 {
    const SEED: u32 = 0x9747_b28c;
    const M: u32 = 0x5bd1_e995;
    const R: u32 = 24;

    // The length is mixed in as 32 bits: a key is far below 4 GiB.
    let mut hash = SEED ^ data.len() as u32;
    let (words, tail) = data.as_chunks::<4>();
    for word in words {
        let mut k = u32::from_le_bytes(*word).wrapping_mul(M);
        k = (k ^ (k >> R)).wrapping_mul(M);
        hash = hash.wrapping_mul(M) ^ k;
    }

    if !tail.is_empty() {
        let rest = tail.iter().rev().fold(0, |rest, &byte| (rest << 8) | u32::from(byte));
        hash = (hash ^ rest).wrapping_mul(M);
    }

    hash = (hash ^ (hash >> 13)).wrapping_mul(M);
    hash ^ (hash >> 15)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The vectors that Kafka's own tests check (`UtilsTest`), as signed numbers.
    #[test]
    fn murmur2_as_kafka() {
        for (key, want) in [
            ("21", -973_932_308_i32),
            ("foobar", -790_332_482),
            ("a-little-bit-long-string", -985_981_536),
            ("a-little-bit-longer-string", -1_486_304_829),
            ("lkjh234lh9fiuh90y23oiuhsafujhadof229phr9h19h89h8", -58_897_971),
            ("abc", 479_470_107),
        ] {
            assert_eq!(murmur2(key.as_bytes()) as i32, want, "{key:?}");
        }
    }

    #[test]
    fn a_version_has_one_text_form() {
        for version in [Version::new(0, 0), Version::new(7, 0x00c0_ffee), Version::new(u64::MAX, u64::MAX)] {
            assert_eq!(version.to_string().parse(), Ok(version));
            assert_eq!(Version::from(v1::KeyVersion::from(version)), version);
        }
        for text in ["", "7", "7-", "7-ff", "+7-00000000000000ff", "7-+0000000000000ff", "-1-00000000000000ff"] {
            assert!(text.parse::<Version>().is_err(), "{text}");
        }
    }

    #[test]
    fn the_sign_is_dropped_not_negated() {
        // -973932308 & 0x7fffffff = 1173551340
        assert_eq!(partition_of_key(b"21", 1000), PartitionId::new(340));
    }
}

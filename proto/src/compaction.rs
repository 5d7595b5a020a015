//! The key digest: the hashes of a batch's keys, sent beside the batch. It lets a broker find superseded records
//! without decompressing the batch. Without a digest the broker reads the keys from the records. It is not a checksum.
//!
//! ```text
//!  version u8 = 1 | count u16 | tombstones, one bit a record, low bits first, the rest zero | count x hash, 16 bytes
//! ```
//! Numbers are big-endian. Bits and hashes are in record order. A tombstone is a record with a null value; it deletes
//! its key.
//!
//! The hash is 128-bit XXH3: among a trillion keys in one partition, the probability of any collision is below 10^-14.
//! XXH3 does not resist deliberate collisions, but a producer that crafts them could overwrite any key anyway.
//!
//! Invariants: decoding never panics, allocates nothing, and rejects input longer than
//! [`limits::KEY_DIGEST_BYTES_MAX`]. Each digest has exactly one encoding.

use bytes::{BufMut as _, Bytes, BytesMut};

use crate::limits;

const VERSION: u8 = 1;
/// Version and count.
const HEAD_BYTES: usize = 3;
const HASH_BYTES: usize = 16;

/// Encoded size of a digest of that many records.
pub const fn key_digest_bytes(records: usize) -> usize {
    HEAD_BYTES + records.div_ceil(8) + records * HASH_BYTES
}

const _: () = assert!(key_digest_bytes(limits::COMPACTED_BATCH_RECORDS_MAX as usize) == limits::KEY_DIGEST_BYTES_MAX);
const _: () = assert!(limits::COMPACTED_BATCH_RECORDS_MAX <= u16::MAX as u32);

/// The hash of a record's key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct KeyHash(u128);

impl KeyHash {
    /// Hashes a key.
    pub fn of(key: &[u8]) -> Self {
        Self(twox_hash::XxHash3_128::oneshot(key))
    }

    /// The hash that [`Self::get`] has returned.
    pub const fn new(number: u128) -> Self {
        Self(number)
    }

    /// The hash as a number.
    pub const fn get(self) -> u128 {
        self.0
    }
}

/// Why bytes are not a valid key digest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum KeyDigestError {
    /// Over [`limits::KEY_DIGEST_BYTES_MAX`].
    #[error("it has {0} bytes, at most {max} are allowed", max = limits::KEY_DIGEST_BYTES_MAX)]
    TooLong(usize),
    /// An unknown format version.
    #[error("unknown version {0}")]
    Version(u8),
    /// The length does not match the record count.
    #[error("{bytes} bytes is the wrong length for a digest of {records} records")]
    Length {
        /// The declared record count.
        records: usize,
        /// The digest's length.
        bytes: usize,
    },
    /// Tombstone bits are set beyond the record count.
    #[error("it has tombstone bits beyond its record count")]
    Bits,
}

/// A record's key and whether the record deletes it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Keyed {
    /// The key's hash.
    pub hash: KeyHash,
    /// Whether the value is null.
    pub tombstone: bool,
}

/// The key hashes of a batch's records, in order, as reported by the producer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeyDigest<'a> {
    tombstones: &'a [u8],
    hashes: &'a [[u8; HASH_BYTES]],
}

impl<'a> KeyDigest<'a> {
    /// Decodes a digest that fills all of `bytes`.
    ///
    /// # Errors
    /// [`KeyDigestError`].
    pub fn decode(bytes: &'a [u8]) -> Result<Self, KeyDigestError> {
        if bytes.len() > limits::KEY_DIGEST_BYTES_MAX {
            return Err(KeyDigestError::TooLong(bytes.len()));
        }
        let Some((&[version, high, low], rest)) = bytes.split_first_chunk::<HEAD_BYTES>() else {
            return Err(KeyDigestError::Length { records: 0, bytes: bytes.len() });
        };
        if version != VERSION {
            return Err(KeyDigestError::Version(version));
        }

        let records = usize::from(u16::from_be_bytes([high, low]));
        let wrong = KeyDigestError::Length { records, bytes: bytes.len() };
        let (tombstones, hashes) = rest.split_at_checked(records.div_ceil(8)).ok_or(wrong)?;
        let (hashes, odd) = hashes.as_chunks::<HASH_BYTES>();
        if hashes.len() != records || !odd.is_empty() {
            return Err(wrong);
        }

        // The unused high bits of the last byte must be zero, or one digest would have several encodings.
        let spare = tombstones.len() * 8 - records;
        if tombstones.last().is_some_and(|last| last.leading_zeros() < spare as u32) {
            return Err(KeyDigestError::Bits);
        }
        Ok(Self { tombstones, hashes })
    }

    /// Number of records.
    pub fn len(&self) -> usize {
        self.hashes.len()
    }

    /// Whether there are no records.
    pub fn is_empty(&self) -> bool {
        self.hashes.is_empty()
    }

    /// The records, in batch order.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = Keyed> + use<'a> {
        let Self { tombstones, hashes } = *self;
        hashes.iter().enumerate().map(move |(at, hash)| Keyed {
            hash: KeyHash(u128::from_be_bytes(*hash)),
            tombstone: tombstones[at / 8] & (1 << (at % 8)) != 0,
        })
    }
}

/// Builds the key digest of a batch, record by record.
#[derive(Clone, Debug, Default)]
pub struct KeyDigestBuilder {
    records: Vec<Keyed>,
}

impl KeyDigestBuilder {
    /// An empty builder.
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds a record.
    pub fn push(&mut self, key: &[u8], tombstone: bool) {
        self.records.push(Keyed { hash: KeyHash::of(key), tombstone });
    }

    /// Number of records added.
    pub fn len(&self) -> usize {
        self.records.len()
    }

    /// Whether no record was added.
    pub fn is_empty(&self) -> bool {
        self.records.is_empty()
    }

    /// The digest's bytes.
    ///
    /// # Panics
    /// When there are more records than a digest may have.
    pub fn build(&self) -> Bytes {
        let count = self.records.len();
        assert!(count <= limits::COMPACTED_BATCH_RECORDS_MAX as usize, "{count} records in a key digest");

        let mut out = BytesMut::with_capacity(key_digest_bytes(count));
        out.put_u8(VERSION);
        out.put_u16(count as u16);
        for eight in self.records.chunks(8) {
            out.put_u8(eight.iter().rev().fold(0, |bits, record| bits << 1 | u8::from(record.tombstone)));
        }
        self.records.iter().for_each(|record| out.put_u128(record.hash.get()));
        out.freeze()
    }
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*};

    use super::*;

    fn builder(records: &[(Vec<u8>, bool)]) -> KeyDigestBuilder {
        let mut builder = KeyDigestBuilder::new();
        records.iter().for_each(|(key, tombstone)| builder.push(key, *tombstone));
        builder
    }

    #[test]
    fn golden() {
        // The hash of the empty input, from the reference implementation's own test vectors.
        assert_eq!(KeyHash::of(b"").get(), 0x99aa_06d3_0147_98d8_6001_c324_468d_497f);
        let bytes = builder(&[(b"".to_vec(), false), (b"".to_vec(), true)]).build();
        let hex: String = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
        let hash = "99aa06d3014798d86001c324468d497f";
        assert_eq!(hex, format!("01000202{hash}{hash}"));
    }

    #[test]
    fn each_defect_has_its_own_error() {
        let valid = builder(&[(b"a".to_vec(), true)]).build();
        let with = |patch: fn(&mut Vec<u8>)| {
            let mut bytes = valid.to_vec();
            patch(&mut bytes);
            KeyDigest::decode(&bytes).unwrap_err()
        };
        assert_eq!(with(|b| b[0] = 2), KeyDigestError::Version(2));
        assert_eq!(with(|b| b[2] = 2), KeyDigestError::Length { records: 2, bytes: 20 });
        assert_eq!(with(|b| b.push(0)), KeyDigestError::Length { records: 1, bytes: 21 });
        assert_eq!(with(|b| b.truncate(2)), KeyDigestError::Length { records: 0, bytes: 2 });
        assert_eq!(with(|b| b[3] = 3), KeyDigestError::Bits);
        let long = limits::KEY_DIGEST_BYTES_MAX + 1;
        assert_eq!(KeyDigest::decode(&vec![1; long]), Err(KeyDigestError::TooLong(long)));
    }

    proptest! {
        #![proptest_config(crate::testing::seeded(256))]

        #[test]
        fn round_trip(records in vec((vec(any::<u8>(), 0..20), any::<bool>()), 0..17)) {
            let bytes = builder(&records).build();
            prop_assert_eq!(bytes.len(), key_digest_bytes(records.len()));
            let digest = KeyDigest::decode(&bytes).expect("a built digest decodes");
            let want: Vec<Keyed> = records
                .iter()
                .map(|(key, tombstone)| Keyed { hash: KeyHash::of(key), tombstone: *tombstone })
                .collect();
            prop_assert_eq!(digest.iter().collect::<Vec<_>>(), want);
        }

        #[test]
        fn any_bytes_are_a_digest_or_an_error(bytes in vec(any::<u8>(), 0..80), count in 0..5_u8) {
            let mut bytes = bytes;
            if let Some(head) = bytes.first_chunk_mut::<3>() {
                *head = [1, 0, count];
            }
            if let Ok(digest) = KeyDigest::decode(&bytes) {
                let mut again = KeyDigestBuilder::new();
                again.records.extend(digest.iter());
                prop_assert_eq!(&again.build()[..], &bytes[..]);
            }
        }
    }
}

//! Primitives of the state machines' binary formats: varint writers and a reader that validates its input.
//!
//! Invariants: an integer has exactly one encoding (overlong forms are rejected), so equal values have equal bytes. A
//! declared count is checked against the remaining bytes before anything is allocated for it.

pub(crate) use busbar_proto::varint::put_unsigned;
use busbar_proto::varint::{self, VarintError};
use bytes::{BufMut, BytesMut};

/// The bytes are corrupt, or have a version that this build does not know.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    /// The input is truncated.
    #[error("{what} is truncated in its {field}")]
    Truncated {
        /// The kind of value being decoded.
        what: &'static str,
        /// The truncated field.
        field: &'static str,
    },
    /// The format version is unknown.
    #[error("{what} has format version {found}, this build reads version {known}: upgrade this node")]
    UnknownVersion {
        /// The kind of value being decoded.
        what: &'static str,
        /// The version found.
        found: u32,
        /// The version that this build reads.
        known: u32,
    },
    /// The checksum does not match.
    #[error("{what} has checksum {found:#010x}, its bytes give {computed:#010x}")]
    Checksum {
        /// The kind of value being decoded.
        what: &'static str,
        /// The stored checksum.
        found: u32,
        /// The computed checksum.
        computed: u32,
    },
    /// A field has an invalid value.
    #[error("{what} has an invalid {field}: {found}")]
    Invalid {
        /// The kind of value being decoded.
        what: &'static str,
        /// The field.
        field: &'static str,
        /// The value, or a description of the problem.
        found: String,
    },
    /// Bytes follow the value.
    #[error("{what} is followed by {bytes} unexpected bytes")]
    Trailing {
        /// The kind of value being decoded.
        what: &'static str,
        /// The number of trailing bytes.
        bytes: usize,
    },
}

/// Appends `value` as a zig-zag varint.
pub(crate) fn put_signed(out: &mut BytesMut, value: i64) {
    put_unsigned(out, varint::zigzag(value));
}

/// Appends `bytes` with a length prefix.
pub(crate) fn put_bytes(out: &mut BytesMut, bytes: &[u8]) {
    put_unsigned(out, bytes.len() as u64);
    out.put_slice(bytes);
}

/// Reads fields from front to back.
pub(crate) struct Reader<'a> {
    what: &'static str,
    rest: &'a [u8],
}

impl<'a> Reader<'a> {
    /// A reader of `bytes`. `what` names the value in errors.
    pub(crate) fn new(what: &'static str, bytes: &'a [u8]) -> Self {
        Self { what, rest: bytes }
    }

    pub(crate) fn byte(&mut self, field: &'static str) -> Result<u8, DecodeError> {
        let (&first, rest) = self.rest.split_first().ok_or(DecodeError::Truncated { what: self.what, field })?;
        self.rest = rest;
        Ok(first)
    }

    /// The version byte, which must be `known`.
    pub(crate) fn version(&mut self, known: u8) -> Result<(), DecodeError> {
        match self.byte("version")? {
            found if found == known => Ok(()),
            found => Err(DecodeError::UnknownVersion { what: self.what, found: found.into(), known: known.into() }),
        }
    }

    pub(crate) fn unsigned(&mut self, field: &'static str) -> Result<u64, DecodeError> {
        let (value, taken) = varint::get_unsigned(self.rest).map_err(|error| match error {
            VarintError::Truncated => DecodeError::Truncated { what: self.what, field },
            VarintError::Overflow | VarintError::Overlong => self.invalid(field, error),
        })?;
        self.rest = &self.rest[taken..];
        Ok(value)
    }

    pub(crate) fn signed(&mut self, field: &'static str) -> Result<i64, DecodeError> {
        self.unsigned(field).map(varint::unzigzag)
    }

    /// An unsigned field that must fit a narrower type.
    pub(crate) fn narrow<T: TryFrom<u64>>(&mut self, field: &'static str) -> Result<T, DecodeError> {
        let raw = self.unsigned(field)?;
        T::try_from(raw).map_err(|_| self.invalid(field, raw))
    }

    /// A signed field that must fit a narrower type.
    pub(crate) fn narrow_signed<T: TryFrom<i64>>(&mut self, field: &'static str) -> Result<T, DecodeError> {
        let raw = self.signed(field)?;
        T::try_from(raw).map_err(|_| self.invalid(field, raw))
    }

    /// Reads a count of elements of at least `bytes_each` bytes. Fails if the remaining input is too short for them.
    pub(crate) fn count(&mut self, field: &'static str, bytes_each: usize) -> Result<usize, DecodeError> {
        let declared = self.unsigned(field)?;
        let possible = self.rest.len() / bytes_each.max(1);
        match usize::try_from(declared) {
            Ok(count) if count <= possible => Ok(count),
            _ => Err(self.invalid(field, format_args!("{declared}, where {possible} fit"))),
        }
    }

    /// Reads length-prefixed bytes, at most `most` of them.
    pub(crate) fn bytes(&mut self, field: &'static str, most: usize) -> Result<&'a [u8], DecodeError> {
        let len = self.count(field, 1)?;
        if len > most {
            return Err(self.invalid(field, format_args!("{len} bytes, where {most} are allowed")));
        }
        let (bytes, rest) = self.rest.split_at(len);
        self.rest = rest;
        Ok(bytes)
    }

    /// Reads length-prefixed UTF-8 text and parses it.
    pub(crate) fn text<T: std::str::FromStr>(&mut self, field: &'static str, most: usize) -> Result<T, DecodeError> {
        let bytes = self.bytes(field, most)?;
        let text = std::str::from_utf8(bytes).ok().and_then(|text| text.parse().ok());
        text.ok_or_else(|| self.invalid(field, String::from_utf8_lossy(bytes)))
    }

    /// Exactly `N` bytes.
    pub(crate) fn array<const N: usize>(&mut self, field: &'static str) -> Result<[u8; N], DecodeError> {
        let (bytes, rest) =
            self.rest.split_first_chunk::<N>().ok_or(DecodeError::Truncated { what: self.what, field })?;
        self.rest = rest;
        Ok(*bytes)
    }

    /// A byte that is 0 or 1.
    pub(crate) fn flag(&mut self, field: &'static str) -> Result<bool, DecodeError> {
        match self.byte(field)? {
            0 => Ok(false),
            1 => Ok(true),
            other => Err(self.invalid(field, other)),
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.rest.is_empty()
    }

    /// Checks that the input is fully consumed.
    pub(crate) fn finish(self) -> Result<(), DecodeError> {
        match self.rest.len() {
            0 => Ok(()),
            bytes => Err(DecodeError::Trailing { what: self.what, bytes }),
        }
    }

    /// The error for an invalid value `found` in `field`.
    pub(crate) fn invalid(&self, field: &'static str, found: impl ToString) -> DecodeError {
        DecodeError::Invalid { what: self.what, field, found: found.to_string() }
    }
}

#[cfg(test)]
mod tests {
    use proptest::{prelude::*, test_runner::RngSeed};

    use super::*;

    fn reader(bytes: &[u8]) -> Reader<'_> {
        Reader::new("test value", bytes)
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn integers_round_trip(unsigned: u64, signed: i64) {
            let mut out = BytesMut::new();
            put_unsigned(&mut out, unsigned);
            put_signed(&mut out, signed);
            let mut reader = reader(&out);
            prop_assert_eq!(reader.unsigned("u"), Ok(unsigned));
            prop_assert_eq!(reader.signed("s"), Ok(signed));
            prop_assert_eq!(reader.finish(), Ok(()));
        }

        #[test]
        fn an_integer_has_one_encoding(bytes in proptest::collection::vec(any::<u8>(), 0..12)) {
            let mut reader = reader(&bytes);
            if let Ok(value) = reader.unsigned("u") {
                let taken = bytes.len() - reader.rest.len();
                let mut out = BytesMut::new();
                put_unsigned(&mut out, value);
                prop_assert_eq!(&out[..], &bytes[..taken]);
            }
        }
    }

    #[test]
    fn rejects_truncated_and_invalid_input() {
        assert!(matches!(reader(&[0x80]).unsigned("u"), Err(DecodeError::Truncated { .. })));
        assert!(matches!(reader(&[0x80, 0]).unsigned("u"), Err(DecodeError::Invalid { .. })));
        assert!(matches!(reader(&[0xff; 11]).unsigned("u"), Err(DecodeError::Invalid { .. })));
        assert!(matches!(reader(&[0xff, 0xff, 0x03, 0]).count("n", 1), Err(DecodeError::Invalid { .. })));
        assert_eq!(reader(&[2, 0, 0]).count("n", 1), Ok(2));
        assert!(matches!(reader(&[2, 0, 0]).count("n", 2), Err(DecodeError::Invalid { .. })));
        assert!(matches!(reader(&[1]).finish(), Err(DecodeError::Trailing { bytes: 1, .. })));
    }
}

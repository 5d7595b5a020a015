//! Reading untrusted bytes within limits.

use bytes::{Buf, Bytes};

use crate::ApiKey;

/// Kafka's limit on a string, in bytes.
pub(crate) const MAX_STRING_BYTES: usize = i16::MAX as usize;

/// What one message may decode to. An element of one byte on the wire can take a hundred in memory, so the size of the
/// frame is not enough of a bound.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// The elements of all arrays together, and the tagged fields.
    pub max_elements: usize,
    /// The memory of all elements, strings and byte fields. Record batches are not copied, and don't count.
    pub max_decoded_bytes: usize,
}

impl Default for Limits {
    fn default() -> Self {
        Self { max_elements: 100_000, max_decoded_bytes: 16 << 20 }
    }
}

/// Why a message could not be decoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    /// No API with this key is supported.
    #[error("API key {0} is not supported")]
    UnsupportedApi(i16),
    /// The API is supported, but not in this version.
    #[error("version {version} of {} is not supported", api.name())]
    UnsupportedVersion {
        /// The API.
        api: ApiKey,
        /// The version that was asked for.
        version: i16,
    },
    /// A field, or a declared length, reaches past the end.
    #[error("the message ends before its last field")]
    Truncated,
    /// A value that the protocol does not allow.
    #[error("the message holds {0}")]
    Malformed(&'static str),
    /// [`Limits::max_elements`] is exceeded.
    #[error("the message has more than {0} elements")]
    TooManyElements(usize),
    /// [`Limits::max_decoded_bytes`] is exceeded.
    #[error("the message decodes to more than {0} bytes")]
    TooLarge(usize),
}

pub(crate) struct Reader {
    rest: Bytes,
    pub(crate) version: i16,
    /// Whether the message has compact lengths and tagged fields.
    flexible: bool,
    limits: Limits,
    elements: usize,
    decoded_bytes: usize,
}

impl Reader {
    pub(crate) fn new(bytes: Bytes, version: i16, flexible: bool, limits: Limits) -> Self {
        Self { rest: bytes, version, flexible, limits, elements: 0, decoded_bytes: 0 }
    }

    pub(crate) fn into_rest(self) -> Bytes {
        self.rest
    }

    pub(crate) fn fixed<const N: usize>(&mut self) -> Result<[u8; N], DecodeError> {
        let bytes = *self.rest.first_chunk().ok_or(DecodeError::Truncated)?;
        self.rest.advance(N);
        Ok(bytes)
    }

    fn varint(&mut self) -> Result<usize, DecodeError> {
        let mut value = 0u64;
        for shift in (0..35).step_by(7) {
            let [byte] = self.fixed()?;
            value |= u64::from(byte & 0x7f) << shift;
            if byte < 0x80 && value <= u64::from(u32::MAX) {
                return Ok(value as usize);
            }
        }
        Err(DecodeError::Malformed("a varint of more than 32 bits"))
    }

    /// The length of a string; `None` for null.
    pub(crate) fn string_length(&mut self) -> Result<Option<usize>, DecodeError> {
        if !self.flexible {
            return Ok(usize::try_from(i16::from_be_bytes(self.fixed()?)).ok());
        }
        match self.length()? {
            Some(length) if length > MAX_STRING_BYTES => Err(DecodeError::Malformed("a string of over 32767 bytes")),
            length => Ok(length),
        }
    }

    /// The length of an array or of bytes; `None` for null.
    pub(crate) fn length(&mut self) -> Result<Option<usize>, DecodeError> {
        if self.flexible {
            // A compact length is stored plus one, and 0 stands for null.
            Ok(self.varint()?.checked_sub(1))
        } else {
            Ok(usize::try_from(i32::from_be_bytes(self.fixed()?)).ok())
        }
    }

    /// The next bytes, as a slice of the frame.
    pub(crate) fn slice(&mut self, length: usize) -> Result<Bytes, DecodeError> {
        if length > self.rest.len() { Err(DecodeError::Truncated) } else { Ok(self.rest.split_to(length)) }
    }

    /// Copies the next `length` bytes, so that a long-lived field does not keep the whole frame in memory.
    pub(crate) fn copy(&mut self, length: usize) -> Result<Vec<u8>, DecodeError> {
        let bytes = self.slice(length)?;
        self.count_bytes(length)?;
        Ok(bytes.to_vec())
    }

    /// Counts `count` elements, of `size` bytes each in memory, against the limits. Call before reading the elements.
    pub(crate) fn count_elements(&mut self, count: usize, size: usize) -> Result<(), DecodeError> {
        // Each element takes at least one byte of the frame.
        if count > self.rest.len() {
            return Err(DecodeError::Truncated);
        }

        self.elements = self.elements.saturating_add(count);
        if self.elements > self.limits.max_elements {
            return Err(DecodeError::TooManyElements(self.limits.max_elements));
        }
        self.count_bytes(count.saturating_mul(size))
    }

    fn count_bytes(&mut self, bytes: usize) -> Result<(), DecodeError> {
        self.decoded_bytes = self.decoded_bytes.saturating_add(bytes);
        if self.decoded_bytes > self.limits.max_decoded_bytes {
            return Err(DecodeError::TooLarge(self.limits.max_decoded_bytes));
        }
        Ok(())
    }

    /// Calls `read` with the tag of each tagged field, and a reader that ends where the field does. Bytes that `read`
    /// leaves unread are skipped, so an unknown tag is ignored.
    pub(crate) fn tagged_fields(
        &mut self,
        read: &mut dyn FnMut(usize, &mut Self) -> Result<(), DecodeError>,
    ) -> Result<(), DecodeError> {
        if !self.flexible {
            return Ok(());
        }

        let count = self.varint()?;
        self.count_elements(count, 0)?;
        for _ in 0..count {
            let tag = self.varint()?;
            let length = self.varint()?;
            let field = self.slice(length)?;

            let after = std::mem::replace(&mut self.rest, field);
            read(tag, self)?;
            self.rest = after;
        }
        Ok(())
    }

    pub(crate) fn skip_tagged_fields(&mut self) -> Result<(), DecodeError> {
        self.tagged_fields(&mut |_, _| Ok(()))
    }
}

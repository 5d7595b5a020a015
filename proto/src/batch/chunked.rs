//! A batch in the chunks in which it arrived from the network. It is verified in place, so it is copied only once, when
//! it is stored.

use std::iter;

use bytes::{Buf, BufMut, Bytes};

use super::{
    error::BatchError,
    header::{self, Attributes, BatchHeader},
};

/// The unverified bytes of one batch, as ordered chunks. Most batches are a single chunk, which needs no allocation.
#[derive(Clone, Debug, Default)]
pub struct ChunkedBatch {
    first: Bytes,
    more: Vec<Bytes>,
}

impl From<Bytes> for ChunkedBatch {
    fn from(whole: Bytes) -> Self {
        Self { first: whole, more: Vec::new() }
    }
}

impl ChunkedBatch {
    /// Takes up to `length` bytes from `source` and keeps its chunk boundaries. This copies nothing if the source's
    /// [`Buf::copy_to_bytes`] is zero-copy within one [`Buf::chunk`].
    pub fn take(source: &mut impl Buf, length: usize) -> Self {
        let mut left = length;
        let mut next = || {
            let chunk = source.copy_to_bytes(left.min(source.chunk().len()));
            left -= chunk.len();
            (!chunk.is_empty()).then_some(chunk)
        };
        Self { first: next().unwrap_or_default(), more: iter::from_fn(next).collect() }
    }

    /// Total length in bytes.
    pub fn len(&self) -> usize {
        self.iter().map(<[u8]>::len).sum()
    }

    /// Whether the length is zero.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The chunks, in order.
    pub fn iter(&self) -> impl Iterator<Item = &[u8]> + Clone {
        iter::once(&self.first).chain(&self.more).map(|chunk| &chunk[..])
    }

    /// Runs [`verify`](super::verify) on the concatenation of the chunks.
    ///
    /// # Errors
    /// The same as for [`verify`](super::verify).
    pub fn verify(&self, max_bytes: usize) -> Result<BatchHeader, BatchError> {
        header::verify_chunks(self.iter(), max_bytes, 0)
    }

    /// Like [`Self::verify`], but the batch may belong to a transaction.
    ///
    /// # Errors
    /// The same as for [`verify`](super::verify).
    pub fn verify_transactional(&self, max_bytes: usize) -> Result<BatchHeader, BatchError> {
        header::verify_chunks(self.iter(), max_bytes, Attributes::TRANSACTIONAL)
    }

    /// Appends the bytes to `out`.
    pub fn put_to(&self, out: &mut impl BufMut) {
        self.iter().for_each(|chunk| out.put_slice(chunk));
    }
}

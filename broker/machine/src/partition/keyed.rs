//! The keys of an entry's batches: from a batch's key digest if it has one, otherwise from its records.

use busbar_proto::{
    Offset,
    compaction::{KeyDigest, KeyHash, Keyed},
    limits,
};
use bytes::Bytes;

use super::{
    entry::BatchSummary,
    records::{OpenBatch, RawRecord},
};

/// An entry's batches and their digests.
#[derive(Clone, Debug)]
pub struct KeyedEntry<'a> {
    batches: &'a [BatchSummary],
    /// All batches, all header digests and all key digests.
    parts: [&'a [u8]; 3],
    /// The base offsets of aborted batches, ascending.
    aborted: &'a [Offset],
}

impl<'a> KeyedEntry<'a> {
    /// Returns `None` if the body's length does not match the summaries.
    pub fn new(batches: &'a [BatchSummary], mut body: &'a [u8]) -> Option<Self> {
        let mut part = |of: fn(&BatchSummary) -> u32| {
            body.split_off(..batches.iter().map(|batch| of(batch) as usize).sum::<usize>())
        };
        let parts = [part(|batch| batch.bytes)?, part(|batch| batch.digest_bytes)?, part(|batch| batch.key_bytes)?];
        body.is_empty().then_some(Self { batches, parts, aborted: &[] })
    }

    /// Marks the batches with these base offsets as aborted. They must ascend, and may include those of other entries.
    #[must_use]
    pub fn with_aborted(self, aborted: &'a [Offset]) -> Self {
        Self { aborted, ..self }
    }

    /// The batches that must be opened to learn their keys, because they have no complete key digest.
    pub fn batches_without_digest(&self) -> Vec<&'a [u8]> {
        let opened = self.batches().filter(|batch| !batch.bytes.is_empty() && batch.complete_digest().is_none());
        opened.map(|batch| batch.bytes).collect()
    }

    pub(super) fn is_aborted(&self, batch: &BatchSummary) -> bool {
        self.aborted.binary_search(&batch.base_offset).is_ok()
    }

    /// The summaries and the body after each batch is replaced as `replacements` says: `None` keeps a batch, and empty
    /// bytes leave a placeholder. Returns `None` if no batch changes.
    pub(super) fn replaced(&self, replacements: &[Option<Bytes>]) -> Option<(Vec<BatchSummary>, Bytes)> {
        if replacements.iter().all(Option::is_none) {
            return None;
        }

        let mut summaries = Vec::with_capacity(self.batches.len());
        let mut batch_bytes: Vec<&[u8]> = Vec::new();
        let mut header_digests = Vec::new();
        let mut key_digests = Vec::new();
        for (batch, replacement) in self.batches().zip(replacements) {
            if let Some(replacement) = replacement {
                // The digests go, because they describe the removed records too.
                summaries.push(batch.summary.thinned(replacement.len() as u32));
                batch_bytes.push(replacement);
            } else {
                summaries.push(batch.summary);
                batch_bytes.push(batch.bytes);
                header_digests.push(batch.header_digest);
                key_digests.push(batch.key_digest);
            }
        }

        let body_slices: Vec<&[u8]> = [batch_bytes, header_digests, key_digests].concat();
        Some((summaries, body_slices.concat().into()))
    }

    /// All batches, including compacted placeholders.
    pub(super) fn batches(&self) -> impl Iterator<Item = KeyedBatch<'a>> {
        let [mut batches, mut digests, mut keys] = self.parts;
        self.batches.iter().map_while(move |summary| {
            Some(KeyedBatch {
                summary: *summary,
                bytes: batches.split_off(..summary.bytes as usize)?,
                header_digest: digests.split_off(..summary.digest_bytes as usize)?,
                key_digest: keys.split_off(..summary.key_bytes as usize)?,
            })
        })
    }
}

/// One batch's parts of an entry.
#[derive(Clone, Copy, Debug)]
pub(super) struct KeyedBatch<'a> {
    pub(super) summary: BatchSummary,
    pub(super) bytes: &'a [u8],
    pub(super) header_digest: &'a [u8],
    pub(super) key_digest: &'a [u8],
}

impl<'a> KeyedBatch<'a> {
    /// The keys of its records; `None` if they can't be read.
    pub(super) fn keys(&self) -> Option<BatchKeys<'a>> {
        match self.complete_digest() {
            Some(digest) => Some(BatchKeys::Digest(self.summary.base_offset, digest)),
            None => self.open().map(BatchKeys::Records),
        }
    }

    /// The batch with only the records that `keep` selects from `keys`. `None` if its records can't be read, or do not
    /// have the keys that its digest names.
    ///
    /// Compaction has chosen the records to remove by `keys`. If a digest misstates the keys, that choice does not hold
    /// for the real records, so the batch stays whole.
    pub(super) fn thinned(&self, keys: &BatchKeys<'_>, keep: impl Fn(Offset, Option<Keyed>) -> bool) -> Option<Bytes> {
        let thin = |open: &OpenBatch| open.thinned(|record| keep(record.offset, key_of(record)));
        match keys {
            BatchKeys::Records(open) => thin(open),
            BatchKeys::Digest(..) => thin(&self.open().filter(|open| keys.iter().eq(keys_of(open)))?),
        }
    }

    fn complete_digest(&self) -> Option<KeyDigest<'a>> {
        let is_complete = |digest: &KeyDigest<'_>| digest.len() == self.summary.record_count as usize;
        KeyDigest::decode(self.key_digest).ok().filter(is_complete)
    }

    fn open(&self) -> Option<OpenBatch> {
        let open = OpenBatch::new(Bytes::copy_from_slice(self.bytes), limits::RECORDS_BYTES_MAX).ok()?;
        let header = open.header();
        let summary = &self.summary;
        (header.base_offset == summary.base_offset && header.next_offset() == summary.next_offset()).then_some(open)
    }
}

/// The keys of one batch.
#[derive(Debug)]
pub(super) enum BatchKeys<'a> {
    /// The batch's base offset and its key digest.
    Digest(Offset, KeyDigest<'a>),
    Records(OpenBatch),
}

impl BatchKeys<'_> {
    /// Each record's offset and key, in offset order.
    pub(super) fn iter(&self) -> Box<dyn Iterator<Item = (Offset, Option<Keyed>)> + '_> {
        match self {
            Self::Digest(base, digest) => {
                Box::new((0..).zip(digest.iter()).map(|(delta, keyed)| (base.advance(delta), Some(keyed))))
            }
            Self::Records(open) => Box::new(keys_of(open)),
        }
    }
}

fn keys_of(open: &OpenBatch) -> impl Iterator<Item = (Offset, Option<Keyed>)> {
    open.records().map(|record| (record.offset, key_of(&record)))
}

fn key_of(record: &RawRecord<'_>) -> Option<Keyed> {
    record.key.map(|key| Keyed { hash: KeyHash::of(key), tombstone: record.is_tombstone })
}

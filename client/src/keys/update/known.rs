//! What a client knows of a key's history, and how it learns the rest.
//!
//! Invariant: the stored records are those that a load from scratch would have returned at the time of the last load.
//! The client's own records are therefore read back too, with the offsets and timestamps that the leader gave them.
//! After any erasure in the topic, the next load starts from scratch.

use std::any::Any;

use bytes::Bytes;
use futures::future::BoxFuture;

use crate::{
    FromJob,
    error::KeyError,
    keys::{KeyRecord, Keys, Version},
};

/// A key's records since its last tombstone, oldest first.
#[derive(Default)]
pub(super) struct KnownHistory {
    /// The stored records, and then those of the open round.
    records: Vec<KeyRecord>,
    stored: usize,
    stored_bytes: usize,
    /// The tombstone before the records.
    tombstone: Option<Version>,
    log_start: u64,
    is_compacted: bool,
    erasure_count: Option<u64>,
    /// The first records, decoded as each type that a function has taken. So a call decodes only what is new.
    decoded: Vec<Box<dyn Decoded>>,
}

trait Decoded: Any + Send {
    fn keep_first(&mut self, count: usize);
}

impl<A: Send + 'static> Decoded for Vec<A> {
    fn keep_first(&mut self, count: usize) {
        self.truncate(count);
    }
}

/// What a load can continue from.
#[derive(Clone, Copy)]
pub(super) struct Anchor {
    oldest: Version,
    newest: Version,
    log_start: u64,
    erasure_count: Option<u64>,
}

/// The records that a load has found.
#[derive(Default)]
pub(super) struct Loaded {
    newest_first: Vec<KeyRecord>,
    /// The records follow the anchor. Otherwise they replace the known ones.
    is_continuation: bool,
    tombstone: Option<Version>,
    log_start: u64,
    is_compacted: bool,
    /// That of the first page, so that the next load notices an erasure between two pages.
    erasure_count: Option<u64>,
}

impl KnownHistory {
    pub(super) fn anchor(&self) -> Option<Anchor> {
        let oldest = self.tombstone.or_else(|| self.records.first().map(KeyRecord::version))?;
        let newest = self.version().unwrap_or(oldest);
        (!self.is_compacted).then_some(Anchor {
            oldest,
            newest,
            log_start: self.log_start,
            erasure_count: self.erasure_count,
        })
    }

    /// Adds what a load from [`Self::anchor`] has found.
    pub(super) fn extend(&mut self, loaded: Loaded) {
        if !loaded.is_continuation {
            *self = Self { tombstone: loaded.tombstone, ..Self::default() };
        }
        self.log_start = loaded.log_start;
        self.is_compacted = loaded.is_compacted;
        self.erasure_count = loaded.erasure_count;
        self.stored_bytes += loaded.newest_first.iter().map(|record| record.detached_bytes()).sum::<usize>();
        self.records.extend(loaded.newest_first.into_iter().rev());
        self.stored = self.records.len();
    }

    /// The key's version at the last load.
    pub(super) fn version(&self) -> Option<Version> {
        self.records[..self.stored].last().map(KeyRecord::version)
    }

    /// The log start, if the history may lack its start or an erased record.
    pub(super) fn truncated_at(&self) -> Option<u64> {
        // After an erasure, the log start is the key's next record. Nothing is missing if the tombstone is just before it.
        let has_tombstone = self.tombstone.is_some_and(|tombstone| self.log_start <= tombstone.offset() + 1);
        let has_start = has_tombstone || (self.is_compacted && self.stored > 0);
        (self.log_start > 0 && !has_start).then_some(self.log_start)
    }

    /// About the memory that the history takes. A decoded record counts as much as the record itself.
    pub(super) fn bytes(&self) -> usize {
        self.stored_bytes * (1 + self.decoded.len())
    }

    pub(super) fn push_unstored(&mut self, record: KeyRecord) {
        self.records.push(record);
    }

    pub(super) fn forget_unstored(&mut self) {
        self.records.truncate(self.stored);
        self.decoded.iter_mut().for_each(|decoded| decoded.keep_first(self.stored));
    }

    /// What a function gets.
    pub(super) fn decode<A: FromJob + Send + 'static>(&mut self) -> Result<&[A], KeyError> {
        let found = self.decoded.iter().position(|decoded| (&**decoded as &dyn Any).is::<Vec<A>>());
        let index = found.unwrap_or(self.decoded.len());
        if found.is_none() {
            self.decoded.push(Box::new(Vec::<A>::new()));
        }
        let decoded: &mut dyn Any = &mut *self.decoded[index];
        let Some(decoded) = decoded.downcast_mut::<Vec<A>>() else { unreachable!("it was found by its type") };

        for record in &self.records[decoded.len()..] {
            decoded.push(record.decode()?);
        }
        let first = if self.is_compacted { decoded.len().saturating_sub(1) } else { 0 };
        Ok(&decoded[first..])
    }
}

/// Reads backwards until a tombstone, the anchor, or the start of the history.
pub(super) fn load<'a>(
    keys: &'a Keys,
    key: &'a Bytes,
    anchor: Option<Anchor>,
) -> BoxFuture<'a, Result<Loaded, KeyError>> {
    Box::pin(async move {
        let newest = anchor.map(|anchor| anchor.newest);
        let mut pages = keys.history(key).from_offset(newest.map_or(0, Version::offset)).newest_first();
        let mut loaded = Loaded::default();
        while let Some(page) = pages.next_page().await? {
            let is_trimmed =
                |known: Anchor| page.log_start != known.log_start && page.log_start > known.oldest.offset();
            // Only the page with the record after an erased one reports the gap, and a continuation may lack that page.
            let may_miss_gap = |known: Anchor| page.log_start < known.log_start;
            let may_be_erased = |known: Anchor| known.erasure_count != Some(page.erasure_count);
            let is_outdated = |known: Anchor| is_trimmed(known) || may_miss_gap(known) || may_be_erased(known);
            if anchor.is_some_and(|known| page.is_compacted || is_outdated(known)) {
                break;
            }

            loaded.log_start = loaded.log_start.max(page.log_start);
            loaded.is_compacted = page.is_compacted;
            loaded.erasure_count.get_or_insert(page.erasure_count);
            for KeyRecord { record, incarnation } in page.records {
                let version = Some(Version::new(record.offset(), incarnation));
                if version == newest {
                    return Ok(Loaded { is_continuation: true, ..loaded });
                }
                if record.is_null() {
                    return Ok(Loaded { tombstone: version, ..loaded });
                }
                // The record would otherwise keep its whole response in memory.
                loaded.newest_first.push(KeyRecord { record: record.detached(), incarnation });
            }
        }

        // Known records are gone, or belong to an earlier topic of this name.
        if anchor.is_some() { load(keys, key, None).await } else { Ok(loaded) }
    })
}

//! The current records of the keys that a list or a watch selects. Pure.
//!
//! Invariant: the records are those of all selected keys up to `last_key`. A key that was dropped for lack of room is
//! beyond it, so a page that later loses keys to tombstones gets shorter, and never skips a key.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::{error::KeyError, record::ConsumedRecord};

const MEMORY_BYTES_DEFAULT: usize = 256 << 20;

/// Which keys to keep, and how many.
#[derive(Clone, Debug)]
pub(super) struct Selection {
    prefix: Bytes,
    /// Only the key that equals the prefix matches.
    pub(super) is_exact: bool,
    pub(super) after: Option<Bytes>,
    /// With a limit, the highest keys are left for the next page. Without one, a lack of memory is an error.
    pub(super) keys_max: Option<usize>,
    pub(super) memory_bytes: usize,
}

impl Selection {
    pub(super) fn new(prefix: &[u8]) -> Self {
        let prefix = Bytes::copy_from_slice(prefix);
        Self { prefix, is_exact: false, after: None, keys_max: None, memory_bytes: MEMORY_BYTES_DEFAULT }
    }

    pub(super) fn matches(&self, key: &Bytes) -> bool {
        let has_prefix = if self.is_exact { *key == self.prefix } else { key.starts_with(&self.prefix) };
        has_prefix && self.after.as_ref().is_none_or(|after| key > after)
    }
}

#[derive(Debug)]
pub(super) struct Values {
    selection: Selection,
    records: BTreeMap<Bytes, ConsumedRecord>,
    bytes: usize,
    /// The end of the page, once a higher key has been dropped.
    pub(super) last_key: Option<Bytes>,
}

impl Values {
    pub(super) fn new(selection: Selection) -> Self {
        Self { selection, records: BTreeMap::new(), bytes: 0, last_key: None }
    }

    /// Applies the next record of a partition. A topic with a key index has each key in one partition only.
    pub(super) fn apply(&mut self, record: &ConsumedRecord) -> Result<(), KeyError> {
        let is_in_page = |key: &Bytes| self.last_key.as_ref().is_none_or(|last| key <= last);
        let Some(key) = record.key().filter(|key| self.selection.matches(key) && is_in_page(key)) else {
            return Ok(());
        };
        if let Some(replaced) = self.records.remove(key) {
            self.bytes -= replaced.detached_bytes();
        }
        if record.is_null() {
            return Ok(());
        }

        let record = record.detached();
        self.bytes += record.detached_bytes();
        self.records.insert(record.key().cloned().unwrap_or_default(), record);
        self.make_room()
    }

    fn make_room(&mut self) -> Result<(), KeyError> {
        let limit = self.selection.memory_bytes;
        let Some(keys_max) = self.selection.keys_max else {
            return if self.bytes > limit {
                Err(KeyError::TooLarge { keys: self.records.len(), limit })
            } else {
                Ok(())
            };
        };

        // One key stays whatever its size, so that each page ends after the previous one.
        while self.records.len() > 1 && (self.records.len() > keys_max || self.bytes > limit) {
            self.bytes -= self.records.pop_last().map_or(0, |(_, record)| record.detached_bytes());
            self.last_key = self.records.keys().next_back().cloned();
        }
        Ok(())
    }

    pub(super) fn retain(&mut self, keeps: impl Fn(&ConsumedRecord) -> bool) {
        self.records.retain(|_, record| keeps(record));
        self.bytes = self.records.values().map(ConsumedRecord::detached_bytes).sum();
    }

    /// The keys that have an expiry, by partition.
    pub(super) fn expiring(&self) -> BTreeMap<u32, Vec<Bytes>> {
        let mut by_partition = BTreeMap::<u32, Vec<Bytes>>::new();
        for (key, record) in &self.records {
            if record.key_expires_at_ms().is_some() {
                by_partition.entry(record.partition()).or_default().push(key.clone());
            }
        }
        by_partition
    }

    /// Ordered by key.
    pub(super) fn into_records(self) -> impl Iterator<Item = ConsumedRecord> {
        self.records.into_values()
    }
}

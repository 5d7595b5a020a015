//! Finds the most frequent keys in bounded memory, with the Misra-Gries summary. Pure.
//!
//! When a key finds the table full, every key in it loses one unit of weight, and those without weight leave. So a key
//! with more than one in [`KEYS_MAX`] of the records stays, and its count lacks at most one for each such eviction.

use std::{
    collections::HashMap,
    hash::{BuildHasher as _, RandomState},
};

const KEYS_MAX: usize = 50_000;
/// Only so much of a key is kept, to show it.
const PREFIX_BYTES: usize = 256;

#[derive(Default)]
pub(super) struct HotKeys {
    hasher: RandomState,
    /// By the hash of the whole key.
    keys: HashMap<u64, Key>,
    evictions: u64,
}

/// A key, with what it has had since it last entered the table.
pub(super) struct Key {
    pub(super) prefix: Vec<u8>,
    pub(super) is_truncated: bool,
    /// The first partition in which it was counted.
    pub(super) partition: u32,
    pub(super) records: u64,
    pub(super) bytes: u64,
    weight: u64,
}

impl HotKeys {
    pub(super) fn add(&mut self, key: &[u8], partition: u32, bytes: u64) {
        let hash = self.hasher.hash_one(key);
        if self.keys.len() >= KEYS_MAX && !self.keys.contains_key(&hash) {
            self.evict();
            return;
        }

        let counted = self.keys.entry(hash).or_insert_with(|| Key {
            prefix: key[..key.len().min(PREFIX_BYTES)].to_vec(),
            is_truncated: key.len() > PREFIX_BYTES,
            partition,
            records: 0,
            bytes: 0,
            weight: 0,
        });
        counted.records += 1;
        counted.bytes += bytes;
        counted.weight += 1;
    }

    fn evict(&mut self) {
        self.evictions += 1;
        self.keys.retain(|_, key| {
            key.weight -= 1;
            key.weight > 0
        });
    }

    /// By how many records a key's count may be too low.
    pub(super) fn error(&self) -> u64 {
        self.evictions
    }

    /// The keys with the most records, in descending order.
    pub(super) fn into_top(self, count: usize) -> Vec<Key> {
        let mut keys: Vec<Key> = self.keys.into_values().collect();
        keys.sort_by(|a, b| b.records.cmp(&a.records).then_with(|| a.prefix.cmp(&b.prefix)));
        keys.truncate(count);
        keys
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_late_hot_key_is_found_among_more_keys_than_fit() {
        let mut keys = HotKeys::default();
        let mut hot_records = 0;
        for number in 0..3 * KEYS_MAX {
            keys.add(&number.to_be_bytes(), 0, 1);
            if number + 1 >= KEYS_MAX && number % 1_000 == 999 {
                keys.add(b"hot", 1, 1);
                hot_records += 1;
            }
            assert!(keys.keys.len() <= KEYS_MAX);
        }

        let error = keys.error();
        assert!((1..=3).contains(&error), "{error}");
        let top = keys.into_top(1);
        assert_eq!(top[0].prefix, b"hot");
        assert!((hot_records - error..=hot_records).contains(&top[0].records));
    }

    #[test]
    fn long_keys_are_counted_apart_and_kept_in_part() {
        let mut keys = HotKeys::default();
        for length in [1_000, 1_001, 1_001] {
            keys.add(&vec![7; length], 0, 10);
        }

        let top = keys.into_top(10);
        let counted: Vec<_> = top.iter().map(|key| (key.prefix.len(), key.records, key.bytes)).collect();
        assert_eq!(counted, [(PREFIX_BYTES, 2, 20), (PREFIX_BYTES, 1, 10)]);
    }
}

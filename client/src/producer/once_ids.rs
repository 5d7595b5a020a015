//! The hashes of a publish with an idempotency key. [`busbar_proto::once`] says how a partition uses them.
//!
//! No formula may change, or a retry across an upgrade would be stored again. Headers and timestamps never count: a
//! retry may have another trace context.

use std::collections::BTreeSet;

use busbar_proto::{
    ProducerId,
    keys::Version,
    once::{IDS_MAX, derived_id},
    v1,
};
use twox_hash::XxHash3_128;

use crate::record::Record;

/// Each field is hashed alone and then chained, so that field boundaries count, and absent differs from empty.
#[derive(Clone, Copy, Default)]
struct Chain(u128);

impl Chain {
    fn field(self, bytes: Option<&[u8]>) -> Self {
        let pair = [self.0, bytes.map_or(0, XxHash3_128::oneshot)].map(u128::to_le_bytes);
        Self(XxHash3_128::oneshot(pair.as_flattened()))
    }

    fn record(self, record: &Record) -> Self {
        self.field(record.partition.map(u32::to_le_bytes).as_ref().map(|bytes| &bytes[..]))
            .field(record.key.as_deref())
            .field((!record.tombstone).then_some(&record.value[..]))
    }
}

/// The key id of records that all have the record key `record_key`.
pub(super) fn key_id(key: &[u8], record_key: Option<&[u8]>) -> i64 {
    Chain::default().field(Some(key)).field(record_key).0 as i64
}

/// The key id of a batch of a list with several record keys, the smallest of which in this batch is `record_key`. The
/// partition count decides which of them share a batch, so each count has its own id.
pub(super) fn list_id(key: &[u8], record_key: Option<&[u8]>, partitions: u32) -> i64 {
    Chain::default().field(Some(key)).field(record_key).field(Some(&partitions.to_le_bytes()[..])).0 as i64
}

/// What stands for `key` in a part of a list that was sent to `source`. `indexes` are the places of the part's records
/// in the list, or none if it has them all. So a part matches neither another part, nor a publish to its topic itself.
pub(super) fn part_key(key: &[u8], source: &str, indexes: &[usize]) -> [u8; 16] {
    let indexes: Vec<u8> = indexes.iter().flat_map(|&index| (index as u64).to_le_bytes()).collect();
    Chain::default().field(Some(key)).field(Some(source.as_bytes())).field(Some(&indexes)).0.to_le_bytes()
}

/// The content id of a whole list.
pub(super) fn content_id(key: &[u8], records: &[Record]) -> ProducerId {
    derived_id(records.iter().fold(Chain::default().field(Some(key)), Chain::record).0 as i64)
}

/// What tells one batch's records from others under the same key id.
pub(super) fn content(records: &[&Record]) -> u32 {
    records.iter().copied().fold(Chain::default(), Chain::record).0 as u32
}

/// The content id and the other hashes of a conditional publish. Its conditions are part of its content.
pub(crate) fn conditional_ids<'a>(
    key: &[u8],
    records: &[Record],
    conditions: impl Iterator<Item = (&'a [u8], Option<Version>)>,
) -> (ProducerId, v1::Once) {
    let mut content = records.iter().fold(Chain::default(), Chain::record);
    for (condition_key, version) in conditions {
        let version = version.map(|version| [version.offset(), version.incarnation()].map(u64::to_le_bytes));
        content = content.field(Some(condition_key)).field(version.as_ref().map(|parts| parts.as_flattened()));
    }

    let record_keys: BTreeSet<Option<&[u8]>> = records.iter().map(|record| record.key.as_deref()).collect();
    let ids = record_keys.into_iter().map(|record_key| key_id(key, record_key)).take(IDS_MAX).collect();
    let once = v1::Once { ids, content: content.0 as u32, growths: 0, is_lookup: false, policy_revision: None };
    (derived_id(content.field(Some(key)).0 as i64), once)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_content_id_follows_the_key_and_the_records_but_not_the_headers() {
        let record = || Record::new("v").key("k");
        let id = content_id(b"a", &[record()]);
        assert_eq!(content_id(b"a", &[record().header("h", "1").timestamp_ms(5)]), id);
        let others = [Record::new("").key("kv"), Record::new("v"), Record::tombstone("k"), record().partition(0)];
        assert!(others.into_iter().all(|other| content_id(b"a", &[other]) != id));
        assert_ne!(content_id(b"b", &[record()]), id);
        assert_ne!(content_id(b"a", &[record(), record()]), id);
        assert_eq!(id.get(), 5_435_493_123_606_013_536, "a retry across an upgrade needs the same id");
    }

    #[test]
    fn the_hashes_of_a_key_id_are_those_of_every_release() {
        assert_eq!(key_id(b"a", Some(b"k".as_slice())), -6_258_657_867_728_966_814);
        assert_eq!(list_id(b"a", None, 2), -2_082_376_639_196_977_240);
        assert_eq!(content(&[&Record::new("v").key("k")]), 746_415_255);
    }
}

//! Which records a shadow follower copies from one topic to another, and what a copy looks like. Pure.

use busbar_delivery::key_expiry::ORIGIN_HEADER;
use busbar_proto::{
    limits,
    policy::{Percent, Shadow},
};
use twox_hash::XxHash64;

use crate::{consumer::ConsumedRecord, producer::REPLY_HEADERS, record::Record};

/// Whether to copy a record. The sample depends only on the record's position, and so is the same after a restart. A
/// record that has come from `target` is left out, or a cycle of followers would copy the record forever.
pub(super) fn is_selected(record: &ConsumedRecord, percent: Percent, target: &str) -> bool {
    percent.includes(XxHash64::oneshot(record.partition().into(), &record.offset().to_be_bytes()))
        && !record.headers().any(|(name, value)| name == Shadow::HEADER && value[..] == *target.as_bytes())
}

/// The shadow copy, without a partition.
pub(super) fn of(original: &ConsumedRecord) -> Record {
    let mut copy = duplicate(original);
    // With a request's reply headers, a reader of the copy would reply to the real requester.
    copy.headers.retain(|(name, _)| !REPLY_HEADERS.contains(&name.as_str()));
    with_origin(copy.header(Shadow::HEADER, original.topic().to_owned()), original)
}

/// A copy that takes the original's place, and so is not marked as a shadow. It has no partition.
pub(super) fn exact(original: &ConsumedRecord) -> Record {
    with_origin(duplicate(original), original)
}

/// The result shares no memory with the original's batch, of which it may be a small part.
fn duplicate(original: &ConsumedRecord) -> Record {
    let original = original.detached();
    let mut copy = Record::new(original.value().clone()).timestamp_ms(original.timestamp_ms());
    copy.key = original.key().cloned();
    copy.tombstone = original.is_null();
    copy.headers = original.headers().map(|(name, value)| (name.to_owned(), value.clone())).collect();
    copy
}

fn with_origin(copy: Record, original: &ConsumedRecord) -> Record {
    let origin = format!("{}/{}/{}", original.topic(), original.partition(), original.offset());
    copy.header(ORIGIN_HEADER, origin)
}

/// The partition and the offset of a record's original, if it is a copy from `source`.
pub(super) fn origin(record: &ConsumedRecord, source: &str) -> Option<(u32, u64)> {
    let text = std::str::from_utf8(record.header(ORIGIN_HEADER)?).ok()?;
    let (partition, offset) = text.strip_prefix(source)?.strip_prefix('/')?.split_once('/')?;
    let partition = partition.parse::<u32>().ok().filter(|&partition| partition < limits::PARTITIONS_PER_TOPIC_MAX)?;
    Some((partition, offset.parse().ok()?))
}

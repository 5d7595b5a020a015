//! Finds the record that has replayed a dead letter to its group. The journal does not say where that record is.

use std::{collections::BTreeMap, sync::Arc};

use busbar_delivery::dead_letter::ORIGINAL_HEADER;
use busbar_proto::Reason;
use bytes::Bytes;

use super::{
    DeadLetterError,
    candidate::Position,
    reader::Scan,
    record::{ENTRY_HEADER, REPLAYED_HEADER, parse_location},
};
use crate::{
    cluster::Cluster,
    consumer::ConsumedRecord,
    patterns::scan::{Span, bounds},
};

/// Only this many of a partition's newest records are read.
const RECORDS_MAX: u64 = 100_000;
/// Longer than any dead letter's location. It bounds the memory of an index.
const LOCATION_BYTES_MAX: usize = 300;

/// The location of the replayed dead letter, and the offset of the journal's entry.
pub(super) type ReplayId = (Vec<u8>, u64);

/// The id of a replay, or of the replay that has become a dead letter.
pub(super) fn replay_id(record: &ConsumedRecord) -> Option<ReplayId> {
    let location = record.header(REPLAYED_HEADER).filter(|location| location.len() <= LOCATION_BYTES_MAX)?;
    let entry = std::str::from_utf8(record.header(ENTRY_HEADER)?).ok()?.parse().ok()?;
    Some((location.to_vec(), entry))
}

/// The offset of the last replay of a dead letter, in a replay topic. `original` is the partition and the offset of its
/// record. The name of the dead-letter topic is not compared, because it may have changed since the replay.
pub(crate) async fn find_replay(
    cluster: &Arc<Cluster>,
    replay_topic: &str,
    original: (u32, u64),
    letter: Position,
) -> Result<Option<u64>, DeadLetterError> {
    let original_offset = original.1.to_string();
    let names_original = |header: &Bytes| header.split(|byte| *byte == b' ').next() == Some(original_offset.as_bytes());

    let mut scan = scan_newest(cluster, replay_topic, original.0).await?;
    let mut last = None;
    while let Some(record) = scan.next().await? {
        let location = record.header(REPLAYED_HEADER).and_then(|header| parse_location(header));
        if location == Some(letter) && record.header(ORIGINAL_HEADER).is_some_and(names_original) {
            last = Some(record.offset());
        }
    }
    Ok(last)
}

/// The offsets of the newest replays in one partition of a replay topic. Empty if there is no such topic.
pub(super) async fn index_replays(
    cluster: &Arc<Cluster>,
    replay_topic: &str,
    partition: u32,
) -> Result<BTreeMap<ReplayId, u64>, DeadLetterError> {
    let mut scan = scan_newest(cluster, replay_topic, partition).await?;
    let mut index = BTreeMap::new();
    while let Some(record) = scan.next().await? {
        index.extend(replay_id(&record).map(|id| (id, record.offset())));
    }
    Ok(index)
}

async fn scan_newest(cluster: &Arc<Cluster>, replay_topic: &str, partition: u32) -> Result<Scan, DeadLetterError> {
    let spans = match bounds(cluster, replay_topic).await {
        Err(error) if error.reason() == Some(Reason::UnknownTopic) => Vec::new(),
        described => described?.0,
    };
    let newest = |span: Span| Span { from: span.from.max(span.to.saturating_sub(RECORDS_MAX)), ..span };
    Ok(Scan::new(cluster, replay_topic, spans.into_iter().filter(|span| span.partition == partition).map(newest)))
}

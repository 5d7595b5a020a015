//! Reads the headers of dead letters and replays at their partition's leader. No key or value leaves that node.
//!
//! Invariant: a list is complete or an error, because a missing copy is taken as erased.

use std::{ops::Range, str::FromStr, sync::Arc, time::Duration};

use busbar_delivery::{
    dead_letter::{ENTRY_HEADER, ORIGINAL_HEADER, REPLAYED_HEADER, TOPIC_HEADER, TOPIC_ID_HEADER},
    ranges::Ranges,
};
use busbar_machine::{
    group::PartitionKey,
    partition::records::{OpenBatch, RawRecord},
};
use busbar_macros::boxed;
use busbar_peer::{
    SurveyFinding, SurveyQuestion, SurveyRecordsRequest, SurveyRecordsResponse, SurveyedCopy, SurveyedRange,
};
use busbar_proto::{NodeId, Offset, PartitionId, Reason, Refusal, TopicId, batch};
use bytes::Bytes;

use crate::{cluster::LocalNode, partition::Replica};

const READ_BYTES: usize = 256 << 10;
/// A read of the bucket may take long.
const READ_TIMEOUT: Duration = Duration::from_secs(20);
const CALL_TIMEOUT: Duration = Duration::from_secs(30);
/// The limits of one call.
const RANGES_MAX: usize = 1_000;
const READS_MAX: usize = 32;
const COPIES_MAX: usize = 2_000;
/// Longer than any name or location.
const TEXT_BYTES_MAX: usize = 300;

/// Passes the copies at `offsets` to `visit`, until that returns false. The leader must have all these offsets.
pub(super) async fn visit(
    node: &LocalNode,
    (leader, key): (NodeId, PartitionKey),
    offsets: &Ranges,
    mut visit: impl FnMut(SurveyedCopy) -> bool,
) -> Result<(), Refusal> {
    let partition = key.partition.get();
    let mut from = Offset::ZERO;
    while from < offsets.end() {
        let wanted = offsets.within(from, offsets.end()).take(RANGES_MAX);
        let ranges =
            wanted.map(|(start, end)| SurveyedRange { partition, start: start.get(), end: end.get() }).collect();
        let response = ask(node, leader, key.topic, ranges).await?;

        let end = response.findings.first().map(|finding| Offset::new(finding.end)).filter(|end| *end > from);
        from = end.ok_or_else(|| Refusal::new(Reason::Internal, format!("node {leader} has listed no copies")))?;
        if !response.copies.into_iter().all(&mut visit) {
            break;
        }
    }
    Ok(())
}

async fn ask(
    node: &LocalNode,
    leader: NodeId,
    topic: TopicId,
    ranges: Vec<SurveyedRange>,
) -> Result<SurveyRecordsResponse, Refusal> {
    if leader == node.id() {
        return survey_copies(node, topic, &ranges).await;
    }

    let unknown = || Refusal::new(Reason::NoLeader, format!("the address of node {leader} is not known"));
    let callee = node.callee(leader).ok_or_else(unknown)?;
    let request = SurveyRecordsRequest {
        topic_id: Bytes::copy_from_slice(topic.as_bytes()),
        question: SurveyQuestion::Copies.into(),
        ranges,
        ..SurveyRecordsRequest::default()
    };
    node.rpc.survey_records(&callee, request, CALL_TIMEOUT).await
}

/// Lists the first copies in ascending ranges of one partition.
#[boxed]
pub(in crate::service) async fn survey_copies(
    node: &LocalNode,
    topic: TopicId,
    ranges: &[SurveyedRange],
) -> Result<SurveyRecordsResponse, Refusal> {
    let Some(partition) = ranges.first().map(|range| range.partition) else {
        return Ok(SurveyRecordsResponse::default());
    };
    let replica = node.replica(topic, PartitionId::new(partition))?;
    let offsets: Ranges = ranges.iter().map(|range| (Offset::new(range.start), Offset::new(range.end))).collect();
    let end = offsets.end();
    if end > replica.bounds().1 {
        return Err(Refusal::new(Reason::NotLeader, "this replica lacks the newest records"));
    }

    let mut copies = Vec::new();
    let mut position = replica.bounds().0;
    for _ in 0..READS_MAX {
        let Some((start, _)) = offsets.within(position, end).next() else {
            position = end;
            break;
        };
        let (page, next) = read_page(&replica, start..end, copy_of).await?;
        copies.extend(page.into_iter().filter(|copy| offsets.contains(Offset::new(copy.offset))));
        position = next;

        if let Some(first_left) = copies.get(COPIES_MAX) {
            position = Offset::new(first_left.offset);
            copies.truncate(COPIES_MAX);
            break;
        }
    }

    let finding = SurveyFinding { partition, end: position.get(), records: copies.len() as u64 };
    Ok(SurveyRecordsResponse { findings: vec![finding], copies })
}

/// What `read` finds in the first records of `offsets`, and the offset from which to go on. A batch that can't be
/// decoded is passed, as it holds nothing that a client could have settled.
pub(super) async fn read_page<T: Send + 'static>(
    replica: &Arc<Replica>,
    offsets: Range<Offset>,
    read: fn(&RawRecord<'_>) -> Option<T>,
) -> Result<(Vec<T>, Offset), Refusal> {
    let Range { start, end } = offsets;
    let mut reader = replica.reader(start)?;
    let reading = async {
        // A read from memory does not yield.
        tokio::task::yield_now().await;
        reader.readable().await?;
        reader.next(READ_BYTES).await
    };
    let timed_out = |_| Refusal::new(Reason::Overloaded, "the records were not read in time");
    let runs = tokio::time::timeout(READ_TIMEOUT, reading).await.map_err(timed_out)??;
    let next = reader.next_offset().min(end);
    if next <= start {
        return Err(Refusal::new(Reason::Overloaded, format!("the record at offset {start} can't be read yet")));
    }

    let mut found = Vec::new();
    for run in runs {
        for stored in batch::split(run.batches) {
            let (header, bytes) = stored.map_err(|error| Refusal::new(Reason::StorageCorrupt, error.to_string()))?;
            if header.attributes.is_control() || header.base_offset >= end {
                continue;
            }
            let read_all = move |open: &OpenBatch| -> Vec<T> {
                open.records_from(start).take_while(|it| it.offset < end).filter_map(|it| read(&it)).collect()
            };
            found.extend(replica.set().opener().open(bytes, read_all).await?.unwrap_or_default());
        }
    }
    Ok((found, next))
}

/// `None` if the record is neither a dead letter nor a replay.
fn copy_of(record: &RawRecord<'_>) -> Option<SurveyedCopy> {
    let mut copy = SurveyedCopy {
        offset: record.offset.get(),
        replayed: text(record, REPLAYED_HEADER).unwrap_or_default().to_owned(),
        entry: parsed(record, ENTRY_HEADER),
        ..SurveyedCopy::default()
    };
    let Some(topic) = text(record, TOPIC_HEADER) else {
        copy.original = text(record, ORIGINAL_HEADER).and_then(|it| it.split(' ').next()?.parse().ok());
        return copy.entry.is_some().then_some(copy);
    };

    copy.topic = topic.to_owned();
    let topic_id = parsed::<TopicId>(record, TOPIC_ID_HEADER);
    copy.topic_id = topic_id.map(|id| Bytes::copy_from_slice(id.as_bytes())).unwrap_or_default();
    copy.group = text(record, "busbar-dlq-group")?.to_owned();
    copy.partition = parsed(record, "busbar-dlq-partition")?;
    copy.original = Some(parsed(record, "busbar-dlq-offset")?);
    Some(copy)
}

fn text<'a>(record: &RawRecord<'a>, header: &str) -> Option<&'a str> {
    std::str::from_utf8(record.header(header).filter(|value| value.len() <= TEXT_BYTES_MAX)?).ok()
}

pub(super) fn parsed<T: FromStr>(record: &RawRecord<'_>, header: &str) -> Option<T> {
    text(record, header)?.parse().ok()
}

/// The topic's name, the partition and the offset of the dead letter that a copy has replayed.
pub(super) fn replayed_letter(copy: &SurveyedCopy) -> Option<(&str, PartitionId, Offset)> {
    let (topic, position) = copy.replayed.split_once('/')?;
    let (partition, offset) = position.split_once('/')?;
    Some((topic, PartitionId::new(partition.parse().ok()?), Offset::new(offset.parse().ok()?)))
}

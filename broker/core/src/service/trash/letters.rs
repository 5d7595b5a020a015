//! Finds out whether a dead-letter topic in the trash has waiting dead letters, which are neither replayed nor discarded.
//!
//! Invariant: a dead letter waits unless its journal clearly says otherwise.

use std::{sync::Arc, time::Duration};

use busbar_delivery::journal::{Line, Settled};
use busbar_machine::{catalog::Topic, partition::records::OpenBatch};
use busbar_macros::boxed;
use busbar_peer::{SurveyFinding, SurveyQuestion, SurveyRecordsRequest, SurveyRecordsResponse, SurveyedRange};
use busbar_proto::{NodeId, Offset, PartitionId, Reason, Refusal, TopicId, batch};
use bytes::Bytes;

use crate::{
    cluster::{LocalNode, LocalReplica},
    partition::{Replica, reader::Isolation},
    service::replica_states,
};

const READ_TIMEOUT: Duration = Duration::from_secs(3);
const CALL_TIMEOUT: Duration = Duration::from_secs(4);
const READ_BYTES: usize = 1 << 20;
/// A longer journal settles nothing.
const JOURNAL_BYTES_MAX: usize = 16 << 20;
/// A journal's entries are all in this partition.
const JOURNAL_PARTITION: PartitionId = PartitionId::new(0);

/// `None` if that is unknown: a follower may lag, so only a leader can tell where its partition ends.
#[boxed]
pub(super) async fn has_waiting(node: &LocalNode, topic: &Topic, journal: Option<TopicId>) -> Option<bool> {
    let states = replica_states::gather(node, Some(topic.id)).await.states;
    let led = states.values().filter(|state| state.is_leader).count();
    let has_all_leaders = led >= topic.partition_count() as usize;
    let filled = states.values().filter(|state| state.high_watermark > state.log_start);
    let ranges: Vec<SurveyedRange> = filled
        .map(|it| SurveyedRange { partition: it.partition, start: it.log_start, end: it.high_watermark })
        .collect();
    if ranges.is_empty() {
        return has_all_leaders.then_some(false);
    }
    let Some(journal) = journal else { return Some(true) };

    let asked = ranges.len();
    let findings = ask_journal(node, topic.id, journal, ranges).await?.findings;
    if findings.len() < asked || findings.iter().any(|finding| finding.records > 0) {
        return Some(true);
    }
    has_all_leaders.then_some(false)
}

/// `None` if the journal's leader does not respond.
async fn ask_journal(
    node: &LocalNode,
    topic: TopicId,
    journal: TopicId,
    ranges: Vec<SurveyedRange>,
) -> Option<SurveyRecordsResponse> {
    let states = replica_states::gather(node, Some(journal)).await.states;
    let leader = NodeId::new(states.get(&(journal, JOURNAL_PARTITION.get())).filter(|state| state.is_leader)?.leader);
    let response = if leader == node.id() {
        survey_unsettled(node, topic, journal, &ranges).await
    } else {
        let callee = node.callee(leader)?;
        let request = SurveyRecordsRequest {
            topic_id: Bytes::copy_from_slice(topic.as_bytes()),
            journal_id: Bytes::copy_from_slice(journal.as_bytes()),
            question: SurveyQuestion::Unsettled.into(),
            ranges,
            ..SurveyRecordsRequest::default()
        };
        node.rpc.survey_records(&callee, request, CALL_TIMEOUT).await
    };
    response.inspect_err(|refusal| tracing::debug!(%journal, %refusal, "a deleted journal was not read")).ok()
}

/// Counts the waiting dead letters in `ranges` of `topic`, by this node's replica of its journal. The response has no
/// findings if the journal is too long, or has a record that is no entry.
#[boxed]
pub(in crate::service) async fn survey_unsettled(
    node: &LocalNode,
    topic: TopicId,
    journal: TopicId,
    ranges: &[SurveyedRange],
) -> Result<SurveyRecordsResponse, Refusal> {
    let group = node.catalog.read(|catalog| catalog.set_of(journal, JOURNAL_PARTITION).map(|set| set.group));
    let set = group.and_then(|group| node.replicas.get(group)).and_then(LocalReplica::into_set);
    let Some(replica) = set.and_then(|set| set.replica(JOURNAL_PARTITION)) else {
        return Err(Refusal::new(Reason::NotLeader, "this node has no replica of the journal"));
    };
    let Ok(read) = tokio::time::timeout(READ_TIMEOUT, read_journal(&replica, topic)).await else {
        return Err(Refusal::new(Reason::Overloaded, "the journal was not read in time"));
    };

    let mut findings = Vec::new();
    if let Some(settled) = read? {
        for range in ranges.iter().filter(|range| range.start < range.end) {
            let records = settled.waiting_within(range.partition, Offset::new(range.start), Offset::new(range.end));
            let end = if records > 0 { range.end } else { 0 };
            findings.push(SurveyFinding { partition: range.partition, end, records });
        }
    }
    Ok(SurveyRecordsResponse { findings, copies: Vec::new() })
}

/// `None` if the journal can't be understood whole. Cancel safe.
async fn read_journal(journal: &Arc<Replica>, topic: TopicId) -> Result<Option<Settled>, Refusal> {
    let mut reader = journal.reader(journal.bounds().0)?.isolated(Isolation::Committed);
    let mut settled = Settled::new(topic);
    let mut bytes_read = 0;
    while reader.next_offset() < reader.end() {
        let position = reader.next_offset();
        let runs = reader.next(READ_BYTES).await?;
        if reader.next_offset() == position {
            return Ok(None);
        }

        for run in runs {
            for stored in batch::split(run.batches) {
                let Ok((_, stored)) = stored else { return Ok(None) };
                let Ok(Some((lines, bytes))) = journal.set().opener().open(stored, lines_of).await? else {
                    return Ok(None);
                };
                bytes_read += bytes;
                if bytes_read > JOURNAL_BYTES_MAX {
                    return Ok(None);
                }
                lines.into_iter().for_each(|line| settled.add(line));
            }
        }
    }
    Ok(Some(settled))
}

/// A batch's entries and their size; `None` if it is too large, or a record is no entry.
fn lines_of(batch: &OpenBatch) -> Option<(Vec<Line>, usize)> {
    if batch.bytes() > JOURNAL_BYTES_MAX {
        return None;
    }
    let lines = batch.records().map(|record| Line::parse(std::str::from_utf8(record.value()?).ok()?));
    Some((lines.collect::<Option<Vec<Line>>>()?, batch.bytes()))
}

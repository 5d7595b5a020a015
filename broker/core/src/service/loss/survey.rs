//! Asks the leaders of a topic's partitions which records a change would reach, and responds to that question.
//!
//! Invariant: a partition without a response counts with all its records. That covers a slow leader, a backlog that is
//! too long to read, and a node of an earlier release, which does not know the call.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
    sync::Arc,
    time::Duration,
};

use busbar_machine::group::PartitionKey;
use busbar_macros::boxed;
use busbar_peer::{SurveyFinding, SurveyQuestion, SurveyRecordsRequest, SurveyRecordsResponse, SurveyedRange};
use busbar_proto::{NodeId, Offset, PartitionId, TopicId};
use bytes::Bytes;
use futures::future::join_all;

use crate::{
    cluster::LocalNode,
    controller::remote::committed_id,
    partition::{Replica, expiry, remote},
    queue::{Batches, RecordSummary},
    service::groups::lag,
};

const READ_TIMEOUT: Duration = Duration::from_secs(3);
const CALL_TIMEOUT: Duration = Duration::from_secs(4);
/// A node reads about this many bytes of records for one survey.
const SCAN_BYTES_MAX: usize = 64 << 20;
/// What each record counts at least, which bounds the keys in memory.
const SCANNED_RECORD_BYTES_MIN: usize = 200;
const RECORDS_PER_SCAN_MAX: u64 = 4_096;

/// Offsets, by partition.
pub(super) type Ranges = BTreeMap<u32, Range<Offset>>;

/// Some records of a topic.
pub(super) struct Findings {
    /// The records are within these ranges, none of which is empty.
    pub(super) ranges: Ranges,
    records: u64,
    /// The partitions whose whole range counts, because no survey has narrowed it.
    pub(super) unchecked: BTreeSet<u32>,
    /// False if a partition is missing, because not even its bounds are known.
    pub(super) has_all_partitions: bool,
}

impl Findings {
    /// All records in the ranges.
    pub(super) fn all(mut ranges: Ranges, has_all_partitions: bool) -> Self {
        ranges.retain(|_, range| !range.is_empty());
        let records = ranges.values().map(|range| range.end.distance_from(range.start)).sum();
        Self { ranges, records, unchecked: BTreeSet::new(), has_all_partitions }
    }

    /// Whether there certainly is no record.
    pub(super) fn is_nothing(&self) -> bool {
        self.ranges.is_empty() && self.has_all_partitions
    }

    /// The number of the records, for people.
    pub(super) fn amount(&self) -> String {
        if !self.has_all_partitions {
            return "an unknown number of records".to_owned();
        }
        let bound = if self.unchecked.is_empty() { "" } else { "up to " };
        let noun = if self.records == 1 { "record" } else { "records" };
        format!("{bound}{} {noun}", self.records)
    }
}

/// Narrows `among` to the records that `question` asks for.
#[boxed]
pub(super) async fn ask(
    node: &LocalNode,
    topic: TopicId,
    among: &Findings,
    question: SurveyRecordsRequest,
) -> Findings {
    let question = SurveyRecordsRequest { topic_id: Bytes::copy_from_slice(topic.as_bytes()), ..question };
    let mut by_leader: BTreeMap<NodeId, Vec<SurveyedRange>> = BTreeMap::new();
    for (&partition, range) in &among.ranges {
        let key = PartitionKey { topic, partition: PartitionId::new(partition) };
        let Some(leader) = lag::leader(node, key) else { continue };
        let range = SurveyedRange { partition, start: range.start.get(), end: range.end.get() };
        by_leader.entry(leader).or_default().push(range);
    }

    let mut calls = Vec::new();
    for (leader, ranges) in by_leader {
        calls.push(ask_node(node, leader, topic, SurveyRecordsRequest { ranges, ..question.clone() }));
    }
    let responses = join_all(calls).await.into_iter().flatten();
    let found = responses.flat_map(|response| response.findings).map(|finding| (finding.partition, finding));
    narrowed(among, &found.collect())
}

fn narrowed(among: &Findings, found: &BTreeMap<u32, SurveyFinding>) -> Findings {
    let mut narrowed = Findings::all(Ranges::new(), among.has_all_partitions);
    for (&partition, range) in &among.ranges {
        let (end, records) = if let Some(finding) = found.get(&partition) {
            (Offset::new(finding.end).min(range.end), finding.records)
        } else {
            narrowed.unchecked.insert(partition);
            (range.end, range.end.distance_from(range.start))
        };
        if end > range.start {
            narrowed.ranges.insert(partition, range.start..end);
            narrowed.records = narrowed.records.saturating_add(records);
        }
    }
    narrowed
}

async fn ask_node(
    node: &LocalNode,
    leader: NodeId,
    topic: TopicId,
    request: SurveyRecordsRequest,
) -> Option<SurveyRecordsResponse> {
    if leader == node.id() {
        return Some(respond(node, topic, &request).await);
    }

    let callee = node.callee(leader)?;
    let response = node.rpc.survey_records(&callee, request, CALL_TIMEOUT).await;
    if let Err(refusal) = &response {
        tracing::debug!(node = %leader, %refusal, "a node did not survey its records");
    }
    response.ok()
}

/// Surveys the ranges that this node's replicas have whole, as far as time allows.
#[boxed]
pub(in crate::service) async fn respond(
    node: &LocalNode,
    topic: TopicId,
    request: &SurveyRecordsRequest,
) -> SurveyRecordsResponse {
    let mut findings = Vec::new();
    let survey_all = async {
        let mut bytes_left = SCAN_BYTES_MAX;
        for range in &request.ranges {
            findings.extend(survey(node, topic, request, range, &mut bytes_left).await);
        }
    };
    let outcome = tokio::time::timeout(READ_TIMEOUT, survey_all).await;
    if outcome.is_err() {
        tracing::debug!("not all partitions were surveyed in time");
    }
    SurveyRecordsResponse { findings, copies: Vec::new() }
}

/// `None` if the records can't be read. Cancel safe.
async fn survey(
    node: &LocalNode,
    topic: TopicId,
    request: &SurveyRecordsRequest,
    range: &SurveyedRange,
    bytes_left: &mut usize,
) -> Option<SurveyFinding> {
    let replica = node.replica(topic, PartitionId::new(range.partition)).ok()?;
    let (log_start, high_watermark) = replica.bounds();
    if high_watermark.get() < range.end {
        return None;
    }
    let end = Offset::new(range.end);
    let mut position = Offset::new(range.start).max(log_start).min(end);
    let mut finding = SurveyFinding { partition: range.partition, end: 0, records: 0 };

    let now_ms = node.clock.unix_ms();
    let mut matcher = match request.question() {
        SurveyQuestion::Unspecified | SurveyQuestion::Unsettled | SurveyQuestion::Copies => return None,
        SurveyQuestion::Expiring => {
            let new_start = start_at_horizon(&replica, request, now_ms).await?.clamp(position, end);
            let records = new_start.distance_from(position);
            return Some(SurveyFinding { end: if records > 0 { new_start.get() } else { 0 }, records, ..finding });
        }
        SurveyQuestion::DueTooLate => Matcher::DueTooLate { retention_ms: request.retention_ms?, now_ms },
        SurveyQuestion::Keyed => Matcher::Keyed,
        SurveyQuestion::Superseded => Matcher::Superseded(BTreeMap::new()),
    };

    let batches = Batches::new(replica, node.queues.cache_budget.clone());
    while position < end {
        if *bytes_left == 0 {
            return None;
        }
        let limit = end.distance_from(position).min(RECORDS_PER_SCAN_MAX) as usize;
        let (records, next) = batches.summaries(position, limit).await.ok().filter(|(_, next)| *next > position)?;
        for record in records.iter().filter(|record| record.offset < end) {
            *bytes_left = bytes_left.saturating_sub(record.bytes.max(SCANNED_RECORD_BYTES_MIN));
            if let Some(offset) = matcher.reached_by(record) {
                finding.end = finding.end.max(offset.get() + 1);
                finding.records += 1;
            }
        }
        position = next;
    }
    Some(finding)
}

/// Decides a question that needs the records themselves.
enum Matcher {
    DueTooLate {
        retention_ms: u64,
        now_ms: i64,
    },
    Keyed,
    /// The latest offset of each key's hash.
    Superseded(BTreeMap<u64, Offset>),
}

impl Matcher {
    /// The record that `record` shows to be reached: itself, or an earlier one.
    fn reached_by(&mut self, record: &RecordSummary) -> Option<Offset> {
        if record.is_undecodable {
            return Some(record.offset);
        }
        match self {
            Self::DueTooLate { retention_ms, now_ms } => {
                // The timestamp stands in for the time of the append, which a record does not carry.
                let stored_ms = if record.timestamp_ms < 0 { *now_ms } else { record.timestamp_ms.min(*now_ms) };
                let expires_ms = stored_ms.saturating_add_unsigned(*retention_ms).max(*now_ms);
                (record.due_ms? > expires_ms).then_some(record.offset)
            }
            Self::Keyed => record.key.map(|_| record.offset),
            Self::Superseded(latest) => latest.insert(record.key?, record.offset),
        }
    }
}

/// The log start that the request's limits give at its horizon, if nothing is published meanwhile.
#[boxed]
async fn start_at_horizon(replica: &Arc<Replica>, request: &SurveyRecordsRequest, now_ms: i64) -> Option<Offset> {
    let partition = replica.partition();
    let mut tree = None;
    if !replica.remote_only().is_empty() {
        tree = Some(replica.set().remote().tree(committed_id(replica.set())?).await.ok()?);
    }

    let mut start = Offset::ZERO;
    if let Some(keep_bytes) = request.retention_bytes {
        if let Some(tree) = &tree {
            start = remote::start_by_size(tree, partition, keep_bytes).await.ok()?;
        }
        // Retention waits for a segment to close, but the records beyond the size are given up already.
        if replica.size_bytes().await > keep_bytes {
            let is_exact = true;
            start = start.max(replica.log().start_for_limit(keep_bytes, is_exact).await.unwrap_or_default());
        }
    }

    if let Some(keep_ms) = request.retention_ms {
        let before_ms = now_ms.saturating_add_unsigned(request.horizon_ms).saturating_sub_unsigned(keep_ms);
        let mut by_age = replica.log().start_by_age(before_ms).await;
        if let Some(tree) = &tree {
            let slack_ms = 0;
            by_age = by_age.max(Some(remote::start_by_age(tree, partition, before_ms, slack_ms).await.ok()?));
        }
        if request.by_record_time {
            let by_append_time = by_age.filter(|start| *start > replica.bounds().0);
            // The survey's own timeout ends a long search, and no partial result may pass for the whole.
            by_age = expiry::start_by_record_time(replica, before_ms, by_append_time, || true).await.ok()?;
        }
        start = start.max(by_age.unwrap_or_default());
    }
    Some(start)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_partition_without_a_response_counts_whole() {
        let range = Offset::new(10)..Offset::new(20);
        let among = Findings::all((0..3).map(|partition| (partition, range.clone())).collect(), true);
        let finding = |partition, end, records| (partition, SurveyFinding { partition, end, records });

        let found = narrowed(&among, &[finding(0, 0, 0), finding(1, 15, 2)].into());
        assert_eq!(found.ranges, [(1, range.start..Offset::new(15)), (2, range)].into());
        assert_eq!(found.amount(), "up to 12 records");

        let none = narrowed(&among, &[finding(0, 0, 0), finding(1, 0, 0), finding(2, 0, 0)].into());
        assert!(none.is_nothing());
        assert!(!Findings::all(Ranges::new(), false).is_nothing(), "a partition without a leader may have records");
    }
}

//! Questions of a group's coordinator about its scheduled records, which each partition's leader answers from its due
//! index. They need feature level 15.
//!
//! Invariant: a question for counts starts an index only if the partition is known to have a scheduled record.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use busbar_delivery::ranges::Ranges;
use busbar_machine::{
    catalog::{Catalog, FeatureLevel},
    group::PartitionKey,
};
use busbar_peer::{ListedRecord, RangeCounts, RecordTime, ScheduleAnswer, ScheduleQuestion};
use busbar_proto::{NodeId, Offset, Refusal, limits::DUE_RECORDS_MAX, v1};
use bytes::Bytes;
use futures::{StreamExt as _, future::join_all, stream};

use super::{
    lag,
    record_times::{self, location_of, request_for},
};
use crate::{
    cluster::{LocalNode, unfinished::Unfinished},
    partition::{
        Replica,
        due_index::{DuePosition, DueRange, DueRow, Survey},
    },
};

/// The time for the probes of one call, and for all its questions. The caller waits a little longer.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
const ANSWER_TIMEOUT: Duration = Duration::from_millis(2_500);
/// With full lists, more answers would exceed the size of a message.
const QUESTIONS_PER_CALL: usize = 128;
/// The probes of one call read about this much.
const PROBE_BYTES_MAX: usize = 4 << 20;
/// How many questions of a call are answered at once, so that an index that is being built delays no other.
const CONCURRENT_ANSWERS: usize = 16;
/// The records whose keys are read at once have about this size.
const KEY_READ_BYTES: usize = 1 << 20;
/// A longer key is cut off in a list.
const KEY_BYTES_MAX: usize = 1 << 10;

/// Whether all nodes understand the questions.
pub(crate) fn are_available(node: &LocalNode) -> bool {
    node.catalog.read(Catalog::feature_level) >= FeatureLevel::V15
}

/// A survey for each partition that has unfinished records, and whose leader answers. Cancel safe.
pub(crate) async fn take(node: &LocalNode, partitions: &[(PartitionKey, Unfinished)]) -> Vec<Option<Survey>> {
    let question = |(key, unfinished): &(PartitionKey, Unfinished)| {
        (!unfinished.is_empty()).then(|| (*key, question_about(unfinished)))
    };
    let questions = partitions.iter().map(question).collect();
    let survey = |answer: ScheduleAnswer| Survey {
        waiting: answer.ranges.iter().map(|range| range.waiting).collect(),
        delayed: answer.ranges.iter().map(|range| range.delayed).collect(),
        delayed_in_parts: answer.delayed_in_parts,
        oldest: answer.oldest.map(Offset::new),
        due_since_ms: answer.due_since_ms,
    };
    ask(node, questions).await.into_iter().map(|answer| answer.map(survey)).collect()
}

/// The question for the counts of these records.
pub(super) fn question_about(unfinished: &Unfinished) -> ScheduleQuestion {
    let wire = |start: Offset, end: Offset, due_ms| v1::DueRange { start: start.get(), end: end.get(), due_ms };
    ScheduleQuestion {
        ranges: unfinished.ranges().map(|range| wire(range.start, range.end, range.due_ms)).collect(),
        parts: unfinished.parts().into_iter().map(|(start, end)| wire(start, end, 0)).collect(),
        ..ScheduleQuestion::default()
    }
}

/// Sends each question to its partition's leader. Cancel safe.
pub(super) async fn ask(
    node: &LocalNode,
    questions: Vec<Option<(PartitionKey, ScheduleQuestion)>>,
) -> Vec<Option<ScheduleAnswer>> {
    let mut answers = vec![None; questions.len()];
    let mut by_leader: BTreeMap<NodeId, Vec<(usize, RecordTime)>> = BTreeMap::new();
    for (index, question) in questions.into_iter().enumerate() {
        let Some((key, question)) = question else { continue };
        let Some(leader) = lag::leader(node, key) else { continue };
        let request = RecordTime { question: Some(question), ..request_for((key, Offset::ZERO)) };
        by_leader.entry(leader).or_default().push((index, request));
    }

    let calls: Vec<_> = by_leader.into_iter().map(|(leader, requests)| ask_leader(node, leader, requests)).collect();
    for (index, answer) in join_all(calls).await.into_iter().flatten() {
        answers[index] = answer;
    }
    answers
}

async fn ask_leader(
    node: &LocalNode,
    leader: NodeId,
    mut requests: Vec<(usize, RecordTime)>,
) -> Vec<(usize, Option<ScheduleAnswer>)> {
    if requests.len() > 1 {
        // Otherwise the probes of busy groups would starve those that follow them.
        let first = rand::random_range(0..requests.len());
        requests.rotate_left(first);
    }

    let mut answers = Vec::with_capacity(requests.len());
    while !requests.is_empty() {
        let (indexes, records): (Vec<_>, Vec<_>) = requests.drain(..requests.len().min(QUESTIONS_PER_CALL)).unzip();
        let Some(response) = record_times::ask(node, leader, records).await else { break };
        answers.extend(indexes.into_iter().zip(response.records.into_iter().map(|record| record.answer)));
    }
    answers
}

/// A question at the partition's leader.
struct Question {
    ranges: Vec<DueRange>,
    parts: Ranges,
    wire: ScheduleQuestion,
}

impl Question {
    fn new(wire: ScheduleQuestion) -> Self {
        let bounds = |range: &v1::DueRange| (Offset::new(range.start), Offset::new(range.end));
        let range = |range: &v1::DueRange| {
            let (start, end) = bounds(range);
            DueRange { start, end, due_ms: range.due_ms }
        };
        Self { ranges: wire.ranges.iter().map(range).collect(), parts: wire.parts.iter().map(bounds).collect(), wire }
    }
}

/// Replaces the questions by their answers, as far as it gets in time. The order stays.
pub(super) async fn answer(node: &LocalNode, records: &mut [RecordTime]) {
    let mut asked: Vec<(usize, Arc<Replica>, Question)> = Vec::new();
    for (index, record) in records.iter_mut().enumerate() {
        let replica = location_of(record).and_then(|(key, _)| node.replica(key.topic, key.partition).ok());
        asked.extend(replica.zip(record.question.take()).map(|(replica, wire)| (index, replica, Question::new(wire))));
    }

    let now_ms = node.clock.unix_ms();
    let answer_all = async {
        let probe_all = async {
            let mut bytes_left = PROBE_BYTES_MAX;
            for (_, replica, question) in &asked {
                start_if_needed(replica, question, now_ms, &mut bytes_left).await;
            }
        };
        let _ = tokio::time::timeout(PROBE_TIMEOUT, probe_all).await;

        let mut calls = Vec::with_capacity(asked.len());
        for (index, replica, question) in &asked {
            calls.push(async move { (*index, answer_one(replica, question, now_ms).await) });
        }
        let mut answers = stream::iter(calls).buffer_unordered(CONCURRENT_ANSWERS);
        while let Some((index, answer)) = answers.next().await {
            let log = |refusal: &Refusal| tracing::debug!(%refusal, "a group's scheduled records are not known");
            records[index].answer = answer.inspect_err(log).ok();
        }
    };
    let _ = tokio::time::timeout(ANSWER_TIMEOUT, Box::pin(answer_all)).await;
}

/// A commit's ranges prove that the partition has scheduled records. Without any, only the log tells.
async fn start_if_needed(replica: &Replica, question: &Question, now_ms: i64, bytes_left: &mut usize) {
    let index = replica.due_index();
    if index.is_started() || question.wire.list_from.is_some() || !question.ranges.is_empty() {
        return;
    }
    // Records that can't be read count as lag, and the next probe tries again.
    let is_found = index.probe(&question.parts, now_ms, bytes_left).await.unwrap_or(false);
    if is_found {
        index.start();
    }
}

async fn answer_one(replica: &Replica, question: &Question, now_ms: i64) -> Result<ScheduleAnswer, Refusal> {
    let Question { ranges, parts, wire } = question;
    let index = replica.due_index();
    if let Some(from) = &wire.list_from {
        let from = DuePosition { due_ms: from.due_ms, offset: Offset::new(from.offset) };
        let (rows, next) = index.list(ranges, parts, now_ms, from, DUE_RECORDS_MAX.min(wire.limit as usize)).await?;
        let next = next.map(|next| v1::DuePosition { due_ms: next.due_ms, offset: next.offset.get() });
        let records = listed(replica, &rows, wire.wants_keys).await?;
        return Ok(ScheduleAnswer { records, next, ..ScheduleAnswer::default() });
    }
    if ranges.is_empty() && !index.is_started() {
        let oldest = parts.iter().next().map(|(start, _)| start.get());
        return Ok(ScheduleAnswer { oldest, ..ScheduleAnswer::default() });
    }

    // An index that has just started may need longer than one query waits.
    let survey = match index.survey(ranges, parts, now_ms).await {
        Ok(survey) => survey,
        Err(_) => index.survey(ranges, parts, now_ms).await?,
    };
    let counts = survey.waiting.into_iter().zip(survey.delayed);
    Ok(ScheduleAnswer {
        ranges: counts.map(|(waiting, delayed)| RangeCounts { waiting, delayed }).collect(),
        delayed_in_parts: survey.delayed_in_parts,
        oldest: survey.oldest.map(Offset::get),
        due_since_ms: survey.due_since_ms,
        ..ScheduleAnswer::default()
    })
}

async fn listed(replica: &Replica, rows: &[DueRow], wants_keys: bool) -> Result<Vec<ListedRecord>, Refusal> {
    let mut keys: Vec<Option<Bytes>> = Vec::new();
    while wants_keys && keys.len() < rows.len() {
        for record in replica.due_index().read(&rows[keys.len()..], KEY_READ_BYTES).await? {
            let key = record.and_then(|record| record.key);
            keys.push(key.map(|key| Bytes::copy_from_slice(&key[..key.len().min(KEY_BYTES_MAX)])));
        }
    }

    keys.resize(rows.len(), None);
    let listed = rows.iter().zip(keys);
    Ok(listed.map(|(row, key)| ListedRecord { offset: row.record.offset.get(), due_ms: row.due_ms, key }).collect())
}

//! A node's service `Schedule`, and a partition's index of due times.

use std::collections::{BTreeMap, VecDeque};

use busbar_delivery::{delayed_ranges::DueKey, times::Times};
use busbar_proto::{
    NodeId, Reason, Refusal,
    batch::{self, BatchHeader, ProducerState, RecordView},
    limits,
    v1::{self, due_records_response::Remaining},
};
use bytes::Bytes;
use tonic::{Request, Response, Status};

use super::{Log, State, keys::single_batch, service::Service};

/// A response ends with the record that reaches this size.
const RESPONSE_BYTES_TARGET: usize = 1 << 20;

/// The scheduled records of a partition. Each call first adds the batches that are new.
#[derive(Default)]
pub(crate) struct DueIndex {
    batches: usize,
    rows: BTreeMap<DueKey, (BatchHeader, RecordView)>,
    /// The offset of each key's last record.
    last_of_key: BTreeMap<Bytes, u64>,
    /// The refusals of the next calls.
    pub(crate) faults: VecDeque<Reason>,
    /// If set, the index covers only the offsets below this one, as while it is built.
    pub(crate) covered_end: Option<u64>,
}

impl DueIndex {
    fn catch_up(&mut self, log: &Log) {
        for (header, batch) in log.batches.iter().skip(self.batches) {
            if header.attributes.is_control() {
                continue;
            }
            for record in batch::records(batch.clone()).into_iter().flatten().map_while(Result::ok) {
                self.last_of_key.extend(record.key.clone().map(|key| (key, record.offset.get())));
                let (times, _) = Times::read(|name| record.header(name).map(|value| &value[..]));
                if let Some(due_ms) = times.waits_until() {
                    self.rows.insert(DueKey { due_ms, offset: record.offset }, (*header, record));
                }
            }
        }
        self.batches = log.batches.len();
    }

    fn is_replaced(&self, record: &RecordView) -> bool {
        record.key.as_ref().and_then(|key| self.last_of_key.get(key)) != Some(&record.offset.get())
    }

    fn respond(
        &self,
        log: &Log,
        has_timers: bool,
        request: &v1::DueRecordsRequest,
    ) -> Result<v1::DueRecordsResponse, Refusal> {
        let covered_end = log.stable_end().min(self.covered_end.unwrap_or(u64::MAX));
        let nothing_waits = |range: &v1::DueRange| Remaining {
            start: covered_end.max(range.start).min(range.end),
            count: request.wants_counts.then_some(0),
        };
        let remaining = request.ranges.iter().map(nothing_waits).collect();
        let mut response =
            v1::DueRecordsResponse { covered_end, log_start: log.start, remaining, ..Default::default() };

        let records_max = (request.max_records as usize).min(limits::DUE_RECORDS_MAX);
        let mut bytes = 0;
        for (&DueKey { due_ms, offset }, (header, record)) in &self.rows {
            let offset = offset.get();
            let index = request.ranges.partition_point(|range| range.end <= offset);
            let waits = request.ranges.get(index).is_some_and(|range| range.start <= offset && range.due_ms <= due_ms);
            let is_gone = log.is_aborted(header) || log.compacted.contains(&header.base_offset.get());
            if !waits
                || is_gone
                || !(log.start..covered_end).contains(&offset)
                || (has_timers && self.is_replaced(record))
            {
                continue;
            }

            if due_ms <= request.until_ms && response.records.len() < records_max && bytes < RESPONSE_BYTES_TARGET {
                let batch = single_batch(record, producer_of(header, record))?;
                bytes += batch.len();
                response.records.push(v1::DueRecord { offset, due_ms, batch });
            } else {
                response.next.get_or_insert(v1::DuePosition { due_ms, offset });
                let remaining = &mut response.remaining[index];
                remaining.start = remaining.start.min(offset);
                remaining.count = remaining.count.map(|count| count + 1);
            }
        }
        Ok(response)
    }
}

/// The producer and the sequence of one record of a batch.
fn producer_of(header: &BatchHeader, record: &RecordView) -> ProducerState {
    if !header.is_idempotent() {
        return ProducerState::NONE;
    }
    let sequence = header.base_sequence.advance(record.offset.distance_from(header.base_offset) as u32);
    ProducerState { id: header.producer_id, epoch: header.producer_epoch, sequence }
}

impl State {
    fn due_records(&mut self, node: u64, request: &v1::DueRecordsRequest) -> Result<v1::DueRecordsResponse, Refusal> {
        let has_timers = self.topics.values().any(|it| it.id == request.topic_id && it.key_index && it.compacted);
        let partition = self.by_id(&request.topic_id, request.partition)?;
        if partition.leader != node {
            let leader = (partition.leader > 0).then(|| NodeId::new(partition.leader));
            return Err(Refusal::new(Reason::NotLeader, "not here").led_by(leader));
        }
        if let Some(reason) = partition.due.faults.pop_front() {
            return Err(Refusal::new(reason, "scripted"));
        }

        partition.due.catch_up(&partition.log);
        partition.due.respond(&partition.log, has_timers, request)
    }
}

#[tonic::async_trait]
impl v1::schedule_server::Schedule for Service {
    async fn due_records(
        &self,
        request: Request<v1::DueRecordsRequest>,
    ) -> Result<Response<v1::DueRecordsResponse>, Status> {
        let response = self.shared.state.lock().due_records(self.node, request.get_ref())?;
        Ok(Response::new(response))
    }
}

//! The `Queues` service: translates requests for the handlers of queues.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use busbar_broker::service::{
    Broker, RequestContext,
    queues::{
        Action, Exchange, Exchanged, Heartbeat, Leased, Settled, Settlement, Worker, WorkerKind, settings::Start,
    },
    validate,
};
use busbar_machine::group::{
    PartitionKey,
    queue::{Description, PartitionStatus},
};
use busbar_proto::{
    NodeId, Offset, PartitionId, Reason, Refusal, TopicId,
    limits::{BATCH_MESSAGE_BYTES_MAX, GROUP_PARTITIONS_MAX, MESSAGE_BYTES_MAX},
    ops::{
        self, QueueStart, SettlementKind, SettlementResult,
        queues_server::{Queues, QueuesServer},
    },
    policy::Canary,
};
use bytes::Bytes;
use futures::FutureExt as _;
use tonic::{Request, Response, Status};

use super::{admin_read::AdminRead, convert, data::tracked_connection};
use crate::connection::tracker::{PoolKind, TrackedConnection, Turn};

const WORKER_ID_BYTES_MAX: usize = 255;
const REASON_BYTES_MAX: usize = 1 << 10;
/// The longest delay or extension; a longer one counts as this.
const DURATION_MAX: Duration = Duration::from_secs(365 * 24 * 60 * 60);
/// How often a call that waits looks for a new replay topic.
const REPLAY_CHECK_INTERVAL: Duration = Duration::from_secs(1);

pub(super) struct QueuesService {
    broker: Arc<Broker>,
}

pub(super) fn server(broker: Arc<Broker>) -> QueuesServer<QueuesService> {
    QueuesServer::new(QueuesService { broker })
        .max_decoding_message_size(MESSAGE_BYTES_MAX)
        .max_encoding_message_size(BATCH_MESSAGE_BYTES_MAX)
}

/// Builds a message that is not exhaustive.
macro_rules! message {
    ($type:ty { $($field:ident: $value:expr),* $(,)? }) => {{
        let mut message = <$type>::default();
        $(message.$field = $value;)*
        message
    }};
}

impl QueuesService {
    /// Applies a worker's settlements (such as acks), and leases new records to the worker.
    ///
    /// A response larger than [`MESSAGE_BYTES_MAX`] needs a [`Turn`], the right to hold one large message in memory.
    /// The size is known only after leasing, and waiting with the batches in hand would use the memory that turns
    /// limit. So if no turn is free, the records are released, and one record is leased once there is a turn.
    async fn exchange(
        &self,
        context: &RequestContext,
        connection: &TrackedConnection,
        worker: &Worker,
        exchange: Exchange,
    ) -> Result<(Exchanged, Option<Arc<Turn>>), Refusal> {
        let partitions = exchange.partitions.clone();
        // The same request without its settlements and its wait, in case no turn is free.
        let retry = Exchange { settlements: Vec::new(), partitions, wait: Duration::ZERO, ..exchange };
        let mut exchanged = self.broker.queues.exchange(context, worker, exchange).await?;

        let bytes: usize = leases(&exchanged).flat_map(|(_, leased)| &leased.batches).map(Bytes::len).sum();
        if bytes <= MESSAGE_BYTES_MAX {
            return Ok((exchanged, None));
        }
        if let Some(turn) = connection.take_turn(PoolKind::Untaken, bytes).now_or_never() {
            return Ok((exchanged, Some(turn)));
        }

        // No turn is free: drop the batches and release their records. The results of the worker's settlements stay.
        let settlements = leases(&exchanged).map(|(key, leased)| (key, releases(leased))).collect();
        exchanged.leased.clear();
        let release = Exchange { settlements, partitions: Vec::new(), ..retry };
        self.broker.queues.exchange(context, worker, release).await?;

        let turn = connection.take_turn(PoolKind::Untaken, bytes).await;
        let lease_one = Exchange { records_max: 1, ..retry };
        exchanged.leased = self.broker.queues.exchange(context, worker, lease_one).await?.leased;
        Ok((exchanged, Some(turn)))
    }

    fn description(&self, context: &RequestContext, description: Description) -> ops::DescribeQueueResponse {
        let is_visible = |topic: &String| self.broker.queue_admin.is_visible(context, topic);
        let workers = description.queue.workers().iter().map(|(id, (_, worker))| {
            message!(ops::QueueWorker {
                id: id.clone(),
                name: worker.client.id.clone(),
                host: worker.client.host.clone(),
                topics: worker.topics.iter().map(ToString::to_string).filter(is_visible).collect(),
            })
        });
        let partitions = description.partitions.into_iter().map(partition_status);
        message!(ops::DescribeQueueResponse { workers: workers.collect(), partitions: partitions.collect() })
    }
}

#[tonic::async_trait]
impl Queues for QueuesService {
    async fn lease(&self, request: Request<ops::LeaseRequest>) -> Result<Response<ops::LeaseResponse>, Status> {
        let connection = tracked_connection(request.extensions())?;
        let (context, request) = convert::split(request);
        let worker = worker(&request)?;
        let exchange = exchange(&request)?;
        let log_starts_of: Vec<_> = request.log_starts_of.iter().map(partition_key).collect::<Result<_, _>>()?;
        let mut known_replays: Option<BTreeSet<TopicId>> = None;
        if request.reads_replay_topics {
            known_replays = Some(request.known_replay_topics.iter().filter_map(|id| TopicId::from_slice(id)).collect());
        }
        // The request may be large, and the call may wait for long.
        drop(request);

        let wants_records = exchange.records_max > 0 && !exchange.partitions.is_empty();
        let may_wait = wants_records && !exchange.wait.is_zero();
        // A call that may wait counts against the node's limit on subscriptions.
        let _permit = if may_wait { Some(self.broker.fetch.admit(&context)?) } else { None };
        if wants_records {
            connection.wait_for_memory().await;
        }

        let topics: BTreeSet<TopicId> = exchange.partitions.iter().map(|key| key.topic).collect();
        let find_replays = || match &known_replays {
            Some(known) => self.broker.replays.find_unknown(&context, &worker.group, &topics, known),
            None => Vec::new(),
        };
        // A worker can't wait for the records of a topic that it does not know. A cancelled call releases its leases.
        let may_cancel = may_wait && known_replays.is_some() && exchange.settlements.is_empty();
        let has_new_replays = async {
            while find_replays().is_empty() {
                tokio::time::sleep(REPLAY_CHECK_INTERVAL).await;
            }
        };
        let (Exchanged { settled, leased }, turn) = tokio::select! {
            biased;
            () = has_new_replays, if may_cancel => (Exchanged::default(), None),
            exchanged = self.exchange(&context, &connection, &worker, exchange) => exchanged?,
        };

        let log_starts = self.broker.queues.log_starts(&context, &log_starts_of).await;
        let mut response = Response::new(message!(ops::LeaseResponse {
            settled: settled.into_iter().map(settled_partition).collect(),
            leased: leased.into_iter().map(|(key, leased)| leased_partition(key, leased)).collect(),
            new_replay_topics: find_replays(),
            log_starts: log_starts.iter().map(|(log_start, _)| log_start.get()).collect(),
            erasure_counts: log_starts.iter().map(|(_, count)| *count).collect(),
        }));
        if let Some(turn) = turn {
            // The transport takes the turn from here, and holds it while the response is sent.
            response.extensions_mut().insert(turn);
        }
        Ok(response)
    }

    async fn worker_heartbeat(
        &self,
        request: Request<ops::WorkerHeartbeatRequest>,
    ) -> Result<Response<ops::WorkerHeartbeatResponse>, Status> {
        let (context, request) = convert::split(request);
        let group = validate::group_name(&request.group)?;
        let (_, selection) = validate::topic_selection(&request.selection)?;
        let states_selection = !request.selection.is_empty();
        if request.leave {
            self.broker.queue_admin.leave(&context, &group, &request.worker).await?;
            if states_selection {
                self.broker.queue_admin.note_selection(&context, &group, selection).await;
            }
            return Ok(Response::new(ops::WorkerHeartbeatResponse::default()));
        }

        let topics = validate::member_topics(&request.topics)?;
        let matched = request.has_patterns.then(|| validate::matched_topics(&request.matched_topics)).transpose()?;
        if topics.is_empty() && matched.is_none() {
            return Err(invalid("a worker needs at least one topic").into());
        }

        let heartbeat =
            Heartbeat { id: request.worker, name: request.name, rack: String::new(), topics: Some(topics), matched };
        let interval = self.broker.queue_admin.heartbeat(&context, &group, heartbeat).await?.heartbeat_interval;
        if states_selection {
            self.broker.queue_admin.note_selection(&context, &group, selection).await;
        }
        Ok(Response::new(message!(ops::WorkerHeartbeatResponse { interval_ms: interval.as_millis() as u64 })))
    }

    async fn describe_queue(
        &self,
        request: Request<ops::DescribeQueueRequest>,
    ) -> Result<Response<ops::DescribeQueueResponse>, Status> {
        let read = AdminRead::begin(&self.broker, request.metadata()).await;
        let (context, request) = convert::split(request);
        let described = self.broker.queue_admin.describe(&context, &validate::group_name(&request.group)?).await;
        read.respond(described.map(|description| self.description(&context, description)))
    }

    async fn get_queue_settings(
        &self,
        request: Request<ops::GetQueueSettingsRequest>,
    ) -> Result<Response<ops::GetQueueSettingsResponse>, Status> {
        let read = AdminRead::begin(&self.broker, request.metadata()).await;
        let (context, request) = convert::split(request);
        let settings = self.broker.queue_admin.get_settings(&context, &validate::group_name(&request.group)?).await;
        read.respond(settings.map(|all| {
            let all =
                all.into_iter().map(|(key, value)| message!(ops::QueueSetting { name: key.name.into(), value: value }));
            message!(ops::GetQueueSettingsResponse { settings: all.collect() })
        }))
    }

    async fn set_queue_settings(
        &self,
        request: Request<ops::SetQueueSettingsRequest>,
    ) -> Result<Response<ops::SetQueueSettingsResponse>, Status> {
        let (context, request) = convert::split(request);
        let group = validate::group_name(&request.group)?;
        let changes = request.settings.into_iter().map(|setting| (setting.name, setting.value)).collect();
        let validate_only = false;
        self.broker.queue_admin.set_settings(&context, &group, changes, validate_only).await?;
        Ok(Response::new(ops::SetQueueSettingsResponse::default()))
    }
}

fn invalid(message: impl Into<String>) -> Refusal {
    Refusal::new(Reason::InvalidArgument, message)
}

fn worker(request: &ops::LeaseRequest) -> Result<Worker, Refusal> {
    if request.worker.len() > WORKER_ID_BYTES_MAX {
        return Err(invalid(format!("a worker's id has at most {WORKER_ID_BYTES_MAX} bytes")));
    }
    if !request.version.is_empty() && !Canary::is_version(&request.version) {
        return Err(invalid(format!("a version is {}", Canary::VERSION_RULE)));
    }

    let id = request.worker.as_str().into();
    let version = request.version.as_str().into();
    Ok(Worker { group: validate::group_name(&request.group)?, id, version, kind: WorkerKind::Native })
}

/// Validates a lease request. The codec has already limited the elements of all lists together.
fn exchange(request: &ops::LeaseRequest) -> Result<Exchange, Refusal> {
    if request.partitions.len().max(request.settlements.len()).max(request.log_starts_of.len()) > GROUP_PARTITIONS_MAX {
        return Err(invalid(format!("a request names at most {GROUP_PARTITIONS_MAX} partitions")));
    }

    let settlements = request.settlements.iter().map(|of| {
        let key = partition_key(of.partition.as_ref().ok_or_else(|| invalid("settlements need their partition"))?)?;
        Ok((key, of.settlements.iter().map(settlement).collect::<Result<_, Refusal>>()?))
    });
    let start = match QueueStart::try_from(request.start) {
        _ if request.from_first_record => Start::FirstRecord,
        Ok(QueueStart::Earliest) => Start::Earliest,
        Ok(QueueStart::Latest) => Start::Latest,
        Ok(QueueStart::Time) => Start::Time(request.start_time_ms),
        _ => return Err(invalid(format!("start {} is unknown", request.start))),
    };
    let partitions: BTreeSet<_> = request.partitions.iter().map(partition_key).collect::<Result<_, _>>()?;
    Ok(Exchange {
        settlements: settlements.collect::<Result<_, Refusal>>()?,
        partitions: partitions.into_iter().collect(),
        records_max: request.max_records as usize,
        bytes_max: if request.max_bytes == 0 { usize::MAX } else { request.max_bytes as usize },
        wait: Duration::from_millis(request.wait_ms.into()),
        start,
    })
}

fn partition_key(wire: &ops::QueuePartition) -> Result<PartitionKey, Refusal> {
    Ok(PartitionKey { topic: convert::topic_id(&wire.topic_id)?, partition: PartitionId::new(wire.partition) })
}

fn settlement(wire: &ops::Settlement) -> Result<Settlement, Refusal> {
    if wire.offset >= i64::MAX as u64 {
        return Err(invalid(format!("no record has offset {}", wire.offset)));
    }

    let after = wire.duration_ms.map(|ms| Duration::from_millis(ms).min(DURATION_MAX));
    let text = &wire.reason[..wire.reason.floor_char_boundary(REASON_BYTES_MAX)];
    let reason = |default: &str| Arc::from(if text.is_empty() { default } else { text });
    let action = match wire.kind() {
        SettlementKind::Ack => Action::Ack,
        SettlementKind::Nack => {
            Action::Nack { after, reason: reason("not acknowledged"), counts: true, blames_record: wire.blames_record }
        }
        SettlementKind::NackUncounted if wire.is_unavailable => Action::Unavailable { reason: reason("unavailable") },
        SettlementKind::NackUncounted => {
            Action::Nack { after, reason: reason("not acknowledged"), counts: false, blames_record: false }
        }
        SettlementKind::Release => {
            Action::Release { after: after.unwrap_or_default(), reason: (!text.is_empty()).then(|| text.into()) }
        }
        SettlementKind::Reject => Action::Reject { reason: reason("rejected") },
        SettlementKind::Extend => Action::Extend { by: after },
        _ => return Err(invalid(format!("settlement kind {} is unknown", wire.kind))),
    };

    let offset = Offset::new(wire.offset);
    Ok(Settlement { offsets: offset..offset.advance(1), lease_id: Some(wire.lease_id), action })
}

fn leases(exchanged: &Exchanged) -> impl Iterator<Item = (PartitionKey, &Leased)> {
    exchanged.leased.iter().filter_map(|(key, leased)| Some((*key, leased.as_ref().ok()?)))
}

fn releases(leased: &Leased) -> Vec<Settlement> {
    let release = |offset: Offset| Settlement {
        offsets: offset..offset.advance(1),
        lease_id: Some(leased.lease_id),
        action: Action::Release { after: Duration::ZERO, reason: None },
    };
    leased.records.iter().map(|record| release(record.offset)).collect()
}

fn partition_error(refusal: Refusal) -> ops::PartitionError {
    message!(ops::PartitionError {
        reason: refusal.reason.as_str().to_owned(),
        leader: refusal.leader.map_or(0, NodeId::get),
        message: refusal.message,
    })
}

fn settled_partition(settled: Result<Vec<Settled>, Refusal>) -> ops::SettledPartition {
    let result = |settled| match settled {
        Settled::Applied => SettlementResult::Applied as i32,
        Settled::AlreadyDone => SettlementResult::AlreadyDone as i32,
        Settled::NotHeld => SettlementResult::NotHeld as i32,
    };
    match settled {
        Ok(all) => message!(ops::SettledPartition { results: all.into_iter().map(result).collect() }),
        Err(refusal) => message!(ops::SettledPartition { error: Some(partition_error(refusal)) }),
    }
}

fn leased_partition(key: PartitionKey, leased: Result<Leased, Refusal>) -> ops::LeasedPartition {
    let topic_id = Bytes::copy_from_slice(key.topic.as_bytes());
    let partition = Some(message!(ops::QueuePartition { topic_id: topic_id, partition: key.partition.get() }));
    let leased = match leased {
        Ok(leased) => leased,
        Err(why) => return message!(ops::LeasedPartition { partition: partition, error: Some(partition_error(why)) }),
    };

    let records = leased.records.iter().map(|record| {
        message!(ops::LeasedRecord {
            offset: record.offset.get(),
            attempt: record.attempt,
            deliveries: record.deliveries,
            last_failure: record.last_failure.as_deref().unwrap_or_default().to_owned(),
        })
    });
    message!(ops::LeasedPartition {
        partition: partition,
        lease_id: leased.lease_id,
        lease_ms: leased.left.as_millis() as u64,
        records: records.collect(),
        is_isolated: leased.is_isolated,
        erasure_count: leased.erasure_count,
        max_deliveries: leased.deliveries_max.unwrap_or(0),
        batches: leased.batches,
    })
}

fn partition_status(status: PartitionStatus) -> ops::QueuePartitionStatus {
    let waiting = status.waiting();
    let backlog = status.leader.map(|leader| {
        message!(ops::QueueBacklog {
            waiting: waiting,
            leased: leader.leased,
            delayed: leader.delayed,
            given_up: leader.given_up,
            oldest_ms: leader.oldest_ms,
            is_paused: leader.is_paused,
            dead_letter_error: leader.dead_letter_error.unwrap_or_default(),
        })
    });
    message!(ops::QueuePartitionStatus {
        topic: status.topic.to_string(),
        partition: status.key.partition.get(),
        offset: status.offset.get(),
        dead_letters: status.totals.dead_letters,
        dropped: status.totals.dropped,
        backlog: backlog,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_settlement_is_checked_and_bounded() {
        let nack = message!(ops::Settlement {
            kind: SettlementKind::Nack as i32,
            duration_ms: Some(u64::MAX),
            reason: "é".repeat(REASON_BYTES_MAX),
        });
        let Action::Nack { after, reason, counts, .. } = settlement(&nack).unwrap().action else { panic!("no nack") };
        assert_eq!((after, reason.len(), counts), (Some(DURATION_MAX), REASON_BYTES_MAX, true));
        for (offset, kind) in [(u64::MAX, SettlementKind::Ack as i32), (0, 0), (0, 99)] {
            let refused = settlement(&message!(ops::Settlement { offset: offset, kind: kind })).unwrap_err();
            assert_eq!(refused.reason, Reason::InvalidArgument);
        }
    }
}

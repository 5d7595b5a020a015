//! ShareFetch and ShareAcknowledge. Both settle records first, and ShareFetch then waits for new ones.
//!
//! A response is sent as soon as it has a record, and never has more than `max_records`, in either of Kafka's modes.
//!
//! A share group is a Busbar queue, and a member is a worker. Kafka's acquired records are leases, and its
//! acknowledgements are settlements. An [`Exchange`] is one call to the queue that settles and then leases.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use busbar_broker::service::{
    fetch::guarded,
    queues::{Action, Exchange, Exchanged, Leased, Settled, Settlement, Worker, WorkerKind, settings::Start},
    topic_lookup::TopicKey,
};
use busbar_kafka::{
    ErrorCode, Records, Uuid,
    messages::{ShareAcknowledgeRequest, ShareAcknowledgeResponse, share_acknowledge, share_fetch::*},
};
use busbar_machine::{
    catalog::Access,
    group::{PartitionKey, kafka::Client},
};
use busbar_proto::{NodeId, PartitionId, Reason, Refusal, Term, TopicId, limits::MESSAGE_BYTES_MAX};
use bytes::Bytes;
use futures::FutureExt as _;

use super::{
    Call, ConnectionSessions, Failure, millis, open, records,
    session::{self, Current, FINAL_EPOCH, INITIAL_EPOCH, Update},
};
use crate::{
    connection::tracker::{PoolKind, TrackedConnection},
    kafka::{
        fetch::{CONTENDED_WAIT, response_bytes_max},
        topics,
    },
};

const MEMBER_ID_BYTES_MAX: usize = 255;
/// The longest delay of a response that has nothing, or only errors. Clients fetch again at once.
const EMPTY_DELAY: Duration = Duration::from_millis(100);
const NO_LEADER: LeaderIdAndEpoch = LeaderIdAndEpoch { leader_id: -1, leader_epoch: -1 };

/// The partitions of a response.
type Parts = BTreeMap<PartitionKey, PartitionData>;

pub(in crate::kafka) async fn fetch(
    call: &Call,
    request: ShareFetchRequest,
    sessions: &mut ConnectionSessions,
    tracked: &Arc<TrackedConnection>,
    is_wide: bool,
) -> ShareFetchResponse {
    try_fetch(call, request, sessions, tracked, is_wide).await.unwrap_or_else(|Failure { code, message }| {
        ShareFetchResponse { error_code: code, error_message: message, ..Default::default() }
    })
}

/// Updates the member's session, applies its acknowledgements and leases new records. A request that `is_wide` has so
/// many elements that others may need its memory, so it waits only briefly.
async fn try_fetch(
    call: &Call,
    request: ShareFetchRequest,
    sessions: &mut ConnectionSessions,
    tracked: &Arc<TrackedConnection>,
    is_wide: bool,
) -> Result<ShareFetchResponse, Failure> {
    let worker = worker(call, request.group_id, request.member_id).await?;
    let epoch = request.share_session_epoch;
    if request.is_renew_ack
        && [request.max_wait_ms, request.min_bytes, request.max_bytes, request.max_records] != [0; 4]
    {
        return Err(Failure::invalid("a request that renews must not ask for records, or wait"));
    }

    let listed = request.topics.iter().flat_map(|topic| {
        topic.partitions.iter().map(|it| (key(topic.topic_id, it.partition_index), &it.acknowledgement_batches))
    });
    let listed: Vec<_> = listed.collect();
    let acknowledged: Vec<_> = listed.iter().copied().filter(|(_, batches)| !batches.is_empty()).collect();
    if epoch == INITIAL_EPOCH && !acknowledged.is_empty() {
        return Err(Failure::invalid("a request that opens a share session must not acknowledge records"));
    }

    let forgotten = request.forgotten_topics_data.iter();
    let forgotten = forgotten.flat_map(|topic| topic.partitions.iter().map(|number| key(topic.topic_id, *number)));
    let update = Update { added: listed.iter().map(|(key, _)| *key).collect(), forgotten: forgotten.collect() };
    let mut current = sessions.begin(&worker, epoch, update)?;

    let (mut exchange, mut parts) = settling(acknowledged, request.is_renew_ack);
    let has_acknowledgements = !parts.is_empty();
    // A lack of memory must not hold acknowledgements back.
    if !has_acknowledgements {
        tracked.wait_for_memory().await;
    }
    let wait = Duration::from_millis(request.max_wait_ms.try_into().unwrap_or(0));

    // So far the exchange only settles. It also leases if the client wants records and there is memory for them now.
    if request.max_bytes > 0 && tracked.wait_for_memory().now_or_never().is_some() {
        exchange.partitions.clone_from(&current.partitions);
        exchange.records_max = request.max_records.try_into().unwrap_or(0);
        exchange.bytes_max = response_bytes_max(tracked).min(request.max_bytes.try_into().unwrap_or(0));
        exchange.wait = if is_wide { wait.min(CONTENDED_WAIT) } else { wait };
    }

    let started = call.broker.clock().now();
    let leased = tokio::select! {
        biased;
        _closed = current.ended.changed() => Err(session::not_found()),
        leased = exchange_in_turn(call, &worker, exchange, &mut parts, tracked) => leased,
    };
    close_if_final(sessions, &worker, epoch, &current);

    let shortest_lease = add_leases(&mut parts, leased?);
    // Delay a response that brings nothing, or the client would fetch in a busy loop.
    if shortest_lease.is_none() && !has_acknowledgements && epoch != FINAL_EPOCH {
        let waited = call.broker.clock().now().saturating_duration_since(started);
        tokio::time::sleep(wait.min(EMPTY_DELAY).saturating_sub(waited)).await;
    }
    if epoch == INITIAL_EPOCH {
        // The first response of a session lists all its partitions, also those without records.
        for key in &current.partitions {
            part(&mut parts, *key);
        }
    }

    Ok(ShareFetchResponse {
        acquisition_lock_timeout_ms: millis(shortest_lease.unwrap_or_else(|| lease_time(call, &worker, &parts))),
        node_endpoints: name_leaders(call, &mut parts).await,
        responses: by_topic(parts).map(|(topic_id, partitions)| TopicResponse { topic_id, partitions }).collect(),
        ..Default::default()
    })
}

pub(in crate::kafka) async fn acknowledge(
    call: &Call,
    request: ShareAcknowledgeRequest,
    sessions: &mut ConnectionSessions,
) -> ShareAcknowledgeResponse {
    try_acknowledge(call, request, sessions).await.unwrap_or_else(|Failure { code, message }| {
        ShareAcknowledgeResponse { error_code: code, error_message: message, ..Default::default() }
    })
}

async fn try_acknowledge(
    call: &Call,
    request: ShareAcknowledgeRequest,
    sessions: &mut ConnectionSessions,
) -> Result<ShareAcknowledgeResponse, Failure> {
    let worker = worker(call, request.group_id, request.member_id).await?;
    let epoch = request.share_session_epoch;
    if epoch == INITIAL_EPOCH {
        return Err(Failure::new(ErrorCode::INVALID_SHARE_SESSION_EPOCH, "only ShareFetch opens a share session"));
    }

    let current = sessions.begin(&worker, epoch, Update::default())?;
    let acknowledged = request.topics.iter().flat_map(|topic| {
        topic.partitions.iter().map(|it| (key(topic.topic_id, it.partition_index), &it.acknowledgement_batches))
    });
    let (settlements, mut parts) = settling(acknowledged, request.is_renew_ack);
    let settled = exchange(call, &worker, settlements, &mut parts).await;
    close_if_final(sessions, &worker, epoch, &current);
    settled?;

    let partition = |part: PartitionData| share_acknowledge::PartitionData {
        partition_index: part.partition_index,
        error_code: part.acknowledge_error_code,
        error_message: part.acknowledge_error_message,
        current_leader: part.current_leader,
    };
    let topic = |(topic_id, parts): (Uuid, Vec<PartitionData>)| share_acknowledge::TopicResponse {
        topic_id,
        partitions: parts.into_iter().map(partition).collect(),
    };
    Ok(ShareAcknowledgeResponse {
        acquisition_lock_timeout_ms: millis(lease_time(call, &worker, &parts)),
        node_endpoints: name_leaders(call, &mut parts).await,
        responses: by_topic(parts).map(topic).collect(),
        ..Default::default()
    })
}

async fn worker(call: &Call, group: Option<String>, member: Option<String>) -> Result<Worker, Failure> {
    let group = group.ok_or_else(|| Failure::invalid("the group id is missing"))?;
    let group = open(call, &group, |name| Access::Group(name)).await?;
    let Some(id) = member.filter(|id| (1..=MEMBER_ID_BYTES_MAX).contains(&id.len())) else {
        return Err(Failure::invalid(&format!("a member id has 1 to {MEMBER_ID_BYTES_MAX} bytes")));
    };
    let version = Client { id: call.client_id.clone(), host: String::new() }.version().into();
    Ok(Worker { group, id: id.into(), version, kind: WorkerKind::Kafka })
}

fn close_if_final(sessions: &ConnectionSessions, worker: &Worker, epoch: i32, current: &Current) {
    if epoch == FINAL_EPOCH {
        sessions.close(worker, current);
    }
}

/// A negative number becomes one that no topic has.
fn key(topic: Uuid, partition: i32) -> PartitionKey {
    PartitionKey { topic: TopicId::from_bytes(topic.0), partition: PartitionId::new(partition.cast_unsigned()) }
}

fn part(parts: &mut Parts, key: PartitionKey) -> &mut PartitionData {
    let partition_index = key.partition.get().cast_signed();
    parts.entry(key).or_insert(PartitionData { partition_index, current_leader: NO_LEADER, ..Default::default() })
}

fn refuse_acknowledgements(parts: &mut Parts, key: PartitionKey, Failure { code, message }: Failure) {
    let part = part(parts, key);
    part.acknowledge_error_code = code;
    part.acknowledge_error_message = message;
}

/// An exchange that only settles, and leases nothing.
fn only(settlements: Vec<(PartitionKey, Vec<Settlement>)>) -> Exchange {
    let partitions = Vec::new();
    let wait = Duration::ZERO;
    Exchange { settlements, partitions, records_max: 0, bytes_max: 0, wait, start: Start::Latest }
}

/// An exchange with the valid acknowledgements, and a part of the response for each partition.
fn settling<'a>(
    acknowledged: impl IntoIterator<Item = (PartitionKey, &'a Vec<AcknowledgementBatch>)>,
    may_renew: bool,
) -> (Exchange, Parts) {
    let mut valid = Vec::new();
    let mut parts = Parts::new();
    for (key, batches) in acknowledged {
        part(&mut parts, key);
        match records::settlements(batches, may_renew) {
            Ok(settlements) if settlements.is_empty() => {}
            Ok(settlements) => valid.push((key, settlements)),
            Err(failure) => refuse_acknowledgements(&mut parts, key, failure),
        }
    }
    (only(valid), parts)
}

type Leases = Vec<(PartitionKey, Result<Leased, Refusal>)>;

/// Runs an exchange, and puts the results of its settlements in `parts`.
async fn exchange(call: &Call, worker: &Worker, exchange: Exchange, parts: &mut Parts) -> Result<Leases, Failure> {
    let keys: Vec<PartitionKey> = exchange.settlements.iter().map(|(key, _)| *key).collect();
    let exchanged = call.broker.queues.exchange(&call.context, worker, exchange).await;
    let Exchanged { settled, leased } = exchanged.map_err(Failure::of_group)?;
    for (key, settled) in keys.into_iter().zip(settled) {
        let (code, message) = match settled {
            Ok(results) if results.iter().all(|result| *result == Settled::Applied) => continue,
            Ok(_) => (ErrorCode::INVALID_RECORD_STATE, "the member does not hold all of these records".to_owned()),
            // The queue allows no renewal.
            Err(refusal) if refusal.reason == Reason::FailedPrecondition => {
                (ErrorCode::INVALID_RECORD_STATE, refusal.message)
            }
            Err(refusal) => (topics::code(&refusal, &TopicKey::Id(key.topic)), refusal.message),
        };
        refuse_acknowledgements(parts, key, Failure::new(code, message));
    }
    Ok(leased)
}

/// Like [`exchange`], but keeps a large batch only with a *turn*, the right to hold one large message in memory.
///
/// Waiting for a turn with the batch in hand would use the memory that turns limit. So if no turn is free, all leased
/// records are released, and the exchange is repeated without its settlements once there is a turn.
async fn exchange_in_turn(
    call: &Call,
    worker: &Worker,
    mut attempt: Exchange,
    parts: &mut Parts,
    tracked: &Arc<TrackedConnection>,
) -> Result<Leases, Failure> {
    // The loop runs at most twice, because the second attempt has a turn.
    let mut awaited_turn = None;
    loop {
        let partitions = attempt.partitions.clone();
        let retry = Exchange { settlements: Vec::new(), partitions, wait: Duration::ZERO, ..attempt };
        let mut leases = exchange(call, worker, attempt, parts).await?;
        let large = large_batches(&mut leases);
        if large.is_empty() {
            return Ok(leases);
        }

        let bytes = large.iter().map(|batch| batch.len()).sum();
        let turn = awaited_turn.take().or_else(|| tracked.take_turn(PoolKind::Untaken, bytes).now_or_never());
        if let Some(turn) = turn {
            // Each large batch holds the turn until its bytes are dropped.
            for batch in large {
                *batch = guarded(batch.clone(), turn.clone());
            }
            return Ok(leases);
        }

        exchange(call, worker, releases(leases), &mut Parts::new()).await?;
        awaited_turn = Some(tracked.take_turn(PoolKind::Untaken, bytes).await);
        attempt = retry;
    }
}

/// The leased batches that need a turn.
fn large_batches(leases: &mut Leases) -> Vec<&mut Bytes> {
    let batches = leases.iter_mut().filter_map(|(_, leased)| leased.as_mut().ok()).flat_map(|it| &mut it.batches);
    batches.filter(|batch| batch.len() > MESSAGE_BYTES_MAX).collect()
}

/// An exchange that gives all leased records back to the queue.
fn releases(leases: Leases) -> Exchange {
    let release = |offset: busbar_proto::Offset| Settlement {
        offsets: offset..offset.advance(1),
        lease_id: None,
        action: Action::Release { after: Duration::ZERO, reason: None },
    };
    let leases = leases.into_iter().filter_map(|(key, leased)| Some((key, leased.ok()?)));
    only(leases.map(|(key, leased)| (key, leased.records.iter().map(|it| release(it.offset)).collect())).collect())
}

/// Returns the time of the shortest lease, if there are records. A response has only one field for that time.
fn add_leases(parts: &mut Parts, leases: Leases) -> Option<Duration> {
    let shortest = leases.iter().filter_map(|(_, leased)| Some(leased.as_ref().ok()?.lease)).min();
    for (key, leased) in leases {
        let part = part(parts, key);
        match leased {
            Ok(Leased { records, batches, .. }) => {
                part.records = Records::from(batches);
                part.acquired_records = records::acquired(&records);
            }
            Err(refusal) => {
                part.error_code = fetch_code(&refusal, key);
                part.error_message = Some(refusal.message);
            }
        }
    }
    shortest
}

/// Java's consumer fails on any code that it does not expect here.
fn fetch_code(refusal: &Refusal, key: PartitionKey) -> ErrorCode {
    match topics::code(refusal, &TopicKey::Id(key.topic)) {
        code @ (ErrorCode::NOT_LEADER_OR_FOLLOWER
        | ErrorCode::UNKNOWN_TOPIC_ID
        | ErrorCode::UNKNOWN_TOPIC_OR_PARTITION
        | ErrorCode::TOPIC_AUTHORIZATION_FAILED
        | ErrorCode::KAFKA_STORAGE_ERROR
        | ErrorCode::CORRUPT_MESSAGE) => code,
        _ if refusal.reason.is_retryable() => ErrorCode::REPLICA_NOT_AVAILABLE,
        _ => ErrorCode::UNKNOWN_SERVER_ERROR,
    }
}

fn lease_time(call: &Call, worker: &Worker, parts: &Parts) -> Duration {
    call.broker.queues.lease_time(&call.context, worker, parts.keys().next().map(|key| key.topic))
}

/// Names the leaders of the partitions that another node leads, and returns their addresses.
async fn name_leaders(call: &Call, parts: &mut Parts) -> Vec<NodeEndpoint> {
    let metadata = &call.broker.metadata;
    let mut lookup = metadata.lookup(&call.context, |name| Access::Subscribe(name));
    let mut described = BTreeMap::new();
    let mut named = BTreeSet::new();
    let mut endpoints = Vec::new();
    for (key, part) in parts {
        if ![part.error_code, part.acknowledge_error_code].contains(&ErrorCode::NOT_LEADER_OR_FOLLOWER) {
            continue;
        }
        if let std::collections::btree_map::Entry::Vacant(vacant) = described.entry(key.topic) {
            vacant.insert(lookup.find(&TopicKey::Id(key.topic)).await.ok().and_then(|topic| topic.describe()));
        }

        let found = described[&key.topic].as_ref().and_then(|topic| topic.partitions.get(key.partition.get() as usize));
        let Some(partition) = found.filter(|partition| partition.leader != 0) else { continue };
        let Some(node) = metadata.kafka_node(&call.context, NodeId::new(partition.leader)) else { continue };
        part.current_leader =
            LeaderIdAndEpoch { leader_id: node.id, leader_epoch: topics::epoch(Term::new(partition.epoch)) };
        if named.insert(node.id) {
            let host = node.address.host().to_owned();
            let port = node.address.port().into();
            endpoints.push(NodeEndpoint { node_id: node.id, host, port, rack: node.rack });
        }
    }
    endpoints
}

fn by_topic(parts: Parts) -> impl Iterator<Item = (Uuid, Vec<PartitionData>)> {
    let mut topics: BTreeMap<TopicId, Vec<PartitionData>> = BTreeMap::new();
    parts.into_iter().for_each(|(key, part)| topics.entry(key.topic).or_default().push(part));
    topics.into_iter().map(|(topic, parts)| (Uuid(*topic.as_bytes()), parts))
}

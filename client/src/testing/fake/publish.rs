//! A node's publish stream. It handles requests in order, and applies the partition's next scripted fault to each.

use std::sync::Arc;

use busbar_proto::{
    ErrorCode, NodeId, Reason, Refusal,
    batch::verify_transactional,
    limits,
    once::{Match, Once, derived_id},
    v1::{PublishRequest, PublishResponse, publish_response::Acknowledged, publish_response::Outcome},
};
use tokio::sync::mpsc;
use tonic::{Status, Streaming};

use super::{PublishFault, Shared, State, keys};

type Responses = mpsc::Sender<Result<PublishResponse, Status>>;

/// The stream's next action.
enum Next {
    Respond(Outcome),
    Hang,
    Break,
    HalfCloseStream,
    Disconnect,
}

pub(crate) async fn serve(
    node: u64,
    shared: Arc<Shared>,
    mut requests: Streaming<PublishRequest>,
    responses: Responses,
) {
    while let Ok(Some(request)) = requests.message().await {
        shared.until(|state| (!state.held).then_some(())).await;
        let fault = next_fault(&shared, &request.topic_id, request.partition);
        if let PublishFault::Slow(time) = fault {
            tokio::time::sleep(time).await;
        }

        // Unlike a slow request, a late one is overtaken by the requests behind it.
        if let PublishFault::Late(time) = fault {
            let shared = shared.clone();
            let responses = responses.clone();
            tokio::spawn(async move {
                tokio::time::sleep(time).await;
                let outcome = Some(store(node, &mut shared.state.lock(), &request));
                shared.changed();
                responses.send(Ok(PublishResponse { correlation: request.correlation, outcome })).await.ok();
            });
            continue;
        }

        let next = handle(node, &shared, &request, fault);
        shared.changed();
        match next {
            Next::Respond(outcome) => {
                let response = PublishResponse { correlation: request.correlation, outcome: Some(outcome) };
                if responses.send(Ok(response)).await.is_err() {
                    return;
                }
            }
            Next::Hang => return responses.closed().await,
            Next::HalfCloseStream => {
                drop(responses);
                while let Ok(Some(_)) = requests.message().await {}
                return;
            }
            Next::Break => return drop(responses.send(Err(Status::unavailable("scripted"))).await),
            Next::Disconnect => return shared.disconnect.send_modify(|times| *times += 1),
        }
    }
}

pub(super) fn next_fault(shared: &Shared, topic_id: &[u8], partition: u32) -> PublishFault {
    let mut state = shared.state.lock();
    state.publishes += 1;
    state.published_to.push(partition);
    if let Some(reason) = state.refuse_with {
        return PublishFault::Refuse(reason);
    }

    let topic = state.topics.values().find(|topic| topic.id == topic_id);
    if let Some(fault) = topic.and_then(|topic| topic.publish_fault) {
        return fault;
    }

    let partition = state.by_id(topic_id, partition);
    partition.ok().and_then(|partition| partition.publish_faults.pop_front()).unwrap_or(PublishFault::None)
}

fn handle(node: u64, shared: &Shared, request: &PublishRequest, fault: PublishFault) -> Next {
    let mut state = shared.state.lock();
    let other = state.other_node(node);
    let store_if = |state: &mut State, wanted: bool| wanted.then(|| store(node, state, request));
    match fault {
        PublishFault::None | PublishFault::Slow(_) | PublishFault::Late(_) => {
            Next::Respond(store(node, &mut state, request))
        }
        PublishFault::Refuse(reason) => Next::Respond(error(&Refusal::new(reason, "scripted"))),
        PublishFault::Deny => Next::Respond(error(&ErrorCode::PermissionDenied.refusal("scripted"))),
        PublishFault::NotLeader | PublishFault::NotLeaderNoHint => {
            let hint = (fault == PublishFault::NotLeader).then(|| NodeId::new(other));
            if let Ok(partition) = state.by_id(&request.topic_id, request.partition) {
                partition.leader = other;
                partition.epoch += 1;
            }

            Next::Respond(error(&Refusal::new(Reason::NotLeader, "scripted").led_by(hint)))
        }
        PublishFault::Unknown { stored } => match store_if(&mut state, stored) {
            // A batch that cannot be stored is refused before it is proposed.
            Some(refused @ Outcome::Error(_)) => Next::Respond(refused),
            _ => Next::Respond(error(&Refusal::new(Reason::OutcomeUnknown, "scripted"))),
        },
        PublishFault::HalfClose => Next::HalfCloseStream,
        PublishFault::Drop { stored } => {
            store_if(&mut state, stored);
            Next::Break
        }
        PublishFault::Disconnect { stored } => {
            store_if(&mut state, stored);
            Next::Disconnect
        }
        PublishFault::Hang { stored } => {
            store_if(&mut state, stored);
            Next::Hang
        }
    }
}

fn store(node: u64, state: &mut State, request: &PublishRequest) -> Outcome {
    match try_store(node, state, request) {
        Ok(done) => Outcome::Acknowledged(done),
        Err(refusal) => error(&refusal),
    }
}

fn try_store(node: u64, state: &mut State, request: &PublishRequest) -> Result<Acknowledged, Refusal> {
    let header = verify_transactional(&request.batch, limits::LARGE_BATCH_BYTES_MAX as usize)?;
    let now = state.time_ms().unsigned_abs();
    let partition = state.by_id(&request.topic_id, request.partition)?;
    partition.deadlines.push(request.deadline_unix_ms);

    if partition.leader != node {
        let leader = (partition.leader > 0).then(|| NodeId::new(partition.leader));
        return Err(Refusal::new(Reason::NotLeader, "not here").led_by(leader));
    }

    if request.deadline_unix_ms > 0 && request.deadline_unix_ms < now {
        return Err(Refusal::new(Reason::DeadlineExceeded, "too late"));
    }

    keys::check_batch(state, &request.topic_id, request.partition, &header, &request.batch)?;
    if let Some(once) = &request.once {
        let once = Once::new(once, &header, derived_id)?;
        let topic = state.topics.values().find(|topic| topic.id == request.topic_id);
        let growths = topic.map_or(0, |topic| topic.earlier_counts.len());
        let revision = state.policies.revision;
        let log = &mut state.by_id(&request.topic_id, request.partition)?.log;
        if log.find_once(&once).is_none() {
            // Here any change of the policies counts as one of a split.
            once.check_splits(revision, |_| true)?;
        }
        return log.append_once(&once, growths, &header, &request.batch);
    }

    if header.attributes.is_transactional() {
        state.transactions.join((header.producer_id, header.producer_epoch))?;
    }

    // A named producer is replaced once another instance has claimed its name. A retry of a batch that is stored is
    // still acknowledged as a duplicate.
    let replaced = state.is_replaced(header.producer_id.get(), header.producer_epoch.get());
    let log = &mut state.by_id(&request.topic_id, request.partition)?.log;
    if replaced && !log.holds(&header) {
        return Err(Refusal::new(Reason::ProducerFenced, "another instance has the name"));
    }

    let (base_offset, duplicate) = log.append(&header, &request.batch)?;
    Ok(Match::Equal.acknowledge(base_offset, duplicate))
}

fn error(refusal: &Refusal) -> Outcome {
    Outcome::Error(refusal.to_wire())
}

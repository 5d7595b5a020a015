//! One Publish stream to one node, carrying every partition that the node leads for this producer. A link that
//! broke is never mended: the producer opens another.

use std::{
    collections::HashMap,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use busbar_proto::{NodeId, PartitionId, Reason, Refusal, limits, v1};
use parking_lot::Mutex;
use tokio::{sync::mpsc, time::Instant};
use tokio_stream::{StreamExt, wrappers::ReceiverStream};
use tokio_util::sync::CancellationToken;
use tonic::Status;

use crate::{
    cluster::{address::Address, pool},
    error::TransportError,
    producer::{
        core::Core,
        responses::ResponseHandler,
        send_state::SendState,
        window::{AttemptId, StreamId},
    },
    runtime::task::Kind,
};

/// A producer's open streams, at most one per node.
#[derive(Debug, Default)]
pub(super) struct PublishStreams {
    by_node: Mutex<HashMap<NodeId, Arc<PublishStream>>>,
    next_id: AtomicU64,
}

impl PublishStreams {
    pub(super) fn get_or_open(&self, core: &Arc<Core>, node: NodeId) -> Arc<PublishStream> {
        let mut by_node = self.by_node.lock();
        if let Some(stream) = by_node.get(&node).filter(|stream| stream.is_open()) {
            return stream.clone();
        }
        let id = StreamId(self.next_id.fetch_add(1, Ordering::Relaxed));
        let stream = PublishStream::open(core, id, node, core.queues.len() * core.options.in_flight_max);
        by_node.insert(node, stream.clone());
        stream
    }

    /// Removes a stream that has closed, unless a newer one has replaced it.
    pub(super) fn remove(&self, id: StreamId, node: NodeId) {
        let mut by_node = self.by_node.lock();
        if by_node.get(&node).is_some_and(|stream| stream.id == id) {
            by_node.remove(&node);
        }
    }
}

/// The producer's end of a link.
#[derive(Debug)]
pub(crate) struct PublishStream {
    pub(crate) id: StreamId,
    pub(crate) node: NodeId,
    outgoing: mpsc::Sender<Outgoing>,
    /// Given up, or over.
    abort: CancellationToken,
    last_response_at: Arc<Mutex<Instant>>,
}

/// A batch on its way.
#[derive(Debug)]
pub(crate) struct Outgoing {
    pub(crate) request: v1::PublishRequest,
    pub(crate) send_state: SendState,
}

/// Names an attempt on the wire: partition, batch and attempt in one number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Correlation {
    pub(crate) partition: PartitionId,
    pub(crate) attempt: AttemptId,
}

const _: () = assert!(limits::PARTITIONS_PER_TOPIC_MAX <= 1 << 16);

impl Correlation {
    pub(crate) fn pack(self) -> u64 {
        let Self { partition, attempt: AttemptId { serial, attempt } } = self;
        u64::from(partition.get()) << 48 | u64::from(serial) << 16 | u64::from(attempt)
    }

    pub(crate) fn unpack(raw: u64) -> Self {
        let attempt = AttemptId { serial: (raw >> 16) as u32, attempt: raw as u16 };
        Self { partition: PartitionId::new((raw >> 48) as u32), attempt }
    }
}

impl PublishStream {
    /// Starts connecting; batches may be put at once. `capacity` = batches that can be under way together.
    fn open(core: &Arc<Core>, id: StreamId, node: NodeId, capacity: usize) -> Arc<Self> {
        let (outgoing, queue) = mpsc::channel(capacity);
        let last_response_at = Arc::new(Mutex::new(core.cluster.env.now()));
        let stream = Arc::new(Self {
            id,
            node,
            outgoing,
            abort: CancellationToken::new(),
            last_response_at: last_response_at.clone(),
        });
        let (core, abort) = (core.clone(), stream.abort.clone());
        core.tasks.clone().spawn(Kind::PublishStream, async move {
            let cause = tokio::select! {
                biased;
                cause = run(&core, node, queue, &last_response_at) => cause,
                () = abort.cancelled() => lost(node, "it did not answer in time"),
            };
            // The transport may hold the queue for longer: what is put there from now on would be lost without a word.
            abort.cancel();
            ResponseHandler { core: &core, node }.stream_lost(id, cause);
        });
        stream
    }

    /// Queues a batch; `false` when the link is broken.
    pub(crate) fn put(&self, outgoing: Outgoing) -> bool {
        self.outgoing.try_send(outgoing).is_ok()
    }

    pub(crate) fn is_open(&self) -> bool {
        !self.outgoing.is_closed() && !self.abort.is_cancelled()
    }

    /// When its node last said something, or when it was opened.
    pub(crate) fn last_response_at(&self) -> Instant {
        *self.last_response_at.lock()
    }

    /// Why nothing can be put on it any more.
    pub(crate) fn closed(&self) -> Refusal {
        lost(self.node, "it is closed")
    }

    /// Gives the stream up; everything under way on it is lost.
    pub(crate) fn abort(&self) {
        self.abort.cancel();
    }
}

/// Serves the stream until it ends; returns why.
async fn run(
    core: &Arc<Core>,
    node: NodeId,
    queue: mpsc::Receiver<Outgoing>,
    last_response_at: &Mutex<Instant>,
) -> Refusal {
    let Some(address) = core.cluster.address_of(node) else { return lost(node, "its address is not known") };
    let (channel, _permit) = match core.cluster.pool.stream(&address) {
        Ok(stream) => stream,
        Err(error) => return lost(node, &error.to_string()),
    };
    // Who polls this may outlive the stream, and the producer: what was called back must not leave then.
    let requests =
        ReceiverStream::new(queue).filter_map(|outgoing| outgoing.send_state.mark_sent().then_some(outgoing.request));
    let mut responses = match pool::broker(channel).publish(requests).await {
        Ok(responses) => responses.into_inner(),
        Err(status) => return failure(&address, &status),
    };
    loop {
        match responses.message().await {
            Ok(Some(response)) => {
                *last_response_at.lock() = core.cluster.env.now();
                ResponseHandler { core, node }.handle(response);
            }
            Ok(None) => return lost(node, "it closed the stream"),
            // Whatever has ended the stream: batches that were on it may be stored.
            Err(status) => return Refusal { reason: Reason::OutcomeUnknown, ..failure(&address, &status) },
        }
    }
}

fn failure(address: &Address, status: &Status) -> Refusal {
    Refusal::from_status(status).unwrap_or_else(|| {
        Refusal::new(
            Reason::OutcomeUnknown,
            format!("the connection to {address} broke: {}", TransportError::of(status)),
        )
    })
}

fn lost(node: NodeId, why: &str) -> Refusal {
    Refusal::new(Reason::OutcomeUnknown, format!("the stream to node {node} ended: {why}"))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #![proptest_config(crate::test_support::cases(256))]

        #[test]
        fn correlations_survive_packing(partition in 0_u32..limits::PARTITIONS_PER_TOPIC_MAX, serial: u32, attempt: u16) {
            let correlation =
                Correlation { partition: PartitionId::new(partition), attempt: AttemptId { serial, attempt } };
            prop_assert_eq!(Correlation::unpack(correlation.pack()), correlation);
        }
    }
}

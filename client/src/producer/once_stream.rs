//! The Publish streams of batches with an idempotency key: one to each node, which concurrent calls share. A stream
//! costs far more than a batch, and batches that arrive together share a Raft entry.
//!
//! The producer's other streams can't carry these batches, because their responses go to the partitions' windows.
//!
//! Invariant: once a call has left without its response, its stream takes no new calls, and closes with the last of the
//! others. So a retry never waits behind the attempt that it replaces.

use std::{
    collections::BTreeMap,
    pin::Pin,
    sync::{Arc, OnceLock, Weak},
    task::{Context, Poll, ready},
    time::Duration,
};

use busbar_proto::{
    NodeId, PartitionId, Reason, Refusal,
    v1::{
        PublishRequest,
        publish_response::{Acknowledged, Outcome},
    },
};
use futures::{FutureExt as _, Stream, future::BoxFuture};
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};
use tokio_util::sync::{CancellationToken, DropGuard};

use super::{core::Core, publish_stream::lost};
use crate::{
    cluster::{Cluster, channel::Channel, pool},
    runtime::task::Kind,
    time::sleep,
};

/// A stream stays open for this long, so that successive calls share it too. After that it closes with its last call.
const OPEN_FOR_MIN: Duration = Duration::from_secs(1);
/// Further calls wait until the connection has taken some of these.
const QUEUED_CALLS_MAX: usize = 1024;

type Respond = oneshot::Sender<Result<Acknowledged, Refusal>>;

/// The newest stream to each node.
#[derive(Debug, Default)]
pub(super) struct OnceStreams(Mutex<BTreeMap<NodeId, Weak<OnceStream>>>);

/// The callers' end of a stream, which closes the stream when it is dropped.
#[derive(Debug)]
struct OnceStream {
    calls: mpsc::Sender<(PublishRequest, Respond)>,
    state: Arc<State>,
    /// Cancelled when a call leaves without its response.
    retired: CancellationToken,
    _close: DropGuard,
}

/// What the callers, the connection and the stream's task share.
#[derive(Debug)]
struct State {
    node: NodeId,
    /// The calls that are sent, by correlation.
    waiting: Mutex<BTreeMap<u64, Respond>>,
    ended: CancellationToken,
    /// Set before `ended` is cancelled, unless the task is dropped.
    cause: OnceLock<Refusal>,
}

/// The connection's end of the queue of calls.
struct Requests {
    calls: mpsc::Receiver<(PublishRequest, Respond)>,
    state: Arc<State>,
    correlation: u64,
    /// After the queue was empty, lets the other ready tasks add their calls. Otherwise each call would wake the
    /// connection, and cost a system call.
    pause: Option<BoxFuture<'static, ()>>,
}

/// Sends a request to its partition's leader, once. Cancel safe, but the batch may then still be stored.
pub(super) async fn attempt(core: &Core, request: &PublishRequest) -> Result<Acknowledged, Refusal> {
    if core.topic.view().gone {
        return Err(Refusal::new(Reason::UnknownTopic, format!("topic {:?} was deleted or renamed", core.topic.name)));
    }

    let partition = request.partition;
    let no_leader = || Refusal::new(Reason::NoLeader, format!("partition {partition} has no leader now"));
    let node = core.topic.view().leader(PartitionId::new(partition)).ok_or_else(no_leader)?;
    let stream = core.once_streams.get_or_open(core, node).ok_or_else(no_leader)?;
    stream.call(request.clone()).await
}

impl OnceStreams {
    /// `None` if the node has no valid address.
    fn get_or_open(&self, core: &Core, node: NodeId) -> Option<Arc<OnceStream>> {
        let mut by_node = self.0.lock();
        if let Some(stream) = by_node.get(&node).and_then(Weak::upgrade).filter(|stream| stream.takes_calls()) {
            return Some(stream);
        }

        let stream = Arc::new(OnceStream::open(&core.cluster, node)?);
        by_node.insert(node, Arc::downgrade(&stream));
        let held = stream.clone();
        core.tasks.spawn(Kind::PublishStream, async move {
            let _timed_out = held.retired.run_until_cancelled(sleep(OPEN_FOR_MIN)).await;
        });
        Some(stream)
    }
}

impl OnceStream {
    /// Starts connecting. The task belongs to the client, because a call in flight outlasts the close of its producer.
    fn open(cluster: &Cluster, node: NodeId) -> Option<Self> {
        let (channel, permit) = cluster.pool.stream(&cluster.address_of(node)?).ok()?;
        let (calls, queue) = mpsc::channel(QUEUED_CALLS_MAX);
        let ended = CancellationToken::new();
        let state = Arc::new(State { node, waiting: Mutex::default(), ended: ended.clone(), cause: OnceLock::new() });
        let requests = Requests { calls: queue, state: state.clone(), correlation: 0, pause: None };

        // The guard also wakes the callers if the task is dropped with its runtime.
        let end_guard = ended.clone().drop_guard();
        let shared = state.clone();
        cluster.tasks.spawn(Kind::PublishStream, async move {
            let _held = (end_guard, permit);
            tokio::select! {
                biased;
                () = shared.ended.cancelled() => {}
                cause = shared.receive(channel, requests) => drop(shared.cause.set(cause)),
            }
        });
        Some(Self { calls, state, retired: CancellationToken::new(), _close: ended.drop_guard() })
    }

    fn takes_calls(&self) -> bool {
        !(self.calls.is_closed() || self.retired.is_cancelled() || self.state.ended.is_cancelled())
    }

    async fn call(&self, request: PublishRequest) -> Result<Acknowledged, Refusal> {
        let (respond, response) = oneshot::channel();
        let exchange = async {
            self.calls.send((request, respond)).await.ok()?;
            response.await.ok()
        };

        let retire = self.retired.clone().drop_guard();
        tokio::select! {
            biased;
            Some(outcome) = exchange => {
                retire.disarm();
                outcome
            }
            () = self.state.ended.cancelled() => {
                Err(self.state.cause.get().cloned().unwrap_or_else(|| lost(self.state.node, "its runtime has ended")))
            }
        }
    }
}

impl State {
    /// Passes each response to its call until the stream ends. Returns the refusal for the other calls.
    async fn receive(&self, channel: Channel, requests: Requests) -> Refusal {
        let node = self.node;
        let mut responses = match pool::broker(channel.only(node)).publish(tonic::Request::new(requests)).await {
            Ok(responses) => responses.into_inner(),
            // A node that refuses the stream has read none of its requests.
            Err(status) => return Refusal::from_status(&status).unwrap_or_else(|| lost(node, status.message())),
        };

        loop {
            let response = match responses.message().await {
                Ok(Some(response)) => response,
                Ok(None) => return lost(node, "no response"),
                Err(status) => return lost(node, status.message()),
            };
            let outcome = match response.outcome {
                Some(Outcome::Acknowledged(done)) => Ok(done),
                Some(Outcome::Error(error)) => Err(Refusal::from_wire(error)),
                None => return lost(node, "a response has no outcome"),
            };

            let respond = self.waiting.lock().remove(&response.correlation);
            if let Some(respond) = respond {
                respond.send(outcome).ok();
            }
        }
    }
}

impl Stream for Requests {
    type Item = PublishRequest;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<PublishRequest>> {
        let this = self.get_mut();
        if !this.calls.is_empty()
            && let Some(pause) = &mut this.pause
        {
            ready!(pause.poll_unpin(cx));
            this.pause = None;
        }

        loop {
            let Poll::Ready(call) = this.calls.poll_recv(cx) else {
                this.pause.get_or_insert_with(|| tokio::task::yield_now().boxed());
                return Poll::Pending;
            };
            let Some((mut request, respond)) = call else { return Poll::Ready(None) };

            // A caller that has left may have passed its record's deadline.
            if !respond.is_closed() {
                this.correlation += 1;
                request.correlation = this.correlation;
                this.state.waiting.lock().insert(this.correlation, respond);
                return Poll::Ready(Some(request));
            }
        }
    }
}

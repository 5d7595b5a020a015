//! Who the brokers are: the bootstrap list and every node learned since, and calls that any node answers, with
//! failover from one to the next. Learned nodes outlive the bootstrap list: once connected, a client survives
//! every bootstrap node being gone.

pub(crate) mod address;
pub(crate) mod clock;
pub(crate) mod error;
pub(crate) mod pool;
pub(crate) mod topic;
pub(crate) mod watch;
mod watch_state;
use std::{
    collections::{BTreeMap, BTreeSet},
    future::Future,
    sync::Arc,
    time::Duration,
};

use busbar_proto::{NodeId, Reason, Refusal, v1};
use futures::{StreamExt, stream::FuturesUnordered};
use parking_lot::Mutex;
use tokio::time::Instant;
use tonic::{Response, Status, transport::Channel};

use crate::{
    cluster::{
        address::Address,
        clock::ClusterClock,
        error::{ClientError, TransportError},
        pool::Pool,
        watch_state::WatchRegistry,
    },
    resilience::{
        RETRY_BACKOFF,
        broker_health::{BrokerHealth, HealthPolicy},
    },
    runtime::{env::Env, task::Tasks},
};

/// Waiting time of one node's answer to what may be asked of several.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
/// A node that has not answered for so long gets company: the next is asked too, and the first answer counts. A
/// node that is frozen or whose packets vanish costs this much, not a timeout.
const HEDGE_DELAY: Duration = Duration::from_millis(250);

/// Shared by all parts of a client.
#[derive(Debug)]
pub(crate) struct Cluster {
    pub(crate) env: Env,
    pub(crate) pool: Pool,
    pub(crate) tasks: Tasks,
    pub(crate) request_timeout: Duration,
    bootstrap: Vec<Address>,
    nodes: Mutex<Nodes>,
    clock: Mutex<ClusterClock>,
    topics: Mutex<WatchRegistry>,
    /// How the brokers fare, for all producers with the default guards.
    pub(crate) broker_health: Arc<BrokerHealth>,
}

#[derive(Debug, Default)]
struct Nodes {
    by_id: BTreeMap<NodeId, Address>,
    /// Not heard of lately, says the node that told of them.
    silent: BTreeSet<NodeId>,
    /// Answered last.
    preferred: Option<Address>,
}

/// What may be done again after a connection broke under a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Repeat {
    /// The call reads, or does the same when done twice.
    Safe,
    /// Only when it certainly was not sent.
    Unsent,
}

/// How a call is made.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Call {
    /// For messages: "create topic".
    pub(crate) what: &'static str,
    pub(crate) repeat: Repeat,
    pub(crate) timeout: Duration,
}

/// How one node answered.
enum NodeResult<T> {
    Done(T),
    Failed(ClientError),
    /// Ask the next node; after the last, wait as advised and begin anew.
    Next {
        error: ClientError,
        wait: Option<Duration>,
        node_status: NodeStatus,
    },
}

/// What is to be thought of a node that has not done what was asked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum NodeStatus {
    Unreachable,
    /// The connection broke under the call: the node may be there again at once.
    Broken,
    /// It does not know the topic, or the partition. It may lag behind, and the others know it.
    UnknownTopic,
    Busy,
}

/// What a round over all nodes came to, when none did what was asked.
#[derive(Default)]
struct Round {
    last: Option<ClientError>,
    /// The longest that one of them advised.
    wait: Option<Duration>,
    /// Whether any could be reached.
    any_reachable: bool,
    /// Whether any was lost while it was asked.
    broken: bool,
    /// There is no such topic or partition, as far as one knows.
    unknown: Option<ClientError>,
    /// One has it.
    known: bool,
}

impl Cluster {
    pub(crate) fn new(
        env: Env,
        tasks: Tasks,
        bootstrap: Vec<Address>,
        connect_timeout: Duration,
        request_timeout: Duration,
    ) -> Arc<Self> {
        Arc::new(Self {
            pool: Pool::new(connect_timeout, env.dialer()),
            env,
            tasks,
            request_timeout,
            bootstrap,
            nodes: Mutex::default(),
            clock: Mutex::default(),
            topics: Mutex::default(),
            broker_health: Arc::new(BrokerHealth::new(HealthPolicy::default())),
        })
    }

    /// A broker has told its time, in answer to what it was asked so long ago; 0 = it did not.
    pub(crate) fn told_time(&self, broker_ms: i64, round_trip: Duration) {
        let mut clock = self.clock.lock();
        if broker_ms > 0 && clock.observe(broker_ms, self.env.now(), self.env.unix_ms(), round_trip) {
            let ahead_ms = clock.ahead_ms();
            tracing::warn!(
                ahead_ms,
                "the clock of this machine differs from the brokers': delays and expiry go by theirs"
            );
        }
    }

    /// Milliseconds since the Unix epoch by the brokers' clock, for who hears of it all the time.
    pub(crate) fn time_ms(&self, now: Instant, own_ms: i64) -> i64 {
        self.clock.lock().unix_ms(now, own_ms)
    }

    /// The same for who does not.
    pub(crate) fn time_ms_unless_wrong(&self) -> i64 {
        self.clock.lock().unix_ms_unless_wrong(self.env.now(), self.env.unix_ms())
    }

    /// How far our clock is ahead of the brokers', in milliseconds.
    pub(crate) fn clock_ahead_ms(&self) -> i64 {
        self.clock.lock().ahead_ms()
    }

    /// Takes over what a node says about the others. A node that left the cluster is forgotten.
    pub(crate) fn learn(&self, nodes: &[v1::Node]) {
        if nodes.is_empty() {
            return;
        }
        let listed = nodes.iter().filter_map(|node| Some((NodeId::new(node.id), node.address.parse().ok()?)));
        let silent = nodes.iter().filter(|node| !node.alive).map(|node| NodeId::new(node.id));
        let mut known = self.nodes.lock();
        known.by_id = listed.collect();
        known.silent = silent.collect();
    }

    /// Whether a node is there, and was heard of lately by the one that told of it.
    pub(crate) fn is_alive(&self, node: NodeId) -> bool {
        let nodes = self.nodes.lock();
        nodes.by_id.contains_key(&node) && !nodes.silent.contains(&node)
    }

    pub(crate) fn address_of(&self, node: NodeId) -> Option<Address> {
        self.nodes.lock().by_id.get(&node).cloned()
    }

    /// Every address worth asking, the one that answered last first, the others in random order.
    pub(crate) fn candidates(&self) -> Vec<Address> {
        let nodes = self.nodes.lock();
        let mut known: Vec<_> = nodes.by_id.values().chain(&self.bootstrap).cloned().collect();
        known.sort();
        known.dedup();
        for last in (1..known.len()).rev() {
            known.swap(last, (self.env.random() % (last as u64 + 1)) as usize);
        }
        if let Some(at) = nodes.preferred.as_ref().and_then(|wanted| known.iter().position(|known| known == wanted)) {
            known.swap(0, at);
        }
        known
    }

    /// The addresses of all nodes of the cluster; the bootstrap list until they are known.
    pub(crate) fn members(&self) -> Vec<Address> {
        let nodes = self.nodes.lock();
        match nodes.by_id.is_empty() {
            true => self.bootstrap.clone(),
            false => nodes.by_id.values().cloned().collect(),
        }
    }

    pub(crate) fn prefer(&self, address: &Address) {
        self.nodes.lock().preferred = Some(address.clone());
    }

    /// This one does not answer: calls begin with another, unless another was preferred meanwhile.
    pub(crate) fn avoid(&self, address: &Address) {
        self.nodes.lock().preferred.take_if(|preferred| preferred == address);
    }

    /// The next call begins with any node.
    pub(crate) fn prefer_another(&self) {
        self.nodes.lock().preferred = None;
    }

    /// Asks the nodes in turn until one does it, one refuses for good, or the time is up. The first round in which
    /// no node can be reached ends it: with nobody there, waiting is the caller's decision. Where a connection broke there is
    /// one more.
    pub(crate) async fn call<T, F>(&self, call: Call, send: impl Fn(Channel) -> F) -> Result<T, ClientError>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let deadline = self.env.now() + call.timeout;
        let mut backoff = RETRY_BACKOFF;
        let mut may_retry_broken = true;
        loop {
            let addresses = self.candidates();
            let Round { last, wait, any_reachable, broken, unknown, known } =
                match self.try_all_nodes(call, &addresses, deadline, &send).await {
                    Ok(outcome) => return outcome,
                    Err(round) => round,
                };
            if let Some(unknown) = unknown.filter(|_| !known) {
                return Err(unknown);
            }
            let last = last.unwrap_or(ClientError::Closed);
            if !(any_reachable || broken && std::mem::take(&mut may_retry_broken)) {
                return Err(match last {
                    ClientError::Unreachable { source, .. } => ClientError::Unreachable { addresses, source },
                    other => other,
                });
            }
            let resume = self.env.now() + backoff.next_jittered(self.env.random(), wait);
            if resume >= deadline {
                return Err(timeout(call, &last));
            }
            tokio::time::sleep_until(resume).await;
        }
    }

    /// One round: each node after the one before has failed or, where that does no harm, has kept us waiting.
    async fn try_all_nodes<T, F>(
        &self,
        call: Call,
        addresses: &[Address],
        deadline: Instant,
        send: &impl Fn(Channel) -> F,
    ) -> Result<Result<T, ClientError>, Round>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let mut round = Round::default();
        let mut waiting = addresses.iter();
        let mut in_flight = FuturesUnordered::new();
        in_flight.extend(waiting.next().map(|address| self.try_node(call, address, deadline, send)));
        while !in_flight.is_empty() {
            let may_hedge = call.repeat == Repeat::Safe && waiting.len() > 0;
            let response = tokio::select! {
                biased;
                response = in_flight.next() => response,
                () = tokio::time::sleep(HEDGE_DELAY), if may_hedge => None,
            };
            match response {
                Some(NodeResult::Done(response)) => return Ok(Ok(response)),
                Some(NodeResult::Failed(error)) => return Ok(Err(error)),
                Some(NodeResult::Next { error, node_status: NodeStatus::UnknownTopic, .. }) => {
                    round.any_reachable = true;
                    round.unknown = Some(error);
                }
                Some(NodeResult::Next { error, wait, node_status }) => {
                    let unreachable = node_status != NodeStatus::Busy;
                    round.broken |= node_status == NodeStatus::Broken;
                    round.any_reachable |= !unreachable;
                    round.known |= !unreachable;
                    round.wait = round.wait.max(wait);
                    // One that may have done it speaks for those that were not reached.
                    let seen = round.last.take().filter(|last| unreachable && !last.has_no_side_effects());
                    round.last = Some(seen.unwrap_or(error));
                }
                None => {}
            }
            in_flight.extend(waiting.next().map(|address| self.try_node(call, address, deadline, send)));
        }
        Err(round)
    }

    /// Asks one node, once.
    pub(crate) async fn call_at<T, F>(
        &self,
        call: Call,
        address: &Address,
        send: impl Fn(Channel) -> F,
    ) -> Result<T, ClientError>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        match self.try_node(call, address, self.env.now() + call.timeout, &send).await {
            NodeResult::Done(response) => Ok(response),
            NodeResult::Failed(error) | NodeResult::Next { error, .. } => Err(error),
        }
    }

    async fn try_node<T, F>(
        &self,
        call: Call,
        address: &Address,
        deadline: Instant,
        send: &impl Fn(Channel) -> F,
    ) -> NodeResult<T>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let channel = match self.pool.channel(address) {
            Ok(channel) => channel,
            Err(error) => return NodeResult::Failed(error),
        };
        // A change may take its time; a read is asked elsewhere sooner.
        let node_timeout = match call.repeat {
            Repeat::Safe => RESPONSE_TIMEOUT.min(call.timeout),
            Repeat::Unsent => call.timeout,
        };
        let until = deadline.min(self.env.now() + node_timeout);
        let mut node_status = NodeStatus::Unreachable;
        let failure = match tokio::time::timeout_at(until, send(channel)).await {
            Ok(Ok(response)) => {
                self.prefer(address);
                return NodeResult::Done(response.into_inner());
            }
            Ok(Err(status)) => match Refusal::from_status(&status) {
                Some(refusal) => return refused(call, refusal),
                None if status.source_is_missing() => return not_a_broker(address, &status),
                None => {
                    let failure = TransportError::of(&status);
                    node_status = if failure.was_connected() { NodeStatus::Broken } else { node_status };
                    failure
                }
            },
            Err(_) => TransportError::timed_out(node_timeout),
        };
        if failure.was_connected() && call.repeat == Repeat::Unsent {
            let address = address.clone();
            return NodeResult::Failed(ClientError::Interrupted { what: call.what, address, source: failure });
        }
        let error = ClientError::Unreachable { addresses: vec![address.clone()], source: failure };
        NodeResult::Next { error, wait: None, node_status }
    }
}

fn refused<T>(call: Call, refusal: Refusal) -> NodeResult<T> {
    let node_status = match refusal.reason {
        Reason::UnknownTopic | Reason::UnknownPartition if call.repeat == Repeat::Safe => NodeStatus::UnknownTopic,
        _ => NodeStatus::Busy,
    };
    let again = node_status == NodeStatus::UnknownTopic
        || refusal.reason.is_retryable() && (call.repeat == Repeat::Safe || refusal.reason.has_no_side_effects());
    let wait = refusal.retry_after;
    let error = ClientError::Refused(refusal);
    match again {
        true => NodeResult::Next { error, wait, node_status },
        false => NodeResult::Failed(error),
    }
}

fn not_a_broker<T>(address: &Address, status: &Status) -> NodeResult<T> {
    let response = format!("{:?} {}", status.code(), status.message());
    let text = format!("{address} is no broker's port for clients: it answered {}", response.trim_end());
    NodeResult::Next { error: ClientError::Protocol(text), wait: None, node_status: NodeStatus::Unreachable }
}

fn timeout(call: Call, last: &ClientError) -> ClientError {
    match last {
        // What the broker said helps more than how long we asked.
        ClientError::Refused(refusal) => ClientError::Refused(refusal.clone()),
        last => ClientError::Timeout { what: call.what.to_owned(), waited: call.timeout, last: last.to_string() },
    }
}

/// Tells a status made by a peer from one made here when a connection failed.
trait MadeByPeer {
    fn source_is_missing(&self) -> bool;
}

impl MadeByPeer for Status {
    fn source_is_missing(&self) -> bool {
        std::error::Error::source(self).is_none() && self.code() != tonic::Code::Unavailable
    }
}

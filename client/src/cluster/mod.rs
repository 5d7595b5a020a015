//! The client's view of the cluster: the bootstrap list, the nodes discovered since, and calls that any node can serve,
//! with failover between nodes. Once connected, a client keeps working even if every bootstrap node is gone.

pub(crate) mod address;
pub(crate) mod channel;
pub(crate) mod clock;
pub(crate) mod connect;
pub(crate) mod error;
pub(crate) mod growth;
pub(crate) mod name;
pub(crate) mod policies;
pub(crate) mod pool;
mod probe;
pub(crate) mod tls;
pub(crate) mod token_source;
pub(crate) mod tokens;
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
use tonic::{Response, Status};

use crate::{
    cluster::{
        address::Address,
        channel::Channel,
        clock::ClusterClock,
        error::{ClientError, TransportError},
        policies::PolicyStore,
        pool::Pool,
        watch_state::WatchRegistry,
    },
    resilience::{
        RETRY_BACKOFF,
        broker_health::{BrokerHealth, HealthPolicy},
    },
    runtime::{
        env::Env,
        task::{Kind, Tasks},
    },
};

/// How long to wait for one node's response to a call that other nodes could serve.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
/// If a node has not responded after this long, the call is also sent to the next node and the first response wins. A
/// frozen or unreachable node then costs this delay, not a timeout.
const HEDGE_DELAY: Duration = Duration::from_millis(250);
/// A call refreshes the list of nodes if it is older than this. Topic watches keep it current, but a client that has
/// none would lose the cluster when its nodes move one by one.
const NODES_MAX_AGE: Duration = Duration::from_secs(5);

/// Shared by all parts of a client.
#[derive(Debug)]
pub(crate) struct Cluster {
    pub(crate) env: Env,
    pub(crate) pool: Pool,
    pub(crate) tasks: Tasks,
    pub(crate) policies: PolicyStore,
    pub(crate) request_timeout: Duration,
    bootstrap: Vec<Address>,
    nodes: Arc<Mutex<Nodes>>,
    clock: Mutex<ClusterClock>,
    topics: Mutex<WatchRegistry>,
    /// Broker health, shared by all producers with the default policy.
    pub(crate) broker_health: Arc<BrokerHealth>,
}

#[derive(Debug, Default)]
struct Nodes {
    by_id: BTreeMap<NodeId, Address>,
    /// Nodes that the last metadata reported as not alive.
    silent: BTreeSet<NodeId>,
    /// The node that responded last.
    preferred: Option<Address>,
    /// When the list was last received or requested.
    refreshed_at: Option<Instant>,
}

impl Nodes {
    /// Takes the addresses of live nodes only: a node that is cut off may not know that another has moved.
    fn update(&mut self, nodes: &[v1::Node]) {
        let alive = nodes.iter().filter(|node| node.alive);
        self.by_id.extend(alive.filter_map(|node| Some((NodeId::new(node.id), node.address.parse().ok()?))));
    }
}

/// Whether a call may be repeated after its connection broke.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Repeat {
    /// Always: the call is a read or is idempotent.
    Safe,
    /// Only if it certainly was not sent. It is sent only to a node that has just responded.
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

/// The result of a call to one node.
enum NodeResult<T> {
    Done(T),
    Failed(ClientError),
    /// Try the next node. After the last one, wait for at least `wait` and start another round.
    Next {
        error: ClientError,
        wait: Option<Duration>,
        node_status: NodeStatus,
    },
}

/// Why a node did not serve a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum NodeStatus {
    Unreachable,
    /// The connection broke during the call. The node may be reachable again at once.
    Broken,
    /// The node does not know the topic or partition. It may lag behind other nodes that do.
    UnknownTopic,
    Refused,
}

/// The summary of a round in which no node served the call.
#[derive(Default)]
struct Round {
    last: Option<ClientError>,
    /// The longest delay that a node requested.
    wait: Option<Duration>,
    /// Whether any node was reachable.
    any_reachable: bool,
    /// Whether any connection broke during the call.
    broken: bool,
    /// The error of a node that does not know the topic or partition.
    unknown: Option<ClientError>,
    /// Whether some node knows it.
    known: bool,
}

impl Cluster {
    pub(crate) fn new(
        env: Env,
        tasks: Tasks,
        bootstrap: Vec<Address>,
        pool: Pool,
        request_timeout: Duration,
    ) -> Arc<Self> {
        Arc::new(Self {
            pool,
            env,
            tasks,
            policies: PolicyStore::default(),
            request_timeout,
            bootstrap,
            nodes: Arc::default(),
            clock: Mutex::default(),
            topics: Mutex::default(),
            broker_health: Arc::new(BrokerHealth::new(HealthPolicy::default())),
        })
    }

    /// Records a broker's time from a response that took `round_trip`. 0 means that the broker sent none.
    pub(crate) fn observe_broker_time(&self, broker_ms: i64, round_trip: Duration) {
        let mut clock = self.clock.lock();
        if broker_ms > 0 && clock.observe(broker_ms, self.env.now(), self.env.unix_ms(), round_trip) {
            let ahead_ms = clock.ahead_ms();
            tracing::warn!(
                ahead_ms,
                "the local clock differs from the brokers' clock; delays and expiry use the brokers' time"
            );
        }
    }

    /// Milliseconds since the Unix epoch by the brokers' clock, for callers that get their time regularly.
    pub(crate) fn time_ms(&self, now: Instant, own_ms: i64) -> i64 {
        self.clock.lock().unix_ms(now, own_ms)
    }

    /// As [`Self::time_ms`], for callers that rarely get the brokers' time.
    pub(crate) fn time_ms_unless_wrong(&self) -> i64 {
        self.clock.lock().unix_ms_unless_wrong(self.env.now(), self.env.unix_ms())
    }

    /// How far the local clock is ahead of the brokers', in milliseconds.
    pub(crate) fn clock_ahead_ms(&self) -> i64 {
        self.clock.lock().ahead_ms()
    }

    /// Replaces the known nodes with those in a metadata response. Nodes that left the cluster are forgotten.
    pub(crate) fn learn(&self, nodes: &[v1::Node]) {
        if nodes.is_empty() {
            return;
        }
        let listed = nodes.iter().filter_map(|node| Some((NodeId::new(node.id), node.address.parse().ok()?)));
        let silent = nodes.iter().filter(|node| !node.alive).map(|node| NodeId::new(node.id));
        let mut known = self.nodes.lock();
        known.by_id = listed.collect();
        known.silent = silent.collect();
        known.refreshed_at = Some(self.env.now());
    }

    /// Learns where nodes have moved from the metadata of a node that may lag. Forgets none.
    pub(crate) fn learn_addresses(&self, nodes: &[v1::Node]) {
        self.nodes.lock().update(nodes);
    }

    /// Asks the node that has just responded for the list of nodes, in the background, if that is due.
    fn refresh_nodes(&self, channel: Channel) {
        let now = self.env.now();
        match &mut self.nodes.lock().refreshed_at {
            Some(at) if now.saturating_duration_since(*at) >= NODES_MAX_AGE => *at = now,
            _ => return,
        }
        let nodes = self.nodes.clone();
        self.tasks.spawn(Kind::NodeRefresh, async move {
            // No topic can have these names. No name would return all topics, and a single one an error.
            let request = v1::MetadataRequest { topics: vec![String::new(), " ".to_owned()] };
            let response = tokio::time::timeout(RESPONSE_TIMEOUT, pool::broker(channel).metadata(request)).await;
            if let Ok(Ok(response)) = response {
                nodes.lock().update(&response.get_ref().nodes);
            }
        });
    }

    /// Whether the node is a member and the last metadata reported it as alive.
    pub(crate) fn is_alive(&self, node: NodeId) -> bool {
        let nodes = self.nodes.lock();
        nodes.by_id.contains_key(&node) && !nodes.silent.contains(&node)
    }

    pub(crate) fn address_of(&self, node: NodeId) -> Option<Address> {
        self.nodes.lock().by_id.get(&node).cloned()
    }

    /// All known addresses: the node that responded last, then the others in random order.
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

    /// Stops preferring a node that does not respond, unless another node is preferred already.
    pub(crate) fn avoid(&self, address: &Address) {
        self.nodes.lock().preferred.take_if(|preferred| preferred == address);
    }

    /// Lets the next call start with any node.
    pub(crate) fn prefer_another(&self) {
        self.nodes.lock().preferred = None;
    }

    /// Tries the nodes in rounds until one serves the call, one refuses it permanently, or the timeout expires. The
    /// first round without a reachable node ends the call, because the caller decides whether to wait for a cluster
    /// that is down. A broken connection allows one more round.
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

    /// One round. Tries the next node when the previous one has failed or, for a repeatable call, is slow.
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
                    let unreachable = node_status != NodeStatus::Refused;
                    round.broken |= node_status == NodeStatus::Broken;
                    round.any_reachable |= !unreachable;
                    round.known |= !unreachable;
                    round.wait = round.wait.max(wait);
                    let seen = round.last.take().filter(|last| unreachable && last.outranks(&error));
                    round.last = Some(seen.unwrap_or(error));
                }
                None => {}
            }
            in_flight.extend(waiting.next().map(|address| self.try_node(call, address, deadline, send)));
        }
        Err(round)
    }

    /// Calls one node, once.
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
        // A busy connection may respond late. The keep-alive detects a frozen node sooner.
        let time_left = deadline.saturating_duration_since(self.env.now());
        if call.repeat == Repeat::Unsent
            && let Err(failure) = probe::probe(channel.clone(), time_left).await
        {
            self.avoid(address);
            let node_status = if failure.was_connected() { NodeStatus::Broken } else { NodeStatus::Unreachable };
            let error = ClientError::Unreachable { addresses: vec![address.clone()], source: failure.before_sending() };
            return NodeResult::Next { error, wait: None, node_status };
        }
        // A change may take long; a read moves on to another node sooner.
        let node_timeout = match call.repeat {
            Repeat::Safe => RESPONSE_TIMEOUT.min(call.timeout),
            Repeat::Unsent => call.timeout,
        };
        let until = deadline.min(self.env.now() + node_timeout);
        let mut node_status = NodeStatus::Unreachable;
        let failure = match tokio::time::timeout_at(until, send(channel.clone())).await {
            Ok(Ok(response)) => {
                self.refresh_nodes(channel);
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
        _ => NodeStatus::Refused,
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
    let text = format!("{address} is not a broker's client port: it responded with {}", response.trim_end());
    NodeResult::Next { error: ClientError::Protocol(text), wait: None, node_status: NodeStatus::Unreachable }
}

fn timeout(call: Call, last: &ClientError) -> ClientError {
    match last {
        // The broker's refusal is more useful than the elapsed time.
        ClientError::Refused(refusal) => ClientError::Refused(refusal.clone()),
        last => ClientError::Timeout { what: call.what.to_owned(), waited: call.timeout, last: last.to_string() },
    }
}

/// Distinguishes a status sent by a peer from one created locally for a failed connection.
trait MadeByPeer {
    fn source_is_missing(&self) -> bool;
}

impl MadeByPeer for Status {
    fn source_is_missing(&self) -> bool {
        std::error::Error::source(self).is_none() && self.code() != tonic::Code::Unavailable
    }
}

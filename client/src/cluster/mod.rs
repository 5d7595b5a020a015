//! The client's view of the cluster: the bootstrap list, the nodes discovered since, and calls that any node can serve,
//! with failover between nodes. Once connected, a client keeps working even if every bootstrap node is gone.

pub(crate) mod address;
mod call;
pub(crate) mod channel;
pub(crate) mod clock;
pub(crate) mod connect;
pub(crate) mod deferred;
pub(crate) mod error;
pub(crate) mod growth;
mod liveness;
pub(crate) mod name;
pub(crate) mod policies;
pub(crate) mod pool;
mod probe;
pub(crate) mod rack;
pub(crate) mod reachability;
pub(crate) mod recent_causes;
pub(crate) mod rpc;
pub(crate) mod staleness;
pub(crate) mod tls;
pub(crate) mod token_source;
pub(crate) mod tokens;
pub(crate) mod topic;
pub(crate) mod watch;
mod watch_state;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use busbar_proto::{NodeId, v1};
use parking_lot::Mutex;
use tokio::time::Instant;

pub(crate) use self::call::{Call, Repeat};
use crate::{
    cluster::{
        address::Address, call::RESPONSE_TIMEOUT, channel::Channel, clock::ClusterClock, policies::PolicyStore,
        pool::Pool, rack::Rack, rpc::Rpc as _, watch_state::WatchRegistry,
    },
    resilience::broker_health::{BrokerHealth, HealthPolicy},
    resilience::full_disk::FullDisk,
    runtime::{
        env::Env,
        task::{Kind, Tasks},
    },
};

/// A call refreshes the list of nodes if it is older than this. Topic watches keep the list current, but a client
/// without watches would lose the cluster when its nodes move one by one.
const NODES_MAX_AGE: Duration = Duration::from_secs(5);

/// How long a watch stays at an address that no node advertises. A short command ends sooner, and needs no further
/// connection.
const ALIAS_TIME: Duration = Duration::from_secs(5);
/// How long each node then has to respond at its own address.
const OWN_ADDRESS_TIMEOUT: Duration = Duration::from_secs(2);

/// A request for the list of nodes alone.
pub(crate) fn nodes_request() -> v1::MetadataRequest {
    // No topic can have these names. An empty list would return all topics, and a single unknown name would return an
    // error.
    v1::MetadataRequest { topics: vec![String::new(), " ".to_owned()] }
}

/// Shared by all parts of a client.
#[derive(Debug)]
pub(crate) struct Cluster {
    pub(crate) env: Env,
    pub(crate) pool: Pool,
    pub(crate) tasks: Tasks,
    pub(crate) policies: PolicyStore,
    pub(crate) request_timeout: Duration,
    /// The end of [`ClientBuilder::wait_for_cluster`](crate::ClientBuilder::wait_for_cluster).
    pub(crate) waits_until: Instant,
    pub(crate) connects_in_background: bool,
    /// The result of the latest attempt to connect in the background, or `None` during the first.
    first_connection: tokio::sync::watch::Sender<Option<Result<(), error::ClientError>>>,
    pub(crate) rack: Option<Rack>,
    /// The host of the first bootstrap address, as `server.address` in spans and metrics. A node's own address would
    /// split a topic's series at each election.
    pub(crate) server: Arc<str>,
    bootstrap: Vec<Address>,
    nodes: Arc<Mutex<Nodes>>,
    clock: Mutex<ClusterClock>,
    topics: Mutex<WatchRegistry>,
    /// Broker health, shared by all producers with the default policy.
    pub(crate) broker_health: Arc<BrokerHealth>,
    pub(crate) full_disk: Mutex<FullDisk>,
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

impl Cluster {
    pub(crate) fn new(
        env: Env,
        tasks: Tasks,
        bootstrap: Vec<Address>,
        pool: Pool,
        request_timeout: Duration,
        wait: connect::Wait,
        rack: Option<Rack>,
    ) -> Arc<Self> {
        Arc::new(Self {
            waits_until: env.now() + wait.for_steps,
            connects_in_background: wait.is_in_background,
            first_connection: tokio::sync::watch::Sender::new((!wait.is_in_background).then_some(Ok(()))),
            pool,
            env,
            tasks,
            policies: PolicyStore::default(),
            request_timeout,
            full_disk: Mutex::default(),
            rack,
            server: bootstrap.first().map_or("", Address::host).into(),
            bootstrap,
            nodes: Arc::default(),
            clock: Mutex::default(),
            topics: Mutex::default(),
            broker_health: Arc::new(BrokerHealth::new(HealthPolicy::default())),
        })
    }

    /// False until a client that connects in the background has chosen its cluster.
    pub(crate) fn has_connected(&self) -> bool {
        matches!(*self.first_connection.borrow(), Some(Ok(())))
    }

    /// Fails with the error of the latest attempt until [`Self::has_connected`]. No call may be sent before that,
    /// because it could reach another cluster. Cancel safe.
    pub(crate) async fn check_connected(&self) -> Result<(), error::ClientError> {
        if self.has_connected() {
            return Ok(());
        }

        let mut attempts = self.first_connection.subscribe();
        let result = attempts.wait_for(Option::is_some).await.ok().and_then(|result| (*result).clone());
        result.unwrap_or(Err(error::ClientError::Closed))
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

    /// Milliseconds since the Unix epoch by the brokers' clock, for callers that get the brokers' time regularly.
    pub(crate) fn time_ms(&self, now: Instant, own_ms: i64) -> i64 {
        self.clock.lock().unix_ms(now, own_ms)
    }

    /// As [`Self::time_ms`], for callers that rarely get the brokers' time.
    pub(crate) fn time_ms_unless_wrong(&self) -> i64 {
        self.clock.lock().unix_ms_unless_wrong(self.env.now(), self.env.unix_ms())
    }

    /// The earliest and the latest that the brokers' time may be. They differ if the wall clock has stepped or the
    /// machine has slept since the brokers last told their time, because it is not known which clock is right then.
    pub(crate) fn time_bounds_ms(&self) -> (i64, i64) {
        let by_wall_clock = self.time_ms_unless_wrong();
        let by_elapsed_time = self.time_ms(self.env.now(), self.env.unix_ms());
        (by_wall_clock.min(by_elapsed_time), by_wall_clock.max(by_elapsed_time))
    }

    /// A request's deadline by the brokers' clock, so that a wrong local clock does not make them refuse it early.
    pub(crate) fn deadline_ms(&self, at: Instant) -> u64 {
        let left_ms = at.saturating_duration_since(self.env.now()).as_millis() as u64;
        self.time_bounds_ms().1.unsigned_abs().saturating_add(left_ms)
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
        self.pool.reachability.set_members(known.by_id.values().cloned().collect());
        let silent_before = std::mem::replace(&mut known.silent, silent.collect());
        let has_changed = silent_before != known.silent;
        known.refreshed_at = Some(self.env.now());
        drop(known);

        // A node has failed or returned, so consumers that read in the client's rack must choose their replicas again.
        if has_changed && let Some(rack) = &self.rack {
            rack.notify();
        }
    }

    /// Learns where nodes have moved from the metadata of a node that may lag. Forgets no node.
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
            let request = nodes_request();
            let response = crate::time::timeout(RESPONSE_TIMEOUT, request.send(channel)).await;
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

        // A Fisher-Yates shuffle.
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
        if nodes.by_id.is_empty() { self.bootstrap.clone() } else { nodes.by_id.values().cloned().collect() }
    }

    /// Resolves when a watch at `address` must move to the first of [`Self::candidates`]: no node advertises `address`,
    /// and a node has responded at its own. Such an *alias* may be a proxy that balances each call, where other nodes
    /// would answer the probes for a silent one.
    async fn leave_alias(&self, address: &Address) {
        loop {
            crate::time::sleep(self.env.idle_interval(ALIAS_TIME)).await;
            let members = self.members();
            if members.contains(address) {
                return std::future::pending().await;
            }

            for member in self.candidates().iter().filter(|candidate| members.contains(candidate)) {
                let Ok(channel) = self.pool.metadata_channel(member) else { continue };
                let response = crate::time::timeout(OWN_ADDRESS_TIMEOUT, nodes_request().send(channel)).await;
                if matches!(response, Ok(Ok(_))) {
                    self.pool.release_metadata(address);
                    return self.prefer(member);
                }
            }
        }
    }

    /// How many different servers the application has listed.
    pub(crate) fn listed_servers(&self) -> usize {
        BTreeSet::from_iter(&self.bootstrap).len()
    }

    /// The retention time of a topic that this client reads or writes.
    pub(crate) fn retention_of(&self, topic: &str) -> Option<Duration> {
        let watch = self.topics.lock().get(topic)?;
        watch.view.borrow().retention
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
}

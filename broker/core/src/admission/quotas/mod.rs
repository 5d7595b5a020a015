//! Rate limits and quotas: this node's share of each limit that a policy sets for the whole cluster.
//!
//! ```text
//!   policies ──▶ Quotas ──meter──▶ Meter ──pay──▶ Payment ──▶ spent, or returned as credit
//!                  ▲ │
//!     other nodes' │ ▼ this node's demand and usage, ten times a second (`controller/cluster/quotas.rs`)
//! ```
//!
//! | file | contents |
//! |---|---|
//! | `key` | what a limit counts, and for whom |
//! | `clients` | which of Kafka's client quotas applies |
//! | `meter` | the limits of one client and topic; the payment for a request |
//! | `rate`, `connections` | this node's part of one limit |
//! | `bucket` | the order in which waiting requests are paid (pure) |
//! | `allocation` | the division of a limit among the nodes (pure) |
//!
//! Invariant: the table is locked before a bucket, never after.

mod allocation;
mod bucket;
mod clients;
mod connections;
mod key;
mod meter;
mod rate;
#[cfg(test)]
mod tests;

use std::{
    cmp::Reverse,
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicU64, AtomicUsize, Ordering},
    },
    time::{Duration, Instant},
};

use busbar_machine::catalog::{EntityConfigs, RenamedTopics};
use busbar_proto::{
    NodeId, Refusal,
    policy::{ActivePolicy, LimitKey, PolicyRef, PolicySet, Scope},
};
use parking_lot::Mutex;
use tokio::sync::Notify;

pub use self::clients::{CLIENT_NAME_BYTES_MAX, CLIENT_QUOTAS};
use self::{
    allocation::{WHOLE, allocate},
    connections::{ConnectionSlot, Connections},
    key::CLIENT_QUOTA_VERSION,
    rate::{RateLimiter, RateShare},
};
pub(crate) use self::{
    clients::KafkaClient,
    key::{QuotaKey, Resource},
    meter::{Account, Charge, Cost, Meter, Payment},
};
use crate::env::Clock;

/// A node whose last report is older than this has no demand: it is idle or gone.
const REPORT_TIMEOUT: Duration = Duration::from_millis(500);
/// The most limits in one report; those with the highest demand come first.
const REPORT_LIMITS_MAX: usize = 2048;
/// The most rate limits in use on a node. Further topics or principals share one limit for each policy.
const RATE_LIMITS_MAX: usize = 16_384;
/// Appended to a principal for the limits of its shadow copies. No principal contains a control character.
const SHADOWS_SUFFIX: &str = "\tshadow copies";
const CONNECTION_RETRY: Duration = Duration::from_millis(500);

/// A node's use of one limit in the last report interval.
#[derive(Clone, Debug)]
pub(crate) struct Demand {
    pub(crate) key: QuotaKey,
    /// Millionths of a rate limit, or a number of connections.
    pub(crate) wanted: u64,
    /// Tokens that were paid out.
    pub(crate) used: f64,
    /// If only large requests wait, the seconds of the limit that the next one needs; otherwise 0.
    pub(crate) need: u32,
}

/// How often one limit of a policy has acted, over all its topics or principals.
#[derive(Debug, Default)]
pub(crate) struct Counters {
    pub(crate) throttled: AtomicU64,
    pub(crate) waited_us: AtomicU64,
}

/// The limits that are in use on this node.
pub(crate) struct Quotas {
    clock: Arc<dyn Clock>,
    /// 0 while there is no limit; otherwise it changes whenever the limits do.
    generation: AtomicU64,
    table: Mutex<Table>,
    /// Notified when a request starts to wait.
    pub(crate) waiter_added: Notify,
    /// Bytes of the batches that wait for a limit.
    pub(crate) waiting_bytes: AtomicUsize,
}

#[derive(Default)]
struct Table {
    /// The policies that have limits, and the shadows that decide which limit a publish counts against.
    policies: Vec<Arc<ActivePolicy>>,
    entity_configs: Arc<EntityConfigs>,
    renamed: RenamedTopics,
    changes: u64,
    changed_at: Option<Instant>,
    rates: BTreeMap<QuotaKey, RateShare>,
    connections: BTreeMap<QuotaKey, (u64, Connections)>,
    counters: BTreeMap<(PolicyRef, Resource), Arc<Counters>>,
    peers: Peers,
}

/// The cluster's nodes, and the recent demands of the others.
#[derive(Default)]
struct Peers {
    /// Sorted, so that all nodes round alike.
    nodes: Vec<NodeId>,
    own: usize,
    reports: BTreeMap<NodeId, (Instant, BTreeMap<QuotaKey, Demand>)>,
}

impl Peers {
    fn reported(&self, node: &NodeId, key: &QuotaKey) -> Option<&Demand> {
        self.reports.get(node).and_then(|(_, demands)| demands.get(key))
    }

    /// Every node's need at a rate limit. No node reports a client quota.
    fn needs(&self, key: &QuotaKey) -> Vec<u32> {
        self.nodes.iter().map(|node| self.reported(node, key).map_or(0, |demand| demand.need)).collect()
    }

    /// Every node's demand for a limit, and this node's index.
    fn demands(&self, key: &QuotaKey, own_demand: u64) -> (Vec<u64>, usize) {
        if key.is_client_quota() {
            return (vec![own_demand], 0);
        }
        let reported = |node| self.reported(node, key).map_or(0, |demand| demand.wanted);
        let mut demands: Vec<u64> = self.nodes.iter().map(reported).collect();
        demands.resize(demands.len().max(self.own + 1), 0);
        demands[self.own] = own_demand;
        (demands, self.own)
    }
}

impl Quotas {
    pub(crate) fn new(clock: Arc<dyn Clock>) -> Arc<Self> {
        let (generation, table, waiter_added, waiting_bytes) = Default::default();
        Arc::new(Self { clock, generation, table, waiter_added, waiting_bytes })
    }

    fn generation(&self) -> u64 {
        self.generation.load(Ordering::Acquire)
    }

    /// Whether any policy or client quota sets a limit.
    pub(crate) fn is_active(&self) -> bool {
        self.generation() != 0
    }

    /// When the limits last changed on this node.
    pub(crate) fn changed_at(&self) -> Option<Instant> {
        self.table.lock().changed_at
    }

    /// Sets the cluster's nodes, sorted by id.
    pub(crate) fn set_nodes(&self, nodes: Vec<NodeId>, own: NodeId) {
        let peers = &mut self.table.lock().peers;
        peers.own = nodes.iter().position(|node| *node == own).unwrap_or(nodes.len());
        peers.nodes = nodes;
    }

    /// Adopts the limits of these policies. If the limits have changed, all waiting requests wake up to look their
    /// limits up again.
    pub(crate) fn set_policies(&self, set: &PolicySet) {
        let any_limit = set.policies().iter().any(|active| active.policy.rate_limit.is_some());
        let mut policies = Vec::new();
        for active in set.policies().iter() {
            // A shadow copies records to another topic, and the copies count against limits of their own.
            if active.policy.rate_limit.is_some() || (any_limit && active.policy.shadow.is_some()) {
                policies.push(active.clone());
            }
        }

        let mut table = self.table.lock();
        if policies == table.policies {
            return;
        }

        let unchanged = policies.iter().filter(|active| table.policies.contains(active));
        let unchanged: Vec<PolicyRef> = unchanged.map(|active| active.id.clone()).collect();

        table.connections.retain(|key, _| unchanged.contains(&key.policy));
        table.counters.retain(|(policy, _), _| policy.version == CLIENT_QUOTA_VERSION || unchanged.contains(policy));
        for active in &policies {
            let Some(section) = &active.policy.rate_limit else { continue };
            for resource in Resource::all().filter(|resource| resource.limit(section).is_some()) {
                table.counters.entry((active.id.clone(), resource)).or_default();
            }
        }

        table.policies = policies;
        self.start_generation(&mut table, |key| key.is_client_quota() || unchanged.contains(&key.policy));
    }

    /// Adopts Kafka's client quotas, like [`Self::set_policies`].
    pub(crate) fn set_client_quotas(&self, configs: &Arc<EntityConfigs>) {
        let mut table = self.table.lock();
        let before = std::mem::replace(&mut table.entity_configs, configs.clone());
        if !Arc::ptr_eq(&before, configs) && clients::quotas(&before).ne(clients::quotas(configs)) {
            self.start_generation(&mut table, |key| !key.is_client_quota());
        }
    }

    /// Has open streams look their limits up again after a rename, because policies select topics by name.
    pub(crate) fn set_renamed(&self, renamed: &RenamedTopics) {
        let mut table = self.table.lock();
        if table.renamed != *renamed {
            table.renamed = renamed.clone();
            self.start_generation(&mut table, |_| true);
        }
    }

    /// Makes all meters outdated, wakes the waiting requests, and drops the rate limiters that `is_kept` rejects.
    fn start_generation(&self, table: &mut Table, is_kept: impl Fn(&QuotaKey) -> bool) {
        table.changes += 1;
        table.changed_at = Some(self.clock.now());
        let is_active = !table.policies.is_empty() || clients::quotas(&table.entity_configs).next().is_some();
        self.generation.store(if is_active { table.changes } else { 0 }, Ordering::Release);
        for share in table.rates.values() {
            share.limiter.bucket.lock().wakers().for_each(|waker| waker.notify_one());
        }
        table.rates.retain(|key, _| is_kept(key));
    }

    /// Adds a Kafka client's quota on `resource` to its new meter.
    pub(crate) fn add_client_quota(&self, meter: &mut Meter, client: Option<KafkaClient<'_>>, resource: Resource) {
        let mut table = self.table.lock();
        if let Some((key, limit)) = client.and_then(|client| client.quota(&table.entity_configs, resource)) {
            meter.rates.push(table.rate_limiter(key, limit as f64, self.clock.now()));
        }
    }

    /// The limits on `resources` for a client. Its connection counts against the limits on connections until the meter
    /// is dropped.
    ///
    /// # Errors
    /// `THROTTLED` if a limit on connections is reached.
    pub(crate) fn meter(
        &self,
        scope: Scope<'_>,
        resources: [Resource; 2],
        connection: Option<&Arc<str>>,
    ) -> Result<Meter, Refusal> {
        let mut table = self.table.lock();
        let mut meter = Meter { generation: self.generation(), principal: scope.principal.into(), ..Meter::default() };
        let is_shadow = resources == Resource::PUBLISH && table.is_shadow_target(scope);
        let principal: Arc<str> =
            if is_shadow { format!("{}{SHADOWS_SUFFIX}", scope.principal).into() } else { meter.principal.clone() };

        let matching = table.policies.iter().filter(|active| scope.is_selected_by(&active.policy));
        for active in matching.cloned().collect::<Vec<_>>() {
            let Some(section) = &active.policy.rate_limit else { continue };
            // A policy that names no groups has one limit for all of them.
            let group = scope.group.filter(|_| !active.policy.groups.is_empty());
            let subject: Arc<str> = match (section.key(&active.policy), group) {
                (LimitKey::Topic, None) => scope.topic.into(),
                (_, None) => principal.clone(),
                (LimitKey::Topic, Some(group)) => format!("{}\t{group}", scope.topic).into(),
                (LimitKey::Principal, Some(group)) => format!("{principal}\t{group}").into(),
                (_, Some(group)) => group.into(),
            };
            let key = |resource| QuotaKey { policy: active.id.clone(), resource, subject: subject.clone() };
            if let Some((limit, address)) = section.connections.map(u64::from).zip(connection) {
                meter.slots.push(table.connection_slot(key(Resource::Connections), limit, address)?);
            }

            for resource in resources {
                if let Some(limit) = resource.limit(section) {
                    meter.rates.push(table.rate_limiter(key(resource), limit, self.clock.now()));
                }
            }
        }
        Ok(meter)
    }

    /// Pays the tokens that have accrued to the waiting requests. Returns whether any still wait.
    pub(crate) fn distribute(&self) -> bool {
        let mut has_waiters = false;
        for share in self.table.lock().rates.values() {
            let mut bucket = share.limiter.bucket.lock();
            if bucket.has_waiters() {
                bucket.distribute(self.clock.now()).iter().for_each(|waker| waker.notify_one());
                has_waiters |= bucket.has_waiters();
            }
        }
        has_waiters
    }

    /// Ends a report interval: recomputes this node's shares, and returns its demands for the other nodes.
    pub(crate) fn update_shares(&self) -> Vec<Demand> {
        let mut table = self.table.lock();
        let now = self.clock.now();
        let mut report = Vec::new();
        table.peers.reports.retain(|_, (received, _)| now <= *received + REPORT_TIMEOUT);
        table.update_rates(now, &mut report);
        table.update_connections(&mut report);

        // A report that is too long keeps the limits on connections, and then the highest demands.
        report.sort_by_key(|demand| Reverse((demand.key.resource == Resource::Connections, demand.wanted)));
        report.truncate(REPORT_LIMITS_MAX);
        report
    }

    /// Records another node's report.
    pub(crate) fn record_report(&self, node: NodeId, report: impl IntoIterator<Item = Demand>) {
        let mut table = self.table.lock();
        let mut demands = BTreeMap::new();
        for demand in report.into_iter().take(REPORT_LIMITS_MAX) {
            if let Some(share) = table.rates.get_mut(&demand.key) {
                share.regulator.record_peer(demand.used);
            }
            demands.insert(demand.key.clone(), demand);
        }
        if table.peers.nodes.contains(&node) {
            table.peers.reports.insert(node, (self.clock.now(), demands));
        }
    }

    /// The counters of all limits in force.
    pub(crate) fn counters(&self) -> BTreeMap<(PolicyRef, Resource), Arc<Counters>> {
        self.table.lock().counters.clone()
    }
}

impl Table {
    /// Sets this node's share of each rate limit, adds its demands to `report`, and drops the expired limiters.
    fn update_rates(&mut self, now: Instant, report: &mut Vec<Demand>) {
        for (key, share) in &mut self.rates {
            // `update` replaces the 0 with this node's measured demand.
            let (usage, wanted) = share.update(self.peers.demands(key, 0), self.peers.needs(key), now);
            let is_in_use = wanted > 0 || usage.used > 0.0;
            // A client quota holds on each node by itself.
            if is_in_use && !key.is_client_quota() {
                report.push(Demand { key: key.clone(), wanted, used: usage.used, need: share.regulator.need(usage) });
            }
        }
        self.rates.retain(|_, share| !share.is_expired(now));
    }

    /// Revokes the connections beyond this node's share of each limit, adds its demands to `report`, and drops the
    /// limits without connections.
    fn update_connections(&mut self, report: &mut Vec<Demand>) {
        self.connections.retain(|key, (limit, open)| {
            let wanted = open.count();
            let (demands, own_index) = self.peers.demands(key, wanted);
            let own_share = allocate(*limit, &demands)[own_index];
            open.trim(own_share);

            let is_in_use = wanted > 0;
            if is_in_use {
                report.push(Demand { key: key.clone(), wanted, used: 0.0, need: 0 });
            }
            is_in_use
        });
    }

    /// Whether a policy makes this principal copy records to this topic. Copies have a limit per principal of their own,
    /// or they would slow the real records. The policies decide that, so a client gains nothing by claiming it.
    fn is_shadow_target(&self, scope: Scope<'_>) -> bool {
        self.policies.iter().map(|active| &active.policy).any(|policy| {
            policy.shadow.as_ref().is_some_and(|shadow| shadow.topic == scope.topic)
                && (policy.principals.is_empty() || policy.principals.iter().any(|name| name.matches(scope.principal)))
        })
    }

    fn counters(&mut self, key: &QuotaKey) -> Arc<Counters> {
        self.counters.entry((key.policy.clone(), key.resource)).or_default().clone()
    }

    fn rate_limiter(&mut self, mut key: QuotaKey, limit: f64, now: Instant) -> Arc<RateLimiter> {
        if self.rates.len() >= RATE_LIMITS_MAX && !self.rates.contains_key(&key) {
            key.subject = Arc::default();
        }
        let counters = self.counters(&key);
        let peers = &self.peers;
        let new = |key: &QuotaKey| RateShare::new(key.clone(), limit, counters, peers.demands(key, WHOLE), now);
        self.rates.entry(key).or_insert_with_key(new).limiter.clone()
    }

    fn connection_slot(&mut self, key: QuotaKey, limit: u64, from: &Arc<str>) -> Result<Arc<ConnectionSlot>, Refusal> {
        let elsewhere = self.peers.demands(&key, 0).0.into_iter().fold(0, u64::saturating_add);
        let (_, open) = self.connections.entry(key.clone()).or_insert_with(|| (limit, Connections::default()));
        open.admit(from, limit.saturating_sub(elsewhere)).ok_or_else(|| {
            self.counters(&key).throttled.fetch_add(1, Ordering::Relaxed);
            key.refusal(limit as f64, "all are in use; share a client, or raise the limit")
                .retry_after(CONNECTION_RETRY)
        })
    }
}

//! Settles and leases records for a worker, in the partitions that this node leads.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use busbar_delivery::window::Version;
use busbar_machine::{
    catalog::{Access, FeatureLevel},
    group::{
        PartitionKey,
        queue::{Call, Reply},
    },
};
use busbar_planted::{Bug, planted};
use busbar_proto::{GroupName, Offset, Reason, Refusal, TopicId, TopicName, policy::Scope};
use bytes::Bytes;
use futures::future::join_all;
use tokio::{sync::oneshot, time::Instant};
use twox_hash::XxHash64;

use super::{Shared, calls, clock, committer::Committer, leader::Leader};
use crate::{
    cluster::{LocalNode, local_node::unknown_topic_id},
    env::clock::deadline_after,
    partition::remote::within_download_time,
    queue::{
        Action, Batches, Grant, Handle, LeasedRecord, LocalQueue, Settled, Settlement, Want, WorkerKind,
        settings::{self, Rules, Settings, Start},
    },
    service::{
        RequestContext,
        authorization::Authorizer,
        fetch::pacer::FetchPacer,
        topic_lookup::{TopicKey, TopicLookup},
    },
};

/// A request that asks for more gets this much.
const RECORDS_MAX: usize = 5_000;
const BYTES_MAX: usize = 8 << 20;
const WAIT_MAX: Duration = Duration::from_secs(30);
/// How long a request waits for a claim or a commit.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(5);
/// Even a request that does not wait gets this long for the records that the log has already.
const READ_WAIT: Duration = Duration::from_millis(250);
/// When a record is leased again that its worker could not get alone.
const ISOLATION_RETRY: Duration = Duration::from_millis(100);

#[derive(Clone, Debug)]
pub struct Worker {
    pub group: GroupName,
    /// Empty for a worker that makes only one request.
    pub id: Arc<str>,
    /// The version that it names for canaries, or empty.
    pub version: Arc<str>,
    pub kind: WorkerKind,
}

impl Worker {
    fn number(&self) -> u64 {
        if self.id.is_empty() { rand::random() } else { XxHash64::oneshot(0, self.id.as_bytes()) }
    }
}

/// A worker's request. The settlements apply first, and usually share a commit with the new leases.
#[derive(Clone, Debug)]
pub struct Exchange {
    pub settlements: Vec<(PartitionKey, Vec<Settlement>)>,
    /// The partitions to lease from.
    pub partitions: Vec<PartitionKey>,
    pub records_max: usize,
    /// One record is leased whatever its size.
    pub bytes_max: usize,
    /// How long to wait for a first record.
    pub wait: Duration,
    /// Where the queue starts in a partition without an offset, unless its settings say so.
    pub start: Start,
}

#[derive(Debug, Default)]
pub struct Exchanged {
    /// For each item of [`Exchange::settlements`]. After a retryable error they may have taken effect or not.
    pub settled: Vec<Result<Vec<Settled>, Refusal>>,
    /// The partitions with records or with an error.
    pub leased: Vec<(PartitionKey, Result<Leased, Refusal>)>,
}

/// Records of one partition, whose lease is committed.
#[derive(Debug)]
pub struct Leased {
    pub lease_id: u64,
    /// The lease's whole time, and what is left of it.
    pub lease: Duration,
    pub left: Duration,
    /// `None` if there is no limit.
    pub deliveries_max: Option<u32>,
    /// The record may have crashed a worker.
    pub is_isolated: bool,
    /// In offset order.
    pub records: Vec<LeasedRecord>,
    /// Batches with exactly those records. They may be thinned.
    pub batches: Vec<Bytes>,
}

/// A request in progress.
struct Request<'a> {
    context: &'a RequestContext,
    worker: &'a Worker,
    number: u64,
    queue: Arc<LocalQueue>,
    start: Start,
    lookup: TopicLookup<'a>,
    rules: BTreeMap<TopicId, (TopicName, Arc<Rules>)>,
}

pub struct QueueHandler {
    shared: Arc<Shared>,
}

impl QueueHandler {
    pub(crate) fn new(node: Arc<LocalNode>, authorizer: Arc<Authorizer>) -> Self {
        let committer = Committer::new(node.clone());
        Self { shared: Arc::new(Shared { committer, node, authorizer, local_dead_letters_log: Default::default() }) }
    }

    /// Settles and leases records. The caller limits the requests that wait. If it is cancelled, the settlements may have
    /// taken effect, and its new leases are released.
    ///
    /// # Errors
    /// The worker may not use the group, or the cluster has no queues yet.
    pub async fn exchange(
        &self,
        context: &RequestContext,
        worker: &Worker,
        exchange: Exchange,
    ) -> Result<Exchanged, Refusal> {
        let Shared { node, authorizer, .. } = &*self.shared;
        authorizer.require(context, Access::Group(worker.group.as_str())).await?;
        node.catalog.require_level(FeatureLevel::V7).await?;
        let mut request = Request {
            context,
            worker,
            number: worker.number(),
            queue: node.queues.open(&worker.group),
            start: exchange.start,
            lookup: TopicLookup::new(node, authorizer, context, |topic| Access::Subscribe(topic)),
            rules: BTreeMap::new(),
        };
        let (mut applied, deadline) = (Vec::new(), deadline_after(COMMIT_TIMEOUT));
        for (key, settlements) in &exchange.settlements {
            applied.push(within(deadline, self.settle(&mut request, *key, settlements)).await);
        }
        let confirm = |applied: Result<(Arc<Handle>, Vec<Settled>, Version), Refusal>| async move {
            let (handle, results, version) = applied?;
            if !planted(Bug::ConfirmBeforeCommit) {
                within(deadline_after(COMMIT_TIMEOUT), handle.committed(version)).await?;
            }
            Ok(results)
        };
        let (leased, settled) =
            tokio::join!(self.lease(&mut request, &exchange), join_all(applied.into_iter().map(confirm)));
        Ok(Exchanged { settled, leased })
    }

    /// Ends the leases of a Kafka worker on this node. `has_stopped` says that it has closed its session itself.
    pub fn end_session(&self, worker: &Worker, has_stopped: bool) {
        if let Some(queue) = self.shared.node.queues.get(&worker.group) {
            queue.state.lock().end_session(worker.number(), has_stopped, &clock(&self.shared.node));
        }
    }

    /// The time of a new lease in a topic.
    pub fn lease_time(&self, context: &RequestContext, worker: &Worker, topic: Option<TopicId>) -> Duration {
        let name = self.shared.node.catalog.read(|catalog| Some(catalog.topics().by_id(topic?)?.name.clone()));
        self.rules(context, worker, name.as_ref().map_or("", TopicName::as_str)).lease
    }

    fn rules(&self, context: &RequestContext, worker: &Worker, topic: &str) -> Rules {
        let scope = Scope::new(topic, context.caller.principal(), Some(worker.group.as_str()));
        self.shared.node.catalog.read(|catalog| {
            Settings::of(catalog.entity_configs(), &worker.group).rules(catalog.policies().active(), scope, worker.kind)
        })
    }

    /// Authorizes a partition, and starts its task unless that is running.
    async fn open(&self, request: &mut Request<'_>, key: PartitionKey) -> Result<(Arc<Handle>, Arc<Rules>), Refusal> {
        let node = &self.shared.node;
        let topic = request.lookup.find(&TopicKey::Id(key.topic)).await?;
        let replica = topic.leader(i32::try_from(key.partition.get()).unwrap_or(-1))?;
        if !request.rules.contains_key(&key.topic) {
            let name = node.catalog.read(|catalog| Some(catalog.topics().by_id(key.topic)?.name.clone()));
            let name = name.ok_or_else(|| unknown_topic_id(key.topic))?;
            let rules = Arc::new(self.rules(request.context, request.worker, name.as_str()));
            request.rules.insert(key.topic, (name, rules));
        }
        let ((topic, rules), now) = (request.rules[&key.topic].clone(), deadline_after(Duration::ZERO));
        let mut state = request.queue.state.lock();
        if let Some(slot) = state.get(key) {
            slot.used_until = slot.used_until.max(now);
            return Ok((slot.handle.clone(), rules));
        }
        let (_permit, term) = (node.queues.admit()?, replica.group().leadership().term);
        let handle = Handle::new(key, Batches::new(replica, node.queues.cache_budget.clone()));
        state.add(handle.clone(), now);
        drop(state);
        let leader = Leader {
            shared: self.shared.clone(),
            queue: request.queue.clone(),
            handle: handle.clone(),
            topic,
            term,
            _permit,
        };
        node.tasks.spawn("lead a queue's partition", leader.run(request.start, rules.clone()));
        Ok((handle, rules))
    }

    async fn settle(
        &self,
        request: &mut Request<'_>,
        key: PartitionKey,
        settlements: &[Settlement],
    ) -> Result<(Arc<Handle>, Vec<Settled>, Version), Refusal> {
        let node = &self.shared.node;
        let may_extend = || {
            node.catalog.read(|all| Settings::of(all.entity_configs(), &request.worker.group).flag(settings::RENEWAL))
        };
        if settlements.iter().any(|settlement| matches!(settlement.action, Action::Extend { .. })) && !may_extend() {
            let message = format!("leases can't be extended in this queue: {} is false", settings::RENEWAL);
            return Err(Refusal::new(Reason::FailedPrecondition, message));
        }
        loop {
            let (handle, rules) = self.open(request, key).await?;
            handle.committed(Version::default()).await?;
            let (mut state, worker) = (request.queue.state.lock(), (request.number, request.worker.kind));
            if state.slot(&handle).is_some()
                && let Some((results, version)) = state.settle(key, settlements, worker, Some(&rules), &clock(node))
            {
                return Ok((handle, results, version));
            }
        }
    }

    async fn lease(
        &self,
        request: &mut Request<'_>,
        exchange: &Exchange,
    ) -> Vec<(PartitionKey, Result<Leased, Refusal>)> {
        let (mut results, wait) = (Vec::new(), exchange.wait.min(WAIT_MAX));
        let (deadline, last_deadline) = (deadline_after(wait), deadline_after(wait.max(READ_WAIT)));
        while exchange.records_max > 0 && !exchange.partitions.is_empty() {
            let (want, mut pacers) = self.prepare(request, exchange, &mut results).await;
            let is_behind =
                |key: &PartitionKey| request.queue.state.lock().get(*key).is_some_and(|slot| slot.is_behind);
            let until = match results.is_empty() {
                true if want.partitions.keys().any(is_behind) => last_deadline,
                true => deadline,
                false => deadline_after(Duration::ZERO),
            };
            let mut unsent = Unsent::new(&self.shared.node, &request.queue, &want, until);
            unsent.wait(until).await;
            let delivered = join_all(unsent.grants.iter().map(|grant| self.deliver(request, &want, grant))).await;
            for (key, leased) in unsent.grants.iter().map(|grant| grant.handle.key).zip(delivered) {
                if let (Ok(Some(leased)), Some(pacer)) = (&leased, pacers.get_mut(&key.topic)) {
                    let (records, bytes) = (leased.records.len(), leased.batches.iter().map(Bytes::len).sum());
                    pacer.pay(records, bytes).await;
                    self.shared.node.metrics.topic(key.topic).read.add(records as u64, bytes);
                }
                results.extend(leased.transpose().map(|leased| (key, leased)));
            }
            let now = deadline_after(Duration::ZERO);
            for (key, leased) in results.iter_mut().filter_map(|(key, leased)| Some((*key, leased.as_mut().ok()?))) {
                let sent = unsent.grants.extract_if(.., |grant| grant.handle.key == key).next();
                leased.left = sent.map_or(Duration::ZERO, |grant| grant.until.saturating_duration_since(now));
            }
            if !results.is_empty() || now >= until {
                break;
            }
        }
        results
    }

    /// Opens the partitions, and limits the request to what the rate limits allow. Failures go to `results`.
    async fn prepare(
        &self,
        request: &mut Request<'_>,
        exchange: &Exchange,
        results: &mut Vec<(PartitionKey, Result<Leased, Refusal>)>,
    ) -> (Want, BTreeMap<TopicId, FetchPacer>) {
        let Worker { version, kind, .. } = request.worker;
        let mut want = Want {
            worker: request.number,
            kind: *kind,
            lease_id: if *kind == WorkerKind::Kafka { request.number } else { rand::random() },
            version: version.clone(),
            partitions: BTreeMap::new(),
            records_max: exchange.records_max.min(RECORDS_MAX),
            bytes_max: exchange.bytes_max.min(BYTES_MAX),
        };
        let (mut opened, mut pacers, deadline) = (Vec::new(), BTreeMap::new(), deadline_after(COMMIT_TIMEOUT));
        for key in &exchange.partitions {
            opened.push(self.open(request, *key).await);
        }
        for (&key, opened) in exchange.partitions.iter().zip(opened) {
            let ready = async {
                let (handle, rules) = opened?;
                within(deadline, handle.committed(Version::default())).await?;
                if let std::collections::btree_map::Entry::Vacant(vacant) = pacers.entry(key.topic) {
                    let pacer = FetchPacer::new(self.shared.node.clone(), request.context, &handle.batches.replica)?;
                    (want.records_max, want.bytes_max) =
                        pacer.within(rules.lease / 10, want.records_max, want.bytes_max);
                    vacant.insert(pacer);
                }
                Ok(rules)
            };
            match ready.await {
                Ok(rules) => drop(want.partitions.insert(key, rules)),
                Err(refusal) => results.push((key, Err(refusal))),
            }
        }
        (want, pacers)
    }

    /// Waits for a lease's commit, and reads its records. `None` if there are none to send after all.
    async fn deliver(&self, request: &Request<'_>, want: &Want, grant: &Grant) -> Result<Option<Leased>, Refusal> {
        let (node, group, handle) = (&self.shared.node, &request.worker.group, &grant.handle);
        let rules = &want.partitions[&handle.key];
        if let Some(token) = grant.isolation {
            let duration_ms = u64::try_from(rules.lease.as_millis()).unwrap_or(u64::MAX);
            let call =
                Call::Isolate { group: group.clone(), worker: want.worker, node: node.id().get(), token, duration_ms };
            if calls::to_shard(node, group, call).await? != Reply::Isolated(true) {
                return Ok(None);
            }
        }
        let offsets: Vec<Offset> = grant.records.iter().map(|record| record.offset).collect();
        let committed = within(deadline_after(COMMIT_TIMEOUT), handle.committed(grant.version));
        let is_remote = offsets.first().is_some_and(|first| handle.batches.replica.is_remote(*first));
        let loaded = async {
            let load = handle.batches.load(&offsets);
            if is_remote { within_download_time(load).await } else { load.await }
        };
        let (loaded, ()) = tokio::try_join!(loaded, committed)?;
        let mut records = grant.records.clone();
        if !loaded.missing.is_empty() {
            request.queue.state.lock().remove_missing(handle.key, &loaded.missing, &clock(node));
            records.retain(|record| loaded.missing.binary_search(&record.offset).is_err());
        }
        // The wait may have been long.
        self.shared.authorizer.authorize(request.context, Access::Group(group.as_str()))?;
        self.shared
            .authorizer
            .authorize(request.context, Access::Subscribe(request.rules[&handle.key.topic].0.as_str()))?;
        Ok((!records.is_empty()).then(|| Leased {
            lease_id: want.lease_id,
            lease: rules.lease,
            left: Duration::ZERO,
            deliveries_max: Some(rules.deliveries_max).filter(|max| *max < u32::MAX),
            is_isolated: grant.isolation.is_some(),
            records,
            batches: loaded.batches,
        }))
    }
}

/// Fails with an error that a worker retries, if the wait is too long or the claim has ended.
async fn within<T>(deadline: Instant, wait: impl Future<Output = Result<T, Refusal>>) -> Result<T, Refusal> {
    let message = match tokio::time::timeout_at(deadline, wait).await {
        Ok(Err(refusal)) if refusal.reason == Reason::StaleClaim => format!("{}: try again", refusal.message),
        Ok(done) => return done,
        Err(_) => "the queue's coordinator has not responded in time".to_owned(),
    };
    Err(Refusal::new(Reason::OutcomeUnknown, message).retry_after(calls::RETRY_DELAY))
}

/// A request for records, and its leases until they are in a response. Those that are left are released on drop.
struct Unsent<'a> {
    node: &'a LocalNode,
    queue: &'a LocalQueue,
    lease_id: u64,
    receiver: Option<oneshot::Receiver<Vec<Grant>>>,
    grants: Vec<Grant>,
}

impl<'a> Unsent<'a> {
    fn new(node: &'a LocalNode, queue: &'a LocalQueue, want: &Want, until: Instant) -> Self {
        let receiver = Some(queue.state.lock().request(want.clone(), until, &clock(node)));
        Self { node, queue, lease_id: want.lease_id, receiver, grants: Vec::new() }
    }

    async fn wait(&mut self, until: Instant) {
        let Some(receiver) = &mut self.receiver else { return };
        self.grants = match tokio::time::timeout_at(until, &mut *receiver).await {
            Ok(grants) => grants.unwrap_or_default(),
            Err(_) => self.queue.state.lock().cancel(receiver),
        };
        self.receiver = None;
    }
}

impl Drop for Unsent<'_> {
    fn drop(&mut self) {
        if self.receiver.is_none() && self.grants.is_empty() {
            return;
        }
        let mut state = self.queue.state.lock();
        self.grants.extend(self.receiver.as_mut().map(|receiver| state.cancel(receiver)).unwrap_or_default());
        for grant in &self.grants {
            let after = if grant.isolation.is_some() { ISOLATION_RETRY } else { Duration::ZERO };
            let release = |record: &LeasedRecord| Settlement {
                offsets: record.offset..record.offset.advance(1),
                lease_id: Some(self.lease_id),
                action: Action::Release { after, reason: None },
            };
            let releases: Vec<_> = grant.records.iter().map(release).collect();
            if state.slot(&grant.handle).is_some() {
                state.settle(grant.handle.key, &releases, (0, WorkerKind::Native), None, &clock(self.node));
            }
        }
    }
}

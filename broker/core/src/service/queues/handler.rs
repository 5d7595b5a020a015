//! Settles and leases records for a worker, in the partitions that this node leads.
//!
//! A grant is a lease that is not sent yet. Leases and settlements count only once they are committed to the queue's
//! coordinator. A partition's leader first needs a claim from the coordinator.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use busbar_machine::{
    catalog::Access,
    group::{
        PartitionKey,
        queue::{Call, Reply},
    },
};
use busbar_planted::{Bug, planted};
use busbar_proto::{GroupName, Offset, Reason, Refusal, TopicId, TopicName};
use bytes::Bytes;
use futures::future::join_all;
use tokio::{sync::watch, time::Instant};

use super::{
    Shared, calls, clock,
    committer::Committer,
    leader::{self, Leader, Opener},
    policies, timers, turns,
    unsent::Unsent,
};
use crate::{
    cluster::{LocalNode, local_node::unknown_topic_id, shards::RETRY_DELAY},
    env::clock::deadline_after,
    groups::{
        bans::{self, Subject},
        queue_canary::worker_number,
    },
    partition::remote::within_download_time,
    queue::{
        Action, Grant, Handle, LeasedRecord, Lessee, LocalQueue, RuleSources, Settled, Settlement, Version, Want,
        WorkerKind, identify_holder,
        settings::{self, Rules, Settings, Start},
    },
    service::{
        RequestContext,
        authorization::Authorizer,
        diagnostics::{Activity, ClientDirectory, Registration, Role},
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
/// The request of an evicted worker returns empty after this long, so that the worker soon notices the end of its ban.
const BAN_WAIT: Duration = Duration::from_secs(1);
/// A lease that has lost more than this fraction of its time before it is sent starts anew.
const LEASE_LOSS_DIVISOR: u32 = 10;

#[derive(Clone, Debug)]
pub struct Worker {
    pub group: GroupName,
    /// Empty for a worker that makes only one request.
    pub id: Arc<str>,
    /// The version that the worker names for canaries, or empty.
    pub version: Arc<str>,
    pub kind: WorkerKind,
}

impl Worker {
    fn activity<'a>(&'a self, topic: &'a TopicName) -> Activity<'a> {
        Activity {
            role: Role::Worker,
            topic: topic.as_str(),
            group: self.group.as_str(),
            member: &self.id,
            version: &self.version,
        }
    }

    fn number(&self) -> u64 {
        if self.id.is_empty() { rand::random() } else { worker_number(&self.id) }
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
    /// The result for each item of [`Exchange::settlements`]. After a retryable error, the settlements may have taken
    /// effect or not.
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
    /// The topic's count of erasures, none of which hides these records.
    pub erasure_count: u64,
    /// In offset order.
    pub records: Vec<LeasedRecord>,
    /// Batches with exactly the leased records. Other records may have been removed from a batch.
    pub batches: Vec<Bytes>,
}

/// A grant's records and the end of their lease, or `None` if there are no records to send after all.
type Delivery = Result<Option<(Leased, Instant)>, Refusal>;

/// A request in progress.
struct Request<'a> {
    context: &'a RequestContext,
    worker: &'a Worker,
    number: u64,
    queue: Arc<LocalQueue>,
    start: Start,
    lookup: TopicLookup<'a>,
    rules: BTreeMap<TopicId, (TopicName, Arc<Rules>)>,
    /// Tells when `rules` and the rate limits must be read again.
    rule_sources: watch::Receiver<RuleSources>,
    /// Lists the worker among the node's clients. `None` if the request only settles, because such a request may lack
    /// the worker's id and version.
    registrations: Option<BTreeMap<TopicId, Registration>>,
}

pub struct QueueHandler {
    shared: Arc<Shared>,
    clients: Arc<ClientDirectory>,
}

impl QueueHandler {
    pub(crate) fn new(node: Arc<LocalNode>, authorizer: Arc<Authorizer>, clients: Arc<ClientDirectory>) -> Self {
        let shared = Arc::new(Shared {
            committer: Committer::new(node.clone()),
            node,
            authorizer,
            local_letters_log: Default::default(),
            redirected_letters_log: Default::default(),
            dropped_log: Default::default(),
            bucket_log: Default::default(),
            timer_log: Default::default(),
            due_log: Default::default(),
            outage_log: Default::default(),
        });
        shared.node.tasks.spawn("resume queues", leader::resume_partitions(shared.clone()));
        shared.node.tasks.spawn("follow the policies of queues", policies::follow(shared.node.clone()));
        Self { shared, clients }
    }

    /// Settles and leases records. The caller limits the requests that wait. If the call is cancelled, the settlements
    /// may have taken effect, and the new leases are released.
    ///
    /// # Errors
    /// The worker may not use the group.
    pub async fn exchange(
        &self,
        context: &RequestContext,
        worker: &Worker,
        exchange: Exchange,
    ) -> Result<Exchanged, Refusal> {
        let Shared { node, authorizer, .. } = &*self.shared;
        authorizer.require(context, Access::Group(worker.group.as_str())).await?;

        let mut request = Request {
            context,
            worker,
            number: worker.number(),
            queue: node.queues.open(&worker.group),
            start: exchange.start,
            lookup: TopicLookup::new(node, authorizer, context, |topic| Access::Subscribe(topic)),
            rules: BTreeMap::new(),
            rule_sources: node.queues.watch_rule_sources(),
            registrations: (!exchange.partitions.is_empty()).then(BTreeMap::new),
        };
        if !worker.id.is_empty() && !worker.version.is_empty() {
            request.queue.state.lock().workers.presence.introduce(request.number, &worker.version, clock(node).now);
        }

        let mut applied = Vec::new();
        let deadline = deadline_after(COMMIT_TIMEOUT);
        for (key, settlements) in &exchange.settlements {
            applied.push(within(deadline, self.settle(&mut request, *key, settlements)).await);
        }

        let confirm = |applied: Result<(Arc<Handle>, Vec<Settled>, Version), Refusal>| async move {
            let (handle, results, version) = applied?;
            // The planted bug is deliberate, for the simulator's self-test.
            if !planted(Bug::ConfirmBeforeCommit) {
                within(deadline_after(COMMIT_TIMEOUT), handle.committed(version)).await?;
            }
            Ok(results)
        };
        let (leased, settled) =
            tokio::join!(self.lease(&mut request, &exchange), join_all(applied.into_iter().map(confirm)));
        Ok(Exchanged { settled, leased })
    }

    /// The log start and the count of erasures of each partition; zero unless this node leads the partition and the
    /// caller may read it.
    pub async fn log_starts(&self, context: &RequestContext, partitions: &[PartitionKey]) -> Vec<(Offset, u64)> {
        let Shared { node, authorizer, .. } = &*self.shared;
        let mut lookup = TopicLookup::new(node, authorizer, context, |topic| Access::Subscribe(topic));
        let mut log_starts = Vec::new();
        for key in partitions {
            let topic = lookup.find(&TopicKey::Id(key.topic)).await;
            let replica = topic.and_then(|topic| topic.leader(i32::try_from(key.partition.get()).unwrap_or(-1)));
            log_starts.push(replica.map_or((Offset::ZERO, 0), |it| (it.bounds().0, it.set().erasure_count())));
        }
        log_starts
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
        let rules = self.shared.rules(&worker.group, topic, context.caller.principal(), worker.kind);
        Rules { roles: context.caller.roles().into(), ..rules }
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
            if let Some(registrations) = &mut request.registrations {
                let registration = self.clients.register(request.context, request.worker.activity(&name));
                registrations.insert(key.topic, registration);
            }
            request.rules.insert(key.topic, (name, rules));
        }

        let (topic, rules) = request.rules[&key.topic].clone();
        let opener = Opener { start: Some(request.start), rules: rules.clone() };
        let handle = Leader::open(&self.shared, &request.queue, replica, key, topic, opener)?;
        Ok((handle, rules))
    }

    /// Applies settlements in memory, and returns the version whose commit makes them durable. Starts again if the
    /// partition's task has ended meanwhile.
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
            // The lowest version counts as committed once the partition has its claim.
            handle.committed(Version::default()).await?;

            let worker = (request.number, request.worker.kind);
            let mut state = request.queue.state.lock();
            if let Some(partition) = state.partition(&handle) {
                let version = request.worker.version.clone();
                let lessee = Lessee { worker: request.number, version, rules: rules.clone(), since: clock(node).now };
                // This leader learns only from settlements which worker holds a lease of an earlier leader. Without
                // that, a hanging canary (a new version of the workers on trial) could extend the lease for ever.
                identify_holder(partition, settlements, &lessee);
            }
            if state.slot(&handle).is_some()
                && let Some((results, version)) = state.settle(key, settlements, worker, Some(&rules), &clock(node))
            {
                return Ok((handle, results, version));
            }
        }
    }

    /// Waits for grants, and returns their records once they are committed. Tries again until there is a result or the
    /// wait is over. A grant that can't be delivered stays in `unsent`, which releases it when dropped.
    async fn lease(
        &self,
        request: &mut Request<'_>,
        exchange: &Exchange,
    ) -> Vec<(PartitionKey, Result<Leased, Refusal>)> {
        let Shared { node, authorizer, .. } = &*self.shared;
        let wait = exchange.wait.min(WAIT_MAX);
        let deadline = deadline_after(wait);
        let read_deadline = deadline_after(wait.max(READ_WAIT));
        let mut results = Vec::new();
        if exchange.records_max == 0 || exchange.partitions.is_empty() {
            self.note_presence(request, exchange).await;
            return results;
        }

        let queue = request.queue.clone();
        loop {
            if self.is_evicted(request.worker) {
                tokio::time::sleep_until(deadline.min(deadline_after(BAN_WAIT))).await;
                break;
            }

            let want = self.prepare(request, exchange, &mut results).await;
            let has_errors = !results.is_empty();
            let has_pending_records = |key: &PartitionKey| {
                let now = clock(node).now;
                let is_metered = want.metered.contains(&key.topic);
                queue.state.lock().get(*key).is_some_and(|slot| {
                    let partition = slot.partition.as_ref();
                    slot.is_behind
                        || partition.is_some_and(|it| it.backlog.has_unchecked_timers())
                        || (is_metered && partition.is_some_and(|it| it.has_records(now)))
                })
            };
            // An error is returned at once. Records that exist but are unread or rate-limited get at least `READ_WAIT`.
            let until = if has_errors {
                clock(node).now
            } else if want.partitions.keys().any(has_pending_records) {
                read_deadline
            } else {
                deadline
            };

            let mut unsent = Unsent::new(node, &queue, &want);
            if self.wait_for_grants(request, &mut unsent, until).await.is_err() {
                // An error would hide the results of the settlements. The worker's next request gets the refusal.
                break;
            }

            let deliveries = unsent.grants.iter().map(|grant| self.deliver(request, &want, &unsent, grant));
            let mut delivered = join_all(deliveries).await;
            let has_withheld = confirm_timers(node, &queue, &unsent.grants, &mut delivered).await;
            // The credentials may have ended during the commit or the read. Dropping `unsent` releases the leases.
            if authorizer.admit(request.context).await.is_err() {
                break;
            }

            let now = clock(node).now;
            let has_withheld = withhold_erased(&unsent.grants, &mut delivered) || has_withheld;
            move_to_results(&mut unsent, delivered, now, &mut results);
            // Jobs may wait behind a cancelled timer or an erased job, so even a request without a wait tries again.
            let until = if has_withheld { read_deadline } else { until };
            if !results.is_empty() || now >= until {
                break;
            }

            // The rules may have changed, so the next `prepare` must read them again.
            request.rules.clear();
        }
        results
    }

    /// A native worker that is busy with more urgent topics names its other partitions without asking for records.
    async fn note_presence(&self, request: &mut Request<'_>, exchange: &Exchange) {
        let worker = request.worker;
        if !exchange.settlements.is_empty() || worker.kind != WorkerKind::Native || self.is_evicted(worker) {
            return;
        }

        for key in &exchange.partitions {
            // The worker learns of a refusal when it asks for records.
            if self.open(request, *key).await.is_ok() {
                let now = clock(&self.shared.node).now;
                request.queue.state.lock().workers.presence.note(key.topic, request.number, &worker.version, now);
            }
        }
    }

    fn is_evicted(&self, worker: &Worker) -> bool {
        let node = &self.shared.node;
        let process = Subject::Process(worker.id.to_string());
        let now_ms = node.clock.unix_ms();
        node.catalog.read(|catalog| bans::find(catalog.entity_configs(), &worker.group, &process, now_ms)).is_some()
    }

    /// Waits until `unsent` has grants, the time is up, or the rules change. Fails if the worker loses its rights.
    async fn wait_for_grants(
        &self,
        request: &mut Request<'_>,
        unsent: &mut Unsent<'_>,
        until: Instant,
    ) -> Result<(), Refusal> {
        let Shared { node, authorizer, .. } = &*self.shared;
        let revoked = async {
            let topics = request.rules.values().map(|(topic, _)| Access::Subscribe(topic.as_str()));
            let accesses: Vec<_> = topics.chain([Access::Group(request.worker.group.as_str())]).collect();
            authorizer.reader_revoked(request.context, &accesses).await
        };

        let have_rules_changed = tokio::select! {
            biased;
            () = unsent.wait(request.context, until) => false,
            refusal = revoked => return Err(refusal),
            _ = request.rule_sources.changed() => true,
        };
        if have_rules_changed {
            // Ends the wait, and keeps what was leased just before the change.
            unsent.wait(request.context, clock(node).now).await;
        }
        Ok(())
    }

    /// Opens the partitions, and limits the request to what the rate limits allow. Failures go to `results`.
    ///
    /// The wait for the default version is a wait for the partition's claim. All partitions are opened before the first
    /// wait, so that their claims are requested side by side. Rate limits apply once for each topic, and cut the
    /// request to what they allow in a tenth of the lease, or in a second if that is shorter.
    async fn prepare(
        &self,
        request: &mut Request<'_>,
        exchange: &Exchange,
        results: &mut Vec<(PartitionKey, Result<Leased, Refusal>)>,
    ) -> Want {
        let Worker { version, kind, .. } = request.worker;
        let mut want = Want {
            worker: request.number,
            kind: *kind,
            // Kafka's acknowledgements name no lease, so the worker's number is the id of all its leases.
            lease_id: if *kind == WorkerKind::Kafka { request.number } else { rand::random() },
            version: version.clone(),
            partitions: BTreeMap::new(),
            metered: BTreeSet::new(),
            records_max: exchange.records_max.min(RECORDS_MAX),
            bytes_max: exchange.bytes_max.min(BYTES_MAX),
        };

        let deadline = deadline_after(COMMIT_TIMEOUT);
        let mut opened = Vec::new();
        for key in &exchange.partitions {
            opened.push(self.open(request, *key).await);
        }

        let mut topics = BTreeSet::new();
        for (&key, opened) in exchange.partitions.iter().zip(opened) {
            let ready = async {
                let (handle, rules) = opened?;
                within(deadline, handle.committed(Version::default())).await?;
                if !topics.contains(&key.topic) {
                    let group = Some(request.queue.name.as_str());
                    let pacer =
                        FetchPacer::new(self.shared.node.clone(), request.context, &handle.batches.replica, group)?;
                    (want.records_max, want.bytes_max) =
                        pacer.within(rules.lease / 10, want.records_max, want.bytes_max);
                    want.metered.extend(pacer.has_rates().then_some(key.topic));
                    topics.insert(key.topic);
                }
                want.partitions.insert(key, rules);
                Ok(())
            };
            if let Err(refusal) = ready.await {
                results.push((key, Err(refusal)));
            }
        }
        want
    }

    /// Waits for a lease's commit, and reads its records.
    async fn deliver(&self, request: &Request<'_>, want: &Want, unsent: &Unsent<'_>, grant: &Grant) -> Delivery {
        let Shared { node, authorizer, .. } = &*self.shared;
        let group = &request.worker.group;
        let handle = &grant.handle;
        let rules = &want.partitions[&handle.key];

        // A record that may have crashed a worker is delivered alone, which the coordinator must allow first.
        if let Some(token) = grant.leases.isolation {
            let duration_ms = u64::try_from(rules.lease.as_millis()).unwrap_or(u64::MAX);
            let call =
                Call::Isolate { group: group.clone(), worker: want.worker, node: node.id().get(), token, duration_ms };
            if calls::to_shard(node, group, call).await? != Reply::Isolated(true) {
                return Ok(None);
            }
        }

        let (records, batches) = self.load(&request.queue, grant).await?;
        if records.is_empty() || !turns::take(node, &request.queue, handle).await? {
            return Ok(None);
        }

        let now = clock(node).now;
        let mut ends_at = grant.until;
        // A read from the bucket, or an election of the shard, must not shorten the worker's time.
        let has_lost_much_time = ends_at + rules.lease / LEASE_LOSS_DIVISOR < now + rules.lease;
        if has_lost_much_time
            && let Some(version) = unsent.renew(grant, records.iter().map(|record| record.offset), rules.lease)
        {
            within(deadline_after(COMMIT_TIMEOUT), handle.committed(version)).await?;
            ends_at = now + rules.lease;
        }

        // The worker may have lost its rights during the wait.
        authorizer.authorize(request.context, Access::Group(group.as_str()))?;
        authorizer.authorize(request.context, Access::Subscribe(request.rules[&handle.key.topic].0.as_str()))?;

        let bytes = batches.iter().map(Bytes::len).sum();
        if want.metered.contains(&handle.key.topic) {
            unsent.pay_bytes(request.context, grant, bytes);
        }
        let meter = node.metrics.reader(handle.key.topic, request.context.caller.principal());
        meter.add_read(records.len() as u64, bytes, false);

        let leased = Leased {
            erasure_count: grant.handle.batches.replica.set().erasure_count(),
            lease_id: want.lease_id,
            lease: rules.lease,
            left: Duration::ZERO,
            deliveries_max: Some(rules.deliveries_max).filter(|max| *max < u32::MAX),
            is_isolated: grant.leases.isolation.is_some(),
            records,
            batches,
        };
        Ok(Some((leased, ends_at)))
    }

    /// The records of a grant that the log still has, and their batches, once the grant is committed.
    async fn load(&self, queue: &LocalQueue, grant: &Grant) -> Result<(Vec<LeasedRecord>, Vec<Bytes>), Refusal> {
        let handle = &grant.handle;
        let mut records = grant.leases.records.clone();
        let offsets: Vec<Offset> = records.iter().map(|record| record.offset).collect();
        let committed = within(deadline_after(COMMIT_TIMEOUT), handle.committed(grant.version));
        let is_remote = offsets.first().is_some_and(|first| handle.batches.replica.is_remote(*first));
        let loaded = async {
            let load = handle.batches.load(&offsets);
            if !is_remote {
                return load.await;
            }

            let loaded = within_download_time(load).await;
            if loaded.as_ref().is_err_and(|refusal| refusal.reason == Reason::Overloaded) {
                // The bucket does not respond. Suspend the jobs that need it, so that workers get local records.
                let local_start = handle.batches.replica.remote_only().end;
                if let Some(partition) = queue.state.lock().partition(handle) {
                    partition.backlog.suspend_remote_jobs(local_start, &offsets);
                }
                handle.wake.notify_one();
            }
            loaded
        };
        let (loaded, ()) = tokio::try_join!(loaded, committed)?;

        if !loaded.missing.is_empty() {
            let mut state = queue.state.lock();
            if state.slot(handle).is_some() {
                state.remove_missing(handle.key, &loaded.missing, &clock(&self.shared.node));
            }
            records.retain(|record| loaded.missing.binary_search(&record.offset).is_err());
        }
        Ok((records, loaded.batches))
    }
}

/// Removes the timers that were cancelled meanwhile from the delivery of each grant. Returns whether a whole delivery is
/// withheld. This comes after all other waits of a response, which would outdate the checks.
async fn confirm_timers(node: &LocalNode, queue: &LocalQueue, grants: &[Grant], deliveries: &mut [Delivery]) -> bool {
    let mut confirmations = Vec::new();
    for (grant, delivery) in grants.iter().zip(deliveries) {
        if let Ok(sent) = delivery
            && !grant.leases.timers.is_empty()
            && let Some((leased, ends_at)) = sent.take()
        {
            confirmations.push(async move {
                *sent = timers::confirm(node, queue, grant, leased).await.map(|leased| (leased, ends_at));
                sent.is_none()
            });
        }
    }
    join_all(confirmations).await.contains(&true)
}

/// Withholds each delivery whose partition has got an erasure since the records were read. Returns whether any is.
fn withhold_erased(grants: &[Grant], deliveries: &mut [Delivery]) -> bool {
    let mut has_withheld = false;
    for (grant, delivery) in grants.iter().zip(deliveries) {
        if let Ok(sent) = delivery
            && grant.erasure_version != grant.handle.batches.erasure_version()
        {
            *sent = None;
            has_withheld = true;
        }
    }
    has_withheld
}

/// Adds the delivery of each grant in `unsent` to `results`. The grants whose records are not sent stay in `unsent`.
fn move_to_results(
    unsent: &mut Unsent<'_>,
    deliveries: Vec<Delivery>,
    now: Instant,
    results: &mut Vec<(PartitionKey, Result<Leased, Refusal>)>,
) {
    for (grant, delivery) in std::mem::take(&mut unsent.grants).into_iter().zip(deliveries) {
        let key = grant.handle.key;
        match delivery {
            Ok(Some((leased, ends_at))) => {
                results.push((key, Ok(Leased { left: ends_at.saturating_duration_since(now), ..leased })));
            }
            Ok(None) => unsent.grants.push(grant),
            Err(refusal) => {
                results.push((key, Err(refusal)));
                unsent.grants.push(grant);
            }
        }
    }
}

/// Fails with an error that a worker retries, if the wait is too long or the claim has ended.
async fn within<T>(deadline: Instant, wait: impl Future<Output = Result<T, Refusal>>) -> Result<T, Refusal> {
    let message = match tokio::time::timeout_at(deadline, wait).await {
        Ok(Err(refusal)) if refusal.reason == Reason::StaleClaim => format!("{}: try again", refusal.message),
        Ok(done) => return done,
        Err(_) => "the queue's coordinator has not responded in time".to_owned(),
    };
    Err(Refusal::new(Reason::OutcomeUnknown, message).retry_after(RETRY_DELAY))
}

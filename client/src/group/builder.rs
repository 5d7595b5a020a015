//! The builder of a group consumer.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use busbar_delivery::{
    outage,
    state::WAIT_MAX,
    window::{self, BackoffPolicy, LEASE_MIN, Policy},
};
use busbar_proto::{GroupName, TopicSelection, limits, policy::Canary};
use futures::future::BoxFuture;

use super::{
    assignment_event::AssignmentEvent,
    callback::Callback,
    consumer::GroupConsumer,
    control::{Controls, DeliveryEvent, GroupBreaker},
    dead_letter::{DeadLetterPolicy, DlqProducers, Expired, task::DlqTask},
    hook::{Hook, PartitionClaim},
    member::{Member, Options, committer::Committer, matches, session::Session, start_offsets},
    partition::{
        RevokeTimeouts,
        dedup::{Dedup, IDS_MAX},
    },
    queue_worker,
    removed::RemovedRecords,
    reports::{canary::Reporter, failures, inspector::Inspector},
    rules::Rules,
    worker::{WorkerBuilder, handler::HandlerError},
};
use crate::{
    cluster::{
        Cluster, connect,
        watch::{TopicSet, TopicWatch},
    },
    consumer::{ConsumedRecord, ReadFrom, StartAt, selection::Selection},
    error::ClientError,
    runtime::{env::FAR, task::Kind},
};

pub(super) const RECORDS_MAX: usize = 10_000;
const COMMIT_INTERVAL_MIN: Duration = Duration::from_millis(1);

/// Configures and creates a [`GroupConsumer`]. While a policy of the cluster sets the lease, the deliveries, the
/// backoff or the breaker for a topic, its values replace those given here; see [`GroupConsumer::settings`].
///
/// ```no_run
/// # async fn example(client: busbar_client::Client) -> Result<(), Box<dyn std::error::Error>> {
/// use std::time::Duration;
///
/// let builder = client.group("billing").topics(["orders"]).member_name("billing-1");
/// let consumer = builder.lease(Duration::from_secs(10)).max_deliveries(3).build().await?;
/// # Ok(()) }
/// ```
#[derive(Clone, Debug)]
#[must_use = "a builder does nothing until build() is called"]
pub struct GroupBuilder<const IS_QUEUE: bool = false> {
    pub(super) cluster: Arc<Cluster>,
    pub(super) options: Options,
    dead_letter: DeadLetterPolicy,
    filter: Option<String>,
    /// The options that were set, and that a worker of a queue can't have.
    for_groups: Vec<&'static str>,
}

/// The builder of a queue's worker; see [`GroupBuilder::queue`]. Where one variable must hold either kind of builder,
/// convert this one with `into()`.
pub type QueueBuilder = GroupBuilder<true>;

impl From<QueueBuilder> for GroupBuilder {
    fn from(queue: QueueBuilder) -> Self {
        queue.cast()
    }
}

/// The options of groups and queues.
impl<const IS_QUEUE: bool> GroupBuilder<IS_QUEUE> {
    /// Sets the topics to read; at least one is required. The group reads the union of its members' topics.
    ///
    /// A pattern, such as `orders.*`, stands for the matching topics that the user may read, now or later, and
    /// `!orders.test` leaves one out. Dead-letter topics, journals and reply topics never match. A topic that starts to
    /// match is read from its first record, and one that is deleted is no error.
    pub fn topics(mut self, topics: impl IntoIterator<Item = impl Into<String>>) -> Self {
        let mut seen = BTreeSet::<String>::new();
        self.options.topics = topics.into_iter().map(Into::into).collect();
        self.options.topics.retain(|topic| seen.insert(topic.clone()));
        self
    }

    /// Takes the [topics](Self::topics) in the order in which they are listed: a record is delivered only while no
    /// earlier topic has one ready, even if it was fetched or leased long before. Running handlers are not interrupted.
    /// Default: the topics take turns.
    ///
    /// A pattern's topics have one priority. A topic's name counts before a pattern, and a longer pattern before a
    /// shorter one. A replay has the priority of its topic. A group's member compares only its own partitions, so use
    /// a queue if any free worker is to take an urgent record.
    ///
    /// ```no_run
    /// # async fn example(client: busbar_client::Client) -> Result<(), Box<dyn std::error::Error>> {
    /// let queue = client.group("resize").topics(["jobs.urgent", "jobs.*"]).queue();
    /// let worker = queue.by_priority().worker().concurrency(4).build().await?;
    /// # Ok(()) }
    /// ```
    pub fn by_priority(mut self) -> Self {
        self.options.priority_share.get_or_insert(0);
        self
    }

    /// Like [`Self::by_priority`], but each topic or pattern after the first gets at least this percentage of the
    /// deliveries while it has records, so that it can't starve. Default 0.
    pub fn priority_share(mut self, percent: u32) -> Self {
        self.options.priority_share = Some(percent);
        self
    }

    /// Sets a static member name that survives restarts. A restarted member gets its partitions back without a
    /// rebalance, and an instance that still runs under the name is fenced. Default: none.
    pub fn member_name(mut self, name: impl Into<String>) -> Self {
        self.options.member_name = name.into();
        self
    }

    /// Names the version of the application, such as `v2` or `1.4.0`. While a policy makes that version the group's
    /// canary, its members share only the policy's part of the partitions, and lose it if too many deliveries fail,
    /// or if one of them stalls or ends without [`GroupConsumer::close`].
    pub fn version(mut self, version: impl Into<String>) -> Self {
        self.options.version = Some(version.into());
        self
    }

    /// Sets where to start in partitions for which the group has no committed offset. Default: earliest.
    ///
    /// For a pattern's topics this applies only until the group has an offset in one of them.
    pub fn from(mut self, from: StartAt) -> Self {
        self.options.from = from;
        self
    }

    /// Calls `handle` from a background task, shortly after each action of a policy or the breaker. If `handle` falls
    /// 1024 events behind, the oldest are dropped. Default: events are only logged and counted.
    ///
    /// ```no_run
    /// # async fn example(client: busbar_client::Client) -> Result<(), Box<dyn std::error::Error>> {
    /// let builder = client.group("billing").topics(["orders"]);
    /// let consumer = builder.on_event(|event| eprintln!("{event}")).build().await?;
    /// # Ok(()) }
    /// ```
    pub fn on_event(mut self, handle: impl Fn(&DeliveryEvent) + Send + Sync + 'static) -> Self {
        self.options.on_event = Some(Callback::new(handle));
        self
    }

    /// Limits the bytes that have been received and are not done, over all partitions. Each partition gets an equal
    /// share, but at least its topic's maximum batch size. Records that wait for redelivery may use as much again.
    /// The topics that patterns match hold at most twice this limit together, however many they are. Default 8 MiB.
    pub fn credit_bytes(mut self, credit_bytes: usize) -> Self {
        self.options.credit_bytes = credit_bytes;
        self
    }

    /// Sets the longest delay between an acknowledgement and its commit while the coordinator responds. Default 100 ms.
    ///
    /// If the coordinator has no space for a commit (`LIMIT_REACHED`), the member warns and retries with a backoff of
    /// up to 30 s. Meanwhile it delivers only records that an earlier commit covers.
    pub fn commit_interval(mut self, interval: Duration) -> Self {
        self.options.commit_interval = interval;
        self
    }

    /// Sets how long a revoked partition waits for the application to settle its records. The partition waits longer
    /// for records whose lease was extended; see [`Self::rebalance_timeout`]. Default 10 s.
    pub fn revoke_timeout(mut self, timeout: Duration) -> Self {
        self.options.revoke_timeouts.settle = timeout;
        self
    }

    /// Sets how long a revoked partition waits at most for a record whose lease the application has extended
    /// ([`Received::extend`](super::Received::extend)) and keeps from expiring. Meanwhile no member gets the
    /// partition's other records. The first extension must come within [`Self::revoke_timeout`], so a long handler
    /// should start with one. Default 5 min.
    pub fn rebalance_timeout(mut self, timeout: Duration) -> Self {
        self.options.revoke_timeouts.renewed = timeout;
        self
    }

    /// Continues with the options of a [`Worker`](crate::Worker), which runs a handler for each record.
    pub fn worker(self) -> WorkerBuilder {
        WorkerBuilder::new(self.cast())
    }

    /// Joins the group. Returns once the coordinator has accepted the member; partitions are assigned afterwards.
    /// With [`StartAt::Latest`] or [`StartAt::Time`], the call also waits until the group has an offset in every
    /// partition, so the group gets every record that is published afterwards.
    ///
    /// # Errors
    /// An option is out of range, the filter does not parse, a topic does not exist (the broker suggests the closest
    /// name), the dead-letter topic does not exist, the group refuses the member, or no broker responds.
    /// With `Latest` or `Time`: a partition has no offset after the request timeout, for example without a leader.
    pub async fn build(self) -> Result<GroupConsumer, ClientError> {
        let consumer = connect::while_waiting(&self.cluster, || self.clone().cast::<false>().start()).await?;
        #[cfg(feature = "opentelemetry")]
        super::reports::lag::start(&consumer);
        Ok(consumer)
    }

    /// The parameter only selects the methods. What is built depends on `options.is_queue`.
    fn cast<const TO: bool>(self) -> GroupBuilder<TO> {
        let Self { cluster, options, dead_letter, filter, for_groups } = self;
        GroupBuilder { cluster, options, dead_letter, filter, for_groups }
    }
}

/// The options of groups alone.
impl GroupBuilder {
    pub(crate) fn new(cluster: Arc<Cluster>, group: String) -> Self {
        let policy = Policy {
            lease: Duration::from_secs(30),
            backoff: BackoffPolicy { base: Duration::from_millis(200), cap: Duration::from_secs(60) },
            deliveries_max: 5,
            records_max: 1000,
            bytes_max: 8 << 20,
            by_key: false,
            ids_max: 0,
            expired: window::Expired::Drop,
        };

        let options = Options {
            group,
            topics: Vec::new(),
            wanted: TopicSelection::default(),
            matched: None,
            priority_share: None,
            named_partitions: 0,
            member_name: String::new(),
            version: None,
            session_timeout: None,
            from: StartAt::Earliest,
            policy,
            breaker: None,
            retry_budget: None,
            outage: outage::Choices::default(),
            rules: Rules::IN_PROCESS,
            is_queue: false,
            on_event: None,
            on_assignment: None,
            offsets_from: None,
            before_revoke: None,
            dedup: None,
            commit_interval: Duration::from_millis(100),
            revoke_timeouts: RevokeTimeouts { settle: Duration::from_secs(10), renewed: Duration::from_secs(300) },
            credit_bytes: 8 << 20,
            selection: Selection::default(),
            on_removed: None,
            stop: None,
        };

        Self { cluster, options, dead_letter: DeadLetterPolicy::default(), filter: None, for_groups: Vec::new() }
    }

    /// Reads in the client's rack, unless the application chooses the leader.
    pub(crate) fn preferring_rack(mut self) -> Self {
        self.options.selection.prefers_rack = true;
        self
    }

    /// Notes that an option was set which `build` refuses for a queue's worker.
    fn for_groups(mut self, option: &'static str) -> Self {
        self.for_groups.push(option);
        self
    }

    /// Makes the consumer a worker of a queue: the partitions' leaders lease it records, so any number of workers can
    /// share one partition. All members of a group must agree on this. A worker leases what it is expected to take
    /// within about 100 ms, and at least the record that it waits for.
    ///
    /// The lease, the deliveries, the backoff, key order and dead letters are settings of the queue
    /// ([`Queue::configure`](crate::Queue::configure)), and the breaker is a policy. So the returned builder lacks those
    /// options, and the ones that need a member that owns its partitions, such as a filter. `build` refuses any that
    /// were set before this call, and `StartAt::Offset`. A member name only labels the worker.
    ///
    /// ```compile_fail,E0599
    /// # fn example(client: busbar_client::Client) {
    /// client.group("resize").topics(["jobs"]).queue().max_deliveries(3);
    /// # }
    /// ```
    ///
    /// A worker leases at most 5,000 records ahead. Records that the application has not taken are released after
    /// 500 ms, or at once when the worker is paused.
    ///
    /// ```no_run
    /// # async fn example(client: busbar_client::Client) -> Result<(), Box<dyn std::error::Error>> {
    /// let mut worker = client.group("resize").topics(["jobs"]).queue().build().await?;
    /// while let Some(job) = worker.next().await? {
    ///     job.finish(Ok(()));
    /// }
    /// # Ok(()) }
    /// ```
    pub fn queue(mut self) -> QueueBuilder {
        self.options.is_queue = true;
        self.cast()
    }

    /// Delivers only records whose headers match; see [`ConsumerBuilder::filter`](crate::ConsumerBuilder::filter).
    /// Other records count as done. So the group stores its first member's filter, and refuses a member with another;
    /// [`Admin::set_group_filter`](crate::Admin::set_group_filter) changes it. Default: all records.
    pub fn filter(mut self, filter: impl Into<String>) -> Self {
        self.filter = Some(filter.into());
        self.for_groups("filter")
    }

    /// Sets which replica of a partition is read. Default: one in the client's [rack](crate::ClientBuilder::rack), or
    /// else the leader.
    pub fn read_from(mut self, read_from: ReadFrom) -> Self {
        self.options.selection.set_read_from(read_from);
        self
    }

    /// Stops reading a partition at the first record for which `condition` is true. That record and all later ones are
    /// left untouched for the partition's next owner; earlier ones are still delivered and redelivered. `condition`
    /// runs within [`GroupConsumer::next`] and must not settle records. Default: never.
    pub fn stop_before(mut self, condition: impl Fn(&ConsumedRecord) -> bool + Send + Sync + 'static) -> Self {
        self.options.stop = Some(Callback::new(condition));
        self.for_groups("stop_before")
    }

    /// Sets how long the application may hold a record before it is redelivered.
    /// [`Received::extend`](super::Received::extend) renews the lease. Default 30 s.
    ///
    /// When a lease expires, the backoff begins. A late acknowledgement counts until the redelivery.
    pub fn lease(mut self, lease: Duration) -> Self {
        self.options.policy.lease = lease;
        self.for_groups("lease")
    }

    /// Sets how often a record is delivered before it becomes a dead letter; 0 means no limit. Default 5.
    ///
    /// Setting a limit turns off the default of [`Self::outage_grace`].
    pub fn max_deliveries(mut self, deliveries: u32) -> Self {
        self.options.policy.deliveries_max = if deliveries == 0 { u32::MAX } else { deliveries };
        self.options.outage.has_limit = true;
        self.for_groups("max_deliveries")
    }

    /// Sets how long an outage of the handlers makes no dead letters; zero turns the rule off. Failed retries use up no
    /// deliveries while no record of the topic succeeds, or more than a quarter of the new records fail, for at most
    /// this time. So a lone bad record takes this long to become a dead letter. Rejections, expired leases, crashes and
    /// a record's first failure always count.
    ///
    /// Default 5 min, or off if the code or a policy sets [`Self::max_deliveries`] and there is no [`Self::breaker`].
    ///
    /// An outage that fails fewer records looks like bad records, so the handler must report its dependency as
    /// unavailable. A share of failures that outlasts the period is taken as normal, and gets no second period.
    ///
    /// During an outage the backoff keeps growing, and a nack's own delay is only the least delay. Each member judges
    /// for itself, logs a warning, reports `DeliveryAction::OutageDetected`, and counts the failures in
    /// `GroupStats::spared`.
    pub fn outage_grace(mut self, grace: Duration) -> Self {
        self.options.outage.grace = Some(grace.min(WAIT_MAX));
        self.for_groups("outage_grace")
    }

    /// Sets the delay before a redelivery. Its ceiling doubles with each delivery from `base` up to `cap`, and the
    /// delay is a random value in the upper half of the ceiling. Default 200 ms to 60 s.
    pub fn backoff(mut self, base: Duration, cap: Duration) -> Self {
        self.options.policy.backoff = BackoffPolicy { base, cap };
        self.for_groups("backoff")
    }

    /// Pauses a topic's deliveries when they keep failing, and probes with one record at a time until one is
    /// acknowledged. Nacks and expired leases are failures; rejections are not.
    ///
    /// Meanwhile failures do not use up deliveries, so an outage does not turn a topic into dead letters. The exception
    /// is a record that fails several probes while there is no other to try. Default: no breaker.
    pub fn breaker(mut self, breaker: GroupBreaker) -> Self {
        self.options.breaker = Some(breaker);
        self.for_groups("breaker")
    }

    /// Delivers a record only once the previous one with its key is done, as a [`Worker`](crate::Worker) does,
    /// for an application that chooses its own concurrency. Default: off.
    pub fn key_order(mut self) -> Self {
        self.options.policy.by_key = true;
        self.for_groups("key_order")
    }

    /// Delivers a record only once all earlier ones of its partition are done. A record that waits for a retry, for its
    /// delivery time or for its dead letter holds up its partition, and a batch has one record of each partition.
    /// Default: off.
    pub fn partition_order(mut self) -> Self {
        self.options.rules.keeps_partition_order = true;
        self.for_groups("partition_order")
    }

    /// Keeps the offsets in the application's database, so that each record has its effect there exactly once. The
    /// handler stores the record's [`OffsetUpdate`](crate::OffsetUpdate) in the transaction that has the effect, and
    /// `hook` returns what is stored under [`PartitionClaim::key`]. This turns on [`Self::partition_order`].
    ///
    /// The member calls `hook` before it reads a partition, and starts at that offset, whatever the group has
    /// acknowledged. The counts of deliveries and crashes stay. `None` stands for the place where the group was when
    /// it began to store offsets. After a failed delivery the member asks again, and restarts the partition if the
    /// offset is not the expected one. While `hook` fails, or takes more than 30 s, the partition waits.
    ///
    /// Dead letters and skipped records stay finished, unless the database loses an acknowledged record. A reset of
    /// the group is refused: change the stored offsets instead.
    ///
    /// All members must use this option, and [`Self::dedup`] and queues are refused. Always store an offset under the
    /// update's `key`, which names the partition that the record was read from, and never under the record's own
    /// position. After a restore of the topic, the key is new, and the member carries the earlier key's offset over. An
    /// update that the database refuses counts as one failed delivery.
    ///
    /// A restart at an earlier offset is logged, and counts in `offset_overrides`. A `hook` that panics or returns an
    /// offset beyond the log's end has failed too. A failed call counts in `hook_failures`, and is repeated within 5 s.
    ///
    /// ```no_run
    /// # #[derive(Clone)] struct Database;
    /// # impl Database {
    /// #     async fn offset(self, _: busbar_client::PartitionClaim) -> anyhow::Result<Option<i64>> { Ok(None) }
    /// #     async fn insert_and_update(&self, _: &[u8], _: busbar_client::OffsetUpdate) -> anyhow::Result<()> { Ok(()) }
    /// # }
    /// # async fn example(client: busbar_client::Client, database: Database) -> anyhow::Result<()> {
    /// use busbar_client::{Job, OffsetUpdate, stop_signal};
    ///
    /// async fn save(database: Database, (update, order): (OffsetUpdate, Job)) -> anyhow::Result<()> {
    ///     database.insert_and_update(order.value(), update).await // one transaction
    /// }
    ///
    /// let offsets = database.clone();
    /// let group = client.group("ledger").topics(["orders"]).offsets_from(move |it| offsets.clone().offset(it));
    /// group.worker().build().await?.run_with_state(database, save, stop_signal()?).await?;
    /// # Ok(()) }
    /// ```
    pub fn offsets_from<F, E>(mut self, hook: impl Fn(PartitionClaim) -> F + Send + Sync + 'static) -> Self
    where
        F: Future<Output = Result<Option<i64>, E>> + Send + 'static,
        E: Into<HandlerError> + 'static,
    {
        self.options.offsets_from = Some(Hook::new(hook));
        self.for_groups("offsets_from").partition_order()
    }

    /// Awaits `hook` before the member gives a partition up, in a rebalance or at a stop. The hook starts once the
    /// partition's records are settled or the wait for them has ended, and the next owner starts after the hook. The
    /// hook is cancelled after [`Self::rebalance_timeout`]. A failure is logged and counted, and the partition moves
    /// all the same. A partition that is lost gets no call; see [`Self::on_assignment`].
    pub fn before_revoke<F, E>(mut self, hook: impl Fn(PartitionClaim) -> F + Send + Sync + 'static) -> Self
    where
        F: Future<Output = Result<(), E>> + Send + 'static,
        E: Into<HandlerError> + 'static,
    {
        self.options.before_revoke = Some(Hook::new(hook));
        self.for_groups("before_revoke")
    }

    /// Sets what happens to records that are rejected, or not acknowledged after their last delivery. Default: they go
    /// to the topic `<topic>.dlq`, which is created if it is missing.
    ///
    /// The default topic has no retention limit. If it is deleted, the next dead letter creates it again, with a
    /// warning. If a chosen topic is missing, or the member may not create the default topic, the member fails and the
    /// record stays in the group.
    pub fn dead_letter(mut self, dead_letter: DeadLetterPolicy) -> Self {
        self.dead_letter = dead_letter;
        self
    }

    /// Drops duplicates of records that the application has already acknowledged, and counts them in
    /// [`GroupStats::duplicates`](crate::GroupStats::duplicates).
    ///
    /// The identities of each partition's most recently acknowledged records are committed with the offset, so they
    /// survive crashes and rebalances. A duplicate of a record that is not done yet waits: it is dropped if that record
    /// is acknowledged, and delivered if that record is given up. All members of a group should use the same setting.
    ///
    /// Only duplicates within one partition are found, so give the records a key. A member warns once if records have
    /// none in a topic of several partitions.
    ///
    /// Default: off, because only the application knows what makes two records the same, and each remembered identity
    /// adds 8 bytes to every commit of its partition.
    ///
    /// ```no_run
    /// # async fn example(client: busbar_client::Client) -> Result<(), Box<dyn std::error::Error>> {
    /// use busbar_client::Dedup;
    ///
    /// let mut consumer = client.group("billing").topics(["orders"]).dedup(Dedup::by_event()).build().await?;
    /// # Ok(()) }
    /// ```
    pub fn dedup(mut self, dedup: Dedup) -> Self {
        self.options.policy.ids_max = dedup.ids_max();
        self.options.dedup = Some(dedup);
        self.for_groups("dedup")
    }

    /// Sets what happens to records that expire ([`Record::ttl`](crate::Record::ttl)) before they are acknowledged.
    /// Default: they count as done, and in [`GroupStats::expired_records`](crate::GroupStats::expired_records).
    pub fn expired(mut self, expired: Expired) -> Self {
        self.options.policy.expired = match expired {
            Expired::Drop => window::Expired::Drop,
            Expired::DeadLetter => window::Expired::DeadLetter,
        };
        self.for_groups("expired")
    }

    /// Limits the records of one partition that have been read and are not done. At the limit the partition delivers no
    /// new records. Delayed records ([`Record::deliver_after`](crate::Record::deliver_after)) use at most half of the
    /// window; any more are read again when they are due. So are records that were nacked with a delay of 10 s or more,
    /// once the window is full. During an [outage](Self::outage_grace), a window above 1 may grow to twice its size.
    /// Default 1000.
    ///
    /// A nacked record that has left the window is *postponed*, and retention and compaction must keep it until it is
    /// due. Neighbours with similar delays share a due time. A record may thus be late by 1/32 of the delay and 2 s, or
    /// by the whole delay once a partition has 512 due times.
    ///
    /// A partition has room for any number of consecutive postponed records, about 25,000 scattered records, or about
    /// 2,500 due times. With key order or [`Self::dedup`] the limit is 100,000. Further records fill the window, as do
    /// records that wait behind a key. `busbar why` reports that.
    pub fn window_records(mut self, records: usize) -> Self {
        self.options.policy.records_max = records;
        self.for_groups("window_records")
    }

    /// Sets how long the coordinator waits for a heartbeat before it reassigns the member's partitions. Default: the
    /// broker's setting.
    pub fn session_timeout(mut self, timeout: Duration) -> Self {
        self.options.session_timeout = Some(timeout);
        self.for_groups("session_timeout")
    }

    /// Calls `handle` when a trim or retention has removed records that the group had not finished. The member continues
    /// at the log start. The call comes from within [`GroupConsumer::next`], before the partition's next record. Default:
    /// the records are only logged, and counted in [`GroupStats::skipped`](crate::GroupStats::skipped).
    ///
    /// ```no_run
    /// # async fn example(client: busbar_client::Client) -> Result<(), Box<dyn std::error::Error>> {
    /// let builder = client.group("billing").topics(["orders"]);
    /// let consumer = builder.on_removed(|removed| eprintln!("{removed}")).build().await?;
    /// # Ok(()) }
    /// ```
    pub fn on_removed(mut self, handle: impl Fn(&RemovedRecords) + Send + Sync + 'static) -> Self {
        self.options.on_removed = Some(Callback::new(handle));
        self.for_groups("on_removed")
    }

    /// Calls `handle` for each partition that the member gets, gives up or loses. The call comes from one of the member's
    /// tasks, and must return quickly. Default: the changes are only counted.
    pub fn on_assignment(mut self, handle: impl Fn(&AssignmentEvent) + Send + Sync + 'static) -> Self {
        self.options.on_assignment = Some(Callback::new(handle));
        self.for_groups("on_assignment")
    }

    /// Lets a rebalance wait at least this long for a record whose lease is renewed.
    pub(super) fn waiting_for_handlers(mut self, time: Duration) -> Self {
        self.options.revoke_timeouts.renewed = self.options.revoke_timeouts.renewed.max(time);
        self
    }

    fn start(self) -> BoxFuture<'static, Result<GroupConsumer, ClientError>> {
        Box::pin(async move {
            self.check()?;
            let Self { cluster, mut options, dead_letter, filter, for_groups } = self;
            // Cap the durations, so that adding them to an instant can't overflow.
            let RevokeTimeouts { settle, renewed } = &mut options.revoke_timeouts;
            for time in [&mut options.policy.lease, &mut options.commit_interval, settle, renewed] {
                *time = (*time).min(FAR);
            }

            if options.is_queue {
                queue_worker::options::check(&options, &dead_letter, &for_groups)?;
            }
            match_topics(&cluster, &mut options, &dead_letter).await?;
            if options.is_queue {
                return queue_worker::session::join(cluster, options, &dead_letter).await;
            }

            options.selection = options.selection.complete(filter.as_deref())?;
            // Held until the member has joined, so that the topics' metadata is not looked up again.
            let mut watches = TopicWatch::open_named(&cluster, &options.wanted).await?;
            options.named_partitions = watches.iter().map(|topic| topic.view().partitions() as usize).sum();
            watches.extend(options.matched.iter().flat_map(|set| set.topics()));
            let dlq = DlqProducers::open(&cluster, &options.group, &options.wanted, &dead_letter).await?;

            // This try gets all the remaining time: a second try would be another member, while the first may still be
            // accepted.
            let timeout = cluster.request_timeout.max(cluster.waits_until.saturating_duration_since(cluster.env.now()));
            let member = Member::new(cluster, options, dlq);
            let queue_worker = None;
            let mut consumer = GroupConsumer::new(member.clone(), queue_worker);

            Controls::update(&member);
            member.tasks.spawn(Kind::GroupPolicies, Controls::follow(member.clone()));
            member.tasks.spawn(Kind::GroupPolicies, member.controls.events.clone().run());
            member.tasks.spawn(Kind::GroupInspector, Inspector::new(member.clone()).run());
            member.tasks.spawn(Kind::GroupSession, Session::new(member.clone()).run());
            member.tasks.spawn(Kind::GroupCommitter, Committer::new(member.clone()).run());
            member.tasks.spawn(Kind::DeadLetterTask, DlqTask::new(member.clone()).run());
            member.tasks.spawn(Kind::GroupOutcomes, failures::report(member.clone()));
            matches::follow(&member);

            let joined = member.wait_until(|| member.membership.lock().member_id > 0);
            match crate::time::timeout(timeout, joined).await {
                Ok(joined) => joined?,
                Err(_) => {
                    let what = format!("join group {:?}", member.options.group);
                    let last = member.last_error.lock().clone();
                    return Err(ClientError::Timeout { what, waited: timeout, last });
                }
            }

            if member.options.version.is_some() {
                // A canary must know that it is one before its first delivery.
                let mut reporter = Reporter::new(member.clone());
                reporter.report().await;
                member.tasks.spawn(Kind::GroupOutcomes, reporter.run());
            }

            // `needs_leader` means a start at the log's end or at a time. Such a start can move until its offset is
            // committed, so the group could miss a record that is published right after `build`.
            if member.options.from.needs_leader()
                && let Err(error) = start_offsets::wait_until_committed(&consumer, &member, &watches).await
            {
                // A dropped member would hold its partitions until its session timeout, and block the next attempt.
                drop(consumer.close().await);
                return Err(error);
            }
            Ok(consumer)
        })
    }

    fn check(&self) -> Result<(), ClientError> {
        let Self { options, .. } = self;
        let name_rule = "1 to 249 of a-z A-Z 0-9 . _ -, and neither . nor ..";
        let require = |ok: bool, option, found: String, rule| {
            if ok { Ok(()) } else { Err(ClientError::InvalidOption { option, found, rule }) }
        };
        let is_name = |name: &str| name.parse::<GroupName>().is_ok();

        require(is_name(&options.group), "group", format!("{:?}", options.group), name_rule)?;
        let name = &options.member_name;
        require(name.is_empty() || is_name(name), "member_name", format!("{name:?}"), name_rule)?;
        if let Some(version) = &options.version {
            require(Canary::is_version(version), "version", format!("{version:?}"), Canary::VERSION_RULE)?;
        }

        let topics = options.topics.len();
        require((1..=limits::MEMBER_TOPICS_MAX).contains(&topics), "topics", topics.to_string(), "1 to 100 topics")?;
        if let Some(timeout) = options.session_timeout {
            let range = u128::from(limits::SESSION_TIMEOUT_MS_MIN)..=u128::from(limits::SESSION_TIMEOUT_MS_MAX);
            let in_range = range.contains(&timeout.as_millis());
            require(in_range, "session_timeout", format!("{timeout:?}"), "0.5 s to 1 h")?;
        }

        let Policy { lease, backoff, records_max, .. } = options.policy;
        require(lease >= LEASE_MIN, "lease", format!("{lease:?}"), "at least 10 ms")?;
        require(
            !backoff.base.is_zero() && backoff.base <= backoff.cap,
            "backoff",
            format!("{backoff:?}"),
            "0 < base <= cap",
        )?;
        let in_range = (1..=RECORDS_MAX).contains(&records_max);
        require(in_range, "window_records", records_max.to_string(), "1 to 10000")?;

        if let Some(breaker) = options.breaker {
            let is_valid = breaker.failures > 0 && !breaker.open_for.is_zero();
            require(is_valid, "breaker", format!("{breaker:?}"), "failures and open_for above 0")?;
        }
        if options.dedup.is_some() {
            let rule = "a restored database would miss the records that the group remembers: use a unique index";
            require(options.offsets_from.is_none(), "dedup", "set with offsets_from".to_owned(), rule)?;
            let ids = options.policy.ids_max;
            require((1..=IDS_MAX).contains(&ids), "dedup", format!("{ids} ids"), "1 to 4096 ids")?;
        }
        let interval = options.commit_interval;
        require(interval >= COMMIT_INTERVAL_MIN, "commit_interval", format!("{interval:?}"), "at least 1 ms")
    }
}

/// Tells the member's names from its patterns, and starts to watch the topics that the patterns match.
async fn match_topics(
    cluster: &Arc<Cluster>,
    options: &mut Options,
    dead_letter: &DeadLetterPolicy,
) -> Result<(), ClientError> {
    options.wanted = TopicSelection::parse(&options.topics)?;
    options.topics.retain(|text| !text.starts_with('!'));
    options.check_priorities()?;
    // The cluster may not have excluded this topic, and the member must not read its own dead letters.
    if let DeadLetterPolicy::Topic(name) = dead_letter {
        options.wanted.exclude(name);
    }

    options.matched = TopicSet::open(cluster, &options.wanted).await?;
    if let Some(set) = options.matched.as_ref().filter(|set| !set.hidden.is_empty()) {
        tracing::info!(group = options.group, topics = ?set.hidden, "patterns leave out dead letters and replies");
    }
    if options.matched.as_ref().is_some_and(|set| set.topics().is_empty()) {
        tracing::info!(group = options.group, topics = ?options.topics, "no readable topic matches the pattern yet");
    }
    Ok(())
}

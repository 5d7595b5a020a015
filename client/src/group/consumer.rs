//! The application's handle to a group member: receiving records, committing and closing.

use std::{
    collections::VecDeque,
    future::{Future, poll_fn},
    pin::Pin,
    sync::{Arc, atomic::Ordering},
    task::Poll,
    time::Duration,
};

use busbar_delivery::window::Clock;
use futures::{
    StreamExt as _,
    future::BoxFuture,
    stream::{self, BoxStream},
};
use tokio::time::{Instant, Sleep};

use super::{
    control::{DeliverySettings, Turn},
    error::GroupError,
    handle::{GroupHandle, Link, MemberHandle},
    member::{Member, session},
    partition::{AssignedPartition, Next, probe, reader::BufferedRecord},
    priority::RankOrder,
    queue_worker::QueueWorker,
    received::Received,
    replay_gate::ReplayGate,
    stats::GroupStats,
    worker::next_batch,
};
use crate::{consumer::Item, context, error::ConsumeError, resilience::breaker::BreakerState};

/// How many records one partition delivers before the next partition is polled.
const RECORDS_PER_ROUND: u32 = 64;
/// Ends a partition's turn early, so that slow handlers don't keep the other partitions' records waiting for minutes.
const TURN_TIME_MAX: Duration = Duration::from_millis(100);
/// How long after an assignment a rank's first fetches and commits hold up the ranks behind it, which may be faster. The
/// limit keeps a partition without a leader from stopping the others.
const FIRST_FETCH_TIMEOUT: Duration = Duration::from_secs(2);
const FIRST_FETCH_CHECK_INTERVAL: Duration = Duration::from_millis(10);
/// How often a closing consumer checks whether it still waits for the application.
const RELEASE_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Reads topics as a member of a consumer group. Each partition is read by one member at a time, and each record is
/// settled individually ([`Received`]). Acknowledgements are committed in the background. Unacknowledged records are
/// redelivered, to this member or another. In a [queue](crate::GroupBuilder::queue), all members share each partition.
///
/// [`GroupConsumer::close`] shuts the consumer down gracefully. If it is dropped instead, the group notices only after
/// the session timeout, and records acknowledged within the last commit interval are redelivered.
///
/// ```no_run
/// # async fn example(client: busbar_client::Client) -> Result<(), Box<dyn std::error::Error>> {
/// let mut consumer = client.group("billing").topics(["orders"]).build().await?;
/// while let Some(record) = consumer.next().await? {
///     println!("{}/{}: {:?}", record.partition(), record.offset(), record.value());
///     record.finish(Ok(()));
/// }
/// # Ok(()) }
/// ```
#[derive(Debug)]
pub struct GroupConsumer {
    member: Arc<Member>,
    /// Set in a queue. The member then has no partitions.
    worker: Option<Arc<QueueWorker>>,
    items: VecDeque<Item>,
    /// The member's partitions as of `partitions_version`, by rank.
    rounds: Vec<Round>,
    partitions_version: u64,
    order: RankOrder,
    /// Only with priorities; see `FIRST_FETCH_TIMEOUT`.
    first_fetch_until: Option<Instant>,
    timer: Pin<Box<Sleep>>,
    replays: ReplayGate,
}

/// The partitions of one rank, which take turns.
#[derive(Clone, Debug)]
struct Round {
    partitions: Vec<Arc<AssignedPartition>>,
    /// The index of the partition being polled, and how many more records it may deliver.
    current: usize,
    quota: u32,
    turn_ends_at: Instant,
}

/// The result of one attempt to find a record.
enum Polled {
    Found(Result<Option<Received>, GroupError>),
    /// No record is available until the next wakeup, or until this time.
    Nothing(Option<Instant>),
}

impl Drop for GroupConsumer {
    fn drop(&mut self) {
        self.member.tasks.stop();
        self.member.lose_all();
        self.worker.iter().for_each(|worker| worker.abandon());
    }
}

impl GroupConsumer {
    pub(super) fn new(member: Arc<Member>, worker: Option<Arc<QueueWorker>>) -> Self {
        let now = member.cluster.env.now();
        let timer = Box::pin(crate::time::sleep_until(now));
        let items = VecDeque::new();
        let turn_ends_at = now + TURN_TIME_MAX;
        let round = Round { partitions: Vec::new(), current: 0, quota: RECORDS_PER_ROUND, turn_ends_at };
        let rounds = vec![round; member.options.rank_count()];
        let order = RankOrder::new(&member.options);
        let ending = member.clone();
        member.tasks.on_runtime_end(move || ending.fail(GroupError::RuntimeEnded));
        Self {
            member,
            worker,
            items,
            rounds,
            partitions_version: 0,
            order,
            first_fetch_until: None,
            timer,
            replays: ReplayGate::default(),
        }
    }

    /// Waits for the next record. Returns `None` after [`Self::close`] or [`GroupHandle::stop`].
    ///
    /// Cancel safe: dropping the future loses no record.
    ///
    /// # Errors
    /// [`GroupError::Consume`] if a partition cannot be read without intervention. The other partitions are still read,
    /// and the next call retries. All other errors are permanent: the member has left its group.
    pub async fn next(&mut self) -> Result<Option<Received>, GroupError> {
        tokio::task::coop::consume_budget().await; // as Consumer::next does
        poll_fn(|cx| {
            loop {
                if let Polled::Found(found) = self.poll_partitions() {
                    return Poll::Ready(found);
                }

                // Check again after registering, or a wakeup between the two steps would be missed.
                self.member.inbox.register(cx);
                let wake_at = match self.poll_partitions() {
                    Polled::Found(found) => return Poll::Ready(found),
                    Polled::Nothing(wake_at) => wake_at,
                };

                let Some(wake_at) = wake_at else { return Poll::Pending };
                self.timer.as_mut().reset(wake_at);
                if self.timer.as_mut().poll(cx).is_pending() {
                    return Poll::Pending;
                }
            }
        })
        .await
    }

    /// Returns the next record if one is available now.
    ///
    /// # Errors
    /// As [`Self::next`].
    pub fn try_next(&mut self) -> Result<Option<Received>, GroupError> {
        match self.poll_partitions() {
            Polled::Found(found) => found,
            Polled::Nothing(_) => Ok(None),
        }
    }

    /// Waits for a record, and then at most `wait` for more, up to `records_max` in all. Each returned record has a
    /// whole lease. The batch is empty when [`Self::next`] would return `None`.
    ///
    /// The windows grow to hold a batch, up to 10,000 records. The wait is at most half of the lease, and half of the
    /// revoke timeout. With key order, a batch has one record of each key.
    ///
    /// Cancel safe: the records so far are delivered again, and have used up no delivery.
    ///
    /// # Errors
    /// As [`Self::next`].
    pub async fn next_batch(&mut self, records_max: usize, wait: Duration) -> Result<Vec<Received>, GroupError> {
        next_batch::collect(self, records_max, wait).await
    }

    /// The records as a stream. The stream ends after [`GroupHandle::stop`] or a permanent error, and closes the
    /// consumer then. Dropping the stream earlier is like dropping the consumer.
    pub fn into_stream(self) -> BoxStream<'static, Result<Received, GroupError>> {
        let step = async |consumer: Option<Self>| {
            let mut consumer = consumer?;
            match consumer.next().await {
                Ok(Some(record)) => Some((Ok(record), Some(consumer))),
                Err(error @ GroupError::Consume(_)) => Some((Err(error), Some(consumer))),
                // `close` returns a permanent error again, which becomes the stream's last item.
                Ok(None) | Err(_) => match consumer.close().await {
                    Ok(()) => None,
                    Err(error) => Some((Err(error), None)),
                },
            }
        };
        stream::unfold(Some(self), step).fuse().boxed()
    }

    /// A handle for other tasks: counters, lag, the assignment, pause, resume and stop.
    pub fn handle(&self) -> GroupHandle {
        GroupHandle(Link::Joined(self.member_handle()))
    }

    pub(super) fn member_handle(&self) -> MemberHandle {
        MemberHandle { member: self.member.clone(), worker: self.worker.clone() }
    }

    /// Releases the records that a queue's worker has prefetched, so that other workers get them.
    pub(super) fn begin_closing(&self) {
        self.worker.iter().for_each(|worker| worker.begin_closing());
    }

    /// Turns on per-key ordering for all current and future partitions.
    pub(super) fn enable_key_order(&self) {
        self.member.by_key.store(true, Ordering::Release);
        for owned in self.member.partitions() {
            owned.with_window(|window| window.enable_key_order(BufferedRecord::key));
        }
    }

    /// Waits until all earlier acknowledgements are committed, or their partitions have left the member. Cancel safe.
    ///
    /// # Errors
    /// The member has left its group. In a queue, [`GroupError::Uncommitted`] if an acknowledgement since the last
    /// commit came too late, or was not confirmed within the request timeout.
    pub async fn commit(&self) -> Result<(), GroupError> {
        let options = &self.member.options;
        context::spans::committing(&self.member.cluster.server, &options.topics, &options.group, self.commit_now())
            .await
    }

    pub(super) fn commit_now(&self) -> BoxFuture<'_, Result<(), GroupError>> {
        Box::pin(async move {
            if let Some(worker) = &self.worker {
                return worker.commit().await;
            }

            let wanted: Vec<_> = self
                .member
                .partitions()
                .iter()
                .filter_map(|owned| Some((owned.clone(), owned.with_window(|window| window.version())?)))
                .collect();

            self.member.urgent.store(true, Ordering::Release);
            self.member.wake_committer.notify_one();
            for (owned, version) in wanted {
                self.member
                    .wait_until(|| owned.with_window(|window| window.is_durable(version)) != Some(false))
                    .await?;
            }
            Ok(())
        })
    }

    /// Returns the consumer's counters.
    pub fn stats(&self) -> GroupStats {
        self.member.counters.read()
    }

    /// The settings with which a topic's records are delivered now, and the policies that set them. `None` if the
    /// member does not read the topic.
    pub fn settings(&self, topic: &str) -> Option<Arc<DeliverySettings>> {
        self.member.controls.get(topic).map(|control| control.settings())
    }

    /// The state of a topic's breaker; `None` if it has none. A queue's breakers are in
    /// [`Queue::describe`](crate::Queue::describe).
    pub fn breaker_state(&self, topic: &str) -> Option<BreakerState> {
        let control = self.member.controls.get(topic).filter(|_| self.worker.is_none());
        control?.breaker_state(self.member.cluster.env.now())
    }

    /// How far this machine's clock is ahead of the brokers' clock, in milliseconds; 0 while they differ by less than
    /// half a second. Delays and expiry follow the brokers' clock when the two differ.
    pub fn clock_ahead_ms(&self) -> i64 {
        self.member.cluster.clock_ahead_ms()
    }

    /// The group's name.
    pub fn group(&self) -> &str {
        &self.member.options.group
    }

    /// The currently assigned partitions, as topic and partition number. A worker of a queue has none.
    pub fn assignment(&self) -> Vec<(String, u32)> {
        self.handle().assignment()
    }

    /// The claim under which the member currently owns a partition; see [`Received::claim`].
    pub fn claim_of(&self, topic: &str, partition: u32) -> Option<u64> {
        let matches =
            |owned: &&Arc<AssignedPartition>| &*owned.topic == topic && owned.claim.partition.get() == partition;
        self.member.partitions().iter().find(matches).map(|owned| owned.claim.number)
    }

    /// Shuts the consumer down gracefully. It stops delivering, waits as in a rebalance for the application to
    /// settle its records, commits, and leaves the group, so that other members take over at once. A member with a name
    /// keeps its partitions until its session timeout, because it may come back. Settling a record afterwards returns
    /// an error.
    ///
    /// # Errors
    /// The last acknowledgements could not be committed in time, or the member had already left its group.
    pub async fn close(&mut self) -> Result<(), GroupError> {
        self.shut_down().await
    }

    /// Closes the member through its background tasks, which must therefore stop last. The committer commits and
    /// releases each revoked partition. Once a closing member owns nothing, the session task sends `Leave` and sets
    /// `has_left`. `lose_all` drops the partitions that were not released in time, without a commit.
    fn shut_down(&mut self) -> BoxFuture<'_, Result<(), GroupError>> {
        Box::pin(async move {
            self.replays.cancel();
            if let Some(worker) = &self.worker {
                return worker.close().await;
            }

            let member = self.member.clone();
            let earlier_error = member.fatal_error();
            member.closing.store(true, Ordering::Release);
            member.revoke_all();
            let finished = self.wait_until_released().await;

            if finished.is_ok() {
                member.wake_session.notify_one();
                let has_left = self.member.wait_until(|| member.has_left.load(Ordering::Acquire));
                let _ = crate::time::timeout(session::LEAVE_TIMEOUT, has_left).await;
            }

            member.dlq.close().await;
            member.tasks.stop();
            member.tasks.ended().await;
            member.lose_all();
            member.controls.events.flush();

            match earlier_error {
                Some(error) => Err(error),
                None => finished,
            }
        })
    }

    /// Waits until all partitions are released. The coordinator gets the request timeout for their last commits.
    async fn wait_until_released(&self) -> Result<(), GroupError> {
        let member = &self.member;
        let started = member.cluster.env.now();
        let mut release_at = started + member.options.revoke_timeouts.settle;
        loop {
            let released = self.member.wait_until(|| member.owns_nothing());
            if let Ok(released) = crate::time::timeout_at(release_at, released).await {
                return released;
            }

            // Leases that were extended may have postponed the release.
            match member.partitions().iter().filter_map(|owned| owned.release_at()).max() {
                Some(later) if later > release_at => release_at = later.min(release_at + RELEASE_CHECK_INTERVAL),
                _ => break,
            }
        }

        let released =
            crate::time::timeout(member.cluster.request_timeout, self.member.wait_until(|| member.owns_nothing()));
        released.await.unwrap_or_else(|_| {
            let waited = member.cluster.env.now().saturating_duration_since(started);
            let last = "the coordinator did not respond".to_owned();
            Err(GroupError::Uncommitted { group: member.options.group.clone(), waited, last })
        })
    }

    /// Looks for a record without waiting, unless the member has ended, is paused or may have lost its session.
    fn poll_partitions(&mut self) -> Polled {
        if let Some(error) = self.member.fatal_error() {
            return Polled::Found(Err(error));
        }
        if self.member.tasks.is_stopped() || self.member.stopping.is_cancelled() {
            return Polled::Found(Ok(None));
        }
        if self.member.is_paused.load(Ordering::Acquire) {
            self.replays.cancel();
            return Polled::Nothing(None);
        }

        // The coordinator may have given the held record's partition to another member.
        if self.replays.is_checking() && self.worker.is_none() && self.member.session_expired(self.member.clock().now) {
            self.replays.cancel();
        }
        if let Some(record) = self.replays.take() {
            return Polled::Found(Ok(Some(record)));
        }
        if self.replays.is_checking() {
            return Polled::Nothing(None);
        }
        match self.lease_next() {
            Polled::Found(Ok(Some(record))) => match self.replays.admit(record) {
                Some(record) => Polled::Found(Ok(Some(record))),
                None => Polled::Nothing(None),
            },
            other => other,
        }
    }

    /// Takes a record from the queue's worker or from a partition's window.
    fn lease_next(&mut self) -> Polled {
        if let Some(worker) = &self.worker {
            return match worker.poll() {
                Ok(record) => Polled::Found(Ok(Some(record))),
                Err(wake_at) => Polled::Nothing(wake_at),
            };
        }

        let distributed = self.distribute_batches();
        if let Some(activity) = &self.member.activity {
            activity.lock().polled();
        }
        if let Err(error) = distributed {
            return Polled::Found(Err(error));
        }

        let clock = self.member.clock();
        // The coordinator may have given the partitions to other members.
        if self.member.session_expired(clock.now) {
            return Polled::Nothing(None);
        }

        self.poll_ranks(&clock)
    }

    /// Asks the ranks in order for a record.
    fn poll_ranks(&mut self, clock: &Clock) -> Polled {
        let mut wake_at: Option<Instant> = None;
        // The rank that awaits its first fetch. A more urgent rank follows it if the awaited one's share is due.
        let mut awaited: Option<usize> = None;
        for rank in self.order.ranks() {
            if awaited.is_some_and(|awaited| awaited < rank) {
                break;
            }

            let round = &mut self.rounds[rank];
            match round.poll(&self.member, clock) {
                Polled::Nothing(at) => wake_at = wake_at.into_iter().chain(at).min(),
                found => {
                    self.order.advance();
                    return found;
                }
            }

            let is_starting = self.first_fetch_until.is_some_and(|until| clock.now < until);
            if is_starting && round.partitions.iter().any(|owned| owned.awaits_fetch()) {
                awaited = Some(rank);
                wake_at = wake_at.into_iter().chain([clock.now + FIRST_FETCH_CHECK_INTERVAL]).min();
            }
        }
        Polled::Nothing(wake_at)
    }

    /// Moves fetched batches from the inbox to their partitions.
    fn distribute_batches(&mut self) -> Result<(), GroupError> {
        let partitions_version = self.member.partitions_version.load(Ordering::Acquire);
        if partitions_version != self.partitions_version {
            self.partitions_version = partitions_version;
            self.rounds.iter_mut().for_each(|round| round.partitions.clear());
            for owned in self.member.partitions() {
                self.rounds[self.member.options.rank_of(&owned.topic)].partitions.push(owned);
            }
            if self.order.has_priorities() {
                self.first_fetch_until = Some(self.member.cluster.env.now() + FIRST_FETCH_TIMEOUT);
            }
        }

        if self.items.is_empty() {
            self.member.inbox.take(&mut self.items);
        }
        while let Some(item) = self.items.pop_front() {
            match item {
                Item::Batch(fetched) => {
                    if let Some(owned) = self.member.partition(fetched.assignment_epoch) {
                        context::received(
                            &self.member.cluster.server,
                            &owned.topic,
                            Some(&self.member.options.group),
                            &fetched,
                        );
                        owned.put(fetched);
                    }
                }
                Item::Error(_, assignment_epoch, error) => {
                    let owned = self.member.partition(assignment_epoch);
                    if let (Some(owned), ConsumeError::Refused { refusal, .. }) = (&owned, &error) {
                        self.member.abandon_denied_replays(owned, refusal);
                    }
                    if owned.is_some_and(|owned| owned.resume()) {
                        return Err(error.into());
                    } else {
                        tracing::debug!(%error, "ignoring an error of a partition that is being removed")
                    }
                }
            }
        }
        Ok(())
    }
}

impl Round {
    /// Asks the partitions in turn for a record. A partition keeps its turn for `RECORDS_PER_ROUND` records, for
    /// `TURN_TIME_MAX`, or until it has no record.
    fn poll(&mut self, member: &Arc<Member>, clock: &Clock) -> Polled {
        let mut wake_at: Option<Instant> = None;
        let mut topics_without_probe = Vec::new();
        // Each poll that finds nothing counts, so the loop ends once it is back at the partition where it began.
        let mut polls_left = self.partitions.len() + 1;
        while polls_left > 0 {
            if self.current >= self.partitions.len() || self.quota == 0 || clock.now >= self.turn_ends_at {
                self.current = (self.current + 1) % self.partitions.len().max(1);
                self.quota = RECORDS_PER_ROUND;
                self.turn_ends_at = clock.now + TURN_TIME_MAX;
            }

            let Some(owned) = self.partitions.get(self.current) else { break };
            let (owned, next) = poll_or_probe(member, &self.partitions, owned, &mut topics_without_probe, clock);

            match next {
                Next::Record(delivery_id, record, events) => {
                    self.quota -= 1;
                    let received = Received::new(record, member.clone(), owned.clone(), delivery_id, events);
                    return Polled::Found(Ok(Some(received)));
                }
                Next::Error(error) => return Polled::Found(Err(error.into())),
                Next::Removed(removed) => member.report_removed(&removed),
                Next::ProbeDue | Next::Nothing(_) => {
                    polls_left -= 1;
                    if let Next::Nothing(at) = next {
                        wake_at = [wake_at, at].into_iter().flatten().min();
                    }
                    // End this partition's turn.
                    self.quota = 0;
                }
            }
        }
        Polled::Nothing(wake_at)
    }
}

/// Asks `owned` for a record, and returns the result with the partition that it comes from.
///
/// While a topic's circuit breaker is open, only one record at a time is delivered, as a *probe*. The probe may come
/// from any of the topic's `partitions`. `topics_without_probe` keeps one round from repeating a search that found
/// nothing.
fn poll_or_probe<'a>(
    member: &Member,
    partitions: &'a [Arc<AssignedPartition>],
    owned: &'a Arc<AssignedPartition>,
    topics_without_probe: &mut Vec<&'a str>,
    clock: &Clock,
) -> (&'a Arc<AssignedPartition>, Next) {
    let (result, events) = owned.next(Turn::Regular, clock);
    member.handle_events(events);
    let topic: &str = &owned.topic;
    if !matches!(result, Next::ProbeDue) || topics_without_probe.contains(&topic) {
        return (owned, result);
    }

    let (probed_partition, probe_result) = probe::next(member, partitions, owned, clock);
    if matches!(probe_result, Next::Nothing(_)) {
        topics_without_probe.push(topic);
    }
    (probed_partition, probe_result)
}

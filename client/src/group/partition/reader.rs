//! The reader of an open partition: decodes fetched batches, feeds their records into the window, and moves the
//! subscription to where the window wants to read.
//!
//! The window chooses the next delivery. Delayed records that have become due come from the partition's index; see
//! `due`. Below feature level 15, a rescan moves the subscription back to them.
//! The dispatcher applies the circuit breaker. Suspects are delivered in batches. Only after a second crash is a
//! suspect delivered solo, for which it needs the member's one solo slot.
//!
//! Invariants: a batch counts against the partition's credit until each of its records is done or detached from it. A
//! batch that cannot be decoded is passed only as a dead letter.

use std::{
    collections::{BTreeSet, VecDeque},
    sync::Arc,
    time::Duration,
};

use busbar_delivery::{
    age_limit::AgeLimit,
    times::{DELIVER_AT, Times},
    window::{Clock, DeliveryId, DropCounts, NewRecord, Truncated, Window},
};
use busbar_proto::{
    Offset, PartitionId,
    batch::{BatchError, BatchHeader, RecordView},
    ops::{Obstacle, RecordInspection, RecordStage},
};
use tokio::time::Instant;

pub(in crate::group) use super::buffered::BufferedRecord;
use super::{
    AssignedPartition, Next, PartitionEvents,
    buffered::{BatchCredit, BatchCursor, new_record, timer_hash},
    due::{DuePages, DueRow},
    erasures::{ErasureChecks, Outdated},
    options::ReadOptions,
    solo::SoloAccess,
    timers::TimerChecks,
    twin,
};
use crate::{
    consumer::{ConsumedRecord, Core, FetchedBatch, SharedCredit, UNDECODABLE_RETRY},
    decompression::BatchOpener,
    error::ConsumeError,
    group::{
        control::{Dispatcher, Gate, Turn},
        removed::RemovedRecords,
    },
    record::BatchRecords,
};

/// Reopening a subscription discards what is in flight. So the reader waits for a position ahead of it, unless it is
/// this many offsets away or this many unwanted bytes have arrived.
const SEEK_OFFSETS: u64 = 1 << 16;
const SEEK_BYTES: usize = 1 << 20;
/// How often a reader that waits for old records checks whether the subscription has stalled.
const STALL_CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// Deferred rescans are logged from this many in a row on, each time the count has doubled.
const DEFERRALS_LOGGED_MIN: u32 = 4;
/// How long a partition that delivers nothing keeps shared room for which others wait. What it drops is fetched again,
/// so the wait for an ordinary handler must be shorter.
const PARK_AFTER: Duration = Duration::from_millis(500);

/// The state that a partition has once it is open.
#[derive(Debug)]
pub(super) struct PartitionReader {
    pub(in crate::group) core: Arc<Core>,
    pub(in crate::group) window: Window<BufferedRecord>,
    pub(in crate::group) dispatcher: Dispatcher<Arc<ConsumedRecord>>,
    /// The records that an operator has skipped, and that the application still holds.
    pub(super) skipped_in_flight: BTreeSet<Offset>,
    /// The highest log start that the window was truncated to.
    log_start: Offset,
    /// The removed records that the application has not heard of.
    unreported: Option<Truncated>,
    /// Records that were dropped as removed, since the last call of `take_events`.
    removed: u64,
    options: ReadOptions,
    solo: SoloAccess,
    timers: TimerChecks,
    pub(super) erasures: ErasureChecks,
    due: DuePages,
    /// A record with a delivery time was read, so it matters whether the topic has timers.
    has_read_delayed: bool,
    batches: VecDeque<FetchedBatch>,
    /// Opens the first of `batches`.
    opener: BatchOpener,
    cursor: Option<BatchCursor>,
    /// The subscription's records below this offset have been decoded or dropped.
    read_up_to: Offset,
    /// Bytes of the batches that were dropped since the last one that was wanted.
    unwanted_bytes: usize,
    /// Since when the partition has held shared room for which others wait, and has delivered nothing.
    stuck_since: Option<Instant>,
    /// The subscription gets no credit until the window wants to read.
    is_parked: bool,
    /// How many rescans were deferred since one last got a batch.
    deferrals: u32,
    /// Where a batch that cannot be decoded has stopped the partition.
    undecodable_at: Option<Offset>,
    /// Records that the filter did not match, since the last call of `take_events`.
    filtered: u64,
    /// Time headers that could not be parsed, since the last call of `take_events`.
    malformed: u64,
    /// Rescans that were deferred since the last call of `take_events`.
    deferred_rescans: u64,
}

impl PartitionReader {
    /// The subscription starts at the window's next offset.
    pub(in crate::group) fn new(
        owned: &AssignedPartition,
        core: Arc<Core>,
        mut window: Window<BufferedRecord>,
        options: ReadOptions,
        solo: SoloAccess,
    ) -> Self {
        let due = DuePages::new(&options.group, &mut window);
        window.set_age_limit(AgeLimit(core.topic.view().retention));
        Self {
            core,
            dispatcher: Dispatcher::new(owned.claim.partition, owned.control.clone(), &mut window),
            read_up_to: window.next_offset(),
            window,
            skipped_in_flight: BTreeSet::new(),
            log_start: Offset::ZERO,
            unreported: None,
            removed: 0,
            options,
            solo,
            timers: TimerChecks::default(),
            erasures: ErasureChecks::default(),
            due,
            has_read_delayed: false,
            batches: VecDeque::new(),
            opener: BatchOpener::default(),
            cursor: None,
            unwanted_bytes: 0,
            stuck_since: None,
            is_parked: false,
            deferrals: 0,
            undecodable_at: None,
            filtered: 0,
            malformed: 0,
            deferred_rescans: 0,
        }
    }

    /// Queues a fetched batch.
    pub(in crate::group) fn put(&mut self, partition: PartitionId, fetched: FetchedBatch) {
        self.dispatcher.arrived(fetched.from, self.read_up_to, || self.core.cluster.env.now());
        self.batches.push_back(fetched);

        // The earlier owner's committed bound on its deliveries may lie beyond the log's end. Records that were stored
        // after this subscription first opened can't have crashed that owner.
        if self.window.has_unread_suspects()
            && let Some(subscription) = self.core.one(partition)
            && let Some(log_end) = subscription.lock().first_end()
        {
            self.window.limit_suspects(log_end);
        }
    }

    /// The state of a record.
    pub(in crate::group) fn inspect(&self, offset: Offset, clock: &Clock) -> RecordInspection {
        let mut inspection = self.dispatcher.inspect(&self.window, offset, clock);
        let is_waiting = matches!(inspection.stage(), RecordStage::Unread | RecordStage::Queued);
        if is_waiting && self.solo.waits_for_other(&self.window) {
            inspection.set_obstacle(Obstacle::Isolation);
        }

        if inspection.stage() == RecordStage::Unread && self.waits_for_earlier() {
            inspection.set_obstacle(Obstacle::WindowFull);
            inspection.blocking_offset = Some(self.window.done_up_to().get());
        }

        let is_blocked = self.undecodable_at.is_some_and(|at| at >= self.window.next_offset());
        if inspection.stage() == RecordStage::Unread && is_blocked {
            inspection.set_obstacle(Obstacle::UndecodableBatch);
            inspection.blocking_offset = self.undecodable_at.map(Offset::get);
        }
        inspection
    }

    /// Whether partition order keeps the next record unread, because an earlier one is not done.
    fn waits_for_earlier(&self) -> bool {
        self.options.in_order && self.window.done_up_to() < self.window.next_offset()
    }

    /// See [`AssignedPartition::read_problem`].
    pub(super) fn problem(&self, partition: PartitionId) -> Option<&'static str> {
        if self.undecodable_at.is_some_and(|at| at >= self.window.next_offset()) {
            return Some("stops at a batch that can't be decoded");
        }

        let is_leaderless = self.core.topic.view().leader(partition).is_none();
        if is_leaderless {
            return Some("has no leader");
        }

        if self.timers.is_failing() && self.window.has_unchecked_timers() {
            return Some("has timers that wait for its key index");
        }

        if self.erasures.is_failing() {
            return Some("can't learn which of its records are erased");
        }

        if self.due.is_failing() {
            return Some("can't read its delayed records that are due");
        }

        let subscription = self.core.one(partition)?;
        let subscription = subscription.lock();
        let is_failing = subscription.failures() > 0 && subscription.readable_end().is_none();
        is_failing.then_some("is not served by its broker")
    }

    /// See [`AssignedPartition::awaits_fetch`].
    pub(super) fn awaits_fetch(&self, partition: PartitionId) -> bool {
        let readable_end = self.core.one(partition).and_then(|subscription| subscription.lock().readable_end());
        let has_fetched = self.cursor.is_some() || !self.batches.is_empty();
        let awaits_check = self.window.has_unchecked_timers() && !self.timers.is_failing();
        self.window.is_blocked()
            || awaits_check
            || (self.erasures.is_running() && !self.erasures.is_failing())
            || self.due.has_due()
            || (!has_fetched && readable_end.is_none_or(|end| self.read_up_to < end))
    }

    /// See [`AssignedPartition::has_work`].
    pub(super) fn has_work(&self, partition: PartitionId) -> bool {
        let next = self.window.next_offset();
        let readable_end = self.core.one(partition).and_then(|subscription| subscription.lock().readable_end());
        let may_read = !self.window.stops_before(next) && !self.waits_for_earlier();
        let has_unread = may_read && readable_end.is_some_and(|end| next < end);
        let awaits_broker = self.window.has_unchecked_timers() || self.due.has_due() || self.erasures.is_running();
        has_unread || self.window.is_blocked() || awaits_broker || self.window.unsettled() > 0
    }

    /// Returns the events since the last call. `leases` is the number of leases that expired. Every change of the window
    /// ends with this call, so it also frees the solo slot.
    pub(super) fn take_events(&mut self, leases: u64) -> PartitionEvents {
        self.solo.release_unused(&self.window);

        let DropCounts { duplicates, expired } = self.window.take_drop_counts();
        let window = &self.window;
        PartitionEvents {
            dirty: window.is_dirty(),
            urgent: window.is_urgent(),
            pending_dlq: window.has_pending_dlq(),
            leases,
            filtered: std::mem::take(&mut self.filtered),
            malformed: std::mem::take(&mut self.malformed),
            removed: std::mem::take(&mut self.removed),
            replaced: std::mem::take(&mut self.timers.replaced),
            deferred_rescans: std::mem::take(&mut self.deferred_rescans) + std::mem::take(&mut self.due.deferred),
            duplicates,
            expired,
        }
    }

    /// Fires the window's timers and returns the number of leases that expired.
    pub(in crate::group) fn tick(&mut self, clock: &Clock) -> u64 {
        let expired = self.dispatcher.tick(&mut self.window, clock);
        expired.iter().for_each(|&offset| self.window.replace(offset, BufferedRecord::detach));
        expired.len() as u64
    }

    /// See [`ErasureChecks::advance`]. Call this before [`Self::truncate`], which would count an erased record as lost.
    pub(super) fn check_erasures(&mut self, owned: &AssignedPartition, clock: &Clock) -> bool {
        self.erasures.advance(owned, &self.core, &mut self.window, clock)
    }

    /// Drops what was fetched before an erasure and is not in the window. Only the task that calls [`Self::put`] may
    /// seek, or a batch from before the seek could follow it.
    fn drop_outdated(&mut self, owned: &AssignedPartition) {
        let Some(outdated) = self.erasures.take_outdated() else { return };
        self.dispatcher.drop_duplicates(&mut self.window);
        self.due.restart();
        if outdated == Outdated::DuePageAndBatches {
            self.seek(owned, self.read_up_to, Duration::ZERO);
        }
    }

    /// Gives up the unfinished records below the log start, and counts them.
    pub(super) fn truncate(&mut self, log_start: Offset, clock: &Clock) {
        if log_start > self.log_start {
            self.log_start = log_start;
            self.dispatcher.drop_duplicates(&mut self.window);
        }

        let truncated = self.due.truncate(&mut self.window, self.log_start, clock);
        for truncated in std::mem::take(&mut self.due.removed).into_iter().chain(truncated) {
            self.note_removed(truncated);
        }
    }

    fn note_removed(&mut self, mut truncated: Truncated) {
        self.removed += truncated.records;
        if let Some(earlier) = self.unreported.take() {
            truncated.offsets.start = truncated.offsets.start.min(earlier.offsets.start);
            truncated.records += earlier.records;
        }
        self.unreported = Some(truncated);
    }

    /// Truncates the window, and returns the notice of all removed records that the application has not heard of.
    fn report_removed(&mut self, owned: &AssignedPartition, log_start: Offset, clock: &Clock) -> Option<Next> {
        self.truncate(log_start, clock);
        let truncated = self.unreported.take()?;
        Some(Next::Removed(RemovedRecords::new(&owned.topic, owned.claim.partition, truncated)))
    }

    /// Returns the next record for the application.
    ///
    /// Records are decoded only on demand: the reader alternates between asking the window for a delivery and reading
    /// one more record, until the window delivers, the window is full, or nothing more has been fetched.
    pub(in crate::group) fn next(&mut self, owned: &AssignedPartition, turn: Turn, clock: &Clock) -> Next {
        let is_checked = self.check_erasures(owned, clock);
        self.drop_outdated(owned);
        if let Some(notice) = self.report_removed(owned, owned.log_start.get(), clock) {
            return notice;
        }
        if !is_checked {
            return Next::Nothing(self.wake_at(clock));
        }

        match self.dispatcher.gate(&mut self.window, turn, clock) {
            Gate::Pass => {}
            Gate::Duplicate(delivery_id, record, event) => return Next::Record(delivery_id, record, vec![event]),
            Gate::Paused(until) => {
                self.solo.pause(&self.window);
                self.timers.cancel();
                return Next::Nothing(self.wake_at(clock).into_iter().chain(until).min());
            }
            Gate::ProbeDue => return Next::ProbeDue,
        }

        self.note_timers(owned, clock);
        let checked_from = self.timers.finish(owned, &mut self.window, clock);
        self.window.expire_timer_checks(clock.now);

        // Neither index has the records below the log start. They must count as removed before a page passes them.
        let log_start = checked_from.max(self.due.receive(owned, &mut self.window, clock));
        if let Some(notice) = log_start.and_then(|log_start| self.report_removed(owned, log_start, clock)) {
            return notice;
        }
        self.due.finish_page(&mut self.window);

        let next = self.deliver_or_read(owned, turn, clock);
        self.timers.start(owned, &self.core, &self.window);
        let query_at = self.due.start(owned, &self.core, &mut self.window, clock);
        // The next call reports the removed records that a page has counted.
        let query_at = if self.due.removed.is_empty() { query_at } else { Some(clock.now) };
        match next {
            Next::Nothing(wake_at) => Next::Nothing(wake_at.into_iter().chain(query_at).min()),
            next => next,
        }
    }

    /// Turns the checks of timers on once the topic has timers. It may become compacted while the member runs.
    fn note_timers(&mut self, owned: &AssignedPartition, clock: &Clock) {
        // A replay is wanted, whatever has happened to its key.
        let may_have_timers = self.has_read_delayed && owned.origin.is_none();
        if may_have_timers && !self.window.has_timers() && self.core.topic.view().checks_timers() {
            self.window.check_timers(clock.now);
        }
    }

    fn deliver_or_read(&mut self, owned: &AssignedPartition, turn: Turn, clock: &Clock) -> Next {
        if let Some(news) = self.read_ahead(owned, turn, clock) {
            return news;
        }

        loop {
            // An injected fault may hold the next record back.
            if let Some(until) = self.dispatcher.hold(&self.window, turn, clock, || self.core.cluster.env.random()) {
                return Next::Nothing(self.wake_at(clock).into_iter().chain([until]).min());
            }

            if let Some(delivery) = self.deliver(owned, turn, clock) {
                return delivery;
            }

            if !self.window.prepare_read(clock) && !self.dispatcher.reads_beyond(&self.window, clock) {
                return Next::Nothing(self.wake_at(clock));
            }
            if self.read_due(owned, clock) {
                continue;
            }
            if let Some(next) = self.read(owned, clock) {
                return next;
            }
        }
    }

    /// Frees the shared room of a partition that has been unable to deliver for a while, as in a pause or behind a slow
    /// handler. A few such partitions would otherwise stop all matched topics. Returns `next`, with the time to check.
    pub(super) fn park_if_stuck(&mut self, owned: &AssignedPartition, next: Next, clock: &Clock) -> Next {
        let partition = owned.claim.partition;
        let wake_at = match next {
            Next::Nothing(wake_at) => wake_at,
            Next::ProbeDue => None,
            Next::Record(..) | Next::Error(_) | Next::Removed(_) => {
                self.stuck_since = None;
                return next;
            }
        };

        let is_contended = self.core.selection.shared_credit.as_ref().is_some_and(SharedCredit::is_contended);
        if !is_contended || !self.core.one(partition).is_some_and(|subscription| subscription.lock().holds_bytes()) {
            self.stuck_since = None;
            return next;
        }

        let park_at = *self.stuck_since.get_or_insert(clock.now) + PARK_AFTER;
        if clock.now < park_at {
            let wake_at = wake_at.map_or(park_at, |at| at.min(park_at));
            return if matches!(next, Next::ProbeDue) { next } else { Next::Nothing(Some(wake_at)) };
        }

        self.stuck_since = None;
        if self.cursor.is_some() || !self.batches.is_empty() {
            self.is_parked = true;
            self.core.set_parked(partition, true);
            self.seek(owned, self.read_up_to, Duration::ZERO);
        }
        self.window.replace_all(BufferedRecord::detach);
        next
    }

    /// Reads until the window has a new record to choose, if a new record should go before the redeliveries. Returns an
    /// error or a notice of removed records, which the application must get first.
    fn read_ahead(&mut self, owned: &AssignedPartition, turn: Turn, clock: &Clock) -> Option<Next> {
        // `busbar push` gives a record up only while others succeed. So its probe must find another record, even if
        // failing records fill the window and hold all the credit.
        let must_find_other = turn.is_probe() && self.dispatcher.probes_beyond_window();
        if must_find_other {
            self.window.replace_all(BufferedRecord::detach);
        }

        while self.window.prefers_new() {
            let has_room = self.window.prepare_read(clock);
            let may_read = has_room || (must_find_other && self.window.may_read_for_probe());
            if !may_read {
                break;
            }
            match self.read(owned, clock) {
                None => {}
                Some(Next::Nothing(_)) => break,
                Some(news) => return Some(news),
            }
        }
        None
    }

    /// Starts the delivery of the window's next record; `None` if the window has none to deliver now.
    fn deliver(&mut self, owned: &AssignedPartition, turn: Turn, clock: &Clock) -> Option<Next> {
        if self.waits_for_earlier() && twin::holds_key(owned, twin::ANY_KEY) {
            return None;
        }

        let slot = self.solo.acquire(&self.window);
        // `clock` was read before the record was decoded, which can take longer than a short lease lasts.
        let lease_start = Clock { now: self.core.cluster.env.now(), ..*clock };
        let delivery_id = self.window.deliver_unless(&lease_start, slot, |key| twin::holds_key(owned, key))?;
        self.hand_over(delivery_id, turn, clock)
    }

    /// Completes a delivery that the window has started.
    pub(super) fn hand_over(&mut self, delivery_id: DeliveryId, turn: Turn, clock: &Clock) -> Option<Next> {
        let record = self.window.record(delivery_id.offset)?.record.clone();
        if delivery_id.solo {
            self.solo.delivered(delivery_id.offset);
        }

        let random = || self.core.cluster.env.random();
        let events = self.dispatcher.delivered(&mut self.window, (delivery_id, &record), turn, clock, random);
        Some(Next::Record(delivery_id, record, events))
    }

    /// Passes the next row of the index's page to the window. Returns false if there is none to pass now.
    fn read_due(&mut self, owned: &AssignedPartition, clock: &Clock) -> bool {
        if self.waits_for_earlier() || self.window.is_rescanning() {
            return false;
        }
        let Some((page, DueRow { key, record })) = self.due.next_row() else { return false };

        let offset = key.offset;
        let meets_stop = record.as_ref().is_some_and(|(_, view)| self.options.stops_before(owned, view));
        if meets_stop || self.window.stops_before(offset) {
            self.window.stop_before_due(offset);
            self.due.abandon_page();
            return true;
        }

        let wanted = record.filter(|(_, view)| self.core.selection.wants(view));
        let key_hash = wanted.as_ref().and_then(|(_, view)| view.key.as_deref()).map(timer_hash);
        let new_record = wanted.map(|(header, view)| self.describe(owned, &header, view, None, clock).0);
        if self.window.insert_due(&page, key, new_record, clock) {
            self.note_key(offset, key_hash, clock);
        }
        self.due.finish_page(&mut self.window);
        true
    }

    /// Takes one step towards the next record. Returns something if reading cannot go on or there is news for the
    /// application.
    fn read(&mut self, owned: &AssignedPartition, clock: &Clock) -> Option<Next> {
        if self.waits_for_earlier() {
            return Some(self.nothing(clock));
        }

        let partition = owned.claim.partition;
        // Rescans take turns with new records, so the window asks whether new records may be readable at an offset.
        let has_backlog = |offset: Offset| {
            if self.undecodable_at == Some(offset) {
                return false;
            }
            let readable_end = self.core.one(partition).and_then(|subscription| subscription.lock().readable_end());
            readable_end.is_none_or(|end| offset < end)
        };
        let position = self.window.position(clock, has_backlog);

        if self.window.stops_before(position) {
            return Some(self.nothing(clock));
        }
        if position < self.read_up_to {
            // The window wants records that the subscription has passed, as for a rescan.
            self.seek(owned, position, Duration::ZERO);
        }

        if self.cursor.is_some() {
            return self.read_record(owned, position, clock);
        }

        match self.batches.pop_front() {
            Some(fetched) => self.take_batch(owned, fetched, position, clock),
            None => self.wait_for_batch(owned, position, clock),
        }
    }

    /// Moves on to a fetched batch. The batch is decompressed only if it has offsets from `position` on.
    fn take_batch(
        &mut self,
        owned: &AssignedPartition,
        fetched: FetchedBatch,
        position: Offset,
        clock: &Clock,
    ) -> Option<Next> {
        let mut records = None;
        if let Some((header, batch)) = fetched.clone().into_batch()
            && position < header.next_offset()
        {
            records = self.opener.open(header, batch, clock.now);
            if records.is_none() {
                // The batch waits for memory, or another thread is still decompressing it.
                self.batches.push_front(fetched);
                self.stuck_since = None;
                return Some(Next::Nothing(Some(clock.now + self.opener.retry_after())));
            }
        }
        self.opener = BatchOpener::default();
        self.open_batch(owned, fetched, records, clock)
    }

    /// Decides how to reach `position` once all fetched batches are read. Returns `None` if the position has changed.
    fn wait_for_batch(&mut self, owned: &AssignedPartition, position: Offset, clock: &Clock) -> Option<Next> {
        if std::mem::take(&mut self.is_parked) {
            self.core.set_parked(owned.claim.partition, false);
        }

        let distance = position.distance_from(self.read_up_to);
        if distance == 0 && !self.window.is_rescanning() {
            return Some(self.nothing(clock));
        }

        // The subscription is among old records, which may be only in the bucket. New records must not wait for them.
        let subscription = self.core.one(owned.claim.partition);
        let is_stalled = subscription.is_some_and(|subscription| subscription.lock().is_stalled_at(self.read_up_to));
        if is_stalled && distance == 0 {
            self.defer_rescan(owned, position, clock);
            return None;
        }
        if is_stalled || distance >= SEEK_OFFSETS || (distance > 0 && self.unwanted_bytes >= SEEK_BYTES) {
            self.seek(owned, position, Duration::ZERO);
        }

        let timers = [self.wake_at(clock), self.window.rescan_at(clock), Some(clock.now + STALL_CHECK_INTERVAL)];
        Some(Next::Nothing(timers.into_iter().flatten().min()))
    }

    fn defer_rescan(&mut self, owned: &AssignedPartition, offset: Offset, clock: &Clock) {
        self.window.defer_rescan(clock);
        self.deferred_rescans += 1;

        self.deferrals = self.deferrals.saturating_add(1);
        if self.deferrals >= DEFERRALS_LOGGED_MIN && self.deferrals.is_power_of_two() {
            tracing::warn!(
                topic = %owned.topic,
                partition = %owned.claim.partition,
                %offset,
                "delayed records are late, because the broker is overloaded or can't read them from its bucket"
            );
        }
    }

    /// When the next lease, backoff or delay ends.
    pub(in crate::group) fn wake_at(&self, clock: &Clock) -> Option<Instant> {
        self.window.wake_at(clock).into_iter().chain(self.dispatcher.duplicate_lease_end()).min()
    }

    fn nothing(&self, clock: &Clock) -> Next {
        Next::Nothing(self.wake_at(clock).into_iter().chain(self.window.rescan_at(clock)).min())
    }

    /// Drops what has been fetched, and reopens the subscription at `offset` after `delay`.
    fn seek(&mut self, owned: &AssignedPartition, offset: Offset, delay: Duration) {
        let partition = owned.claim.partition;
        // First, so that the credit that is returned below is not granted to the old subscription.
        self.core.seek(partition, offset, delay);
        self.core.consumed(partition, owned.assignment_epoch, self.batches.drain(..).map(|batch| batch.bytes()).sum());
        self.cursor = None;
        self.opener = BatchOpener::default();
        self.read_up_to = offset;
        self.unwanted_bytes = 0;
    }

    /// Starts decoding a fetched batch, if it is wanted and so has `records`.
    ///
    /// `fetched` may also be a notice without a batch: the broker has skipped the offsets below `from`, or, with
    /// `follows_removed`, retention has removed them. Unless a cursor keeps `credit`, the credit is returned at once.
    fn open_batch(
        &mut self,
        owned: &AssignedPartition,
        fetched: FetchedBatch,
        records: Option<BatchRecords>,
        clock: &Clock,
    ) -> Option<Next> {
        let core = self.core.clone();
        let partition = owned.claim.partition;
        let assignment_epoch = owned.assignment_epoch;
        let credit = Arc::new(BatchCredit { core, partition, assignment_epoch, bytes: fetched.bytes() });

        self.read_up_to = fetched.from;
        if fetched.follows_removed {
            return self.report_removed(owned, fetched.from, clock);
        }

        self.window.skip_to(fetched.from);
        let (header, batch) = fetched.into_batch()?;
        if let Some(records) = records {
            if self.window.is_rescanning() {
                self.deferrals = 0;
            }
            self.unwanted_bytes = 0;
            self.cursor = Some(BatchCursor { records, batch, credit });
        } else {
            self.read_up_to = header.next_offset();
            self.unwanted_bytes += batch.len();
        }
        None
    }

    /// Decodes the open batch up to the next wanted record from `position` on, and passes that to the window.
    fn read_record(&mut self, owned: &AssignedPartition, position: Offset, clock: &Clock) -> Option<Next> {
        let cursor = self.cursor.as_mut()?;
        // A rescan reads records for the second time, and must not count them again.
        let is_new = !self.window.is_rescanning();
        let view = match cursor.next_from(position) {
            Some(Ok(view)) => view,
            Some(Err(error)) if is_new => return self.undecodable(owned, position, &error, clock),
            // A rescan meets an error only in a batch that became a dead letter. No record waits behind that error.
            Some(Err(_)) | None => {
                self.close_batch();
                return None;
            }
        };

        let offset = view.offset;
        self.read_up_to = offset.advance(1);
        if self.window.stops_before(offset) || self.options.stops_before(owned, &view) {
            self.window.stop_before(offset);
            return None;
        }

        // The first timer of a partition turns the checks on only below.
        let key_hash = view.key.as_deref().filter(|_| self.window.has_timers() || view.header(DELIVER_AT).is_some());
        let key_hash = key_hash.map(timer_hash);
        if !self.core.selection.wants(&view) {
            self.filtered += u64::from(is_new);
            self.window.skip_to(offset.advance(1));
            self.note_key(offset, key_hash, clock);
            return None;
        }

        let header = *cursor.records.header();
        let credit = Some(cursor.credit.clone());
        let (new_record, malformed) = self.describe(owned, &header, view, credit, clock);
        self.malformed += if is_new { u64::from(malformed) } else { 0 };

        let is_inserted = self.window.insert(new_record, clock);
        self.note_key(offset, key_hash, clock);
        // Neither the few records that a rescan takes from a batch, nor a record that must wait, may hold the credit.
        if is_inserted && (!is_new || self.window.is_deferred(offset)) {
            self.window.replace(offset, BufferedRecord::detach);
        }
        None
    }

    /// Describes a record for the window. Also returns the number of its time headers that are malformed.
    fn describe(
        &mut self,
        owned: &AssignedPartition,
        header: &BatchHeader,
        view: RecordView,
        credit: Option<Arc<BatchCredit>>,
        clock: &Clock,
    ) -> (NewRecord<BufferedRecord>, u32) {
        let id = self.options.dedup.as_ref().and_then(|dedup| dedup.identity(header, &view));
        if id.is_some() && view.key.is_none() {
            self.options.keyless_warning.note(&self.core.topic);
        }

        let (times, malformed) = Times::read(|name| view.header(name).map(AsRef::as_ref));
        if times.due_ms.is_some() {
            self.has_read_delayed = true;
            self.note_timers(owned, clock);
        }
        (NewRecord { id, times, ..new_record(owned, view, credit, None) }, malformed)
    }

    fn note_key(&mut self, offset: Offset, key_hash: Option<u64>, clock: &Clock) {
        if let Some(key_hash) = key_hash.filter(|_| self.window.has_timers()) {
            self.window.note_key(offset, key_hash, clock.now);
        }
    }

    fn close_batch(&mut self) {
        if let Some(cursor) = self.cursor.take() {
            self.read_up_to = cursor.records.end();
            self.window.skip_to(self.read_up_to);
        }
    }

    /// Handles the open batch, which cannot be decoded from `offset` on. The whole batch becomes one dead letter, which
    /// stands for its remaining offsets. If that is not possible, the partition stops here.
    fn undecodable(
        &mut self,
        owned: &AssignedPartition,
        offset: Offset,
        error: &BatchError,
        clock: &Clock,
    ) -> Option<Next> {
        let BatchCursor { batch, records, .. } = self.cursor.as_ref()?;
        let header = *records.header();
        let timestamp_ms = header.max_timestamp_ms;
        let view = RecordView::new(offset, timestamp_ms, None, Some(batch.clone()));
        if self.options.stops_before(owned, &view) {
            self.window.stop_before(offset);
            return None;
        }

        if batch.len() > self.options.dead_batch_bytes_max {
            self.undecodable_at = Some(offset);
            self.seek(owned, offset, UNDECODABLE_RETRY);
            let error =
                ConsumeError::undecodable(&owned.topic, owned.claim.partition, offset..header.next_offset(), error);
            return Some(Next::Error(error));
        }

        let reason = format!("its batch cannot be decoded: {error}");
        let topic = &owned.topic;
        let partition = owned.claim.partition;
        tracing::warn!(%topic, %partition, %offset, %error, "a batch that cannot be decoded becomes a dead letter");
        self.window.insert_failed(
            new_record(owned, view.detached(), None, Some(header.record_count)),
            reason.into(),
            clock,
        );
        self.close_batch();
        None
    }
}

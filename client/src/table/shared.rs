//! The state that a table's handles share with its two tasks. One task applies a consumer's records. The other finds out
//! when the table has loaded, whether it must load again, and when it can forget tombstones.
//!
//! A *load* is one consumer's reading of the topic, from the start and for as long as it misses nothing.
//!
//! Invariant: the positions and the gaps are those of the current load, and change only under the state's lock.

use std::{
    collections::BTreeMap,
    sync::{Arc, Weak},
    time::Duration,
};

use busbar_proto::Reason;
use parking_lot::RwLock;
use tokio::sync::{Notify, watch};

use super::{changes::Feed, entries::Entries};
use crate::{
    consumer::{
        ConsumedRecord, Consumer, ConsumerBuilder, Core,
        backlog::{Ends, RECORDS_PER_CHECK},
        bounds::{self, SpanEnd},
        gaps::{Gaps, Horizons, Ranges},
    },
    error::{ConsumeError, TableError},
    runtime::task::Tasks,
};

/// The delay before the ends are looked up again, after a failure or for further tombstones.
const LOOKUP_INTERVAL: Duration = Duration::from_secs(2);
/// The least time between two checks for gaps alone. Each transaction leaves a gap.
const GAP_CHECK_INTERVAL: Duration = Duration::from_secs(30);
const HALF_DELETED: &str = "deleted keys still have a value in another partition, and come back once compaction has \
                            removed their tombstones; `busbar pub --tombstone` deletes a key in all partitions";

#[derive(Debug)]
pub(super) struct Shared {
    /// That of the first consumer, for its topic and cluster.
    pub(super) core: Arc<Core>,
    /// Not the consumer's tasks: those stop when a runtime drops the consumer, which would hide the runtime's end.
    pub(super) tasks: Tasks,
    memory_bytes: usize,
    pub(super) state: RwLock<State>,
    /// The records before these offsets are applied. Also notified when the table stops or starts another load.
    positions: watch::Sender<BTreeMap<u32, u64>>,
    /// Notified when there is a tombstone to forget or a load to finish.
    needs_maintenance: Notify,
    gap_noted: Notify,
    load_started: Notify,
}

#[derive(Debug, Default)]
pub(super) struct State {
    pub(super) entries: Entries,
    /// The entries of a later load, until it has caught up.
    replacement: Option<Entries>,
    /// The number of the current load.
    load: u64,
    gaps: Gaps,
    pub(super) feeds: Vec<Weak<Feed>>,
    /// The table has caught up at least once.
    pub(super) is_loaded: bool,
    failure: Option<TableError>,
}

impl State {
    pub(super) fn check_running(&self) -> Result<(), TableError> {
        self.failure.clone().map_or(Ok(()), Err)
    }

    /// Makes the entries of the current load, which has caught up, those that callers get.
    fn finish_load(&mut self) {
        self.is_loaded = true;
        let Some(replacement) = self.replacement.take() else { return };
        let changes = self.entries.differences(&replacement) as u64;
        self.entries = replacement;
        if changes > 0 {
            self.feeds.iter().filter_map(Weak::upgrade).for_each(|feed| feed.miss(changes));
        }
    }
}

impl Shared {
    pub(super) fn new(core: Arc<Core>, memory_bytes: usize, horizons: Horizons) -> Self {
        Self {
            tasks: core.cluster.tasks.child(),
            core,
            memory_bytes,
            state: RwLock::new(State { gaps: Gaps::new(horizons), ..State::default() }),
            positions: watch::Sender::default(),
            needs_maintenance: Notify::new(),
            gap_noted: Notify::new(),
            load_started: Notify::new(),
        }
    }

    /// Applies records until the table stops: those of `consumer`, and in later loads those of one from `builder`.
    pub(super) async fn follow(self: Arc<Self>, mut consumer: Consumer, builder: ConsumerBuilder) {
        let mut load = 0;
        let failure = loop {
            tokio::select! {
                biased;
                () = self.end_of(load) => {}
                read = self.read(&mut consumer, load) => {
                    if let Err(failure) = read {
                        break failure;
                    }
                }
            }

            load = self.current_load();
            match builder.reopen(self.core.topic.clone()) {
                Ok(reopened) => consumer = reopened,
                Err(error) => break error.into(),
            }
        };
        self.stop(failure);
    }

    fn current_load(&self) -> u64 {
        self.state.read().load
    }

    /// Waits until another load has started.
    async fn end_of(&self, load: u64) {
        while self.current_load() == load {
            self.load_started.notified().await;
        }
    }

    /// Applies the consumer's records. Returns `Ok` if the next ones are gone, after it has started another load.
    async fn read(&self, consumer: &mut Consumer, load: u64) -> Result<(), TableError> {
        let topic = &*self.core.topic.name;
        let mut unpublished = 0;
        let mut has_seen_keyless = false;
        loop {
            let next = consumer.next_unless(|consumer| {
                self.publish_positions(consumer, load);
                false
            });
            let record = match next.await {
                Ok(Some(record)) => record,
                Ok(None) => continue,
                Err(ConsumeError::Refused { refusal, .. }) if refusal.reason == Reason::OffsetOutOfRange => {
                    let mut state = self.state.write();
                    if state.load == load {
                        let horizons = std::mem::take(&mut state.gaps.first_horizons);
                        self.start_load(&mut state, horizons, &refusal.message);
                    }
                    return Ok(());
                }
                Err(error) if error.is_retryable() => {
                    tracing::warn!(topic, %error, "the table can't read a partition; retrying");
                    continue;
                }
                Err(error) => return Err(error.into()),
            };

            self.apply(&record, load)?;
            if record.key().is_none() && !std::mem::replace(&mut has_seen_keyless, true) {
                tracing::warn!(topic, "the table ignores records without a key");
            }

            unpublished = (unpublished + 1) % RECORDS_PER_CHECK;
            if unpublished == 0 {
                self.publish_positions(consumer, load);
            }
        }
    }

    fn publish_positions(&self, consumer: &Consumer, load: u64) {
        let positions = consumer.positions();
        let mut state = self.state.write();
        if state.load != load {
            return;
        }

        for (&partition, &position) in &positions {
            let has_passed_gap = state.gaps.note_position(partition, position);
            if has_passed_gap {
                self.gap_noted.notify_one();
            }
        }
        self.positions.send_replace(positions);
    }

    fn apply(&self, record: &ConsumedRecord, load: u64) -> Result<(), TableError> {
        let partitions = self.core.topic.view().partitions().max(record.partition() + 1);
        let flat = record.key().map(|_| record.flattened());
        let mut guard = self.state.write();
        let state = &mut *guard;
        if state.load != load {
            return Ok(());
        }

        let follows_gap = state.gaps.note_record(record.partition(), record.offset());
        if follows_gap {
            self.gap_noted.notify_one();
        }
        if record.is_null() && partitions > 1 {
            self.needs_maintenance.notify_one();
        }

        let (Some(flat), Some(key)) = (flat, record.key()) else { return Ok(()) };
        let entries = state.replacement.as_mut().unwrap_or(&mut state.entries);
        let is_change = entries.apply(flat, partitions);
        if entries.bytes() > self.memory_bytes {
            let topic = self.core.topic.name.to_string();
            return Err(TableError::TooLarge { topic, keys: entries.records().len(), limit: self.memory_bytes });
        }

        if is_change && state.replacement.is_none() && !state.feeds.is_empty() {
            let change = match state.entries.get(key) {
                Some(value) => ConsumedRecord::from_flat(self.core.topic.name.clone(), value),
                None if record.is_null() => record.detached(),
                // An older value has replaced the key's value, and a tombstone of another partition hides that one.
                None => {
                    state.feeds.iter().filter_map(Weak::upgrade).for_each(|feed| feed.miss(1));
                    return Ok(());
                }
            };
            state.feeds.iter().filter_map(Weak::upgrade).for_each(|feed| feed.push(&change));
        }
        Ok(())
    }

    fn start_load(&self, state: &mut State, horizons: Horizons, cause: &str) {
        tracing::warn!(topic = %self.core.topic.name, cause, "the table loads again");
        state.load += 1;
        state.replacement = Some(Entries::default());
        state.gaps = Gaps::new(horizons);

        self.positions.send_modify(BTreeMap::clear);
        self.load_started.notify_one();
        self.needs_maintenance.notify_one();
    }

    /// Frees the entries, which would go out of date, and gives every caller the `failure`.
    pub(super) fn stop(&self, failure: TableError) {
        let mut state = self.state.write();
        if state.failure.is_some() {
            return;
        }

        tracing::error!(topic = %self.core.topic.name, "{failure}");
        state.failure = Some(failure);
        state.entries = Entries::default();
        state.replacement = None;
        state.feeds.iter().filter_map(Weak::upgrade).for_each(|feed| feed.changed.notify_one());
        self.positions.send_modify(BTreeMap::clear);
        drop(state);

        self.tasks.stop();
    }

    /// Waits until every record that is stored now has been applied, by a load that has missed no tombstone.
    pub(super) async fn catch_up(&self) -> Result<(), TableError> {
        loop {
            let load = self.current_load();
            self.reach_ends(load).await?;

            let unchecked = self.state.read().gaps.unchecked.clone();
            let mut horizons = Horizons::default();
            if !unchecked.is_empty() {
                let topic = &self.core.topic.name;
                let (_, described) = bounds::find(&self.core.cluster, topic, None, SpanEnd::HighWatermark).await?;
                horizons = Horizons::of(&described, self.core.cluster.env.unix_ms());
            }

            let is_complete = self.settle(load, &unchecked, horizons)?;
            if is_complete {
                return Ok(());
            }
        }
    }

    /// Waits until `load` has applied every record that is stored now, or has been replaced.
    async fn reach_ends(&self, load: u64) -> Result<(), TableError> {
        self.state.read().check_running()?;
        let mut ends = Ends::find(self.core.clone(), None).await?;

        let mut positions = self.positions.subscribe();
        loop {
            let has_caught_up = ends.are_reached(&positions.borrow_and_update());
            self.state.read().check_running()?;
            if has_caught_up || self.current_load() != load {
                return Ok(());
            }

            if crate::time::timeout(self.core.cluster.request_timeout, positions.changed()).await.is_err() {
                ends.warn_of_stall(&self.core.topic.name);
            }
        }
    }

    /// Finishes a load that has caught up, or starts another. Returns whether the entries are complete.
    fn settle(&self, load: u64, unchecked: &Ranges, horizons: Horizons) -> Result<bool, TableError> {
        let mut state = self.state.write();
        state.check_running()?;
        if state.load != load {
            return Ok(false);
        }

        let is_complete = state.gaps.check(unchecked, &horizons);
        if is_complete {
            let is_first = !state.is_loaded;
            state.finish_load();
            let keys = if is_first { state.entries.half_deleted() } else { 0 };
            if keys > 0 {
                tracing::warn!(topic = %self.core.topic.name, keys, "{HALF_DELETED}");
            }
        } else {
            self.start_load(&mut state, horizons, "compaction may have removed tombstones before they were read");
        }
        Ok(is_complete)
    }

    /// Catches up at the start, and then whenever the table needs it.
    pub(super) async fn maintain(self: Arc<Self>) {
        let mut gap_pause = Duration::ZERO;
        loop {
            match self.catch_up().await {
                Ok(()) => {
                    let has_tombstones = self.state.write().entries.age_tombstones();
                    if !has_tombstones {
                        let gap_due = async {
                            crate::time::sleep(gap_pause).await;
                            self.gap_noted.notified().await;
                        };
                        gap_pause = tokio::select! {
                            biased;
                            () = self.needs_maintenance.notified() => Duration::ZERO,
                            () = gap_due => GAP_CHECK_INTERVAL,
                        };
                    }
                }
                // A lasting cause, such as a denial, reaches the consumer too, which stops the table.
                Err(error) => tracing::debug!(topic = %self.core.topic.name, %error, "the table can't find its end"),
            }
            crate::time::sleep(LOOKUP_INTERVAL).await;
        }
    }
}

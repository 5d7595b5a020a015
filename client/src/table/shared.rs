//! The state that a table's handles share with its two tasks. One task applies a consumer's records. The other finds out
//! when the table has loaded, and when it can forget tombstones.

use std::{
    collections::BTreeMap,
    sync::{Arc, Weak},
    time::Duration,
};

use bytes::Bytes;
use parking_lot::RwLock;
use tokio::sync::{Notify, watch};

use super::{changes::Feed, entries::Entries};
use crate::{
    consumer::{
        ConsumedRecord, Consumer, Core,
        backlog::{Ends, RECORDS_PER_CHECK},
    },
    error::TableError,
    runtime::task::Tasks,
};

/// The delay before the ends are looked up again, after a failure or for further tombstones.
const LOOKUP_INTERVAL: Duration = Duration::from_secs(2);

#[derive(Debug)]
pub(super) struct Shared {
    pub(super) core: Arc<Core>,
    /// Not the consumer's tasks: those stop when a runtime drops the consumer, which would hide the runtime's end.
    pub(super) tasks: Tasks,
    memory_bytes: usize,
    pub(super) state: RwLock<State>,
    /// The records before these offsets are applied. Also notified when the table stops.
    positions: watch::Sender<BTreeMap<u32, u64>>,
    tombstone_kept: Notify,
}

#[derive(Debug, Default)]
pub(super) struct State {
    pub(super) entries: Entries,
    pub(super) feeds: Vec<Weak<Feed>>,
    /// The table has caught up at least once.
    pub(super) is_loaded: bool,
    failure: Option<TableError>,
}

impl State {
    pub(super) fn check_running(&self) -> Result<(), TableError> {
        self.failure.clone().map_or(Ok(()), Err)
    }
}

impl Shared {
    pub(super) fn new(core: Arc<Core>, memory_bytes: usize) -> Self {
        let positions = watch::Sender::default();
        let tasks = core.cluster.tasks.child();
        Self { core, tasks, memory_bytes, state: RwLock::default(), positions, tombstone_kept: Notify::new() }
    }

    /// Applies the consumer's records until the table stops.
    pub(super) async fn follow(self: Arc<Self>, mut consumer: Consumer) {
        let topic = &*self.core.topic.name;
        let publish = |consumer: &Consumer| drop(self.positions.send_replace(consumer.positions()));
        let mut unpublished = 0;
        let mut has_seen_keyless = false;

        let failure = loop {
            let next = consumer.next_unless(|consumer| {
                publish(consumer);
                false
            });
            let record = match next.await {
                Ok(Some(record)) => record.detached(),
                Ok(None) => continue,
                Err(error) if error.is_retryable() => {
                    tracing::warn!(topic, %error, "the table can't read a partition; retrying");
                    continue;
                }
                Err(error) => break error.into(),
            };

            if let Some(key) = record.key() {
                if let Err(failure) = self.apply(key, &record) {
                    break failure;
                }
            } else if !std::mem::replace(&mut has_seen_keyless, true) {
                tracing::warn!(topic, "the table ignores records without a key");
            }

            unpublished = (unpublished + 1) % RECORDS_PER_CHECK;
            if unpublished == 0 {
                publish(&consumer);
            }
        };
        self.stop(failure);
    }

    fn apply(&self, key: &Bytes, record: &ConsumedRecord) -> Result<(), TableError> {
        // The records of a partition that is added later are newer than this tombstone.
        let keeps_tombstone = record.is_null() && self.core.topic.view().partitions() > 1;
        let mut state = self.state.write();
        let is_change = state.entries.apply(key, record, keeps_tombstone);
        if state.entries.bytes() > self.memory_bytes {
            let topic = self.core.topic.name.to_string();
            return Err(TableError::TooLarge { topic, keys: state.entries.records().len(), limit: self.memory_bytes });
        }

        if is_change {
            state.feeds.iter().filter_map(Weak::upgrade).for_each(|feed| feed.push(record));
        }
        if keeps_tombstone {
            self.tombstone_kept.notify_one();
        }
        Ok(())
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
        state.feeds.iter().filter_map(Weak::upgrade).for_each(|feed| feed.changed.notify_one());
        drop(state);

        self.positions.send_modify(BTreeMap::clear);
        self.tasks.stop();
    }

    /// Waits until every record that is stored now has been applied.
    pub(super) async fn catch_up(&self) -> Result<(), TableError> {
        self.state.read().check_running()?;
        let mut ends = Ends::find(self.core.clone(), None).await?;

        let mut positions = self.positions.subscribe();
        loop {
            let has_caught_up = ends.are_reached(&positions.borrow_and_update());
            self.state.read().check_running()?;
            if has_caught_up {
                self.state.write().is_loaded = true;
                return Ok(());
            }

            if crate::time::timeout(self.core.cluster.request_timeout, positions.changed()).await.is_err() {
                ends.warn_of_stall(&self.core.topic.name);
            }
        }
    }

    /// Catches up at the start, and then whenever there are tombstones to forget.
    pub(super) async fn maintain(self: Arc<Self>) {
        loop {
            match self.catch_up().await {
                Ok(()) => {
                    let has_tombstones = self.state.write().entries.age_tombstones();
                    if !has_tombstones {
                        self.tombstone_kept.notified().await;
                    }
                }
                // A lasting cause, such as a denial, reaches the consumer too, which stops the table.
                Err(error) => tracing::debug!(topic = %self.core.topic.name, %error, "the table can't find its end"),
            }
            crate::time::sleep(LOOKUP_INTERVAL).await;
        }
    }
}

//! The section index of a shared group: where each partition's records are in the group's log. With it, reading one
//! partition does not cost the bytes of the others.
//!
//! A *location* says where a section is stored.
//!
//! ```text
//!   apply, or the log ─▶ builder ─▶ tail, in memory ─▶ blocks, in the state store
//! ```
//! The index is derived from the log, and each replica has its own. A part that is lost or damaged is built again.
//!
//! Invariants: only sections that were committed and stored are indexed. No bytes are returned for a location unless
//! they have its CRC, or come from a verified entry and begin at its offset.

mod builder;
mod refresh;
mod rows;
mod tail;

use std::{io, sync::Arc};

use busbar_machine::partition::{Location, SetMachine, SlotMap};
use busbar_proto::{LogIndex, Offset, PartitionId};
use busbar_storage::ReadError;
use parking_lot::{Mutex, RwLock};
use tokio::sync::{Notify, oneshot, watch};

use self::{builder::Builder, refresh::Refresh, rows::Rows, tail::Tail};
use crate::{
    env::{StateStore, Tasks},
    partition::log::bounds,
    raft::Group,
};

/// How far the builder is.
#[derive(Clone, Debug, Default)]
struct Progress {
    /// All entries below this one are indexed.
    next: LogIndex,
    /// Why the builder does not get further.
    failure: Option<String>,
}

/// The section index of one replica.
pub(super) struct SectionIndex {
    group: Arc<Group<SetMachine>>,
    rows: Rows,
    tail: RwLock<Tail>,
    progress: watch::Sender<Progress>,
    /// Each partition's high watermark, so that an entry wakes only the readers of its own partitions.
    readable: SlotMap<PartitionId, watch::Sender<Offset>>,
    /// Tells the builder that the tail is due to be stored, that the index is damaged, or of a refresh.
    attention: Notify,
    requested_refresh: Mutex<Option<Refresh>>,
}

impl SectionIndex {
    /// Loads the index in the background, and keeps it up to date until `tasks` is cancelled.
    pub(super) fn start(
        group: Arc<Group<SetMachine>>,
        partitions: &[PartitionId],
        store: Arc<dyn StateStore>,
        tasks: &Tasks,
    ) -> Arc<Self> {
        let index = Arc::new(Self {
            rows: Rows::new(group.id(), store, tasks.clone()),
            group,
            tail: RwLock::default(),
            progress: watch::Sender::default(),
            readable: partitions.iter().map(|partition| (*partition, watch::Sender::default())).collect(),
            attention: Notify::new(),
            requested_refresh: Mutex::default(),
        });
        tasks.spawn("index sections", Builder::new(index.clone()).run());
        index
    }

    /// Watches the offset below which a partition has records to read.
    ///
    /// # Panics
    /// If the partition is not in the group.
    pub(super) fn watch(&self, partition: PartitionId) -> watch::Receiver<Offset> {
        self.readable.get(partition).expect("a partition of the group").subscribe()
    }

    /// The section that has `offset`, and some of those after it. `offset` must be below the high watermark. Cancel
    /// safe.
    ///
    /// # Errors
    /// [`ReadError::Purged`] if the log start has passed `offset`.
    pub(super) async fn locations(&self, partition: PartitionId, offset: Offset) -> Result<Vec<Location>, ReadError> {
        if let Some(found) = self.tail.read().locations(partition, offset) {
            return Ok(found);
        }

        // The builder may not have reached the offset yet, or has moved its location to the store. The lookup repeats
        // only if the generation changes meanwhile, which a rebuild or a refresh of the index does.
        loop {
            let generation = self.tail.read().generation();
            self.wait_until_complete().await?;
            if let Some(found) = self.tail.read().locations(partition, offset) {
                return Ok(found);
            }

            let block = self.rows.locations(partition, offset).await.map_err(|error| self.failed(error))?;
            if block.first().is_some_and(|first| first.base_offset <= offset) {
                return Ok(block);
            }
            if offset < bounds(&self.group, Some(partition)).0 {
                return Err(ReadError::Purged { first: self.group.log().state().first.unwrap_or(0) });
            }

            // A retained offset is in neither the tail nor the store. That is damage, unless a rebuild or refresh came
            // between.
            if generation == self.tail.read().generation() {
                return Err(self.report_damage(generation, partition, offset));
            }
        }
    }

    /// The partition's oldest section with a retained record. Cancel safe.
    pub(super) async fn first(&self, partition: PartitionId) -> Result<Option<Location>, ReadError> {
        loop {
            let (log_start, high_watermark) = bounds(&self.group, Some(partition));
            if log_start >= high_watermark {
                return Ok(None);
            }

            let generation = {
                let tail = self.tail.read();
                match tail.first_retained(partition, log_start) {
                    None => tail.generation(),
                    known => return Ok(known),
                }
            };

            match self.locations(partition, log_start).await {
                Ok(found) => {
                    self.tail.write().set_first_retained(generation, partition, found[0]);
                    return Ok(Some(found[0]));
                }
                Err(ReadError::Purged { .. }) => {}
                Err(error) => return Err(error),
            }
        }
    }

    /// The offset of the first retained section that `is_found` accepts, or the high watermark. `is_found` must also
    /// accept all later sections. Cancel safe.
    pub(super) async fn search(
        &self,
        partition: PartitionId,
        is_found: impl Fn(&Location) -> bool,
    ) -> Result<Offset, ReadError> {
        let mut high = bounds(&self.group, Some(partition)).1;
        let mut low = match self.first(partition).await? {
            Some(first) if is_found(&first) => return Ok(first.base_offset),
            Some(first) => first.next_offset(),
            None => return Ok(high),
        };

        // A binary search by blocks, with the result in `low..=high`. Retention finds its result near the log start, so
        // that is read first.
        let mut probe = low;
        while low < high {
            let block = self.locations(partition, probe).await?;
            match block.iter().position(&is_found) {
                Some(0) => high = block[0].base_offset,
                Some(at) => return Ok(block[at].base_offset),
                None => low = block[block.len() - 1].next_offset(),
            }
            probe = Offset::new(low.get().midpoint(high.get()));
        }
        Ok(high)
    }

    /// The length of a partition's retained sections, and the [`Location::bytes_through`] of its last one. Cancel safe.
    pub(super) async fn bytes(&self, partition: PartitionId) -> Result<(u64, u64), ReadError> {
        loop {
            let generation = self.tail.read().generation();
            self.wait_until_complete().await?;
            let first = self.first(partition).await?;
            let tail = self.tail.read();
            if tail.generation() == generation {
                let total = tail.end(partition).bytes;
                return Ok((first.map_or(0, |first| total.saturating_sub(first.bytes_before)), total));
            }
        }
    }

    /// Has the builder update the locations of rewritten sections, and waits until it has finished or failed. Cancel
    /// safe.
    pub(super) async fn refresh(&self) {
        if self.wait_until_complete().await.is_err() {
            return;
        }

        let (done, finished) = oneshot::channel();
        let mut progress = self.progress.subscribe();
        *self.requested_refresh.lock() = Some(Refresh::new(done));
        self.attention.notify_one();
        let failed = async { drop(progress.wait_for(|progress| progress.failure.is_some()).await) };
        tokio::select! {
            biased;
            _ = finished => {}
            () = failed => {}
        }
    }

    /// Changes when the index is built again or refreshed, and its byte counts with it.
    pub(super) fn generation(&self) -> u64 {
        self.tail.read().generation()
    }

    /// Waits until everything that is applied now is indexed.
    async fn wait_until_complete(&self) -> Result<(), ReadError> {
        let end = applied_end(&self.group.machine().read());
        let mut progress = self.progress.subscribe();
        let reached = progress.wait_for(|progress| progress.next >= end || progress.failure.is_some()).await;
        if let Ok(reached) = &reached
            && reached.next < end
            && let Some(failure) = &reached.failure
        {
            return Err(self.failed(failure));
        }
        Ok(())
    }

    /// Has the index built again, unless that has happened since `generation`. Returns the error for the caller.
    pub(super) fn report_damage(&self, generation: u64, partition: PartitionId, offset: Offset) -> ReadError {
        if self.tail.write().set_damaged(generation) {
            let group = self.group.id();
            tracing::warn!(%group, %partition, %offset, "the section index is damaged; building it again from the log");
            self.attention.notify_one();
        }
        self.failed("it is being built again: retry")
    }

    fn failed(&self, why: impl std::fmt::Display) -> ReadError {
        let source = io::Error::other(format!("the section index is not available: {why}"));
        ReadError::Io { group: self.group.log().id(), source }
    }
}

/// The index after the last applied entry.
fn applied_end(machine: &SetMachine) -> LogIndex {
    machine.applied().map_or_else(LogIndex::default, |at| at.index.next())
}

//! Keeps up to date the index that finds each partition's records in a Raft log with several partitions. The builder
//! takes the locations that apply has just found. After a restart, for a rebuild, or after falling behind, it reads the
//! heads of applied entries.
//!
//! New locations collect in memory, in the tail, and are then stored as *rows* with a manifest. A refresh corrects the
//! rows after compaction.

use std::{convert::Infallible, error::Error, sync::Arc, time::Duration};

use busbar_machine::partition::{Location, Manifest, SetHead, SetMachine};
use busbar_planted::{Bug, planted};
use busbar_proto::{LogIndex, LogPosition, Offset, PartitionId};
use busbar_storage::{Entry, ReadError, ReadMode};
use tokio::sync::watch;

use super::{Progress, SectionIndex, applied_end, refresh::Refresh};
use crate::{
    raft::{AppliedState, adapter::convert},
    util::when_woken::WhenWoken,
};

/// The tail is stored when it has this many locations, which bounds its memory.
pub(super) const TAIL_LOCATIONS: usize = 16 << 10;
/// The tail is also stored after this many bytes of sections or half a segment, and after this time. That bounds what a
/// restart reads.
const TAIL_BYTES: u64 = 64 << 20;
const TAIL_AGE: Duration = Duration::from_secs(30);
/// Each group adds up to this many milliseconds, so that groups that started together do not store together.
const TAIL_AGE_SPREAD_MS: u64 = 10_000;
/// A tail below both sizes waits for this many periods. Thousands of slow groups would otherwise each cost a sync in
/// every period.
const SHORT_TAIL_PERIODS: u32 = 20;
const SHORT_TAIL_LOCATIONS: usize = 128;
const SHORT_TAIL_BYTES: u64 = 256 << 10;
/// The bytes of heads in one read.
pub(super) const READ_BYTES: usize = 256 << 10;
/// The delay after the log or the state store has failed.
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// After this many failed passes in a row, an entry with an I/O error counts as damaged.
const IO_ATTEMPTS: u32 = 6;

pub(super) type Failure = Box<dyn Error + Send + Sync>;

/// The entries that one pass could not read. They may never be repaired, so the index goes on without them.
#[derive(Default)]
struct Damage {
    entries: Vec<LogIndex>,
    /// Each partition's high watermark and log time at the end of the pass, which show what it has lost.
    ends: Vec<(PartitionId, Offset, i64)>,
}

impl Damage {
    /// Notes an unreadable entry. Returns the new end of the pass, which must match the state that `ends` comes from.
    fn record(&mut self, entry: LogIndex, machine: &SetMachine) -> LogIndex {
        self.entries.push(entry);
        let ends = machine.partitions().filter_map(|(slot, it)| Some((slot?, it.high_watermark(), it.log_time_ms())));
        self.ends = ends.collect();
        applied_end(machine)
    }
}

/// The only writer of a [`SectionIndex`].
pub(super) struct Builder {
    index: Arc<SectionIndex>,
}

impl Drop for Builder {
    fn drop(&mut self) {
        self.index.progress.send_modify(|progress| progress.failure = Some("the replica has stopped".to_owned()));
    }
}

impl Builder {
    pub(super) fn new(index: Arc<SectionIndex>) -> Self {
        Self { index }
    }

    /// Loads the stored index, and then extends and stores it until a reader finds a location missing or wrong. The
    /// stored rows are then deleted, and the index is built again from the log.
    pub(super) async fn run(self) {
        let mut trusts_rows = true;
        loop {
            while let Err(failure) = self.load(trusts_rows).await {
                self.pause_after(&failure).await;
            }

            tokio::select! {
                biased;
                () = WhenWoken::new(self.store_until_damaged()) => {}
                never = self.follow() => match never {},
            }

            self.index.progress.send_replace(Progress::default());
            self.index.tail.write().clear();
            trusts_rows = false;
        }
    }

    /// Continues from the newest stored manifest that this log confirms. A crash can leave the index ahead of the log.
    async fn load(&self, trusts_rows: bool) -> Result<(), Failure> {
        let SectionIndex { group, rows, tail, readable, .. } = &*self.index;
        let end = applied_end(&group.machine().read());
        let mut kept = if trusts_rows { rows.manifest_below(end).await? } else { None };
        if let Some(Manifest { at, .. }) = &kept
            && !group.log().term_of(at.index.get()).await.is_ok_and(|term| term == at.term.get())
        {
            kept = None;
        }

        rows.truncate(kept.as_ref(), readable.keys()).await?;
        if let Some(mut manifest) = kept {
            // `IndexSkipsSection` is a deliberate bug for the simulator's self-test.
            if planted(Bug::IndexSkipsSection) {
                manifest.at.index = manifest.at.index.next();
            }
            tail.write().resume(manifest);
        }
        Ok(())
    }

    async fn follow(&self) -> Infallible {
        let mut applied = self.index.group.machine().watch();
        self.wake_all_readers();
        let mut failures = 0_u32;
        loop {
            applied.mark_unchanged();
            let skips_io_errors = failures >= IO_ATTEMPTS;
            let caught_up = self.catch_up(skips_io_errors).await;
            failures = if caught_up.is_ok() { 0 } else { failures.saturating_add(1) };
            match caught_up {
                Ok(()) => self.keep_up(&mut applied).await,
                Err(failure) => self.pause_after(&failure).await,
            }
        }
    }

    /// Indexes entries as they are applied. Returns when the machine lacks some of their locations.
    async fn keep_up(&self, applied: &mut watch::Receiver<AppliedState>) {
        // The sender lives as long as the group, which the index holds.
        while applied.changed().await.is_ok() {
            let from = self.index.tail.read().next_index();
            let recent = {
                let machine = self.index.group.machine().read();
                // An installed checkpoint moves the log starts, and `catch_up` tells the readers.
                let has_new_checkpoint = machine.installed_at().is_some_and(|installed| installed >= from);
                if has_new_checkpoint {
                    return;
                }
                machine.locations_since(from).zip(machine.applied())
            };

            let Some((found, at)) = recent else { return };
            self.add_locations(&found, at, &[]);
            self.report_progress(at.index.next());
        }
    }

    /// Indexes everything that is applied, from the log.
    ///
    /// A damaged entry must not make all later records unreadable, so the pass skips it. The offsets that a partition
    /// then lacks get a location in the damaged entry, so that reading them fails instead of skipping records.
    async fn catch_up(&self, skips_io_errors: bool) -> Result<(), Failure> {
        let SectionIndex { group, tail, .. } = &*self.index;
        let (mut end, installed_at) = {
            let machine = group.machine().read();
            (applied_end(&machine), machine.installed_at())
        };

        // An installed checkpoint, a Raft snapshot from the leader, replaces all entries up to its own.
        let mut from = tail.read().next_index();
        if let Some(installed_at) = installed_at.filter(|at| *at >= from) {
            from = installed_at.next();
            self.wake_all_readers(); // their log starts have moved
        }

        let mut damage = Damage::default();
        while from < end {
            from = match group.log().read(from.get(), end.get(), READ_BYTES, ReadMode::HeadOnly).await {
                Ok(entries) => self.add(&entries, &damage.entries)?.ok_or("the log has returned no entry")?,
                Err(ReadError::Purged { first }) => {
                    self.wake_all_readers();
                    LogIndex::new(first)
                }
                Err(error @ ReadError::Io { .. }) if !skips_io_errors => return Err(error.into()),
                Err(ReadError::Corrupt { .. } | ReadError::Io { .. }) => {
                    // What the partitions have lost shows only against their current ends, so the pass goes there.
                    end = damage.record(from, &group.machine().read());
                    from.next()
                }
                Err(error) => return Err(error.into()),
            };
            tokio::task::coop::consume_budget().await;
        }

        for &(partition, high_watermark, appended_ms) in &damage.ends {
            tail.write().push_unreadable(partition, high_watermark, appended_ms, &damage.entries);
            self.wake_readers(partition, high_watermark);
        }

        self.report_progress(end);
        Ok(())
    }

    fn report_progress(&self, next: LogIndex) {
        let progress = &self.index.progress;
        progress.send_if_modified(|known| {
            *known = Progress { next, failure: None };
            !progress.is_closed() // as in `wake_readers`
        });
    }

    /// Adds the stored sections of consecutive entries, and returns the index after them.
    fn add(&self, entries: &[Entry], damaged: &[LogIndex]) -> Result<Option<LogIndex>, Failure> {
        let Some(last) = entries.last() else { return Ok(None) };
        let mut found = locations_in(entries)?;
        {
            let machine = self.index.group.machine().read();
            // A checkpoint that was installed during this pass does not know which earlier entries were rejected.
            found.retain(|(partition, Location { index, .. })| {
                Some(*index) > machine.installed_at() && !machine.partition(Some(*partition)).is_rejected(*index)
            });
        }
        self.add_locations(&found, LogPosition::new(last.term, last.index), damaged);
        Ok(Some(LogIndex::new(last.index).next()))
    }

    /// Adds the stored sections of the entries up to `at`, and wakes their readers.
    fn add_locations(&self, found: &[(PartitionId, Location)], at: LogPosition, damaged: &[LogIndex]) {
        let SectionIndex { group, tail, attention, .. } = &*self.index;
        // The machine forgets a rejection once the entry is purged, so this must be checked afterwards.
        let purged = group.log().state().purged.map(|at| LogIndex::new(at.index));
        let is_due = {
            let mut tail = tail.write();
            for &(partition, location) in found.iter().filter(|(_, location)| Some(location.index) > purged) {
                tail.push_unreadable(partition, location.base_offset, location.appended_ms, damaged);
                tail.push(partition, location);
            }

            tail.advance(at);
            self.is_due(tail.size())
        };

        found.iter().for_each(|(partition, location)| self.wake_readers(*partition, location.next_offset()));
        if is_due {
            attention.notify_one();
        }
    }

    fn is_due(&self, (locations, bytes): (usize, u64)) -> bool {
        locations >= TAIL_LOCATIONS || bytes >= TAIL_BYTES.min(self.index.group.log().segment_bytes() / 2)
    }

    /// Stores the tail whenever it is due, and runs refreshes. Returns when a reader has found damage, with no write in
    /// progress.
    async fn store_until_damaged(&self) {
        let SectionIndex { tail, attention, requested_refresh, .. } = &*self.index;
        let mut purged = None;
        let mut refresh = None::<Refresh>;
        let spread_ms = self.index.group.id().get().wrapping_mul(10) % TAIL_AGE_SPREAD_MS;
        let period = TAIL_AGE + Duration::from_millis(spread_ms);
        let mut periods_in_cycle = 0;

        loop {
            // Wait for a notification or for one period. A refresh in progress goes on without waiting.
            let mut has_period_ended = false;
            if refresh.is_none() {
                has_period_ended = tokio::time::timeout(period, attention.notified()).await.is_err();
            }

            let new_refresh = requested_refresh.lock().take();
            let (is_damaged, size) = {
                let tail = tail.read();
                (tail.is_damaged(), tail.size())
            };
            if is_damaged {
                return;
            }

            // A tail is stored after each period, but a short tail only at the end of a cycle of periods.
            let mut is_due_by_age = false;
            if has_period_ended {
                periods_in_cycle = (periods_in_cycle + 1) % SHORT_TAIL_PERIODS;
                is_due_by_age = !is_short(size) || periods_in_cycle == 0;
            }

            // A refresh corrects only stored rows, so the tail is stored before one begins.
            let must_store = is_due_by_age || new_refresh.is_some() || self.is_due(size);
            if must_store && let Err(error) = self.store(&mut purged).await {
                tracing::debug!(group = %self.index.group.id(), %error, "can't store the section index; retrying");
                tokio::time::sleep(RETRY_DELAY).await;
            }

            // Do one step of the refresh. A new request replaces the one in progress.
            if let Some(current) = new_refresh.or(refresh.take()) {
                refresh = current.step(&self.index).await.unwrap_or_else(|error| {
                    tracing::debug!(group = %self.index.group.id(), %error, "can't refresh the section index");
                    None
                });
            }
        }
    }

    /// Stores the tail, and deletes the rows of entries that were purged after `purged`.
    async fn store(&self, purged: &mut Option<u64>) -> Result<(), Failure> {
        let SectionIndex { group, rows, tail, .. } = &*self.index;
        let unstored = tail.read().unstored();
        if let Some(unstored) = unstored {
            let at = unstored.manifest.at;
            rows.append(unstored).await?;
            tail.write().drop_stored(at.index);
        }

        if let Some(now) = group.log().state().purged.filter(|now| Some(now.index) > *purged) {
            rows.purge(LogIndex::new(now.index).next()).await?;
            *purged = Some(now.index);
        }
        Ok(())
    }

    /// Fails the readers that need what is missing, instead of letting them wait.
    async fn pause_after(&self, failure: &Failure) {
        let failure = Some(failure.to_string());
        let mut known = None;
        self.index.progress.send_modify(|progress| known = std::mem::replace(&mut progress.failure, failure.clone()));
        if known != failure {
            tracing::debug!(group = %self.index.group.id(), failure, "can't extend the section index; retrying");
        }
        self.wake_all_readers();
        tokio::time::sleep(RETRY_DELAY).await;
    }

    fn wake_all_readers(&self) {
        for &partition in self.index.readable.keys() {
            let high_watermark = self.index.group.machine().read().partition(Some(partition)).high_watermark();
            self.wake_readers(partition, high_watermark);
        }
    }

    fn wake_readers(&self, partition: PartitionId, end: Offset) {
        if let Some(readable) = self.index.readable.get(partition) {
            // Waking nobody is not free. A reader that subscribes meanwhile waits for the lock, and so sees the value.
            readable.send_if_modified(|known| {
                let has_grown = end > *known;
                *known = end.max(*known);
                has_grown && !readable.is_closed()
            });
        }
    }
}

/// Whether a tail of this size is not worth a sync yet. An empty tail is not short, so that purged rows are deleted.
fn is_short((locations, bytes): (usize, u64)) -> bool {
    (1..SHORT_TAIL_LOCATIONS).contains(&locations) && bytes < SHORT_TAIL_BYTES
}

/// The sections with records in these heads, including rejected ones.
pub(super) fn locations_in(heads: &[Entry]) -> Result<Vec<(PartitionId, Location)>, Failure> {
    let mut found = Vec::new();
    for entry in heads.iter().filter(|entry| convert::is_normal(entry.kind)) {
        let head = SetHead::decode(&entry.payload)?;
        let index = LogIndex::new(entry.index);
        let body = entry.payload.len();
        found.extend(head.ranges().filter_map(|(section, range)| {
            Some((section.partition, Location::of(section, index, body + range.start..body + range.end, 0)?))
        }));
    }
    Ok(found)
}

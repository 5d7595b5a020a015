//! The only writer of a key index's new rows. The builder reads applied entries, opens their batches and adds a row for
//! each record to the tail. It stores the tail while it goes on reading.
//!
//! Invariant: no entry with a retained record is skipped. At damage the builder waits for the repair.

use std::{convert::Infallible, error::Error, sync::Arc, time::Duration};

use busbar_delivery::key_expiry;
use busbar_machine::partition::{BatchSummary, SetMachine, records::OpenBatch};
use busbar_planted::{Bug, planted};
use busbar_proto::{LogIndex, LogPosition, Offset, compaction::KeyHash};
use busbar_storage::{Entry, ReadError, ReadMode};
use bytes::Bytes;
use tokio::sync::Notify;

use super::{
    KeyIndex, Progress, applied_end, is_in_log,
    place::Place,
    rows::{HAS_DUE_INDEX, Key, Manifest, Row, Rows},
    tail::SHORT_CHUNK_ROWS,
};
use crate::{
    admission::disk_space::DiskSpace,
    partition::{
        BatchOpener, due_index,
        log::{self, entry},
    },
    raft::adapter::convert,
    util::when_woken::WhenWoken,
};

/// The tail is stored at least this often, which bounds what a restart reads.
const TAIL_AGE: Duration = Duration::from_secs(30);
/// The bytes of entries in one read.
const READ_BYTES: usize = 1 << 20;
/// A follower's index that lacks more records than this counts as being built, as during the copy for a move.
const FOLLOWER_LAG_RECORDS_MAX: u64 = 1 << 20;
/// The delay after the log or the store has failed.
const RETRY_DELAY: Duration = Duration::from_millis(500);

type Failure = Box<dyn Error + Send + Sync>;

/// A batch to index.
struct Batch {
    /// The position of its partition in the group.
    partition: usize,
    summary: BatchSummary,
    /// Empty if the batch has no retained record.
    bytes: Bytes,
}

pub(super) struct Builder {
    index: Arc<KeyIndex>,
    opener: BatchOpener,
    disk: Arc<DiskSpace>,
    /// Notified when the tail has a new, empty chunk.
    has_room: Notify,
}

impl Drop for Builder {
    fn drop(&mut self) {
        self.reset(Some("the replica has stopped".to_owned()));
    }
}

impl Builder {
    pub(super) fn new(index: Arc<KeyIndex>, opener: BatchOpener, disk: Arc<DiskSpace>) -> Self {
        Self { index, opener, disk, has_room: Notify::new() }
    }

    pub(super) async fn run(self) {
        let mut setting = self.index.is_compacted.subscribe();
        let mut trusts_rows = true;
        loop {
            let is_compacted = *setting.borrow_and_update();
            let rows = match self.load(is_compacted, trusts_rows).await {
                Ok(rows) => rows,
                Err(failure) => {
                    self.pause_after(&failure, |progress| &mut progress.failure).await;
                    continue;
                }
            };

            // `follow` ends when a peer's checkpoint has replaced all that is indexed.
            tokio::select! {
                biased;
                () = WhenWoken::new(rows.store.wait_lost()) => {}
                _ = WhenWoken::new(setting.changed()) => {}
                never = WhenWoken::new(self.store_tails(&rows)) => match never {},
                () = self.follow() => {}
            }
            self.reset(None);
            trusts_rows = false;
        }
    }

    fn reset(&self, failure: Option<String>) {
        self.index.progress.send_replace(Progress { failure, ..Progress::default() });
        self.index.tail.write().clear();
    }

    /// Continues from the stored manifest if the log confirms it, and otherwise deletes the stored rows.
    async fn load(&self, is_compacted: bool, trusts_rows: bool) -> Result<Rows, Failure> {
        let KeyIndex { group, logs, store, tail, progress, .. } = &*self.index;
        let had_records = group.machine().read().mark() > 0;
        let rows = Rows { store: store.open().await?, group: group.id(), is_compacted };
        let stored = if trusts_rows { rows.manifest().await? } else { None };
        let is_confirmed = match &stored {
            Some(manifest) => self.is_confirmed(manifest).await,
            None => false,
        };

        if !is_confirmed {
            rows.store.delete(group.id()).await?;
            if had_records {
                tracing::info!(group = %group.id(), "building the key index from the log");
                store.count_rebuild();
            }
        }

        let has_timed_record = rows.store.has_mark(HAS_DUE_INDEX, group.id()).await?;
        self.index.has_timed_record.send_replace(has_timed_record);

        let empty = Manifest { ends: vec![Offset::ZERO; logs.len()], ..Manifest::default() };
        let manifest = stored.filter(|_| is_confirmed).unwrap_or(empty);
        let loaded =
            Progress { next: manifest.next, stored: manifest.next, mark: manifest.mark, ..Progress::default() };
        {
            let mut tail = tail.write();
            tail.stored = Some(rows.clone());
            tail.manifest = manifest;
            // Stored rows may have tombstones or have replaced others, so the next erasure must look.
            tail.tombstones = is_confirmed.into();
            tail.added = is_confirmed.into();
        }
        progress.send_replace(loaded);
        Ok(rows)
    }

    /// Whether the manifest is of this log.
    async fn is_confirmed(&self, manifest: &Manifest) -> bool {
        let group = &self.index.group;
        let Some(at) = manifest.at else { return false };
        let is_known = is_in_log(group, at).await;
        is_known && self.fits(manifest, &group.machine().read())
    }

    /// Whether the index is not ahead of the applied state, nor so old that compaction has removed tombstones after it.
    fn fits(&self, manifest: &Manifest, machine: &SetMachine) -> bool {
        let logs = &self.index.logs;
        let partitions_fit = logs.iter().zip(&manifest.ends).all(|(log, end)| {
            let state = machine.partition(log.slot());
            let has_all_tombstones = state.tombstone_horizon().offset <= state.log_start().max(*end);
            // `CompactPastKeyIndex` is a deliberate bug for the simulator's self-test.
            *end <= state.high_watermark() && (has_all_tombstones || planted(Bug::CompactPastKeyIndex))
        });
        let is_replaced = machine.installed_at() >= manifest.at.map(|at| at.index);
        partitions_fit && !is_replaced && manifest.ends.len() == logs.len() && manifest.next <= applied_end(machine)
    }

    async fn follow(&self) {
        let mut applied = self.index.group.machine().watch();
        loop {
            applied.mark_unchanged();
            match self.catch_up().await {
                // The sender lives as long as the group, which the index holds.
                Ok(true) => drop(applied.changed().await),
                Ok(false) => return,
                Err(failure) => {
                    let has_skipped = self.skip_deleted().await;
                    if !has_skipped {
                        self.pause_after(&failure, |progress| &mut progress.failure).await;
                    }
                }
            }
        }
    }

    /// Indexes everything that is applied. Returns false if the index must be built again.
    async fn catch_up(&self) -> Result<bool, Failure> {
        let KeyIndex { group, tail, progress, .. } = &*self.index;
        let (end, mark, installed_at) = {
            let machine = group.machine().read();
            (applied_end(&machine), machine.mark(), machine.installed_at())
        };

        // A leader's index stays running, because only that slows its publishers.
        let lag_records = mark.saturating_sub(tail.read().manifest.mark);
        if lag_records > FOLLOWER_LAG_RECORDS_MAX && !group.leadership().is_self {
            progress.send_modify(|it| it.has_caught_up = false);
        }

        // Up to a peer's checkpoint, the log has no retained record, and may have entries that were never committed.
        let mut from = tail.read().manifest.next;
        if let Some(installed_at) = installed_at.filter(|at| *at >= from) {
            if tail.read().manifest.at.is_some() {
                return Ok(false);
            }
            from = installed_at.next();
        }

        while from < end {
            match group.log().read(from.get(), end.get(), READ_BYTES, ReadMode::Full).await {
                Ok(entries) => {
                    for entry in &entries {
                        let Some(batches) = self.batches_of(entry)? else { return Ok(false) };
                        self.add_entry(entry, batches).await?;
                    }
                    from = LogIndex::new(entries.last().ok_or("the log has returned no entry")?.index).next();
                }
                Err(ReadError::Purged { first }) if first > from.get() => from = LogIndex::new(first),
                Err(error) => return Err(error.into()),
            }

            if from < end {
                tail.write().manifest.next = from;
                let mark = tail.read().manifest.mark;
                progress.send_modify(|it| *it = Progress { next: from, mark, failure: None, ..std::mem::take(it) });
            }
            tokio::task::coop::consume_budget().await;
        }

        // A purge or a checkpoint may have taken `from` past the end. Apply then soon wakes the builder again.
        {
            let manifest = &mut tail.write().manifest;
            manifest.next = manifest.next.max(end);
            manifest.mark = mark;
        }
        progress.send_modify(|it| {
            *it = Progress { next: end, mark, has_caught_up: true, failure: None, ..std::mem::take(it) };
        });
        Ok(true)
    }

    /// Moves past entries that no partition needs, because damage there is never repaired. Returns whether there were
    /// any.
    async fn skip_deleted(&self) -> bool {
        let KeyIndex { group, logs, tail, .. } = &*self.index;
        let Ok(Some(last)) = log::purgeable(group, logs).await else { return false };
        let manifest = &mut tail.write().manifest;
        let has_skipped = manifest.next <= last;
        manifest.next = manifest.next.max(last.next());
        has_skipped
    }

    /// The batches that an applied entry has stored. `None` if a peer's checkpoint has replaced the entry meanwhile.
    fn batches_of(&self, entry: &Entry) -> Result<Option<Vec<Batch>>, Failure> {
        let KeyIndex { group, logs, .. } = &*self.index;
        let index = LogIndex::new(entry.index);
        let malformed = || format!("log entry {index} is malformed");
        let found = if convert::is_normal(entry.kind) { entry::valid_batches(entry, None) } else { Some(Vec::new()) };

        let mut batches = Vec::new();
        {
            let machine = group.machine().read();
            if machine.installed_at() >= Some(index) {
                return Ok(None);
            }
            for (slot, summary, bytes) in found.ok_or_else(malformed)? {
                let state = machine.partition(slot);
                if !state.is_rejected(index) {
                    let partition = logs.binary_search_by_key(&slot, |log| log.slot()).map_err(|_| malformed())?;
                    let has_records = !summary.is_marker() && summary.next_offset() > state.log_start();
                    batches.push(Batch { partition, summary, bytes: if has_records { bytes } else { Bytes::new() } });
                }
            }
        }

        // The machine forgets a rejection once the entry is purged, so this must be checked afterwards.
        if group.log().state().purged.is_some_and(|purged| purged.index >= entry.index) {
            batches.clear();
        }
        Ok(Some(batches))
    }

    /// The tail may be stored with only some of the entry's rows. Adding these again changes nothing.
    async fn add_entry(&self, entry: &Entry, batches: Vec<Batch>) -> Result<(), Failure> {
        let tail = &self.index.tail;
        let at = LogPosition::new(entry.term, entry.index);
        tail.write().manifest.at = Some(at);
        for Batch { partition, summary, bytes } in batches.iter().filter(|batch| !batch.bytes.is_empty()) {
            let partition = *partition as u32;
            let entry = entry.clone();
            let seeks_times = *self.index.is_compacted.borrow() && !*self.index.has_timed_record.borrow();
            let read = move |open: &OpenBatch| {
                let has_time = seeks_times && open.records().any(|record| due_index::has_time(&record));
                (rows_of(open, &entry, partition), has_time)
            };
            let opened = self.opener.open(bytes.clone(), read).await;
            let rows = opened.map_err(|refusal| refusal.to_string())?;
            let (rows, has_time) =
                rows.map_err(|error| format!("the batch at offset {}: {error}", summary.base_offset))?;
            if has_time {
                self.note_timed_record().await?;
            }
            for rows in rows.chunks(SHORT_CHUNK_ROWS) {
                self.wait_for_room().await;
                tail.write().extend(rows);
            }
        }

        let manifest = &mut tail.write().manifest;
        for Batch { partition, summary, .. } in &batches {
            manifest.ends[*partition] = summary.next_offset();
            manifest.mark = manifest.mark.saturating_add(summary.record_count.into());
        }
        manifest.next = at.index.next();
        Ok(())
    }

    /// The mark is stored before the record's row, because a resumed index does not see the record again.
    async fn note_timed_record(&self) -> Result<(), Failure> {
        let rows = self.index.tail.read().stored.clone().ok_or("the index is not loaded")?;
        rows.store.mark(HAS_DUE_INDEX, rows.group).await?;
        self.index.has_timed_record.send_replace(true);
        Ok(())
    }

    async fn wait_for_room(&self) {
        while self.index.tail.read().is_full() {
            self.index.store_wanted.notify_one();
            self.has_room.notified().await;
        }
    }

    /// Stores the tail when that is asked for, and when it is old.
    async fn store_tails(&self, rows: &Rows) -> Infallible {
        let KeyIndex { tail, progress, store_wanted, .. } = &*self.index;
        loop {
            let _ = tokio::time::timeout(TAIL_AGE, store_wanted.notified()).await;
            let stored = self.index.stored_end();
            let (chunk, manifest) = {
                let mut tail = tail.write();
                if !tail.has_open_rows() && tail.manifest.next == stored {
                    continue;
                }
                tail.freeze()
            };
            self.has_room.notify_one();

            loop {
                // The last free space is for what frees more: votes, the catalog and retention.
                let result: Result<(), Failure> = if self.disk.is_full() {
                    Err("the disk is full".into())
                } else {
                    rows.append(chunk.clone(), &manifest).await.map_err(Failure::from)
                };
                let Err(failure) = result else { break };
                self.pause_after(&failure, |progress| &mut progress.store_failure).await;
            }

            tail.write().drop_frozen();
            progress.send_modify(|it| {
                *it = Progress { stored: manifest.next, store_failure: None, ..std::mem::take(it) };
            });
        }
    }

    /// Tells the callers that wait, and logs each new failure once.
    async fn pause_after(&self, failure: &Failure, field: fn(&mut Progress) -> &mut Option<String>) {
        let failure = failure.to_string();
        let progress = &self.index.progress;
        let is_new = progress.send_if_modified(|it| field(it).replace(failure.clone()).as_ref() != Some(&failure));
        if is_new {
            tracing::warn!(group = %self.index.group.id(), failure, "can't extend the key index; retrying");
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

fn rows_of(batch: &OpenBatch, entry: &Entry, partition: u32) -> Vec<Row> {
    let rows = batch.records().filter_map(|record| {
        let key = Key { hash: KeyHash::of(record.key?), partition };
        let is_tombstone = record.is_tombstone;
        let expires_ms = if is_tombstone { None } else { key_expiry::expiry_ms(|name| record.header(name)) };
        Some(Row { key, offset: record.offset, is_tombstone, expires_ms, place: Place::of(&record, entry) })
    });
    rows.collect()
}

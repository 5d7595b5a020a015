//! The only writer of a partition's due index. The builder reads the partition as a consumer of committed records does,
//! so it gets the bucket's records too, and no aborted ones.
//!
//! Without timers, an index begins at the first offset that a query needs, and not with the whole history. If a later
//! query needs earlier offsets, the builder *extends* the index backwards.
//!
//! After a compaction or an erasure, the builder *reviews* its rows while it has nothing else to do: it deletes those of removed
//! records, and notes the new places of the others.
//!
//! Invariant: no retained record is skipped. While the log or the bucket can't be read, the covered offsets don't grow.

use std::{
    error::Error,
    ops::Range,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use busbar_delivery::{key_expiry, times::Times};
use busbar_machine::partition::records::{OpenBatch, RawRecord};
use busbar_planted::bound;
use busbar_proto::{LogPosition, Offset, batch, compaction::KeyHash};
use bytes::Bytes;
use tokio::time::Instant;

use super::{
    AwaitedReview, DueIndex, Snapshot, State,
    counts::Counts,
    has_timers,
    rows::{Change, Manifest, Row, Rows, Source},
    unavailable,
};
use crate::{
    env::clock::timer_now,
    partition::{
        Replica,
        key_index::is_in_log,
        log::Origin,
        reader::{Isolation, Reader},
    },
};

/// The bytes of batches for one write.
const STEP_BYTES: usize = 1 << 20;
/// The most trimmed records whose rows one write deletes.
const TRIM_RECORDS: usize = 8 << 10;
/// The bounds of the offsets by which one write extends the index. Between them, it follows the size of the records.
const EXTENSION_OFFSETS_MIN: u64 = 4;
const EXTENSION_OFFSETS_MAX: u64 = 64 << 10;
/// While no query waits, new records are collected for this long, because each write is synced.
const COLLECT_TIME: Duration = Duration::from_millis(100);
/// A manifest that has moved on without new rows is stored after this time, which bounds what a restart reads.
const MANIFEST_AGE: Duration = Duration::from_secs(30);
/// The delay after the log or the store has failed.
const RETRY_DELAY: Duration = Duration::from_millis(500);

type Failure = Box<dyn Error + Send + Sync>;
type Records = Vec<(Row, Option<Source>)>;

pub(super) struct Builder {
    replica: Arc<Replica>,
}

/// The index as the builder has it.
struct Build {
    rows: Rows,
    manifest: Manifest,
    /// Since when the stored manifest is behind.
    unstored_since: Option<Instant>,
    /// Whether a write has failed. It may still have taken effect, so only the store knows what is covered.
    is_in_doubt: bool,
    /// The length of the next extension.
    extension_offsets: u64,
    /// Why the last extension has failed.
    extension_failure: Option<String>,
    /// The offsets that the running review has yet to compare.
    unreviewed: Range<Offset>,
    /// The rest of the review that an erasure waits for.
    awaited_review: Option<AwaitedReview>,
    /// Kept only while there is more to read, because a reader makes a follower ask for each commit.
    reader: Option<Reader>,
}

impl Build {
    fn new(rows: Rows, manifest: Manifest, unstored_since: Option<Instant>) -> Self {
        Self {
            rows,
            manifest,
            unstored_since,
            is_in_doubt: false,
            extension_offsets: EXTENSION_OFFSETS_MIN,
            extension_failure: None,
            unreviewed: Offset::ZERO..Offset::ZERO,
            awaited_review: None,
            reader: None,
        }
    }

    fn snapshot(&self) -> Snapshot {
        Snapshot { rows: self.rows.clone(), manifest: self.manifest.clone() }
    }
}

impl Drop for Builder {
    fn drop(&mut self) {
        let failure = Some("the replica has stopped".to_owned());
        self.index().state.send_replace(State { loaded: None, failure });
    }
}

impl Builder {
    pub(super) fn new(replica: Arc<Replica>) -> Self {
        Self { replica }
    }

    pub(super) async fn run(self) {
        let mut trusts_rows = true;
        loop {
            let build = match self.load(trusts_rows).await {
                Ok(build) => build,
                Err(failure) => {
                    self.pause_after(failure).await;
                    continue;
                }
            };

            let store = build.rows.store.clone();
            trusts_rows = tokio::select! {
                biased;
                () = store.wait_lost() => false,
                is_in_doubt = self.follow(build) => is_in_doubt,
            };
            // Queries must learn of the rebuild before any row is deleted.
            self.index().state.send_modify(|state| state.loaded = None);
        }
    }

    fn index(&self) -> &DueIndex {
        self.replica.due_index().index()
    }

    fn applied(&self) -> LogPosition {
        self.replica.group().machine().read().applied().unwrap_or_default()
    }

    /// Continues from the stored manifest if the log confirms it, and otherwise deletes the stored rows.
    async fn load(&self, trusts_rows: bool) -> Result<Build, Failure> {
        let replica = &self.replica;
        let schedule = replica.due_index();
        let store = schedule.shared().store.open().await?;
        let rows = Rows::new(store, replica.group_id(), schedule.position as u32);

        let stored = if trusts_rows { rows.manifest().await? } else { None };
        if let Some(manifest) = stored
            && is_in_log(replica.group(), manifest.at).await
            && self.can_resume(&manifest)
        {
            // An earlier run may have deleted rows, so the next erasure must look.
            self.index().has_deletions.store(true, Relaxed);
            // A restart may have interrupted a review. The rows of timers leave with their keys' next records anyway.
            let may_be_outdated = replica.config().cleanup.compacts() && !manifest.has_timers;
            self.index().is_review_wanted.fetch_or(may_be_outdated, Relaxed);
            return Ok(Build::new(rows, manifest, None));
        }

        rows.delete_all().await?;
        *rows.counts.lock().await = Counts::of_no_rows();
        let at = self.applied();
        let has_timers = has_timers(replica);
        let (log_start, last_stable, _) = replica.log().stable_bounds();
        let wanted_start = *self.index().wanted_start.lock();
        let start = if has_timers { log_start } else { wanted_start.unwrap_or(last_stable).min(last_stable) };
        let covered = start.max(log_start)..start.max(log_start);
        let manifest = Manifest { at, covered, records: 0, has_timers, has_caught_up: false };
        Ok(Build::new(rows, manifest, Some(timer_now())))
    }

    /// Whether the index is not ahead of the log, nor so old that compaction has removed tombstones after it.
    fn can_resume(&self, manifest: &Manifest) -> bool {
        let end = manifest.covered.end;
        let (is_ahead, has_all_tombstones) = self.replica.read_state(|state| {
            (end > state.high_watermark(), state.tombstone_horizon().offset <= state.log_start().max(end))
        });
        // Up to a peer's checkpoint, the log may have entries that were never committed, and so confirms nothing.
        let is_replaced = self.replica.group().machine().read().installed_at() >= Some(manifest.at.index);
        !is_ahead && !is_replaced && (has_all_tombstones || !manifest.has_timers) && manifest.fits(&self.replica)
    }

    /// Returns true when the index must be loaded again, and false when it must be built again.
    async fn follow(&self, mut build: Build) -> bool {
        let index = self.index();
        let mut applied = self.replica.group().machine().watch();
        index.state.send_modify(|state| state.loaded = Some(build.snapshot()));
        while !build.is_in_doubt && build.manifest.fits(&self.replica) {
            applied.mark_unchanged();
            let mut stepped = self.step(&mut build).await;
            if matches!(stepped, Ok(false)) {
                let has_worked = self.extend(&mut build).await || self.review_for_erasure(&mut build).await;
                stepped = Ok(has_worked || self.review(&mut build).await);
            }
            match stepped {
                Ok(true) => tokio::task::coop::consume_budget().await,
                Ok(false) => {
                    let store_at = build.unstored_since.map(|since| since + MANIFEST_AGE);
                    let collected = async {
                        // The sender lives as long as the group, which the replica holds.
                        drop(applied.changed().await);
                        tokio::time::sleep(COLLECT_TIME).await;
                    };
                    tokio::select! {
                        biased;
                        () = index.wanted.notified() => {}
                        () = collected => {}
                        () = tokio::time::sleep_until(store_at.unwrap_or_else(timer_now)), if store_at.is_some() => {}
                    }
                }
                Err(failure) => {
                    // A trim that overtakes a read is no failure.
                    let is_overtaken = build.manifest.covered.end < self.replica.bounds().0;
                    if is_overtaken {
                        tokio::time::sleep(COLLECT_TIME).await;
                    } else {
                        self.pause_after(failure).await;
                    }
                }
            }
        }
        build.is_in_doubt
    }

    /// Deletes the rows of some trimmed records, or else indexes some new ones. Returns whether more is to do.
    async fn step(&self, build: &mut Build) -> Result<bool, Failure> {
        let (log_start, last_stable, _) = self.replica.log().stable_bounds();
        let mut next = build.manifest.clone();
        // After a failure, the reader would be ahead of the rows.
        let mut reader = build.reader.take();

        let change = if next.covered.start < log_start {
            trim(&build.rows, &mut next, log_start).await?
        } else if next.covered.end < last_stable {
            let mut current = match reader.take().filter(|reader| reader.next_offset() == next.covered.end) {
                Some(reader) => reader,
                None => self.reader_at(next.covered.end)?,
            };
            let records = self.read(&mut current, last_stable, next.has_timers).await?;
            next.covered.end = current.next_offset();
            reader = Some(current);

            let has_rows = next.records > 0;
            if records.iter().any(|(row, _)| has_rows || row.has_time()) {
                build.rows.read(move |rows, store| rows.change_for(store, records, has_rows)).await?
            } else {
                Change::default()
            }
        } else {
            Change::default()
        };

        // The position is taken after the read, so that it confirms all that was read. A checkpoint that was installed
        // meanwhile must not be hidden by it.
        let at = self.applied();
        if !build.manifest.fits(&self.replica) {
            return Ok(true);
        }
        let has_more = next.covered.start < log_start || next.covered.end < last_stable;
        next.at = at;
        next.has_caught_up |= !has_more;
        self.commit(build, change, next).await?;
        build.reader = reader.filter(|_| has_more);
        Ok(has_more)
    }

    /// Extends the index towards the first offset that a query needs. Returns whether it has tried.
    async fn extend(&self, build: &mut Build) -> bool {
        let (log_start, _) = self.replica.bounds();
        let wanted_start = {
            let mut wanted = self.index().wanted_start.lock();
            *wanted = wanted.map(|start| start.max(log_start)).filter(|start| *start < build.manifest.covered.start);
            *wanted
        };
        let Some(wanted_start) = wanted_start.filter(|_| !build.manifest.has_timers) else { return false };

        // The covered offsets go on being served, so a failure causes no pause. The next query asks again.
        let failure = self.extend_once(build, wanted_start).await.err().map(|failure| failure.to_string());
        if failure.is_some() {
            *self.index().wanted_start.lock() = None;
        }
        let is_overtaken = self.replica.bounds().0 > wanted_start;
        if failure.is_some() && failure != build.extension_failure && !is_overtaken {
            let group = self.replica.group_id();
            let partition = self.replica.partition();
            tracing::warn!(%group, %partition, failure, "can't extend the index of due times; retrying");
        }
        build.extension_failure = failure;
        true
    }

    async fn extend_once(&self, build: &mut Build, wanted_start: Offset) -> Result<(), Failure> {
        let end = build.manifest.covered.start;
        let start = Offset::new(end.get().saturating_sub(build.extension_offsets)).max(wanted_start);
        let mut reader = self.reader_at(start)?;
        let mut added = Records::new();
        let mut reads = 0;
        while reader.next_offset() < end {
            let records = self.read(&mut reader, end, false).await?;
            added.extend(records.into_iter().filter(|(row, _)| row.offset < end));
            reads += 1;
        }

        let length = if reads > 2 { build.extension_offsets / 2 } else { build.extension_offsets * 2 };
        build.extension_offsets = length.clamp(EXTENSION_OFFSETS_MIN, EXTENSION_OFFSETS_MAX);
        if build.manifest.fits(&self.replica) {
            let next = Manifest { covered: start..build.manifest.covered.end, ..build.manifest.clone() };
            self.commit(build, Change { added, deleted: Vec::new() }, next).await?;
        }
        Ok(())
    }

    /// Reviews some rows, if a review is running or wanted. Returns whether it has.
    async fn review(&self, build: &mut Build) -> bool {
        if build.unreviewed.is_empty() && self.index().is_review_wanted.swap(false, Relaxed) {
            build.unreviewed = build.manifest.covered.clone();
        }
        build.unreviewed.start = build.unreviewed.start.max(build.manifest.covered.start);
        if build.manifest.records == 0 {
            build.unreviewed.start = build.unreviewed.end;
        }
        if build.unreviewed.is_empty() {
            return false;
        }

        // Outdated rows lose no record, so a review that fails waits for the next compaction.
        let unreviewed = build.unreviewed.clone();
        build.unreviewed.start = match self.review_some(build, unreviewed).await {
            Ok(next) => next,
            Err(error) => {
                tracing::debug!(group = %self.replica.group_id(), %error, "the index of due times was not reviewed");
                build.unreviewed.end
            }
        };
        true
    }

    /// Like [`Self::review`], for the offsets that an erasure waits for.
    async fn review_for_erasure(&self, build: &mut Build) -> bool {
        let requested = self.index().awaited_review.lock().take();
        let Some(AwaitedReview { offsets, done }) = requested.or(build.awaited_review.take()) else { return false };
        let covered = &build.manifest.covered;
        let rest = offsets.start.max(covered.start)..offsets.end.min(covered.end);
        if rest.is_empty() || build.manifest.records == 0 {
            let _ = done.send(Ok(()));
            return true;
        }

        match self.review_some(build, rest).await {
            Ok(next) => build.awaited_review = Some(AwaitedReview { offsets: next..offsets.end, done }),
            Err(failure) => drop(done.send(Err(unavailable(failure)))),
        }
        true
    }

    /// Reviews the first of `offsets`, and returns the offset to go on from.
    async fn review_some(&self, build: &mut Build, offsets: Range<Offset>) -> Result<Offset, Failure> {
        let Range { start, end } = offsets;
        let mut reader = self.reader_at(start)?;
        let records = self.read(&mut reader, end, build.manifest.has_timers).await?;
        let read_end = reader.next_offset().min(end);

        let change = build.rows.read(move |rows, store| rows.outdated(store, start..read_end, &records)).await?;
        // Otherwise the reader may have passed records that this replica lacks.
        if build.manifest.fits(&self.replica) {
            let manifest = build.manifest.clone();
            self.commit(build, change, manifest).await?;
        }
        Ok(read_end)
    }

    fn reader_at(&self, offset: Offset) -> Result<Reader, Failure> {
        Ok(self.replica.reader(offset)?.isolated(Isolation::Committed).listing_origins())
    }

    /// Reads about [`STEP_BYTES`], but not far beyond `end`.
    async fn read(&self, reader: &mut Reader, end: Offset, has_timers: bool) -> Result<Records, Failure> {
        let step_bytes = bound(STEP_BYTES, 1 << 10);
        let mut records = Vec::new();
        let mut bytes = 0;
        while reader.next_offset() < end && bytes < step_bytes {
            let from = reader.next_offset();
            reader.readable().await?;
            let runs = reader.next(step_bytes).await?;
            if reader.next_offset() == from {
                return Err(format!("offset {from} can't be read now").into());
            }

            let batches: Vec<_> = runs.into_iter().flat_map(|run| batch::split(run.batches)).collect();
            // A read of hidden batches alone counts too.
            bytes += step_bytes / 64;
            for found in batches {
                let (header, batch) = found?;
                bytes += batch.len();
                let origin = reader.origin_of(header.base_offset);
                let stored = batch.clone();
                let read = move |open: &OpenBatch| records_of(open, &stored, origin, from, has_timers);
                // A member waits for the records before a malformed one too, and for none that can't be decompressed.
                let opened = self.replica.set().opener().open_with(OpenBatch::up_to_fault, batch, read).await?;
                records.extend(opened.unwrap_or_default());
            }
        }
        Ok(records)
    }

    /// Stores the change, and shows it to queries. A manifest alone can wait: reading its records again adds no row.
    async fn commit(&self, build: &mut Build, change: Change, mut next: Manifest) -> Result<(), Failure> {
        let index = self.index();
        let has_changes = !change.is_empty();
        let is_manifest_old = build.unstored_since.is_some_and(|since| timer_now() >= since + MANIFEST_AGE);
        // The last free space is for what frees more: votes, the catalog and retention.
        let is_disk_full = self.replica.due_index().shared().disk.is_full();
        if is_disk_full && !change.added.is_empty() {
            return Err("the disk is full".into());
        }

        if has_changes || (is_manifest_old && !is_disk_full) {
            let has_deletions = !change.deleted.is_empty();
            next.records = (next.records + change.added.len() as u64).saturating_sub(change.deleted.len() as u64);
            let written = build.rows.write(change, &next).await;
            index.has_deletions.fetch_or(has_deletions, Relaxed);
            build.is_in_doubt = written.is_err();
            written?;
            build.unstored_since = None;
        } else if is_manifest_old || (next != build.manifest && build.unstored_since.is_none()) {
            build.unstored_since = Some(timer_now());
        }

        build.manifest = next;
        self.announce(build);
        if has_changes {
            self.replica.due_index().shared().changes.send_modify(|count| *count += 1);
        }
        Ok(())
    }

    fn announce(&self, build: &Build) {
        let loaded = Some(build.snapshot());
        // A query asks the builder for a step whenever it is woken, so it must be woken only by news.
        self.index().state.send_if_modified(|state| {
            let is_known = state.loaded.as_ref().is_some_and(|known| known.manifest == build.manifest);
            let is_news = !is_known || state.failure.is_some();
            *state = State { loaded, failure: None };
            is_news
        });
    }

    /// Tells the queries that wait, and logs each new failure once.
    async fn pause_after(&self, failure: Failure) {
        let failure = failure.to_string();
        let state = &self.index().state;
        let is_new = state.send_if_modified(|it| it.failure.replace(failure.clone()).as_ref() != Some(&failure));
        if is_new {
            let group = self.replica.group_id();
            let partition = self.replica.partition();
            tracing::warn!(%group, %partition, failure, "can't extend the index of due times; retrying");
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

/// Moves the manifest's start towards `log_start`, and returns the deletion of the records that it has passed.
async fn trim(rows: &Rows, manifest: &mut Manifest, log_start: Offset) -> Result<Change, Failure> {
    let trimmed = manifest.covered.start..log_start;
    let limit = bound(TRIM_RECORDS, 4);
    let find = rows.read(move |rows, store| {
        let mut found = Vec::new();
        rows.visit_offsets(store, trimmed, |row| {
            found.push(row);
            found.len() < limit
        })?;
        Ok(found)
    });
    let deleted = find.await?;

    let start = deleted.last().filter(|_| deleted.len() == limit).map_or(log_start, |last| last.offset.advance(1));
    manifest.covered = start..manifest.covered.end.max(start);
    Ok(Change { added: Vec::new(), deleted })
}

/// The records from an offset on that have a time, or a key whose earlier record they replace.
fn records_of(open: &OpenBatch, stored: &Bytes, origin: Option<Origin>, from: Offset, has_timers: bool) -> Records {
    let mut records = Vec::new();
    for record in open.records_from(from) {
        let key = record.key.filter(|_| has_timers).map(|key| KeyHash::of(key).get());
        let expires_ms = key.and_then(|_| key_expiry_ms(&record));
        let row = Row { offset: record.offset, due_ms: due_ms(&record), expires_ms, key };
        if row.has_time() {
            records.push((row, origin.and_then(|origin| Source::of(&record, open.header(), stored, origin))));
        } else if key.is_some() {
            records.push((row, None));
        }
    }
    records
}

/// The time until which a consumer lets the record wait.
pub(super) fn due_ms(record: &RawRecord<'_>) -> Option<i64> {
    Times::read(|name| record.header(name)).0.waits_until()
}

/// The time is below `i64::MAX`, as due times are, so that a position can follow all rows.
fn key_expiry_ms(record: &RawRecord<'_>) -> Option<i64> {
    let expires_ms = key_expiry::expiry_ms(|name| record.header(name)).filter(|_| !record.is_tombstone)?;
    Some(expires_ms.min(i64::MAX - 1))
}

/// Whether a record of a topic with timers gets rows.
pub(in crate::partition) fn has_time(record: &RawRecord<'_>) -> bool {
    due_ms(record).is_some() || key_expiry_ms(record).is_some()
}

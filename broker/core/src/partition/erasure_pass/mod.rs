//! The two passes of a requested erasure over one replica: the removal, which rewrites segments, and the verification,
//! which only reads. The passes of several erasures share each read and each rewrite.
//!
//! Invariant: a pass remembers the entries that it has finished, so a retry reads only the others.

mod sieve;

use std::{collections::BTreeSet, io, ops::Range, sync::Arc};

use busbar_machine::{
    catalog::{Erasure, ErasureStage, REMAINDERS_MAX, Remainder, RemainderKind},
    partition::{
        EntryHead, Slot,
        erasure::{Rule, Unwanted},
        sections_of,
    },
};
use busbar_planted::{Bug, planted};
use busbar_proto::{LogIndex, Offset, Refusal, limits::RECORDS_BYTES_MAX};
use busbar_storage::{ReadError, RewriteError, SegmentInfo};
use parking_lot::Mutex;

use self::sieve::{Rules, Sieve, StuckBatch, Tally};
use super::{
    PartitionSet,
    log::{PartitionLog, SealedRange, entry},
};
use crate::env::clock::timer_now;

/// Bytes per read in a verification.
const READ_BYTES: usize = 1 << 20;

/// One erasure's pass over one replica.
pub(crate) struct ErasurePass {
    pub(crate) set: Arc<PartitionSet>,
    rules: Arc<Rules>,
    /// No later entry has a record of the erasure.
    pub(crate) last: LogIndex,
    /// The entries that have yet to be read.
    left: Vec<Range<u64>>,
    /// The first batches that can't be thinned, and the entries to read again once one of those is gone.
    stuck: Vec<StuckBatch>,
    with_stuck: Vec<Range<u64>>,
    /// Whether the indexes may still have rows of the records.
    has_rows: bool,
    pub(crate) bytes: u64,
    /// The records that were removed or, in a verification, found.
    pub(crate) records: u64,
    /// Why the last attempt has left work.
    pub(crate) failure: Option<Remainder>,
}

impl ErasurePass {
    /// A pass for the erasure's current stage. `None` until the replica has applied all records of the erasure, because
    /// later entries could come from a replica that still has them. After an accepted loss of records, even the
    /// leader's log may end earlier. So a leader begins anyway, and so does a follower that `has_whole_log`.
    pub(crate) fn begin(set: &Arc<PartitionSet>, erasure: &Erasure, has_whole_log: bool) -> Option<Self> {
        if set.config().remote.is_restoring {
            return None;
        }

        let has_whole_log = has_whole_log || set.require_leading().is_ok();
        let mut rules = Rules::new();
        for replica in set.replicas() {
            let Some(rule) = erasure.rule(set.topic(), replica.partition()) else { continue };
            if !has_whole_log && replica.bounds().1 < rule.partition.end() {
                return None;
            }
            rules.insert(replica.slot(), Unwanted { log_start: Offset::ZERO, rules: Arc::new([rule]) });
        }

        let last = set.group().machine().read().applied()?.index;
        let entries = 0..last.next().get();
        Some(Self {
            set: set.clone(),
            rules: Arc::new(rules),
            last,
            left: vec![entries],
            stuck: Vec::new(),
            with_stuck: Vec::new(),
            has_rows: erasure.stage == ErasureStage::Removing,
            bytes: 0,
            records: 0,
            failure: None,
        })
    }

    /// The number of the set's partitions that the erasure applies to.
    pub(crate) fn partitions(&self) -> u32 {
        self.rules.len() as u32
    }

    pub(crate) fn has_work(&self) -> bool {
        !self.left.is_empty() || self.has_rows
    }

    /// The batches that have to stay whole.
    pub(crate) fn remainders(&self) -> impl Iterator<Item = Remainder> {
        self.stuck.iter().map(|batch| Remainder {
            kind: RemainderKind::Batch,
            topic: Some(self.set.topic()),
            partition: batch.slot.or(self.set.partitions().first().copied()),
            offsets: Some(batch.offsets),
            detail: batch.cause.clone(),
        })
    }

    /// Gives the pass new work if retention or another erasure has removed one of its stuck batches. Reads only heads.
    pub(crate) async fn check_stuck(&mut self) {
        let mut are_all_stored = true;
        for batch in &self.stuck {
            are_all_stored &= is_stored(&self.set, batch).await;
        }
        if !are_all_stored {
            self.stuck.clear();
            self.left.append(&mut self.with_stuck);
        }
    }

    /// Whether these entries must be read. If the rules can't match there, they count as finished.
    async fn wants(&mut self, indexes: &Range<u64>, dead: &DeadSections) -> bool {
        if !self.left.iter().any(|left| left.start < indexes.end && indexes.start < left.end) {
            return false;
        }

        for position in 0..self.set.partitions().len() {
            let log = self.set.log(position);
            let Some(unwanted) = self.rules.get(&log.slot()) else { continue };
            if dead.has_any(log.slot(), indexes) || unwanted.may_touch(offsets_in(log, indexes).await) {
                return true;
            }
        }
        self.finish(indexes);
        false
    }

    fn finish(&mut self, done: &Range<u64>) {
        let around = |left: &Range<u64>| [left.start..left.end.min(done.start), left.start.max(done.end)..left.end];
        self.left = self.left.iter().flat_map(around).filter(|rest| !rest.is_empty()).collect();
    }

    fn note_read(&mut self, indexes: &Range<u64>, bytes: u64, tally: Tally) {
        self.bytes += bytes;
        self.records += tally.records;
        if let Some(index) = tally.malformed {
            return self.fail(&io::Error::new(io::ErrorKind::InvalidData, format!("log entry {index} is malformed")));
        }

        self.finish(indexes);
        if !tally.stuck.is_empty() {
            self.with_stuck.push(indexes.clone());
            self.stuck.extend(tally.stuck);
            self.stuck.truncate(REMAINDERS_MAX);
        }
    }

    fn fail(&mut self, error: &io::Error) {
        let is_damage = error.kind() == io::ErrorKind::InvalidData;
        let remainder = Remainder {
            kind: if is_damage { RemainderKind::Damage } else { RemainderKind::Failure },
            topic: Some(self.set.topic()),
            partition: self.set.partitions().first().copied(),
            offsets: None,
            detail: error.to_string(),
        };
        self.failure.get_or_insert(remainder);
    }
}

/// The sections that no reader gets, and whose offsets mean nothing. A rejected section is usually an earlier attempt
/// to publish records that are stored later, so a removal drops all dead sections.
#[derive(Clone, Default)]
struct DeadSections {
    rejected: Arc<BTreeSet<(Slot, LogIndex)>>,
    /// Up to a peer's checkpoint, the log has no retained record, and may have entries that were never committed.
    installed_at: Option<LogIndex>,
}

impl DeadSections {
    fn has_any(&self, slot: Slot, indexes: &Range<u64>) -> bool {
        let first = LogIndex::new(indexes.start);
        let mut rejected = self.rejected.range((slot, first)..(slot, LogIndex::new(indexes.end)));
        self.installed_at >= Some(first) || rejected.next().is_some()
    }
}

/// Removes the records from the sealed segments and then from the indexes. The log must be sealed up to each pass's
/// last entry. Purged entries and promoted files are left to the log engine's eraser.
pub(crate) async fn remove(set: &Arc<PartitionSet>, passes: &mut [&mut ErasurePass], has_due_index: bool) {
    passes.iter_mut().for_each(|pass| pass.failure = None);
    // As with compaction, an index that resumes must not miss a removed tombstone.
    let mut result = match set.key_index() {
        Some(index) => index.store_applied().await,
        None => Ok(()),
    };
    if result.is_ok() {
        rewrite_segments(set, passes).await;
        result = erase_rows(set, passes, has_due_index).await;
    }

    if let Err(refusal) = result {
        let error = io::Error::other(refusal);
        passes.iter_mut().for_each(|pass| pass.fail(&error));
    }
}

async fn rewrite_segments(set: &PartitionSet, passes: &mut [&mut ErasurePass]) {
    let log = set.group().log();
    let _pause = log.pause_merges().await;
    let mut has_changed = false;
    if let Some(sealed) = SealedRange::of(set.group()).await {
        let installed_at = set.group().machine().read().installed_at();
        let dead = DeadSections { rejected: sealed.rejected.clone(), installed_at };
        for segment in &sealed.segments {
            let indexes = segment.first_index.max(first_entry(set))..segment.last_index + 1;
            let wanting = wanting(passes, &indexes, &dead).await;
            if wanting.is_empty() {
                continue;
            }

            let sieve = Sieve::new(wanting.iter().map(|at| passes[*at].rules.clone()).collect());
            let rewritten = rewrite(set, &sealed, segment, indexes.clone(), sieve, dead.clone()).await;
            has_changed |= rewritten.as_ref().is_ok_and(|read| read.has_changed);
            note_result(passes, &wanting, &indexes, rewritten);
        }
    }
    if has_changed {
        set.log(0).refresh().await;
    }

    for pass in passes {
        pass.finish(&(0..first_entry(set)));
        if let Some(first) = pass.left.first().map(|left| left.start) {
            pass.fail(&io::Error::other(format!("log entry {first} is not in a sealed, readable segment yet")));
        }
    }
}

/// The result of reading some entries.
#[derive(Default)]
struct Read {
    bytes: u64,
    /// One for each pass.
    tallies: Vec<Tally>,
    has_changed: bool,
}

async fn rewrite(
    set: &PartitionSet,
    sealed: &SealedRange<'_>,
    segment: &SegmentInfo,
    indexes: Range<u64>,
    sieve: Sieve,
    dead: DeadSections,
) -> io::Result<Read> {
    let first = indexes.start;
    let sieve = Arc::new(Mutex::new(sieve));
    let in_engine = sieve.clone();
    let rewritten = sealed.rewrite_all(segment, indexes, move |index, sections, body_bytes| {
        let is_dead = |slot| dead.has_any(slot, &(index.get()..index.next().get()));
        // `SkipErasure` is a deliberate bug for the simulator's self-test.
        !planted(Bug::SkipErasure) && in_engine.lock().sift(index, sections, body_bytes, is_dead)
    });

    let (bytes, has_changed) = match rewritten.await {
        Ok(done) => (done.bytes_before, done.entries > 0),
        Err(RewriteError::Missing { .. }) if segment.last_index < first_entry(set) => (0, false),
        Err(error @ RewriteError::Damaged { .. }) => {
            // The next attempt shows whether the repair has helped.
            let _ = set.group().log().repair(first).await;
            return Err(io::Error::new(io::ErrorKind::InvalidData, error));
        }
        Err(error) => return Err(io::Error::other(error)),
    };
    let tallies = sieve.lock().take_tallies();
    Ok(Read { bytes, tallies, has_changed })
}

/// Deletes the records' rows, for the passes that have finished the log.
async fn erase_rows(
    set: &Arc<PartitionSet>,
    passes: &mut [&mut ErasurePass],
    has_due_index: bool,
) -> Result<(), Refusal> {
    let is_due = |pass: &ErasurePass| pass.has_rows && pass.left.is_empty();
    let due: Vec<Arc<Rules>> = passes.iter().filter(|pass| is_due(pass)).map(|pass| pass.rules.clone()).collect();
    let mut rules = sieve::joined(&due);
    if rules.is_empty() {
        return Ok(());
    }

    let replicas = set.replicas();
    let erased: Arc<[Unwanted]> = replicas.iter().map(|it| rules.remove(&it.slot()).unwrap_or_default()).collect();
    if let Some(index) = set.key_index() {
        index.delete_dead_rows(erased.clone()).await?;
    }
    for (replica, unwanted) in replicas.iter().zip(erased.iter()) {
        let start = unwanted.rules.iter().map(first_match).min();
        if has_due_index && let Some(start) = start {
            replica.due_index().review(start..unwanted.end()).await?;
        }
    }

    passes.iter_mut().for_each(|pass| pass.has_rows &= !pass.left.is_empty());
    Ok(())
}

/// No record below this offset matches.
fn first_match(rule: &Rule) -> Offset {
    let has_keys = rule.partition.keys_below > Offset::ZERO || !rule.partition.superseded.is_empty();
    rule.partition.offsets.first().filter(|_| !has_keys).map_or(Offset::ZERO, |(start, _)| *start)
}

/// Reads the stored entries again, and counts the records that still match.
pub(crate) async fn verify(set: &PartitionSet, passes: &mut [&mut ErasurePass]) {
    passes.iter_mut().for_each(|pass| pass.failure = None);
    let end = passes.iter().map(|pass| pass.last.next().get()).max().unwrap_or(0);
    let segments = set.group().log().segments().await;
    let ends: Vec<u64> = segments.iter().map(|it| it.last_index + 1).filter(|it| *it < end).chain([end]).collect();

    // An entry that was rejected after the removal is no reason for another round, unless a rule matches it.
    let dead = DeadSections::default();
    let mut start = 0;
    for end in ends {
        let indexes = std::mem::replace(&mut start, end).max(first_entry(set))..end;
        let wanting = wanting(passes, &indexes, &dead).await;
        if !wanting.is_empty() {
            let sieve = Sieve::new(wanting.iter().map(|at| passes[*at].rules.clone()).collect());
            let scanned = scan(set, indexes.clone(), sieve).await;
            note_result(passes, &wanting, &indexes, scanned);
        }
    }

    let purged = 0..first_entry(set);
    passes.iter_mut().for_each(|pass| pass.finish(&purged));
}

async fn scan(set: &PartitionSet, mut indexes: Range<u64>, mut sieve: Sieve) -> io::Result<Read> {
    let end = LogIndex::new(indexes.end);
    let mut bytes = 0;
    while !indexes.is_empty() {
        let began = timer_now();
        let (entries, next) = match set.group().read_records_to(LogIndex::new(indexes.start), end, READ_BYTES).await {
            Err(ReadError::Purged { first }) => (Vec::new(), LogIndex::new(first)),
            read => read?,
        };
        indexes.start = next.get().max(indexes.start + 1);
        bytes += entries.iter().map(|entry| (entry.head.len() + entry.body.len()) as u64).sum::<u64>();

        let trial = set.opener().unpacker().run(RECORDS_BYTES_MAX, move || {
            for stored in entries {
                let mut sections = entry::open(&stored.head, &stored.body).map(|(_, sections)| sections);
                sieve.sift(stored.index, sections.as_deref_mut(), stored.body.len(), |_| false);
            }
            sieve
        });
        sieve = trial.await.map_err(io::Error::other)?;

        let delay = set.group().log().delay_in_haste(timer_now() - began);
        if !delay.is_zero() {
            tokio::time::sleep(delay).await;
        }
    }
    Ok(Read { bytes, tallies: sieve.take_tallies(), ..Read::default() })
}

/// The positions of the passes that must read these entries.
async fn wanting(passes: &mut [&mut ErasurePass], indexes: &Range<u64>, dead: &DeadSections) -> Vec<usize> {
    let mut positions = Vec::new();
    for (position, pass) in passes.iter_mut().enumerate() {
        if !indexes.is_empty() && pass.wants(indexes, dead).await {
            positions.push(position);
        }
    }
    positions
}

fn note_result(passes: &mut [&mut ErasurePass], wanting: &[usize], indexes: &Range<u64>, result: io::Result<Read>) {
    match result {
        Ok(Read { bytes, tallies, .. }) => {
            wanting.iter().zip(tallies).for_each(|(at, tally)| passes[*at].note_read(indexes, bytes, tally));
        }
        Err(error) => wanting.iter().for_each(|at| passes[*at].fail(&error)),
    }
}

/// The first entry that is not purged.
fn first_entry(set: &PartitionSet) -> u64 {
    let state = set.group().log().state();
    state.first.or(state.purged.map(|at| at.index + 1)).unwrap_or(0)
}

/// A range with all offsets that the partition has in these entries.
async fn offsets_in(log: &PartitionLog, indexes: &Range<u64>) -> Range<Offset> {
    let start = log.first_offset_from(LogIndex::new(indexes.start)).await.unwrap_or(Offset::ZERO);
    let end = log.first_offset_from(LogIndex::new(indexes.end)).await;
    let (local_start, high_watermark) = log.bounds();
    // The index of a shared group lacks the deleted sections, which may still be in the entries.
    let start = if start <= local_start { Offset::ZERO } else { start };
    start..end.unwrap_or(high_watermark).max(local_start)
}

/// Whether the batch still has its bytes. An entry that can't be read counts as unchanged.
async fn is_stored(set: &PartitionSet, stuck: &StuckBatch) -> bool {
    let head = match set.group().head_at(stuck.index).await {
        Ok(Some(head)) => head,
        Ok(None) | Err(ReadError::Purged { .. }) => return false,
        Err(_) => return true,
    };
    let has_batch = |(slot, head): &(Slot, EntryHead)| {
        let EntryHead::Batches { batches, .. } = head else { return false };
        *slot == stuck.slot && batches.iter().any(|it| it.base_offset == stuck.offsets.0 && !it.is_compacted())
    };
    sections_of(&head).map_or(true, |sections| sections.iter().any(has_batch))
}

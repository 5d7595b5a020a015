//! The pure part of key compaction: decides which records are removed, and rewrites their entries.
//!
//! A tombstone is *blocked* while some replica has an older record of its key, and *covered* once all replicas have
//! reported that they have none.
//!
//! ```text
//!  log start                                scan end (sealed, durable here)      high watermark
//!   |── candidates: their keys in memory ──|── newer records of these keys ──|─── not scanned ───|
//!                     one pass: as many candidates as fit into memory, then the next ones
//! ```
//! A record may be removed when it is superseded, or is a tombstone that the [`TombstoneHorizon`] has covered for the
//! delete retention time. If that holds for all records of a batch, its bytes are removed. If it holds for some, the
//! batch is thinned. Its summary stays in both cases, so offsets, producers and Raft are unaffected.
//!
//! Invariants:
//! * The newest record of a key up to the scan end is never removed, unless it is a tombstone that the horizon covers.
//! * If a pass reports a tombstone as not blocked, its key has no older record. Without thinning, an older record may
//!   be in the tombstone's own batch, and is removed with it. Later removals keep this true.
//! * A batch with unknown keys is never removed, and while one exists no tombstone is reported.
//! * A record without a key is never removed.
//! * Batches from the last stable offset on stay, and supersede nothing. Below it, aborted batches and markers supersede
//!   nothing and are removed: their summaries tell the outcomes. A marker at the scan end stays for Kafka's consumers.

use std::collections::{BTreeMap, BTreeSet, btree_map::Entry};

use busbar_proto::{
    Offset,
    compaction::{KeyHash, Keyed},
    limits,
};
use bytes::Bytes;

pub use super::keyed::KeyedEntry;
use super::{
    entry::{BatchSummary, EntryHead},
    horizon::TombstoneHorizon,
    keyed::{BatchKeys, KeyedBatch},
    live_batches::LiveBatches,
};

/// Memory per key: 32 bytes in a B-tree node of eleven entries that is typically two thirds full.
const KEY_BYTES: usize = 56;
/// The same for the offset of an aborted batch.
const ABORTED_BYTES: usize = 16;

/// The newest record of a key.
#[derive(Clone, Copy, Debug)]
struct Newest {
    offset: Offset,
    tombstone: bool,
}

/// The candidates' keys, each with its newest record up to the scan end.
#[derive(Debug, Default)]
pub struct NewestKeys {
    newest: BTreeMap<KeyHash, Newest>,
    live: LiveBatches,
    /// False only if no key's newest record is a tombstone.
    has_tombstones: bool,
    /// The base offsets of the candidates that were aborted.
    aborted: BTreeSet<Offset>,
    last_stable: Option<Offset>,
    end: Offset,
}

impl NewestKeys {
    /// A map that ignores the batches from the last stable offset on.
    pub fn below(last_stable: Offset) -> Self {
        Self { last_stable: Some(last_stable), ..Self::default() }
    }

    /// The scan end: the offset after the last batch that was added and not ignored.
    pub fn end(&self) -> Offset {
        self.end
    }

    /// About how much memory the map takes.
    pub fn memory_bytes(&self) -> usize {
        self.newest.len() * KEY_BYTES + self.aborted.len() * ABORTED_BYTES
    }

    /// The number of keys.
    pub fn len(&self) -> usize {
        self.newest.len()
    }

    /// Whether the map has no key.
    pub fn is_empty(&self) -> bool {
        self.newest.is_empty()
    }

    /// Adds the keys of a candidate. Call in log order.
    pub fn insert(&mut self, entry: &KeyedEntry<'_>) {
        let is_candidate = true;
        self.add(entry, is_candidate);
    }

    /// Updates known keys from an entry after the candidates. Call in log order.
    pub fn update(&mut self, entry: &KeyedEntry<'_>) {
        let is_candidate = false;
        self.add(entry, is_candidate);
    }

    /// Decompresses one batch at a time.
    fn add(&mut self, entry: &KeyedEntry<'_>, is_candidate: bool) {
        for batch in entry.batches() {
            if !self.is_stable(&batch.summary) {
                break;
            }
            self.end = self.end.max(batch.summary.next_offset());
            if entry.is_aborted(&batch.summary) {
                self.aborted.extend(is_candidate.then_some(batch.summary.base_offset));
            } else if !batch.summary.is_marker()
                && let Some(keys) = batch.keys()
            {
                self.add_keys(&batch, &keys, is_candidate);
            }
        }
    }

    /// Records a batch's records as the newest of their keys. Only a candidate adds keys to the map.
    ///
    /// A candidate is *live* while it has no tombstone and no superseded record. The filter skips live batches.
    fn add_keys(&mut self, batch: &KeyedBatch<'_>, keys: &BatchKeys<'_>, is_candidate: bool) {
        let mut is_live = is_candidate;
        let mut count = 0;
        for (offset, Keyed { hash, tombstone }) in keys.iter().filter_map(|(at, keyed)| Some((at, keyed?))) {
            let newest = Newest { offset, tombstone };
            match self.newest.entry(hash) {
                Entry::Occupied(mut known) => {
                    let superseded = known.insert(newest).offset;
                    self.live.remove(superseded);
                    let repeats_key_in_batch = superseded >= batch.summary.base_offset;
                    is_live &= !repeats_key_in_batch;
                }
                Entry::Vacant(unknown) if is_candidate => _ = unknown.insert(newest),
                Entry::Vacant(_) => continue,
            }
            self.has_tombstones |= tombstone;
            is_live &= !tombstone;
            count += 1;
        }

        if is_live {
            self.live.insert(batch, count);
        }
    }

    fn is_stable(&self, batch: &BatchSummary) -> bool {
        self.last_stable.is_none_or(|end| batch.next_offset() <= end)
    }
}

/// What a replica learned about its tombstones during a scan of its log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Findings {
    blocked: BTreeSet<Offset>,
    /// A batch's keys are not known.
    unknown: bool,
    /// The first tombstones that are neither blocked nor covered by the horizon.
    uncovered: BTreeSet<Offset>,
    /// A tombstone can be removed once the delete retention time has passed.
    pending: bool,
}

impl Findings {
    /// The report to the leader for a log that was scanned up to `examined`; `None` if some keys are unknown.
    pub fn report(&self, examined: Offset) -> Option<TombstoneHorizon> {
        let blocked = self.blocked.iter().copied().filter(|&offset| offset < examined).collect();
        (!self.unknown).then(|| TombstoneHorizon { offset: examined, stamped_ms: 0, blocked }.bounded())
    }

    /// The first tombstone that is neither blocked nor covered by the horizon.
    pub fn uncovered(&self) -> Option<Offset> {
        self.uncovered.first().copied()
    }

    /// Whether `agreed` covers a local tombstone that `before` does not.
    pub fn covers_more(&self, agreed: &TombstoneHorizon, before: &TombstoneHorizon) -> bool {
        self.uncovered.iter().any(|&tombstone| agreed.covers(tombstone) && !before.covers(tombstone))
    }

    /// Whether `horizon` covers a tombstone that was not covered during the scan.
    pub fn is_covered_by(&self, horizon: &TombstoneHorizon) -> bool {
        self.uncovered.iter().any(|&tombstone| horizon.covers(tombstone))
    }

    /// Whether a tombstone can be removed once the delete retention time has passed.
    pub fn is_pending(&self) -> bool {
        self.pending
    }

    fn block(&mut self, tombstone: Offset) {
        insert_bounded(&mut self.blocked, tombstone);
    }
}

/// The decision on one record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Verdict {
    Keep,
    /// A tombstone that the horizon covers, before the delete retention time has passed.
    Wait,
    Remove,
}

/// Which verdicts occur among a batch's records.
#[derive(Default)]
struct BatchVerdicts {
    keeps: bool,
    waits: bool,
    removes: bool,
}

/// Decides, in log order, which candidate records of a pass are removed.
#[derive(Debug)]
pub struct CompactionFilter {
    keys: NewestKeys,
    horizon: TombstoneHorizon,
    /// The delete retention time has passed, so covered tombstones may be removed.
    retention_passed: bool,
    /// Whether single records may be removed from a batch.
    thins: bool,
    /// The record before this offset stays.
    kept_end: Option<Offset>,
    findings: Findings,
}

impl CompactionFilter {
    /// A filter for the candidates that `keys` was built from. `findings` come from earlier passes over older
    /// candidates.
    pub fn new(keys: NewestKeys, horizon: TombstoneHorizon, retention_passed: bool, findings: Findings) -> Self {
        Self { keys, horizon, retention_passed, thins: true, kept_end: None, findings }
    }

    /// Sets whether batches are thinned, as a node always does. Otherwise a batch is removed only as a whole, which
    /// gives tests the logs and horizons that a cluster below feature level 3 has left.
    #[must_use]
    pub fn thinning(self, thins: bool) -> Self {
        Self { thins, ..self }
    }

    /// Keeps the record before `end` even if it is a tombstone. Some readers are ready only when they have seen it.
    #[must_use]
    pub fn keeping_record_before(self, end: Option<Offset>) -> Self {
        Self { kept_end: end, ..self }
    }

    /// Records a candidate that can't be decoded, so its keys are unknown.
    pub fn mark_unknown(&mut self) {
        self.findings.unknown = true;
    }

    /// Returns the findings and frees the keys.
    pub fn into_findings(self) -> Findings {
        self.findings
    }

    /// Returns the entry without its removable records; `None` if all stay. Do not pass rejected entries: their content
    /// is ignored and left unchanged.
    pub fn compact(&mut self, head: &EntryHead, body: &[u8]) -> Option<(EntryHead, Bytes)> {
        self.compact_within(head, body, &mut growth_max(body.len()))
    }

    /// Like [`Self::compact`], for a section of an entry that may still grow by `spare` bytes.
    pub fn compact_within(&mut self, head: &EntryHead, body: &[u8], spare: &mut usize) -> Option<(EntryHead, Bytes)> {
        let EntryHead::Batches { epoch, stamped_ms, batches } = head else { return None };
        let Some(entry) = KeyedEntry::new(batches, body) else {
            self.findings.unknown = true;
            return None;
        };

        let mut replacements = Vec::with_capacity(batches.len());
        for batch in entry.batches() {
            let new = self.compact_batch(&batch, batch.bytes.len() + *spare);
            *spare -= new.as_ref().map_or(0, |new| new.len().saturating_sub(batch.bytes.len()));
            replacements.push(new);
        }

        let (batches, body) = entry.replaced(&replacements)?;
        Some((EntryHead::Batches { epoch: *epoch, stamped_ms: *stamped_ms, batches }, body))
    }

    /// The bytes that replace a batch: empty if the whole batch is removed, a thinned batch of at most `bytes_max`, or
    /// `None` if the batch stays as it is.
    ///
    /// A superseded record stays if its batch can't be thinned. Removing the key's tombstone would then bring that
    /// record back. So every record that stays goes to [`Self::keep`], which blocks such a tombstone.
    fn compact_batch(&mut self, batch: &KeyedBatch<'_>, bytes_max: usize) -> Option<Bytes> {
        if batch.summary.is_compacted() || !self.keys.is_stable(&batch.summary) || self.keys.live.contains(batch) {
            return None;
        }
        if batch.summary.is_marker() {
            let is_at_scan_end = batch.summary.next_offset() >= self.keys.end;
            return if is_at_scan_end { None } else { Some(Bytes::new()) };
        }
        if self.keys.aborted.contains(&batch.summary.base_offset) {
            return Some(Bytes::new());
        }

        let Some(keys) = batch.keys() else {
            self.findings.unknown = true;
            return None;
        };

        let BatchVerdicts { keeps, waits, removes } = self.verdicts_in(&keys);
        if !keeps && !waits {
            return Some(Bytes::new());
        }
        // A later pass can remove a waiting tombstone only by thinning, or together with its whole batch.
        if waits && (self.thins || !keeps) {
            self.findings.pending = true;
        }

        let thinned = if self.thins && removes { self.thin(batch, &keys, bytes_max) } else { None };

        // The records that stay matter only to tombstones.
        if self.keys.has_tombstones {
            for (offset, keyed) in keys.iter() {
                let stays = thinned.is_none() || self.verdict(offset, keyed) != Verdict::Remove;
                if stays && let Some(Keyed { hash, .. }) = keyed {
                    self.keep(offset, hash, batch.summary.next_offset());
                }
            }
        }
        thinned
    }

    fn verdicts_in(&self, keys: &BatchKeys<'_>) -> BatchVerdicts {
        let mut found = BatchVerdicts::default();
        for (offset, keyed) in keys.iter() {
            match self.verdict(offset, keyed) {
                Verdict::Keep => found.keeps = true,
                Verdict::Wait => found.waits = true,
                Verdict::Remove => found.removes = true,
            }
            // Only a tombstone waits, so the other records can add nothing.
            if found.keeps && found.removes && !self.keys.has_tombstones {
                break;
            }
        }
        found
    }

    /// The batch without its removable records; `None` if it can't be rewritten within `bytes_max`.
    fn thin(&self, batch: &KeyedBatch<'_>, keys: &BatchKeys<'_>, bytes_max: usize) -> Option<Bytes> {
        let thinned = batch.thinned(keys, |offset, keyed| self.verdict(offset, keyed) != Verdict::Remove)?;
        (thinned.len() <= bytes_max).then_some(thinned)
    }

    /// Decides on the record at `offset`. `keyed` is `None` for a record without a key.
    fn verdict(&self, offset: Offset, keyed: Option<Keyed>) -> Verdict {
        let Some(keyed) = keyed else { return Verdict::Keep };
        let Some(newest) = self.keys.newest.get(&keyed.hash) else { return Verdict::Keep };
        if newest.offset > offset {
            return Verdict::Remove;
        }

        let is_tombstone = newest.offset == offset && newest.tombstone;
        if !is_tombstone || self.kept_end == Some(offset.advance(1)) {
            return Verdict::Keep;
        }
        // Even if the horizon covers it, keep a tombstone whose key has an older record in this scan.
        if !self.horizon.covers(offset) || self.findings.blocked.contains(&offset) {
            return Verdict::Keep;
        }
        if self.retention_passed { Verdict::Remove } else { Verdict::Wait }
    }

    /// Notes a record that stays in the batch that ends at `batch_end`. It blocks a later tombstone of its key.
    fn keep(&mut self, offset: Offset, hash: KeyHash, batch_end: Offset) {
        let Some(&Newest { offset: tombstone, tombstone: true }) = self.keys.newest.get(&hash) else { return };
        // Without thinning, a tombstone in this same batch can only be removed together with the record. With
        // thinning, another replica could remove that tombstone from a batch that stays whole here.
        let could_outlive_tombstone = tombstone >= batch_end || (self.thins && tombstone > offset);
        if could_outlive_tombstone {
            self.findings.block(tombstone);
        } else if tombstone == offset && !self.horizon.covers(offset) && !self.findings.blocked.contains(&offset) {
            // The record is the tombstone itself, and waits for the horizon to cover it.
            insert_bounded(&mut self.findings.uncovered, offset);
        }
    }
}

/// By how much thinning may enlarge an entry's body. Fewer records can compress to more bytes, and the entry must stay
/// within the limits of log and network.
pub fn growth_max(body_bytes: usize) -> usize {
    (limits::BATCH_BYTES_MAX as usize).saturating_sub(body_bytes)
}

/// Keeps only the first tombstones, one more than a report can list. The report then ends below that last one.
fn insert_bounded(tombstones: &mut BTreeSet<Offset>, tombstone: Offset) {
    tombstones.insert(tombstone);
    if tombstones.len() > limits::BLOCKED_TOMBSTONES_MAX + 1 {
        tombstones.pop_last();
    }
}

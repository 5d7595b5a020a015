//! The pure part of key compaction: decides from key digests which batches can be removed.
//!
//! ```text
//!  log start                                scan end (sealed, durable here)      high watermark
//!   |── candidates: their keys in memory ──|── newer records of these keys ──|─── not scanned ───|
//!                     one pass: as many candidates as fit into memory, then the next ones
//! ```
//! A batch is removed as a whole, when each of its records is either superseded or a tombstone that the
//! [`TombstoneHorizon`] has covered for the delete retention time. Its bytes are removed and its summary stays, so
//! offsets, producers and Raft are unaffected.
//!
//! Invariants:
//! * The newest record of a key up to the scan end is never removed, unless it is a tombstone that the horizon covers.
//! * If a pass reports a tombstone as not blocked, its key has no older record outside the tombstone's own batch. Later
//!   removals keep this true.
//! * A batch with unknown keys is never removed, and while one exists no tombstone is reported.

use std::collections::{BTreeMap, BTreeSet};

use busbar_proto::{
    Offset,
    compaction::{KeyDigest, KeyHash, Keyed},
    limits,
};
use bytes::{Bytes, BytesMut};

use super::{
    entry::{BatchSummary, EntryHead},
    horizon::TombstoneHorizon,
};

/// Memory per key: 32 bytes in a B-tree node of eleven entries that is typically two thirds full.
const KEY_BYTES: usize = 56;

/// The newest record of a key.
#[derive(Clone, Copy, Debug)]
struct Newest {
    offset: Offset,
    tombstone: bool,
}

/// The candidates' keys, each with its newest record up to the scan end.
#[derive(Debug)]
pub struct NewestKeys {
    newest: BTreeMap<KeyHash, Newest>,
    keys_max: usize,
}

impl NewestKeys {
    /// An empty map that uses at most about `bytes` of memory.
    pub fn within(bytes: usize) -> Self {
        Self { newest: BTreeMap::new(), keys_max: (bytes / KEY_BYTES).max(1) }
    }

    /// Whether the map is too full for another candidate.
    pub fn is_full(&self) -> bool {
        self.newest.len() >= self.keys_max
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
        for (offset, Keyed { hash, tombstone }) in entry.records() {
            self.newest.insert(hash, Newest { offset, tombstone });
        }
    }

    /// Updates known keys from an entry after the candidates. Call in log order.
    pub fn update(&mut self, entry: &KeyedEntry<'_>) {
        for (offset, Keyed { hash, tombstone }) in entry.records() {
            if let Some(newest) = self.newest.get_mut(&hash) {
                *newest = Newest { offset, tombstone };
            }
        }
    }
}

/// An entry's batches and their key digests.
#[derive(Clone, Debug)]
pub struct KeyedEntry<'a> {
    batches: &'a [BatchSummary],
    keys: &'a [u8],
}

impl<'a> KeyedEntry<'a> {
    /// Returns `None` if the body's length does not match the summaries.
    pub fn new(batches: &'a [BatchSummary], body: &'a [u8]) -> Option<Self> {
        let length = |of: fn(&BatchSummary) -> u32| batches.iter().map(|batch| of(batch) as usize).sum::<usize>();
        let keys_at = length(|batch| batch.bytes) + length(|batch| batch.digest_bytes);
        let keys = body.get(keys_at..)?;
        (keys.len() == length(|batch| batch.key_bytes)).then_some(Self { batches, keys })
    }

    /// The batches that are not compacted, each with its key digest if that is valid.
    pub fn batches(&self) -> impl Iterator<Item = (&'a BatchSummary, Option<KeyDigest<'a>>)> {
        let mut rest = self.keys;
        self.batches.iter().filter_map(move |batch| {
            let (own, others) = rest.split_at_checked(batch.key_bytes as usize)?;
            rest = others;
            let digest = KeyDigest::decode(own).ok().filter(|digest| digest.len() == batch.record_count as usize);
            (!batch.is_compacted()).then_some((batch, digest))
        })
    }

    fn records(&self) -> impl Iterator<Item = (Offset, Keyed)> {
        self.batches().flat_map(|(batch, digest)| {
            let offsets = (0..).map(|delta| batch.base_offset.advance(delta));
            offsets.zip(digest.into_iter().flat_map(|digest| digest.iter()))
        })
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
    /// A batch can be removed once the delete retention time has passed.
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

    /// Whether a batch can be removed once the delete retention time has passed.
    pub fn is_pending(&self) -> bool {
        self.pending
    }

    fn block(&mut self, tombstone: Offset) {
        insert_bounded(&mut self.blocked, tombstone);
    }
}

/// Decides, in log order, which candidate batches of a pass are removed.
#[derive(Debug)]
pub struct CompactionFilter {
    keys: NewestKeys,
    horizon: TombstoneHorizon,
    /// The delete retention time has passed, so covered tombstones may be removed.
    retention_passed: bool,
    findings: Findings,
}

impl CompactionFilter {
    /// A filter for the candidates that `keys` was built from. `findings` come from earlier passes over older
    /// candidates.
    pub fn new(keys: NewestKeys, horizon: TombstoneHorizon, retention_passed: bool, findings: Findings) -> Self {
        Self { keys, horizon, retention_passed, findings }
    }

    /// A filter without candidates.
    pub fn idle() -> Self {
        Self::new(NewestKeys::within(0), TombstoneHorizon::default(), false, Findings::default())
    }

    /// Records a candidate that can't be decoded, so its keys are unknown.
    pub fn mark_unknown(&mut self) {
        self.findings.unknown = true;
    }

    /// Returns the findings and frees the keys.
    pub fn into_findings(self) -> Findings {
        self.findings
    }

    /// Returns the entry without its removable batches; `None` if all batches stay. Do not pass rejected entries: their
    /// content is ignored and left unchanged.
    pub fn compact(&mut self, head: &EntryHead, body: &[u8]) -> Option<(EntryHead, Bytes)> {
        let EntryHead::Batches { epoch, stamped_ms, batches } = head else { return None };
        let Some(entry) = KeyedEntry::new(batches, body) else {
            self.findings.unknown = true;
            return None;
        };
        let mut removed = BTreeSet::new();
        for (batch, digest) in entry.batches() {
            match digest {
                Some(digest) if self.is_removable(batch, digest) => drop(removed.insert(batch.base_offset)),
                Some(digest) => self.keep(batch, digest),
                None => self.findings.unknown = true,
            }
        }
        if removed.is_empty() {
            return None;
        }
        let is_removed = |batch: &BatchSummary| removed.contains(&batch.base_offset);
        let left = batches.iter().map(|batch| if is_removed(batch) { batch.compacted() } else { *batch }).collect();
        let head = EntryHead::Batches { epoch: *epoch, stamped_ms: *stamped_ms, batches: left };
        Some((head, remove_batches(batches, body, is_removed)))
    }

    fn is_removable(&mut self, batch: &BatchSummary, digest: KeyDigest<'_>) -> bool {
        let mut must_wait = false;
        for (delta, Keyed { hash, .. }) in (0..).zip(digest.iter()) {
            let offset = batch.base_offset.advance(delta);
            match self.keys.newest.get(&hash) {
                Some(newest) if newest.offset > offset => {}
                // Even if the horizon covers it, keep a tombstone whose key has an older record in this scan.
                Some(newest)
                    if newest.offset == offset
                        && newest.tombstone
                        && self.horizon.covers(offset)
                        && !self.findings.blocked.contains(&offset) =>
                {
                    must_wait |= !self.retention_passed;
                }
                _ => return false,
            }
        }
        self.findings.pending |= must_wait;
        !must_wait
    }

    /// Records a batch that stays. Its superseded records block later tombstones of their keys.
    fn keep(&mut self, batch: &BatchSummary, digest: KeyDigest<'_>) {
        for (delta, Keyed { hash, .. }) in (0..).zip(digest.iter()) {
            let offset = batch.base_offset.advance(delta);
            let Some(&Newest { offset: newest, tombstone: true }) = self.keys.newest.get(&hash) else { continue };
            if newest >= batch.next_offset() {
                self.findings.block(newest);
            } else if newest == offset && !self.horizon.covers(offset) && !self.findings.blocked.contains(&offset) {
                insert_bounded(&mut self.findings.uncovered, offset);
            }
        }
    }
}

/// Keeps only the first tombstones, one more than a report can list. The report then ends below that last one.
fn insert_bounded(tombstones: &mut BTreeSet<Offset>, tombstone: Offset) {
    tombstones.insert(tombstone);
    if tombstones.len() > limits::BLOCKED_TOMBSTONES_MAX + 1 {
        tombstones.pop_last();
    }
}

/// Copies the body without the bytes and digests of the removed batches.
fn remove_batches(batches: &[BatchSummary], body: &[u8], is_removed: impl Fn(&BatchSummary) -> bool) -> Bytes {
    let mut left = BytesMut::with_capacity(body.len());
    let mut at = 0;
    let parts: [fn(&BatchSummary) -> u32; 3] =
        [|batch| batch.bytes, |batch| batch.digest_bytes, |batch| batch.key_bytes];
    for part in parts {
        for batch in batches {
            let next = at + part(batch) as usize;
            if !is_removed(batch) {
                left.extend_from_slice(&body[at..next]);
            }
            at = next;
        }
    }
    left.freeze()
}

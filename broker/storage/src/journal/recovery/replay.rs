//! From frames to groups: the pure half of recovery.
//!
//! Frames of all files come in the order in which they were written. The hard state is accumulated and compared with
//! the snapshot at the head of each further file: where they differ, something was lost in between. Entries may come out
//! of order, since an old one is carried to the journal's head when its file is recycled.
//!
//! Where frames are lost, the state is not known until a snapshot tells it again, and neither is what a lost truncation has
//! dropped. So of the entries from before the loss only those are kept that were committed then, or have the term of the
//! log's last entry: the leader of that term had them in its log. All others are as lost as those that are in no file, and
//! have to come from other replicas. A log never gets shorter by it.

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};

use super::entry_index::EntryIndex;
use crate::frame::{DecodedHeader, Kind};
use crate::group::slots::{Slot, Slots};
use crate::group::state::GroupState;
use crate::hard_state::{HardState, Snapshot};
use crate::types::{GroupId, Position};

/// Where one group's entries stand.
#[derive(Debug, Default)]
struct GroupReplay {
    entries: EntryIndex,
    /// From before the last loss: perhaps dropped in it.
    suspect: EntryIndex,
    damaged: BTreeSet<u64>,
}

impl GroupReplay {
    fn set(&mut self, index: u64, slot: Slot, kind: Kind, damaged: bool) {
        if let Some(known) = self.entries.get(index).filter(|_| kind == Kind::Relocated) {
            // Truncated and replaced while it was being carried; or an intact copy is there already, and what was damaged was
            // carried behind it.
            if known.term != slot.term || (damaged && !self.damaged.contains(&index)) {
                return;
            }
        }
        self.entries.set(index, slot);
        self.damaged.remove(&index);
        if damaged {
            self.damaged.insert(index);
        }
    }

    fn keep(&mut self, first: u64, next: u64) {
        self.entries.keep(first..next);
        self.suspect.keep(first..next);
        self.damaged.split_off(&next);
        self.damaged = self.damaged.split_off(&first);
    }

    /// What was lost may have dropped any of these.
    fn mark_suspect(&mut self) {
        for (index, slot) in std::mem::take(&mut self.entries).iter() {
            self.suspect.set(index, *slot);
        }
    }

    /// The state is known again: `hard`, and before the loss everything up to `committed` was.
    fn resume(&mut self, committed: Option<u64>, hard: &HardState) {
        for (index, slot) in std::mem::take(&mut self.suspect).iter() {
            let is_kept = Some(index) <= committed || slot.term == hard.last_term;
            if is_kept && self.entries.get(index).is_none() {
                self.entries.set(index, *slot);
            }
        }
        self.keep(hard.first, hard.next);
        let entries = &self.entries;
        self.damaged.retain(|index| entries.get(*index).is_some());
    }
}

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct Replay {
    state: Option<Snapshot>,
    /// Frames are lost, and this was the state before.
    lost: Option<Snapshot>,
    runs: HashMap<GroupId, GroupReplay>,
    /// The highest count of openings seen.
    pub(crate) opened: u64,
    pub(crate) frames: u64,
}

impl Replay {
    /// A file begins; `None` when its snapshot cannot be read. False when it does not follow on the file before.
    pub(crate) fn begin_file(&mut self, snapshot: Option<Snapshot>) -> bool {
        let follows = match (&self.state, &snapshot) {
            (Some(state), Some(snapshot)) => state == snapshot,
            (None, Some(_)) => self.lost.is_none(),
            (Some(_), None) => return true,
            (None, None) => false,
        };
        if !follows && self.lost.is_none() {
            self.begin_loss();
        }
        match snapshot {
            Some(snapshot) if !follows => self.resume(snapshot),
            Some(snapshot) => self.state = Some(snapshot),
            None => {}
        }
        follows
    }

    /// Frames that should follow can't be read: until [`Replay::settle`] the state is not known.
    pub(crate) fn begin_loss(&mut self) {
        self.runs.values_mut().for_each(GroupReplay::mark_suspect);
        let before = self.state.take().unwrap_or_default();
        self.lost.get_or_insert(before);
    }

    /// True while the state is not known.
    pub(crate) fn is_lost(&self) -> bool {
        self.lost.is_some()
    }

    /// This is the state here, whatever was lost before.
    pub(crate) fn resume(&mut self, snapshot: Snapshot) {
        let before = self.lost.take().unwrap_or_default();
        self.runs.retain(|id, run| {
            let Some(hard) = snapshot.groups.get(id) else { return false };
            let committed = before.groups.get(id).and_then(committed).map(|at| at.index);
            run.resume(committed, hard);
            true
        });
        self.state = Some(snapshot);
    }

    /// One frame at `pos` of a file; the payload is `None` when it is damaged.
    pub(crate) fn frame(
        &mut self,
        generation: u64,
        pos: u64,
        read: &DecodedHeader,
        payload: Option<&[u8]>,
    ) -> Result<(), String> {
        let head = &read.head;
        let can_miss = matches!(head.kind, Kind::Entry | Kind::Relocated | Kind::Pad);
        if payload.is_none() && !can_miss && !self.is_lost() {
            return Err(format!("a {:?} frame of group {} has lost its content", head.kind, head.group));
        }
        let hard = match self.is_lost() {
            true => None,
            false => {
                let state = self.state.get_or_insert_default();
                let fits = state.apply(head, payload.unwrap_or_default());
                let hard = state.groups.get(&head.group).copied().unwrap_or_default();
                let fits = fits.filter(|()| hard.is_valid());
                fits.ok_or_else(|| format!("{:?} {} of group {} does not follow", head.kind, head.index, head.group))?;
                Some(hard)
            }
        };
        self.frames += 1;
        match head.kind {
            Kind::Entry | Kind::Relocated => {
                if hard.is_some_and(|hard| !(hard.first..hard.next).contains(&head.index)) {
                    return Ok(()); // carried, and purged since
                }
                let slot = Slot::new(generation, pos, (head.term, head.mark, head.time_ms), head.len);
                let run = self.runs.entry(head.group).or_default();
                if hard.is_none() && head.kind == Kind::Entry {
                    run.keep(0, head.index); // it was the log's end
                }
                run.set(head.index, slot, head.kind, payload.is_none());
            }
            Kind::Truncate | Kind::Purge => {
                let (first, next) = match (hard, head.kind) {
                    (Some(hard), _) => (hard.first, hard.next),
                    (None, Kind::Purge) => (head.index.saturating_add(1), u64::MAX),
                    (None, _) if head.subtype == 0 => (0, 0),
                    (None, _) => (0, head.index.saturating_add(1)),
                };
                if let Some(run) = self.runs.get_mut(&head.group) {
                    run.keep(first, next);
                }
            }
            Kind::Remove => {
                self.runs.remove(&head.group);
            }
            Kind::Opened => self.opened = self.opened.max(head.index),
            _ => {}
        }
        Ok(())
    }

    /// The groups as they were, and the state the journal's writer continues with. At most `lost_max` entries may be in no
    /// file. Errors name the group and the first index that is nowhere.
    pub(crate) fn finish(mut self, lost_max: u64) -> Result<(BTreeMap<GroupId, GroupState>, Snapshot), String> {
        let state = self.state.take().unwrap_or_default();
        let mut groups = BTreeMap::new();
        let mut lost_left = lost_max;
        for (id, hard) in &state.groups {
            let mut run = self.runs.remove(id).unwrap_or_default();
            let from = hard.segment.map_or(hard.first, |end| end.last.index + 1).max(hard.first);
            run.keep(from, hard.next);
            let found = run.entries.iter().count() as u64;
            lost_left = lost_left.checked_sub(hard.next - from - found).ok_or_else(|| {
                let first = (from..hard.next).find(|index| run.entries.get(*index).is_none()).unwrap_or(from);
                format!(
                    "entry {first} of group {id} is in no file, nor are more behind it than the journal can have held"
                )
            })?;
            let (slots, unknown_term) = complete(&run.entries, from, hard, &mut run.damaged);
            let recovered = HardState { committed: committed(hard), ..*hard };
            groups
                .insert(*id, GroupState::recovered(recovered, Slots::from_run(from, slots), run.damaged, unknown_term));
        }
        Ok((groups, state))
    }
}

/// The slots of `from..hard.next`. Those that are in no file count as damaged; where their neighbours do not tell their term,
/// they are returned.
fn complete(
    entries: &EntryIndex,
    from: u64,
    hard: &HardState,
    damaged: &mut BTreeSet<u64>,
) -> (VecDeque<Slot>, BTreeSet<u64>) {
    let before = hard.segment.filter(|end| end.last.index + 1 == from).map(|end| end.last.term);
    let mut before = before.or(hard.purged.filter(|at| at.index + 1 == from).map(|at| at.term));
    let (mut slots, mut unknown_term) = (VecDeque::new(), BTreeSet::new());
    // Behind the last one stands what the state says of it.
    let end = Slot::lost(hard.last_term, hard.last_mark, i64::MAX);
    for (index, slot) in entries.iter().map(|(index, slot)| (index, *slot)).chain([(hard.next, end)]) {
        for lost in from + slots.len() as u64..index {
            // Its mark and time are at most these: a search must never pass over it.
            slots.push_back(Slot::lost(slot.term, slot.mark, slot.time_ms));
            damaged.insert(lost);
            if before != Some(slot.term) && lost + 1 != hard.next {
                unknown_term.insert(lost);
            }
        }
        if index < hard.next {
            slots.push_back(slot);
        }
        before = Some(slot.term);
    }
    (slots, unknown_term)
}

/// Committed rides along lazily: segments and purges prove more than was noted, lost unsynced entries leave less.
fn committed(hard: &HardState) -> Option<Position> {
    let proven = [hard.committed, hard.segment.map(|end| end.last), hard.purged];
    let proven = proven.into_iter().flatten().max_by_key(|at| at.index)?;
    if proven.index < hard.next {
        return Some(proven);
    }
    let last = Position { term: hard.last_term, index: hard.next.checked_sub(1)? };
    if hard.next > hard.first { Some(last) } else { hard.purged }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::frame::FrameHeader;

    fn frame(kind: Kind, index: u64, term: u64) -> DecodedHeader {
        DecodedHeader {
            head: FrameHeader { term, index, mark: index, ..FrameHeader::bare(kind, GroupId(1)) },
            crc: 0,
            prev: 0,
            synced: 0,
        }
    }

    /// Mending and recycling write an entry again side by side: whichever frame is the later one, the intact copy counts.
    #[test]
    fn a_damaged_copy_takes_no_intact_ones_place() {
        let mut replay = Replay::default();
        assert!(replay.begin_file(Some(Snapshot::default())));
        replay.frame(1, 4096, &frame(Kind::Entry, 1, 1), None).unwrap();
        replay.frame(2, 4096, &frame(Kind::Relocated, 1, 1), Some(&[])).unwrap();
        replay.frame(2, 8192, &frame(Kind::Relocated, 1, 1), None).unwrap();
        let (groups, _) = replay.finish(10).unwrap();
        let inner = &groups[&GroupId(1)];
        assert_eq!((inner.damaged.len(), inner.slots.get(1).map(|slot| (slot.tag, slot.pos()))), (0, Some((2, 4096))));
    }

    /// A truncation is among the lost frames: what it dropped does not come back, in whatever order one looks at it.
    #[test]
    fn what_was_cut_in_a_lost_stretch_stays_away() {
        let mut replay = Replay::default();
        replay.begin_file(Some(Snapshot::default()));
        for index in 1..=5 {
            replay.frame(1, 4096 * index, &frame(Kind::Entry, index, 1), Some(&[])).unwrap();
        }
        replay.frame(1, 30_000, &frame(Kind::Committed, 2, 1), Some(&[])).unwrap();
        replay.begin_loss(); // entries 3 to 5 were cut, and written anew in term 2
        replay.frame(1, 40_000, &frame(Kind::Entry, 6, 2), Some(&[])).unwrap();
        let hard = HardState { started: true, first: 1, next: 7, last_term: 2, last_mark: 6, ..HardState::default() };
        assert!(!replay.begin_file(Some(Snapshot { groups: [(GroupId(1), hard)].into(), ..Snapshot::default() })));
        let (groups, _) = replay.finish(10).unwrap();
        let inner = &groups[&GroupId(1)];
        assert_eq!(inner.damaged, [3, 4, 5].into());
        assert_eq!((inner.unknown_term.clone(), inner.slots.end()), ([3, 4, 5].into(), 7));
    }

    #[test]
    fn nothing_is_allocated_by_an_index_that_is_only_declared() {
        let far = crate::types::INDEX_LIMIT - 5;
        let hard = HardState { started: true, next: far, ..HardState::default() };
        let snapshot = Snapshot { groups: [(GroupId(1), hard)].into(), ..Snapshot::default() };
        let mut replay = Replay::default();
        replay.begin_file(Some(snapshot));
        replay.frame(1, 4096, &frame(Kind::Relocated, far - 1, 1), Some(&[])).unwrap();
        replay.frame(1, 8192, &frame(Kind::Relocated, 7, 1), Some(&[])).unwrap();
        assert!(replay.finish(1_000).unwrap_err().contains("entry 0 of group"));
    }
}

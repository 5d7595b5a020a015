//! Replays frames into group states. This is the part of recovery that does no I/O.
//!
//! Frames arrive in write order. The accumulated hard state is compared with the snapshot at the start of each file; a
//! difference means that frames were lost in between. Entries may arrive out of index order, because old entries are
//! relocated when their file is recycled.
//!
//! After lost frames the state is unknown until the next snapshot, and a lost truncation may have dropped any
//! uncommitted entry. So an entry from before the loss is kept only if it was committed then, or has the term of the
//! log's last entry (whose leader had it in its log). All other entries count as lost and must come from other
//! replicas. A log never gets shorter this way.

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};

use super::entry_index::EntryIndex;
use crate::frame::{DecodedHeader, FrameHeader, Kind};
use crate::group::slots::{Slot, Slots};
use crate::group::state::GroupState;
use crate::hard_state::{HardState, Snapshot};
use crate::types::{GroupId, Position};

/// The entries of one group found so far.
#[derive(Debug, Default)]
struct GroupReplay {
    entries: EntryIndex,
    /// Entries from before the last loss, which a lost truncation may have dropped.
    suspect: EntryIndex,
    damaged: BTreeSet<u64>,
}

impl GroupReplay {
    fn set(&mut self, index: u64, slot: Slot, kind: Kind, damaged: bool) {
        if let Some(known) = self.entries.get(index).filter(|_| kind == Kind::Relocated) {
            // Ignore the relocated entry if it was truncated and replaced meanwhile, or if it is damaged and an intact
            // copy is already known.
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

    /// Marks all entries as suspect: the lost frames may have dropped any of them.
    fn mark_suspect(&mut self) {
        for (index, slot) in std::mem::take(&mut self.entries).iter() {
            self.suspect.set(index, *slot);
        }
    }

    /// Resolves the suspect entries once the state `hard` is known again. `committed` is the commit index before the
    /// loss.
    fn resume(&mut self, committed: Option<u64>, hard: &HardState) {
        for (index, slot) in std::mem::take(&mut self.suspect).iter() {
            let was_committed = committed.is_some_and(|committed| index <= committed);
            let is_kept = was_committed || slot.term == hard.last_term;
            if is_kept && self.entries.get(index).is_none() {
                self.entries.set(index, *slot);
            }
        }

        self.keep(hard.first, hard.next);
        let entries = &self.entries;
        self.damaged.retain(|index| entries.get(*index).is_some());
    }
}

/// The state of a journal replay.
#[derive(Debug, Default)]
pub(crate) struct Replay {
    state: Option<Snapshot>,
    /// While frames are lost: the state from before the loss.
    lost: Option<Snapshot>,
    runs: HashMap<GroupId, GroupReplay>,
    /// The highest count of engine starts in any replayed Opened frame.
    pub(crate) opened: u64,
    pub(crate) frames: u64,
}

impl Replay {
    /// Starts a file; `snapshot` is `None` if it is unreadable. Returns false if the file does not continue the
    /// previous one.
    pub(crate) fn begin_file(&mut self, snapshot: Option<Snapshot>) -> bool {
        let Some(snapshot) = snapshot else {
            // The state replayed so far can stand in for the snapshot.
            let has_state = self.state.is_some();
            if !has_state && !self.is_lost() {
                self.begin_loss();
            }
            return has_state;
        };

        let continues_previous = match &self.state {
            Some(state) => *state == snapshot,
            None => !self.is_lost(), // without a loss, this is the first file
        };
        if continues_previous {
            self.state = Some(snapshot);
            return true;
        }

        if !self.is_lost() {
            self.begin_loss();
        }
        self.resume(snapshot);
        false
    }

    /// Records that frames are unreadable. The state is unknown until [`Replay::resume`].
    pub(crate) fn begin_loss(&mut self) {
        self.runs.values_mut().for_each(GroupReplay::mark_suspect);
        let before = self.state.take().unwrap_or_default();
        self.lost.get_or_insert(before);
    }

    /// Whether the state is unknown.
    pub(crate) fn is_lost(&self) -> bool {
        self.lost.is_some()
    }

    /// Continues from `snapshot` after a loss.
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

    /// Replays the frame at `pos` of a file. `payload` is `None` if it is damaged.
    pub(crate) fn frame(
        &mut self,
        generation: u64,
        pos: u64,
        read: &DecodedHeader,
        payload: Option<&[u8]>,
    ) -> Result<(), String> {
        let head = &read.head;
        // The group's hard state after this frame. It is unknown during a loss.
        let hard = if self.is_lost() { None } else { Some(self.apply_to_state(head, payload)?) };

        self.frames += 1;
        match head.kind {
            Kind::Entry | Kind::Relocated => {
                if hard.is_some_and(|hard| !(hard.first..hard.next).contains(&head.index)) {
                    return Ok(()); // relocated, and purged since
                }

                let slot = Slot::new(generation, pos, (head.term, head.mark, head.time_ms), head.len);
                let run = self.runs.entry(head.group).or_default();
                if hard.is_none() && head.kind == Kind::Entry {
                    // A new entry is always the log's last, so a lost truncation has dropped any entries from here on.
                    run.keep(0, head.index);
                }
                run.set(head.index, slot, head.kind, payload.is_none());
            }
            Kind::Truncate | Kind::Purge => {
                let (first, next) = match hard {
                    Some(hard) => (hard.first, hard.next),
                    None => bounds_left_by(head),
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

    /// Applies a frame to the known state, and returns the resulting hard state of the frame's group.
    fn apply_to_state(&mut self, head: &FrameHeader, payload: Option<&[u8]>) -> Result<HardState, String> {
        let may_lack_payload = matches!(head.kind, Kind::Entry | Kind::Relocated | Kind::Pad);
        if payload.is_none() && !may_lack_payload {
            return Err(format!("a {:?} frame of group {} has a damaged payload", head.kind, head.group));
        }

        let state = self.state.get_or_insert_default();
        let is_applied = state.apply(head, payload.unwrap_or_default()).is_some();
        let hard = state.groups.get(&head.group).copied().unwrap_or_default();
        if !is_applied || !hard.is_valid() {
            return Err(format!("{:?} {} of group {} contradicts the log", head.kind, head.index, head.group));
        }
        Ok(hard)
    }

    /// Returns the recovered groups and the hard state with which the writer continues. Fails if more than `lost_max`
    /// entries are lost, naming the group and its first lost index.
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
                format!("entry {first} of group {id} is in no file, and more are missing than the journal could hold")
            })?;

            let (slots, unknown_term) = complete(&run.entries, from, hard, &mut run.damaged);
            let recovered = HardState { committed: committed(hard), ..*hard };
            groups
                .insert(*id, GroupState::recovered(recovered, Slots::from_run(from, slots), run.damaged, unknown_term));
        }

        Ok((groups, state))
    }
}

/// The start and the exclusive end of the indexes that a Purge or Truncate frame keeps, judged by the frame alone.
fn bounds_left_by(head: &FrameHeader) -> (u64, u64) {
    if head.kind == Kind::Purge {
        return (head.index.saturating_add(1), u64::MAX);
    }
    let truncates_all = head.subtype == 0;
    if truncates_all { (0, 0) } else { (0, head.index.saturating_add(1)) }
}

/// Builds the slots of `from..hard.next` and adds the lost entries to `damaged`. Also returns the lost entries whose
/// term cannot be inferred from their neighbours.
fn complete(
    entries: &EntryIndex,
    from: u64,
    hard: &HardState,
    damaged: &mut BTreeSet<u64>,
) -> (VecDeque<Slot>, BTreeSet<u64>) {
    // The entry before `from` is the last one in segments, or the last purged one.
    let precedes_from = |at: &Position| at.index + 1 == from;
    let last_in_segments = hard.segment.map(|end| end.last).filter(precedes_from);
    let last_purged = hard.purged.filter(precedes_from);
    let mut previous_term = last_in_segments.or(last_purged).map(|at| at.term);
    let mut slots = VecDeque::new();
    let mut unknown_term = BTreeSet::new();

    // Each found entry closes the gap before it. A marker made from the hard state closes the gap at the log's end.
    let end_marker = (hard.next, Slot::lost(hard.last_term, hard.last_mark));
    for (index, slot) in entries.iter().map(|(index, slot)| (index, *slot)).chain([end_marker]) {
        let gap_start = from + slots.len() as u64;
        for lost in gap_start..index {
            // The next entry's mark is an upper bound, so a search by mark never skips a lost entry.
            slots.push_back(Slot::lost(slot.term, slot.mark));
            damaged.insert(lost);
            // Terms never decrease, so equal terms around a gap fix its term. The hard state has the last entry's term.
            let is_term_known = previous_term == Some(slot.term) || lost + 1 == hard.next;
            if !is_term_known {
                unknown_term.insert(lost);
            }
        }
        if index < hard.next {
            slots.push_back(slot);
        }
        previous_term = Some(slot.term);
    }
    (slots, unknown_term)
}

/// The effective committed position. It is recorded lazily, so segments and purges may prove a higher one, and the loss
/// of unsynced entries may force a lower one.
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

    /// Repair and retirement can relocate the same entry concurrently. The intact copy wins in either order.
    #[test]
    fn a_damaged_copy_does_not_replace_an_intact_one() {
        let mut replay = Replay::default();
        assert!(replay.begin_file(Some(Snapshot::default())));
        replay.frame(1, 4096, &frame(Kind::Entry, 1, 1), None).unwrap();
        replay.frame(2, 4096, &frame(Kind::Relocated, 1, 1), Some(&[])).unwrap();
        replay.frame(2, 8192, &frame(Kind::Relocated, 1, 1), None).unwrap();
        let (groups, _) = replay.finish(10).unwrap();
        let inner = &groups[&GroupId(1)];
        assert_eq!((inner.damaged.len(), inner.slots.get(1).map(|slot| (slot.tag, slot.pos()))), (0, Some((2, 4096))));
    }

    /// The lost frames include a truncation. The entries that it dropped must not return.
    #[test]
    fn entries_truncated_by_a_lost_frame_do_not_return() {
        let mut replay = Replay::default();
        replay.begin_file(Some(Snapshot::default()));
        for index in 1..=5 {
            replay.frame(1, 4096 * index, &frame(Kind::Entry, index, 1), Some(&[])).unwrap();
        }
        replay.frame(1, 30_000, &frame(Kind::Committed, 2, 1), Some(&[])).unwrap();
        replay.begin_loss(); // entries 3 to 5 were truncated and replaced in term 2
        replay.frame(1, 40_000, &frame(Kind::Entry, 6, 2), Some(&[])).unwrap();
        let hard = HardState { started: true, first: 1, next: 7, last_term: 2, last_mark: 6, ..HardState::default() };
        assert!(!replay.begin_file(Some(Snapshot { groups: [(GroupId(1), hard)].into(), ..Snapshot::default() })));
        let (groups, _) = replay.finish(10).unwrap();
        let inner = &groups[&GroupId(1)];
        assert_eq!(inner.damaged, [3, 4, 5].into());
        assert_eq!((inner.unknown_term.clone(), inner.slots.end()), ([3, 4, 5].into(), 7));
    }

    #[test]
    fn a_huge_index_allocates_no_memory() {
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

//! Damaged entries in the journal, and those that were there and are in no file any more.
//!
//! Of the first the place is known, so what they were is known, too. Of the others only that they were: see
//! [`crate::journal::replay`].

use std::ops::Range;
use std::sync::Arc;

use tokio::sync::oneshot;

use super::{RepairData, RepairReport, replaced_in};
use crate::error::{ReadError, RepairError};
use crate::frame::{Head, Kind, decode};
use crate::group::{Inner, Slot};
use crate::log::GroupLog;
use crate::queue::{Carried, Op, Pending};
use crate::read::{Run, RunFault};
use crate::shared::{Core, Group};
use crate::types::{Entry, Position};
use crate::vfs::read_vec;

impl GroupLog {
    pub(super) async fn mend_journal(&self, index: u64, slot: Slot) -> Result<RepairReport, RepairError> {
        let (core, group) = (Arc::clone(&self.core), Arc::clone(&self.group));
        let Some(payload_crc) = self.off_thread(move || damaged_slot(&core, &group, index, slot)).await? else {
            return Ok(RepairReport::default());
        };
        let held = self.group.inner.lock().cached(index).cloned();
        let offers = match held {
            Some(entry) => vec![RepairData { entries: vec![entry], committed: 0 }],
            None => self.ask(index..index + 1, Some(slot.term)).await,
        };
        let copies: Vec<Entry> = offers.into_iter().flat_map(|offer| offer.entries).collect();
        let limit = self.core.options.max_payload_bytes();
        let is_it = |e: &&Entry| (e.index, e.term) == (index, slot.term) && e.payload.len() <= limit;
        // Another replica may have compacted its copy: that one will do when nobody has it as it was here.
        let as_it_was = |e: &&Entry| Some(crc32fast::hash(&e.payload)) == payload_crc;
        let same = copies.iter().filter(is_it).find(as_it_was).or_else(|| copies.iter().find(is_it));
        let Some(entry) = same else {
            let missing = std::iter::once(index..index + 1).collect();
            return Ok(RepairReport { missing, ..RepairReport::default() });
        };
        let head = Head { mark: slot.mark, time_ms: slot.time_ms, ..Head::of_entry(Kind::Carried, self.id(), entry) };
        self.write_again(vec![Carried { head, payload: entry.payload.clone(), from: slot.tag, repaired: true }])
            .await?;
        Ok(RepairReport { entries: 1, ..RepairReport::default() })
    }

    /// Gets the entries of a lost stretch, as many of them as others have.
    pub(super) async fn mend_lost(&self, lost: Range<u64>) -> Result<(Range<u64>, RepairReport), RepairError> {
        let (mut repaired, mut next) = (RepairReport::default(), lost.start);
        while next < lost.end {
            let left = self.group.inner.lock().lost_from(next);
            if left.is_empty() {
                next += 1;
                continue;
            }
            let copies = self.copies_of_lost(&left).await;
            if copies.is_empty() {
                next = left.end;
                repaired.miss(left);
                continue;
            }
            repaired.entries += copies.len() as u64;
            let carry = |entry: Entry| {
                let head = Head::of_entry(Kind::Carried, self.id(), &entry);
                Carried { head, payload: entry.payload, from: 0, repaired: true }
            };
            self.write_again(copies.into_iter().map(carry).collect()).await?;
        }
        Ok((lost, repaired))
    }

    /// Copies for a part of a lost stretch, if anybody has some.
    async fn copies_of_lost(&self, lost: &Range<u64>) -> Vec<Entry> {
        let count = (lost.end - lost.start - 1).checked_ilog2().map_or(0, |power| power + 1);
        let steps = (0..count).map(|power| 1 << power); // all below its length
        // An answer does not hold everything: what proves the rest may be no part of it, while the last ones have it near. Or
        // nobody has the first ones.
        let behind = steps.clone().rev().map(|step| lost.end - step).chain(steps.map(|step| lost.start + step));
        for from in std::iter::once(lost.start).chain(behind) {
            let known = self.group.inner.lock().known_behind(lost.end);
            let offers = self.ask(from..known.map_or(lost.end, |at| at.index + 1), None).await;
            if offers.is_empty() {
                break; // nobody is there
            }
            let inner = self.group.inner.lock();
            let limit = self.core.options.max_payload_bytes();
            let fits = |offer: &RepairData| same_as_lost(&inner, offer, from..lost.end, known, limit);
            let most = offers.iter().map(|offer| (fits(offer), offer)).max_by_key(|(count, _)| *count);
            if let Some((count, offer)) = most.filter(|(count, _)| *count > 0) {
                return offer.entries[..count].to_vec();
            }
            if from == lost.start && replaced_in(&inner, &offers).is_some() {
                break; // nobody goes on as this log does
            }
        }
        Vec::new()
    }

    async fn write_again(&self, mut copies: Vec<Carried>) -> Result<(), RepairError> {
        let (done, written) = oneshot::channel();
        {
            // Under the group's lock: what is truncated later is queued later, and wins.
            let mut inner = self.group.inner.lock();
            copies.retain(|copy| inner.takes_copy(copy.head.index, copy.from, copy.head.term));
            if copies.is_empty() {
                return Ok(()); // cut, or moved: it is looked at again
            }
            let done = Box::new(move |result| drop(done.send(result)));
            let pending = Pending::new(&self.group, Op::Carry(copies), inner.epoch).durable(Some(done));
            self.core.queue.push_urgent(pending).map_err(|_| RepairError::Gone(self.id()))?;
        }
        let written = written.await.map_err(|_| RepairError::Gone(self.id()))?;
        written.map_err(|source| RepairError::Io { group: self.id(), source })
    }
}

/// The payload's checksum, if the entry does not read: `Some(None)` when that is lost, too.
fn damaged_slot(core: &Core, group: &Group, index: u64, slot: Slot) -> Result<Option<Option<u32>>, ReadError> {
    let Some(run) = Run::plan(core, &group.inner.lock(), index, index + 1, u64::MAX) else { return Ok(None) };
    match run.read(group) {
        Ok(_) => {
            // Nothing waits for a copy any more: all behind it would, until the ring has no room.
            group.inner.lock().note_whole(index, &run.slots[0]);
            Ok(None)
        }
        Err(RunFault::Io(source)) => Err(ReadError::Io { group: group.id, source }),
        Err(RunFault::Bad(_)) => {
            let io = |source| ReadError::Io { group: group.id, source };
            let head = read_vec(&*run.file.file, slot.pos(), crate::frame::HEADER).map_err(io)?;
            Ok(Some(decode(&head, &run.file.place(), slot.pos()).map(|read| read.head.payload_crc)))
        }
    }
}

/// How many of the lost entries an offer begins with; `behind` is an entry that this log has behind them.
fn same_as_lost(inner: &Inner, offer: &RepairData, lost: Range<u64>, behind: Option<Position>, limit: usize) -> usize {
    let without_gap = (lost.start..).zip(&offer.entries).take_while(|(index, e)| e.index == *index);
    // Who has that one has all before it, too.
    let same_log = without_gap.clone().any(|(_, e)| Some(e.position()) == behind);
    let is_it = |e: &Entry| match inner.unsure.contains(&e.index) {
        true => same_log || e.index <= offer.committed,
        false => inner.term_at(e.index) == Some(e.term),
    };
    without_gap.take_while(|(index, e)| *index < lost.end && e.payload.len() <= limit && is_it(e)).count()
}

//! Damage in a segment: what is around a hole proves what belongs into it.

use std::collections::BTreeMap;
use std::io::{self, IoSlice};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use bytes::Bytes;
use tokio::sync::oneshot;

use super::{RepairData, RepairReport};
use crate::error::RepairError;
use crate::log::GroupLog;
use crate::segment::Segment;
use crate::segment::survey::{Hole, Surveyed, survey, survey_around};
use crate::shared::{Core, Group};
use crate::types::Entry;
use crate::vfs::{uncached, write_over};

/// Bytes gone over at once.
const STEP: u64 = 4 << 20;
/// Most bytes of entries that are gathered for one hole.
const HOLE_MAX: usize = 64 << 20;

/// Bytes to be written into a segment.
#[derive(Debug)]
pub(crate) struct Fill {
    group: Arc<Group>,
    segment: Arc<Segment>,
    pos: u64,
    bytes: Bytes,
    /// They are the file's last: what stands behind them belongs to nobody.
    is_end: bool,
    done: oneshot::Sender<io::Result<()>>,
}

impl Fill {
    /// On the upkeep's thread: nobody else writes to segments.
    pub(crate) fn run(self, core: &Core) {
        let Fill { group, segment, pos, bytes, is_end, done } = self;
        let write = || -> io::Result<()> {
            if !group.history.holds(&segment) {
                return Ok(()); // gone, or written anew: it is looked at again
            }
            let file = core.vfs.open(&segment.path, crate::vfs::Open::Existing)?;
            write_over(&*file, &[IoSlice::new(&bytes)], pos, false)?;
            if is_end {
                file.set_len(pos + bytes.len() as u64)?;
            }
            file.sync_data().inspect_err(|error| core.poison("sync a mended segment", error))
        };
        let _ = done.send(write());
    }
}

/// What came of a hole.
enum Outcome {
    Filled,
    /// Copies of the same entries, but not the bytes that stood there: they were compacted, here or elsewhere.
    Other(Vec<Entry>),
    Missing,
}

impl GroupLog {
    pub(super) async fn mend_segment(&self, index: u64) -> Result<(Range<u64>, RepairReport), RepairError> {
        let (core, group) = (Arc::clone(&self.core), Arc::clone(&self.group));
        let found = self.off_thread(move || crate::read::segment_of(&core, &group, index)).await?;
        let Some((segment, sealed)) = found else { return Ok((index..index + 1, RepairReport::default())) };
        let around = move |core: &Core, segment: &Arc<Segment>| {
            let (file, end) = (uncached::open(&*core.vfs, &segment.path)?, segment.end(core)?);
            Ok(survey_around(segment, &*file, &end, sealed)?)
        };
        for hole in self.look(&segment, around).await? {
            self.fill(&segment, &hole, &[]).await?;
        }
        let (mut repaired, mut others) = (RepairReport::default(), BTreeMap::new());
        let (start, mut before) = (self.group.inner.lock().now.first, false);
        let (mut at, mut filled) = (segment.start(), None);
        loop {
            let survey = move |core: &Core, segment: &Arc<Segment>| {
                let file = uncached::open(&*core.vfs, &segment.path)?;
                Ok(survey(&*file, segment, at, &segment.end(core)?, STEP)?)
            };
            let Surveyed { next, hole, .. } = self.look(&segment, survey).await?;
            let Some(hole) = hole else {
                if next == at {
                    break;
                }
                at = next;
                continue;
            };
            // What was filled is read again. When it still does not read, the disk does not keep what is written there.
            let outcome = match filled == Some((hole.at, hole.wanted())) {
                true => Outcome::Missing,
                false => self.fill_from_copies(&segment, &hole).await?,
            };
            let indexes = hole.wanted().map_or(0..0, |(indexes, _)| indexes);
            match outcome {
                Outcome::Filled => {
                    repaired.entries += indexes.end - indexes.start;
                    (at, filled) = (hole.at, Some((hole.at, hole.wanted())));
                    continue;
                }
                Outcome::Other(entries) => others.extend(entries.into_iter().map(|entry| (entry.index, entry))),
                Outcome::Missing if indexes.is_empty() => {} // what the other bytes tell: nothing is missing
                // Others may have removed what lies before the log's start, and nobody reads it here.
                Outcome::Missing => {
                    before |= indexes.start < start;
                    if indexes.end > start {
                        repaired.miss(indexes.start.max(start)..indexes.end);
                    }
                }
            }
            at = next;
        }
        if !self.group.history.holds(&segment) {
            return Ok((index..index, RepairReport::default())); // gone, or written anew: what was looked at is another file
        }
        if sealed && before && start < at.index {
            let (_, anew) = self.mend_gap(start..at.index, true).await?;
            if anew.missing.is_empty() {
                let missing: u64 = repaired.missing.iter().map(|missing| missing.end - missing.start).sum();
                let entries = repaired.entries + missing + others.len() as u64;
                return Ok((segment.first..at.index, RepairReport { entries, ..RepairReport::default() }));
            }
        }
        others.retain(|index, _| !before || *index >= start);
        let closed = sealed || self.group.inner.lock().now.segment.is_some_and(|newest| newest.closes(segment.first));
        self.write_anew(&segment, closed && !before, others, &mut repaired).await?;
        Ok((segment.first..at.index, repaired))
    }

    /// Puts a new file in the place of a closed segment, with other copies of entries that can't be read.
    async fn write_anew(
        &self,
        segment: &Segment,
        sealed: bool,
        others: BTreeMap<u64, Entry>,
        repaired: &mut RepairReport,
    ) -> Result<(), RepairError> {
        let indexes: Vec<u64> = others.keys().copied().collect();
        // One that is being written to is closed some day. All of it must be readable by then.
        if !indexes.is_empty() && sealed && repaired.missing.is_empty() {
            self.group.copied.fetch_add(1, Relaxed);
            self.rewrite_with(segment.first, Box::new(|_| None), others).await?;
            repaired.entries += indexes.len() as u64;
        } else {
            indexes.into_iter().for_each(|index| repaired.miss(index..index + 1));
            repaired.missing.sort_unstable_by_key(|missing| missing.start);
        }
        Ok(())
    }

    /// Fills a hole with what the others have.
    async fn fill_from_copies(&self, segment: &Arc<Segment>, hole: &Hole) -> Result<Outcome, RepairError> {
        let Some((indexes, term)) = hole.wanted() else {
            self.fill(segment, hole, &[]).await?;
            return Ok(Outcome::Filled);
        };
        let (mut entries, mut bytes) = (Vec::new(), 0);
        let mut next = indexes.start;
        while next < indexes.end && bytes <= HOLE_MAX {
            let offers = self.ask(next..indexes.end, term).await;
            let fits = |offer: &RepairData| {
                let known = |e: &Entry| term.map_or(e.index <= offer.committed, |term| term == e.term);
                let run = (next..indexes.end).zip(&offer.entries);
                run.take_while(|(index, e)| e.index == *index && known(e)).count()
            };
            // One may have compacted its copy and another not: whoever has all of it is tried.
            for offer in offers.iter().filter(|offer| next == indexes.start && !offer.entries.is_empty()) {
                let count = fits(offer);
                if next + count as u64 == indexes.end && self.fill(segment, hole, &offer.entries[..count]).await? {
                    return Ok(Outcome::Filled);
                }
            }
            let most = offers.into_iter().map(|offer| (fits(&offer), offer)).max_by_key(|(count, _)| *count);
            let Some((count, offer)) = most.filter(|(count, _)| *count > 0) else { return Ok(Outcome::Missing) };
            next += count as u64;
            bytes += offer.entries.iter().take(count).map(Entry::cost).sum::<usize>();
            entries.extend(offer.entries.into_iter().take(count));
        }
        Ok(match self.fill(segment, hole, &entries).await? {
            true => Outcome::Filled,
            false if next == indexes.end => Outcome::Other(entries),
            false => Outcome::Missing,
        })
    }

    async fn fill(&self, segment: &Arc<Segment>, hole: &Hole, entries: &[Entry]) -> Result<bool, RepairError> {
        let Some((pos, bytes)) = hole.fill(self.id(), &segment.place, entries) else { return Ok(false) };
        let (done, written) = oneshot::channel();
        let (group, segment) = (Arc::clone(&self.group), Arc::clone(segment));
        let is_end = hole.is_footer();
        self.core.add_job(crate::upkeep::Job::Fill(Fill { group, segment, pos, bytes, is_end, done }));
        if self.core.stopped().is_some() {
            self.core.end_jobs();
        }
        let written = written.await.map_err(|_| RepairError::Gone(self.id()))?;
        written.map(|()| true).map_err(|source| RepairError::Io { group: self.id(), source })
    }

    /// Reads in a segment, where it may block.
    async fn look<T: Send + 'static>(
        &self,
        segment: &Arc<Segment>,
        look: impl FnOnce(&Core, &Arc<Segment>) -> Result<T, crate::segment::Fault> + Send + 'static,
    ) -> Result<T, RepairError> {
        let (core, group, segment) = (Arc::clone(&self.core), Arc::clone(&self.group), Arc::clone(segment));
        let looked =
            move || look(&core, &segment).map_err(|fault| crate::segment::fault::corrupt(&group, segment.first, fault));
        self.off_thread(looked).await.map_err(RepairError::from)
    }
}

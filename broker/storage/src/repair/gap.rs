//! Segments that are gone, or shorter than they were: the entries between two others that no file holds.
//!
//! ```text
//!   1.log ─── entries 1 to 40 │ 41 to 100: cut off, or the file is gone │ 101.log ───
//!                             └ 41.log: written anew, with the copies of other replicas
//! ```
//! What stood there is proved by nothing here, but it was committed, so there is one entry for each index. The new file gets its
//! name when it is whole and durable; a crash before that leaves nothing but a file to be removed.

use std::io;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use tokio::sync::oneshot;

use super::{RepairData, RepairReport};
use crate::error::{ReadError, RepairError};
use crate::frame::{Head, Kind};
use crate::hard::SegmentEnd;
use crate::log::GroupLog;
use crate::queue::{Op, Pending};
use crate::read::{Past, history};
use crate::segment::fault::corrupt;
use crate::segment::rewrite::{Output, UNFINISHED};
use crate::segment::{Fault, Segment, remove};
use crate::shared::{Core, Group};
use crate::types::Entry;

/// A new segment that is whole, and waits for its name.
#[derive(Debug)]
pub(crate) struct Adoption {
    group: Arc<Group>,
    segment: Arc<Segment>,
    end: SegmentEnd,
    files: [PathBuf; 2],
    done: oneshot::Sender<io::Result<()>>,
}

impl Adoption {
    /// On the upkeep's thread: nobody else changes which segments there are.
    pub(crate) fn run(self, core: &Core) {
        let Adoption { group, segment, end, files, done } = self;
        let [log, index] = &files;
        let adopt = || -> io::Result<()> {
            if group.inner.lock().removed || !group.history.fits_in(segment.first, end.last.index) {
                discard(core, &files);
                return Ok(()); // it is looked at again
            }
            core.vfs.rename(index, &segment.index_path())?;
            core.vfs.rename(log, &segment.path)?;
            core.vfs.sync_dir(&group.history.dir).inspect_err(|error| core.poison("sync a new segment", error))?;
            if let Some(unreadable) = group.history.insert(Arc::clone(&segment)).filter(|old| !old.is_written()) {
                let _ = remove(core, &unreadable); // its name is another: else it goes at the next start
            }
            core.add_job(crate::upkeep::Job::Unlink(Arc::clone(&group))); // one that lies before the log's start now
            let inner = group.inner.lock();
            // The newest segment's end is the journal's to know.
            if inner.now.segment.is_some_and(|known| known.first <= end.first) && !inner.removed {
                let pending = Pending::new(&group, Op::Retired(end), inner.epoch);
                let _ = core.queue.push_urgent(pending); // a closing engine finds the file at its next start
            }
            Ok(())
        };
        let _ = done.send(adopt());
    }
}

/// Removes unfinished files, if it can: else it is done at the next start.
fn discard(core: &Core, files: &[PathBuf; 2]) {
    files.iter().for_each(|path| drop(core.vfs.remove_file(path)));
}

/// The entries around `index` that no segment holds, though they were moved into one.
fn gap_at(core: &Core, group: &Arc<Group>, index: u64) -> Result<Option<Range<u64>>, ReadError> {
    let past = history(core, group)?;
    let at = past.segments.partition_point(|segment| segment.first <= index);
    let gap = gap_before(core, group, &past, at)?;
    Ok(gap.filter(|gap| gap.contains(&index)))
}

/// Entries that should stand right before segment number `at`, or behind the last one, and do not.
pub(crate) fn gap_before(
    core: &Core,
    group: &Arc<Group>,
    past: &Past,
    at: usize,
) -> Result<Option<Range<u64>>, ReadError> {
    let end = past.segments.get(at).map_or(past.end, |next| next.first);
    let start = match at.checked_sub(1).and_then(|before| past.segments.get(before)) {
        None => past.first,
        Some(before) => match before.end(core) {
            Ok(end) => end.last.index + 1,
            // Nothing in it can be read.
            Err(Fault::Damaged(_)) => before.first,
            Err(Fault::Io(error)) if error.kind() == io::ErrorKind::NotFound => before.first,
            Err(fault) => return Err(corrupt(group, before.first, fault)),
        },
    };
    let start = start.max(past.first);
    Ok((start < end).then_some(start..end))
}

/// A segment that is being written.
struct Draft {
    segment: Segment,
    output: Output,
    files: [PathBuf; 2],
}

impl Draft {
    fn create(core: &Core, group: &Group, first: &Entry) -> io::Result<Draft> {
        if group.inner.lock().removed {
            return Err(io::ErrorKind::NotFound.into()); // nor must its folder come back
        }
        core.vfs.create_dir_all(&group.history.dir)?;
        core.vfs.sync_dir(&core.groups_dir())?;
        let segment = Segment::new(&group.history.dir, group.id, first.index, None);
        let named = |path: PathBuf| {
            let mut name = path.into_os_string();
            name.push(".copy");
            name.push(UNFINISHED);
            PathBuf::from(name)
        };
        let files = [named(segment.path.clone()), named(segment.index_path())];
        let output = Output::create(core, &files[0], &segment, first.mark).inspect_err(|_| discard(core, &files))?;
        Ok(Draft { segment, output, files })
    }

    /// Adds entries. On a full disk nothing stays of it.
    fn write(mut self, core: &Core, entries: Vec<Entry>) -> io::Result<Draft> {
        let group = self.segment.group;
        let frames = entries.into_iter().map(|entry| (Head::of_entry(Kind::Entry, group, &entry), entry.payload));
        let written = self.output.write(&self.segment, &frames.collect::<Vec<_>>());
        written.inspect_err(|_| discard(core, &self.files))?;
        Ok(self)
    }
}

impl GroupLog {
    pub(super) async fn gap_at(&self, index: u64) -> Result<Option<Range<u64>>, RepairError> {
        let (core, group) = (Arc::clone(&self.core), Arc::clone(&self.group));
        Ok(self.off_thread(move || gap_at(&core, &group, index)).await?)
    }

    /// Writes a segment with the gap's entries, as far as others have them and as many as a segment takes.
    ///
    /// `whole`: with all of them or not at all. From the log's start on it takes the place of a damaged segment that begins before:
    /// nothing of that is read any more, and it goes.
    pub(super) async fn mend_gap(
        &self,
        gap: Range<u64>,
        whole: bool,
    ) -> Result<(Range<u64>, RepairReport), RepairError> {
        let failed = |source| RepairError::Io { group: self.id(), source };
        let limit = self.core.options.max_payload_bytes();
        let (mut next, mut draft, mut missing) = (gap.start, None::<Draft>, Vec::new());
        let has_room = |d: &Draft| whole || d.output.end.bytes < self.core.options.segment_bytes;
        while next < gap.end && draft.as_ref().is_none_or(has_room) {
            let offers = self.ask(next..gap.end, None).await;
            let is_it = |offer: &RepairData, index: u64, e: &Entry| {
                e.index == index && index <= offer.committed && e.payload.len() <= limit
            };
            let count = |offer: &RepairData| {
                (next..gap.end).zip(&offer.entries).take_while(|(index, e)| is_it(offer, *index, e)).count()
            };
            let most = offers.into_iter().map(|offer| (count(&offer), offer)).max_by_key(|(count, _)| *count);
            let Some((count, mut offer)) = most.filter(|(count, _)| *count > 0) else {
                missing.push(next..gap.end);
                break;
            };
            offer.entries.truncate(count);
            next += count as u64;
            let (core, group) = (Arc::clone(&self.core), Arc::clone(&self.group));
            let write = move || -> io::Result<Draft> {
                let draft = match (draft, offer.entries.first()) {
                    (None, Some(first)) => Draft::create(&core, &group, first)?,
                    (Some(draft), _) => draft,
                    (None, None) => return Err(io::ErrorKind::InvalidInput.into()),
                };
                draft.write(&core, offer.entries)
            };
            draft = Some(self.off_thread(move || Ok(write())).await?.map_err(failed)?);
        }
        if whole && next < gap.end {
            if let Some(Draft { files, .. }) = draft {
                discard(&self.core, &files);
            }
            return Ok((gap.clone(), RepairReport { entries: 0, missing: vec![gap], replaced: None }));
        }
        if let Some(draft) = draft {
            self.group.copied.fetch_add(1, Relaxed);
            self.adopt(draft).await?;
        }
        let seen = gap.start..missing.last().map_or(next, |missing: &Range<u64>| missing.end);
        Ok((seen, RepairReport { entries: next - gap.start, missing, replaced: None }))
    }

    async fn adopt(&self, draft: Draft) -> Result<(), RepairError> {
        let (core, group) = (Arc::clone(&self.core), Arc::clone(&self.group));
        let finish = move || -> io::Result<(Segment, SegmentEnd, [PathBuf; 2])> {
            let Draft { segment, output, files } = draft;
            let end = output.end;
            let written = output.finish(&core, &files[1], &segment).inspect_err(|_| discard(&core, &files))?;
            let synced = written.iter().try_for_each(|file| file.sync_data());
            synced.inspect_err(|error| core.poison("sync a new segment", error))?;
            segment.set_end(end);
            Ok((segment, end, files))
        };
        let failed = |source| RepairError::Io { group: self.id(), source };
        let (segment, end, files) = self.off_thread(move || Ok(finish())).await?.map_err(failed)?;
        let (done, adopted) = oneshot::channel();
        let adoption = Adoption { group, segment: Arc::new(segment), end, files, done };
        self.core.add_job(crate::upkeep::Job::Adopt(adoption));
        if self.core.stopped().is_some() {
            self.core.end_jobs();
        }
        adopted.await.map_err(|_| RepairError::Gone(self.id()))?.map_err(failed)
    }
}

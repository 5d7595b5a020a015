//! Repairs gaps: entries that no segment holds because a file is missing or truncated.
//!
//! ```text
//!   1.log ─── entries 1 to 40 │ 41 to 100: truncated, or the file is missing │ 101.log ───
//!                             └ 41.log: built from other replicas' copies
//! ```
//! No local checksum can verify the copies. But the entries were committed, so each index has only one entry. The new
//! file gets its final name once it is complete and durable. A crash before that leaves only a temporary file, which is
//! deleted.

use std::io;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use tokio::sync::oneshot;

use super::{RepairReport, fetch};
use crate::error::{ReadError, RepairError};
use crate::frame::{FrameHeader, Kind};
use crate::group::Group;
use crate::hard_state::SegmentEnd;
use crate::jobs::{Job, NewSegment};
use crate::log::GroupLog;
use crate::options::PAYLOAD_BYTES_MAX;
use crate::segment::builder::{SegmentBuilder, UNFINISHED, discard};
use crate::segment::file::Segment;
use crate::segment::view::{gap_before, segment_view};
use crate::shared::Core;
use crate::types::{Entry, RepairData};

/// The gap that contains `index`: entries that were retired, but that no segment holds.
fn find_gap(core: &Core, group: &Arc<Group>, index: u64) -> Result<Option<Range<u64>>, ReadError> {
    let view = segment_view(core, group)?;
    let at = view.segments.partition_point(|segment| segment.first <= index);
    let gap = gap_before(core, group, &view, at)?;
    Ok(gap.filter(|gap| gap.contains(&index)))
}

/// A segment that is being written.
struct Draft {
    segment: Segment,
    builder: SegmentBuilder,
    files: [PathBuf; 2],
}

impl Draft {
    fn create(core: &Core, group: &Group, first: &Entry) -> io::Result<Draft> {
        if group.inner.lock().removed {
            return Err(io::ErrorKind::NotFound.into()); // do not recreate a removed group's directory
        }

        core.vfs.create_dir_all(&group.segments.dir)?;
        core.vfs.sync_dir(&core.groups_dir())?;

        let segment = Segment::new(&group.segments.dir, group.id, first.index, None);
        let named = |path: PathBuf| {
            let mut name = path.into_os_string();
            name.push(".copy");
            name.push(UNFINISHED);
            PathBuf::from(name)
        };
        let files = [named(segment.path.clone()), named(segment.index_path())];

        let builder =
            SegmentBuilder::create(core, &files[0], &segment, first.mark).inspect_err(|_| discard(core, &files))?;
        Ok(Draft { segment, builder, files })
    }

    /// Appends entries. On failure, such as a full disk, removes the temporary files.
    fn write(mut self, core: &Core, entries: Vec<Entry>) -> io::Result<Draft> {
        let group = self.segment.group;
        let frames =
            entries.into_iter().map(|entry| (FrameHeader::of_entry(Kind::Entry, group, &entry), entry.payload));
        let written = self.builder.write(&self.segment, &frames.collect::<Vec<_>>());
        written.inspect_err(|_| discard(core, &self.files))?;
        Ok(self)
    }
}

pub(super) async fn gap_at(log: &GroupLog, index: u64) -> Result<Option<Range<u64>>, RepairError> {
    let core = Arc::clone(&log.core);
    let group = Arc::clone(&log.group);
    Ok(log.run_blocking(move || find_gap(&core, &group, index)).await?)
}

/// Builds a segment from other replicas' copies of the gap's entries, up to the segment size.
///
/// With `all_or_nothing`, builds the segment from all of the gap's entries or not at all. Such a segment starts at
/// the log's start and supersedes a damaged segment that starts earlier, which is then deleted.
pub(super) async fn repair_gap(
    log: &GroupLog,
    gap: Range<u64>,
    all_or_nothing: bool,
) -> Result<(Range<u64>, RepairReport), RepairError> {
    let failed = |source| RepairError::Io { group: log.id(), source };
    let mut next = gap.start;
    let mut draft = None::<Draft>;
    let mut missing = Vec::new();
    let has_space = |d: &Draft| all_or_nothing || d.builder.end.bytes < log.core.options.segment_bytes;

    while next < gap.end && draft.as_ref().is_none_or(has_space) {
        let responses = fetch(log, next..gap.end, None).await;
        let matches_entry = |response: &RepairData, index: u64, e: &Entry| {
            e.index == index && index <= response.committed && e.payload.len() <= PAYLOAD_BYTES_MAX
        };
        let count = |response: &RepairData| {
            (next..gap.end).zip(&response.entries).take_while(|(index, e)| matches_entry(response, *index, e)).count()
        };
        let most = responses.into_iter().map(|response| (count(&response), response)).max_by_key(|(count, _)| *count);
        let Some((count, mut response)) = most.filter(|(count, _)| *count > 0) else {
            missing.push(next..gap.end);
            break;
        };

        response.entries.truncate(count);
        next += count as u64;

        let core = Arc::clone(&log.core);
        let group = Arc::clone(&log.group);
        let write = move || -> io::Result<Draft> {
            let draft = match (draft, response.entries.first()) {
                (None, Some(first)) => Draft::create(&core, &group, first)?,
                (Some(draft), _) => draft,
                (None, None) => return Err(io::ErrorKind::InvalidInput.into()),
            };
            draft.write(&core, response.entries)
        };
        let written = log.run_blocking(move || Ok(write())).await?;
        draft = Some(written.map_err(failed)?);
    }

    if all_or_nothing && next < gap.end {
        if let Some(Draft { files, .. }) = draft {
            discard(&log.core, &files);
        }
        return Ok((gap.clone(), RepairReport { entries: 0, missing: vec![gap], replaced: None }));
    }

    if let Some(draft) = draft {
        log.group.copied.fetch_add(1, Relaxed);
        install(log, draft).await?;
    }

    let seen = gap.start..missing.last().map_or(next, |missing: &Range<u64>| missing.end);
    Ok((seen, RepairReport { entries: next - gap.start, missing, replaced: None }))
}

async fn install(log: &GroupLog, draft: Draft) -> Result<(), RepairError> {
    let core = Arc::clone(&log.core);
    let group = Arc::clone(&log.group);
    let finish = move || -> io::Result<(Segment, SegmentEnd, [PathBuf; 2])> {
        let Draft { segment, builder, files } = draft;
        let end = builder.end;
        let written = builder.finish(&core, &files[1], &segment).inspect_err(|_| discard(&core, &files))?;
        let synced = written.iter().try_for_each(|file| file.sync_data());
        synced.inspect_err(|error| core.poison("sync a new segment", error))?;
        segment.set_end(end);
        Ok((segment, end, files))
    };

    let failed = |source| RepairError::Io { group: log.id(), source };
    let (segment, end, files) = log.run_blocking(move || Ok(finish())).await?.map_err(failed)?;

    let (done, installed) = oneshot::channel();
    let job = NewSegment { group, segment: Arc::new(segment), end, files, done };
    log.core.add_job(Job::InstallSegment(job));
    if log.core.stopped().is_some() {
        log.core.cancel_jobs();
    }
    installed.await.map_err(|_| RepairError::Gone(log.id()))?.map_err(failed)
}

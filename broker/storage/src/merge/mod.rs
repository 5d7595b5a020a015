//! Merges neighbouring small segments, so that a log's files grow with its size and not with its age.
//!
//! Small segments arise because rewrites shrink segments and erasure closes segments early. `policy` chooses the inputs
//! of a merge, the maintenance thread copies the inputs in one rewrite, and [`crate::segment::merge_marker`] deletes
//! them safely.
//!
//! | never merged | because |
//! |---|---|
//! | the newest segment | the journal records its name and its end |
//! | a segment with purged entries | it is the next to be deleted |
//! | a promoted file | it has a minimum size, and exists to save this copy |
//! | a segment with missing entries, or before a gap | a repair needs its boundaries |

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use tokio::sync::OwnedRwLockReadGuard;

use crate::group::Group;
use crate::segment::directory;
use crate::segment::file::Segment;
use crate::shared::Core;

mod policy;

/// A guard that keeps a log's segments from being merged until it is dropped.
#[derive(Debug)]
#[must_use]
pub struct MergePause {
    pub(crate) _boundaries: OwnedRwLockReadGuard<()>,
}

/// The inputs of each merge that is due below the segment that starts at `newest`. Blocks.
pub(crate) fn plan(core: &Core, group: &Arc<Group>, newest: u64) -> io::Result<Vec<Vec<Arc<Segment>>>> {
    // `merged_below` lets later calls skip the planning while there is no work; 0 resets it. It is stored before the
    // listing, so that a concurrent change of the list resets it.
    group.segments.merged_below.store(newest, Relaxed);
    let planned = choose_inputs(core, group, newest);

    let has_no_work = planned.as_ref().is_ok_and(Vec::is_empty);
    if !has_no_work {
        group.segments.merged_below.store(0, Relaxed);
    }
    planned
}

fn choose_inputs(core: &Core, group: &Arc<Group>, newest: u64) -> io::Result<Vec<Vec<Arc<Segment>>>> {
    let segments: Vec<_> =
        directory::list(core, group)?.iter().filter(|segment| segment.first <= newest).cloned().collect();
    // Each segment is paired with its successor, which leaves out the newest.
    let sizes: Vec<_> = segments.windows(2).map(|pair| input_size(core, group, &pair[0], pair[1].first)).collect();
    let merges = policy::choose(&sizes, core.options.segment_bytes);
    Ok(merges.into_iter().map(|inputs| segments[inputs].to_vec()).collect())
}

/// The size of `segment`, if it may be merged. The following segment starts at entry `next`.
fn input_size(core: &Core, group: &Group, segment: &Segment, next: u64) -> Option<u64> {
    {
        let inner = group.inner.lock();
        let is_damaged = inner.missing.iter().any(|missing| missing.start < next && segment.first < missing.end);
        if is_damaged || !segment.is_written() || segment.first < inner.hard.first {
            return None;
        }
    }

    // `sealed_bytes` also caches the size. Without that, the log's size could later read the merged file under this
    // name, and count it in addition to the other inputs.
    let bytes = segment.sealed_bytes(&core.store).ok()?;
    let is_small = bytes < policy::small_bytes(core.options.segment_bytes);
    (is_small && segment.end(&core.store).ok()?.last.index + 1 == next).then_some(bytes)
}

//! Reclaims shared files that are mostly unused, by queueing rewrites of the segments that remain in them.

use std::sync::Arc;

use crate::group::Group;
use crate::jobs::RewriteRequest;
use crate::segment::file::Segment;
use crate::segment::shared_files::{USED_PART, UnderusedFile};
use crate::shared::Core;

/// Queues a copy of each segment that remains in a mostly unused shared file.
pub(crate) fn reclaim_shared_files(core: &Core) {
    for UnderusedFile { generation, used, segments } in core.shared_files.take_underused() {
        let mut left: Vec<(Arc<Group>, Arc<Segment>)> = Vec::new();
        for (group, first) in segments {
            let Some(group) = core.groups.read().get(&group).cloned() else { continue };
            let known = group.segments.get(first).filter(|segment| !segment.is_written());
            left.extend(known.map(|segment| (group, segment)));
        }

        let Some((_, segment)) = left.first() else { continue };
        // Check the link count, because large or unlisted shares are not tracked. Check the length, because the file
        // may be smaller than current files.
        let is_in_ring = core.ring.find(generation as u32).is_some();
        let names = left.len() as u64 + u64::from(is_in_ring);
        if core.vfs.links(&segment.path).is_ok_and(|links| links == names)
            && core.vfs.file_len(&segment.path).is_ok_and(|len| used < len / USED_PART)
        {
            for (group, segment) in left {
                core.rewrites.push(RewriteRequest::copy_out(group, segment.first));
            }
        }
    }
}

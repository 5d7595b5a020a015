//! Builds a complete segment under a temporary name, for a rewrite or a repair.

use std::io::{self, IoSlice};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;

use super::file::{Segment, header, write_footer};
use super::index::IndexBuilder;
use super::positions::Positions;
use crate::frame::{FrameHeader, padding};
use crate::hard_state::{SEGMENT_HEADER_BYTES, SegmentEnd};
use crate::shared::Core;
use crate::vfs::{Open, VfsFile};

/// The suffix of temporary files.
pub(crate) const UNFINISHED: &str = ".new";

/// A new segment file that is being written.
pub(crate) struct SegmentBuilder {
    pub(crate) file: Arc<dyn VfsFile>,
    pub(crate) end: SegmentEnd,
    /// The positions of the entries written so far. The caller may write the position file once the segment has its
    /// final name.
    pub(crate) positions: Positions,
    indexer: IndexBuilder,
    points: Vec<u8>,
}

impl SegmentBuilder {
    /// Creates the temporary file `log`, which will become `segment`.
    pub(crate) fn create(core: &Core, log: &Path, segment: &Segment, first_mark: u64) -> io::Result<SegmentBuilder> {
        let file = core.vfs.open(log, Open::Fresh)?;
        file.write_at(&[IoSlice::new(&header(segment.group, segment.first))], 0)?;

        let end = SegmentEnd {
            chain: segment.start().chain.unwrap_or_default(),
            first_mark,
            ..SegmentEnd::empty(segment.first)
        };
        let indexer = IndexBuilder::new(core.options.index_interval_bytes, SEGMENT_HEADER_BYTES, 0, i64::MIN);
        Ok(SegmentBuilder { file, end, positions: Positions::default(), indexer, points: Vec::new() })
    }

    /// Writes the footer and the index file. The caller must sync both returned files.
    pub(crate) fn finish(self, core: &Core, index: &Path, segment: &Segment) -> io::Result<[Arc<dyn VfsFile>; 2]> {
        write_footer(&*self.file, segment.group, &segment.salt, &self.end)?;
        let points = core.vfs.open(index, Open::Fresh)?;
        points.write_at(&[IoSlice::new(&self.points)], 0)?;
        Ok([self.file, points])
    }

    pub(crate) fn write(&mut self, segment: &Segment, frames: &[(FrameHeader, Bytes)]) -> io::Result<()> {
        let start = self.end.bytes;
        let mut headers = Vec::with_capacity(frames.len());
        for (head, _) in frames {
            let point = self.indexer.pass(head.index, self.end.bytes, head.mark, head.time_ms);
            self.points.extend(point.iter().flat_map(|point| point.encode(&segment.salt)));
            self.positions.push(self.end.bytes);
            let frame_header = self.end.extend(head, &segment.salt);
            headers.push(frame_header);
        }

        let mut slices = Vec::with_capacity(frames.len() * 3);
        for (bytes, (_, payload)) in headers.iter().zip(frames) {
            slices.extend([&bytes[..], payload, padding(payload.len())].map(IoSlice::new));
        }
        self.file.write_at(&slices, start)
    }
}

/// Removes temporary files. If that fails, the next start removes them.
pub(crate) fn discard(core: &Core, files: &[PathBuf; 2]) {
    files.iter().for_each(|path| drop(core.vfs.remove_file(path)));
}

//! Reads a partition's batches in offset order, never past the high watermark. A reader is only a position: it holds no
//! lock, file or memory between calls, so a slow reader costs nothing.

use std::sync::Arc;

use busbar_proto::{Offset, Refusal, filter::Filter};

pub use super::log::Run;
pub(crate) use super::log::out_of_range;
use super::{
    Replica, dense,
    log::{Cursor, Read, Watch},
};
use crate::raft::ReaderGuard;

/// A position in a partition.
pub struct Reader {
    replica: Arc<Replica>,
    cursor: Cursor,
    filter: Option<Filter>,
    /// Whether thinned batches are returned as they are stored.
    reads_thinned: bool,
    /// Bytes that the last read fetched from disk because they were not cached.
    history_bytes: u64,
    watch: Watch,
    _guard: ReaderGuard,
}

impl Reader {
    pub(super) fn new(replica: Arc<Replica>, from: Offset) -> Self {
        let (watch, guard) = (replica.log().watch(), replica.group().register_reader());
        let cursor = Cursor::at(from);
        Self { replica, cursor, filter: None, reads_thinned: true, history_bytes: 0, watch, _guard: guard }
    }

    /// Makes the reader skip batches in which no record can match the filter.
    #[must_use]
    pub fn filtered(self, filter: Option<Filter>) -> Self {
        Self { filter, ..self }
    }

    /// Sets whether the client reads thinned batches. If not, their records are returned in batches without gaps.
    #[must_use]
    pub fn reading_thinned(self, reads_thinned: bool) -> Self {
        Self { reads_thinned, ..self }
    }

    pub(crate) fn replica(&self) -> &Replica {
        &self.replica
    }

    /// The offset of the next record it will return.
    pub fn next_offset(&self) -> Offset {
        self.cursor.offset()
    }

    /// Moves back to an earlier offset, to read from there again.
    pub fn rewind(&mut self, to: Offset) {
        self.cursor = Cursor::at(to);
    }

    /// Bytes that the last read fetched from disk; 0 if everything was cached.
    pub fn history_bytes(&self) -> u64 {
        self.history_bytes
    }

    /// The current high watermark.
    pub fn high_watermark(&self) -> Offset {
        self.replica.bounds().1
    }

    /// Reads whole batches from the current position: about `max_bytes`, but at least one entry. The result is empty at
    /// the high watermark, or if the reader advanced only over filtered or compacted batches. Cancel safe: the position
    /// changes only on return.
    ///
    /// # Errors
    /// `OFFSET_OUT_OF_RANGE` below the log start, `STORAGE_CORRUPT` if stored bytes are damaged.
    pub async fn next(&mut self, max_bytes: usize) -> Result<Vec<Run>, Refusal> {
        self.history_bytes = 0;
        let has_gaps = self.replica.config().may_have_gaps();
        let Read { mut runs, mut next, history_bytes } =
            self.replica.log().read(&mut self.cursor, self.filter.as_ref(), max_bytes, has_gaps).await?;
        self.history_bytes = history_bytes;
        if !self.reads_thinned && runs.iter().any(dense::needs_conversion) {
            let (dense, rest) =
                Box::pin(dense::convert(self.replica.set().opener(), runs, self.cursor.offset())).await?;
            (runs, next) = (dense, rest.map_or(next, Cursor::at));
        }
        self.cursor = next;
        Ok(runs)
    }

    /// Waits until there is something to read. Cancel safe.
    pub async fn readable(&mut self) -> Result<(), Refusal> {
        self.watch.wait_for(self.cursor.offset()).await
    }
}

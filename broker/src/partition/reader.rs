//! Reads a partition's batches in offset order, never past the high watermark. A reader is only a position: it holds no
//! lock, file or records between calls, so a slow reader costs little.

use std::sync::Arc;

use busbar_proto::{Offset, Refusal, filter::Filter};

pub(crate) use super::log::out_of_range;
use super::{
    Replica, dense,
    log::{Cursor, Read, Watch},
};
pub use super::{dense::BatchSupport, log::Run};
use crate::raft::ReaderGuard;

/// A position in a partition.
pub struct Reader {
    replica: Arc<Replica>,
    cursor: Cursor,
    filter: Option<Filter>,
    support: BatchSupport,
    /// Bytes that the last read fetched from disk because they were not cached.
    history_bytes: u64,
    watch: Watch,
    _guard: ReaderGuard,
}

impl Reader {
    pub(super) fn new(replica: Arc<Replica>, from: Offset) -> Self {
        let (watch, guard) = (replica.log().watch(), replica.group().register_reader());
        let (cursor, support) = (Cursor::at(from), BatchSupport { thinned: true, large: true });
        Self { replica, cursor, filter: None, support, history_bytes: 0, watch, _guard: guard }
    }

    /// Makes the reader skip batches in which no record can match the filter.
    #[must_use]
    pub fn filtered(self, filter: Option<Filter>) -> Self {
        Self { filter, ..self }
    }

    /// Sets whether the client reads thinned batches. If not, their records are returned in batches without gaps.
    #[must_use]
    pub fn reading_thinned(self, reads_thinned: bool) -> Self {
        Self { support: BatchSupport { thinned: reads_thinned, ..self.support }, ..self }
    }

    /// Sets whether the client reads batches above 8 MiB. If not, they are split.
    #[must_use]
    pub fn reading_large(self, reads_large: bool) -> Self {
        Self { support: BatchSupport { large: reads_large, ..self.support }, ..self }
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
    /// `OFFSET_OUT_OF_RANGE` below the log start, `STORAGE_CORRUPT` if stored bytes are damaged, `BATCH_TOO_LARGE` at a
    /// record that the client can't read.
    pub async fn next(&mut self, max_bytes: usize) -> Result<Vec<Run>, Refusal> {
        self.history_bytes = 0;
        let has_gaps = self.replica.config().may_have_gaps();
        let Read { mut runs, mut next, history_bytes } =
            self.replica.log().read(&mut self.cursor, self.filter.as_ref(), max_bytes, has_gaps).await?;
        self.history_bytes = history_bytes;
        if runs.iter().any(|run| self.support.needs_conversion(run)) {
            let (dense, rest) =
                Box::pin(dense::convert(self.replica.set().opener(), runs, self.cursor.offset(), self.support)).await?;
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

//! Reads a partition's local log for an upload: all batches of a range below the last stable offset, except aborted
//! ones. So a reader of the bucket needs to know nothing of transactions.

use std::{ops::Range, sync::Arc};

use busbar_machine::{
    partition::{BatchKind, erasure::Unwanted},
    remote::{LoggedBatch, ObjectWriter},
    transaction::Outcome,
};
use busbar_planted::{Bug, planted};
use busbar_proto::{Offset, Reason, Refusal};

use crate::{
    partition::{
        Replica,
        log::{Cursor, Listing, Outcomes, Selection},
    },
    remote::{Draft, without_deleted},
};

/// The most bytes of one read.
const READ_BYTES: u64 = 1 << 20;

/// The part of a partition that an upload has yet to read.
pub(crate) struct UploadSource {
    replica: Arc<Replica>,
    cursor: Cursor,
    end: Offset,
    outcomes: Outcomes,
}

impl UploadSource {
    pub(crate) fn new(replica: Arc<Replica>, offsets: Range<Offset>) -> Self {
        Self { replica, cursor: Cursor::at(offsets.start), end: offsets.end, outcomes: Outcomes::default() }
    }

    pub(crate) fn is_done(&self) -> bool {
        self.cursor.offset() >= self.end
    }

    /// When the next batch was appended; `None` if that is not known.
    pub(crate) async fn first_append_ms(mut self) -> Option<i64> {
        Some(self.read(1).await.ok()?.0.first()?.stamped_ms)
    }

    /// Adds batches to `object` until it is full. The upload leaves out the records that are deleted
    /// meanwhile, so the manifest must take the log start afterwards.
    pub(crate) async fn fill(&mut self, draft: &Draft, object: &mut ObjectWriter) -> Result<(), Refusal> {
        let store = draft.tree().dir().store();
        let object_bytes = draft.object_bytes();
        while !self.is_done() && object.bytes() < object_bytes {
            let from = self.cursor.offset();
            let read = self.read((object_bytes - object.bytes()).min(READ_BYTES) as usize).await;
            let log_start = self.replica.bounds().0;
            if from < log_start {
                // Retention has overtaken the read, so its result does not count, even if that is an error.
                self.cursor = Cursor::at(log_start);
                continue;
            }

            let (batches, next) = read?;
            object.seek(self.replica.partition(), from);
            let unpacker = self.replica.set().opener().unpacker();
            let unwanted = Unwanted { log_start, ..draft.erasures.unwanted(self.replica.partition()) };
            for batch in batches {
                if let Some(retained) = without_deleted(store, unpacker, batch, &unwanted).await {
                    object.push(&retained);
                }
            }

            object.skip_to(next.offset());
            self.cursor = next;
            // A read from memory does not yield, and publishes share the thread.
            tokio::task::yield_now().await;
        }
        Ok(())
    }

    /// The next batches except aborted ones, and the position after them. A read without progress fails, because
    /// [`Self::fill`] would repeat it forever.
    async fn read(&mut self, max_bytes: usize) -> Result<(Vec<LoggedBatch>, Cursor), Refusal> {
        let log = self.replica.log();
        let from = self.cursor.offset();
        log.watch().wait_for(from).await?;
        let has_gaps = self.replica.config().may_have_gaps();
        let selection = Selection { filter: None, end: self.end, max_bytes, has_gaps, listing: Listing::Batches };
        let read = log.read(&mut self.cursor, selection).await?;
        let unreadable = || Refusal::new(Reason::NotLeader, format!("offset {from} can't be read on this node now"));
        if read.next.offset() <= from {
            return Err(unreadable());
        }

        let mut kept = Vec::with_capacity(read.batches.len());
        for batch in read.batches {
            let outcome = match batch.summary.kind {
                BatchKind::Transactional(_) => self.outcomes.of(log, &batch.summary).await?.ok_or_else(unreadable)?,
                BatchKind::Plain | BatchKind::Marker(..) => Outcome::Commit,
            };
            // `UploadAborted` is a deliberate bug for the simulator's self-test.
            if outcome == Outcome::Commit || planted(Bug::UploadAborted) {
                kept.push(batch);
            }
        }
        Ok((kept, read.next))
    }
}

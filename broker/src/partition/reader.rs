//! Reads a partition in offset order, batch by batch, never past the high watermark. A reader is a position: it
//! holds no lock, file or memory between calls, so a slow one costs nobody anything.
//!
//! Entries that were voided when applied are skipped, and so is what lies below the wanted offset, batches that compaction
//! hollowed, and those whose digest says that the filter wants none of their records. Batches are never cut: the first
//! one may begin below the wanted offset. A batch without a digest, or with one that is not understood, is never skipped.

use std::{ops::Range, sync::Arc};

use busbar_machine::partition::EntryHead;
use busbar_proto::{
    LogIndex, Offset, Reason, Refusal,
    filter::{Digest, Filter},
};
use busbar_storage::ReadError;
use bytes::Bytes;

use super::Replica;
use crate::raft::{AppliedState, ReaderGuard, group::Logged};

/// Batches are handed out in runs of about this size, so that a client that stops reading keeps little waiting.
const RUN_BYTES: usize = 256 << 10;

/// A position in a partition.
pub struct Reader {
    replica: Arc<Replica>,
    next_offset: Offset,
    /// Where `next_offset` is or will be in the log; `None` = to be looked up.
    next_index: Option<LogIndex>,
    filter: Option<Filter>,
    /// Bytes that the last read took from the disk: memory did not hold them any more.
    history_bytes: u64,
    applied: tokio::sync::watch::Receiver<AppliedState>,
    _seat: ReaderGuard,
}

/// Batches that follow one another.
#[derive(Clone, Debug)]
pub struct Run {
    /// Of the first record of the first batch.
    pub first_offset: Offset,
    /// After the last record of the last batch.
    pub next_offset: Offset,
    /// The whole batches, back to back.
    pub batches: Bytes,
}

/// What is applied at one moment. An installed checkpoint changes all of it at once, and the log only after that: until then
/// entries may stand there that were never committed.
struct View {
    log_start: Offset,
    high_watermark: Offset,
    /// Entries below are committed.
    end: LogIndex,
    /// Those that readers must skip, from the reader's position on.
    rejected_entries: Vec<LogIndex>,
}

impl Reader {
    pub(super) fn new(replica: Arc<Replica>, from: Offset) -> Self {
        let (applied, register_reader) = (replica.group().shared().watch(), replica.group().register_reader());
        Self {
            replica,
            next_offset: from,
            next_index: None,
            filter: None,
            history_bytes: 0,
            applied,
            _seat: register_reader,
        }
    }

    /// The same, without batches in which no record can match.
    #[must_use]
    pub fn filtered(self, filter: Option<Filter>) -> Self {
        Self { filter, ..self }
    }

    /// The offset of the next record it will return.
    pub fn next_offset(&self) -> Offset {
        self.next_offset
    }

    /// Goes back to where it has been: what was read from there on is read again.
    pub fn rewind(&mut self, to: Offset) {
        (self.next_offset, self.next_index) = (to, None);
    }

    /// How much the last read took from the disk, in bytes; 0 when memory had it all.
    pub fn history_bytes(&self) -> u64 {
        self.history_bytes
    }

    /// The high watermark now.
    pub fn high_watermark(&self) -> Offset {
        self.replica.bounds().1
    }

    /// Whole batches from the position on, about `max_bytes` of them but at least one entry; empty when the reader is
    /// at the high watermark, or has moved on and found nothing but what the filter or compaction leaves out. Cancel safe:
    /// the position moves only on return.
    ///
    /// # Errors
    /// [`Reason::OffsetOutOfRange`] below the log start, [`Reason::StorageCorrupt`] where stored bytes are damaged.
    pub async fn next(&mut self, max_bytes: usize) -> Result<Vec<Run>, Refusal> {
        self.history_bytes = 0;
        loop {
            let View { log_start, high_watermark, end, rejected_entries } = self.view();
            if self.next_offset < log_start {
                return Err(out_of_range(self.next_offset, log_start, high_watermark));
            }
            if self.next_offset >= high_watermark {
                return Ok(Vec::new());
            }
            let index = match self.next_index {
                Some(index) => index,
                None => {
                    let found = self.find().await;
                    if self.next_offset < self.replica.bounds().0 {
                        continue; // retention was faster: what is left would be taken for what was looked for
                    }
                    found?
                }
            };
            let is_cached = self.replica.group().log().is_cached(index.get());
            let (entries, next_index) = match self.replica.group().read_records_to(index, end, max_bytes).await {
                Ok(read) => read,
                Err(ReadError::Purged { .. }) => {
                    // The log start moved past us between the check and the read: look again.
                    self.next_index = None;
                    tokio::task::yield_now().await;
                    continue;
                }
                Err(error) => return Err(unreadable(&error)),
            };
            if !is_cached {
                self.history_bytes += entries.iter().map(|entry| entry.body.len() as u64).sum::<u64>();
            }
            let mut runs = Vec::with_capacity(entries.len());
            let mut next_offset = self.next_offset;
            for entry in entries.iter().filter(|entry| !rejected_entries.contains(&entry.index)) {
                self.wanted(entry, &mut next_offset, &mut runs)?;
            }
            let moved = next_index > index;
            let passed = next_offset > self.next_offset;
            self.next_offset = next_offset;
            self.next_index = Some(next_index);
            if passed || !moved {
                return Ok(runs);
            }
        }
    }

    fn view(&self) -> View {
        let shared = self.replica.group().shared();
        // Before the machine is looked at: it may be ahead of that, never behind.
        let end = shared.applied().at.index.next();
        let machine = shared.read();
        let rejected_entries = machine.rejected_entries_from(self.next_index.unwrap_or_default()).collect();
        View { log_start: machine.log_start(), high_watermark: machine.high_watermark(), end, rejected_entries }
    }

    /// Waits until there is something to read. Cancel safe.
    pub async fn readable(&mut self) -> Result<(), Refusal> {
        let wanted = self.next_offset.get();
        let waited = self.applied.wait_for(|state| state.mark > wanted).await;
        waited
            .map(drop)
            .map_err(|_| Refusal::new(Reason::ShuttingDown, "the partition left this node: look it up again"))
    }

    async fn find(&self) -> Result<LogIndex, Refusal> {
        let found = self.replica.entry_at(self.next_offset).await.map_err(|error| unreadable(&error))?;
        found.ok_or_else(|| {
            let wanted = self.next_offset;
            Refusal::new(Reason::Internal, format!("offset {wanted} is below the high watermark but not in the log"))
        })
    }

    /// The batches of `entry` from `next_offset` on that are wanted; moves it past all of them.
    fn wanted(&self, entry: &Logged, next_offset: &mut Offset, runs: &mut Vec<Run>) -> Result<(), Refusal> {
        let corrupt = |what: &str| Refusal::new(Reason::StorageCorrupt, format!("log entry {}: {what}", entry.index));
        let head = EntryHead::decode(&entry.head).map_err(|error| corrupt(&error.to_string()))?;
        if head.body_bytes() != entry.body.len() as u64 {
            return Err(corrupt("its body is not as long as its summary says"));
        }
        let EntryHead::Batches { batches, .. } = head else { return Ok(()) };
        let mut at = 0;
        let mut digest_at: usize = batches.iter().map(|batch| batch.bytes as usize).sum();
        let mut open: Option<(Range<Offset>, Range<usize>)> = None;
        for batch in &batches {
            let bytes = at..at + batch.bytes as usize;
            let digest = digest_at..digest_at + batch.digest_bytes as usize;
            (at, digest_at) = (bytes.end, digest.end);
            let is_left = batch.next_offset() > *next_offset && !batch.is_compacted();
            let is_wanted = is_left && self.may_match(&entry.body[digest]);
            match &mut open {
                Some((offsets, run)) if is_wanted && bytes.end - run.start <= RUN_BYTES => {
                    (offsets.end, run.end) = (batch.next_offset(), bytes.end);
                }
                _ => {
                    close(open.take(), &entry.body, runs);
                    open = is_wanted.then(|| (batch.base_offset..batch.next_offset(), bytes));
                }
            }
        }
        close(open, &entry.body, runs);
        if let Some(last) = batches.last() {
            *next_offset = last.next_offset().max(*next_offset);
        }
        Ok(())
    }

    fn may_match(&self, digest: &[u8]) -> bool {
        let Some(filter) = &self.filter else { return true };
        // What is not known may match.
        digest.is_empty() || Digest::decode(digest).map_or(true, |digest| filter.may_match(&digest))
    }
}

fn close(open: Option<(Range<Offset>, Range<usize>)>, body: &Bytes, runs: &mut Vec<Run>) {
    runs.extend(open.map(|(offsets, range)| Run {
        first_offset: offsets.start,
        next_offset: offsets.end,
        batches: body.slice(range),
    }));
}

/// The refusal for an offset that is not there (any more, or yet).
pub(crate) fn out_of_range(wanted: Offset, log_start: Offset, high_watermark: Offset) -> Refusal {
    let message = format!(
        "offset {wanted} is not in this partition: it holds {log_start} to {high_watermark} (exclusive); \
         start from earliest or latest"
    );
    Refusal::new(Reason::OffsetOutOfRange, message)
}

fn unreadable(error: &ReadError) -> Refusal {
    match error {
        ReadError::Corrupt { .. } => Refusal::new(
            Reason::StorageCorrupt,
            format!("this replica's copy is damaged: {error}; read from another replica"),
        ),
        other => Refusal::new(Reason::Internal, format!("the log can't be read: {other}")),
    }
}

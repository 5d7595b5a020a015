//! Reads a partition's batches in offset order, never past the high watermark. A reader is only a position: it holds no
//! lock, file or memory between calls, so a slow reader costs nothing.
//!
//! A reader skips rejected entries, batches below the requested offset, compacted placeholders, and batches whose
//! digest shows that no record matches the filter. A batch with a missing or undecodable digest is never filtered out.
//! Batches are never split, so the first one may start below the requested offset.

use std::{ops::Range, sync::Arc};

use busbar_machine::partition::EntryHead;
use busbar_proto::{
    LogIndex, Offset, Reason, Refusal,
    filter::{Digest, Filter},
};
use busbar_storage::ReadError;
use bytes::Bytes;
use tokio::sync::watch;

use super::{Replica, dense, index::SectionReader, offsets};
use crate::raft::{AppliedState, ReaderGuard, group::StoredEntry};

/// Batches are returned in runs of about this size, so that a client that stops reading holds little memory.
const RUN_BYTES: usize = 256 << 10;
/// Below this size, copying a run costs less than handling it separately.
const COPIED_BYTES: usize = 16 << 10;

/// A position in a partition.
pub struct Reader {
    replica: Arc<Replica>,
    next_offset: Offset,
    /// The log index at which `next_offset` is or will be stored; `None` if it has to be looked up.
    next_index: Option<LogIndex>,
    filter: Option<Filter>,
    /// Whether thinned batches are returned as they are stored.
    reads_thinned: bool,
    /// Bytes that the last read fetched from disk because they were not cached.
    history_bytes: u64,
    progress: Progress,
    _guard: ReaderGuard,
}

/// Tells a reader of new records.
enum Progress {
    Own(watch::Receiver<AppliedState>),
    Shared(watch::Receiver<Offset>),
}

/// Consecutive batches.
#[derive(Clone, Debug)]
pub struct Run {
    /// The offset of the first record of the first batch.
    pub first_offset: Offset,
    /// The offset after the last record of the last batch.
    pub next_offset: Offset,
    /// The whole batches, back to back.
    pub batches: Bytes,
}

/// A consistent view of the applied state. Installing a checkpoint replaces that state atomically but changes the log
/// only afterwards. In between, the log may hold entries that were never committed.
struct View {
    log_start: Offset,
    high_watermark: Offset,
    /// Entries below this index are committed.
    end: LogIndex,
    /// The rejected entries from the reader's position on, which it must skip.
    rejected_entries: Vec<LogIndex>,
}

impl Reader {
    pub(super) fn new(replica: Arc<Replica>, from: Offset) -> Self {
        let progress = match replica.set().index() {
            Some(index) => Progress::Shared(index.watch(replica.partition())),
            None => Progress::Own(replica.group().shared().watch()),
        };
        let guard = replica.group().register_reader();
        Self {
            replica,
            next_offset: from,
            next_index: None,
            filter: None,
            reads_thinned: true,
            history_bytes: 0,
            progress,
            _guard: guard,
        }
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

    /// The offset of the next record it will return.
    pub fn next_offset(&self) -> Offset {
        self.next_offset
    }

    /// Moves back to an earlier offset, to read from there again.
    pub fn rewind(&mut self, to: Offset) {
        (self.next_offset, self.next_index) = (to, None);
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
    /// [`Reason::OffsetOutOfRange`] below the log start, [`Reason::StorageCorrupt`] if stored bytes are damaged.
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
            let replica = self.replica.clone();
            if let Some(sections) = replica.sections() {
                match self.read_sections(sections, max_bytes).await? {
                    Some(runs) => return Ok(runs),
                    None => continue,
                }
            }
            let index = match self.next_index {
                Some(index) => index,
                None => {
                    let found = self.find().await;
                    if self.next_offset < self.replica.bounds().0 {
                        continue; // retention removed the offset meanwhile, so the search result is wrong
                    }
                    found?
                }
            };
            let is_cached = self.replica.group().log().is_cached(index.get());
            let (entries, next_index) = match self.replica.group().read_records_to(index, end, max_bytes).await {
                Ok(read) => read,
                Err(ReadError::Purged { .. }) => {
                    // The log start passed this position between the check and the read. Check again.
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
                self.collect_runs(entry, &mut next_offset, &mut runs)?;
            }
            if !self.reads_thinned && runs.iter().any(dense::has_thinned) {
                let (runs, rest) =
                    Box::pin(dense::without_thinned(self.replica.set().opener(), runs, self.next_offset)).await?;
                (self.next_offset, self.next_index) = rest.map_or((next_offset, Some(next_index)), |rest| (rest, None));
                return Ok(runs);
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

    /// Reads from a shared log. Returns `None` if the log start has passed the position meanwhile.
    async fn read_sections(&mut self, log: SectionReader<'_>, max_bytes: usize) -> Result<Option<Vec<Run>>, Refusal> {
        let sections = match log.read(self.next_offset, max_bytes).await {
            Ok(sections) => sections,
            Err(_) if self.next_offset < self.replica.bounds().0 => return Ok(None),
            Err(error) => return Err(unreadable(&error)),
        };
        let (mut runs, mut next_offset) = (Vec::with_capacity(sections.len()), self.next_offset);
        // After a recovery from a lost quorum, a leader can have placeholders and never get the trim that made them.
        let skips_placeholders =
            || self.next_offset >= self.replica.bounds().0 && self.replica.require_leading().is_ok();
        let readable = sections.iter().take_while(|section| !section.body.is_empty() || skips_placeholders()).count();
        for section in &sections[..readable] {
            self.collect_runs(section, &mut next_offset, &mut runs)?;
            if !self.replica.group().log().is_cached(section.index.get()) {
                self.history_bytes += section.body.len() as u64;
            }
        }
        if next_offset == self.next_offset {
            // A replica that is catching up gets removed sections before it applies the trim that removed them.
            let (log_start, high_watermark) = self.replica.bounds();
            return Err(out_of_range(next_offset, log_start.max(next_offset.advance(1)), high_watermark));
        }
        self.next_offset = next_offset;
        Ok(Some(merged(&runs)))
    }

    fn view(&self) -> View {
        let shared = self.replica.group().shared();
        // Read this before the state machine, which can then be ahead of it but never behind.
        let end = shared.applied().at.index.next();
        let set = shared.read();
        let machine = set.partition(self.replica.slot());
        let rejected_entries = machine.rejected_entries_from(self.next_index.unwrap_or_default()).collect();
        View { log_start: machine.log_start(), high_watermark: machine.high_watermark(), end, rejected_entries }
    }

    /// Waits until there is something to read. Cancel safe.
    pub async fn readable(&mut self) -> Result<(), Refusal> {
        let wanted = self.next_offset;
        let waited = match &mut self.progress {
            Progress::Own(applied) => applied.wait_for(|state| state.mark > wanted.get()).await.map(drop),
            Progress::Shared(end) => end.wait_for(|end| *end > wanted).await.map(drop),
        };
        waited.map_err(|_| Refusal::new(Reason::ShuttingDown, "the partition left this node: look it up again"))
    }

    async fn find(&self) -> Result<LogIndex, Refusal> {
        let found =
            offsets::entry_at(self.replica.group(), self.next_offset).await.map_err(|error| unreadable(&error))?;
        found.ok_or_else(|| {
            let wanted = self.next_offset;
            Refusal::new(Reason::Internal, format!("offset {wanted} is below the high watermark but not in the log"))
        })
    }

    /// Appends the matching batches of `entry` from `next_offset` on to `runs`, and moves `next_offset` past the entry.
    fn collect_runs(&self, entry: &StoredEntry, next_offset: &mut Offset, runs: &mut Vec<Run>) -> Result<(), Refusal> {
        let corrupt = |what: &str| Refusal::new(Reason::StorageCorrupt, format!("log entry {}: {what}", entry.index));
        let head = EntryHead::decode(&entry.head).map_err(|error| corrupt(&error.to_string()))?;
        if head.body_bytes() != entry.body.len() as u64 {
            return Err(corrupt("the body length does not match the entry head"));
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
        // Without a usable digest, any record may match.
        digest.is_empty() || Digest::decode(digest).map_or(true, |digest| filter.may_match(&digest))
    }
}

/// A short run is copied if it would keep a much larger entry in memory while it waits for its client.
fn close(open: Option<(Range<Offset>, Range<usize>)>, body: &Bytes, runs: &mut Vec<Run>) {
    let Some((offsets, range)) = open else { return };
    let is_copied = range.len() < COPIED_BYTES.min(body.len() / 4);
    let batches = if is_copied { Bytes::copy_from_slice(&body[range]) } else { body.slice(range) };
    runs.push(Run { first_offset: offsets.start, next_offset: offsets.end, batches });
}

/// Joins the short runs of consecutive sections, because each run becomes a message.
fn merged(mut runs: &[Run]) -> Vec<Run> {
    let mut result = Vec::new();
    while let [first, rest @ ..] = runs {
        let (mut bytes, mut next_offset, mut count) = (first.batches.len(), first.next_offset, 1);
        for run in rest {
            let is_short = first.batches.len().max(run.batches.len()) < COPIED_BYTES;
            if !is_short || run.first_offset != next_offset || bytes + run.batches.len() > RUN_BYTES {
                break;
            }
            (bytes, next_offset, count) = (bytes + run.batches.len(), run.next_offset, count + 1);
        }
        let batches = match count == 1 {
            true => first.batches.clone(),
            false => runs[..count].iter().map(|run| &run.batches[..]).collect::<Vec<_>>().concat().into(),
        };
        result.push(Run { first_offset: first.first_offset, next_offset, batches });
        runs = &runs[count..];
    }
    result
}

/// The error for an offset below the log start or above the high watermark.
pub(crate) fn out_of_range(wanted: Offset, log_start: Offset, high_watermark: Offset) -> Refusal {
    let message = format!(
        "offset {wanted} is not in this partition: it holds {log_start} to {high_watermark} (exclusive); \
         start from earliest or latest"
    );
    Refusal::new(Reason::OffsetOutOfRange, message)
}

pub(super) fn unreadable(error: &ReadError) -> Refusal {
    match error {
        ReadError::Corrupt { .. } => Refusal::new(
            Reason::StorageCorrupt,
            format!("this replica's copy is damaged: {error}; read from another replica"),
        ),
        other => Refusal::new(Reason::Internal, format!("the log can't be read: {other}")),
    }
}

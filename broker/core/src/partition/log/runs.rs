//! Picks from valid entries the batches that a reader gets. Does no I/O.
//!
//! The selection skips batches below the requested offset, compacted placeholders, and batches whose digest shows that
//! no record matches the filter. A batch with a missing or undecodable digest is never filtered out. Batches are never
//! split, so the first one may start below the requested offset.
//!
//! A read returns *runs*: buffers of consecutive batches.

use std::ops::Range;

use busbar_machine::{
    partition::{BatchKind, BatchSummary, EntryHead},
    remote::LoggedBatch,
};
use busbar_proto::{
    Offset, Reason, Refusal, batch,
    filter::{Digest, Filter},
};
use bytes::Bytes;

use super::{Cursor, Listing, Origin, Read, Selection};
use crate::raft::group::StoredEntry;

/// Batches are returned in runs of about this size, so that a client that stops reading holds little memory.
const RUN_BYTES: usize = 256 << 10;
/// Below this size, copying a run costs less than handling it separately.
const COPIED_BYTES: usize = 16 << 10;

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

/// The selected batches of consecutive entries from offset `from` on. The result's cursor names an entry only if the
/// selection ends in or before it.
pub(super) fn collect(entries: &[StoredEntry], from: Offset, selection: Selection<'_>) -> Result<Read, Refusal> {
    let mut read = Read::empty(Cursor::at(from));
    read.runs.reserve(entries.len());
    for entry in entries {
        collect_entry(entry, selection, &mut read)?;
        if read.next.index.is_some() {
            break;
        }
    }
    Ok(read)
}

/// Like [`collect`], for entries that are often small.
pub(in crate::partition) fn collect_merged(
    entries: &[StoredEntry],
    from: Offset,
    selection: Selection<'_>,
) -> Result<Read, Refusal> {
    let read = collect(entries, from, selection)?;
    Ok(Read { runs: merged(&read.runs), next: Cursor::at(read.next.offset), ..read })
}

/// Walks through an entry's body, which has all batches, then their header digests, then their key digests.
struct BodyPositions {
    batch: usize,
    digest: usize,
    keys: usize,
}

impl BodyPositions {
    fn new(batches: &[BatchSummary]) -> Self {
        let batch_bytes: usize = batches.iter().map(|batch| batch.bytes as usize).sum();
        let digest_bytes: usize = batches.iter().map(|batch| batch.digest_bytes as usize).sum();
        Self { batch: 0, digest: batch_bytes, keys: batch_bytes + digest_bytes }
    }

    /// Moves past the next batch. Returns where the batch, its header digest and its key digest are.
    fn advance(&mut self, summary: &BatchSummary) -> [Range<usize>; 3] {
        let batch = self.batch..self.batch + summary.bytes as usize;
        let digest = self.digest..self.digest + summary.digest_bytes as usize;
        let keys = self.keys..self.keys + summary.key_bytes as usize;
        *self = Self { batch: batch.end, digest: digest.end, keys: keys.end };
        [batch, digest, keys]
    }
}

/// A run that may still grow.
struct OpenRun {
    offsets: Range<Offset>,
    bytes: Range<usize>,
}

/// Adds the selected batches of `entry` from the read's cursor on, and moves the cursor past them.
fn collect_entry(entry: &StoredEntry, selection: Selection<'_>, read: &mut Read) -> Result<(), Refusal> {
    let corrupt = |what: &str| Refusal::new(Reason::StorageCorrupt, format!("log entry {}: {what}", entry.index));
    let head = EntryHead::decode(&entry.head).map_err(|error| corrupt(&error.to_string()))?;
    if head.body_bytes() != entry.body.len() as u64 {
        return Err(corrupt("the body length does not match the entry head"));
    }

    let EntryHead::Batches { epoch, stamped_ms, batches } = head else { return Ok(()) };
    let mut positions = BodyPositions::new(&batches);
    let mut open: Option<OpenRun> = None;
    for summary in &batches {
        if summary.base_offset >= selection.end {
            read.next.index = Some(entry.index); // the next read goes on in this entry
            break;
        }

        let [bytes, digest, keys] = positions.advance(summary);
        if summary.next_offset() <= read.next.offset {
            continue; // the batch is before the cursor
        }
        read.next.offset = summary.next_offset();

        // An upload wants each batch on its own, with its digests, and no runs.
        if selection.listing == Listing::Batches {
            let [batch, digest, keys] = [bytes, digest, keys].map(|range| entry.body.slice(range));
            if !batch.is_empty() {
                read.batches.push(LoggedBatch { epoch, stamped_ms, summary: *summary, batch, digest, keys });
            }
            continue;
        }

        if let Some(body_start) = entry.body_start.filter(|_| selection.listing == Listing::RunsAndOrigins) {
            let start = body_start + bytes.start;
            read.origins.push(Origin { base_offset: summary.base_offset, entry: entry.index, start });
        }

        // Transactional batches and markers are listed, so that the reader can hide them. A search for markers also
        // needs those whose records are removed.
        let is_wanted = !summary.is_compacted() && may_match(selection.filter, &entry.body[digest]);
        if !matches!(summary.kind, BatchKind::Plain) && (is_wanted || selection.listing == Listing::RunsAndRemoved) {
            read.transactional.push(*summary);
        }

        // A run is one slice of the body, so it ends at a skipped batch. It also ends when it is full.
        if !is_wanted {
            close(open.take(), &entry.body, &mut read.runs);
        } else if let Some(run) = &mut open
            && bytes.end - run.bytes.start <= RUN_BYTES
        {
            run.offsets.end = summary.next_offset();
            run.bytes.end = bytes.end;
        } else {
            close(open.take(), &entry.body, &mut read.runs);
            open = Some(OpenRun { offsets: summary.base_offset..summary.next_offset(), bytes });
        }
    }

    close(open, &entry.body, &mut read.runs);
    Ok(())
}

/// The runs without the `hidden` batches, which must be in the runs, and in the same order.
pub(in crate::partition) fn without(runs: Vec<Run>, mut hidden: &[BatchSummary]) -> Result<Vec<Run>, Refusal> {
    let mut left = Vec::with_capacity(runs.len());
    for run in runs {
        let mut at = 0;
        let mut open: Option<OpenRun> = None;
        for found in batch::split(run.batches.clone()) {
            let (header, batch) = found.map_err(|error| Refusal::new(Reason::StorageCorrupt, error.to_string()))?;
            if hidden.first().is_some_and(|first| first.base_offset == header.base_offset) {
                hidden = &hidden[1..];
                close(open.take(), &run.batches, &mut left);
            } else {
                let empty = OpenRun { offsets: header.base_offset..header.base_offset, bytes: at..at };
                let OpenRun { offsets, bytes } = open.get_or_insert(empty);
                offsets.end = header.next_offset();
                bytes.end = at + batch.len();
            }
            at += batch.len();
        }
        close(open, &run.batches, &mut left);
    }

    let Some(BatchSummary { base_offset, .. }) = hidden.first() else { return Ok(left) };
    Err(Refusal::new(Reason::StorageCorrupt, format!("the batch at offset {base_offset} does not match its summary")))
}

fn may_match(filter: Option<&Filter>, digest: &[u8]) -> bool {
    let Some(filter) = filter else { return true };
    // Without a usable digest, any record may match.
    digest.is_empty() || Digest::decode(digest).map_or(true, |digest| filter.may_match(&digest))
}

/// Adds the `open` run to `runs`. A short run is copied if it would keep a much larger entry in memory while it waits
/// for its client.
fn close(open: Option<OpenRun>, body: &Bytes, runs: &mut Vec<Run>) {
    let Some(OpenRun { offsets, bytes: range }) = open else { return };
    let is_copied = range.len() < COPIED_BYTES.min(body.len() / 4);
    let batches = if is_copied { Bytes::copy_from_slice(&body[range]) } else { body.slice(range) };
    runs.push(Run { first_offset: offsets.start, next_offset: offsets.end, batches });
}

/// Joins the short runs of consecutive sections, because each run becomes a message.
fn merged(mut runs: &[Run]) -> Vec<Run> {
    let mut result = Vec::new();
    while let [first, rest @ ..] = runs {
        let mut bytes = first.batches.len();
        let mut next_offset = first.next_offset;
        let mut count = 1;
        for run in rest {
            let is_short = first.batches.len().max(run.batches.len()) < COPIED_BYTES;
            if !is_short || run.first_offset != next_offset || bytes + run.batches.len() > RUN_BYTES {
                break;
            }
            bytes += run.batches.len();
            next_offset = run.next_offset;
            count += 1;
        }

        let batches = if count == 1 {
            first.batches.clone()
        } else {
            runs[..count].iter().map(|run| &run.batches[..]).collect::<Vec<_>>().concat().into()
        };

        result.push(Run { first_offset: first.first_offset, next_offset, batches });
        runs = &runs[count..];
    }
    result
}

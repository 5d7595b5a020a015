//! Picks from valid entries the batches that a reader gets. Does no I/O.
//!
//! It skips batches below the requested offset, compacted placeholders, and batches whose digest shows that no record
//! matches the filter. A batch with a missing or undecodable digest is never filtered out. Batches are never split, so
//! the first one may start below the requested offset.

use std::ops::Range;

use busbar_machine::partition::EntryHead;
use busbar_proto::{
    Offset, Reason, Refusal,
    filter::{Digest, Filter},
};
use bytes::Bytes;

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

/// The matching batches of consecutive entries from offset `from` on, and the offset after these entries.
pub(super) fn collect(
    entries: &[StoredEntry],
    from: Offset,
    filter: Option<&Filter>,
) -> Result<(Vec<Run>, Offset), Refusal> {
    let (mut runs, mut next_offset) = (Vec::with_capacity(entries.len()), from);
    for entry in entries {
        collect_entry(entry, filter, &mut next_offset, &mut runs)?;
    }
    Ok((runs, next_offset))
}

/// Appends the matching batches of `entry` from `next_offset` on to `runs`, and moves `next_offset` past the entry.
fn collect_entry(
    entry: &StoredEntry,
    filter: Option<&Filter>,
    next_offset: &mut Offset,
    runs: &mut Vec<Run>,
) -> Result<(), Refusal> {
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
        let is_wanted = is_left && may_match(filter, &entry.body[digest]);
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

fn may_match(filter: Option<&Filter>, digest: &[u8]) -> bool {
    let Some(filter) = filter else { return true };
    // Without a usable digest, any record may match.
    digest.is_empty() || Digest::decode(digest).map_or(true, |digest| filter.may_match(&digest))
}

/// A short run is copied if it would keep a much larger entry in memory while it waits for its client.
fn close(open: Option<(Range<Offset>, Range<usize>)>, body: &Bytes, runs: &mut Vec<Run>) {
    let Some((offsets, range)) = open else { return };
    let is_copied = range.len() < COPIED_BYTES.min(body.len() / 4);
    let batches = if is_copied { Bytes::copy_from_slice(&body[range]) } else { body.slice(range) };
    runs.push(Run { first_offset: offsets.start, next_offset: offsets.end, batches });
}

/// Joins the short runs of consecutive sections, because each run becomes a message.
pub(super) fn merged(mut runs: &[Run]) -> Vec<Run> {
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

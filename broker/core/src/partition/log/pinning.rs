//! Reads that pin whole sections or entries in the page cache, for a connection that sends stored batches as they are.
//!
//! A plan is made in the reader's task, and runs on a blocking thread. The read ends before anything that needs a
//! decision: a batch that may be hidden, a gap, or a limit inside a section. An ordinary read continues from there.

use std::ops::Range;

use busbar_machine::partition::{BatchKind, EntryHead, Section};
use busbar_proto::{LogIndex, Offset};
use busbar_storage::{Candidate, Pinned, Pinner, ReaderState, Residency};

use super::{
    Cursor,
    shared::{Following, part},
};
use crate::raft::adapter::convert::is_normal;

/// What a read may pin.
#[derive(Clone, Copy)]
pub(in crate::partition) struct PinLimits {
    /// Only batches that start below this offset.
    pub(in crate::partition) end: Offset,
    pub(in crate::partition) max_bytes: usize,
    /// Whether transactional batches and markers end the read.
    pub(in crate::partition) only_plain: bool,
}

/// A read that is ready to run.
pub struct PinPlan {
    pinner: Pinner,
    from: Offset,
    sources: Sources,
    limits: PinLimits,
}

enum Sources {
    /// The first `count` of these sections.
    Sections {
        following: Following,
        count: usize,
    },
    Entries(Range<LogIndex>),
}

/// Consecutive batches that are pinned and verified.
pub struct PinnedRun {
    /// The whole batches, back to back.
    pub batches: Pinned,
    /// The number of their offsets.
    pub records: u64,
    pub(in crate::partition) next: Cursor,
}

/// The batches of one section or entry.
struct Batches {
    /// Their place in the section or entry. The head comes before, and the digests after.
    bytes: Range<usize>,
    records: u64,
    next_offset: Offset,
}

impl PinPlan {
    pub(super) fn of_sections(
        pinner: Pinner,
        from: Offset,
        following: Following,
        count: usize,
        limits: PinLimits,
    ) -> Self {
        Self { pinner, from, sources: Sources::Sections { following, count }, limits }
    }

    pub(super) fn of_entries(pinner: Pinner, from: Offset, indexes: Range<LogIndex>, limits: PinLimits) -> Self {
        Self { pinner, from, sources: Sources::Entries(indexes), limits }
    }

    /// Pins and verifies. `None` if an ordinary read must take the first batch, or must repair any of them. Blocks.
    pub fn pin(self) -> Option<PinnedRun> {
        let Self { mut pinner, from, sources, limits } = self;
        let mut next_offset = from;
        let mut count = 0;
        let mut bytes = 0;
        let mut records = 0;
        while let Some((candidate, head)) = sources.candidate(&pinner, count)
            && let Some(batches) = Batches::of(&candidate, head, next_offset, limits)
        {
            bytes += batches.bytes.len();
            // The plan has judged the lengths of sections, but those of entries show only now.
            let is_short = matches!(sources, Sources::Entries(_)) && !pinner.is_worthwhile(count + 1, bytes);
            if bytes > limits.max_bytes || is_short {
                break;
            }

            pinner = pinner.pin(&candidate, batches.bytes)?;
            next_offset = batches.next_offset;
            records += batches.records;
            count += 1;
        }

        let mut next = Cursor { reader: ReaderState::new(Residency::Cached), ..Cursor::at(next_offset) };
        match sources {
            Sources::Sections { following, .. } => next.following = following.rest(next_offset, limits.max_bytes),
            Sources::Entries(indexes) => next.index = Some(LogIndex::new(indexes.start.get() + count as u64)),
        }
        (count > 0).then(|| PinnedRun { batches: pinner.finish(), records, next })
    }
}

impl Sources {
    /// The section or entry with this `number`, and where its head is.
    fn candidate(&self, pinner: &Pinner, number: usize) -> Option<(Candidate, Range<usize>)> {
        match self {
            Self::Sections { following, count } => {
                let section = following.locations[..*count].get(number)?;
                let candidate = pinner.part(&part(section), section.crc)?;
                let head = Section::head_range(candidate.prefix())?;
                Some((candidate, head))
            }
            Self::Entries(indexes) => {
                let index = (indexes.start.get()..indexes.end.get()).nth(number)?;
                let (entry, candidate) = pinner.entry(index)?;
                is_normal(entry.kind).then_some((candidate, 0..entry.head_len as usize))
            }
        }
    }
}

impl Batches {
    /// The candidate's batches, if they begin at `from` and the reader gets all of them. The head is not verified yet.
    fn of(candidate: &Candidate, head: Range<usize>, from: Offset, limits: PinLimits) -> Option<Self> {
        let body_start = head.end;
        let head = EntryHead::decode(candidate.prefix().get(head)?).ok()?;
        if head.body_bytes() != (candidate.bytes() - body_start) as u64 {
            return None;
        }

        let EntryHead::Batches { batches, .. } = head else { return None };
        let last = batches.last()?;
        let may_be_hidden = limits.only_plain && batches.iter().any(|batch| !matches!(batch.kind, BatchKind::Plain));
        if batches[0].base_offset != from || last.base_offset >= limits.end || may_be_hidden {
            return None;
        }

        let stored = || batches.iter().filter(|batch| !batch.is_compacted());
        let len: usize = stored().map(|batch| batch.bytes as usize).sum();
        let records = stored().map(|batch| u64::from(batch.record_count)).sum();
        (len > 0).then(|| Self { bytes: body_start..body_start + len, records, next_offset: last.next_offset() })
    }
}

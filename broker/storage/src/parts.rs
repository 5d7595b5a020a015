//! Reads parts of entries, and takes from the disk only the blocks that hold them.
//!
//! | where the entry is | how its part is found |
//! |---|---|
//! | tail cache | no I/O |
//! | journal | the entry's slot |
//! | segment | the segment's position file; without a position, by reading the whole entry |
//!
//! The engine's checksums cover whole entries, so parts are not verified.
//!
//! When partitions share a Raft group, one entry holds records of several partitions, and a consumer needs only one
//! partition's part. The caller has a checksum for each part, and reads the whole entry if a part is wrong or empty.
//!
//! A reader whose previous read found everything in the page cache reads in its own task, without blocking or probing.
//! After a miss it reads on the blocking pool, and loads its next parts too, until those are cached again.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;

use crate::cold::ColdReader;
use crate::error::ReadError;
use crate::frame::HEADER;
use crate::group::Group;
use crate::group::slots::Slot;
use crate::hard_state::SegmentEnd;
use crate::options::PAYLOAD_BYTES_MAX;
use crate::read::{check_readable, read_disk};
use crate::segment::file::{Opened, Segment};
use crate::segment::reader::ReadRange;
use crate::segment::view::segment_view;
use crate::shared::Core;
use crate::types::{Part, ReadMode};
use crate::vfs::ranges::{prefetch_ranges, read_cached_ranges, read_ranges};
use crate::vfs::{Residency, VfsFile};

/// Up to this many bytes are read from the page cache in the calling task, which saves a change of threads. A longer
/// read would hold up other tasks.
const INLINE_BYTES: usize = 1 << 20;
/// The same for a reader whose previous read did not find its bytes cached. Such a reader tries only the journal,
/// whose entries have just left the tail cache.
const INLINE_JOURNAL_BYTES: usize = 64 << 10;
/// Other tasks run after such a read of this size, or a replay would hold up the publishes on its thread.
pub(crate) const YIELD_BYTES: usize = 128 << 10;

/// Where a part is, or its bytes once they are read.
pub(crate) enum Source {
    Found(Bytes),
    Journal(Slot),
    Segments,
}

impl Source {
    /// Whether `self` and `other` are in the same journal file, or both in segments.
    fn is_beside(&self, other: &Source) -> bool {
        match (self, other) {
            (Source::Journal(a), Source::Journal(b)) => a.tag == b.tag,
            (Source::Segments, Source::Segments) => true,
            _ => false,
        }
    }
}

/// A part and its source.
pub(crate) type Wanted = (Part, Source);

/// The length of the parts that are not found yet.
pub(crate) fn missing_bytes(wanted: &[Wanted]) -> usize {
    let missing = wanted.iter().filter(|(_, source)| !matches!(source, Source::Found(_)));
    missing.map(|(part, _)| part.range.len()).sum()
}

pub(crate) fn found_bytes(wanted: Vec<Wanted>) -> Vec<Bytes> {
    let bytes = |(_, source)| if let Source::Found(bytes) = source { bytes } else { Bytes::new() };
    wanted.into_iter().map(bytes).collect()
}

/// Reads parts from the page cache, without blocking. Returns whether all parts are now found.
pub(crate) fn read_inline(core: &Core, group: &Group, wanted: &mut [Wanted], previous: Residency) -> bool {
    let was_cached = previous == Residency::Cached;
    if missing_bytes(wanted) > if was_cached { INLINE_BYTES } else { INLINE_JOURNAL_BYTES } {
        return false;
    }

    wanted.chunk_by_mut(|(_, a), (_, b)| a.is_beside(b)).all(|run| match run[0].1 {
        Source::Found(_) => true,
        Source::Journal(slot) => read_cached_journal(core, slot.tag, run).is_some(),
        Source::Segments => was_cached && read_cached_segments(core, group, run).is_some(),
    })
}

fn read_cached_journal(core: &Core, tag: u32, wanted: &mut [Wanted]) -> Option<()> {
    let file = core.ring.find(tag)?;
    read_cached(core, &*file.file, wanted, place_in_journal)
}

fn read_cached_segments(core: &Core, group: &Group, wanted: &mut [Wanted]) -> Option<()> {
    let segments = group.segments.if_listed()?;
    for (segment, run) in by_segment(&segments, wanted) {
        let (opened, end) = segment?.if_open()?;
        let place = |(part, _): &Wanted| place_in_segment(part, opened.positions.get(part.index)?, &end);
        read_cached(core, &*opened.file, run, place)?;
    }
    Some(())
}

fn read_cached(
    core: &Core,
    file: &dyn VfsFile,
    wanted: &mut [Wanted],
    place: impl Fn(&Wanted) -> Option<Range<u64>>,
) -> Option<()> {
    let places: Vec<Range<u64>> = wanted.iter().map(place).collect::<Option<_>>()?;
    for ((_, source), bytes) in wanted.iter_mut().zip(read_cached_ranges(&core.buffers, file, &places)?) {
        *source = Source::Found(bytes);
    }
    Some(())
}

/// Splits `wanted` into the runs that one segment has.
fn by_segment<'a>(
    segments: &'a [Arc<Segment>],
    wanted: &'a mut [Wanted],
) -> impl Iterator<Item = (Option<&'a Arc<Segment>>, &'a mut [Wanted])> {
    let find = move |(part, _): &Wanted| segments.partition_point(|segment| segment.first <= part.index).checked_sub(1);
    let runs = wanted.chunk_by_mut(move |a, b| find(a) == find(b));
    runs.map(move |run| (find(&run[0]).map(|at| &segments[at]), run))
}

fn place_in_journal((part, source): &Wanted) -> Option<Range<u64>> {
    let Source::Journal(slot) = source else { return None };
    Some(range_at(part, slot.pos() + HEADER as u64, slot.len.into()))
}

/// Where a part is in a segment, if its entry's frame starts at `frame_offset`.
pub(crate) fn place_in_segment(part: &Part, frame_offset: u64, end: &SegmentEnd) -> Option<Range<u64>> {
    // The frame's header is not read, so the payload's length is unknown and can only be bounded.
    let payload_start = frame_offset + HEADER as u64;
    let len_max = end.bytes.checked_sub(payload_start)?.min(PAYLOAD_BYTES_MAX as u64);
    Some(range_at(part, payload_start, len_max))
}

/// Finds each part's source, and takes the bytes of the parts that are in the tail cache.
pub(crate) fn plan(core: &Core, group: &Group, parts: Vec<Part>) -> Result<Vec<Wanted>, ReadError> {
    let mut wanted = Vec::with_capacity(parts.len());
    let inner = group.inner.lock();
    for part in parts {
        check_readable(group, &inner, part.index)?;
        let source = match (inner.cached(part.index), inner.slots.get(part.index)) {
            (Some(entry), _) => Source::Found(entry.payload.clone()),
            (None, Some(slot)) if slot.is_lost() => Source::Found(Bytes::new()),
            (None, Some(slot)) => Source::Journal(*slot),
            (None, None) => Source::Segments,
        };
        wanted.push((part, source));
    }
    drop(inner);

    for (part, source) in &mut wanted {
        if let Source::Found(payload) = source {
            *payload = cut(core, payload, part);
        }
    }
    Ok(wanted)
}

/// The part's range, within a payload of at most `len` bytes that starts at `start`.
fn range_at(part: &Part, start: u64, len: u64) -> Range<u64> {
    let end = len.min(part.range.end.into());
    start + end.min(part.range.start.into())..start + end
}

/// The part of a payload. A small part is copied, so that it does not keep the whole entry in memory.
fn cut(core: &Core, payload: &Bytes, part: &Part) -> Bytes {
    let range = range_at(part, 0, payload.len() as u64);
    let range = range.start as usize..range.end as usize;
    if range.len() < payload.len() / 2 { core.buffers.copy(&payload[range]) } else { payload.slice(range) }
}

/// Reads the parts that may not be cached. All methods block.
pub(crate) struct PartReader {
    core: Arc<Core>,
    group: Arc<Group>,
    cold: ColdReader,
    /// The reader only starts to load the parts, and returns no bytes.
    only_prefetches: bool,
    /// Whether all parts so far were in the page cache.
    residency: Residency,
}

/// A part's source, and its bytes' place in a file.
type Placed<'a> = (&'a mut Source, Range<u64>);

impl PartReader {
    pub(crate) fn new(cold: ColdReader) -> PartReader {
        let core = Arc::clone(&cold.core);
        let group = Arc::clone(&cold.group);
        PartReader { core, group, cold, only_prefetches: false, residency: Residency::Cached }
    }

    /// Starts to load the `next` parts. Returns whether these and the parts that were read were all in the page cache.
    pub(crate) fn prefetch(&mut self, mut next: Vec<Part>) -> Residency {
        let cache_base = self.group.inner.lock().cache_base();
        next.retain(|part| part.index < cache_base);
        self.only_prefetches = true;
        // A failed prefetch is ignored: the later read of the `next` parts reports the failure.
        let _ = plan(&self.core, &self.group, next).and_then(|mut next| self.read_files(&mut next));
        self.residency
    }

    /// Makes the direct reads that [`Self::prefetch`] has planned.
    pub(crate) fn read_ahead(self) {
        self.cold.read_ahead();
    }

    /// Reads each part alone if its place is known. Each remaining entry is read whole, once for all of its parts.
    pub(crate) fn read(&mut self, wanted: &mut [Wanted]) -> Result<(), ReadError> {
        self.read_files(wanted)?;
        for run in wanted.chunk_by_mut(|(a, _), (b, _)| a.index == b.index) {
            if run.iter().any(|(_, source)| !matches!(source, Source::Found(_))) {
                let payload = self.read_entry(run[0].0.index)?;
                run.iter_mut().for_each(|(part, source)| *source = Source::Found(cut(&self.core, &payload, part)));
            }
        }
        Ok(())
    }

    /// Reads the parts whose places are known.
    fn read_files(&mut self, wanted: &mut [Wanted]) -> Result<(), ReadError> {
        for run in wanted.chunk_by_mut(|(_, a), (_, b)| a.is_beside(b)) {
            match run[0].1 {
                Source::Found(_) => {}
                Source::Journal(slot) => self.read_journal(slot.tag, run)?,
                Source::Segments => self.read_segments(run)?,
            }
        }
        Ok(())
    }

    /// Reads parts from the journal file `tag`. Does nothing if that file has left the ring.
    fn read_journal(&mut self, tag: u32, wanted: &mut [Wanted]) -> Result<(), ReadError> {
        let Some(file) = self.core.ring.find(tag) else { return Ok(()) };
        let placed = wanted.iter_mut().filter_map(|it| place_in_journal(it).map(|place| (&mut it.1, place)));
        let placed: Vec<Placed<'_>> = placed.collect();
        let places: Vec<Range<u64>> = placed.iter().map(|(_, place)| place.clone()).collect();
        self.load(&*file.file, &places);
        self.read_buffered(&*file.file, placed)
    }

    fn read_segments(&mut self, wanted: &mut [Wanted]) -> Result<(), ReadError> {
        let segments = segment_view(&self.core, &self.group)?.segments;
        for (segment, run) in by_segment(&segments, wanted) {
            if let Some(segment) = segment {
                self.read_segment(segment, run)?;
            }
        }
        Ok(())
    }

    /// Reads the parts whose positions are known. A segment that can't be opened is left to [`Self::read_entry`], which
    /// tells a purge from damage.
    fn read_segment(&mut self, segment: &Arc<Segment>, wanted: &mut [Wanted]) -> Result<(), ReadError> {
        let store = &self.core.store;
        let (Ok(opened), Ok(end)) = (segment.opened(store), segment.end(store)) else { return Ok(()) };

        let mut buffered = Vec::new();
        let mut to_load = Vec::new();
        for (part, source) in wanted {
            let frame_offset = opened.positions.read(&*self.core.vfs, segment, &end, part.index);
            let Some(place) = frame_offset.and_then(|offset| place_in_segment(part, offset, &end)) else { continue };
            match self.read_if_cold(segment, &opened, &place) {
                Ok(bytes) => *source = Source::Found(bytes),
                Err(residency) => {
                    to_load.extend((residency != Residency::Cached).then(|| place.clone()));
                    buffered.push((source, place));
                }
            }
        }

        self.load(&*opened.file, &to_load);
        self.read_buffered(&*opened.file, buffered)
    }

    /// Reads a part with direct I/O, or plans that for a prefetch. Fails like [`ColdReader::read`].
    fn read_if_cold(
        &mut self,
        segment: &Segment,
        opened: &Arc<Opened>,
        place: &Range<u64>,
    ) -> Result<Bytes, Residency> {
        let result = if self.only_prefetches {
            self.cold.plan_ahead(segment, opened, place).map(|()| Bytes::new())
        } else {
            self.cold.read(segment, opened, place)
        };

        if matches!(result, Ok(_) | Err(Residency::Missed)) {
            self.note(Residency::Missed);
        }
        result
    }

    /// Starts to load the places into the page cache. The last one stands for the residency of all. It is probed after
    /// the prefetch, because the kernel would answer an earlier miss by reading ahead.
    fn load(&mut self, file: &dyn VfsFile, places: &[Range<u64>]) {
        let Some(last) = places.last() else { return };
        prefetch_ranges(file, places);
        self.note(file.residency(last.clone()));
    }

    fn note(&mut self, residency: Residency) {
        if residency != Residency::Cached {
            self.residency = residency;
        }
    }

    fn read_buffered(&self, file: &dyn VfsFile, placed: Vec<Placed<'_>>) -> Result<(), ReadError> {
        if self.only_prefetches {
            return Ok(());
        }

        let (sources, places): (Vec<_>, Vec<_>) = placed.into_iter().unzip();
        let failed = |source| ReadError::Io { group: self.group.id, source };
        for (source, bytes) in sources.into_iter().zip(read_ranges(&self.core.buffers, file, &places).map_err(failed)?)
        {
            *source = Source::Found(bytes);
        }
        Ok(())
    }

    /// An entry's whole payload. Empty if the entry is damaged: the caller's next full read repairs the entry.
    fn read_entry(&self, index: u64) -> Result<Bytes, ReadError> {
        let range = ReadRange::new(index..index + 1, 0, ReadMode::Full);
        match read_disk(&self.core, &self.group, range) {
            Ok(mut entries) => Ok(entries.pop().map(|entry| entry.payload).unwrap_or_default()),
            Err(ReadError::Corrupt { .. }) => Ok(Bytes::new()),
            Err(error) => Err(error),
        }
    }
}

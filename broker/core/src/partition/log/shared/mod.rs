//! The log of a partition in a shared group: its sections in the group's entries. The section index finds them, and has
//! their sizes and times, so retention does not read the log. The index lists no rejected section.
//!
//! A *trim* is the entry that moves a log start.
//!
//! A *removed* section has only placeholders, and so an empty body. Compaction removes sections, and so does retention
//! below a log start.

mod index;
pub(super) mod reclaim;

use std::{ops::Range, sync::Arc};

use busbar_machine::partition::{Location, Section, SetHead, SetMachine};
use busbar_planted::{Bug, planted};
use busbar_proto::{LogIndex, Offset, PartitionId, Refusal};
use busbar_storage::{Part, ReadError, ReaderState, Residency};
use bytes::Bytes;
use tokio::sync::watch;

use self::index::SectionIndex;
use super::{
    Cursor, Listing, OnMissing, PinLimits, PinPlan, Read, Selection, bounds, has_record, out_of_range, runs, unreadable,
};
use crate::{
    env::{StateStore, Tasks},
    partition::sequencer::require_leading,
    raft::{Group, group::StoredEntry},
};

/// The most locations that a reader remembers.
const FOLLOWING_MAX: usize = 64;

pub(super) struct SharedLog {
    group: Arc<Group<SetMachine>>,
    index: Arc<SectionIndex>,
    partition: PartitionId,
}

/// Consecutive locations from the index. A reader keeps those after its read, to save lookups in the state store.
#[derive(Clone)]
pub(super) struct Following {
    /// The index's generation at the lookup. A rebuild or a refresh changes it, and makes the locations outdated.
    generation: u64,
    pub(super) locations: Vec<Location>,
}

impl Following {
    /// The locations from `offset` on, if they are enough for a read of `max_bytes` and for prefetching the next one.
    pub(super) fn rest(&self, offset: Offset, max_bytes: usize) -> Option<Self> {
        let at = self.locations.iter().position(|location| location.base_offset == offset)?;
        let rest = &self.locations[at..self.locations.len().min(at + FOLLOWING_MAX)];
        let is_enough = within(rest, max_bytes.saturating_mul(2)).len() < rest.len();
        is_enough.then(|| Self { generation: self.generation, locations: rest.to_vec() })
    }
}

impl SharedLog {
    /// Starts the group's section index, and returns the log of each partition.
    pub(super) fn open_all(
        group: &Arc<Group<SetMachine>>,
        partitions: &[PartitionId],
        store: Arc<dyn StateStore>,
        tasks: &Tasks,
    ) -> Vec<Self> {
        // Without each entry's position in its segment, reading one section would read the whole entry.
        group.log().index_every_entry();
        let index = SectionIndex::start(group.clone(), partitions, store, tasks);
        partitions.iter().map(|&partition| Self { group: group.clone(), index: index.clone(), partition }).collect()
    }

    fn bounds(&self) -> (Offset, Offset) {
        bounds(&self.group, Some(self.partition))
    }

    pub(super) async fn size_bytes(&self) -> u64 {
        self.index.bytes(self.partition).await.map_or(0, |(retained, _)| retained)
    }

    pub(super) fn watch(&self) -> watch::Receiver<Offset> {
        self.index.watch(self.partition)
    }

    pub(super) async fn refresh(&self) {
        self.index.refresh().await;
    }

    /// Reads the selected batches from the cursor on. The reader gets an error instead of silently skipping records
    /// that retention has deleted.
    pub(super) async fn read(&self, cursor: &mut Cursor, selection: Selection<'_>) -> Result<Read, Refusal> {
        let from = cursor.offset;
        let may_be_compacted = selection.has_gaps;

        // If retention overtakes the read, the second round ends in `has_record`, which fails below the log start.
        let (mut sections, start, following) = loop {
            if !has_record(from, self.bounds())? {
                return Ok(Read::empty(Cursor::at(from)));
            }

            let result = self.sections_from(cursor, selection).await;
            // Retention may be what has failed the read, or what has removed the sections that it skipped as compacted.
            let is_in_doubt = result.is_err() || may_be_compacted;
            if is_in_doubt && self.is_below_log_start(from) {
                continue;
            }
            break result.map_err(|error| unreadable(&error))?;
        };

        // End the read at the first removed section that the reader must not skip.
        let is_passable =
            |section: &&StoredEntry| !section.body.is_empty() || self.may_skip_removed(from, may_be_compacted);
        let passable_count = sections.iter().take_while(is_passable).count();
        sections.truncate(passable_count);

        let read = runs::collect_merged(&sections, start, selection)?;
        let next_offset = read.next.offset;
        if next_offset == from {
            // The very first section is removed. So the real log start is beyond `from`, even if this replica has not
            // applied that trim yet.
            let (log_start, high_watermark) = self.bounds();
            return Err(out_of_range(from, log_start.max(from.advance(1)), high_watermark));
        }

        let following = following.rest(next_offset, selection.max_bytes);
        let next = Cursor { offset: next_offset, index: None, following, reader: cursor.reader };
        Ok(Read { next, history_bytes: self.bytes_from_disk(&sections), ..read })
    }

    /// Plans to pin the sections from the cursor on, if they are long.
    pub(super) async fn plan_pinning(&self, cursor: &mut Cursor, limits: PinLimits) -> Option<PinPlan> {
        // An ordinary read needs the same locations.
        let following = self.following(cursor).await.ok()?;
        let following = cursor.following.insert(following);
        let sections = within(&following.locations, limits.max_bytes);
        let first = sections.first().filter(|first| first.base_offset == cursor.offset)?;
        let pinner = self.group.log().pinner(first.index.get())?;

        let bytes: usize = sections.iter().map(|section| section.bytes as usize).sum();
        // `within` returns even a first section that is too long. That plan would fail, and stop the next attempts.
        if bytes > limits.max_bytes {
            return None;
        }
        if !pinner.is_worthwhile(sections.len(), bytes) || sections.iter().any(Location::is_removed) {
            return None;
        }
        Some(PinPlan::of_sections(pinner, cursor.offset, following.clone(), sections.len(), limits))
    }

    /// The locations from the cursor on: those that the cursor has kept, if they are still valid. Cancel safe.
    async fn following(&self, cursor: &mut Cursor) -> Result<Following, ReadError> {
        let generation = self.index.generation();
        match cursor.following.take().filter(|known| known.generation == generation) {
            Some(known) => Ok(known),
            None => Ok(Following { generation, locations: self.index.locations(self.partition, cursor.offset).await? }),
        }
    }

    fn is_below_log_start(&self, offset: Offset) -> bool {
        let (log_start, _) = self.bounds();
        offset < log_start
    }

    /// Whether a read from `from` may pass over removed sections.
    ///
    /// In a compacted topic they are normal. Otherwise a follower must stop: it can get them during catch-up, before
    /// the trim that explains them. A leader goes on, because after a recovery from a lost quorum it may never get that
    /// trim.
    fn may_skip_removed(&self, from: Offset, may_be_compacted: bool) -> bool {
        !self.is_below_log_start(from) && (may_be_compacted || require_leading(&self.group).is_ok())
    }

    /// The bytes of the sections that are too old for the log's cache. Such reads may be throttled.
    fn bytes_from_disk(&self, sections: &[StoredEntry]) -> u64 {
        let uncached_count = sections.partition_point(|section| !self.group.log().is_cached(section.index.get()));
        sections[..uncached_count].iter().map(|section| section.body.len() as u64).sum()
    }

    pub(super) async fn read_by_time(
        &self,
        offsets: &mut Range<Offset>,
        min_ms: i64,
        missing: OnMissing,
        max_bytes: usize,
    ) -> Result<Vec<StoredEntry>, ReadError> {
        offsets.start = offsets.start.max(self.bounds().0);
        if offsets.is_empty() {
            return Ok(Vec::new());
        }
        let (sections, next) = match self.sections_by_time(offsets.clone(), min_ms, missing, max_bytes).await {
            Err(ReadError::Purged { .. }) if self.bounds().0 > offsets.start => return Ok(Vec::new()),
            read => read?,
        };
        offsets.start = next;
        Ok(sections)
    }

    pub(super) async fn first_offset_from(&self, index: LogIndex) -> Result<Offset, ReadError> {
        self.index.search(self.partition, |section| section.index >= index).await
    }

    /// The oldest section with a retained record.
    pub(super) async fn first(&self) -> Result<Option<Location>, ReadError> {
        self.index.first(self.partition).await
    }

    pub(super) async fn start_by_size(&self, keep_bytes: u64) -> Option<Offset> {
        let generation = self.index.generation();
        let (_, total) = self.index.bytes(self.partition).await.ok()?;
        let start = self.start(|section| total.saturating_sub(section.bytes_through()) < keep_bytes).await;
        // Byte counts of different generations can't be compared.
        start.filter(|_| generation == self.index.generation())
    }

    pub(super) async fn start_by_age(&self, before_ms: i64) -> Option<Offset> {
        self.start(|section| section.appended_ms >= before_ms).await
    }

    /// The offset of the first section that `is_kept`, unless that is the log start. The next pass retries a failure.
    async fn start(&self, is_kept: impl Fn(&Location) -> bool) -> Option<Offset> {
        let start = self.index.search(self.partition, is_kept).await.ok()?;
        (start > self.bounds().0).then_some(start)
    }

    /// Reads consecutive sections from the cursor, which must be below the high watermark: about `max_bytes`, but at
    /// least one. The read may leave out sections that are known to be removed, which may be all. Also returns the
    /// first offset that was not left out, and all locations that it has found. Cancel safe.
    async fn sections_from(
        &self,
        cursor: &mut Cursor,
        selection: Selection<'_>,
    ) -> Result<(Vec<StoredEntry>, Offset, Following), ReadError> {
        let offset = cursor.offset;
        let following = self.following(cursor).await?;
        let all = &following.locations;

        let max_bytes = selection.max_bytes;
        // Sections that compaction has removed need no read, unless the caller wants their placeholders.
        let skips_removed = selection.has_gaps && selection.listing != Listing::RunsAndRemoved;
        let end = all.last().map_or(offset, Location::next_offset).min(selection.end);
        let selected = all.iter().take_while(|it| it.base_offset < end);
        let wanted: Vec<Location> = selected.filter(|it| !(skips_removed && it.is_removed())).copied().collect();
        let start = wanted.first().map_or(end, |first| first.base_offset.max(offset));

        let to_read = within(&wanted, max_bytes);
        let to_prefetch = within(&wanted[to_read.len()..], max_bytes);
        let sections = self.fetch(to_read, to_prefetch, max_bytes, &mut cursor.reader).await?;
        Ok((sections, start, following))
    }

    /// Reads from the first section with one of `offsets` that may have a record at or after `min_ms`. Also returns the
    /// offset to go on from. Cancel safe.
    async fn sections_by_time(
        &self,
        offsets: Range<Offset>,
        min_ms: i64,
        missing: OnMissing,
        max_bytes: usize,
    ) -> Result<(Vec<StoredEntry>, Offset), ReadError> {
        let mut locations = self.index.locations(self.partition, offsets.start).await?;
        let next = locations.last().map_or(offsets.end, Location::next_offset);
        let entries = locations.first().zip(locations.last()).map(|(first, last)| (first.index, last.index));
        locations.retain(|it| it.base_offset < offsets.end && it.latest_time_ms >= min_ms && !it.is_removed());

        let passed = missing.passed_entries(self.group.log());
        locations.retain(|it| !passed.iter().any(|entries| entries.contains(&it.index.get())));

        if let Some((first, last)) = entries
            && locations.is_empty()
            && next < offsets.end
        {
            let skipped_to = self.skip_by_time(first, last, offsets.end, min_ms).await;
            return Ok((Vec::new(), skipped_to.map_or(next, |offset| offset.max(next))));
        }

        let mut reader = ReaderState::new(Residency::Unknown);
        let sections = self.fetch(within(&locations, max_bytes), &[], max_bytes, &mut reader).await?;
        let next = sections.len().checked_sub(1).map_or(next, |last| locations[last].next_offset());
        Ok((sections, next))
    }

    /// Where a search goes on after the entries `first` to `last` had no match, by the log's time index. `None` if
    /// that index fails or would save little, as when another partition of the group has later times.
    async fn skip_by_time(&self, first: LogIndex, last: LogIndex, end: Offset, min_ms: i64) -> Option<Offset> {
        let found = self.group.log().find_time_from(last.next().get(), min_ms).await.ok()?;
        let Some(found) = found else { return Some(end) };
        if found.saturating_sub(last.get()) <= last.get().saturating_sub(first.get()) {
            return None;
        }

        // The location before may stand for several damaged entries, and so for the one that was found.
        let offset = self.first_offset_from(LogIndex::new(found)).await.ok()?;
        Some(Offset::new(offset.get().saturating_sub(1)))
    }

    /// Reads the first of these sections, and more unless that fails or costs much more than `max_bytes`. The `next`
    /// ones are prefetched.
    async fn fetch(
        &self,
        locations: &[Location],
        next: &[Location],
        max_bytes: usize,
        reader: &mut ReaderState,
    ) -> Result<Vec<StoredEntry>, ReadError> {
        let crcs: Vec<u32> = locations.iter().map(|location| location.crc).collect();
        let parts = locations.iter().map(part).collect();
        let next = next.iter().map(part).collect();
        let parts = self.group.log().open_parts(parts, next, reader, move |parts| open_sections(parts, crcs)).await;

        // Whatever has failed, reading the whole entry either succeeds or names the cause.
        let mut parts = parts.unwrap_or_default().into_iter();

        let mut sections = Vec::with_capacity(locations.len());
        let mut extra_bytes = 0;
        for location in locations {
            if let Some((head, body)) = parts.next().flatten() {
                // A section ends with its body.
                let body_start = (part(location).range.end as usize).checked_sub(body.len());
                sections.push(StoredEntry { index: location.index, head, body, body_start });
                continue;
            }
            if extra_bytes > max_bytes {
                break;
            }

            match self.fetch_from_entry(location).await {
                Ok((section, entry_bytes)) => {
                    sections.push(section);
                    extra_bytes += entry_bytes;
                }
                Err(error) if sections.is_empty() => return Err(error),
                Err(_) => break,
            }
        }
        Ok(sections)
    }

    /// Reads a section that is not at its location, because its entry is rewritten or damaged. Also returns the length
    /// of that entry.
    async fn fetch_from_entry(&self, location: &Location) -> Result<(StoredEntry, usize), ReadError> {
        let index = location.index;
        let generation = self.index.generation();
        let (entries, _) = self.group.read_records_to(index, index.next(), 0).await?;
        let found = entries.first().filter(|entry| entry.index == index).and_then(|entry| {
            let head = SetHead::decode(&entry.head).ok()?;
            let (section, range) = head.ranges().find(|(section, _)| section.partition == self.partition)?;
            let found = Location::of(section, index, range.clone(), 0)?;
            if (found.base_offset, found.record_count) != (location.base_offset, location.record_count) {
                return None;
            }

            let (head, body) = if range.is_empty() {
                (section.head.encode(), Bytes::new())
            } else {
                Section::open(entry.body.slice_ref(entry.body.get(range)?), section.crc)?
            };
            Some((StoredEntry { index, head, body, body_start: None }, entry.body.len()))
        });
        found.ok_or_else(|| self.index.report_damage(generation, self.partition, location.base_offset))
    }
}

/// The part of an entry that a section takes.
pub(super) fn part(section: &Location) -> Part {
    Part { index: section.index.get(), range: section.start..section.start.saturating_add(section.bytes) }
}

/// The head and body of each part that has its CRC.
fn open_sections(parts: Vec<Bytes>, crcs: Vec<u32>) -> Vec<Option<(Bytes, Bytes)>> {
    let open = |(bytes, crc): (Bytes, u32)| {
        // `TrustSectionBytes` is a deliberate bug for the simulator's self-test.
        let crc = if planted(Bug::TrustSectionBytes) { crc32fast::hash(&bytes) } else { crc };
        Section::open(bytes, crc)
    };
    parts.into_iter().zip(crcs).map(open).collect()
}

/// The first locations that have at most `max_bytes` together, but at least one.
fn within(locations: &[Location], max_bytes: usize) -> &[Location] {
    let mut bytes = 0;
    let fits = |location: &&Location| {
        bytes += location.bytes as usize;
        bytes <= max_bytes
    };
    let count = locations.iter().take_while(fits).count();
    &locations[..count.max(1).min(locations.len())]
}

//! The log of a partition in a shared group: its sections in the group's entries. The section index finds them, and has
//! their sizes and times, so retention does not read the log. It lists no rejected section.

mod index;
pub(super) mod reclaim;

use std::{ops::Range, sync::Arc};

use busbar_machine::partition::{Location, Section, SetHead, SetMachine};
use busbar_planted::{Bug, planted};
use busbar_proto::{LogIndex, Offset, PartitionId, Refusal, filter::Filter};
use busbar_storage::{Part, ReadError};
use tokio::sync::watch;

use self::index::SectionIndex;
use super::{Cursor, Read, bounds, has_record, out_of_range, runs, unreadable};
use crate::{
    env::{StateStore, Tasks},
    partition::sequencer::require_leading,
    raft::{Group, group::StoredEntry},
};

pub(super) struct SharedLog {
    group: Arc<Group<SetMachine>>,
    index: Arc<SectionIndex>,
    partition: PartitionId,
}

impl SharedLog {
    /// Starts the group's section index, and returns the log of each partition.
    pub(super) fn open_all(
        group: &Arc<Group<SetMachine>>,
        partitions: &[PartitionId],
        store: Arc<dyn StateStore>,
        tasks: &Tasks,
    ) -> Vec<Self> {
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

    pub(super) async fn read(
        &self,
        from: Offset,
        filter: Option<&Filter>,
        max_bytes: usize,
        has_gaps: bool,
    ) -> Result<Read, Refusal> {
        let (mut sections, start) = loop {
            if !has_record(from, self.bounds())? {
                return Ok(Read { runs: Vec::new(), next: Cursor::at(from), history_bytes: 0 });
            }
            match self.sections_from(from, max_bytes, has_gaps).await {
                Ok(_) if has_gaps && from < self.bounds().0 => {} // retention may have made the gaps
                Ok(found) => break found,
                Err(_) if from < self.bounds().0 => {} // the log start has passed it meanwhile
                Err(error) => return Err(unreadable(&error)),
            }
        };
        // After a recovery from a lost quorum, a leader can have placeholders and never get the trim that made them.
        let skips_placeholders = || from >= self.bounds().0 && (has_gaps || require_leading(&self.group).is_ok());
        let readable = sections.iter().take_while(|section| !section.body.is_empty() || skips_placeholders()).count();
        sections.truncate(readable);
        let (runs, next_offset) = runs::collect(&sections, start, filter)?;
        if next_offset == from {
            // A replica that is catching up gets removed sections before it applies the trim that removed them.
            let (log_start, high_watermark) = self.bounds();
            return Err(out_of_range(from, log_start.max(from.advance(1)), high_watermark));
        }
        let from_disk = sections.iter().filter(|section| !self.group.log().is_cached(section.index.get()));
        let history_bytes = from_disk.map(|section| section.body.len() as u64).sum();
        Ok(Read { runs: runs::merged(&runs), next: Cursor::at(next_offset), history_bytes })
    }

    pub(super) async fn read_by_time(
        &self,
        offsets: &mut Range<Offset>,
        min_ms: i64,
        max_bytes: usize,
    ) -> Result<Vec<StoredEntry>, ReadError> {
        offsets.start = offsets.start.max(self.bounds().0);
        if offsets.is_empty() {
            return Ok(Vec::new());
        }
        let (sections, next) = match self.sections_by_time(offsets.clone(), min_ms, max_bytes).await {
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

    /// Reads consecutive sections from the one that has `offset`: about `max_bytes`, but at least one. `offset` must be
    /// below the high watermark. With `has_gaps`, it leaves out those that are known to be removed, which may be all.
    /// Also returns the first offset that was not left out. Cancel safe.
    async fn sections_from(
        &self,
        offset: Offset,
        max_bytes: usize,
        has_gaps: bool,
    ) -> Result<(Vec<StoredEntry>, Offset), ReadError> {
        let mut locations = self.index.locations(self.partition, offset).await?;
        let end = locations.last().map_or(offset, Location::next_offset);
        locations.retain(|location| !(has_gaps && location.is_removed()));
        let start = locations.first().map_or(end, |first| first.base_offset.max(offset));
        Ok((self.fetch(within(&locations, max_bytes), max_bytes).await?, start))
    }

    /// Reads from the first section with one of `offsets` that may have a record at or after `min_ms`. Also returns the
    /// offset to go on from. Cancel safe.
    async fn sections_by_time(
        &self,
        offsets: Range<Offset>,
        min_ms: i64,
        max_bytes: usize,
    ) -> Result<(Vec<StoredEntry>, Offset), ReadError> {
        let mut locations = self.index.locations(self.partition, offsets.start).await?;
        let next = locations.last().map_or(offsets.end, Location::next_offset);
        locations.retain(|it| it.base_offset < offsets.end && it.latest_time_ms >= min_ms && !it.is_removed());
        let sections = self.fetch(within(&locations, max_bytes), max_bytes).await?;
        let next = sections.len().checked_sub(1).map_or(next, |last| locations[last].next_offset());
        Ok((sections, next))
    }

    /// Reads the first of these sections, and more unless that fails or costs much more than `max_bytes`.
    async fn fetch(&self, locations: &[Location], max_bytes: usize) -> Result<Vec<StoredEntry>, ReadError> {
        let part = |it: &Location| Part { index: it.index.get(), range: it.start..it.start.saturating_add(it.bytes) };
        let parts = self.group.log().read_parts(locations.iter().map(part).collect()).await;
        // Whatever has failed, reading the whole entry either succeeds or names the cause.
        let mut parts = parts.unwrap_or_default().into_iter();
        let (mut sections, mut extra_bytes) = (Vec::with_capacity(locations.len()), 0);
        for location in locations {
            let crc =
                |bytes: &[u8]| if planted(Bug::TrustSectionBytes) { crc32fast::hash(bytes) } else { location.crc };
            if let Some((head, body)) = parts.next().and_then(|bytes| Section::open(bytes.clone(), crc(&bytes))) {
                sections.push(StoredEntry { index: location.index, head, body });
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
        let (index, generation) = (location.index, self.index.generation());
        let (entries, _) = self.group.read_records_to(index, index.next(), 0).await?;
        let found = entries.first().filter(|entry| entry.index == index).and_then(|entry| {
            let head = SetHead::decode(&entry.head).ok()?;
            let (section, range) = head.ranges().find(|(section, _)| section.partition == self.partition)?;
            let found = Location::of(section, index, range.clone(), 0)?;
            if (found.base_offset, found.record_count) != (location.base_offset, location.record_count) {
                return None;
            }
            let (head, body) = match range.is_empty() {
                true => (section.head.encode(), bytes::Bytes::new()),
                false => Section::open(entry.body.slice_ref(entry.body.get(range)?), section.crc)?,
            };
            Some((StoredEntry { index, head, body }, entry.body.len()))
        });
        found.ok_or_else(|| self.index.report_damage(generation, self.partition, location.base_offset))
    }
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

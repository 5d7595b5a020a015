//! Reads one partition's sections from a shared log. Each is returned like a whole entry of a log that is not shared.

use std::ops::Range;

use busbar_machine::partition::{Location, Section, SetHead};
use busbar_planted::{Bug, planted};
use busbar_proto::{Offset, PartitionId};
use busbar_storage::{Part, ReadError};

use super::SectionIndex;
use crate::raft::group::StoredEntry;

/// The sections of one partition.
#[derive(Clone, Copy)]
pub(in crate::partition) struct SectionReader<'a> {
    pub(in crate::partition) index: &'a SectionIndex,
    pub(in crate::partition) partition: PartitionId,
}

impl SectionReader<'_> {
    /// Reads consecutive sections from the one that has `offset`: about `max_bytes`, but at least one. `offset` must be
    /// below the high watermark. Cancel safe.
    pub(in crate::partition) async fn read(
        self,
        offset: Offset,
        max_bytes: usize,
    ) -> Result<Vec<StoredEntry>, ReadError> {
        let locations = self.index.locations(self.partition, offset).await?;
        self.fetch(within(&locations, max_bytes), max_bytes).await
    }

    /// Reads from the first section with one of `offsets` that may have a record at or after `min_ms`. Also returns the
    /// offset to go on from. Cancel safe.
    pub(in crate::partition) async fn read_by_time(
        self,
        offsets: Range<Offset>,
        min_ms: i64,
        max_bytes: usize,
    ) -> Result<(Vec<StoredEntry>, Offset), ReadError> {
        let mut locations = self.index.locations(self.partition, offsets.start).await?;
        let next = locations.last().map_or(offsets.end, Location::next_offset);
        locations.retain(|location| location.base_offset < offsets.end && location.latest_time_ms >= min_ms);
        let sections = self.fetch(within(&locations, max_bytes), max_bytes).await?;
        let next = sections.len().checked_sub(1).map_or(next, |last| locations[last].next_offset());
        Ok((sections, next))
    }

    /// Reads the first of these sections, and more unless that fails or costs much more than `max_bytes`.
    async fn fetch(self, locations: &[Location], max_bytes: usize) -> Result<Vec<StoredEntry>, ReadError> {
        let part = |it: &Location| Part { index: it.index.get(), range: it.start..it.start.saturating_add(it.bytes) };
        let parts = self.index.group.log().read_parts(locations.iter().map(part).collect()).await;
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
    async fn fetch_from_entry(self, location: &Location) -> Result<(StoredEntry, usize), ReadError> {
        let (index, generation) = (location.index, self.index.generation());
        let (entries, _) = self.index.group.read_records_to(index, index.next(), 0).await?;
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

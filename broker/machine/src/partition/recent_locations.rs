//! Where the last applied sections are stored. An index that keeps up takes them from here, and need not read and
//! decode their entries again. Not replicated.

use std::collections::VecDeque;

use busbar_proto::{LogIndex, PartitionId};

use super::Location;

/// Room for this many entries with a section of every partition.
const FULL_ENTRIES: usize = 2;

/// The locations of the last stored sections, in the order of the log.
#[derive(Clone, Debug, Default)]
pub(super) struct RecentLocations {
    /// No location of this entry or a later one is missing.
    complete_from: Option<LogIndex>,
    locations: VecDeque<(PartitionId, Location)>,
}

impl RecentLocations {
    pub(super) fn push(&mut self, partition: PartitionId, location: Location, set_size: u32) {
        self.complete_from.get_or_insert(location.index);
        if self.locations.len() >= FULL_ENTRIES * set_size as usize
            && let Some((_, oldest)) = self.locations.pop_front()
        {
            self.complete_from = Some(oldest.index.next());
        }
        self.locations.push_back((partition, location));
    }

    /// The locations in the entry `from` and later ones. `None` if some of them may be missing.
    pub(super) fn since(&self, from: LogIndex) -> Option<Vec<(PartitionId, Location)>> {
        let complete_from = self.complete_from?;
        if from < complete_from {
            return None;
        }
        let start = self.locations.partition_point(|(_, location)| location.index < from);
        Some(self.locations.range(start..).copied().collect())
    }
}

//! The names that a Raft group's own history has written in its directory of the bucket.
//!
//! A *history* is one line of a cluster's life: starting a copy of the disks forks a second history.
//!
//! A copy of the disks has the same ids, terms and offsets as the original, so none of those identifies a history. But a
//! writer announces each manifest or backup through Raft after its content is fixed, and before it is stored. So a
//! name that the state does not know was written after the state was copied, by another history.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::ObjectId;

/// Each writer looks for another history before it begins, so only the latest ones can have met one unawares.
const WRITERS_MAX: usize = 16;

/// Says that a name is about to be written. It needs feature level 9.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Announcement {
    /// The writer's epoch. It has a random part, so no other history has it after a fork.
    pub epoch: u64,
    /// The number in the name.
    pub number: u64,
    /// The operator's take-overs that the writer has carried out in this directory.
    pub take_overs: u64,
}

fields!(Announcement { epoch, number, take_overs });

/// The announcements of one directory.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Lineage {
    /// The highest number of each of the latest writers, by epoch.
    writers: BTreeMap<u64, u64>,
    take_overs: u64,
}

fields!(Lineage { writers, take_overs });

impl Lineage {
    /// Whether nothing was announced yet, as below feature level 9.
    pub fn is_empty(&self) -> bool {
        self.writers.is_empty()
    }

    /// The highest epoch; 0 without one.
    pub fn epoch(&self) -> u64 {
        self.writers.last_key_value().map_or(0, |(epoch, _)| *epoch)
    }

    /// The take-overs that were carried out in this directory.
    pub fn take_overs(&self) -> u64 {
        self.take_overs
    }

    /// Whether this history has written `name`; `None` if nothing was announced yet. A name from before the writers
    /// that are remembered counts as its own.
    pub fn owns(&self, name: ObjectId) -> Option<bool> {
        let (oldest, _) = self.writers.first_key_value()?;
        let is_announced = self.writers.get(&name.epoch).is_some_and(|last| name.number <= *last);
        Some(is_announced || name.epoch < *oldest)
    }

    /// Records an announcement. A late or repeated one takes nothing back.
    pub fn announce(&mut self, announcement: Announcement) {
        let last = self.writers.entry(announcement.epoch).or_default();
        *last = announcement.number.max(*last);
        if self.writers.len() > WRITERS_MAX {
            self.writers.pop_first();
        }
        self.take_overs = self.take_overs.max(announcement.take_overs);
    }
}

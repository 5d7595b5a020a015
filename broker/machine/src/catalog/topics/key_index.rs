//! What a key index can't be combined with, and the incarnation of a topic that has one.
//!
//! An *incarnation* identifies one numbering of a topic's offsets. A topic that is created again, restored or undeleted
//! has a new id. A recovery keeps the id and may lose records, so the catalog notes it in the topic.

use busbar_proto::{NodeId, Reason, Refusal, TopicId};
use sha2::{Digest as _, Sha256};

use super::{Durability, Topic, TopicConfig, Topics, refusal};
use crate::catalog::Catalog;

impl TopicConfig {
    /// Why a topic with a key index can't have a local retention.
    pub const KEY_INDEX_NEEDS_LOCAL_RECORDS: &str = "a topic with a key index can have no local retention: each \
        replica builds the index from its own log, so all records stay on the nodes' disks";

    /// The setting that does not go with the key index.
    pub(super) fn key_index_fault(&self) -> Option<&'static str> {
        if !self.key_index {
            return None;
        }
        if self.durability != Durability::Fsync {
            return Some(
                "a topic with a key index needs durability fsync: with replicated, a power loss can give a key's \
                 version to another record",
            );
        }

        let has_local_retention = self.remote.local_retention_bytes.or(self.remote.local_retention_ms).is_some();
        has_local_retention.then_some(Self::KEY_INDEX_NEEDS_LOCAL_RECORDS)
    }

    /// Why a topic with these settings can't get `new` ones.
    pub(super) fn key_index_change_fault(&self, new: &Self) -> Option<&'static str> {
        match (self.key_index, new.key_index) {
            (true, false) => Some("keeps the key index that it was created with"),
            (false, true) => {
                Some("can't get a key index after its creation: copy it with `busbar topic copy FROM TO --key-index`")
            }
            (true, true) if self.cleanup.compacts() && !new.cleanup.compacts() => Some(
                "has a key index and must stay compacted: its histories would look complete, and lack the records that \
                 compaction has removed",
            ),
            _ => None,
        }
    }
}

impl Topic {
    /// Checks that the key index, if there is one, allows this number of partitions.
    ///
    /// # Errors
    /// [`Reason::InvalidArgument`].
    pub fn check_keys_stay(&self, partitions: u32) -> Result<(), Refusal> {
        if !self.config.key_index || partitions <= self.partition_count() {
            return Ok(());
        }
        let message = format!(
            "topic '{0}' has a key index and can't grow: keys would move to other partitions, and look absent there. \
             Create a larger topic with --key-index, and copy the records: `busbar sub {0} --until end -o json | \
             busbar pub TO --input json`",
            self.name
        );
        Err(refusal(Reason::InvalidArgument, message))
    }
}

impl Topics {
    /// Gives each topic with a key index a new incarnation. Below feature level 14, `seed` is 0.
    pub(in crate::catalog) fn note_recovery(&mut self, survivor: NodeId, seed: u64) {
        let trashed = self.trash.values_mut().map(|trashed| &mut trashed.topic);
        for topic in self.by_id.values_mut().chain(trashed).filter(|topic| topic.config.key_index) {
            let digest = Sha256::digest([topic.recoveries, survivor.get(), seed].map(u64::to_be_bytes).as_flattened());
            topic.recoveries = digest.iter().take(8).fold(0, |number, byte| (number << 8) | u64::from(*byte));
        }
    }
}

impl Catalog {
    /// The incarnation of a topic with a key index. All nodes get the same number.
    pub fn incarnation_of(&self, topic: TopicId) -> u64 {
        let id = u128::from_be_bytes(*topic.as_bytes());
        let recoveries = self.topics.by_id(topic).map_or(0, |topic| topic.recoveries);
        ((id >> 64) as u64) ^ (id as u64) ^ recoveries
    }
}

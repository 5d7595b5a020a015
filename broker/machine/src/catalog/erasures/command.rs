//! The commands of erasures. They need feature level 15, and their serde names are stored data.
//!
//! Invariant: each may be repeated or late. One for another round or stage changes nothing, and is no error.

use std::collections::{BTreeMap, BTreeSet};

use busbar_proto::{GroupId, NodeId, Offset, PartitionId, TopicId};
use serde::{Deserialize, Serialize};

use super::{BucketReport, ErasureId, ErasureStage, NodeReport, Target};
use crate::partition::erasure::{KeyTag, PartitionRule, Salt};

/// The encoded size of a piece, without its few fixed fields. A command has at most 64 KiB.
const PIECE_BYTES_MAX: usize = 47 << 10;
/// A tag with its quotes and comma.
const KEY_BYTES: usize = 35;
/// The most that any other item takes, with the topic and the partition around it.
const ITEM_BYTES_MAX: usize = 192;

/// A change of the erasures.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum ErasureCommand {
    /// Adds to an erasure, which the first piece creates. Only new keys or targets begin a round. A piece with nothing
    /// but broken histories creates none.
    Add {
        /// Identifies the request.
        salt: Salt,
        /// The topic that the request names.
        topic: TopicId,
        /// See [`Erasure::is_quiet`](super::Erasure::is_quiet).
        is_quiet: bool,
        /// The proposer's clock, in milliseconds since the Unix epoch.
        now_ms: i64,
        /// What to add.
        piece: ErasurePiece,
    },
    /// A node has done its part of a stage. This replaces its earlier report.
    Report {
        /// The erasure.
        id: ErasureId,
        /// The round in which the node began the work.
        round: u32,
        /// The stage in which the node began the work.
        stage: ErasureStage,
        /// The node.
        node: NodeId,
        /// The result.
        report: NodeReport,
    },
    /// A group's leader has scanned its objects in the bucket. This replaces the group's earlier report.
    ReportBucket {
        /// The erasure.
        id: ErasureId,
        /// The round in which the leader began the work.
        round: u32,
        /// The Raft group.
        group: GroupId,
        /// The result.
        report: BucketReport,
    },
    /// Begins the next round, because a copy may have come back. This also reopens a closed erasure.
    Restart {
        /// The erasure.
        id: ErasureId,
        /// The round that ends.
        round: u32,
    },
    /// Ends a stage, unless the erasure still waits for something.
    Advance {
        /// The erasure.
        id: ErasureId,
        /// The current round.
        round: u32,
        /// The stage that ends.
        from: ErasureStage,
        /// The proposer's clock, in milliseconds since the Unix epoch.
        now_ms: i64,
    },
    /// Drops the rules of the erasures that have been closed for [`busbar_proto::limits::ERASURE_RULE_MS`].
    Forget {
        /// The proposer's clock, in milliseconds since the Unix epoch.
        now_ms: i64,
    },
}

/// A part of an erasure. Pieces are merged by union and maximum, so a repeat is harmless.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ErasurePiece {
    /// The erased keys.
    pub keys: BTreeSet<KeyTag>,
    /// What each topic loses.
    pub targets: BTreeMap<TopicId, Target>,
    /// How far copies were looked for.
    pub searched: BTreeMap<TopicId, BTreeMap<PartitionId, Offset>>,
    /// The records before which their key's history lacks a record.
    pub broken_histories: BTreeMap<TopicId, BTreeSet<(PartitionId, Offset)>>,
    /// The tombstones that the request has written.
    pub tombstones: u64,
}

impl ErasurePiece {
    /// Splits the piece into at least one, of which each fits in a command. Submit them in order: a history must be
    /// marked before its record is hidden, and a search counts only once its finds are in.
    pub fn split(self) -> Vec<Self> {
        let Self { keys, targets, searched, broken_histories, tombstones } = self;
        let mut pieces = Pieces::default();

        for (topic, records) in broken_histories {
            for record in records {
                pieces.with_room(ITEM_BYTES_MAX).broken_histories.entry(topic).or_default().insert(record);
            }
        }
        for key in keys {
            pieces.with_room(KEY_BYTES).keys.insert(key);
        }
        for (topic, target) in targets {
            pieces.add_target(topic, target);
        }
        for (topic, ends) in searched {
            for (partition, end) in ends {
                pieces.with_room(ITEM_BYTES_MAX).searched.entry(topic).or_default().insert(partition, end);
            }
        }

        pieces.full.push(Self { tombstones, ..pieces.last });
        pieces.full
    }

    pub(super) fn has_only_histories(&self) -> bool {
        !self.broken_histories.is_empty() && self.keys.is_empty() && self.targets.is_empty() && self.searched.is_empty()
    }
}

/// The pieces that a split has filled so far.
#[derive(Default)]
struct Pieces {
    full: Vec<ErasurePiece>,
    last: ErasurePiece,
    last_bytes: usize,
}

impl Pieces {
    /// The piece for an item of this size.
    fn with_room(&mut self, bytes: usize) -> &mut ErasurePiece {
        if self.last_bytes + bytes > PIECE_BYTES_MAX {
            self.full.push(std::mem::take(&mut self.last));
            self.last_bytes = 0;
        }
        self.last_bytes += bytes;
        &mut self.last
    }

    fn add_target(&mut self, topic: TopicId, target: Target) {
        self.with_room(ITEM_BYTES_MAX).targets.entry(topic).or_default();
        for (partition, PartitionRule { offsets, keys_below, superseded, successors }) in target {
            // The older values go first, or a reader would take one of them for the key's latest.
            for (tag, below) in superseded {
                self.rule(topic, partition).superseded.insert(tag, below);
            }
            self.rule(topic, partition).keys_below = keys_below;
            for range in offsets {
                self.rule(topic, partition).offsets.push(range);
            }
            // These go last, because the catalog drops a rule that removes nothing.
            for successor in successors {
                self.rule(topic, partition).successors.insert(successor);
            }
        }
    }

    /// A partition's rule, with room for one more item.
    fn rule(&mut self, topic: TopicId, partition: PartitionId) -> &mut PartitionRule {
        self.with_room(ITEM_BYTES_MAX).targets.entry(topic).or_default().entry(partition).or_default()
    }
}

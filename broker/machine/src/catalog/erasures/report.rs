//! What nodes and buckets report of an erasure. The serde names are stored data.
//!
//! Invariant: a report names places, and never quotes a record.

use std::collections::BTreeMap;

use busbar_proto::{Offset, PartitionId, TopicId};
use serde::{Deserialize, Serialize};

/// The remainders that are kept of one report.
pub const REMAINDERS_MAX: usize = 16;
/// The bytes that are kept of a remainder's detail.
pub const REMAINDER_DETAIL_BYTES_MAX: usize = 200;

/// One node's work in one stage.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NodeReport {
    /// The topics of which the node has replicas.
    pub scans: BTreeMap<TopicId, Scan>,
    /// What the node could not clean.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub remains: Vec<Remainder>,
}

impl NodeReport {
    /// The records of all scans.
    pub(super) fn records(&self) -> u64 {
        self.scans.values().fold(0, |sum, scan| sum.saturating_add(scan.records))
    }
}

/// The scan of one Raft group's objects.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BucketReport {
    /// The group's topic.
    pub topic: TopicId,
    /// The scan.
    pub scan: Scan,
    /// What the leader could not clean.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub remains: Vec<Remainder>,
}

/// One pass over the stored records of a topic.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Scan {
    /// When the pass ended, in milliseconds since the Unix epoch.
    pub at_ms: i64,
    /// The partitions that were read.
    pub partitions: u32,
    /// The bytes that were read.
    pub bytes: u64,
    /// The records that were removed or, in a verification, that still match.
    pub records: u64,
}

impl Scan {
    /// Counts the pass over further partitions.
    pub(super) fn include(&mut self, other: Self) {
        self.at_ms = self.at_ms.max(other.at_ms);
        self.partitions = self.partitions.saturating_add(other.partitions);
        self.bytes = self.bytes.saturating_add(other.bytes);
        self.records = self.records.saturating_add(other.records);
    }
}

/// A place that may still hold an erased record. It keeps the erasure open.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Remainder {
    /// Why a copy may remain.
    pub kind: RemainderKind,
    /// The topic, if it is known.
    pub topic: Option<TopicId>,
    /// The partition, if it is known.
    pub partition: Option<PartitionId>,
    /// The half-open range of offsets, if it is known.
    pub offsets: Option<(Offset, Offset)>,
    /// A path or a cause, for the operator.
    pub detail: String,
}

/// Why a copy may remain.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RemainderKind {
    /// A batch can't be thinned.
    Batch,
    /// An entry or an object can't be read.
    Damage,
    /// A node has archived a conflicting log.
    Conflict,
    /// A node has saved the torn tail of its journal.
    TornTail,
    /// The bucket has the objects of another history.
    Diverged,
    /// The topic was restored from objects that this cluster does not write.
    RestoreSource,
    /// A step has failed, and is repeated.
    Failure,
}

/// Cuts the remainders of a report to their limits.
pub(super) fn shorten(remains: &mut Vec<Remainder>) {
    remains.truncate(REMAINDERS_MAX);
    for Remainder { detail, .. } in remains {
        detail.truncate(detail.floor_char_boundary(REMAINDER_DETAIL_BYTES_MAX));
    }
}

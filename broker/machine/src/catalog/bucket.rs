//! Whether the cluster may change its directory in the bucket, and what its catalog's leaders have written there.
//!
//! ```text
//!   its own ── a node meets another history ──▶ stopped ── the operator takes over ──▶ its own
//! ```

use busbar_proto::TopicId;
use serde::{Deserialize, Serialize};

use crate::remote::{Announcement, Lineage};

/// The most that is kept of an object's name.
pub(super) const EVIDENCE_BYTES_MAX: usize = 1024;

/// A change that concerns the bucket. It needs feature level 9, and its serde names are stored data.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum BucketCommand {
    /// The catalog's leader is about to store a heartbeat.
    AnnounceHeartbeat(Announcement),
    /// The catalog's leader is about to store a backup of the catalog.
    AnnounceBackup(Announcement),
    /// A node has met another history.
    Stop {
        /// An object that the other history has written.
        evidence: String,
        /// The take-overs that the node knew of when it looked. A later one has covered what it found.
        take_overs: u64,
    },
    /// The operator lets this history continue, and has the other one set aside.
    TakeOver {
        /// The take-overs before this one, which makes a retry harmless.
        take_overs: u64,
    },
    /// Starts the time for which the topics that were just deleted can be restored.
    DateDeletions {
        /// The proposer's clock, in milliseconds since the Unix epoch.
        now_ms: i64,
    },
    /// This topic's records were all uploaded before its deletion.
    NoteUploaded(TopicId),
}

/// The cluster's standing in its bucket.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BucketState {
    /// The catalog's heartbeats.
    pub heartbeats: Lineage,
    /// The catalog's backups.
    pub backups: Lineage,
    /// An object of another history. While there is one, no node writes or deletes.
    pub other_history: Option<String>,
    /// How often the operator has taken over. Each directory's writer carries that out, and counts it in its lineage.
    pub take_overs: u64,
}

impl BucketState {
    pub(super) fn is_unused(&self) -> bool {
        *self == Self::default()
    }
}

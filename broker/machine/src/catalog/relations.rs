//! What a topic depends on: the topics that it [owns](super::Ownership), and its *ancestors*, the topics that it was
//! restored from.
//!
//! ```text
//!   ancestor   0 ─────────── 80 ── 95      offsets 80 to 94 never reached the bucket
//!   restored   0 ─────────── 80 ─────▶     the same offsets get other records
//! ```
//! A restored topic can't keep the ancestor's id, because an id and an offset would then name two records. So the
//! catalog records the ancestor's id together with the ends below which both topics have the same records.
//!
//! Invariant: a topic's relations last while the topic exists or can be restored.

use std::collections::BTreeMap;

use busbar_proto::{Offset, PartitionId, TopicId, TopicName};
use serde::{Deserialize, Serialize};

use super::{CompanionUpload, Linking};

/// The number of successive restores that a topic remembers.
pub const ANCESTORS_MAX: usize = 16;

/// Records a relation. Needs feature level 12, and the serde names are stored data.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum RelationCommand {
    /// Links a chosen topic to its owners. Needs feature level 15.
    Link(Linking),
    /// Takes the place of [`Self::Link`] below feature level 15. Changes nothing unless both topics exist.
    AddCompanion {
        /// The topic that needs the companion.
        topic: TopicId,
        /// The companion's name.
        companion: TopicName,
        /// Who turns on the companion's remote storage.
        upload: CompanionUpload,
    },
    /// Gives a topic that is being restored an ancestor of the restore's source.
    AddAncestor {
        /// The new topic.
        topic: TopicId,
        /// From 1. Generation 0 is the source itself, which the catalog records when the restore ends.
        generation: usize,
        /// The ends of a large topic take several commands.
        ancestor: Ancestor,
    },
    /// Keeps an empty leftover of a deleted topic in place when that topic's name is reused. Needs feature level 14.
    KeepLeftover {
        /// The leftover.
        topic: TopicId,
    },
}

/// A topic that another topic was restored from, directly or through further restores.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Ancestor {
    /// The ancestor's id.
    pub id: TopicId,
    /// The offsets below which both topics have the same records. A partition that is not listed shares no record.
    pub ends: BTreeMap<PartitionId, Offset>,
}

/// The ancestors of each restored topic, by generation.
pub(super) type Lineages = BTreeMap<TopicId, BTreeMap<usize, Ancestor>>;

//! The offsets that groups had in a deleted topic when the shard dropped them, which an undelete brings back.
//!
//! A shard takes commits until it learns of the deletion, so only a later backup can have them all. They are in memory
//! only: no checkpoint has them, and no command reads them.
//!
//! Invariant: the offsets of all topics that were dropped by a view newer than `complete_after` are here.

use std::collections::{BTreeMap, VecDeque};

use busbar_proto::TopicId;

use super::{SavedGroup, SavedGroups};

/// A deletion has its backup made within seconds, so only the newest topics are needed.
const TOPICS_MAX: usize = 256;
/// The offsets of all topics together. The last view may bring more.
const OFFSETS_MAX: usize = 100_000;

/// The final offsets of the topics that a shard has dropped last.
#[derive(Clone, Debug, Default)]
pub struct FinalOffsets {
    complete_after: u64,
    /// Oldest first.
    dropped: VecDeque<Dropped>,
}

#[derive(Clone, Debug)]
struct Dropped {
    topic: TopicId,
    /// The catalog version of the view that has dropped the topic.
    version: u64,
    groups: SavedGroups,
}

/// They are no part of the replicated state, so two shards are equal whatever they remember.
impl PartialEq for FinalOffsets {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for FinalOffsets {}

impl FinalOffsets {
    /// For a shard that is read from a checkpoint with this catalog version.
    pub(super) fn after(catalog_version: u64) -> Self {
        Self { complete_after: catalog_version, dropped: VecDeque::new() }
    }

    pub(super) fn add(&mut self, topic: TopicId, version: u64, groups: SavedGroups) {
        if groups.0.is_empty() {
            return;
        }
        self.dropped.push_back(Dropped { topic, version, groups });

        // The topics of one view go together, because a backup that has one of them must have all later deleted ones.
        while let Some(oldest) = self.dropped.front().map(|dropped| dropped.version)
            && oldest < version
            && self.is_over_limit()
        {
            self.complete_after = self.complete_after.max(oldest);
            self.dropped.retain(|dropped| dropped.version > oldest);
        }
    }

    /// Forgets a topic that is undeleted, so that its old offsets replace no newer ones in a backup.
    pub(super) fn remove(&mut self, topic: TopicId) {
        self.dropped.retain(|dropped| dropped.topic != topic);
    }

    fn is_over_limit(&self) -> bool {
        let groups = self.dropped.iter().flat_map(|dropped| &dropped.groups.0);
        self.dropped.len() > TOPICS_MAX || groups.map(|group| group.offsets.len()).sum::<usize>() > OFFSETS_MAX
    }

    /// Whether nothing is forgotten of a topic that the catalog lacks from this version on.
    pub fn covers(&self, deletion_version: u64) -> bool {
        deletion_version > self.complete_after
    }

    /// The dropped topics that had offsets.
    pub fn topics(&self) -> impl Iterator<Item = TopicId> {
        self.dropped.iter().map(|dropped| dropped.topic)
    }

    /// `saved`, with the final offsets of the topics that `keeps` selects.
    pub fn add_to(&self, saved: SavedGroups, keeps: impl Fn(TopicId) -> bool) -> SavedGroups {
        let mut by_name: BTreeMap<_, SavedGroup> =
            saved.0.into_iter().map(|group| (group.name.clone(), group)).collect();
        for group in self.dropped.iter().filter(|dropped| keeps(dropped.topic)).flat_map(|dropped| &dropped.groups.0) {
            let merged = by_name.entry(group.name.clone()).or_insert_with(|| group.clone());
            merged.last_claim = merged.last_claim.max(group.last_claim);
            merged.offsets.extend(group.offsets.clone());
        }
        SavedGroups(by_name.into_values().collect())
    }
}

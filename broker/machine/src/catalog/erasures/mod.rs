//! Erasures on demand, from feature level 15. The catalog is their only record: no partition's log has one.
//!
//! ```text
//!  Add ─▶ Removing ─ every node has reported ─▶ Verifying ─ every node and bucket has reported ─▶ Closed
//!            ▲──────────── Restart, or an Add that widens the rule: the next round ◀──────────────┘
//! ```
//! Invariants:
//! - The second scan begins only when no node has a copy that a repair or a move could spread.
//! - Every node reports, because one that is down may hold a former replica.
//! - A closed erasure keeps its rule for a time, so that a node with a restored disk can reopen it.

mod command;
mod erasure;
mod report;
mod table;

use std::collections::{BTreeMap, BTreeSet};

use busbar_proto::{GroupId, NodeId, Offset, PartitionId, Reason, Refusal, TopicId};

pub use self::{
    command::{ErasureCommand, ErasurePiece},
    erasure::{Erasure, ErasureId, ErasureStage, Target},
    report::{BucketReport, NodeReport, REMAINDER_DETAIL_BYTES_MAX, REMAINDERS_MAX, Remainder, RemainderKind, Scan},
    table::Erasures,
};
use super::{Applied, Catalog, Outcome, TopicKind, refusal};

/// What keeps an erasure in its stage.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ErasureWait {
    /// The node has not reported, or its report has a remainder or a match.
    Node(NodeId),
    /// The same for the objects of a Raft group.
    Bucket(GroupId),
    /// The group's replicas are moving.
    Move(GroupId),
    /// The topic was purged, and the bucket still has its objects.
    Restorable(TopicId),
}

impl Catalog {
    /// The erasures.
    pub fn erasures(&self) -> &Erasures {
        &self.erasures
    }

    /// What keeps an erasure in its stage. Nothing, if it is closed.
    pub fn erasure_waits(&self, erasure: &Erasure) -> Vec<ErasureWait> {
        if !erasure.is_open() {
            return Vec::new();
        }

        let is_last = erasure.is_in_last_stage();
        let nodes = self.nodes.ids().filter(|node| !erasure.is_node_done(*node));
        let mut waits: Vec<ErasureWait> = nodes.map(ErasureWait::Node).collect();
        for (&id, target) in &erasure.targets {
            let Some(topic) = self.topics.stored_by_id(id) else {
                if is_last && !target.is_empty() && self.deleted_topics.version_of(id).is_some() {
                    waits.push(ErasureWait::Restorable(id));
                }
                continue;
            };

            let has_objects = topic.config.remote.is_enabled || topic.config.remote.was_uploaded;
            let groups: BTreeSet<GroupId> = target.keys().filter_map(|it| topic.group_of(*it).ok()).collect();
            for group in groups {
                if self.placement.set(group).is_some_and(|set| set.moving_to.is_some()) {
                    waits.push(ErasureWait::Move(group));
                }
                if is_last && has_objects && !erasure.is_bucket_done(group) {
                    waits.push(ErasureWait::Bucket(group));
                }
            }
        }
        waits
    }

    pub(super) fn apply_erasure(&mut self, command: ErasureCommand) -> Result<Applied, Refusal> {
        let is_changed = match command {
            ErasureCommand::Add { salt, topic, is_quiet, now_ms, piece } => {
                let requested = Erasure::new(self.erasures.next_id(), topic, salt, is_quiet, now_ms);
                self.add_piece(requested, piece)?
            }
            ErasureCommand::Report { id, round, stage, node, report } => {
                let is_known = self.nodes.get(node).is_some();
                let erasure = self.erasures.in_round(id, round).filter(|erasure| is_known && erasure.stage == stage);
                erasure.is_some_and(|erasure| erasure.note_node(node, report))
            }
            ErasureCommand::ReportBucket { id, round, group, report } => {
                let is_known = self.placement.set(group).is_some_and(|set| set.topic == report.topic);
                let erasure = self.erasures.in_round(id, round).filter(|_| is_known);
                erasure.is_some_and(|erasure| erasure.note_bucket(group, report))
            }
            ErasureCommand::Restart { id, round } => {
                let erasure = self.erasures.get(id).filter(|erasure| erasure.round == round && erasure.has_rule());
                self.change_erasure(erasure.cloned(), Erasure::begin_round)
            }
            ErasureCommand::Advance { id, round, from, now_ms } => {
                let current = self.erasures.get(id).filter(|it| it.round == round && it.stage == from && it.is_open());
                let ready = current.filter(|erasure| self.erasure_waits(erasure).is_empty());
                self.change_erasure(ready.cloned(), |erasure| erasure.end_stage(now_ms))
            }
            ErasureCommand::Forget { now_ms } => self.erasures.forget_expired(now_ms),
        };
        Ok(Applied::changed_if(is_changed, Outcome::Recorded))
    }

    /// Returns whether there is an erasure to change.
    fn change_erasure(&mut self, erasure: Option<Erasure>, change: impl FnOnce(&mut Erasure)) -> bool {
        let Some(mut erasure) = erasure else { return false };
        change(&mut erasure);
        self.erasures.store(erasure);
        true
    }

    /// Adds the piece to the erasure with the salt of `requested`, or else to `requested`. Returns whether anything has
    /// changed.
    fn add_piece(&mut self, requested: Erasure, piece: ErasurePiece) -> Result<bool, Refusal> {
        self.check_targets(&requested, &piece.targets)?;
        if piece.has_only_histories() {
            return Ok(self.break_histories(piece.broken_histories));
        }

        let ErasurePiece { keys, targets, searched, broken_histories, tombstones } = piece;
        let known = self.erasures.by_salt(requested.salt);
        let mut erasure = known.cloned().unwrap_or(requested);
        erasure.widen(keys, targets);
        let is_wider = known.is_none_or(|known| known.keys != erasure.keys || known.targets != erasure.targets);
        if is_wider {
            self.erasures.check(&erasure)?;
            erasure.begin_round();
        }
        erasure.tombstones = erasure.tombstones.max(tombstones);
        if erasure.is_open() {
            erasure.note_searched(searched);
        }

        let is_changed = known != Some(&erasure);
        if is_wider {
            let loses_more = |topic: &TopicId| {
                known.is_none_or(|it| it.keys != erasure.keys || it.targets.get(topic) != erasure.targets.get(topic))
            };
            let widened: Vec<TopicId> = erasure.targets.keys().copied().filter(loses_more).collect();
            for &topic in erasure.targets.keys() {
                self.allow_gaps(topic);
                if widened.contains(&topic) && self.topics.stored_by_id(topic).is_some() {
                    self.erasures.raise_count(topic);
                }
            }
            self.erasures.store(erasure);
        } else if let Some(stored) = self.erasures.in_round(erasure.id, erasure.round) {
            *stored = erasure;
        }

        let has_new_histories = self.break_histories(broken_histories);
        Ok(is_changed || has_new_histories)
    }

    /// A topic that is gone passes, because the bucket may still have its records.
    fn check_targets(&self, requested: &Erasure, targets: &BTreeMap<TopicId, Target>) -> Result<(), Refusal> {
        let named = targets.keys().chain([&requested.topic]);
        for topic in named.filter_map(|id| self.topics.stored_by_id(*id)) {
            if topic.kind != TopicKind::Records {
                let message = format!("topic '{}' is internal: it has no records to erase", topic.name);
                return Err(refusal(Reason::InvalidName, message));
            }
            if let Some((&last, _)) = targets.get(&topic.id).and_then(BTreeMap::last_key_value) {
                topic.group_of(last)?;
            }
        }

        // All targets of an erasure lose the same keys. Only a restore continues one in another topic.
        let Some(known) = self.erasures.by_salt(requested.salt) else { return Ok(()) };
        let is_same_request = known.topic == requested.topic || known.targets.contains_key(&requested.topic);
        let remote = self.topics.stored_by_id(requested.topic).map(|topic| topic.config.remote);
        let is_restore = remote.is_none_or(|remote| remote.is_restoring || remote.was_restored());
        if known.is_quiet == requested.is_quiet && (is_same_request || is_restore) {
            return Ok(());
        }
        Err(refusal(Reason::InvalidArgument, "the request's id belongs to another erasure: choose a random one"))
    }

    /// Tells readers to expect gaps in a topic, also after a restore from the bucket.
    fn allow_gaps(&mut self, id: TopicId) {
        self.topics.allow_gaps(id);
        if let Some(deleted) = self.deleted_topics.restorable.get_mut(&id) {
            deleted.description.config.was_compacted = true;
        }
    }

    /// Beyond the limit, all histories of a topic count as truncated. Returns whether anything has changed.
    fn break_histories(&mut self, broken: BTreeMap<TopicId, BTreeSet<(PartitionId, Offset)>>) -> bool {
        let mut is_changed = false;
        for (id, records) in broken {
            if self.topics.stored_by_id(id).is_none() || !self.erasures.note_histories(id, records) {
                continue;
            }
            is_changed = true;

            if self.erasures.has_too_many_histories(id)
                && let Some(properties) = self.topics.truncate_histories(id)
            {
                self.erasures.forget_histories(id);
                self.deleted_topics.restorable.entry(id).and_modify(|it| it.description.properties = properties);
            }
        }
        is_changed
    }
}

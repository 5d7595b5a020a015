//! One erasure: its rule, and the reports of its current round. Once it is closed, it is the receipt.
//!
//! Invariant: a change of the rule begins a round, so every report is about the whole rule.

use std::{
    collections::{BTreeMap, BTreeSet, btree_map::Entry},
    sync::Arc,
};

use busbar_proto::{GroupId, NodeId, Offset, PartitionId, TopicId, limits};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::{BucketReport, NodeReport, report::shorten};
use crate::partition::erasure::{KeyTag, PartitionRule, Rule, Salt};

/// The ranges that a closed quiet erasure keeps.
const QUIET_RANGES_KEPT: usize = 1_024;

/// Counts the erasures from 1. An id is never reused.
pub type ErasureId = u64;

/// What one topic loses. A partition that loses nothing has no rule.
pub type Target = BTreeMap<PartitionId, PartitionRule>;

/// How far an erasure is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ErasureStage {
    /// The nodes remove the records.
    Removing,
    /// The nodes and the buckets' writers scan for what is left.
    Verifying,
    /// No copy was found.
    Closed,
}

/// An erasure. The serde names are stored data.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Erasure {
    /// The erasure's id.
    pub id: ErasureId,
    /// The topic that the request has named.
    pub topic: TopicId,
    /// The salt of the tags, which also identifies the request.
    pub salt: Salt,
    /// Whether the cluster has started it by itself. Such an erasure has no second scan and no receipt.
    pub is_quiet: bool,
    /// When it was requested, in milliseconds since the Unix epoch.
    pub requested_ms: i64,
    /// When it was closed. Invariant: set exactly in [`ErasureStage::Closed`].
    pub closed_ms: Option<i64>,
    /// The erased keys; empty once the rule is forgotten.
    #[serde(serialize_with = "serialize_keys", deserialize_with = "deserialize_keys")]
    pub keys: Arc<BTreeSet<KeyTag>>,
    /// What each topic loses; empty once the rule is forgotten.
    pub targets: BTreeMap<TopicId, Target>,
    /// How far copies were looked for; empty once the erasure is closed.
    pub searched: BTreeMap<TopicId, BTreeMap<PartitionId, Offset>>,
    /// The tombstones that the request has written.
    pub tombstones: u64,
    /// The current round, from 1.
    pub round: u32,
    /// The stage of this round.
    pub stage: ErasureStage,
    /// The reports of this round's removal; empty once the erasure is closed.
    pub removed: BTreeMap<NodeId, NodeReport>,
    /// The reports of this round's second scan. A closed erasure keeps those with a scan.
    pub verified: BTreeMap<NodeId, NodeReport>,
    /// The reports of this round's scans of the bucket. A closed erasure has their sum for each topic.
    pub buckets: BTreeMap<GroupId, BucketReport>,
    /// The most records that one node has removed, summed over the removals that have ended.
    pub records: u64,
}

impl Erasure {
    /// What a partition loses, if anything.
    pub fn rule(&self, topic: TopicId, partition: PartitionId) -> Option<Rule> {
        let partition = self.targets.get(&topic)?.get(&partition)?.clone();
        Some(Rule { salt: self.salt, keys: self.keys.clone(), partition })
    }

    /// Whether readers must hide the records.
    pub fn is_open(&self) -> bool {
        self.stage != ErasureStage::Closed
    }

    /// Whether [`Forget`](super::ErasureCommand::Forget) would drop the rule.
    pub fn is_expired(&self, now_ms: i64) -> bool {
        let is_old = |closed_ms: i64| now_ms.saturating_sub(closed_ms) >= limits::ERASURE_RULE_MS;
        self.closed_ms.is_some_and(is_old) && (self.is_quiet || self.has_rule())
    }

    pub(super) fn new(id: ErasureId, topic: TopicId, salt: Salt, is_quiet: bool, now_ms: i64) -> Self {
        Self {
            id,
            topic,
            salt,
            is_quiet,
            requested_ms: now_ms,
            closed_ms: None,
            keys: Arc::default(),
            targets: BTreeMap::new(),
            searched: BTreeMap::new(),
            tombstones: 0,
            round: 0,
            stage: ErasureStage::Removing,
            removed: BTreeMap::new(),
            verified: BTreeMap::new(),
            buckets: BTreeMap::new(),
            records: 0,
        }
    }

    pub(super) fn has_rule(&self) -> bool {
        !self.keys.is_empty() || !self.targets.is_empty()
    }

    /// Whether the erasure closes when this stage ends.
    pub(super) fn is_in_last_stage(&self) -> bool {
        self.stage == if self.is_quiet { ErasureStage::Removing } else { ErasureStage::Verifying }
    }

    /// The tags, ranges and partition rules, which count against the table's limit.
    pub(super) fn items(&self) -> usize {
        let items = |rule: &PartitionRule| 1 + rule.offsets.len() + rule.superseded.len() + rule.successors.len();
        self.keys.len() + self.rules().map(items).sum::<usize>()
    }

    pub(super) fn ranges(&self) -> usize {
        self.rules().map(|rule| rule.offsets.len()).sum()
    }

    pub(super) fn is_valid(&self) -> bool {
        self.is_open() == self.closed_ms.is_none() && self.rules().all(PartitionRule::is_valid)
    }

    /// Widens the rule. The caller begins a round if that has changed.
    pub(super) fn widen(&mut self, keys: BTreeSet<KeyTag>, targets: BTreeMap<TopicId, Target>) {
        if !keys.is_subset(&self.keys) {
            Arc::make_mut(&mut self.keys).extend(keys);
        }
        for (topic, added) in targets {
            let target = self.targets.entry(topic).or_default();
            for (partition, rule) in added {
                target.entry(partition).or_default().merge(rule);
            }
            target.retain(|_, rule| rule.end() > Offset::ZERO);
        }
    }

    pub(super) fn note_searched(&mut self, searched: BTreeMap<TopicId, BTreeMap<PartitionId, Offset>>) {
        for (topic, ends) in searched {
            for (partition, end) in ends {
                let known = self.searched.entry(topic).or_default().entry(partition).or_default();
                *known = end.max(*known);
            }
        }
    }

    pub(super) fn begin_round(&mut self) {
        self.count_removed();
        self.round = self.round.wrapping_add(1);
        self.stage = ErasureStage::Removing;
        self.closed_ms = None;
        self.removed.clear();
        self.verified.clear();
        self.buckets.clear();
    }

    /// Stores a node's report of the current stage. Returns whether anything has changed.
    pub(super) fn note_node(&mut self, node: NodeId, mut report: NodeReport) -> bool {
        shorten(&mut report.remains);
        report.scans.retain(|topic, _| self.targets.contains_key(topic));
        let reports = match self.stage {
            ErasureStage::Removing => &mut self.removed,
            ErasureStage::Verifying => &mut self.verified,
            ErasureStage::Closed => return false,
        };
        reports.insert(node, report.clone()) != Some(report)
    }

    /// Stores a bucket's report, if those are due. Returns whether anything has changed.
    pub(super) fn note_bucket(&mut self, group: GroupId, mut report: BucketReport) -> bool {
        shorten(&mut report.remains);
        let is_due = self.is_in_last_stage() && self.targets.contains_key(&report.topic);
        is_due && self.buckets.insert(group, report.clone()) != Some(report)
    }

    /// Whether the node's report lets the current stage end.
    pub(super) fn is_node_done(&self, node: NodeId) -> bool {
        if self.stage == ErasureStage::Removing {
            return self.removed.get(&node).is_some_and(|report| report.remains.is_empty());
        }
        self.verified.get(&node).is_some_and(|report| report.remains.is_empty() && report.records() == 0)
    }

    /// Whether the report of the group's objects lets the last stage end.
    pub(super) fn is_bucket_done(&self, group: GroupId) -> bool {
        let is_clean = |report: &BucketReport| report.remains.is_empty() && (self.is_quiet || report.scan.records == 0);
        self.buckets.get(&group).is_some_and(is_clean)
    }

    pub(super) fn end_stage(&mut self, now_ms: i64) {
        self.count_removed();
        if !self.is_in_last_stage() {
            self.stage = ErasureStage::Verifying;
            return;
        }

        self.stage = ErasureStage::Closed;
        self.closed_ms = Some(now_ms);
        self.searched.clear();
        self.removed.clear();
        self.verified.retain(|_, report| !report.scans.is_empty());

        let mut sums = BTreeMap::<TopicId, (GroupId, BucketReport)>::new();
        for (group, report) in std::mem::take(&mut self.buckets) {
            match sums.entry(report.topic) {
                Entry::Occupied(mut sum) => sum.get_mut().1.scan.include(report.scan),
                Entry::Vacant(sum) => {
                    sum.insert((group, report));
                }
            }
        }
        if !self.is_quiet {
            self.buckets = sums.into_values().collect();
        }
    }

    /// Takes over the ranges of the topic's earlier quiet erasure. Each partition keeps its highest ones, which a
    /// restored disk is most likely to have.
    pub(super) fn absorb(&mut self, earlier: Self) {
        self.widen(BTreeSet::new(), earlier.targets);
        self.records = self.records.saturating_add(earlier.records);

        for _ in QUIET_RANGES_KEPT..self.ranges() {
            let rules = self.targets.values_mut().flat_map(BTreeMap::values_mut);
            if let Some(longest) = rules.max_by_key(|rule| rule.offsets.len()) {
                longest.offsets.remove(0);
            }
        }
        for target in self.targets.values_mut() {
            target.retain(|_, rule| rule.end() > Offset::ZERO);
        }
    }

    fn rules(&self) -> impl Iterator<Item = &PartitionRule> {
        self.targets.values().flat_map(BTreeMap::values)
    }

    /// Call this once, when a stage ends.
    fn count_removed(&mut self) {
        if self.stage == ErasureStage::Removing {
            let most = self.removed.values().map(NodeReport::records).max().unwrap_or(0);
            self.records = self.records.saturating_add(most);
        }
    }
}

fn serialize_keys<S: Serializer>(keys: &Arc<BTreeSet<KeyTag>>, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_seq(keys.iter())
}

fn deserialize_keys<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Arc<BTreeSet<KeyTag>>, D::Error> {
    BTreeSet::deserialize(deserializer).map(Arc::new)
}

//! A flush has the leaders upload at once, and waits until the bucket has what was acknowledged before the flush.
//!
//! | file | contents |
//! |---|---|
//! | `survey` | one round of requests to the nodes, and a node's response |
//! | `read_back` | checks the leaders' reports against the bucket |
//! | `closure` | keeps Raft groups closed to publishes |
//! | `deletion` | the flush of a topic that is being deleted |
//! | `stop` | the flush of a stopping node |
//!
//! Invariant: only a leader that a quorum confirms says where a log ends. A deposed leader lacks acknowledged records.

mod closure;
pub(crate) mod deletion;
mod read_back;
pub mod stop;
pub(crate) mod survey;

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use busbar_machine::{
    catalog::{Catalog, Topic},
    remote::ObjectId,
};
use busbar_peer::{FlushOrder, GroupUploads, WantedBackup};
use busbar_proto::{GroupId, NodeId, TopicId, backoff::Backoff};

pub use self::closure::Closure;
use self::survey::Survey;
use super::LocalNode;

const POLL_INTERVAL_MIN: Duration = Duration::from_millis(25);
const POLL_INTERVAL_MAX: Duration = Duration::from_millis(250);
const READ_BACK_INTERVAL: Duration = Duration::from_millis(500);
/// Enough for a few retries of a request that has failed.
const RETRY_TIME: Duration = Duration::from_secs(2);

/// When a flush gives up.
#[derive(Clone, Copy)]
pub(crate) struct Limits {
    pub(crate) total: Duration,
    /// The longest wait while every remaining Raft group has an obstacle, and none makes progress.
    pub(crate) blocked: Duration,
}

impl Limits {
    /// For a flush that holds publishes up: an obstacle may last for an election and a few retries.
    fn while_closed(node: &LocalNode, total: Duration) -> Self {
        Self { total, blocked: node.config.raft.election_max_ms.duration() + RETRY_TIME }
    }
}

/// What the bucket lacks of one Raft group.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Gap {
    /// The offsets that are not uploaded; `None` for a backup, and without a leader.
    pub(crate) offsets: Option<u64>,
    /// `None` if the upload only needs more time.
    obstacle: Option<String>,
}

impl Gap {
    fn blocked_by(obstacle: String) -> Self {
        Self { offsets: None, obstacle: Some(obstacle) }
    }

    pub(crate) fn cause(&self) -> &str {
        self.obstacle.as_deref().unwrap_or("the upload has not finished in time")
    }
}

/// One flush, on the node that waits for the result.
pub(crate) struct Flush<'a> {
    node: &'a LocalNode,
    /// `None` for all topics, the groups' offsets and the catalog.
    topic: Option<TopicId>,
    closure: Option<&'a Closure>,
    /// For each Raft group, the leader's report that the bucket must catch up with.
    goals: BTreeMap<GroupId, GroupUploads>,
    /// The manifests in the leaders' last reports, until the manifests are read back.
    manifests: BTreeMap<GroupId, ObjectId>,
    /// The nodes that have responded in the last round.
    witnesses: Vec<NodeId>,
    /// Empty once the bucket is current.
    pub(crate) gaps: BTreeMap<GroupId, Gap>,
    /// Whether a partition has stored records during the flush.
    pub(crate) has_newer_records: bool,
}

impl<'a> Flush<'a> {
    /// Flushes all topics with remote storage, the groups' offsets and the catalog. Cancel safe.
    pub(crate) async fn everything(node: &'a LocalNode, closure: Option<&'a Closure>, limits: Limits) -> Self {
        let records = node.catalog.read(groups_with_remote_records);
        let mut flush = Self::new(node, None, closure);
        flush.require(&records);
        flush.require(&node.catalog.read(groups_with_backups));

        let passes = async {
            flush.wait(limits.blocked).await;
            if flush.gaps.is_empty() {
                // A restore uses a backup of offsets only with the records that were acknowledged before that backup.
                flush.require(&records);
                flush.finish(limits.blocked).await;
            }
        };
        let _ = tokio::time::timeout(limits.total, passes).await;
        flush
    }

    fn new(node: &'a LocalNode, topic: Option<TopicId>, closure: Option<&'a Closure>) -> Self {
        Self {
            node,
            topic,
            closure,
            goals: BTreeMap::new(),
            manifests: BTreeMap::new(),
            witnesses: Vec::new(),
            gaps: BTreeMap::new(),
            has_newer_records: false,
        }
    }

    /// Makes the flush wait for all that these Raft groups have at their leaders' next reports.
    fn require(&mut self, groups: &[GroupId]) {
        for group in groups {
            self.goals.remove(group);
            self.gaps.insert(*group, Gap::default());
        }
    }

    /// Like [`Self::wait`], but a Raft group also has a gap until its manifest is read back. Cancel safe.
    ///
    /// A manifest is the object that lists a group's uploads. Leaders report from memory, so a reported manifest may be
    /// missing from the bucket. The leader is then told to check its objects, and the flush repeats both steps for up
    /// to `blocked_limit`.
    async fn finish(&mut self, blocked_limit: Duration) {
        let mut doubts = BTreeMap::<GroupId, String>::new();
        let mut reported_lost = BTreeSet::new();
        let mut deadline = None;
        loop {
            self.wait(blocked_limit).await;
            if !self.gaps.is_empty() {
                return;
            }

            let findings = self.read_manifests_back(doubts).await;
            doubts = findings.doubts;

            // A leader lists all objects of a doubted group, so each leader is told only once.
            let doubted_groups: Vec<_> = findings.lost.difference(&reported_lost).map(|group| group.get()).collect();
            reported_lost.extend(findings.lost);
            if !doubted_groups.is_empty() {
                Survey::take(self.node, self.topic, FlushOrder { doubted_groups, ..FlushOrder::default() }).await;
            }

            let now = self.node.clock.now();
            let give_up_at = *deadline.get_or_insert(now + blocked_limit);
            if self.gaps.is_empty() || now >= give_up_at {
                return;
            }
            tokio::time::sleep(READ_BACK_INTERVAL).await;
        }
    }

    /// Reads the manifests from the bucket, and leaves a gap for each that can't be relied on. A *doubt* is the
    /// reason for such a gap. The `earlier_doubts` serve as the reasons until the reads have finished.
    async fn read_manifests_back(&mut self, mut earlier_doubts: BTreeMap<GroupId, String>) -> read_back::Findings {
        // The gaps are set first, because a flush that times out during the reads must not look complete.
        let manifests = std::mem::take(&mut self.manifests);
        for group in manifests.keys() {
            self.gaps.insert(*group, Gap { offsets: Some(0), obstacle: earlier_doubts.remove(group) });
        }

        let findings = read_back::check(self.node, &manifests, &self.witnesses).await;
        self.gaps.retain(|group, _| findings.doubts.contains_key(group));
        for (group, gap) in &mut self.gaps {
            gap.obstacle = findings.doubts.get(group).cloned();
        }
        findings
    }

    /// Waits until no gap is left, or until all gaps have been blocked for `blocked_limit`. Cancel safe.
    async fn wait(&mut self, blocked_limit: Duration) {
        let mut backoff = Backoff::new(POLL_INTERVAL_MIN, POLL_INTERVAL_MAX);
        let mut progress_at = self.node.clock.now();
        loop {
            let offsets_before = self.missing_offsets();
            self.poll().await;

            let now = self.node.clock.now();
            if self.missing_offsets() < offsets_before || self.gaps.values().any(|gap| gap.obstacle.is_none()) {
                progress_at = now;
            }
            if self.gaps.is_empty() || now >= progress_at + blocked_limit {
                return;
            }

            tokio::time::sleep(backoff.next_delay()).await;
        }
    }

    fn missing_offsets(&self) -> u64 {
        self.gaps.values().filter_map(|gap| gap.offsets).sum()
    }

    /// Asks the leaders of the groups with gaps to upload now, and updates the gaps from the responses.
    async fn poll(&mut self) {
        let wanted_backup = |group: &GroupId| {
            let after_round = self.goals.get(group)?.backup_rounds_begun?;
            Some(WantedBackup { group: group.get(), after_round })
        };
        let order = FlushOrder {
            hurried_groups: self.gaps.keys().map(|group| group.get()).collect(),
            wanted_backups: self.gaps.keys().filter_map(wanted_backup).collect(),
            ..self.closure.map(Closure::order).unwrap_or_default()
        };
        let survey = Survey::take(self.node, self.topic, order).await;
        self.witnesses.clone_from(&survey.responders);

        for (group, goal) in &self.goals {
            self.has_newer_records |= survey.leader(self.node, *group).is_ok_and(|report| report.mark > goal.mark);
        }

        for group in std::mem::take(&mut self.gaps).into_keys() {
            let gap = match survey.leader(self.node, group) {
                Ok(report) => self.compare(group, report),
                Err(_) if self.is_deleted(group) => None,
                Err(obstacle) => Some(Gap::blocked_by(obstacle)),
            };
            self.gaps.extend(gap.map(|gap| (group, gap)));
        }
    }

    fn is_deleted(&self, group: GroupId) -> bool {
        group != GroupId::CATALOG && self.node.catalog.read(|catalog| catalog.placement().set(group).is_none())
    }

    /// What the bucket lacks of the group's goal by the leader's report; `None` if nothing. The first report sets the
    /// goal.
    fn compare(&mut self, group: GroupId, report: &GroupUploads) -> Option<Gap> {
        let is_closed = self.closure.is_some_and(|closure| closure.contains(group));
        let goal = self.goals.entry(group).or_insert_with(|| report.clone());
        let obstacle = if report.obstacle.is_empty() { None } else { Some(report.obstacle.clone()) };

        // The catalog and the consumer group shards upload no records, but backups in numbered rounds.
        if let Some(begun) = report.backup_rounds_begun {
            // Each process counts its own rounds, so a new or restarted leader needs a new goal.
            let has_count_restarted = goal.backup_rounds_begun.is_some_and(|at_goal| begun < at_goal);
            if report.term != goal.term || has_count_restarted {
                *goal = report.clone();
            }
            // Only a round that began after the goal was set is sure to have the state of that time.
            let is_stored = goal.backup_rounds_begun.is_none_or(|at_goal| report.backup_round_stored > at_goal);
            return (!is_stored).then_some(Gap { offsets: None, obstacle });
        }

        // A group has no manifest before its first upload.
        if let Ok(manifest) = report.manifest.parse() {
            self.manifests.insert(group, manifest);
        }

        // A closed log still grows by the publishes that were admitted before, and by the markers of transactions.
        if is_closed {
            *goal = report.clone();
        }
        let ends = goal.high_watermarks.iter().zip(&report.uploaded_ends);
        let offsets = ends.map(|(wanted, uploaded)| wanted.saturating_sub(*uploaded)).sum();
        // `has_publishes` means that an admitted publish still awaits its response, and so may add records. A manifest
        // is unfit if it is missing, lists lost objects or has deleted records, and during a restore or take-over.
        let is_draining = is_closed && report.has_publishes;
        let has_gap = offsets > 0 || is_draining || report.is_manifest_unfit;
        has_gap.then_some(Gap { offsets: Some(offsets), obstacle })
    }
}

fn groups_of<'a>(catalog: &'a Catalog, topics: impl IntoIterator<Item = &'a Topic>) -> Vec<GroupId> {
    topics.into_iter().flat_map(|topic| catalog.placement().sets_of(topic)).map(|set| set.group).collect()
}

fn groups_with_remote_records(catalog: &Catalog) -> Vec<GroupId> {
    let topics = catalog.topics();
    groups_of(catalog, topics.iter().filter(|topic| topics.should_be_remote(topic)))
}

/// The Raft groups whose state is uploaded as backups: the consumer group shards and the catalog.
fn groups_with_backups(catalog: &Catalog) -> Vec<GroupId> {
    let mut groups = groups_of(catalog, catalog.topics().groups_topic());
    groups.push(GroupId::CATALOG);
    groups
}

//! Which dead letters a replay takes, and who gets them: one group through its replay topic, or all groups of a topic.
//! A replay and its dry run decide that alike.
//!
//! Invariant: a group has offsets in its replay topic before a record is published there. So the record counts as lag,
//! and no member starts behind it.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use busbar_delivery::dead_letter::KAFKA_WORKERS_HEADER;
use busbar_proto::{
    Reason, Refusal, TopicId, TopicName,
    derived::ReplayTopic,
    limits::TOPICS_MAX,
    ops::{PrepareReplayRequest, PrepareReplayResponse},
};
use bytes::Bytes;

use super::{
    DeadLetterError, DeadLetterRecord, ReplayReport,
    originals::{Original, Originals},
    rights::Rights,
    target::Target,
};
use crate::{
    admin::{Admin, Permission},
    cluster::{Cluster, staleness::Staleness},
    error::ClientError,
    missing_topic,
};

/// How long running members get to find a new replay topic, before the report says that none receives it.
const DISCOVERY_TIME: Duration = Duration::from_secs(8);
const DISCOVERY_INTERVAL: Duration = Duration::from_millis(100);
/// A publisher of dead letters chooses the names in them, so the causes in a report are bounded.
const REFUSALS_MAX: usize = 100;

/// The groups that one replay or dry run concerns.
pub(super) struct Audience {
    cluster: Arc<Cluster>,
    is_dry_run: bool,
    rights: Rights,
    /// Set if the cluster enforces ACLs.
    originals: Option<Originals>,
    /// Whether each original topic exists.
    exists: BTreeMap<String, bool>,
    /// The coordinator's response for each replay topic.
    prepared: BTreeMap<String, Result<PrepareReplayResponse, Refusal>>,
    /// For each topic whose readers all get records: the groups that gave them all up.
    failed_in: BTreeMap<String, BTreeSet<String>>,
}

impl Audience {
    pub(super) async fn open(cluster: &Arc<Cluster>, is_dry_run: bool) -> Result<Self, ClientError> {
        let rights = Rights::fetch(cluster).await?;
        Ok(Self {
            cluster: cluster.clone(),
            is_dry_run,
            originals: rights.is_enforced.then(|| Originals::new(cluster.clone())),
            rights,
            exists: BTreeMap::new(),
            prepared: BTreeMap::new(),
            failed_in: BTreeMap::new(),
        })
    }

    /// The topic that a dead letter is published to, which is prepared if it is a replay topic. `None` if the dead
    /// letter is left out, which is counted in the report. One such dead letter must not block the others.
    pub(super) async fn admit(
        &mut self,
        target: &Target,
        letter: &DeadLetterRecord,
        report: &mut ReplayReport,
    ) -> Result<Option<String>, DeadLetterError> {
        let metadata = letter.metadata();
        if !metadata.is_replayable() {
            report.left_out += 1;
            return Ok(None);
        }
        if let Target::Topic(topic) = target {
            // The other targets take the right to publish to the original topic, which the brokers check.
            if !self.rights.may_decide_over(&metadata.topic).await? {
                report.denied += 1;
                return Ok(None);
            }
            return Ok(self.admit_to(Ok(topic.clone()), None, report).await?);
        }

        if metadata.is_topic_deleted {
            report.homeless += 1;
            return Ok(None);
        }

        let is_trusted = target.topic_for(metadata).is_ok_and(|topic| target.names(&topic));
        let original = if is_trusted { Original::Same } else { self.compare(letter).await? };
        if original == Original::Unverified {
            report.unverified += 1;
            return Ok(None);
        }
        if original == Original::TopicGone || !self.topic_exists(&metadata.topic).await? {
            report.homeless += 1;
            return Ok(None);
        }

        let admitted = self.admit_to(target.topic_for(metadata), letter.origin().id(), report).await?;
        let Some(topic) = admitted else { return Ok(None) };
        // The coordinator knows the kind of a queue's workers only while they run.
        let is_stopped = self.prepared.get(&topic).is_some_and(|it| it.as_ref().is_ok_and(|status| !status.is_running));
        if is_stopped && letter.header(KAFKA_WORKERS_HEADER).is_some() {
            let cause =
                format!("queue '{}' had only Kafka's share consumers, and no other worker runs", metadata.group);
            count_refusal(report, cause);
            return Ok(None);
        }
        Ok(Some(topic))
    }

    /// Whether all these dead letters are copies of records in `topic`. Always true if the cluster enforces no ACLs.
    pub(super) async fn are_from(
        &mut self,
        topic: &str,
        letters: &[DeadLetterRecord],
    ) -> Result<bool, DeadLetterError> {
        let Some(originals) = &mut self.originals else { return Ok(true) };
        for letter in letters {
            let is_from_topic = letter.metadata().topic == topic && !letter.metadata().is_topic_deleted;
            if !is_from_topic || originals.compare(letter).await? != Original::Same {
                return Ok(false);
            }
        }
        Ok(true)
    }

    async fn compare(&mut self, letter: &DeadLetterRecord) -> Result<Original, DeadLetterError> {
        let Some(originals) = &mut self.originals else { return Ok(Original::Same) };
        originals.compare(letter).await
    }

    /// A forged dead letter may name anything as its topic, so the names are checked and few are remembered.
    async fn topic_exists(&mut self, topic: &str) -> Result<bool, ClientError> {
        if let Some(exists) = self.exists.get(topic) {
            return Ok(*exists);
        }
        if topic.parse::<TopicName>().is_err() {
            return Ok(false);
        }

        let exists = Staleness::allow(missing_topic::exists(&self.cluster, topic)).await?;
        if exists || self.exists.len() < TOPICS_MAX {
            self.exists.insert(topic.to_owned(), exists);
        }
        Ok(exists)
    }

    /// Returns `topic` once it can take records. A refusal is counted in the report.
    async fn admit_to(
        &mut self,
        topic: Result<String, Refusal>,
        origin: Option<TopicId>,
        report: &mut ReplayReport,
    ) -> Result<Option<String>, ClientError> {
        let refusal = match topic {
            Ok(topic) => match self.prepare(&topic, origin).await? {
                None => return Ok(Some(topic)),
                Some(refusal) => refusal,
            },
            Err(refusal) => refusal,
        };
        if refusal.reason == Reason::UnknownTopic {
            report.homeless += 1;
            return Ok(None);
        }

        count_refusal(report, refusal.message);
        Ok(None)
    }

    /// Prepares `topic` once, if it is a replay topic. Returns why its group can't get records. `origin` is the id
    /// that the replay topic's origin must have.
    async fn prepare(&mut self, topic: &str, origin: Option<TopicId>) -> Result<Option<Refusal>, ClientError> {
        let Some(replays) = ReplayTopic::of(topic) else { return Ok(None) };
        if let Some(known) = self.prepared.get(topic) {
            return Ok(known.as_ref().err().cloned());
        }

        let result = match ask_coordinator(&self.cluster, replays, origin, self.is_dry_run).await {
            Err(ClientError::Refused(refusal)) if is_about_group(refusal.reason) => Err(refusal),
            response => Ok(response?),
        };
        let refusal = result.as_ref().err().cloned();
        if result.is_ok() || self.prepared.len() < TOPICS_MAX {
            self.prepared.insert(topic.to_owned(), result);
        }
        Ok(refusal)
    }

    /// The partitions that a prepared replay topic has at least.
    pub(super) fn partitions_of(&self, topic: &str) -> Option<u32> {
        self.prepared.get(topic)?.as_ref().ok().map(|response| response.partitions)
    }

    /// Notes that a record, which these `groups` have given up, is published to `topic`.
    pub(super) fn note(&mut self, topic: &str, groups: &BTreeSet<String>) {
        if ReplayTopic::of(topic).is_none() {
            let common = self.failed_in.entry(topic.to_owned()).or_insert_with(|| groups.clone());
            common.retain(|group| groups.contains(group));
        }
    }

    /// Completes the report with who else gets the records, and with who does not get them yet.
    ///
    /// # Errors
    /// [`DeadLetterError::Incomplete`].
    pub(super) async fn report(self, mut report: ReplayReport) -> Result<ReplayReport, DeadLetterError> {
        self.warn_of_other_groups(&mut report).await;
        self.warn_of_missing_members(&mut report).await;
        if !self.is_dry_run {
            report.warnings.iter().for_each(|warning| tracing::warn!("{warning}"));
            report.omissions("").iter().for_each(|omission| tracing::warn!("of the dead letters, {omission}"));
        }
        if report.is_complete() { Ok(report) } else { Err(DeadLetterError::Incomplete(Box::new(report))) }
    }

    async fn warn_of_other_groups(&self, report: &mut ReplayReport) {
        if self.failed_in.is_empty() {
            return;
        }

        let admin = Admin::new(self.cluster.clone());
        let listing = Staleness::allow(admin.list_groups()).await.ok();
        let sees_all_groups = self.rights.has(Permission::Monitor).await.unwrap_or(false);
        if !sees_all_groups || listing.as_ref().is_none_or(|listing| !listing.unanswered_shards.is_empty()) {
            let warning = "you may not see all groups, and every group of a topic gets the records published to it";
            report.warnings.push(warning.to_owned());
        }

        let groups = listing.unwrap_or_default().groups;
        for (topic, failed_groups) in &self.failed_in {
            let readers = groups.iter().filter(|summary| summary.topics.contains(topic));
            let others = readers.filter(|summary| !failed_groups.contains(&summary.group));
            let others: BTreeSet<String> = others.map(|summary| summary.group.clone()).collect();
            if others.is_empty() {
                continue;
            }

            let names = Vec::from_iter(others.iter().map(String::as_str)).join(", ");
            report.warnings.push(format!(
                "a replay to topic {topic} also reaches groups that did not give the records up: {names}; a replay to \
                 the failing group reaches no other"
            ));
            report.other_groups.extend(others);
        }
    }

    async fn warn_of_missing_members(&self, report: &mut ReplayReport) {
        let deadline = self.cluster.env.now() + DISCOVERY_TIME;
        for topic in report.to.keys() {
            let Some(replays) = ReplayTopic::of(topic) else { continue };
            let Some(Ok(first)) = self.prepared.get(topic) else { continue };

            // A dry run has created no topic that members could find.
            let is_undecided = |status: &PrepareReplayResponse| status.is_running && !status.is_receiving;
            let mut status = first.clone();
            while !self.is_dry_run && is_undecided(&status) && self.cluster.env.now() < deadline {
                crate::time::sleep(DISCOVERY_INTERVAL).await;
                let is_dry_run = true;
                status = ask_coordinator(&self.cluster, replays, None, is_dry_run).await.unwrap_or(status);
            }

            let cause = if !status.is_running {
                "has no running member"
            } else if !self.is_dry_run && is_undecided(&status) {
                "has members that have not asked for replays yet (HTTP workers ask at their next pull; members must not \
                 be denied the topic; those that never ask need `busbar dlq replay --all --republish`)"
            } else {
                continue;
            };
            let group = replays.group;
            report.warnings.push(format!("group {group} {cause}, so its records wait in {topic} and count as lag"));
            report.waiting_groups.insert(group.to_owned());
        }
    }
}

/// Whether a coordinator's refusal concerns only one group or topic, so that other dead letters can be replayed.
pub(super) fn is_about_group(reason: Reason) -> bool {
    matches!(reason, Reason::UnknownGroup | Reason::UnknownTopic | Reason::InvalidArgument | Reason::InvalidName)
}

fn count_refusal(report: &mut ReplayReport, cause: String) {
    let has_room = report.refused.len() < REFUSALS_MAX || report.refused.contains_key(&cause);
    let cause = if has_room { cause } else { "other groups refuse them too".to_owned() };
    *report.refused.entry(cause).or_default() += 1;
}

/// Only the group's coordinator serves the call. The other nodes refuse it, so that the next one is tried.
async fn ask_coordinator(
    cluster: &Cluster,
    replays: ReplayTopic<'_>,
    origin: Option<TopicId>,
    is_dry_run: bool,
) -> Result<PrepareReplayResponse, ClientError> {
    let mut request = PrepareReplayRequest::default();
    request.group = replays.group.to_owned();
    request.topic = replays.origin.to_owned();
    request.topic_id = origin.map(|id| Bytes::copy_from_slice(id.as_bytes())).unwrap_or_default();
    request.dry_run = is_dry_run;

    cluster.ask("prepare the replay", &request).await
}

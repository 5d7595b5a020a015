//! Who gets the records of a replay: one group through its replay topic, or all groups of the original topic.
//!
//! Invariant: a group has offsets in its replay topic before a record is published there. So the record counts as lag,
//! and no member starts behind it.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use busbar_proto::{
    Reason, Refusal,
    derived::ReplayTopic,
    limits::TOPICS_MAX,
    ops::{PrepareReplayRequest, PrepareReplayResponse},
};

use super::{DeadLetterError, DeadLetterMetadata, ReplayReport, target::Target};
use crate::{
    admin::Admin,
    cluster::{Call, Cluster, Repeat, rpc::Rpc as _, staleness::Staleness},
    error::ClientError,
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
    /// The coordinator's response for each replay topic.
    prepared: BTreeMap<String, Result<PrepareReplayResponse, Refusal>>,
    /// For each topic that gets its own records back: the group that gave them all up, or `None` if several did.
    failed_in: BTreeMap<String, Option<String>>,
    first_refusal: Option<Refusal>,
}

impl Audience {
    pub(super) fn new(cluster: Arc<Cluster>, is_dry_run: bool) -> Self {
        Self { cluster, is_dry_run, prepared: BTreeMap::new(), failed_in: BTreeMap::new(), first_refusal: None }
    }

    /// The topic that a dead letter is published to, which is prepared if it is a replay topic. `None` if the group
    /// can't get the record, which is counted in the report. One such group must not block the others.
    pub(super) async fn admit(
        &mut self,
        target: &Target,
        letter: &DeadLetterMetadata,
        report: &mut ReplayReport,
    ) -> Result<Option<String>, ClientError> {
        let refusal = match target.topic_for(letter) {
            Ok(topic) => match self.prepare(&topic).await? {
                None => return Ok(Some(topic)),
                Some(refusal) => refusal,
            },
            Err(refusal) => refusal,
        };
        if refusal.reason == Reason::UnknownTopic {
            report.homeless += 1;
            return Ok(None);
        }

        let has_room = report.refused.len() < REFUSALS_MAX || report.refused.contains_key(&refusal.message);
        let cause = if has_room { refusal.message.clone() } else { "other groups refuse them too".to_owned() };
        *report.refused.entry(cause).or_default() += 1;
        self.first_refusal.get_or_insert(refusal);
        Ok(None)
    }

    /// Prepares `topic` once, if it is a replay topic. Returns why its group can't get records.
    async fn prepare(&mut self, topic: &str) -> Result<Option<Refusal>, ClientError> {
        let Some(replays) = ReplayTopic::of(topic) else { return Ok(None) };
        if let Some(known) = self.prepared.get(topic) {
            return Ok(known.as_ref().err().cloned());
        }

        let is_about_group = |reason| {
            matches!(
                reason,
                Reason::UnknownGroup | Reason::UnknownTopic | Reason::InvalidArgument | Reason::InvalidName
            )
        };
        let result = match ask_coordinator(&self.cluster, replays, self.is_dry_run).await {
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

    /// Notes that a dead letter is published to `topic`.
    pub(super) fn note(&mut self, topic: &str, letter: &DeadLetterMetadata) {
        if topic == letter.topic {
            let only_group = self.failed_in.entry(topic.to_owned()).or_insert_with(|| Some(letter.group.clone()));
            only_group.take_if(|group| *group != letter.group);
        }
    }

    /// Completes the report with who else gets the records, and with who does not get them yet.
    ///
    /// # Errors
    /// Groups have refused the dead letters, and none was replayed.
    pub(super) async fn report(self, mut report: ReplayReport) -> Result<ReplayReport, DeadLetterError> {
        if report.to.is_empty()
            && let Some(refusal) = self.first_refusal
        {
            return Err(ClientError::Refused(refusal).into());
        }

        self.warn_of_other_groups(&mut report).await;
        self.warn_of_missing_members(&mut report).await;
        for (cause, letters) in &report.refused {
            report.warnings.push(format!("{cause}; dead letters that are not replayed for this reason: {letters}"));
        }
        if !self.is_dry_run {
            report.warnings.iter().for_each(|warning| tracing::warn!("{warning}"));
        }
        Ok(report)
    }

    async fn warn_of_other_groups(&self, report: &mut ReplayReport) {
        if self.failed_in.is_empty() {
            return;
        }

        let admin = Admin::new(self.cluster.clone());
        let listing = Staleness::allow(admin.list_groups()).await.ok();
        if listing.as_ref().is_none_or(|listing| !listing.unanswered_shards.is_empty()) {
            let warning = "not all groups could be listed: every group of a topic gets the records replayed to it";
            report.warnings.push(warning.to_owned());
        }

        let groups = listing.unwrap_or_default().groups;
        for (topic, only_group) in &self.failed_in {
            let readers = groups.iter().filter(|summary| summary.topics.contains(topic));
            let others = readers.filter(|summary| only_group.as_ref() != Some(&summary.group));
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
            let mut status = *first;
            while !self.is_dry_run && is_undecided(&status) && self.cluster.env.now() < deadline {
                crate::time::sleep(DISCOVERY_INTERVAL).await;
                let is_dry_run = true;
                status = ask_coordinator(&self.cluster, replays, is_dry_run).await.unwrap_or(status);
            }

            let cause = if !status.is_running {
                "has no running member"
            } else if !self.is_dry_run && is_undecided(&status) {
                "has members that have not asked for replays yet (HTTP workers ask at their next pull, and Kafka share \
                 consumers never do; others must not be denied the topic)"
            } else {
                continue;
            };
            let group = replays.group;
            report.warnings.push(format!("group {group} {cause}, so its records wait in {topic} and count as lag"));
            report.waiting_groups.insert(group.to_owned());
        }
    }
}

/// Only the group's coordinator serves the call. The other nodes refuse it, so that the next one is tried.
async fn ask_coordinator(
    cluster: &Cluster,
    replays: ReplayTopic<'_>,
    is_dry_run: bool,
) -> Result<PrepareReplayResponse, ClientError> {
    let mut request = PrepareReplayRequest::default();
    request.group = replays.group.to_owned();
    request.topic = replays.origin.to_owned();
    request.dry_run = is_dry_run;

    let call = Call { what: "prepare the replay", repeat: Repeat::Safe, timeout: cluster.request_timeout };
    cluster.call(call, |channel| request.send(channel)).await
}

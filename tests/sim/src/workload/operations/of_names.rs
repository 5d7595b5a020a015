//! The operator's actions that take a name from a topic: renames, deletions, undeletes and purges.
//!
//! A rename, and an undelete from the trash, keep the topic's id. The model gets no excuse for them, so they may neither
//! lose nor repeat a record in any group.

use std::collections::BTreeMap;

use anyhow::{Context as _, ensure};
use busbar_client::{ClientError, Reason, Staleness, ops};
use busbar_views::{reporter::Reporter as _, restore, topics::topic_id_text};
use tokio::time::sleep;

use super::{
    BILLING, Finding, GROUPS, RETRY_DELAY, Topic, WORKERS,
    model::{Effect, Excuse},
    of_topics::HESITATION_MS,
    operator::Operator,
};
use crate::rng::SimRng;

/// The share of renames to a name that a topic had before.
const FORMER_NAME_PERCENT: u64 = 40;
/// The share of undeletes under another name.
const OTHER_NAME_PERCENT: u64 = 30;
/// The share of deletions below level 15 that include the dead letters, their journal and the replay topics.
const WITH_COMPANIONS_PERCENT: u64 = 40;
/// The share of undeletes that wait until no group shows the topic. The others race with the shards.
const AWAIT_SHARDS_PERCENT: u64 = 50;
/// The share of purges of a topic that is in the trash already.
const FROM_TRASH_PERCENT: u64 = 50;
/// After so many final refusals, the operator believes that no earlier attempt will take effect.
const REFUSALS_MAX: u32 = 10;

impl Operator {
    /// The applications keep the old name for a while. The group with a pattern is not restarted at all.
    pub(super) async fn rename(&self, number: usize, rng: &mut SimRng) -> anyhow::Result<()> {
        let topic = self.operations.topic(number);
        let id = self.id_of(&topic.name).await?;
        let name = self.next_name(&topic, rng.percent(FORMER_NAME_PERCENT)).await;

        let admin = self.admin.allow_data_loss(true);
        self.take_name(&id, &name, || admin.rename_topic(topic.name.as_str(), name.as_str())).await?;
        self.note(&format!("has renamed {} to {name}", topic.name));
        let topics = self.live_topics().await;
        if topics.get(&name) != Some(&id) || topics.contains_key(&topic.name) {
            self.report("rename", format!("after the rename of {} to {name}, the topics are {topics:?}", topic.name));
        }

        sleep(rng.ms(HESITATION_MS)).await;
        self.configure_applications(number, name);
        Ok(())
    }

    pub(super) async fn recreate(&self, number: usize, rng: &mut SimRng) -> anyhow::Result<()> {
        self.delete(&self.operations.topic(number).name).await;
        sleep(rng.ms(HESITATION_MS)).await;
        self.create_again(number).await;
        Ok(())
    }

    pub(super) async fn purge(&self, number: usize, rng: &mut SimRng) -> anyhow::Result<()> {
        let name = self.operations.topic(number).name;
        let id = self.id_of(&name).await?;
        let restores = self.admin.restores();
        if rng.percent(FROM_TRASH_PERCENT) {
            self.delete(&name).await;
            sleep(rng.ms(HESITATION_MS)).await;
        } else {
            self.insist("purge the topic", || async { unless_gone(self.admin.purge_topic(name.as_str()).await) }).await;
        }
        while self.is_in_trash(&id).await {
            if let Err(error) = restores.purge_deleted(&id).await {
                self.note(&format!("can't purge the trash: {error}"));
                sleep(RETRY_DELAY).await;
            }
        }
        self.note(&format!("has purged {name}"));
        self.create_again(number).await;
        Ok(())
    }

    pub(super) async fn undelete(&self, number: usize, rng: &mut SimRng) -> anyhow::Result<()> {
        let topic = self.operations.topic(number);
        // Several deleted topics may have the name.
        let id = self.id_of(&topic.name).await?;
        let has_trash = self.is_at_level_15().await?;
        let mut names = vec![topic.name.clone()];
        if !has_trash && rng.percent(WITH_COMPANIONS_PERCENT) {
            let prefix = format!("{}.", topic.name);
            names.extend(self.live_topics().await.into_keys().filter(|name| name.starts_with(&prefix)));
        }
        for name in names {
            self.delete(&name).await;
        }
        if rng.percent(AWAIT_SHARDS_PERCENT) {
            self.insist("see the topic leave its groups", || self.require_hidden_in_groups(&id)).await;
        }
        sleep(rng.ms(HESITATION_MS)).await;

        let mut name = topic.name.clone();
        if rng.percent(OTHER_NAME_PERCENT) {
            let may_be_former = false;
            name = self.next_name(&topic, may_be_former).await;
        }
        let undeleted = self.bring_back(&topic, &id, &name).await;
        let is_exact = self.live_topics().await.get(&name) == Some(&id);
        if is_exact {
            self.operations.count("undeletes-from-trash");
        } else if has_trash && !self.operations.shared.lock().may_lose_trash {
            self.report("trash", format!("{} has not come back from the trash: {undeleted:?}", topic.name));
        }

        match undeleted {
            Ok(Some(started)) if !is_exact => self.judge_restore(&topic, &name, &started),
            Ok(_) => {}
            Err(refusal) => {
                self.operations.count("refused-undeletes");
                self.create_again(number).await;
                return Err(refusal.into());
            }
        }
        if name != topic.name {
            self.configure_applications(number, name);
        }
        Ok(())
    }

    /// From level 15 on, the topic goes into the trash.
    pub(super) async fn delete(&self, name: &str) {
        self.insist("delete the topic", || async { unless_gone(self.admin.delete_topic(name).await) }).await;
        self.note(&format!("has deleted {name}"));
        if self.live_topics().await.contains_key(name) {
            self.report("trash", format!("{name} is listed after its deletion"));
        }
    }

    /// Gives up the records of a deleted topic.
    async fn create_again(&self, number: usize) {
        let old = self.operations.topic(number);
        self.operations.shared.lock().topics[number].is_changing = true;
        // The new topic has no retention, so it would fill the quota.
        self.insist("remove the quota", || self.remove_quota(&old.name)).await;
        let log = self.create(number, &old.name).await;
        self.excuse(Excuse::new(Effect::Loss, old.log));
        self.operations.shared.lock().topics[number] = Topic::new(old.name, log);
    }

    /// Undeletes a topic, and waits until it serves. Returns `None` if the response was lost.
    async fn bring_back(
        &self,
        topic: &Topic,
        id: &str,
        name: &str,
    ) -> Result<Option<ops::StartRestoreResponse>, ClientError> {
        let restores = self.admin.restores();
        let new_name = (name != topic.name).then_some(name);
        let undelete = || async {
            let outcome = restores.undelete(id, new_name).await;
            if outcome.as_ref().is_err_and(|error| !error.is_retryable()) {
                // The topic may be larger than its quota until retention has caught up.
                self.remove_quota(&topic.name).await?;
            }
            outcome
        };
        let started = self.take_name(id, name, undelete).await?;
        if let Some(started) = &started {
            let running = restore::running_topics(started);
            self.insist("wait for the undelete", || restore::wait(&self.admin, &running, self)).await;
        }
        self.note(&format!("has undeleted {} as {name}", topic.name));
        Ok(started)
    }

    /// Repeats a request until it succeeds, or the topic `id` has the name because an earlier attempt has succeeded.
    async fn take_name<T, F>(&self, id: &str, name: &str, attempt: impl Fn() -> F) -> Result<Option<T>, ClientError>
    where
        F: Future<Output = Result<T, ClientError>>,
    {
        let mut refusals = 0;
        loop {
            let error = match attempt().await {
                Ok(response) => return Ok(Some(response)),
                Err(error) => error,
            };
            self.note(&format!("can't give the topic the name {name}: {error}"));
            if self.live_topics().await.get(name).is_some_and(|found| found == id) {
                return Ok(None);
            }
            refusals += u32::from(!error.is_retryable() && error.has_no_side_effects());
            if refusals == REFUSALS_MAX {
                return Err(error);
            }
            sleep(RETRY_DELAY).await;
        }
    }

    /// A complete undelete from the bucket changes nothing for the groups. Any other has reported that it may.
    fn judge_restore(&self, topic: &Topic, name: &str, started: &ops::StartRestoreResponse) {
        let ops::StartRestoreResponse { is_complete, groups, skipped, warnings, .. } = started;
        let names: Vec<&str> = started.topics.iter().map(|it| it.name.as_str()).collect();
        self.note(&format!("has restored {names:?}; complete: {is_complete}, {groups:?} {skipped:?} {warnings:?}"));
        self.operations.count("undeletes-from-bucket");
        if !is_complete {
            self.operations.count("incomplete-undeletes");
            self.excuse(Excuse::new(Effect::Loss, topic.log));
            self.excuse(Excuse::new(Effect::Repeat, topic.log));
        }

        // A group whose offset is moved up to the restored records gets no report of the removed ones.
        let restored = started.topics.iter().filter(|it| it.name == name).flat_map(|it| &it.partitions);
        for group in GROUPS {
            if groups.iter().any(|it| it.name == group && it.clamped_partitions > 0) {
                for it in restored.clone() {
                    let loss = Excuse::new(Effect::Loss, topic.log).of_group(group);
                    self.excuse(loss.within(it.partition, 0..it.start_offset));
                }
            }
        }
    }

    /// Chooses a name for the topic that is not in use. It stands for the topic's log at once, because the group with a
    /// pattern may report a loss under it before the operator has a response.
    async fn next_name(&self, topic: &Topic, may_be_former: bool) -> String {
        // A quota goes by name, so it would stay behind for the next topic of that name.
        self.insist("remove the quota", || self.remove_quota(&topic.name)).await;
        let mut shared = self.operations.shared.lock();
        let former = if may_be_former { shared.former_names.pop() } else { None };
        let name = former.unwrap_or_else(|| shared.new_name());
        shared.logs.insert(name.clone(), topic.log);
        name
    }

    /// Restarts the applications that name their topics, with a topic's new name.
    fn configure_applications(&self, number: usize, name: String) {
        let mut shared = self.operations.shared.lock();
        let former = std::mem::replace(&mut shared.topics[number].name, name);
        shared.former_names.push(former);
        shared.restart_members(&[BILLING, WORKERS]);
    }

    async fn require_hidden_in_groups(&self, id: &str) -> anyhow::Result<()> {
        for group in GROUPS {
            let partitions = match self.admin.describe_group(group).await {
                Err(error) if error.reason() == Some(Reason::UnknownGroup) => continue,
                described => described?.partitions,
            };
            ensure!(partitions.iter().all(|state| topic_id_text(&state.topic_id) != id), "{group} shows it");
        }
        Ok(())
    }

    async fn is_in_trash(&self, id: &str) -> bool {
        let restores = self.admin.restores();
        let deleted = self.insist("list the trash", || confirmed(restores.list_deleted())).await;
        deleted.iter().any(|topic| topic.id == id && topic.in_trash)
    }

    async fn id_of(&self, name: &str) -> anyhow::Result<String> {
        self.live_topics().await.remove(name).with_context(|| format!("{name} does not exist"))
    }

    /// The id of each topic, by its name.
    async fn live_topics(&self) -> BTreeMap<String, String> {
        let topics = self.insist("list the topics", || confirmed(self.admin.list_topics())).await;
        topics.into_iter().map(|topic| (topic.name, topic_id_text(&topic.id))).collect()
    }

    fn report(&self, class: &'static str, text: String) {
        self.note(&text);
        self.operations.shared.lock().findings.push(Finding { class, text });
    }
}

/// Fails unless a quorum has confirmed the result.
async fn confirmed<T>(read: impl Future<Output = Result<T, ClientError>>) -> anyhow::Result<T> {
    let staleness = Staleness::default();
    let found = staleness.track(read).await?;
    ensure!(!staleness.is_possibly_stale(), "the response may be stale");
    Ok(found)
}

/// An unknown topic means that an earlier attempt has succeeded.
fn unless_gone<T>(outcome: Result<T, ClientError>) -> Result<(), ClientError> {
    match outcome {
        Err(error) if error.reason() == Some(Reason::UnknownTopic) => Ok(()),
        other => other.map(drop),
    }
}

//! The guard against side effects: what a change of a topic would lose of unfinished records or their order, dead
//! letters, replicas, or the values and histories of keys.
//!
//! | file | finds |
//! |---|---|
//! | `effects` | the *effect* of a change, which follows from the settings alone |
//! | `survey` | the stored records that the effect reaches |
//! | `readers` | the groups that have not finished those records |
//!
//! A single change needs consent if it has *victims*: someone who still needs a record that it reaches. A file of
//! settings needs consent if it deletes any record, because a file does not show what it changes.
//!
//! Invariants: the node that a client calls checks the change, once, before it proposes the change. A single change
//! with consent never waits here. What can't be found out in time counts as a loss.

pub(super) mod effects;
mod readers;
pub(super) mod survey;

use std::{collections::BTreeSet, sync::Arc};

use busbar_machine::catalog::{ConfigChange, Role, Topic, TopicConfig};
use busbar_macros::boxed;
use busbar_peer::{SurveyQuestion, SurveyRecordsRequest};
use busbar_proto::{ErrorCode, NodeId, Offset, PartitionId, Refusal, ops};

use self::{
    effects::{ALL_DELETED, FEWER_REPLICAS, MOVED_KEYS, REORDERED_KEYS},
    readers::Readers,
    survey::{Findings, Ranges},
};
use super::{RequestContext, authorization::Authorizer, replica_states};
use crate::{cluster::LocalNode, queue::settings::is_chosen_for_dead_letters};

/// A lower retention is judged by what it deletes within this time, and not only by what it deletes at once. Otherwise
/// `7s` in place of `7d` would pass whenever the unfinished records are seconds old.
const HORIZON_MS: u64 = 24 * 3_600_000;
/// The most groups in the result of a trim's dry run.
const TRIM_GROUPS_MAX: usize = 100;

/// The victim of a change whose check has not ended in time.
pub(super) const UNCHECKED: &str = "groups may have unfinished records, which can't be checked now";

/// Whether the caller accepts what a change loses as a side effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Consent {
    /// Also for each request in Kafka's protocol, which has no way to ask.
    Given,
    Withheld,
}

impl Consent {
    /// The consent in a request's field. A request without the field has given none.
    pub fn of(allow_data_loss: Option<bool>) -> Self {
        if allow_data_loss == Some(true) { Self::Given } else { Self::Withheld }
    }
}

/// Changes of one topic that are judged together.
#[derive(Clone, Copy, Debug, Default)]
pub struct TopicChange {
    pub settings: ConfigChange,
    pub partitions: Option<u32>,
    pub replicas: Option<u32>,
}

/// An effect that reaches something.
pub(super) struct Loss {
    /// The effect, its extent and its victims, for people.
    pub(super) text: String,
    has_victims: bool,
}

impl Loss {
    /// An effect that always has victims.
    pub(super) fn certain(text: &str) -> Self {
        Self { text: text.to_owned(), has_victims: true }
    }

    fn new(effect: String, victims: &[String]) -> Self {
        if victims.is_empty() {
            return Self { text: effect, has_victims: false };
        }
        Self { text: format!("{effect}: {}", victims.join(", ")), has_victims: true }
    }
}

/// Refuses a single change if one of its losses has victims.
pub(super) fn refuse(subject: &str, losses: &[Loss]) -> Result<(), Refusal> {
    let texts = Vec::from_iter(losses.iter().filter(|loss| loss.has_victims).map(|loss| loss.text.as_str()));
    if texts.is_empty() {
        return Ok(());
    }
    // The command shows what follows ", because " in its question.
    Err(ErrorCode::WouldLoseData.refusal(format_args!(
        "the change needs --allow-data-loss, or allow_data_loss in a program, because in {subject}, {}",
        texts.join("; ")
    )))
}

/// Refuses a move to fewer nodes. `--to 2` reads like a choice of the leader, but deletes all other replicas. A move
/// that is invalid passes, so that its own error is reported.
pub(super) fn check_move(node: &LocalNode, name: &str, partition: PartitionId, to: &[NodeId]) -> Result<(), Refusal> {
    let replicas = node.catalog.read(|catalog| {
        let known: BTreeSet<_> = to.iter().filter(|node| catalog.nodes().get(**node).is_some()).collect();
        let is_valid = !to.is_empty() && known.len() == to.len();
        let topic = catalog.topics().by_name(name)?;
        catalog.set_of(topic.id, partition).filter(|_| is_valid).map(|set| set.replicas.clone())
    });
    let Some(replicas) = replicas.filter(|replicas| to.len() < replicas.len()) else { return Ok(()) };

    let filled = to.iter().chain(replicas.iter().filter(|node| !to.contains(node))).take(replicas.len());
    let filled = Vec::from_iter(filled.map(ToString::to_string)).join(",");
    let victims = format!("{} of {} replicas stay. To keep as many, move to {filled}", to.len(), replicas.len());
    refuse(&format!("{name}/{partition}"), &[Loss::new(FEWER_REPLICAS.to_owned(), &[victims])])
}

/// Works out losses for a caller whom a handler has authorized.
pub(super) struct LossGuard {
    node: Arc<LocalNode>,
    authorizer: Arc<Authorizer>,
}

impl LossGuard {
    pub(super) fn new(node: Arc<LocalNode>, authorizer: Arc<Authorizer>) -> Self {
        Self { node, authorizer }
    }

    /// Refuses changes that would lose something. A change that is invalid passes, so that its own error is reported.
    #[boxed]
    pub(super) async fn check(
        &self,
        context: &RequestContext,
        topic: &Topic,
        change: TopicChange,
    ) -> Result<(), Refusal> {
        // Consent would not help, so the caller must not be asked for it.
        change.partitions.map_or(Ok(()), |partitions| topic.check_keys_stay(partitions))?;

        let mut losses = Vec::new();
        let level = self.node.catalog.read(|catalog| catalog.feature_level());
        if let Ok(config) = change.settings.apply(topic.name.as_str(), topic.config, level) {
            losses.extend(self.of_settings(context, topic, &Topic { config, ..topic.clone() }).await);
        }
        if change.partitions.is_some_and(|count| count > topic.partition_count()) {
            losses.extend(self.of_growth(context, topic, topic.config.cleanup.compacts()).await);
        }
        if change.replicas.is_some_and(|count| count < topic.config.replicas) {
            losses.push(Loss::certain(FEWER_REPLICAS));
        }
        refuse(&format!("topic {}", topic.name), &losses)
    }

    /// What the settings `after` remove of the stored records.
    #[boxed]
    pub(super) async fn of_settings(&self, context: &RequestContext, topic: &Topic, after: &Topic) -> Vec<Loss> {
        if effects::of_settings(&self.node.config, topic, after).is_empty() {
            return Vec::new();
        }
        let stored = self.stored(topic).await;
        if stored.is_nothing() {
            return Vec::new();
        }

        let readers = self.readers(context, topic, &stored).await;
        let mut losses = Vec::from_iter(self.of_retention(topic, &after.config, &stored, &readers).await);
        losses.extend(self.of_compaction(topic, &after.config, &stored, &readers).await);
        losses.extend(self.of_named_groups(topic, after, &stored, &readers.unnamed_by(after)).await);
        losses
    }

    /// `others` are the groups that the topic no longer waits for, or never did.
    async fn of_named_groups(&self, topic: &Topic, after: &Topic, stored: &Findings, others: &Readers) -> Option<Loss> {
        let effect = effects::of_named_groups(topic, after)?;
        let retention_ms = after.config.retention_min_age_ms;
        let aging = SurveyRecordsRequest { retention_ms, horizon_ms: HORIZON_MS, ..question(SurveyQuestion::Expiring) };
        let aged = survey::ask(&self.node, topic.id, stored, aging).await;

        let mut victims = Vec::from_iter(self.unsealed_dead_letters(topic).await);
        if aged.is_nothing() {
            return (!victims.is_empty()).then(|| Loss::new(effect.to_owned(), &victims));
        }
        victims.extend(self.lost_dead_letters(topic).await);
        victims.extend(others.victims(&aged.ranges));
        Some(Loss::new(format!("{effect} ({} old enough within a day)", aged.amount()), &victims))
    }

    /// Dead letters are sealed only from now on, and a replay under ACLs checks the others against their originals.
    async fn unsealed_dead_letters(&self, topic: &Topic) -> Option<String> {
        if topic.config.follows_groups() || !self.authorizer.is_enforcing() {
            return None;
        }
        let targets: Vec<Topic> = self.node.catalog.read(|catalog| {
            let owned = catalog.topics().owned_by(topic.id).filter(|(_, link)| link.role == Role::DeadLetters);
            owned.map(|(letters, _)| letters.clone()).collect()
        });
        for letters in &targets {
            if !self.stored(letters).await.is_nothing() {
                return Some(format!("a replay of the dead letters stored so far needs `--trust {}`", topic.name));
            }
        }
        None
    }

    async fn of_retention(
        &self,
        topic: &Topic,
        after: &TopicConfig,
        stored: &Findings,
        readers: &Readers,
    ) -> Option<Loss> {
        let before = &topic.config;
        let effect = effects::of_retention(before, after).join("; ");
        if effect.is_empty() {
            return None;
        }

        let question = question_of_retention(before, after);
        let deleted = survey::ask(&self.node, topic.id, stored, question.clone()).await;
        let mut victims = Vec::new();
        if !deleted.is_nothing() {
            victims = self.lost_dead_letters(topic).await;
            victims.extend(effects::on_keys(before).map(str::to_owned));
            victims.extend(readers.victims(&deleted.ranges));
        }

        // A scheduled record can't be finished within the horizon, so it is judged by its own time.
        if victims.is_empty() && question.retention_ms.is_some() {
            let question = SurveyRecordsRequest { question: SurveyQuestion::DueTooLate.into(), ..question };
            let late = survey::ask(&self.node, topic.id, &readers.maybe_scheduled(stored), question).await;
            victims = readers.victims_of_schedule(&late);
        }

        if deleted.is_nothing() {
            return (!victims.is_empty()).then(|| Loss::new(effect, &victims));
        }
        Some(Loss::new(format!("{effect} ({} within a day)", deleted.amount()), &victims))
    }

    async fn of_compaction(
        &self,
        topic: &Topic,
        after: &TopicConfig,
        stored: &Findings,
        readers: &Readers,
    ) -> Option<Loss> {
        let before = &topic.config;
        let effect = effects::of_compaction(&self.node.config, before, after)?;

        // Dead letters of one key are unrelated, so compaction is wrong for them even before a key repeats.
        let mut victims = self.lost_dead_letters(topic).await;
        let superseded = survey::ask(&self.node, topic.id, stored, question(SurveyQuestion::Superseded)).await;
        if !superseded.is_nothing() && !before.cleanup.compacts() {
            victims.push("the stored history of each key is lost".to_owned());
        }

        // Any unfinished record may be a tombstone.
        if effects::removes_tombstones_sooner(&self.node.config, before, after) {
            victims.extend(readers.victims(&stored.ranges));
            return Some(Loss::new(effect.to_owned(), &victims));
        }
        if superseded.is_nothing() {
            return (!victims.is_empty()).then(|| Loss::new(effect.to_owned(), &victims));
        }
        victims.extend(readers.victims(&superseded.ranges));
        Some(Loss::new(format!("{effect} (it removes {})", superseded.amount()), &victims))
    }

    /// What more partitions do to the stored records. `is_compacted` holds at the time of the growth.
    #[boxed]
    pub(super) async fn of_growth(&self, context: &RequestContext, topic: &Topic, is_compacted: bool) -> Vec<Loss> {
        let stored = self.stored(topic).await;
        if stored.is_nothing() {
            return Vec::new();
        }
        let mut losses = Vec::from_iter(is_compacted.then(|| Loss::certain(MOVED_KEYS)));

        // Only records with a key have an order to lose.
        let readers = self.readers(context, topic, &stored).await.with_key_order();
        let unfinished = readers.unfinished(&stored);
        let keyed = survey::ask(&self.node, topic.id, &unfinished, question(SurveyQuestion::Keyed)).await;
        let victims = readers.victims(&keyed.ranges);
        if !victims.is_empty() {
            let mut loss = Loss::new(REORDERED_KEYS.to_owned(), &victims);
            loss.text += ". To keep the order, pause the producers until the groups have finished";
            losses.push(loss);
        }
        losses
    }

    /// What the deletion of the topic loses.
    #[boxed]
    pub(super) async fn of_deletion(&self, context: &RequestContext, topic: &Topic) -> Loss {
        let stored = self.stored(topic).await;
        let victims = self.readers(context, topic, &stored).await.victims(&stored.ranges);
        Loss::new(format!("{ALL_DELETED} ({})", stored.amount()), &victims)
    }

    /// Adds to the result of a trim's dry run the groups that have not finished its records.
    #[boxed]
    pub(super) async fn name_groups(
        &self,
        context: &RequestContext,
        topic: &Topic,
        planned: &mut ops::TrimTopicResponse,
    ) {
        let range = |it: &ops::TrimmedPartition| Offset::new(it.previous_start)..Offset::new(it.log_start);
        let deleted = Findings::all(planned.partitions.iter().map(|it| (it.partition, range(it))).collect(), true);
        if deleted.is_nothing() {
            return;
        }

        let readers = self.readers(context, topic, &deleted).await;
        planned.has_other_groups = !readers.is_complete;
        for (name, records) in readers.counts(&deleted.ranges) {
            let Some(name) = name.filter(|_| planned.unfinished.len() < TRIM_GROUPS_MAX) else {
                planned.has_other_groups = true;
                continue;
            };
            let mut found = ops::UnfinishedGroup::default();
            found.group = name.to_owned();
            found.records = records;
            planned.unfinished.push(found);
        }
    }

    /// What a trim loses beside the records that the caller has named. A dry run shows the effect on keys instead.
    pub(super) async fn of_trim(&self, topic: &Topic, is_dry_run: bool) -> Option<Loss> {
        if topic.config.key_index && !is_dry_run {
            return effects::on_keys(&topic.config).map(Loss::certain);
        }
        self.of_journal(topic.name.as_str()).await
    }

    /// What the deletion of records loses if the topic is a replay journal.
    #[boxed]
    async fn of_journal(&self, name: &str) -> Option<Loss> {
        let letters = self.node.catalog.read(|catalog| catalog.topics().journaled_by(name).cloned())?;
        let origin = &letters.name;
        if !self.holds_dead_letters(&letters) || self.stored(&letters).await.is_nothing() {
            return None;
        }
        Some(Loss::certain(&format!(
            "dead letters that were replayed or discarded are pending again, unless you trim {origin} first"
        )))
    }

    /// The victims of any deletion in a topic of dead letters, or in its journal.
    async fn lost_dead_letters(&self, topic: &Topic) -> Vec<String> {
        let mut victims = Vec::from_iter(self.of_journal(topic.name.as_str()).await.map(|loss| loss.text));
        if self.holds_dead_letters(topic) {
            victims.push("the records may be dead letters".to_owned());
        }
        victims
    }

    /// A queue links its choice only when it runs, so its settings count too.
    fn holds_dead_letters(&self, topic: &Topic) -> bool {
        self.node.catalog.read(|catalog| {
            catalog.topics().ownership().has_role(topic.id, Role::DeadLetters)
                || is_chosen_for_dead_letters(catalog.entity_configs(), topic.name.as_str())
        })
    }

    /// All records of the topic, as the leaders report them.
    async fn stored(&self, topic: &Topic) -> Findings {
        let states = replica_states::gather(&self.node, Some(topic.id)).await.states;
        let led = states.values().filter(|state| state.is_leader && state.partition < topic.partition_count());
        let ranges: Ranges =
            led.map(|it| (it.partition, Offset::new(it.log_start)..Offset::new(it.high_watermark))).collect();
        let has_all_partitions = ranges.len() == topic.partition_count() as usize;
        Findings::all(ranges, has_all_partitions)
    }

    async fn readers(&self, context: &RequestContext, topic: &Topic, records: &Findings) -> Readers {
        Readers::find(&self.node, &self.authorizer, context, topic, records).await
    }
}

fn question(question: SurveyQuestion) -> SurveyRecordsRequest {
    SurveyRecordsRequest { question: question.into(), ..SurveyRecordsRequest::default() }
}

/// Asks only about the limits that the change makes stricter, because the others would delete their records anyway.
fn question_of_retention(before: &TopicConfig, after: &TopicConfig) -> SurveyRecordsRequest {
    let is_age_lowered = effects::is_lowered(before.retention_ms, after.retention_ms);
    let is_size_lowered = effects::is_lowered(before.deleting_bytes(), after.deleting_bytes());
    let retention_ms = after.retention_ms.filter(|_| is_age_lowered || effects::changes_age_basis(before, after));
    // With the same age by another time, a record whose two times agree loses nothing, and must stay out of the count.
    let horizon_ms = if is_age_lowered { HORIZON_MS } else { HORIZON_MS.min(retention_ms.unwrap_or(0) / 2) };
    SurveyRecordsRequest {
        retention_ms,
        retention_bytes: after.retention_bytes.filter(|_| is_size_lowered),
        by_record_time: after.times.retains_by_record_time,
        horizon_ms,
        ..question(SurveyQuestion::Expiring)
    }
}

//! Links a topic that a user has chosen for dead letters, replies, a journal or a shadow to its owners. The caller has
//! checked the rights to read the owners and to publish to the topic.
//!
//! Invariant: a choice never takes records from the readers of a pattern. So it hides only a topic that the chooser may
//! alter and that has never had a record.

use std::time::Duration;

use busbar_machine::catalog::{
    Catalog, Command, CompanionUpload, FeatureLevel, Link, Linking, OWNERS_PER_COMMAND_MAX, RelationCommand, Role, Tie,
    Topic, TopicKind,
};
use busbar_proto::{Refusal, TopicId, TopicName, derived::DerivedTopic};
use futures::future::BoxFuture;

use super::{
    derived_topics,
    pattern_exclusion::{exclude_if_empty, has_had_records},
    topic_configs::defaults::TopicDefaults,
    topic_matching::PAUSE,
};
use crate::cluster::{LocalNode, placement::avoided_nodes};

/// How long this node waits to apply a link that the catalog's leader has committed.
const APPLIED_WAIT: Duration = Duration::from_secs(5);

/// A topic, and what it was chosen for. Missing topics get no link.
pub(super) struct Choice<'a> {
    pub(super) topic: &'a str,
    /// Empty if the chooser knows none.
    pub(super) owners: &'a [&'a str],
    pub(super) role: Role,
    /// Whether the chooser may alter the topic of a name.
    pub(super) may_alter: &'a (dyn Fn(&str) -> bool + Sync),
}

/// The state after [`link`].
#[derive(Default)]
pub(super) struct Linked {
    pub(super) is_changed: bool,
    /// Patterns go on delivering the topic, because it has had records or the chooser may not alter it.
    pub(super) still_matches: bool,
    /// The topics that a restore of an owner would lack until an operator backs them up.
    pub(super) without_backup: Vec<TopicName>,
}

/// Idempotent, and cheap once the link is stored: a queue calls it before each dead letter.
pub(super) fn link<'a>(node: &'a LocalNode, choice: &'a Choice<'a>) -> BoxFuture<'a, Result<Linked, Refusal>> {
    Box::pin(link_unboxed(node, choice))
}

async fn link_unboxed(node: &LocalNode, choice: &Choice<'_>) -> Result<Linked, Refusal> {
    let Some(topic) = find(node, choice.topic) else { return Ok(Linked::default()) };
    let role = choice.role;
    let owners: Vec<TopicId> = node.catalog.read(|catalog| {
        let others = choice.owners.iter().filter(|name| **name != choice.topic);
        let existing = others.filter_map(|name| catalog.topics().by_name(name));
        existing.map(|owner| owner.id).take(OWNERS_PER_COMMAND_MAX).collect()
    });

    // A backup needs the link even if it is not known yet whether the topic is empty.
    let matched_before = node.catalog.read(|catalog| still_matches(catalog, topic.id, role));
    let found = find_tie(node, &topic, role, (choice.may_alter)(choice.topic)).await;
    let tie = found.as_ref().map_or(Tie::Approved, |tie| *tie);
    let has_effect = !owners.is_empty() || (matched_before && tie == Tie::Dedicated);
    let mut is_changed = has_effect && store(node, &topic, owners, role, tie).await?;
    found?;

    // A stored journal may have no link yet. Without one it would get no backup before its next replay.
    let journal = find(node, &DerivedTopic::journal_of(choice.topic)).filter(|_| role == Role::DeadLetters);
    if let Some(journal) = &journal {
        let tie = if (choice.may_alter)(journal.name.as_str()) { Tie::Approved } else { Tie::Unapproved };
        is_changed |= store(node, journal, vec![topic.id], Role::Journal, tie).await?;
    }

    let matches_now = node.catalog.read(|catalog| still_matches(catalog, topic.id, role));
    if is_changed && matched_before && !matches_now {
        // Readers may have matched the empty topic. Give them time to drop it before the caller's first record.
        tokio::time::sleep(PAUSE * 2).await;
    }
    let lacking = [Some(topic), journal].into_iter().flatten();
    let lacking = lacking.filter(|topic| node.catalog.read(|catalog| lacks_backup_of_owner(catalog, topic)));
    let without_backup = lacking.map(|topic| topic.name).collect();
    Ok(Linked { is_changed: is_changed || matched_before != matches_now, still_matches: matches_now, without_backup })
}

/// The command that makes a link at the catalog's level; `None` if that level can't store it.
fn command(node: &LocalNode, topic: &Topic, owners: Vec<TopicId>, role: Role, tie: Tie) -> Option<Command> {
    let command = if has_table(node) {
        let unreachable = avoided_nodes(node, topic.config.replicas);
        let node_replicas_max = node.config.limits.replicas_max;
        RelationCommand::Link(Linking { topic: topic.id, owners, role, tie, unreachable, node_replicas_max })
    } else {
        let owner = *owners.first().filter(|_| role.is_part_of_owner())?;
        let upload = if tie == Tie::Unapproved { CompanionUpload::Manual } else { CompanionUpload::Automatic };
        RelationCommand::AddCompanion { topic: owner, companion: topic.name.clone(), upload }
    };
    Some(Command::Relation(command))
}

fn has_table(node: &LocalNode) -> bool {
    node.catalog.read(|catalog| catalog.feature_level() >= FeatureLevel::V15)
}

pub(super) fn find(node: &LocalNode, name: &str) -> Option<Topic> {
    let topic = node.catalog.read(|catalog| catalog.topics().by_name(name).cloned());
    topic.filter(|topic| topic.kind == TopicKind::Records)
}

async fn find_tie(node: &LocalNode, topic: &Topic, role: Role, may_alter: bool) -> Result<Tie, Refusal> {
    if !may_alter {
        return Ok(Tie::Unapproved);
    }
    if !has_table(node) {
        // Here a config stands for the closer tie.
        if role != Role::Shadow {
            exclude_if_empty(node, topic.name.as_str(), may_alter).await?;
        }
        return Ok(Tie::Approved);
    }

    let closest = node.catalog.read(|catalog| {
        let links = catalog.topics().ownership().links_of(topic.id).iter();
        links.filter(|link| link.role == role).map(|link| link.tie).max()
    });
    match closest {
        Some(Tie::Dedicated | Tie::Former | Tie::Derived) => Ok(Tie::Dedicated),
        // An operator has settled the matter, so a queue need not ask the leaders before each dead letter.
        Some(Tie::Approved) if topic.matches_patterns().is_some() => Ok(Tie::Approved),
        _ => Ok(if has_had_records(node, topic).await? { Tie::Approved } else { Tie::Dedicated }),
    }
}

/// Stores the links that the catalog lacks, and waits until this node has them. Returns whether there were any.
async fn store(node: &LocalNode, topic: &Topic, owners: Vec<TopicId>, role: Role, tie: Tie) -> Result<bool, Refusal> {
    let mut links: Vec<Link> = owners.iter().map(|id| Link { owner: Some(*id), role, tie }).collect();
    if owners.is_empty() {
        links.push(Link { owner: None, role, tie });
    }
    let is_stored = |catalog: &Catalog| links.iter().all(|link| catalog.topics().ownership().has(topic.id, *link));
    if node.catalog.read(is_stored) {
        return Ok(false);
    }
    let Some(command) = command(node, topic, owners, role, tie) else { return Ok(false) };

    // A queue tries again with every dead letter, and refused commands would fill the catalog's log.
    node.catalog.read(|catalog| catalog.topics().ownership().check_room(topic, &links))?;
    if role.is_part_of_owner() {
        lift_default_retention(node, topic, tie).await?;
    }
    node.catalog.submit(command).await.map(drop)?;
    node.catalog.wait_until(APPLIED_WAIT, is_stored).await;
    Ok(true)
}

/// Whether a pattern can deliver the topic beside its owner, and nobody has chosen whether one should.
fn still_matches(catalog: &Catalog, id: TopicId, role: Role) -> bool {
    catalog.topics().by_id(id).is_some_and(|topic| {
        let is_left_out =
            catalog.hides_from_patterns(topic) || (role == Role::Shadow && catalog.holds_only_copies(topic));
        topic.matches_patterns().is_none() && !is_left_out
    })
}

fn lacks_backup_of_owner(catalog: &Catalog, topic: &Topic) -> bool {
    let topics = catalog.topics();
    let mut owners = topics.owners_of(topic.id).filter(|(_, link)| link.role.is_part_of_owner());
    !topic.config.remote.is_enabled
        && owners.any(|(owner, link)| link.tie == Tie::Unapproved && topics.should_be_remote(owner))
        && topics.lacks_backup(topic)
}

/// A topic got the cluster's default retention before anyone chose it for dead letters, which must not expire by
/// default. This happens only at the first choice, so a retention that is set later stays.
async fn lift_default_retention(node: &LocalNode, topic: &Topic, tie: Tie) -> Result<(), Refusal> {
    let name = &topic.name;
    let config = &topic.config;
    let may_alter = tie >= Tie::Approved;
    let was_chosen = node.catalog.read(|catalog| {
        let mut links = catalog.topics().ownership().links_of(topic.id).iter();
        links.any(|link| link.role.is_part_of_owner() && (link.tie >= Tie::Approved || !may_alter))
    });
    let has_retention = config.retention_ms.is_some() || config.retention_bytes.is_some() || config.follows_groups();
    if was_chosen || !has_retention {
        return Ok(());
    }

    // The right to publish is not enough to keep other people's records for longer.
    let may_lift = may_alter || !has_had_records(node, topic).await?;
    let change = node.catalog.read(|catalog| TopicDefaults::of(catalog).lifted_retention(config));
    let Some(change) = change.filter(|_| may_lift) else {
        tracing::warn!("the retention of {name} will delete the dead letters there; `busbar topic set` can lift it");
        return Ok(());
    };

    derived_topics::alter(node, topic, change).await?;
    tracing::info!(topic = %name, "lifted the default retention of a topic that is chosen for dead letters");
    Ok(())
}

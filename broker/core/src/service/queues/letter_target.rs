//! Where a queue's dead letters go, and who has allowed that.
//!
//! The broker copies records by itself, so each copy needs one of these:
//! - the principal that chose the topic may read the source and publish there;
//! - those rights were once confirmed, and the principal has since been deleted;
//! - the topic is `T.dlq`, the default for source `T`, and every reader of `T.dlq` may also read `T`. The one exception
//!   is described at `require_no_new_readers`.
//!
//! Without the first two, dead letters go to `T.dlq` instead of the chosen topic.

use std::collections::BTreeMap;

use busbar_machine::catalog::{Access, Command, Entity, EntityChange, Operation, Role};
use busbar_proto::{GroupName, Reason, Refusal, TopicId, TopicName, derived::DerivedTopic};

use super::{SettingChanges, Shared, leader::Leader};
use crate::{
    queue::settings::{Actor, DEAD_LETTER_APPROVAL, DeadLetterTarget, PartitionSettings},
    service::{
        authorization::Authorizer,
        derived_topics,
        linking::{self, Choice, find},
    },
};

/// A dead-letter topic that exists, and may be used.
pub(super) struct Target {
    pub(super) name: String,
    pub(super) id: TopicId,
    pub(super) partitions: u32,
    pub(super) batch_bytes: usize,
    pub(super) needs_keys: bool,
    pub(super) has_key_index: bool,
}

/// Checks that `actor` may copy the records of one topic to another. Without `source`, only the target is checked.
pub(super) fn check_rights(
    authorizer: &Authorizer,
    actor: &Actor,
    source: Option<&str>,
    target: &str,
) -> Result<(), Refusal> {
    if source == Some(target) {
        let message = format!("topic '{target}' can't be its own dead-letter topic");
        return Err(Refusal::new(Reason::InvalidArgument, message));
    }
    let mut needed = source.map(Access::Subscribe).into_iter().chain([Access::Publish(target)]);
    needed.try_for_each(|access| authorizer.require_principal(actor.requester(), access))
}

pub(crate) fn configure(group: &GroupName, texts: SettingChanges) -> Command {
    let entity = Entity::Group(group.as_str().to_owned());
    Command::ConfigureEntity(EntityChange { entity, number: rand::random(), values: BTreeMap::new(), texts })
}

/// Stores an approval in the background, if the principal that chose the dead-letter topic may copy this partition's
/// records there. Dead letters then keep working after that principal is deleted. This covers source topics that the
/// queue did not yet read when the choice was made.
pub(super) fn approve(leader: &Leader, settings: &PartitionSettings) {
    let source = leader.topic.as_str();
    let Some(DeadLetterTarget { topic, chooser: Some(chooser), is_approved: false }) = &settings.dead_letters else {
        return;
    };

    let is_allowed = || check_rights(&leader.shared.authorizer, chooser, Some(source), topic).is_ok();
    if *topic == DerivedTopic::dead_letters_of(source) || !is_allowed() {
        return;
    }

    let command =
        configure(&leader.queue.name, [(format!("{DEAD_LETTER_APPROVAL}{source}"), Some(topic.clone()))].into());
    let node = leader.shared.node.clone();
    leader.shared.node.tasks.spawn("approve dead letters", async move {
        if let Err(refusal) = node.catalog.submit(command).await {
            tracing::debug!(%refusal, "the rights for a queue's dead letters are not recorded yet");
        }
    });
}

/// The topic that a partition's dead letters go to, and the principal whose choice that is.
pub(super) fn choose<'a>(leader: &Leader, chosen: &'a DeadLetterTarget) -> (String, Option<&'a Actor>) {
    let authorizer = &leader.shared.authorizer;
    let source = leader.topic.as_str();
    let default = DerivedTopic::dead_letters_of(source);
    let Some(chooser) = &chosen.chooser else { return (default, None) };
    let Err(refusal) = check_rights(authorizer, chooser, Some(source), &chosen.topic) else {
        return (chosen.topic.clone(), Some(chooser));
    };
    if chosen.is_approved && authorizer.is_gone(chooser.requester()) {
        return (chosen.topic.clone(), Some(chooser));
    }

    if chosen.topic != default && leader.shared.redirected_letters_log.note(leader.shared.node.clock.now()).is_some() {
        let group = &leader.queue.name;
        tracing::warn!(%group, %refusal, "dead letters go to '{default}', not to '{}': set their topic again", chosen.topic);
    }
    (default, None)
}

/// Refuses to copy records to a topic that nobody has chosen, if that would show them to someone who may not read their
/// source. If a worker could make the copy itself, readers whose rule names the target are accepted too.
fn require_no_new_readers(leader: &Leader, name: &str, worker_may_copy: bool) -> Result<(), Refusal> {
    let source = leader.topic.as_str();
    if !leader.shared.authorizer.has_reader_of_only(name, source, worker_may_copy) {
        return Ok(());
    }

    let message = format!(
        "some who may read '{name}' may not read '{source}': change their rules, or choose the dead-letter topic \
         with `busbar group set --dead-letter`"
    );
    Err(Refusal::new(Reason::FailedPrecondition, message))
}

/// Makes the topic from [`choose`] ready for dead letters: checks who can read it, creates it if it is the missing
/// default, and has it backed up with its source. `worker` is the last worker that is no Kafka client.
pub(super) async fn prepare(
    leader: &Leader,
    (name, chooser): (String, Option<&Actor>),
    worker: Option<&Actor>,
    copies_record: bool,
) -> Result<Target, Refusal> {
    let node = &leader.shared.node;
    let authorizer = &leader.shared.authorizer;
    let source = leader.topic.as_str();
    let worker_may_copy = worker.is_some_and(|it| check_rights(authorizer, it, Some(source), &name).is_ok());
    // `choose` has checked a chooser's rights, and a letter with only metadata shows nothing of the record.
    if copies_record && chooser.is_none() {
        require_no_new_readers(leader, &name, worker_may_copy)?;
    }

    if find(node, &name).is_none() && name == DerivedTopic::dead_letters_of(source) {
        create(leader, &name).await?;
    }

    let unknown =
        || Refusal::new(Reason::UnknownTopic, format!("the dead-letter topic '{name}' does not exist: create it"));
    let topic = find(node, &name).ok_or_else(unknown)?;
    let target = Target {
        id: topic.id,
        partitions: topic.partition_count(),
        batch_bytes: topic.config.max_batch_bytes as usize,
        needs_keys: topic.config.cleanup.compacts() || topic.config.key_index,
        has_key_index: topic.config.key_index,
        name,
    };

    link(&leader.shared, source, &target.name, chooser).await?;
    Ok(target)
}

async fn create(leader: &Leader, name: &str) -> Result<(), Refusal> {
    let node = &leader.shared.node;
    let failed = |reason, cause: &dyn std::fmt::Display| {
        Refusal::new(reason, format!("the dead-letter topic '{name}' can't be created: {cause}"))
    };

    name.parse::<TopicName>().map_err(|error| failed(Reason::InvalidName, &error))?;
    let origin =
        find(node, leader.topic.as_str()).ok_or_else(|| failed(Reason::UnknownTopic, &"its origin is gone"))?;

    if derived_topics::create(node, &origin, name).await.map_err(|refusal| failed(refusal.reason, &refusal.message))? {
        tracing::info!(group = %leader.queue.name, topic = name, "created a dead-letter topic");
    }
    Ok(())
}

/// Links the chosen topic in the background, because that topic may hold earlier dead letters, and so that the first
/// dead letter need not wait for the link.
pub(super) fn back_up_earlier_letters(leader: &Leader, settings: &PartitionSettings) {
    let Some(chosen) = &settings.dead_letters else { return };
    let (target, Some(chooser)) = choose(leader, chosen) else { return };

    let shared = leader.shared.clone();
    let source = leader.topic.clone();
    let chooser = chooser.clone();
    leader.shared.node.tasks.spawn("record a dead-letter topic", async move {
        if let Err(refusal) = link(&shared, source.as_str(), &target, Some(&chooser)).await {
            tracing::debug!(%refusal, "{target} is not linked to {source} yet");
        }
    });
}

/// Links `target` to `source`, with the rights of `chooser`. Fails if the dead letters should wait: a backup is at
/// stake, or the first of them would end the chance to keep `target` out of patterns.
async fn link(shared: &Shared, source: &str, target: &str, chooser: Option<&Actor>) -> Result<(), Refusal> {
    let node = &shared.node;
    let may_warn = || shared.local_letters_log.note(node.clock.now()).is_some();
    let may_alter = |name: &str| {
        let access = Access::OnTopic(Operation::AlterConfigs, name);
        chooser.is_some_and(|chooser| shared.authorizer.require_principal(chooser.requester(), access).is_ok())
    };

    let choice = Choice { topic: target, owners: &[source], role: Role::DeadLetters, may_alter: &may_alter };
    let linked = match linking::link(node, &choice).await {
        Ok(linked) => linked,
        Err(refusal) => {
            // Dead letters never wait for a full table, which would stall the queue.
            let is_remote = find(node, source).is_some_and(|topic| topic.config.remote.is_enabled);
            if refusal.reason == Reason::NoLeader || (is_remote && refusal.reason != Reason::LimitReached) {
                return Err(refusal);
            }
            if may_warn() {
                tracing::warn!(%refusal, "patterns may match {target}, and a restore of {source} may lack it");
            }
            return Ok(());
        }
    };

    if let Some(topic) = linked.without_backup.first()
        && may_warn()
    {
        tracing::warn!("a restore of {source} would lack the topic {topic}: run `busbar topic set {topic} --backup`");
    }
    if linked.still_matches && may_warn() {
        tracing::warn!(
            "patterns match the dead-letter topic {target}, because it had records before it was chosen, or the user \
             who chose it may not alter it: run `busbar topic config {target} --set busbar.match.patterns=false`, or \
             set it to true"
        );
    }
    Ok(())
}

//! What a caller may learn about topics, and which topics it may create without the right to manage them.
//!
//! A right on an origin can imply the right to create its derived topics.

use std::collections::BTreeSet;

use busbar_machine::catalog::{Access, Cleanup, DerivedTopic, Topic, TopicConfig};
use busbar_proto::{Reason, Refusal, TopicId};

use super::{Authorizer, authorizer::not_allowed};
use crate::{config::SecurityMode, controller::remote::deleted_topics::undeletable, service::RequestContext};

/// Whether the caller may see a topic.
pub(crate) fn is_visible(authorizer: &Authorizer, context: &RequestContext, topic: &str) -> bool {
    authorizer.allows(context, Access::DescribeTopic(topic))
}

/// The error for an unknown topic. It suggests the closest name that the caller may see.
pub(crate) fn unknown_topic(authorizer: &Authorizer, context: &RequestContext, name: &str) -> Refusal {
    deleted_topic(authorizer, context, name).unwrap_or_else(|| {
        let catalog = &authorizer.node.catalog;
        catalog.read(|catalog| catalog.topics().unknown_among(name, |it| is_visible(authorizer, context, it)))
    })
}

/// The error for a topic that the caller can undelete. Nobody else learns that there was one.
pub(crate) fn deleted_topic(authorizer: &Authorizer, context: &RequestContext, name: &str) -> Option<Refusal> {
    let node = &authorizer.node;
    let is_admin = authorizer.allows(context, Access::Admin);
    let can_undelete = node.catalog.read(|catalog| {
        let deleter = (!is_admin).then_some(context.caller.principal());
        catalog.topics().by_name(name).is_none()
            && undeletable(node, catalog, deleter).any(|topic| topic.name.as_str() == name)
    });
    can_undelete.then(|| {
        let advice = format!("it was deleted, and `busbar restore --deleted --topic {name}` brings it back");
        Refusal::new(Reason::UnknownTopic, format!("there is no topic '{name}': {advice}"))
    })
}

/// The error for a name that a topic has given up, if the caller may see its new one.
pub(crate) fn renamed_topic(authorizer: &Authorizer, context: &RequestContext, name: &str) -> Option<Refusal> {
    authorizer.node.catalog.read(|catalog| {
        let renamed = catalog.topics().renamed_from(name)?;
        is_visible(authorizer, context, renamed.name.as_str()).then(|| renamed.not_under(name))
    })
}

/// Replaces the suggestion in an error from the catalog, which knows no caller.
pub(crate) fn filter_hint(authorizer: &Authorizer, context: &RequestContext, name: &str, refusal: Refusal) -> Refusal {
    match refusal.reason {
        Reason::UnknownTopic if authorizer.can_deny() => unknown_topic(authorizer, context, name),
        Reason::UnknownTopic => deleted_topic(authorizer, context, name).unwrap_or(refusal),
        _ => refusal,
    }
}

/// Checks that the caller may read the topics whose offsets it sets. It is left to the group to refuse an unknown id.
pub(crate) async fn require_readable(
    authorizer: &Authorizer,
    context: &RequestContext,
    topics: BTreeSet<TopicId>,
) -> Result<(), Refusal> {
    for topic in topics {
        match authorizer.require_topic(context, topic, |name| Access::Subscribe(name)).await {
            Err(refusal) if refusal.reason != Reason::UnknownTopic => return Err(refusal),
            _ => {}
        }
    }
    Ok(())
}

/// Checks the creation of a topic. By an implied right, a derived topic is created only for an origin that exists, and
/// only with settings that can't harm the others who depend on it.
pub(crate) async fn require_creation(
    authorizer: &Authorizer,
    context: &RequestContext,
    name: &str,
    partitions: u32,
    config: &TopicConfig,
) -> Result<(), Refusal> {
    let access = Access::CreateTopic(name);
    authorizer.require(context, access).await?;
    if authorizer.mode() == SecurityMode::Open {
        return Ok(());
    }

    let denial = || {
        let may_choose_any_settings = authorizer.denial(context, Access::CreateCustomTopic(name)).is_none();
        if may_choose_any_settings {
            return None;
        }
        let derived = DerivedTopic::of(name)?;
        let fault = authorizer.node.catalog.read(|catalog| match catalog.topics().by_name(derived.origin()) {
            Some(origin) => fault_of(derived, &catalog.resolved(origin), partitions, config),
            None => Some("its origin must exist"),
        })?;
        Some(not_allowed(context, access, &format!("without the right to manage it, {fault}")))
    };

    // This node may not know the origin or a new rule yet, so it catches up before it denies.
    if authorizer.is_enforcing() && denial().is_some() {
        authorizer.rules.confirm().await?;
    }
    match denial() {
        Some(denial) => authorizer.refuse(context, denial),
        None => Ok(()),
    }
}

/// Why an implied right is not enough to create `derived` with these settings; `None` if it is enough.
fn fault_of(derived: DerivedTopic<'_>, origin: &Topic, partitions: u32, config: &TopicConfig) -> Option<&'static str> {
    if partitions > origin.partition_count() {
        return Some("it must have no more partitions than its origin");
    }
    if matches!(derived, DerivedTopic::Replies { .. }) {
        return None;
    }

    if config.retention_ms.is_some() || config.retention_bytes.is_some() || config.cleanup != Cleanup::Delete {
        return Some("it must have no retention limit and no compaction");
    }

    let batch_bytes_min = match derived {
        DerivedTopic::DeadLetters { .. } => origin.config.max_batch_bytes,
        _ => TopicConfig::default().max_batch_bytes,
    };
    let is_alike = (config.replicas, config.durability) == (origin.config.replicas, origin.config.durability);
    if !is_alike || config.max_batch_bytes < batch_bytes_min {
        return Some("it must have its origin's replicas and durability, and no lower batch limit");
    }
    None
}

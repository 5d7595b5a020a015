//! Warnings about a valid policy that will do nothing, or much more than its author probably wants.

use std::collections::BTreeSet;

use busbar_machine::catalog::{Catalog, Topic};
use busbar_proto::{
    ANONYMOUS, GroupName, NamePattern, TopicId,
    policy::{Canary, Percent, Policy},
};

use super::document::sections;
use crate::cluster::LocalNode;

/// What this node knows about the consumer group of a policy's canary.
pub(crate) enum CanaryGroup {
    /// The policy has no canary, the group does not exist yet, or this node has no replica of the group's state.
    Unknown,
    /// A queue's canary gets a share of the records, whatever the number of partitions.
    Queue,
    Reads(BTreeSet<TopicId>),
}

impl CanaryGroup {
    pub(crate) fn find(node: &LocalNode, policy: &Policy) -> Self {
        let name = policy.canary.as_ref().and_then(|canary| canary.group.parse::<GroupName>().ok());
        let Some(name) = name else { return Self::Unknown };

        for shard in node.replicas.shards() {
            let machine = shard.read();
            let Some(group) = machine.group(&name) else { continue };
            if group.queue().is_some() {
                return Self::Queue;
            }
            return Self::Reads(group.partitions().keys().map(|key| key.topic).collect());
        }
        Self::Unknown
    }
}

/// Each likely mistake in `policy`, with its remedy.
pub(crate) fn of_policy(policy: &Policy, canary_group: &CanaryGroup, catalog: &Catalog) -> Vec<String> {
    let mut warnings = Vec::new();
    if !policy.paused && sections(policy).next().is_none() {
        warnings.push("it sets nothing: add a section, such as `redelivery`".to_owned());
    }

    warnings.extend(policy.principals.iter().filter_map(|principal| unknown_user(principal, catalog)));
    for pattern in &policy.topics {
        if !catalog.topics().iter().any(|topic| pattern.matches(topic.name.as_str())) {
            warnings.push(format!("no topic matches '{pattern}' yet: check the name with `busbar topic list`"));
        }
    }

    if policy.topics.is_empty() && policy.principals.is_empty() && policy.groups.is_empty() {
        for section in sections(policy).filter(|section| matches!(*section, "split" | "shadow" | "fault")) {
            warnings.push(format!("its {section} acts on every topic of the cluster: add `topics` to narrow it"));
        }
    }

    if let Some(canary) = &policy.canary {
        let is_shared_by_partition = |topic: &&Topic| match canary_group {
            CanaryGroup::Unknown => policy.topics.iter().any(|pattern| pattern.as_str() == topic.name.as_str()),
            CanaryGroup::Queue => false,
            CanaryGroup::Reads(topics) => topics.contains(&topic.id),
        };
        // One partition is the largest share in the topic with the fewest.
        let smallest = catalog.topics().iter().filter(is_shared_by_partition).min_by_key(|it| it.partition_count());
        warnings.extend(smallest.and_then(|topic| oversized_share(canary, topic)));
    }

    warnings.iter().map(|warning| format!("policy {}: {warning}", policy.name)).collect()
}

/// A warning if `principal` is an exact name that no user has. The catalog does not know the names in certificates and
/// JWTs, so such a principal can't be refused.
pub(crate) fn unknown_user(principal: &NamePattern, catalog: &Catalog) -> Option<String> {
    let name = principal.as_str();
    let names_user = principal.prefix().is_none() && name != ANONYMOUS && !name.starts_with("jwt:");
    (names_user && catalog.users().get(name).is_none()).then(|| {
        format!("the user '{name}' does not exist: unless a certificate has that name, see `busbar user list`")
    })
}

/// A canary gets at least one partition. Warns if that is the whole topic, or more than twice the canary's share.
fn oversized_share(canary: &Canary, topic: &Topic) -> Option<String> {
    let whole = Percent::ALL.per_million();
    let wanted = canary.percent.per_million();
    let actual = whole / topic.partition_count();
    let is_oversized = actual == whole || actual > 2 * wanted;
    if wanted == 0 || wanted == whole || !is_oversized {
        return None;
    }

    Some(format!(
        "a canary of {} % gets {} % of topic {}, because it takes whole partitions: use {} partitions, or a queue",
        canary.percent,
        100 / topic.partition_count(),
        topic.name,
        whole.div_ceil(wanted)
    ))
}

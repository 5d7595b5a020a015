//! When a join may change a group between a queue and a consumer group.
//!
//! A join changes the kind of an unused group only if that overrides no choice of a user, and the next join can change
//! it back. Settings choose a queue, and a filter chooses a consumer group. The shard's state machine checks the filter
//! and the members. The rules here need the catalog, so the coordinator checks them before it proposes a join.

use busbar_machine::group::Group;
use busbar_proto::{GroupName, Reason, Refusal};

use crate::{cluster::LocalNode, groups::Shard, queue::settings::are_implicit};

fn has_settings(node: &LocalNode, name: &GroupName) -> bool {
    node.catalog
        .read(|catalog| catalog.entity_configs().queues().get(name.as_str()).is_some_and(|texts| !are_implicit(texts)))
}

/// Whether a user has set the group up as a queue, which need not exist yet. Settings that a consumer group has got
/// don't count until a worker joins, so that they stop no member.
pub(crate) fn is_configured_queue(node: &LocalNode, shard: &Shard, name: &GroupName) -> bool {
    let is_consumer_group = shard.read().group(name).is_some_and(is_chosen_consumer_group);
    !is_consumer_group && has_settings(node, name)
}

/// Whether a member or an operator's filter has made the group a consumer group. A reset creates a group that has only
/// offsets, and no kind yet. The first member or filter gives it a filter, which may be empty or unknown.
fn is_chosen_consumer_group(group: &Group) -> bool {
    group.queue().is_none() && (group.filter().is_some() || group.has_unknown_filter())
}

/// Refuses a member of a configured queue, which would ignore the settings and keep the workers out.
pub(crate) async fn admit_member(node: &LocalNode, shard: &Shard, name: &GroupName) -> Result<(), Refusal> {
    let advice = || {
        format!(
            "group '{name}' has a queue's settings: join it as a worker, with --queue, \"queue\": true or queue(); to \
             make it a consumer group, first remove them with `busbar group set {name} --reset SETTING`"
        )
    };
    refuse_if(node, || is_configured_queue(node, shard, name), advice).await
}

/// Refuses a worker of a Kafka consumer group without a queue's settings. Kafka's consumers can't take a queue over,
/// so they could never return.
pub(super) async fn admit_worker(node: &LocalNode, shard: &Shard, name: &GroupName) -> Result<(), Refusal> {
    let is_used_by_kafka = |group: &Group| group.kafka().is_some() && !group.partitions().is_empty();
    let advice = || {
        format!(
            "group '{name}' is a Kafka consumer group, whose consumers could not return to a queue: use another name; \
             to make it a queue, first give it a setting, such as `busbar group set {name} --lease 30s`"
        )
    };
    let is_refused = || {
        let is_kafkas = shard.read().group(name).is_some_and(is_used_by_kafka);
        is_kafkas && !has_settings(node, name)
    };
    refuse_if(node, is_refused, advice).await
}

/// A refusal is final, so the catalog must first have the change that its advice asks for.
async fn refuse_if(
    node: &LocalNode,
    is_refused: impl Fn() -> bool,
    advice: impl FnOnce() -> String,
) -> Result<(), Refusal> {
    if !is_refused() {
        return Ok(());
    }
    node.catalog.catch_up().await;
    if is_refused() { Err(Refusal::new(Reason::GroupActive, advice())) } else { Ok(()) }
}

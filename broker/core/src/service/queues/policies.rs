//! Keeps this node's queues under the current policies and settings, and reports on their canaries to the coordinators.

use std::{sync::Arc, time::Duration};

use busbar_machine::group::{
    Canary,
    queue::{Call, CanaryReport, Reply},
};
use busbar_proto::{GroupName, Refusal, policy::Scope};

use super::{calls, clock};
use crate::{
    cluster::{LocalNode, shards::locate},
    groups::{
        bans::{self, Subject},
        canary,
        queue_canary::worker_number,
    },
    queue::{LocalQueue, RuleSources, adopt_rules, end_lapsed_faults, settings::Settings, survey_canary},
};

const SURVEY_INTERVAL: Duration = Duration::from_secs(1);

/// Runs until the node stops.
pub(super) async fn follow(node: Arc<LocalNode>) {
    let mut changes = node.queues.watch_rule_sources();
    loop {
        let has_changed = tokio::time::timeout(SURVEY_INTERVAL, changes.changed()).await.is_ok();
        let sources = changes.borrow().clone();

        for queue in node.queues.all() {
            if has_changed {
                replace_rules(&node, &queue, &sources);
            }
            evict(&node, &queue, &sources);
            survey(&node, queue, &sources);
            tokio::task::coop::consume_budget().await;
        }
    }
}

/// The canary of a partition that opens. A claim may have just created the queue, which then has no `stored` rule yet.
pub(super) fn current_canary(node: &LocalNode, group: &GroupName, stored: Option<Canary>) -> Option<Canary> {
    if stored.is_some() {
        return stored;
    }

    let rule = node.catalog.read(|all| canary::of_group(all.policies().active(), group).map(|(rule, _)| rule))?;
    Some(Canary { rule, rollback: None })
}

/// Computes the rules of each open partition again, for the same workers, from the new policies and settings.
fn replace_rules(node: &LocalNode, queue: &LocalQueue, sources: &RuleSources) {
    let settings = Settings::of(&sources.configs, &queue.name);
    let keys: Vec<_> = queue.state.lock().open_partitions().0.map(|(handle, _)| handle.key).collect();

    for key in keys {
        let Some(topic) = node.catalog.read(|all| Some(all.topics().by_id(key.topic)?.name.clone())) else { continue };
        let mut state = queue.state.lock();
        let Some(slot) = state.get(key) else { continue };
        let Some(partition) = &mut slot.partition else { continue };

        adopt_rules(partition, |old| {
            let scope =
                Scope::new(super::source_of(topic.as_str(), &queue.name), &old.principal, Some(queue.name.as_str()));
            settings.rules(&sources.policies, scope, old.kind)
        });
        slot.handle.wake.notify_one();
    }
}

/// Takes the leases from the queue's evicted workers. This runs without a change too, because a request may get leases
/// just after its worker's eviction, and the holder of an earlier leader's lease is known only once it extends it.
fn evict(node: &LocalNode, queue: &LocalQueue, sources: &RuleSources) {
    let mut evicted = Vec::new();
    for ban in bans::in_force(&sources.configs, &queue.name, node.clock.unix_ms()) {
        if let Subject::Process(id) = &ban.subject {
            evicted.push(worker_number(id));
        }
    }
    if evicted.is_empty() {
        return;
    }

    let clock = clock(node);
    let mut state = queue.state.lock();
    let (partitions, workers) = state.open_partitions();
    for (handle, partition) in partitions {
        if partition.evict(&evicted, workers, &clock) {
            handle.wake.notify_one();
        }
    }
}

/// Ends the injected delays whose policy no longer applies, and reports on the queue's canary if it has one.
fn survey(node: &Arc<LocalNode>, queue: Arc<LocalQueue>, sources: &RuleSources) {
    let clock = clock(node);
    let mut state = queue.state.lock();
    if state.open_partitions().0.next().is_none() {
        return;
    }

    // This runs without a change too, because a request with the old rules may delay jobs just after the change.
    let (partitions, _) = state.open_partitions();
    for (_, partition) in partitions {
        end_lapsed_faults(partition, &sources.policies, clock.now);
    }

    let section = canary::of_group(&sources.policies, &queue.name).map(|(_, section)| section);
    let Some(report) = survey_canary(&mut state, section, &clock) else { return };
    drop(state);

    let caller = node.clone();
    node.tasks.spawn("report on a queue's canary", async move {
        if let Err(refusal) = send(&caller, &queue, report).await {
            tracing::debug!(group = %queue.name, %refusal, "a report on a canary failed; the next one follows");
        }
    });
}

/// Reports to the queue's coordinator, which replies with the topics that stable workers read on any node. A canary is
/// held to its share only in a topic that has a stable worker, and this node sees only the workers that call it.
async fn send(node: &LocalNode, queue: &LocalQueue, report: CanaryReport) -> Result<(), Refusal> {
    let (_, shard) = locate(node, queue.name.as_str())?;
    match calls::to_leader(node, shard, Call::ReportCanary { group: queue.name.clone(), report }).await? {
        Reply::StableTopics(topics) => {
            queue.state.lock().workers.presence.note_stable_in_cluster(topics, clock(node).now);
            Ok(())
        }
        other => Err(calls::unexpected(&other)),
    }
}

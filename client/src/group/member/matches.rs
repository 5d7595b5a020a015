//! The task that follows the topics of a member's patterns. The coordinator assigns those that enter the set. For those
//! that leave, this task frees all that the member holds, so that its memory does not grow as topics come and go.

use std::{collections::BTreeSet, sync::Arc};

use super::Member;
use crate::{cluster::watch::TopicSet, runtime::task::Kind};

/// Starts the task, if the member has patterns.
pub(in crate::group) fn follow(member: &Arc<Member>) {
    if let Some(set) = member.options.matched.clone() {
        member.tasks.spawn(Kind::TopicWatch, run(member.clone(), set));
    }
}

async fn run(member: Arc<Member>, set: Arc<TopicSet>) {
    let mut changes = set.subscribe();
    loop {
        abandon_former_topics(&member, &set).await;

        let names: BTreeSet<Arc<str>> = set.topics().iter().map(|topic| topic.name.clone()).collect();
        let is_read = |topic: &str| names.contains(topic) || member.options.topics.iter().any(|it| it == topic);
        member.controls.retain(is_read);
        member.dlq.retain(is_read);

        if changes.changed().await.is_err() {
            return;
        }
    }
}

/// Gives up the partitions of the topics that have left the set. There is no last commit, because the coordinator would
/// refuse the whole request for a topic that the member may no longer read. A topic that matches under a new name is
/// released as in a rebalance, so that no finished record is repeated.
async fn abandon_former_topics(member: &Member, set: &TopicSet) {
    let mut former = BTreeSet::new();
    // Held to the end, so that a topic that has returned opens only after its earlier partitions are closed.
    let mut cores = member.cores.lock().await;
    cores.retain(|id, core| {
        let has_left = core.topic.view().has_left_set();
        if has_left {
            tracing::info!(group = member.options.group, topic = %core.topic.name, "the topic no longer matches");
            core.stop();
            former.insert(*id);
        }
        !has_left
    });

    for owned in member.partitions().iter().filter(|owned| former.contains(&owned.claim.topic)) {
        if set.get(owned.claim.topic).is_some_and(|topic| topic.name != owned.topic) {
            owned.revoke(member.cluster.env.now(), member.options.revoke_timeouts);
            member.wake_committer.notify_one();
        } else {
            member.abandon(owned);
        }
    }
}

//! Finds the shard of a group, a queue or a transactional id, and gets a call to its leader through elections.

use std::{pin::pin, sync::Arc, time::Duration};

use busbar_proto::{GroupId, NodeId, PartitionId, Reason, Refusal};

use super::LocalNode;
use crate::{
    groups::{
        Shard,
        shard::{no_leader, not_leader, shard_of_text},
    },
    raft::Leadership,
};

/// Limits a call to a shard's leader, because a leader that is cut off never responds.
pub(crate) const CALL_TIMEOUT: Duration = Duration::from_secs(3);
pub(crate) const RETRY_DELAY: Duration = Duration::from_millis(50);

/// The shard of a name, with its Raft group.
pub(crate) fn locate(node: &LocalNode, name: &str) -> Result<(PartitionId, GroupId), Refusal> {
    node.catalog.read(|catalog| shard_of_text(catalog, name)).ok_or_else(no_leader)
}

/// All shards, each with its Raft group.
pub(crate) fn shard_groups(node: &LocalNode) -> Vec<(PartitionId, GroupId)> {
    node.catalog.read(|catalog| {
        let groups = catalog.topics().groups_topic().into_iter().flat_map(|topic| topic.partitions.iter().copied());
        (0..).map(PartitionId::new).zip(groups).collect()
    })
}

pub(crate) fn group_of(node: &LocalNode, shard: PartitionId) -> Result<GroupId, Refusal> {
    let found = node.catalog.read(|it| it.topics().groups_topic()?.partitions.get(shard.get() as usize).copied());
    found.ok_or_else(no_leader)
}

/// The newest leader of a Raft group that the local replica or a report names.
pub(crate) fn leader_of(node: &LocalNode, group: GroupId) -> Option<NodeId> {
    let local = node.replicas.get(group).map(|replica| replica.group().leadership());
    let local = local.and_then(|leadership| Some((leadership.leader?, leadership.term)));
    local.into_iter().chain(node.leaders.leader(group)).max_by_key(|(_, term)| *term).map(|(leader, _)| leader)
}

/// The shard with this Raft group, if this node leads it.
pub(crate) fn led_shard(node: &LocalNode, group: GroupId) -> Result<Arc<Shard>, Refusal> {
    let Some(shard) = node.replicas.shard(group) else {
        let leader = leader_of(node, group).filter(|leader| *leader != node.id());
        return Err(not_leader(Leadership { leader, ..Leadership::default() }));
    };
    shard.require_leading()?;
    Ok(shard)
}

/// Limits one call to node `to`.
pub(crate) async fn within_call_time<T>(
    to: NodeId,
    call: impl Future<Output = Result<T, Refusal>>,
) -> Result<T, Refusal> {
    let late = |_| Refusal::new(Reason::OutcomeUnknown, format!("node {to} did not respond in time"));
    tokio::time::timeout(CALL_TIMEOUT, call).await.map_err(late)?
}

/// Repeats a call for up to `wait` while its refusal `is_transient`. A node that is cut off gives up early, so that its
/// client can ask another node. Giving up, early or at the deadline, reports an unknown outcome if any attempt may
/// have been applied.
pub(crate) async fn retry<T, F: Future<Output = Result<T, Refusal>>>(
    node: &LocalNode,
    wait: Duration,
    is_transient: fn(&Refusal) -> bool,
    attempt: impl Fn() -> F,
) -> Result<T, Refusal> {
    let deadline = node.clock.now() + wait;
    let has_time = || node.clock.now() + RETRY_DELAY < deadline;
    retry_while(has_time, node.catalog.isolation.wait_isolated(), is_transient, attempt).await
}

/// The loop of [`retry`]. `isolated` resolves when the node is cut off.
async fn retry_while<T, F: Future<Output = Result<T, Refusal>>>(
    has_time: impl Fn() -> bool,
    isolated: impl Future<Output = Refusal>,
    is_transient: fn(&Refusal) -> bool,
    attempt: impl Fn() -> F,
) -> Result<T, Refusal> {
    let mut isolated = pin!(isolated);
    let outcome_unknown = |refusal: Refusal| Refusal::new(Reason::OutcomeUnknown, refusal.message);
    let mut may_have_applied = false;

    loop {
        let outcome = tokio::select! {
            biased;
            outcome = attempt() => outcome,
            refusal = &mut isolated => return Err(outcome_unknown(refusal)),
        };
        match outcome {
            Err(refusal) if is_transient(&refusal) && has_time() => {
                may_have_applied |= !refusal.reason.has_no_side_effects();
            }
            Err(refusal) if is_transient(&refusal) && may_have_applied => return Err(outcome_unknown(refusal)),
            done => return done,
        }

        if let Ok(refusal) = tokio::time::timeout(RETRY_DELAY, &mut isolated).await {
            return Err(if may_have_applied { outcome_unknown(refusal) } else { refusal });
        }
    }
}

/// The refusal for a client whose request to a partition's leader has failed at a coordinator. The refusal names no
/// leader and reports no unknown outcome, because the client would apply either to the partition.
pub(crate) fn unavailable(coordinator: &str, cause: &Refusal) -> Refusal {
    Refusal::new(Reason::NoLeader, format!("{coordinator} is not available: {cause}")).retry_after(RETRY_DELAY)
}

#[cfg(test)]
mod tests {
    use std::{
        cell::Cell,
        future::{pending, ready},
    };

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_deadline_does_not_hide_an_unknown_outcome() {
        for (reasons, expected) in [
            ([Reason::OutcomeUnknown, Reason::NotLeader, Reason::NoLeader], Reason::OutcomeUnknown),
            ([Reason::NoLeader, Reason::NotLeader, Reason::NoLeader], Reason::NoLeader),
            ([Reason::OutcomeUnknown, Reason::NoLeader, Reason::InvalidArgument], Reason::InvalidArgument),
        ] {
            let attempts = Cell::new(0_usize);
            let attempt = || {
                let reason = reasons[attempts.get()];
                attempts.set(attempts.get() + 1);
                ready(Err::<(), _>(Refusal::new(reason, "scripted")))
            };
            let has_time = || attempts.get() < reasons.len();

            let outcome = retry_while(has_time, pending(), |refusal| refusal.reason.is_retryable(), attempt).await;
            assert_eq!(outcome.unwrap_err().reason, expected, "{reasons:?}");
        }
    }
}

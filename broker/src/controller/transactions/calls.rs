//! Reaches the coordinator of a transaction from any node. Every call may be repeated.

use std::{fmt::Debug, sync::Arc, time::Duration};

use busbar_machine::{
    catalog::FeatureLevel,
    transaction::{Call, Change, Description, Enlist, Query, Reply, TransactionRef, TransactionSerial},
};
use busbar_proto::{GroupId, NodeId, PartitionId, Reason, Refusal};
use futures::future::BoxFuture;

use super::leader;
use crate::{
    cluster::LocalNode,
    groups::shard::{no_leader, shard_of_text},
};

/// A leader that is cut off never responds.
pub(super) const CALL_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a participant retries while the coordinator has no leader.
const ELECTION_WAIT: Duration = Duration::from_secs(3);
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// Adds or verifies participants, and returns their transaction. No error names the coordinator as a leader or leaves
/// an outcome open, because clients would take that for the participant's.
pub(crate) async fn enlist(node: &Arc<LocalNode>, enlist: Enlist) -> Result<TransactionRef, Refusal> {
    let deadline = node.clock.now() + ELECTION_WAIT;
    loop {
        let attempt = async {
            let (shard, _) = locate(node, enlist.id.as_str())?;
            change(node, shard, Change::Enlist(enlist.clone())).await
        };
        let refusal = match attempt.await {
            Ok(Reply::Enlisted(transaction)) => return Ok(transaction),
            Ok(other) => return Err(unexpected(&other)),
            Err(refusal) if refusal.reason.is_retryable() && refusal.error_code().is_none() => refusal,
            Err(refusal) => return Err(refusal),
        };
        if node.clock.now() >= deadline {
            let message = format!("the transaction's coordinator is not available: {refusal}");
            return Err(Refusal::new(Reason::NoLeader, message).retry_after(RETRY_DELAY));
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

/// Those of a shard's transactions for which no marker will come. It asks through the shard's log.
pub(crate) async fn finished(
    node: &Arc<LocalNode>,
    shard: PartitionId,
    serials: Vec<TransactionSerial>,
) -> Result<Vec<TransactionSerial>, Refusal> {
    match change(node, shard, Change::Check(serials)).await? {
        Reply::Finished(serials) => Ok(serials),
        other => Err(unexpected(&other)),
    }
}

pub(crate) async fn change(node: &LocalNode, shard: PartitionId, change: Change) -> Result<Reply, Refusal> {
    call_shard(node, shard, Call::Change { shard, change }).await
}

pub(crate) async fn describe(node: &LocalNode, shard: PartitionId, query: Query) -> Result<Vec<Description>, Refusal> {
    match call_shard(node, shard, Call::Describe { shard, query }).await? {
        Reply::Described(descriptions) => Ok(descriptions),
        other => Err(unexpected(&other)),
    }
}

fn call_shard(node: &LocalNode, shard: PartitionId, request: Call) -> BoxFuture<'_, Result<Reply, Refusal>> {
    Box::pin(async move {
        node.catalog.require_level(FeatureLevel::V6).await?;
        let leader = leader_of(node, group_of(node, shard)?).ok_or_else(no_leader)?;
        call(node, leader, request).await
    })
}

/// Has node `to`, which may be this one, serve a call. Cancel safe.
pub(super) async fn call(node: &LocalNode, to: NodeId, request: Call) -> Result<Reply, Refusal> {
    let served = async {
        if to == node.id() {
            return leader::serve(node, request).await;
        }
        let address = node.addresses.get(to).ok_or_else(no_leader)?;
        node.rpc.transact(&address, &request).await
    };
    let late = |_| Refusal::new(Reason::OutcomeUnknown, format!("node {to} did not respond in time"));
    tokio::time::timeout(CALL_TIMEOUT, served).await.map_err(late)?
}

/// The newest leader that the local replica or a report names.
pub(crate) fn leader_of(node: &LocalNode, group: GroupId) -> Option<NodeId> {
    let local = node.replicas.get(group).map(|replica| replica.group().leadership());
    let local = local.and_then(|leadership| Some((leadership.leader?, leadership.term)));
    local.into_iter().chain(node.leaders.leader(group)).max_by_key(|(_, term)| *term).map(|(leader, _)| leader)
}

/// The shard of a transactional id or a consumer group.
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

pub(super) fn group_of(node: &LocalNode, shard: PartitionId) -> Result<GroupId, Refusal> {
    let found = node.catalog.read(|it| it.topics().groups_topic()?.partitions.get(shard.get() as usize).copied());
    found.ok_or_else(no_leader)
}

pub(crate) fn unexpected(reply: &impl Debug) -> Refusal {
    Refusal::new(Reason::Internal, format!("unexpected response about a transaction: {reply:?}"))
}

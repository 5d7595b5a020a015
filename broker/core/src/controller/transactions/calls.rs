//! Reaches the coordinator of a transaction from any node. Every call may be repeated.

use std::{fmt::Debug, sync::Arc, time::Duration};

use busbar_machine::transaction::{Call, Change, Description, Enlist, Query, Reply, TransactionRef, TransactionSerial};
use busbar_proto::{NodeId, PartitionId, Reason, Refusal};
use futures::future::BoxFuture;

use super::leader;
use crate::{
    cluster::{
        LocalNode,
        shards::{self, group_of, leader_of, locate},
    },
    groups::shard::no_leader,
};

/// How long a participant retries while the coordinator has no leader.
const ELECTION_WAIT: Duration = Duration::from_secs(3);

/// Whether the coordinator was not reached, as opposed to having refused.
pub(crate) fn is_transient(refusal: &Refusal) -> bool {
    refusal.reason.is_retryable() && refusal.error_code().is_none()
}

/// Adds or verifies participants, and returns their transaction.
pub(crate) async fn enlist(node: &Arc<LocalNode>, enlist: Enlist) -> Result<TransactionRef, Refusal> {
    let attempt = || async {
        let (shard, _) = locate(node, enlist.id.as_str())?;
        change(node, shard, Change::Enlist(enlist.clone())).await
    };
    match shards::retry(node, ELECTION_WAIT, is_transient, attempt).await {
        Ok(Reply::Enlisted(transaction)) => Ok(transaction),
        Ok(other) => Err(unexpected(&other)),
        Err(refusal) if is_transient(&refusal) => Err(shards::unavailable("the transaction's coordinator", &refusal)),
        Err(refusal) => Err(refusal),
    }
}

/// The transactions among `serials` for which no marker will come. The question goes through the shard's log.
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

/// Sends a call to the coordinator: the leader of `shard`, the Raft group that stores the transaction.
pub(super) fn call_shard(node: &LocalNode, shard: PartitionId, request: Call) -> BoxFuture<'_, Result<Reply, Refusal>> {
    Box::pin(async move {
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
    shards::within_call_time(to, served).await
}

pub(crate) fn unexpected(reply: &impl Debug) -> Refusal {
    Refusal::new(Reason::Internal, format!("unexpected response about a transaction: {reply:?}"))
}

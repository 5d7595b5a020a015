//! Serves the calls about transactions on the node that leads their shard.
//!
//! Invariant: every decision and every refusal comes from the shard's log, never from a leader's memory.

use std::time::Duration;

use busbar_machine::{
    group::{Command, Outcome},
    transaction::{Call, Change, Description, EPOCH_MAX, Query, Reply, TransactionCommand, TransactionRef},
};
use busbar_planted::bound;
use busbar_proto::{ErrorCode, PartitionId, ProducerEpoch, Refusal};

use super::{calls::unexpected, handover::CONFIRMATION, markers};
use crate::{
    cluster::{
        LocalNode,
        shards::{group_of, led_shard},
    },
    groups::{Shard, shard::no_leader},
};

/// How long a request waits for the markers of its id's last transaction.
const MARKER_WAIT: Duration = Duration::from_secs(1);

/// Serves a call without forwarding it. Cancel safe.
pub(crate) async fn serve(node: &LocalNode, call: Call) -> Result<Reply, Refusal> {
    match call {
        Call::Change { shard, change } => {
            let shard = led_shard(node, group_of(node, shard)?)?;
            serve_change(node, &shard, change).await
        }
        Call::Describe { shard, query } => describe_led(node, shard, &query).map(Reply::Described),
        Call::Stage { shard, command } => {
            let shard = led_shard(node, group_of(node, shard)?)?;
            let outcome = shard.propose(&Command::Pending(command)).await?;
            Ok(Reply::Changed(matches!(outcome, Outcome::Kafka(Ok(_)))))
        }
        Call::Mark { marker, participants } => Ok(Reply::Unmarked(markers::store(node, marker, participants).await)),
    }
}

pub(crate) fn describe_led(node: &LocalNode, number: PartitionId, query: &Query) -> Result<Vec<Description>, Refusal> {
    let shard = led_shard(node, group_of(node, number)?)?;
    if !node.leaders.leads_with_quorum(shard.group(), node.clock.now()) {
        return Err(no_leader());
    }
    if *query == CONFIRMATION {
        shard.confirm_leading()?;
    }

    let completed = shard.deliveries().lock().finished();
    Ok(shard.read().transactions().describe(number, query, &completed))
}

/// Proposes a change. An enlistment, which adds participants, first waits for the markers of the id's previous
/// transaction, and needs no entry if the applied state has it already. Other changes wait for markers afterwards.
async fn serve_change(node: &LocalNode, shard: &Shard, change: Change) -> Result<Reply, Refusal> {
    if let Change::Enlist(enlist) = &change {
        let known = shard.read().transactions().enlisted(enlist);
        // This leader's state may be stale, so a transaction that the caller has seen end does not count.
        if let Some(serial) = known
            && serial > enlist.ended
        {
            return Ok(Reply::Enlisted(TransactionRef { shard: shard.partition(), serial }));
        }

        wait_for_markers(shard, &change).await;
        return propose(node, shard, change).await;
    }

    let reply = propose(node, shard, change.clone()).await?;
    let has_ended = wait_for_markers(shard, &change).await;
    // A new producer instance may read offsets next, and not every client asks for stable offsets. So `Init` fails
    // until the previous transaction's markers are applied.
    if !has_ended && matches!(change, Change::Init { .. }) {
        return Err(ErrorCode::ConcurrentTransactions.refusal("the id's last transaction is still ending"));
    }
    Ok(reply)
}

/// Waits briefly if the transaction that a change concerns is ending. Returns false if it still is.
async fn wait_for_markers(shard: &Shard, change: &Change) -> bool {
    let (serial, mut delivery) = {
        let machine = shard.read();
        let transaction = match change {
            Change::Abort { serial, .. } => machine.transactions().by_serial(*serial),
            _ => change.id().and_then(|id| machine.transactions().transaction(id)),
        };
        let Some(ending) = transaction.filter(|it| it.marker.is_some()) else { return true };
        (ending.serial, shard.deliveries().lock().watch(ending.serial))
    };

    let is_done = async { delivery.wait_for(|is_done| *is_done).await.is_ok() };
    let is_done = tokio::time::timeout(MARKER_WAIT, is_done).await.unwrap_or(false);
    is_done || !shard.read().transactions().ending().contains(&serial)
}

pub(super) async fn propose(node: &LocalNode, shard: &Shard, change: Change) -> Result<Reply, Refusal> {
    // Each command also records the transactions whose markers are all applied, which saves those an entry of their
    // own.
    let completed = shard.deliveries().lock().finished();
    let now_ms = node.clock.unix_ms();
    let epoch_max = ProducerEpoch::new(bound(EPOCH_MAX, 5));
    let command = TransactionCommand { shard: shard.partition(), now_ms, epoch_max, completed, change };
    let command = Command::Transaction(Box::new(command));

    let outcome = shard.propose(&command).await;
    tracing::debug!(?command, ?outcome, "proposed a change of a transaction");
    match outcome? {
        Outcome::Transaction(reply) => Ok(reply),
        other => Err(unexpected(&other)),
    }
}

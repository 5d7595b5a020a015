//! Aborts the transactions that are open in a partition and unknown to their coordinator, as after `cluster recover`.
//! Such transactions would hold back the partition's readers forever.
//!
//! A coordinator finishes a transaction only after all its markers are applied. So if the coordinator has just
//! committed the transaction, the abort marker from here comes second and changes nothing.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use busbar_machine::transaction::{Marker, Outcome, TransactionRef};
use busbar_proto::{PartitionId, Refusal};
use futures::future::join_all;

use super::transactions::finished;
use crate::{cluster::LocalNode, partition::PartitionSet};

/// A transaction is overdue if two checks in a row find it open.
const CHECK_INTERVAL: Duration = Duration::from_secs(3);
/// Keeps one coordinator or partition without a quorum from stopping all checks.
const CHECK_TIMEOUT: Duration = Duration::from_secs(10);
/// The most transactions in one question to a coordinator.
const SERIALS_MAX: usize = 1024;

/// A transaction that is open in a partition, with the marker that would abort it.
struct Open {
    set: Arc<PartitionSet>,
    partition: PartitionId,
    abort: Marker,
}

/// Checks the partitions that this node leads.
pub(crate) async fn abort_overdue(node: Arc<LocalNode>) {
    let mut seen: BTreeSet<TransactionRef> = BTreeSet::new();
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;

        let before = std::mem::take(&mut seen);
        let mut by_shard: BTreeMap<PartitionId, Vec<Open>> = BTreeMap::new();
        for open in open_transactions(&node) {
            let transaction = open.abort.transaction;
            seen.insert(transaction);
            if before.contains(&transaction) {
                by_shard.entry(transaction.shard).or_default().push(open);
            }
        }

        let mut checks = Vec::new();
        for (shard, overdue) in &by_shard {
            checks.push(tokio::time::timeout(CHECK_TIMEOUT, abort_finished(&node, *shard, overdue)));
        }
        for result in join_all(checks).await {
            if let Ok(Err(refusal)) = result {
                tracing::debug!(%refusal, "overdue transactions were not checked");
            }
        }
    }
}

fn open_transactions(node: &LocalNode) -> Vec<Open> {
    let mut found = Vec::new();
    for set in node.replicas.sets().iter().filter(|set| set.group().leadership().is_self) {
        let machine = set.group().machine().read();
        for (slot, state) in machine.partitions() {
            let partition = slot.unwrap_or(set.partitions()[0]);
            let outcome = Outcome::Abort;
            for it in state.open_transactions() {
                let abort = Marker { transaction: it.transaction, producer: it.producer, epoch: it.epoch, outcome };
                found.push(Open { set: set.clone(), partition, abort });
            }
        }
    }
    found
}

/// Writes abort markers for the `overdue` transactions that their coordinator, `shard`, counts as finished.
async fn abort_finished(node: &Arc<LocalNode>, shard: PartitionId, overdue: &[Open]) -> Result<(), Refusal> {
    for chunk in overdue.chunks(SERIALS_MAX) {
        let serials: BTreeSet<_> = chunk.iter().map(|open| open.abort.transaction.serial).collect();
        let finished = finished(node, shard, Vec::from_iter(serials)).await?;

        let mut writes = Vec::new();
        for Open { set, partition, abort } in chunk {
            if finished.contains(&abort.transaction.serial) {
                tracing::debug!(group = %set.group_id(), %partition, ?abort, "aborting an overdue transaction");
                writes.push(set.write_markers(vec![(*partition, *abort)]));
            }
        }
        join_all(writes).await.into_iter().collect::<Result<(), Refusal>>()?;
    }
    Ok(())
}

//! The background work of a shard's leader for transactions. Each loop works from the applied state, so a new leader
//! simply continues.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::{Duration, Instant},
};

use busbar_machine::{
    group::{Command, PendingCommand},
    transaction::{Change, Marker, Outcome, Participant, TransactionRef, TransactionSerial},
};
use busbar_proto::GroupName;
use futures::{StreamExt as _, future::join_all, stream::FuturesUnordered};

use super::{calls, leader::propose, markers};
use crate::{cluster::LocalNode, env::clock::Downtime, groups::Shard};

/// How often timeouts are checked while there are transactions, and while there are none.
const TICK: Duration = Duration::from_millis(100);
const IDLE_TICK: Duration = Duration::from_secs(1);
/// How long an idle temporary id is kept.
const TEMPORARY_KEPT_MS: u64 = 10 * 60_000;
/// How long offsets are pending before their coordinator is asked whether it knows their transaction.
const PENDING_CHECK_INTERVAL: Duration = Duration::from_secs(15);

/// Runs the coordinator's loops. The caller drops this future when its term as the shard's leader ends.
pub(in crate::controller) async fn coordinate(node: &Arc<LocalNode>, shard: &Shard) {
    tokio::join!(send_markers(node, shard), expire(node, shard), abort_unknown(node, shard));
}

async fn send_markers(node: &LocalNode, shard: &Shard) {
    let mut applied = shard.group().machine().watch();
    let mut started = BTreeSet::new();
    let mut running = FuturesUnordered::new();
    loop {
        for (marker, participants) in newly_decided(shard, &mut started) {
            running.push(async move {
                markers::deliver(node, marker, participants).await;
                shard.deliveries().lock().finish(marker.transaction.serial);
            });
        }

        tokio::select! {
            biased;
            Some(()) = running.next() => {}
            seen = applied.changed() => if seen.is_err() { return },
        }
    }
}

/// The marker and participants of each decided transaction that is not in `started`. Updates `started`.
fn newly_decided(shard: &Shard, started: &mut BTreeSet<TransactionSerial>) -> Vec<(Marker, Vec<Participant>)> {
    let machine = shard.read();
    let all = machine.transactions();
    let ending = machine.transactions().ending();
    shard.deliveries().lock().retain(ending);
    started.retain(|serial| ending.contains(serial));

    let mut decided = Vec::new();
    for &serial in ending {
        let is_new = started.insert(serial);
        if is_new
            && let Some(transaction) = all.by_serial(serial)
            && let Some(marker) = transaction.marker
        {
            decided.push((marker, transaction.participants.iter().cloned().collect()));
        }
    }
    decided
}

/// Aborts overdue transactions, removes idle ids, and records the completions that no other command has carried.
async fn expire(node: &LocalNode, shard: &Shard) {
    let mut deadlines = BTreeMap::new();
    loop {
        let mut due = overdue(node, shard, &mut deadlines);
        for (is_temporary, kept_ms) in
            [(true, TEMPORARY_KEPT_MS), (false, node.config.transactions.id_retention_ms.get())]
        {
            let before_ms = node.clock.older_than(kept_ms, Downtime::Ignored);
            if shard.read().transactions().oldest_idle(is_temporary, before_ms).is_some() {
                due.push(Change::RemoveIdle { is_temporary, before_ms });
            }
        }

        // Every command carries the finished deliveries of markers, so an empty check records them.
        if due.is_empty() && !shard.deliveries().lock().finished().is_empty() {
            due.push(Change::Check(Vec::new()));
        }

        let proposals: Vec<_> = due.into_iter().map(|change| propose(node, shard, change)).collect();
        let has_failed = join_all(proposals).await.iter().any(Result::is_err);
        tokio::time::sleep(if deadlines.is_empty() || has_failed { IDLE_TICK } else { TICK }).await;
    }
}

/// The aborts of the transactions that have timed out. The wall clock gives a transaction's age once, and `deadlines`
/// keeps the result, so that no later jump of that clock moves a deadline.
fn overdue(node: &LocalNode, shard: &Shard, deadlines: &mut BTreeMap<TransactionSerial, Instant>) -> Vec<Change> {
    let now = node.clock.now();
    let now_ms = node.clock.unix_ms();
    let known = std::mem::take(deadlines);
    let mut aborts = Vec::new();
    for (id, transaction) in shard.read().transactions().unfinished() {
        let serial = transaction.serial;
        let timeout_ms = transaction.timeout_ms;
        let age_ms = u64::try_from(now_ms.saturating_sub(transaction.began_ms)).unwrap_or(0);
        let left = Duration::from_millis(timeout_ms.saturating_sub(age_ms));
        let deadline = known.get(&serial).copied().unwrap_or(now + left);
        deadlines.insert(serial, deadline);

        if transaction.marker.is_none() && deadline <= now {
            tracing::info!(id = id.as_str(), %serial, timeout_ms, "a transaction timed out; aborting it");
            aborts.push(Change::Abort { serial, is_overdue: true });
        }
    }
    aborts
}

/// Discards the pending offsets of this shard's groups for which no marker will come, as after `cluster recover`.
async fn abort_unknown(node: &Arc<LocalNode>, shard: &Shard) {
    loop {
        let before = pending(shard);
        tokio::time::sleep(PENDING_CHECK_INTERVAL).await;
        let long_pending: BTreeSet<_> = before.intersection(&pending(shard)).cloned().collect();

        let mut by_coordinator = BTreeMap::<_, Vec<_>>::new();
        for (transaction, _) in &long_pending {
            by_coordinator.entry(transaction.shard).or_default().push(transaction.serial);
        }

        // Ask each coordinator which of these get no marker. Without an answer, the offsets stay for the next round.
        let mut unknown = BTreeSet::new();
        for (coordinator, serials) in by_coordinator {
            let finished = calls::finished(node, coordinator, serials).await.unwrap_or_default();
            unknown.extend(finished.into_iter().map(|serial| TransactionRef { shard: coordinator, serial }));
        }

        for (transaction, group) in long_pending {
            if unknown.contains(&transaction) {
                let mark = PendingCommand::Mark { group, transaction, outcome: Outcome::Abort };
                let result = shard.propose(&Command::Pending(Box::new(mark))).await;
                tracing::debug!(%transaction, ?result, "discarding the offsets of an unknown transaction");
            }
        }
    }
}

fn pending(shard: &Shard) -> BTreeSet<(TransactionRef, GroupName)> {
    let machine = shard.read();
    machine.active_groups().flat_map(|(name, group)| group.pending().map(move |(_, of)| (of, name.clone()))).collect()
}

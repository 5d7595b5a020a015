//! Delivers a transaction's commit or abort marker to its participants: one call for each node, and one entry for each
//! Raft group of partitions or consumer group.
//!
//! Invariant: a participant is left out only if a current catalog lacks its partition.

use std::{collections::BTreeMap, time::Duration};

use busbar_machine::{
    group::{Command, PendingCommand},
    transaction::{Call, Marker, Outcome, Participant, Reply},
};
use busbar_planted::{Bug, planted};
use busbar_proto::{GroupId, NodeId, Refusal};
use futures::future::{join_all, try_join_all};

use super::calls::call;
use crate::{
    cluster::LocalNode,
    cluster::shards::{CALL_TIMEOUT, leader_of, led_shard, locate},
    groups::shard::no_leader,
};

const RETRY_DELAY_MIN: Duration = Duration::from_millis(10);
const RETRY_DELAY_MAX: Duration = Duration::from_millis(500);
/// Less than a call's time, so that one stalled Raft group does not hide the others' success.
const STORE_TIMEOUT: Duration = CALL_TIMEOUT.saturating_sub(Duration::from_secs(1));
/// How long a topic in the trash may hold up a transaction's end before it is purged. An election takes less.
const TRASH_WAIT: Duration = Duration::from_secs(10);

/// Returns when every participant has applied the marker. Cancel safe.
pub(super) async fn deliver(node: &LocalNode, marker: Marker, mut unmarked: Vec<Participant>) {
    let mut delay = RETRY_DELAY_MIN;
    let purge_at = node.clock.now() + TRASH_WAIT;
    loop {
        let by_leader = group_by(unmarked, |participant| leader_of(node, group_of(node, participant)?));
        let sends: Vec<_> = by_leader.into_iter().map(|(leader, all)| send(node, leader, marker, all)).collect();
        unmarked = join_all(sends).await.concat();

        // The local catalog may lack a topic because it is new.
        if unmarked.iter().any(|participant| group_of(node, participant).is_none()) && node.catalog.catch_up().await {
            unmarked.retain(|participant| group_of(node, participant).is_some());
        }
        // `CompleteWithoutMarker` is a deliberate bug for the simulator's self-test.
        if unmarked.is_empty() || planted(Bug::CompleteWithoutMarker) {
            return;
        }

        if node.clock.now() >= purge_at {
            for participant in &unmarked {
                if let Participant::Partition(key) = participant {
                    node.catalog.trash.note_awaited(key.topic);
                }
            }
        }
        tokio::time::sleep(delay).await;
        delay = RETRY_DELAY_MAX.min(delay * 2);
    }
}

/// Returns the participants that may still lack the marker.
async fn send(node: &LocalNode, leader: Option<NodeId>, marker: Marker, all: Vec<Participant>) -> Vec<Participant> {
    let Some(leader) = leader else { return all };
    match call(node, leader, Call::Mark { marker, participants: all.clone() }).await {
        Ok(Reply::Unmarked(rest)) => rest,
        failure => {
            tracing::debug!(?marker, %leader, ?failure, "could not send a marker");
            all
        }
    }
}

/// Stores a marker in participants that this node leads, and returns those that may still lack it. Cancel safe.
pub(super) async fn store(node: &LocalNode, marker: Marker, participants: Vec<Participant>) -> Vec<Participant> {
    let store = |(group, all): (Option<GroupId>, Vec<Participant>)| async move {
        let result = tokio::time::timeout(STORE_TIMEOUT, store_in(node, group, marker, &all)).await;
        if matches!(result, Ok(Ok(()))) {
            return Vec::new();
        }
        tracing::debug!(?marker, ?group, ?result, "could not store a marker");
        all
    };

    let stores: Vec<_> = group_by(participants, |it| group_of(node, it)).into_iter().map(store).collect();
    join_all(stores).await.concat()
}

async fn store_in(
    node: &LocalNode,
    raft_group: Option<GroupId>,
    marker: Marker,
    participants: &[Participant],
) -> Result<(), Refusal> {
    let raft_group = raft_group.ok_or_else(no_leader)?;
    let Marker { transaction, outcome, .. } = marker;
    let mut markers = Vec::new();
    let mut proposals = Vec::new();
    for participant in participants {
        match participant {
            Participant::Partition(key) => markers.push((key.partition, marker)),
            Participant::Group(group) => proposals.push(async move {
                let group = group.clone();
                let mark = if outcome == Outcome::Commit {
                    PendingCommand::Commit { group, transaction, now_ms: node.clock.unix_ms() }
                } else {
                    PendingCommand::Mark { group, transaction, outcome }
                };
                led_shard(node, raft_group)?.propose(&Command::Pending(Box::new(mark))).await
            }),
        }
    }

    if !markers.is_empty() {
        let set = node.replicas.get(raft_group).and_then(|replica| replica.into_set()).ok_or_else(no_leader)?;
        set.write_markers(markers).await?;
    }
    try_join_all(proposals).await.map(drop)
}

fn group_of(node: &LocalNode, participant: &Participant) -> Option<GroupId> {
    match participant {
        Participant::Partition(key) => node.catalog.read(|it| Some(it.set_of(key.topic, key.partition)?.group)),
        Participant::Group(name) => locate(node, name.as_str()).ok().map(|(_, group)| group),
    }
}

fn group_by<K: Ord>(all: Vec<Participant>, key: impl Fn(&Participant) -> K) -> BTreeMap<K, Vec<Participant>> {
    let mut groups = BTreeMap::<K, Vec<Participant>>::new();
    for participant in all {
        groups.entry(key(&participant)).or_default().push(participant);
    }
    groups
}

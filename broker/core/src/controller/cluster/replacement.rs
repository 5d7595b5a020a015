//! Drains and removes the dead nodes at whose address this node joined with `cluster.replace_dead_node`.
//!
//! The steps are an operator's, and none deletes data: a drain waits for replicas that it can't copy.

use std::{sync::Arc, time::Duration};

use busbar_machine::catalog::PlacedSet;
use busbar_proto::{NodeId, backoff::Backoff};
use futures::future::join_all;

use crate::{
    cluster::{LocalNode, floor, node_removal},
    telemetry::LogRateLimiter,
};

/// The delay between two steps. It grows, because a copy may take hours.
const DELAY_MIN: Duration = Duration::from_millis(250);
const DELAY_MAX: Duration = Duration::from_secs(3);

/// Runs until the dead nodes are removed, or have returned at another address.
pub(crate) async fn replace_dead_nodes(local: Arc<LocalNode>) {
    let replace = async |dead: NodeId| {
        let log = LogRateLimiter::default();
        let mut backoff = Backoff::new(DELAY_MIN, DELAY_MAX);
        while let Err(reason) = step(&local, dead).await {
            if log.note(local.clock.now()).is_some() {
                tracing::info!(node = %dead, reason, "the dead node at this address is not replaced yet");
            }
            tokio::time::sleep(backoff.next_delay()).await;
        }
    };

    // A node that can't be replaced must not hold up the other replacements.
    if local.config.cluster.replace_dead_node {
        join_all(local.origin.replaces.clone().into_iter().map(replace)).await;
    }
}

/// Takes the next step. An error says what the replacement waits for.
///
/// Each attempt starts from the top, so the drain is repeated until the dead node has no replicas. The catalog (the
/// cluster's metadata) must be current first: a stale one could hide that the node has returned at another address. A
/// replica moves by a Raft membership change, which a group without a quorum can't commit.
async fn step(local: &LocalNode, dead: NodeId) -> Result<(), String> {
    let is_here = || {
        let known = local.catalog.read(|catalog| catalog.nodes().get(dead).map(|node| node.peer_address.clone()));
        known.is_some_and(|address| address == local.advertised.peer)
    };

    if local.catalog.read(|catalog| catalog.nodes().is_removed(dead)) {
        return Ok(());
    }
    if !local.catalog.catch_up().await {
        return Err("the catalog has no quorum, or this node has not caught up with it".to_owned());
    }
    if !is_here() {
        return Ok(());
    }
    if !local.leaders.is_silent(dead, local.clock.now()) {
        return Err("it has not been silent for long enough".to_owned());
    }

    // A leader reports its group only while it has a quorum. Below the floor, no group runs before the drain.
    let has_leaders = floor::is_reached(local);
    let has_quorum = |set: &&PlacedSet| {
        let running = set.replicas.iter().filter(|node| local.is_in_contact(**node));
        if has_leaders { local.leaders.leader(set.group).is_some() } else { running.count() * 2 > set.replicas.len() }
    };
    let without_quorum = local.catalog.read(|catalog| {
        let mut live = catalog.placement().sets_on(dead).filter(|set| !catalog.is_in_trash(set.group));
        Some(live.find(|set| !has_quorum(set))?.group)
    });
    if let Some(group) = without_quorum {
        return Err(format!("{} has no quorum without it: see docs/operating/RECOVERY.md", local.display_name(group)));
    }

    let moves = node_removal::drain(local, dead).await.map_err(|refusal| refusal.message)?;
    if moves > 0 {
        tracing::warn!(node = %dead, moves, "replacing the dead node at this address");
    }
    if local.catalog.read(|catalog| catalog.placement().sets_on(dead).next().is_some()) {
        return Err("its replicas are being copied".to_owned());
    }

    node_removal::remove(local, dead).await.map_err(|refusal| refusal.message)?;
    tracing::info!(node = %dead, "removed the dead node at this address");
    Ok(())
}

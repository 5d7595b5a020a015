//! Keeps drains going. A drain chooses all its targets at the start, and a target may fill up or fail long before the
//! last copy. The catalog's leader then chooses another node, whether or not healing is on.

use std::{sync::Arc, time::Duration};

use busbar_machine::catalog::{HEALING_MOVES_PER_COMMAND_MAX, HealingPlanner, Health, PlacedSet};
use busbar_proto::{Reason, Refusal};

use super::healing::{SETTLE_MAX, propose_moves};
use crate::{
    cluster::{LocalNode, healing, placement::Excluded, usability::Usability, usage},
    telemetry::LogRateLimiter,
};

/// Not shorter, because each check of a drain that is stuck measures all nodes.
const CHECK_INTERVAL: Duration = Duration::from_secs(3);

/// Runs until the node stops, and acts on the catalog's leader only.
pub(crate) async fn replace_lost_targets(local: Arc<LocalNode>) {
    let log = LogRateLimiter::default();
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;

        if local.leaders.leads_with_quorum(local.catalog.group(), local.clock.now())
            && let Err(refusal) = redirect_stuck_moves(&local).await
            && log.note(local.clock.now()).is_some()
        {
            let faults = Usability::of(&local).describe_faults();
            tracing::warn!(%refusal, faults, "a drain is waiting for a target that is not usable");
        }
    }
}

/// Gives new targets to the moves off a draining node whose target is full, or has been down for `SETTLE_MAX`.
/// `unreachable` nodes only get no new replicas, while a move to a `down` node is given up. `in_sync` lists only the
/// groups that have a leader with a quorum, because no other group can change its members.
async fn redirect_stuck_moves(local: &Arc<LocalNode>) -> Result<(), Refusal> {
    let Excluded { unreachable, full } = Excluded::of(local);
    // A restart of a target should not undo the copies to that target.
    let down = healing::down_for(local, SETTLE_MAX);
    let is_stuck = local.catalog.read(|catalog| {
        let mut targets = catalog.drain_moves().flat_map(PlacedSet::joining);
        targets.any(|node| full.contains(&node) || down.contains(&node))
    });
    if !is_stuck {
        return Ok(());
    }

    let (usage, unmeasured) = usage::gather(local, &unreachable).await;
    let mut health = Health { unreachable: [unreachable, unmeasured].concat(), down, full, ..Health::default() };
    let mut planner = local.catalog.read(|catalog| {
        let groups = catalog.drain_moves().map(|set| set.group);
        health.in_sync = groups.filter_map(|group| Some((group, local.leaders.in_sync(group)?))).collect();
        HealingPlanner::new(catalog, health, &usage)
    });
    let planned = local.tasks.spawn_blocking(move || planner.drain_redirects()).await;
    let moves = planned.map_err(|error| Refusal::new(Reason::Internal, error.to_string()))?;
    if moves.is_empty() {
        let message = "no other node has room for the replica, or the Raft group has no quorum";
        return Err(Refusal::new(Reason::FailedPrecondition, message));
    }

    for batch in moves.chunks(HEALING_MOVES_PER_COMMAND_MAX) {
        propose_moves(local, batch).await?;
    }
    Ok(())
}

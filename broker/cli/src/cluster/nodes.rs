//! `busbar cluster drain | undrain | remove`.

use busbar_client::{Admin, ClientError};
use serde::Serialize;

use super::{
    CommonArgs,
    node_name::NodeName,
    wait::{PROGRESS_HINT, State, WaitArgs},
};
use crate::output::{count, diagnose};

/// In other systems, a drain is the first step of a reboot.
const REBOOT_NOTE: &str = "note: a drain prepares a node's removal. To reboot a node, just stop it, once `busbar \
                           cluster status` shows all replicas in sync. Topics with three replicas stay available";

#[derive(clap::Args)]
pub(super) struct NodeArgs {
    /// The node's id, or its address or host as `busbar cluster status` shows it; the host's first label is enough
    node: NodeName,
    #[command(flatten)]
    common: CommonArgs,
}

#[derive(clap::Args)]
pub(super) struct DrainArgs {
    #[command(flatten)]
    node: NodeArgs,
    #[command(flatten)]
    wait: WaitArgs,
}

#[derive(Serialize)]
struct Drained {
    node: u64,
    /// The number of Raft groups that move.
    moves: u32,
    done: bool,
}

pub(super) async fn drain(args: DrainArgs) -> anyhow::Result<()> {
    let NodeArgs { node, common } = args.node;
    let admin = common.server.connect().await?.admin();
    let node = node.id(&admin).await?;

    let warning = fewer_copies(&admin, node).await;
    let outcome = admin.drain_node(node).await;
    // Other refusals have the same reason code, and can mean that stopping the node would cost a quorum.
    if outcome.as_ref().is_err_and(|error| error.to_string().contains("add nodes first")) {
        diagnose(REBOOT_NOTE);
    }
    let moves = outcome?;
    if let Some(warning) = warning {
        diagnose(format_args!("warning: {warning}"));
    }

    let mut total = u64::from(moves);
    let poll = async || drain_state(&admin, node, &mut total).await;
    args.wait.until_done(format!("draining node {node}"), poll).await?;

    common.output.print(&Drained { node, moves, done: args.wait.wait }, |drained| {
        let node = drained.node;
        let moves = count(drained.moves, "move");
        if drained.done {
            format!("drained node {node}: {moves}")
        } else {
            format!("draining node {node}: {moves}{PROGRESS_HINT}")
        }
    })?;
    Ok(())
}

/// A warning if the cluster survives fewer failures without `node`.
/// Topics keep their replicas in a drain, but the catalog and the consumer groups' shards shrink with the cluster.
async fn fewer_copies(admin: &Admin, node: u64) -> Option<String> {
    let placement = admin.placement().describe().await.ok()?;
    let staying = placement.nodes.iter().filter(|other| !other.draining && other.node != node).count();
    let effect = match staying {
        ..3 => "the catalog and the consumer groups' offsets survive no failure",
        _ if staying < placement.catalog_voters.len() => "the catalog has fewer voters, and survives fewer failures",
        _ => return None,
    };
    Some(format!("with {} in service, {effect}", count(staying as u64, "node")))
}

/// The state of a drain. `total` grows to the most replicas that were seen on the node.
async fn drain_state(admin: &Admin, node: u64, total: &mut u64) -> Result<State, ClientError> {
    // A node that is no longer listed has nothing left to move.
    let listed = admin.placement().describe().await?.nodes.into_iter().find(|listed| listed.node == node);
    let Some(listed) = listed else { return Ok(State::Done) };
    if !listed.draining {
        return Ok(State::Missing("the node was undrained".into()));
    }

    // `replicas` counts the replicas that stay on the node, and `leaving` those that are moving off it.
    if listed.replicas > 0 {
        return Ok(State::Missing("a move off the node was cancelled: drain it again".into()));
    }
    let left = u64::from(listed.leaving);

    *total = left.max(*total);
    Ok(if left == 0 { State::Done } else { State::Running { done: *total - left, total: *total, unit: "moves" } })
}

#[derive(Serialize)]
struct Undrained {
    node: u64,
    cancelled_moves: u32,
}

pub(super) async fn undrain(args: NodeArgs) -> anyhow::Result<()> {
    let admin = args.common.server.connect().await?.admin();
    let node = args.node.id(&admin).await?;
    let response = admin.placement().undrain_node(node).await?;
    args.common.output.print(&Undrained { node, cancelled_moves: response.cancelled }, |undrained| {
        let node = undrained.node;
        let moves = count(undrained.cancelled_moves, "move");
        format!("node {node} is in service, {moves} off it cancelled; `busbar cluster rebalance` gives it its share")
    })?;
    Ok(())
}

#[derive(Serialize)]
struct Removed {
    removed: u64,
}

pub(super) async fn remove(args: NodeArgs) -> anyhow::Result<()> {
    args.common.server.name_cluster();
    let admin = args.common.server.connect().await?.admin();
    let node = args.node.id(&admin).await?;
    admin.remove_node(node).await?;
    args.common.output.print(&Removed { removed: node }, |node| format!("removed node {}", node.removed))?;
    Ok(())
}

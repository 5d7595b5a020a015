//! `busbar cluster drain | remove`.

use anyhow::Context;
use serde::Serialize;

use super::{
    CommonArgs,
    status::Status,
    wait::{PROGRESS_HINT, WaitArgs, wait_until},
};
use crate::output::count;

#[derive(clap::Args)]
pub(super) struct NodeArgs {
    /// The node's id
    node: u64,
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
    moves: u32,
    done: bool,
}

pub(super) async fn drain(args: DrainArgs) -> anyhow::Result<()> {
    let NodeArgs { node, common } = args.node;
    let admin = common.server.connect().await?.admin();
    let moves = admin.drain_node(node).await?;
    if args.wait.wait {
        let is_done = |status: &Status| {
            status.partitions.iter().all(|found| !found.state.replicas.contains(&node) && !found.state.is_moving())
        };
        wait_until(&admin, args.wait.timeout, is_done).await.with_context(|| format!("draining node {node}"))?;
    }
    common.output.print(&Drained { node, moves, done: args.wait.wait }, |drained| {
        let (node, partitions) = (drained.node, count(drained.moves, "partition"));
        match drained.done {
            true => format!("drained node {node}: {partitions} moved"),
            false => format!("draining node {node}: {partitions} to move{PROGRESS_HINT}"),
        }
    })?;
    Ok(())
}

#[derive(Serialize)]
struct Removed {
    removed: u64,
}

pub(super) async fn remove(args: NodeArgs) -> anyhow::Result<()> {
    let admin = args.common.server.connect().await?.admin();
    admin.remove_node(args.node).await?;
    args.common.output.print(&Removed { removed: args.node }, |node| format!("removed node {}", node.removed))?;
    Ok(())
}

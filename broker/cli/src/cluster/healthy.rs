//! `busbar cluster wait`: waits until the cluster is healthy.
//!
//! A cluster is *healthy* if the catalog has a leader, every node is ready, and every partition has a leader and all
//! its replicas in sync. A drain, a move and an open transaction are no faults, because they were begun on purpose.

use std::time::Duration;

use anyhow::bail;
use busbar_client::{Client, ClientError, Staleness};
use busbar_views::cluster::{Cluster, ClusterProblem};
use serde::Serialize;
use tokio::time::Instant;

use super::CommonArgs;
use crate::{
    output::{self, Format, count},
    progress::Progress,
    units,
};

const POLL: Duration = Duration::from_millis(250);
/// The time for a check that begins shortly before the timeout, so that `--timeout 0` checks once.
const CHECK_TIME_MIN: Duration = Duration::from_secs(10);

#[derive(clap::Args)]
pub(super) struct Args {
    /// Exit with 1 after this long; 0 checks once
    #[arg(long, default_value = "10m", value_parser = units::duration, value_name = "DURATION")]
    timeout: Duration,
    /// Also wait until the cluster has at least this many nodes, for nodes that are about to join
    #[arg(long, value_name = "N")]
    nodes: Option<u32>,
    #[command(flatten)]
    common: CommonArgs,
}

#[derive(Serialize)]
struct Health {
    healthy: bool,
    /// What is missing, for people.
    problems: Vec<String>,
}

pub(super) async fn run(args: Args) -> anyhow::Result<()> {
    let problems = wait(&args).await?;
    let health = Health { healthy: problems.is_empty(), problems };

    if health.healthy || args.common.output.format == Format::Json {
        args.common.output.print(&health, |_| "the cluster is healthy".to_owned())?;
    }
    if !health.healthy {
        let waited = units::duration_text(args.timeout);
        bail!("the cluster is not healthy after {waited}: {}", health.problems.join("; "));
    }
    Ok(())
}

/// Checks until nothing is missing or the time is up, and returns what the last check has missed.
async fn wait(args: &Args) -> anyhow::Result<Vec<String>> {
    let started = Instant::now();
    let bar = Progress::items("waiting for the cluster", 1);
    let mut client = None;
    loop {
        let limit = args.timeout.saturating_sub(started.elapsed()).max(CHECK_TIME_MIN);
        // A separate tracker keeps a stale poll from marking the command's result as possibly stale.
        let staleness = Staleness::default();
        let problems = match tokio::time::timeout(limit, staleness.track(check(args, &mut client))).await {
            Ok(Ok(problems)) => problems,
            Ok(Err(error)) if may_pass(&error) => vec![output::explain(&error)],
            Ok(Err(error)) => return Err(error),
            Err(_) => vec!["the cluster does not respond".to_owned()],
        };

        if problems.is_empty() || started.elapsed() >= args.timeout {
            return Ok(problems);
        }
        bar.set_message(format!("({})", problems[0]));
        tokio::time::sleep(POLL).await;
    }
}

/// Whether waiting can help. A cluster that is still starting is worth it; wrong flags or credentials are not.
fn may_pass(error: &anyhow::Error) -> bool {
    match error.downcast_ref::<ClientError>() {
        Some(ClientError::Refused(refusal)) => !refusal.denies_access(),
        Some(other) => other.is_retryable(),
        None => false,
    }
}

/// What is missing now. `connected` keeps the client for the next check.
async fn check(args: &Args, connected: &mut Option<Client>) -> anyhow::Result<Vec<String>> {
    let client = match connected.clone() {
        Some(client) => client,
        None => args.common.server.connect().await?,
    };
    *connected = Some(client.clone());

    let cluster = Cluster::fetch(&client).await?;
    let mut problems = problems_of(&cluster, args.nodes.unwrap_or(0));
    if problems.is_empty() {
        // A node in `cluster.initial_nodes` is a voter before its first start, but is listed only after it.
        let voters = client.admin().placement().describe().await?.catalog_voters;
        let absent = voters.iter().filter(|voter| !cluster.nodes.iter().any(|node| node.id == **voter));
        problems.extend(absent.map(|voter| format!("initial node {voter} has never started")));
    }
    Ok(problems)
}

fn problems_of(cluster: &Cluster, nodes_min: u32) -> Vec<String> {
    let only_drains = |id: Option<u64>| {
        let mut failed_checks =
            cluster.nodes.iter().filter(|node| Some(node.id) == id).flat_map(|node| &node.not_ready);
        failed_checks.all(|check| check.starts_with("draining:"))
    };
    let is_fault = |problem: &&ClusterProblem| match problem.kind {
        "held_back" | "quota_full" | "certificate_expiring" => false,
        "not_ready" => !only_drains(problem.node),
        _ => true,
    };
    let text = |problem: &ClusterProblem| match problem.partitions.first() {
        Some(first) => format!("{}, such as {first}", problem.message),
        None => problem.message.clone(),
    };

    let mut problems: Vec<String> = cluster.problems.iter().filter(is_fault).map(text).collect();
    if cluster.catalog_leader.is_none() {
        problems.push("the catalog has no leader".to_owned());
    }
    if cluster.nodes.len() < nodes_min as usize {
        problems.push(format!("the cluster has {} of {nodes_min}", count(cluster.nodes.len() as u64, "node")));
    }
    problems
}

#[cfg(test)]
mod tests {
    use busbar_client::{ClusterTraffic, ops};

    use super::*;

    /// The problems of a cluster of one node, whose response `change` has edited.
    fn problems(nodes_min: u32, change: impl FnOnce(&mut ops::ClusterSummary, &mut ops::NodeStatus)) -> Vec<String> {
        let mut summary = ops::ClusterSummary::default();
        summary.catalog_leader = 1;
        summary.nodes.push(Default::default());
        summary.nodes[0].node = 1;
        let mut status = ops::NodeStatus::default();
        change(&mut summary, &mut status);

        let mut response = ops::GetTrafficResponse::default();
        response.node = 1;
        response.cluster = Some(summary);
        response.status = Some(status);
        let mut traffic = ClusterTraffic::default();
        traffic.nodes.push(response);
        problems_of(&Cluster::new(&traffic).unwrap(), nodes_min)
    }

    #[test]
    fn a_drain_or_an_open_transaction_is_no_fault() {
        let found = problems(1, |_, status| {
            status.not_ready.push("draining: on purpose".to_owned());
            status.held_back.get_or_insert_default().count = 1;
        });
        assert!(found.is_empty(), "{found:?}");
    }

    #[test]
    fn everything_that_is_missing_is_named() {
        let found = problems(3, |summary, status| {
            summary.catalog_leader = 0;
            status.not_ready.push("in_sync: behind".to_owned());
            let behind = status.under_replicated.get_or_insert_default();
            behind.count = 2;
            behind.first.push("t/0".to_owned());
        });
        let wanted = [
            "node 1 is not ready: in_sync: behind",
            "2 partitions have a replica out of sync, such as t/0",
            "the catalog has no leader",
            "the cluster has 1 node of 3",
        ];
        assert_eq!(found, wanted);
    }
}

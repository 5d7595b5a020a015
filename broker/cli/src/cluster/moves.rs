//! `busbar cluster move`: starts, redirects or cancels the move of one partition and those in its Raft group.
//!
//! A move puts a Raft group's replicas on other nodes. Several partitions of a topic can share one Raft group.

use busbar_client::{Admin, Reason};
use busbar_proto::{TopicName, v1};
use serde::Serialize;

use super::{
    CommonArgs,
    wait::{PROGRESS_HINT, State, WaitArgs},
};
use crate::{
    consent::with_consent,
    output::{self, count, list},
    view::partitions_text,
};

#[derive(clap::Args)]
pub(super) struct MoveArgs {
    /// The partition, such as orders/3. The partitions that share its Raft group move along
    #[arg(value_name = "TOPIC/PARTITION", value_parser = topic_partition)]
    partition: (TopicName, u32),
    /// The target nodes, one for each replica; the first is the preferred leader
    #[arg(long, value_name = "NODE,..", value_delimiter = ',', required_unless_present = "cancel")]
    to: Vec<u64>,
    /// Cancel the move in progress: the partition returns to the replicas that it had before
    #[arg(long, conflicts_with = "to")]
    cancel: bool,
    /// Allow a move to fewer nodes, which deletes replicas [default: ask on a terminal, otherwise refuse]
    #[arg(long)]
    allow_data_loss: bool,
    /// The same as --allow-data-loss
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    wait: WaitArgs,
    #[command(flatten)]
    common: CommonArgs,
}

#[derive(Serialize)]
struct Moved {
    topic: String,
    partition: u32,
    /// The other partitions in the Raft group of `partition`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    moves_along: Vec<u32>,
    to: Vec<u64>,
    done: bool,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    cancelled: bool,
}

pub(super) async fn run(args: MoveArgs) -> anyhow::Result<()> {
    let (topic, partition) = args.partition;
    args.common.server.name_cluster();
    let admin = args.common.server.connect().await?.admin();

    let to = if args.cancel {
        admin.placement().cancel_move(topic.as_str(), partition).await?.replicas
    } else {
        let start =
            async |admin: &Admin| anyhow::Ok(admin.move_partition(topic.as_str(), partition, args.to.clone()).await?);
        with_consent(&admin, args.allow_data_loss || args.yes, start).await?;
        args.to
    };
    let moves_along = others_in_group(&admin, &topic, partition).await;

    let mut lag_max = 0;
    let poll = async || match admin.describe_topic(topic.as_str()).await {
        Ok(described) => {
            let found = described.partitions.into_iter().find(|state| state.partition == partition);
            Ok(state_of(&found.unwrap_or_default(), &to, &mut lag_max))
        }
        Err(error) if error.reason() == Some(Reason::UnknownTopic) => {
            Ok(State::Missing("the topic was deleted".into()))
        }
        Err(error) => Err(error),
    };
    args.wait.until_done(format!("moving {topic}/{partition}"), poll).await?;

    let done = args.wait.wait;
    let cancelled = args.cancel;
    let moved = Moved { topic: topic.to_string(), partition, moves_along, to, done, cancelled };
    Ok(args.common.output.print(&moved, moved_text)?)
}

/// The other partitions that share the Raft group. The move is already recorded, so a failure here is only a warning.
async fn others_in_group(admin: &Admin, topic: &TopicName, partition: u32) -> Vec<u32> {
    let sets = admin.placement().partition_sets(topic.as_str()).await.unwrap_or_else(|error| {
        output::diagnose(format_args!("warning: it is not known which partitions move along: {error}"));
        Vec::new()
    });
    let set = sets.into_iter().find(|set| set.partitions.contains(&partition));
    set.into_iter().flat_map(|set| set.partitions).filter(|other| *other != partition).collect()
}

fn moved_text(moved: &Moved) -> String {
    let name = format!("{}/{}", moved.topic, moved.partition);
    let to = list(&moved.to);
    let text = match (moved.cancelled, moved.done) {
        (false, true) => format!("moved {name} to {to}"),
        (false, false) => format!("moving {name} to {to}{PROGRESS_HINT}"),
        (true, true) => format!("cancelled the move: {name} is on {to}"),
        (true, false) => format!("cancelled the move: {name} returns to {to}{PROGRESS_HINT}"),
    };

    if moved.moves_along.is_empty() {
        return text;
    }
    let others = count(moved.moves_along.len() as u64, "other partition");
    format!("{text}\nalong with {others} of its Raft group: {}", partitions_text(&moved.moves_along))
}

/// The state of a move to the nodes `to`.
///
/// The cluster reports only the current lag of the new replicas. So `lag_max` keeps the largest lag of all polls, and
/// the progress is how far the lag has fallen since.
fn state_of(partition: &v1::PartitionState, to: &[u64], lag_max: &mut u64) -> State {
    let is_moving = !partition.moving_to.is_empty();
    let target = if is_moving { &partition.moving_to } else { &partition.replicas };
    if target != to {
        // The responding node may not know the move yet. `Missing` fails the wait only if that lasts.
        return State::Missing(format!("the move was cancelled or redirected, to {}", list(target)));
    }
    let has_leader = partition.leader != 0;
    if !is_moving && has_leader {
        return State::Done;
    }

    let of_new_replicas =
        partition.lag.iter().filter(|lag| to.contains(&lag.node) && !partition.replicas.contains(&lag.node));
    // While no new replica's lag is reported, show no progress.
    let lag = of_new_replicas.map(|lag| lag.entries).max().unwrap_or(*lag_max);
    *lag_max = lag.max(*lag_max);
    State::Running { done: *lag_max - lag, total: *lag_max, unit: "log entries" }
}

fn topic_partition(text: &str) -> Result<(TopicName, u32), String> {
    let (topic, partition) = text.rsplit_once('/').ok_or("write TOPIC/PARTITION, such as orders/3")?;
    let topic = topic.parse().map_err(|error| format!("{error}"))?;
    let partition = partition.parse().map_err(|_| format!("{partition:?} is not a partition number"))?;
    Ok((topic, partition))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wait_follows_the_new_replica_and_notices_a_cancellation() {
        let mut lag_max = 0;
        let mut state = |replicas: &[u64], moving_to: &[u64], entries| {
            let lag = vec![v1::ReplicaLag { node: 2, entries: 900 }, v1::ReplicaLag { node: 4, entries }];
            let replicas = replicas.to_vec();
            let moving_to = moving_to.to_vec();
            let partition = v1::PartitionState { leader: 1, replicas, moving_to, lag, ..Default::default() };
            state_of(&partition, &[1, 2, 4], &mut lag_max)
        };
        for (lag, done) in [(100, 0), (30, 70)] {
            assert_eq!(state(&[1, 2, 3], &[1, 2, 4], lag), State::Running { done, total: 100, unit: "log entries" });
        }
        assert!(matches!(state(&[1, 2, 3], &[1, 2, 3], 0), State::Missing(_)));
        assert_eq!(state(&[1, 2, 4], &[], 0), State::Done);
    }

    #[test]
    fn partitions_are_named_topic_slash_number() {
        assert_eq!(topic_partition("a.b/3"), Ok(("a.b".parse().unwrap(), 3)));
        for wrong in ["orders", "orders/", "orders/x", "/3", "a b/3", "orders/-1"] {
            assert!(topic_partition(wrong).is_err(), "{wrong}");
        }
    }
}

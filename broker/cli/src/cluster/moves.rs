//! `busbar cluster move`.

use anyhow::Context;
use busbar_proto::TopicName;
use serde::Serialize;

use super::{
    CommonArgs,
    status::Status,
    wait::{PROGRESS_HINT, WaitArgs, wait_until},
};
use crate::{output::list, view::PartitionView};

#[derive(clap::Args)]
pub(super) struct MoveArgs {
    /// The partition, such as orders/3
    #[arg(value_name = "TOPIC/PARTITION", value_parser = topic_partition)]
    partition: (TopicName, u32),
    /// The target nodes, one for each replica
    #[arg(long, value_name = "NODE,..", value_delimiter = ',', required = true)]
    to: Vec<u64>,
    #[command(flatten)]
    wait: WaitArgs,
    #[command(flatten)]
    common: CommonArgs,
}

#[derive(Serialize)]
struct Moved {
    topic: String,
    partition: u32,
    to: Vec<u64>,
    done: bool,
}

pub(super) async fn run(args: MoveArgs) -> anyhow::Result<()> {
    let (topic, partition) = args.partition;
    let admin = args.common.server.connect().await?.admin();
    admin.move_partition(topic.as_str(), partition, args.to.clone()).await?;
    if args.wait.wait {
        let is_done = |status: &Status| {
            status.partitions.iter().any(|found| {
                found.topic == topic.as_str() && found.state.partition == partition && is_at(&found.state, &args.to)
            })
        };
        wait_until(&admin, args.wait.timeout, is_done).await.with_context(|| format!("moving {topic}/{partition}"))?;
    }
    let moved = Moved { topic: topic.to_string(), partition, to: args.to, done: args.wait.wait };
    args.common.output.print(&moved, |moved| {
        let (verb, hint) = if moved.done { ("moved", "") } else { ("moving", PROGRESS_HINT) };
        format!("{verb} {}/{} to {}{hint}", moved.topic, moved.partition, list(&moved.to))
    })?;
    Ok(())
}

fn is_at(state: &PartitionView, nodes: &[u64]) -> bool {
    let sorted = |nodes: &[u64]| {
        let mut nodes = nodes.to_vec();
        nodes.sort_unstable();
        nodes
    };
    !state.is_moving() && state.leader.is_some() && sorted(&state.replicas) == sorted(nodes)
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
    fn partitions_are_named_topic_slash_number() {
        assert_eq!(topic_partition("a.b/3"), Ok(("a.b".parse().unwrap(), 3)));
        for wrong in ["orders", "orders/", "orders/x", "/3", "a b/3", "orders/-1"] {
            assert!(topic_partition(wrong).is_err(), "{wrong}");
        }
    }
}

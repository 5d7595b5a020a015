//! `busbar topic list`, and the size, records, last write and last read that `topic describe` also shows.

use std::{cmp::Reverse, collections::BTreeSet};

use busbar_client::Client;
use busbar_proto::{time::time_text, v1};
use busbar_views::{
    ownership::Links,
    topics::{Partition, Topic},
    usage::{Usage, UsageReports},
};
use serde::Serialize;

use super::CommonArgs;
use crate::{
    output::{self, Table, count, list},
    selection::{Kind, Selection, Selector},
    units::rounded_size_text,
};

#[derive(clap::Args)]
pub(super) struct ListArgs {
    /// Only these topics: names, patterns such as 'orders.*', and exclusions such as '!orders.test'
    #[arg(value_name = "TOPIC", value_parser = Selector::of_topic)]
    topics: Vec<Selector>,
    /// The order; the largest topic comes first, or the one that has gone longest without a write or a read
    #[arg(long, value_enum, default_value_t, value_name = "BY")]
    sort: Order,
    #[command(flatten)]
    common: CommonArgs,
}

#[derive(Clone, Copy, Debug, Default, clap::ValueEnum)]
enum Order {
    #[default]
    Name,
    Size,
    Records,
    LastWrite,
    LastRead,
}

#[derive(Serialize)]
struct Topics {
    topics: Vec<Topic>,
}

pub(super) async fn list_topics(args: ListArgs) -> anyhow::Result<()> {
    let selection = Selection::new(Kind::Topic, args.topics)?;
    let client = args.common.server.connect().await?;
    let mut listed = client.admin().list_topics().await?;
    selection.narrow(&mut listed, |topic| topic.name.as_str());

    let mut topics: Vec<Topic> = match gather(&client, None).await {
        Some(reports) => listed.into_iter().map(|topic| reports.attach_to(topic)).collect(),
        None => listed.into_iter().map(Topic::from).collect(),
    };
    let links = Links::all(&client.admin()).await?;
    for topic in &mut topics {
        topic.owners = links.owners(&topic.name);
    }
    warn_if_incomplete(topics.iter().filter_map(|topic| topic.usage.as_ref()));

    match args.sort {
        Order::Name => topics.sort_by(|a, b| a.name.cmp(&b.name)),
        Order::Size => topics.sort_by_key(|topic| Reverse(topic.usage.as_ref().map(|usage| usage.local_bytes))),
        Order::Records => topics.sort_by_key(|topic| Reverse(topic.usage.as_ref().map(|usage| usage.records))),
        Order::LastWrite => topics.sort_by_key(|topic| topic.usage.as_ref().map(|usage| usage.last_write_ms)),
        Order::LastRead => topics.sort_by_key(|topic| topic.usage.as_ref().map(|usage| usage.last_read_ms)),
    }
    Ok(args.common.output.print(&Topics { topics }, table)?)
}

fn table(all: &Topics) -> String {
    let holds_head = if all.topics.iter().any(|topic| !topic.owners.is_empty()) { "holds" } else { "" };
    let mut table = Table::new([
        "topic",
        "partitions",
        "replicas",
        "durability",
        "size",
        "on all nodes",
        "records",
        "last write",
        "last read",
        holds_head,
    ]);
    for topic in &all.topics {
        let [size, on_all_nodes, records, last_write] = match &topic.usage {
            Some(usage) => figures(usage, topic.partitions),
            None => ["?"; 4].map(str::to_owned),
        };
        table.row([
            topic.name.clone(),
            topic.partitions.to_string(),
            topic.settings.replicas.to_string(),
            topic.settings.durability.to_owned(),
            size,
            on_all_nodes,
            records,
            last_write,
            topic.usage.as_ref().map_or_else(|| "?".to_owned(), last_read),
            holds_text(topic),
        ]);
    }
    table.to_string()
}

/// A shared topic may have thousands of owners, so only the first is named.
fn holds_text(topic: &Topic) -> String {
    match topic.owners.as_slice() {
        [] => String::new(),
        [only] => only.text(),
        [first, others @ ..] => format!("{} and {} more", first.text(), others.len()),
    }
}

/// The usage of one topic. Also sets the sizes of its `partitions`. Warns if the usage is incomplete or unknown.
pub(super) async fn of_topic(
    client: &Client,
    topic: &v1::DescribeTopicResponse,
    partitions: &mut [Partition],
) -> Option<Usage> {
    let reports = gather(client, Some(&topic.name)).await?;
    reports.attach_sizes(&topic.id, partitions);

    let usage = reports.of(topic);
    warn_if_incomplete(std::iter::once(&usage));
    Some(usage)
}

/// The usage as one line.
pub(super) fn summary(usage: &Usage, partitions: usize) -> String {
    let [size, on_all_nodes, records, last_write] = figures(usage, partitions);
    format!(
        "size {size} ({on_all_nodes} on all nodes), records {records}, last write {last_write}, last read {}",
        last_read(usage)
    )
}

/// A failure is only a warning, because the rest of the output is useful without the usage.
async fn gather(client: &Client, topic: Option<&str>) -> Option<UsageReports> {
    let reports = UsageReports::gather(client, topic).await;
    if let Err(error) = &reports {
        output::diagnose(format_args!("warning: size, records and last write are unknown: {error}"));
    }
    reports.ok()
}

/// A size without a space, so that it is one field for `awk`.
pub(super) fn size_field(bytes: u64) -> String {
    rounded_size_text(bytes as f64).replace(' ', "")
}

/// The size, the size on all nodes, the records and the last write. An incomplete figure ends with `?`.
fn figures(usage: &Usage, partitions: usize) -> [String; 4] {
    let from_leaders = |figure: String| match usage.reported_partitions {
        0 => "?".to_owned(),
        reported if reported == partitions => figure,
        _ => figure + "?",
    };
    let replicas_mark = if usage.missing_nodes.is_empty() { "" } else { "?" };

    [
        from_leaders(size_field(usage.local_bytes)),
        size_field(usage.replica_bytes) + replicas_mark,
        from_leaders(usage.records.to_string()),
        from_leaders(usage.last_write_ms.map_or_else(|| "-".to_owned(), time_text)),
    ]
}

/// The last read. It ends with `?` if a node that has restarted or not reported may have served a later one.
fn last_read(usage: &Usage) -> String {
    match (usage.last_read_ms, usage.reads_known_since_ms) {
        (Some(read_ms), Some(since_ms)) if read_ms >= since_ms => time_text(read_ms),
        (Some(read_ms), _) => time_text(read_ms) + "?",
        (None, Some(since_ms)) => format!("none since {}", time_text(since_ms)),
        (None, None) => "?".to_owned(),
    }
}

fn warn_if_incomplete<'a>(usages: impl Iterator<Item = &'a Usage>) {
    let incomplete: Vec<_> = usages.filter(|usage| !usage.complete).collect();
    if incomplete.is_empty() {
        return;
    }

    let nodes: BTreeSet<_> = incomplete.iter().flat_map(|usage| &usage.missing_nodes).collect();
    let cause = if nodes.is_empty() {
        "a partition has no leader, or is changing its leader".to_owned()
    } else {
        format!("no report from node {}", list(&Vec::from_iter(nodes)))
    };
    let topics = count(incomplete.len() as u64, "topic");
    output::diagnose(format_args!(
        "warning: the figures of {topics} are incomplete: {cause}; see `busbar cluster status`"
    ));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_read_says_what_a_restart_or_a_silent_node_hides() {
        let text = |last_read_ms, reads_known_since_ms| {
            last_read(&Usage { last_read_ms, reads_known_since_ms, ..Usage::default() })
        };
        assert_eq!(text(Some(2_000), Some(1_000)), time_text(2_000));
        assert_eq!(text(Some(2_000), Some(3_000)), time_text(2_000) + "?");
        assert_eq!(text(Some(2_000), None), time_text(2_000) + "?");
        assert_eq!(text(None, Some(3_000)), format!("none since {}", time_text(3_000)));
        assert_eq!(text(None, None), "?");
    }

    #[test]
    fn only_incomplete_figures_are_marked() {
        let mut usage =
            Usage { local_bytes: 1536, replica_bytes: 3072, records: 7, reported_partitions: 2, ..Usage::default() };
        assert_eq!(figures(&usage, 2), ["1.5KiB", "3.0KiB", "7", "-"]);

        usage.missing_nodes = vec![3];
        assert_eq!(figures(&usage, 2), ["1.5KiB", "3.0KiB?", "7", "-"]);
        assert_eq!(figures(&usage, 3), ["1.5KiB?", "3.0KiB?", "7?", "-?"]);

        usage.reported_partitions = 0;
        assert_eq!(figures(&usage, 2), ["?", "3.0KiB?", "?", "?"]);
    }
}

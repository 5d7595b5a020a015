//! Formats a sample of `busbar top` as lines of text. Names come from clients, so none reaches the terminal unescaped.

use busbar_views::{
    cluster::{Cluster, Node},
    flow::{AppliedPolicy, Flow, ProducerFlow, TopicFlow},
};

use super::Sample;
use crate::{
    output::{Table, count, list, printable},
    units::{age_text, rounded_size_text as bytes},
};

/// A longer name is cut, so that it does not push the numbers off the screen.
const NAME_CHARS_MAX: usize = 40;
const PROBLEMS_SHOWN_MAX: usize = 3;
/// A table keeps its head, and one row or the number of hidden rows.
const TABLE_LINES_MIN: usize = 2;

/// The sample in about `height` lines. The tables share them, and each says how many rows it leaves out.
pub(super) fn lines(Sample { cluster, flow }: &Sample, height: usize) -> Vec<String> {
    let mut lines = head(cluster.as_ref(), flow);
    let tables = tables_with_rows(cluster.as_ref(), flow);

    // Each table has an empty line before it.
    let space = height.saturating_sub(lines.len() + tables.len());
    let table_lines_max = lines_per_table(&tables, space);
    for mut table in tables {
        if table.len() > table_lines_max {
            let hidden = table.split_off(table_lines_max - 1).len();
            table.push(format!("({hidden} more)"));
        }
        lines.push(String::new());
        lines.append(&mut table);
    }
    lines
}

/// The lines of each table that has more than its head.
fn tables_with_rows(cluster: Option<&Cluster>, flow: &Flow) -> Vec<Vec<String>> {
    let mut tables = Vec::new();
    for table in cluster.map(nodes).into_iter().chain([topics(flow), producers(flow), groups(flow), principals(flow)]) {
        let lines: Vec<String> = table.to_string().lines().map(str::to_owned).collect();
        if lines.len() > 1 {
            tables.push(lines);
        }
    }
    tables
}

/// The highest limit on each table's lines with which all tables fit into `space` lines, or else the lowest limit.
fn lines_per_table(tables: &[Vec<String>], space: usize) -> usize {
    let longest = tables.iter().map(Vec::len).max().unwrap_or(0);
    for limit in (TABLE_LINES_MIN..=longest).rev() {
        let total: usize = tables.iter().map(|table| table.len().min(limit)).sum();
        if total <= space {
            return limit;
        }
    }
    TABLE_LINES_MIN
}

/// A note if [`lines`] cuts the list of problems.
pub(super) fn hidden_problems(sample: &Sample) -> Option<String> {
    let total = sample.cluster.as_ref()?.problems.len();
    (total > PROBLEMS_SHOWN_MAX).then(|| format!("{PROBLEMS_SHOWN_MAX} of {total} problems are shown; see -o json"))
}

fn head(cluster: Option<&Cluster>, flow: &Flow) -> Vec<String> {
    let total = |rate: fn(&TopicFlow) -> f64| flow.topics.iter().map(rate).sum::<f64>();
    let mut lines = vec![format!(
        "{}{}, in {} records/s {}/s, out {} records/s {}/s",
        cluster.map(|cluster| format!("cluster {}: ", name(&cluster.cluster))).unwrap_or_default(),
        count(flow.topics.len() as u64, "topic"),
        number(total(|topic| topic.records_per_second)),
        bytes(total(|topic| topic.bytes_per_second)),
        number(total(|topic| topic.read_records_per_second)),
        bytes(total(|topic| topic.read_bytes_per_second)),
    )];

    match cluster {
        Some(cluster) => {
            let problems = cluster.problems.iter().take(PROBLEMS_SHOWN_MAX);
            lines.extend(problems.map(|problem| format!("{}: {}", problem.severity, printable(&problem.message))));
        }
        None if flow.unreachable_nodes.is_empty() => {}
        None => lines.push(format!("warning: no response from nodes {}", list(&flow.unreachable_nodes))),
    }
    if flow.groups.iter().any(|group| group.lag_partial) {
        lines.push("warning: the lag may be too low in topics with leaderless partitions".to_owned());
    }
    lines
}

fn nodes(cluster: &Cluster) -> Table {
    let mut table = Table::new([
        "node",
        "state",
        "leaders",
        "in/s",
        "bytes in/s",
        "out/s",
        "bytes out/s",
        "p50",
        "p99",
        "disk free",
    ]);
    for node in &cluster.nodes {
        let rates = node.rates.as_ref();
        let none = || "-".to_owned();
        let millis = |latency: Option<f64>| latency.map_or_else(none, |ms| format!("{ms:.1} ms"));
        table.row([
            node.id.to_string(),
            state(node).to_owned(),
            node.leaders.to_string(),
            rates.map_or_else(none, |rates| number(rates.records_per_second)),
            rates.map_or_else(none, |rates| bytes(rates.bytes_per_second)),
            rates.map_or_else(none, |rates| number(rates.read_records_per_second)),
            rates.map_or_else(none, |rates| bytes(rates.read_bytes_per_second)),
            millis(rates.and_then(|rates| rates.latency_p50_ms)),
            millis(rates.and_then(|rates| rates.latency_p99_ms)),
            node.disk.as_ref().map_or_else(none, |disk| bytes(disk.free_bytes as f64)),
        ]);
    }
    table
}

fn state(node: &Node) -> &'static str {
    match node {
        Node { alive: false, .. } => "down",
        Node { stalled: true, .. } => "stalled",
        Node { draining: true, .. } => "draining",
        Node { ready: Some(false), .. } => "not ready",
        _ => "up",
    }
}

fn topics(flow: &Flow) -> Table {
    let mut table = Table::new([
        "topic",
        "partitions",
        "in/s",
        "bytes in/s",
        "out/s",
        "bytes out/s",
        "failed/s",
        "batches/s",
        "mean batch",
    ]);
    for topic in &flow.topics {
        table.row([
            name(&topic.name),
            match topic.leaderless {
                0 => topic.partitions.to_string(),
                leaderless => format!("{} ({leaderless} leaderless)", topic.partitions),
            },
            number(topic.records_per_second),
            bytes(topic.bytes_per_second),
            number(topic.read_records_per_second),
            bytes(topic.read_bytes_per_second),
            number(topic.failures_per_second),
            number(topic.batches_per_second),
            mean_batch(topic),
        ]);
    }
    table
}

/// `1.5 KiB, 12 records`.
fn mean_batch(topic: &TopicFlow) -> String {
    let batches = topic.batches_per_second;
    if batches <= 0.0 {
        return "-".to_owned();
    }
    format!("{}, {} records", bytes(topic.bytes_per_second / batches), number(topic.records_per_second / batches))
}

fn producers(flow: &Flow) -> Table {
    let mut table =
        Table::new(["producer", "via", "topic", "in/s", "bytes in/s", "failed/s", "throttled/s", "policies"]);
    for edge in &flow.producers {
        table.row([
            name(&producer_name(edge)),
            name(&edge.protocol),
            name(&edge.topic),
            number(edge.records_per_second),
            bytes(edge.bytes_per_second),
            match &edge.last_failure {
                Some(reason) if edge.failures_per_second > 0.0 => {
                    format!("{} {}", number(edge.failures_per_second), name(reason))
                }
                _ => number(edge.failures_per_second),
            },
            number(edge.throttled_per_second),
            policies(&edge.policies),
        ]);
    }
    table
}

fn producer_name(ProducerFlow { principal, client, .. }: &ProducerFlow) -> String {
    match (principal.as_str(), client.as_str()) {
        ("", _) => "(others)".to_owned(),
        (only, "") | (busbar_proto::ANONYMOUS, only) => only.to_owned(),
        _ => format!("{principal}/{client}"),
    }
}

fn groups(flow: &Flow) -> Table {
    let mut table = Table::new([
        "group",
        "topic",
        "members",
        "done/s",
        "lag",
        "lag in time",
        "failed/s",
        "dead/s",
        "policies",
        "behind",
        "delayed",
    ]);
    for edge in &flow.groups {
        table.row([
            name(&edge.group),
            name(&edge.topic),
            edge.members.to_string(),
            number(edge.records_per_second),
            edge.lag.to_string(),
            format!("{:.1} s", edge.lag_seconds),
            number(edge.failures_per_second),
            number(edge.dead_letters_per_second),
            policies(&edge.policies),
            age_text(edge.behind_seconds),
            edge.delayed.to_string(),
        ]);
    }
    table
}

fn principals(flow: &Flow) -> Table {
    let mut table = Table::new(["principal", "topic", "in/s", "bytes in/s", "out/s", "bytes out/s"]);
    // Without logins, the table would only repeat that of the topics.
    if flow.principals.iter().all(|used| used.principal == busbar_proto::ANONYMOUS) {
        return table;
    }

    for used in &flow.principals {
        table.row([
            name(&used.principal),
            name(&used.topic),
            number(used.records_per_second),
            bytes(used.bytes_per_second),
            number(used.read_records_per_second),
            bytes(used.read_bytes_per_second),
        ]);
    }
    table
}

fn policies(policies: &[AppliedPolicy]) -> String {
    list(&policies.iter().map(|policy| name(&policy.name)).collect::<Vec<_>>())
}

fn name(text: &str) -> String {
    let text = printable(text);
    match text.char_indices().nth(NAME_CHARS_MAX) {
        Some((end, _)) => format!("{}...", &text[..end]),
        None => text,
    }
}

/// `0`, `0.4`, `950`, `12.3k`.
fn number(value: f64) -> String {
    match value {
        ..0.05 => "0".to_owned(),
        ..9.95 => format!("{value:.1}"),
        ..9_999.5 => format!("{value:.0}"),
        ..999_950.0 => format!("{:.1}k", value / 1e3),
        _ => format!("{:.2}M", value / 1e6),
    }
}

#[cfg(test)]
mod tests {
    use busbar_client::{ClusterTraffic, ops};

    use super::*;

    fn sample(groups: impl IntoIterator<Item = String>) -> Sample {
        let mut node = ops::GetTrafficResponse::default();
        node.topics.push(ops::TopicTraffic::default());
        for name in groups {
            let mut group = ops::GroupTraffic::default();
            group.group = name;
            node.groups.push(group);
        }
        let mut traffic = ClusterTraffic::default();
        traffic.nodes.push(node);
        Sample { cluster: None, flow: Flow::new(&traffic, usize::MAX) }
    }

    #[test]
    fn a_name_can_not_control_the_terminal() {
        let text = lines(&sample(["\u{1b}[2J\n\u{9b}\u{202e}é".to_owned()]), usize::MAX).join("|");
        assert!(text.contains(r"|\u{1b}[2J\n\u{9b}\u{202e}é "), "{text}");
        assert!(!text.contains(char::is_control), "{text}");
    }

    #[test]
    fn a_long_table_takes_the_lines_that_the_short_ones_leave() {
        let sample = sample((0..100).map(|number| format!("g{number}")));
        let fitted = lines(&sample, 20);
        assert_eq!((fitted.len(), fitted[19].as_str()), (20, "(87 more)"));
        assert_eq!([usize::MAX, 0].map(|height| lines(&sample, height).len()), [106, 7]);
    }

    #[test]
    fn numbers_are_short() {
        assert_eq!([-0.0, 0.42, 950.2, 12_345.0, 2.5e6].map(number), ["0", "0.4", "950", "12.3k", "2.50M"]);
        assert_eq!([-0.0, 1_536.0, 3e9].map(bytes), ["0 B", "1.5 KiB", "2.8 GiB"]);
    }
}

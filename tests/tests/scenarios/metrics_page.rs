//! Generates `docs/reference/METRICS.md` from the scrapes of a node and a push sidecar.
//!
//! Invariant: a metric that the page lists must still be exported, also when the page is rewritten.

use std::time::Duration;

use anyhow::{Context, ensure};
use busbar_client::PullOptions;
use busbar_tests::{
    cli::Busbar,
    http::{HTTP_PORT, Scrape},
    manual,
    node::free_address,
    process::ProcessCluster,
    wait::eventually,
};
use tokio::net::TcpListener;

const LIMIT: Duration = Duration::from_secs(60);
const PAGE: &str = "docs/reference/METRICS.md";
/// A change of its settings gives the sidecar an action to count.
const POLICY: &[u8] = b"name: p\ngroups: [billing]\nredelivery: {max_deliveries: 9}";

/// The labels of the metrics that have no series in the test's cluster. A scrape has their types and help texts.
const RARE_LABELS: &[(&str, &[&str])] = &[
    ("busbar_group_dead_letters_failing", &["group", "topic"]),
    ("busbar_group_unavailable_records", &["group", "topic"]),
    ("busbar_healing_moves_total", &["cause"]),
    ("busbar_injected_faults_total", &["policy", "version", "fault"]),
    ("busbar_storage_quota_limit", &["policy", "resource"]),
    ("busbar_storage_quota_refusals_total", &["policy"]),
    ("busbar_storage_quota_used", &["policy", "resource"]),
    ("busbar_throttled_requests_total", &["policy", "version", "limit"]),
    ("busbar_throttled_seconds_total", &["policy", "version", "limit"]),
    ("busbar_tls_certificate_expiry_time_seconds", &["file"]),
    ("busbar_topic_transaction_age_seconds", &["topic"]),
    ("busbar_transaction_age_seconds", &["transactional_id"]),
];

const INTRODUCTION: &str = "# Metrics

This page is generated from the help texts in `/metrics` by `make manual`.

[Monitoring](../operating/MONITORING.md) shows how to set up Prometheus. A scrape reads only the node's own state, and
wakes no partition. During recovery, a node exports only `busbar_build_info`, its readiness and the process metrics.

A node labels at most 1,000 topics; further and unknown topics count under `__other`. The series of a deleted topic,
group or policy version disappear. No label has a topic's partition or a client's address.
";

struct Section {
    /// The heading, and the text before the table.
    text: &'static str,
    /// The beginnings of the metrics' names after `busbar_`. The first section with a match lists a metric.
    prefixes: &'static [&'static str],
}

const SECTIONS: &[Section] = &[
    Section {
        text: "Records and latency

Sum these over the nodes. Records that are in flight when their leader fails may be stored without being counted. The
buckets of the histograms double from 64 µs to 16.8 s.",
        prefixes: &["published_", "publish_errors", "read_", "follower_", "publish_", "replication_", "fsync_"],
    },
    Section {
        text: "Principals

Sum these over the nodes. A node labels 2,000 pairs of a principal and a topic. Further pairs count under the topic
`__other`, and beyond 500 principals there, under the principal `__other`. A full table drops the pairs that were unused
for an hour.",
        prefixes: &["principal_"],
    },
    Section {
        text: "The cluster

Each node reports its view of the whole cluster, so don't sum these. The shards of consumer groups count as
partitions.",
        prefixes: &["peer_", "catalog_", "partitions", "raft_", "leaderless_", "moving_", "unhealed_", "unrelieved_"],
    },
    Section {
        text: "A node's partitions and replicas

A Raft group counts as one replica on a node, however many partitions share the group.",
        prefixes: &[
            "led_",
            "under_replicated_",
            "max_replica_",
            "replicas",
            "hibernating_",
            "unavailable_",
            "catching_up_",
            "conflicting_",
            "healing_",
            "relayed_",
        ],
    },
    Section {
        text: "Keys

Leaders count the [calls by key](../guides/KEYS.md). Each replica has its own key index.",
        prefixes: &["key_"],
    },
    Section {
        text: "Consumer groups

A group's coordinator exports these, so the series move between nodes: take `max by (group, topic)`. The ends of
partitions are up to a second old, and a leaderless partition is left out unless the coordinator has a replica of it.
Beyond 1,000 series, a node prefers the groups that were in use within the last hour, and then those that lag most.
A delayed record counts as lag until the coordinator has read its delivery time. The coordinator stops reading once a
partition has 10,000 more due records than delayed ones.

For a Kafka group, `busbar_group_lag_*` cover only the partitions with a committed offset, and the seconds count from
the commit that last moved the offset. The other metrics count a partition without an offset from its log start.",
        prefixes: &["group_unfinished_", "group_delayed_", "group_behind_", "group_lag_", "group_", "reset_"],
    },
    Section {
        text: "Queues

A queue's coordinator asks the partitions' leaders every 5 s: take `max by (group, topic)`. The gauges leave out a
partition whose leader does not respond. The counters with labels continue on the next coordinator. Beyond 1,000
series, a node prefers the queues with failing dead letters, and then those with the most waiting records.",
        prefixes: &["queue_"],
    },
    Section {
        text: "Transactions

A shard's leader exports these. `busbar_transactions_total` continues on the next leader: take
`max by (shard, outcome)`.",
        prefixes: &["transaction", "open_transactions", "topic_transaction_", "retention_aborted_"],
    },
    Section {
        text: "Tables

Every node exports the catalog's [tables](LIMITS.md#shared-tables) under the shard `catalog`, and a shard's leader
exports that shard's tables. The shard `partitions` stands for the fullest partition that the node leads. When a table
is over three quarters full, the node logs `a table is near its limit` with the partition's name.",
        prefixes: &["table_", "expired_", "deleted_", "evicted_", "trash_"],
    },
    Section {
        text: "Disk and repair",
        prefixes: &[
            "disk_",
            "topic_size_",
            "batch_limit_",
            "journal_",
            "tail_cache_",
            "direct_read_",
            "sendfile_",
            "incomplete_",
            "damaged_",
            "unrepaired_",
            "repaired_",
        ],
    },
    Section {
        text: "Remote storage

Each node reports the Raft groups that it leads: take the maximum of the times, and sum the others. Beyond 1,000 topics,
those that are least late share `__other`, which reports the worst times among them.",
        prefixes: &["remote_upload_", "remote_"],
    },
    Section {
        text: "Admission and connections

Kafka connections, and those that the HTTP gateway makes for its callers, count as connections on the client port.",
        prefixes: &["admission_", "connection", "requests_", "client_list_"],
    },
    Section {
        text: "Policies

The label `limit` is the limit's key in the policy, such as `publish_records_per_second`. A limit per hour has the
corresponding key per second. Kafka's quotas count as the policy `client quota`.",
        prefixes: &["throttled_", "storage_quota_", "injected_"],
    },
    Section { text: "Security", prefixes: &["audit_", "log_dropped_", "tls_", "jwt_"] },
    Section {
        text: "Node and process",
        prefixes: &["build_", "node_", "feature_", "supported_", "ready", "readiness_", "memory_", "process_"],
    },
    Section {
        text: "The push sidecar

[`busbar push --listen`](../guides/PUSH.md) serves these. If the status is `wrong_cluster`, restart the sidecar.",
        prefixes: &["push_"],
    },
];

struct Metric {
    name: String,
    row: String,
}

/// The label names of the first series with this name.
fn labels_of<'a>(scrape: &'a Scrape, series: &str) -> Option<Vec<&'a str>> {
    let mut samples = scrape.0.lines().filter_map(|line| line.strip_prefix(series));
    let sample = samples.find(|rest| rest.starts_with([' ', '{']))?;
    let pairs = sample.trim_start_matches('{').split(',').filter_map(|pair| pair.split_once('='));
    Some(pairs.map(|(label, _)| label).collect())
}

fn metrics_of(scrape: &Scrape) -> anyhow::Result<Vec<Metric>> {
    let types = scrape.types();
    let mut metrics = Vec::new();
    for (family, help) in scrape.0.lines().filter_map(|line| line.strip_prefix("# HELP ")?.split_once(' ')) {
        let kind = *types.get(family).context("a metric has no type")?;
        // The sidecar writes OpenMetrics, which declares a counter without its suffix.
        let suffix = if kind == "counter" && !family.ends_with("_total") { "_total" } else { "" };
        let name = format!("{family}{suffix}");

        let series = if kind == "histogram" { format!("{name}_count") } else { name.clone() };
        let rare = RARE_LABELS.iter().find(|(rare, _)| *rare == name).map(|(_, labels)| labels.to_vec());
        let labels = labels_of(scrape, &series).or(rare);
        let labels = labels.with_context(|| format!("{name} has no series: add its labels to RARE_LABELS"))?;
        let labels: Vec<_> = labels.iter().map(|label| format!("`{label}`")).collect();

        let row = format!("| `{name}` | {kind} | {} | {help} |\n", labels.join(", "));
        metrics.push(Metric { name, row });
    }
    Ok(metrics)
}

fn render(mut metrics: Vec<Metric>) -> anyhow::Result<String> {
    let mut page = INTRODUCTION.to_owned();
    for section in SECTIONS {
        page += &format!("\n## {}\n\n| metric | type | labels | meaning |\n|---|---|---|---|\n", section.text);
        for prefix in section.prefixes {
            let start = format!("busbar_{prefix}");
            page.extend(metrics.extract_if(.., |metric| metric.name.starts_with(&start)).map(|metric| metric.row));
        }
    }

    let left: Vec<_> = metrics.iter().map(|metric| &metric.name).collect();
    ensure!(left.is_empty(), "no section has a prefix for {left:?}");
    Ok(page)
}

/// Scrapes until all metrics have their labels. The sidecar declares some metrics only once they have a series.
async fn all_metrics(addresses: &[String]) -> anyhow::Result<Vec<Metric>> {
    let page = manual::read(PAGE);
    let listed: Vec<_> = page.lines().filter_map(|line| line.strip_prefix("| `")?.split_once('`')).collect();

    eventually(LIMIT, "all metrics are exported", || async {
        let metrics = metrics_of(&Scrape::of(addresses).await?)?;
        for (name, _) in &listed {
            let is_exported = metrics.iter().any(|metric| metric.name == *name);
            ensure!(is_exported, "{PAGE} lists {name}, and a released metric never goes away");
        }
        Ok(metrics)
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_generated_page_lists_every_metric() -> anyhow::Result<()> {
    let bucket = tempfile::tempdir()?;
    std::fs::write(bucket.path().join(".busbar-bucket"), "")?;
    let remote = format!("file://{}", bucket.path().display());
    let cluster = ProcessCluster::start_with(1, &[HTTP_PORT, ("groups.shards", "1"), ("remote.url", &remote)]).await?;
    let client = cluster.client().await?;
    let busbar = Busbar::new(cluster.servers());
    busbar.text(&["topic", "create", "orders", "--remote", "--replicas", "1"]).await?;
    busbar.text(&["pub", "orders", "a"]).await?;
    client.queue("jobs").pull(&["orders"], PullOptions::default()).await?;

    // The service never responds.
    let service = TcpListener::bind("127.0.0.1:0").await?;
    let url = format!("http://{}/", service.local_addr()?);
    let monitor = free_address()?;
    let mut sidecar = busbar.start(&["push", "orders", "--group", "billing", "--to", &url, "--listen", &monitor])?;
    sidecar.wait_for_stderr("pushing topic orders").await?;
    busbar.run_with_input(&["policy", "apply", "-f", "-"], POLICY).await?.success()?;

    let mut addresses = cluster.http_addresses();
    addresses.push(monitor);
    manual::check_generated(PAGE, &render(all_metrics(&addresses).await?)?);

    drop(sidecar);
    cluster.finish().await
}

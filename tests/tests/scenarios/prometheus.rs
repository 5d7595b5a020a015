//! The alert rules and the dashboard in `docker/`, against a real Prometheus that scrapes a cluster. `.ci/deps` installs
//! Prometheus.

use std::{collections::BTreeSet, fs, path::Path, process::Stdio, time::Duration};

use anyhow::{Context as _, ensure};
use busbar_tests::{
    cli::run,
    http::{HTTP_PORT, Scrape, get},
    node::free_address,
    process::{FAST_FAILOVER, ProcessCluster},
    wait::{eventually, within},
};
use serde_json::Value;
use tokio::process::{Child, Command};

use crate::tls_support::{Pki, path_text};

const LIMIT: Duration = Duration::from_secs(90);
const CONFIG: &str = include_str!("../../../docker/prometheus.yml");
const ALERTS: &str = include_str!("../../../docker/alerts.yml");
const ALERT_TESTS: &str = include_str!("alerts_test.yml");
const DASHBOARD: &str = include_str!("../../../docker/grafana/dashboard.json");
const MANUAL: &str = "docs/operating/MONITORING.md";

/// A Prometheus server with the shipped configuration, killed on drop.
struct Prometheus {
    address: String,
    _process: Child,
}

impl Prometheus {
    /// Changes only the targets and the intervals.
    fn start(dir: &Path, targets: &[String]) -> anyhow::Result<Self> {
        let (head, _) = CONFIG.split_once("targets: ").context("the configuration has no targets")?;
        fs::write(dir.join("prometheus.yml"), format!("{}targets: {targets:?}\n", head.replace(": 5s", ": 1s")))?;
        fs::write(dir.join("alerts.yml"), ALERTS)?;
        let address = free_address()?;
        let mut command = Command::new("prometheus");
        command.args(["--config.file=prometheus.yml", "--storage.tsdb.path=data", "--log.level=warn"]);
        command.arg(format!("--web.listen-address={address}")).current_dir(dir).stdin(Stdio::null());
        let process = command.kill_on_drop(true).spawn().context("can't run prometheus: install it with .ci/deps")?;
        Ok(Self { address, _process: process })
    }

    async fn api(&self, path: &str) -> anyhow::Result<Value> {
        let (status, body) = get(&self.address, &format!("/api/v1/{path}")).await?;
        ensure!(status == 200, "{status}: {body}");
        Ok(serde_json::from_str::<Value>(&body)?["data"].take())
    }

    /// The series that a query returns now.
    async fn query(&self, query: &str) -> anyhow::Result<Vec<Value>> {
        let escaped: String = query.bytes().map(|byte| format!("%{byte:02X}")).collect();
        let mut data = self.api(&format!("query?query={escaped}")).await.with_context(|| query.to_owned())?;
        Ok(serde_json::from_value(data["result"].take())?)
    }

    /// Waits until a query returns a series, and returns the first one.
    async fn wait_for(&self, query: &str) -> anyhow::Result<Value> {
        eventually(LIMIT, query, || async { self.query(query).await?.into_iter().next().context("no series") }).await
    }
}

async fn promtool(dir: &Path, arguments: &[&str], input: Stdio) -> anyhow::Result<()> {
    let mut command = Command::new("promtool");
    command.args(arguments).current_dir(dir).stdin(input).kill_on_drop(true);
    let output = within(LIMIT, "promtool, which .ci/deps installs", async { Ok(command.output().await?) }).await?;
    let text = [output.stdout, output.stderr].concat();
    ensure!(output.status.success(), "promtool {arguments:?}: {}", String::from_utf8_lossy(&text));
    Ok(())
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

/// Every query returns series, and those have the labels that its legend names.
async fn check_dashboard(prometheus: &Prometheus) -> anyhow::Result<()> {
    let dashboard: Value = serde_json::from_str(DASHBOARD)?;
    let targets: Vec<&Value> = items(&dashboard["panels"]).flat_map(|panel| items(&panel["targets"])).collect();
    assert_eq!(targets.len(), DASHBOARD.matches("\"expr\"").count());
    for target in targets {
        let query = target["expr"].as_str().context("no query")?;
        let series = prometheus.wait_for(&query.replace("$job", "busbar").replace("$__rate_interval", "1m")).await?;
        let legend = target["legendFormat"].as_str().unwrap_or_default();
        for (label, _) in legend.split("{{").filter_map(|part| part.split_once("}}")) {
            ensure!(series["metric"][label].is_string(), "{query} has no label {label}: {series}");
        }
    }
    Ok(())
}

/// The left side of every rule's comparison returns series, so no rule is silent because of a wrong name or label.
async fn check_rules(prometheus: &Prometheus) -> anyhow::Result<()> {
    let manual = busbar_tests::manual::read(MANUAL);
    let loaded = prometheus.api("rules").await?;
    let rules: Vec<&Value> = items(&loaded["groups"]).flat_map(|group| items(&group["rules"])).collect();
    assert_eq!(rules.len(), ALERTS.matches("- alert: ").count());
    for rule in rules {
        let name = rule["name"].as_str().context("no name")?;
        let query = rule["query"].as_str().context("no query")?;
        ensure!(manual.contains(&format!("### {name}\n")), "{MANUAL} does not describe {name}");
        // This series exists only during the fault, in which the delivery suite checks its name and labels.
        if query.contains("busbar_group_dead_letters_failing") {
            continue;
        }

        // With `bool`, a comparison returns its series whether it holds or not.
        let comparisons = [" == ", " > ", " < "];
        let operator = comparisons.iter().find(|operator| query.contains(**operator)).context("no comparison")?;
        let series = prometheus.wait_for(&query.replace(operator, &format!("{operator}bool "))).await?;
        let summary = rule["annotations"]["summary"].as_str().context("no summary")?;
        for (label, _) in summary.split("$labels.").skip(1).filter_map(|part| part.split_once(' ')) {
            ensure!(series["metric"][label].is_string(), "{name} has no label {label}: {series}");
        }
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Prometheus"]
async fn prometheus_scrapes_a_cluster_and_fires_when_a_node_is_killed() -> anyhow::Result<()> {
    // A certificate gives its alert a series. Permissive nodes still accept plaintext.
    let pki = Pki::new()?;
    let cert = pki.path("cert_file");
    let key = pki.path("key_file");
    let tls =
        [("security.mode", "permissive"), ("tls.cert_file", path_text(&cert)?), ("tls.key_file", path_text(&key)?)];
    let bucket = tempfile::tempdir()?;
    let url = format!("file://{}", bucket.path().display());
    let settings = [HTTP_PORT, ("groups.shards", "1"), ("remote.url", &url)];
    let mut cluster = ProcessCluster::start_with(3, &[FAST_FAILOVER, &settings, &tls].concat()).await?;
    let dir = tempfile::tempdir()?;
    let servers = cluster.servers();
    let prometheus = Prometheus::start(dir.path(), &cluster.http_addresses())?;
    run(&["topic", "create", "orders", "--remote", "--server", &servers]).await?.success()?;
    run(&["pub", "orders", "a", "--server", &servers]).await?.success()?;
    // A delayed record gives its query a series.
    run(&["pub", "orders", "b", "--deliver-after", "1h", "--server", &servers]).await?.success()?;
    run(&["sub", "orders", "--group", "billing", "--count", "1", "--server", &servers]).await?.success()?;
    // A quota gives its alert a series.
    let quota = dir.path().join("quota.yaml");
    fs::write(&quota, "name: shop\ntopics: [orders]\nstorage_quota: {topics: 20}\n")?;
    run(&["policy", "apply", "-f", path_text(&quota)?, "--server", &servers]).await?.success()?;
    let client = cluster.client().await?;
    client.queue("jobs").pull(&["orders"], busbar_client::PullOptions::default()).await?;
    let mut producer = client.transactional_producer().id("slow \"one\"").timeout(5 * LIMIT).build().await?;
    let mut transaction = producer.begin().await?;
    transaction.send("orders", "c").await?.await?;

    promtool(dir.path(), &["check", "rules", "alerts.yml"], Stdio::null()).await?;
    fs::write(dir.path().join("alerts_test.yml"), ALERT_TESTS)?;
    promtool(dir.path(), &["test", "rules", "alerts_test.yml"], Stdio::null()).await?;
    for address in cluster.http_addresses() {
        let file = dir.path().join("metrics.txt");
        fs::write(&file, Scrape::of(&[address]).await?.0)?;
        promtool(dir.path(), &["check", "metrics"], fs::File::open(&file)?.into()).await?;
    }
    prometheus.wait_for(r#"sum(busbar_published_records_total{topic="orders"}) == 3 and sum(up) == 3"#).await?;
    check_dashboard(&prometheus).await?;
    check_rules(&prometheus).await?;
    prometheus.wait_for(r#"busbar_transaction_age_seconds{transactional_id='slow "one"'}"#).await?;
    prometheus.wait_for(r#"busbar_topic_transaction_age_seconds{topic="orders"}"#).await?;
    assert!(transaction.commit().await.is_committed());
    prometheus.wait_for(r#"busbar_transactions_total{outcome="committed"} == 1"#).await?;
    let firing = r#"ALERTS{alertstate="firing"}"#;
    // On a slow machine, the transaction has been open long enough for an alert, which ends with the next evaluation.
    eventually(LIMIT, "no alert fires in a healthy cluster", || async {
        let alerts = prometheus.query(firing).await?;
        ensure!(alerts.is_empty(), "{alerts:?}");
        Ok(())
    })
    .await?;

    cluster.kill(2).await?;
    prometheus.wait_for(r#"ALERTS{alertname="BusbarNodeDown",alertstate="firing",peer="2"}"#).await?;
    prometheus.wait_for(r#"ALERTS{alertname="BusbarUnderReplicatedPartitions"}"#).await?;
    let critical = prometheus.query(r#"ALERTS{alertstate="firing",severity="critical"}"#).await?;
    let critical: BTreeSet<_> = critical.iter().map(|alert| alert["metric"]["alertname"].to_string()).collect();
    ensure!(critical.is_empty(), "the cluster still works, but these fire: {critical:?}");
    cluster.kill(3).await?;
    for alert in ["BusbarNoQuorum", "BusbarLeaderlessPartitions"] {
        prometheus.wait_for(&format!(r#"ALERTS{{alertname="{alert}"}}"#)).await?;
    }
    cluster.finish().await
}

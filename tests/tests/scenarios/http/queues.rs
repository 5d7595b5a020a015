//! A queue over HTTP, with each request on another node, and its counts in the API, the CLI and the metrics.

use anyhow::ensure;
use busbar_tests::{
    cli::Busbar,
    curl::{Curl, Reply},
    http::{HTTP_PORT, Scrape},
    process::ProcessCluster,
    wait::eventually,
};
use serde_json::{Value, json};

use super::{JSON_LINES, LIMIT, RECORDS, numbers, prepare};

async fn settle(node: &Curl, path: &str, delivery: &Value) -> anyhow::Result<Reply> {
    node.post(&format!("/v1/groups/{path}"), &[], json!({"receipts": [delivery["receipt"]]}).to_string()).await
}

/// Waits for one delivery, which must have this value.
async fn pull(node: &Curl, value: &str) -> anyhow::Result<Value> {
    let body = json!({"topics": ["t"], "queue": true, "lease_ms": 600_000}).to_string();
    let delivery = eventually(LIMIT, "a delivery", || async {
        let delivery = node.post("/v1/groups/q/pull", &[], &body).await?.json()?["deliveries"][0].take();
        ensure!(delivery.is_object());
        Ok(delivery)
    })
    .await?;
    ensure!(delivery["record"]["value"] == value, "wrong value: {delivery}");
    ensure!(delivery["lease_ms"] == 600_000, "lease_ms is not 600_000: {delivery}");
    Ok(delivery)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs curl"]
async fn any_node_settles_the_records_of_a_queue_and_shows_their_counts() -> anyhow::Result<()> {
    let cluster = ProcessCluster::start_with(3, &[HTTP_PORT, ("groups.shards", "1")]).await?;
    let (_client, nodes) = prepare(&cluster, 1).await?;
    let busbar = Busbar::new(cluster.servers());
    let set = ["group", "set", "q", "--key-order", "true", "--window", "50", "-o", "json"];
    let set =
        eventually(LIMIT, "the cluster has queues", || async { busbar.run(&set).await?.success()?.json() }).await?;
    assert_eq!(set["settings"]["share.partition.max.record.locks"], "50");
    let change = r#"{"reset": ["share.partition.max.record.locks"]}"#;
    let settings = nodes[1].send("PATCH", "/v1/groups/q/settings", Some(change)).await?.json()?["settings"].take();
    assert_eq!(settings["busbar.key.order"], "true");
    assert!(settings["share.partition.max.record.locks"].is_null());
    let filtered = json!({"topics": ["t"], "queue": true, "filter": "a = 'b'"}).to_string();
    nodes[0].post("/v1/groups/q/pull", &[], filtered).await?.problem(400, "INVALID_ARGUMENT")?;

    let lines = ["a", "a", "b", "a"].iter().zip(0..).map(|(key, n)| json!({"key": key, "value": format!("{n}")}));
    nodes[0]
        .post(RECORDS, &[JSON_LINES], lines.map(|line| line.to_string() + "\n").collect::<String>())
        .await?
        .json()?;
    let first = pull(&nodes[0], "0").await?;
    let other_key = pull(&nodes[1], "2").await?;
    settle(&nodes[1], "other/ack", &first).await?.problem(400, "INVALID_ARGUMENT")?;
    for node in &nodes[1..] {
        assert_eq!(settle(node, "q/ack", &first).await?.status, 204, "an acknowledgement can be repeated");
    }
    let returned = pull(&nodes[2], "1").await?;
    settle(&nodes[0], "q/nack", &returned).await?.json()?;
    assert_eq!(pull(&nodes[1], "1").await?["attempt"], 2);
    settle(&nodes[2], "q/ack", &returned).await?.problem(409, "STALE_CLAIM")?;
    settle(&nodes[2], "q/reject", &other_key).await?.json()?;

    eventually(LIMIT, "the counts", || async {
        let queue = nodes[0].get("/v1/groups/q", &[]).await?.json()?["queue"].take();
        ensure!(["waiting", "leased", "dead_letters"].iter().all(|name| queue[*name] == 1), "{queue}");
        let scrape = Scrape::of(&cluster.http_addresses()).await?;
        for name in ["waiting_records", "leased_records", "dead_letters_total"] {
            ensure!(scrape.values(&format!(r#"busbar_queue_{name}{{group="q",topic="t"}}"#)) == [1.0], "{name}");
        }
        Ok(())
    })
    .await?;
    assert_eq!(numbers(&nodes[1].get("/v1/topics/t.dlq/records", &[]).await?.lines()?), [2]);
    let text = busbar.text(&["group", "describe", "q"]).await?;
    ensure!(text.contains("1 waiting, 1 leased, 0 delayed, 1 dead, 0 dropped; the oldest is"), "{text}");
    assert_eq!(nodes[1].get("/v1/groups", &[]).await?.json()?["groups"][0]["queue"], true);
    ensure!(busbar.text(&["group", "list"]).await?.contains(" queue "));
    let warned = busbar.run(&["group", "set", "q", "--dead-letter", "missing"]).await?.success()?;
    ensure!(warned.stderr.contains("the dead-letter topic 'missing' does not exist"), "{warned:?}");
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs curl"]
async fn a_pull_names_its_version_in_a_queue_and_in_a_group() -> anyhow::Result<()> {
    let cluster = ProcessCluster::start_with(1, &[HTTP_PORT, ("groups.shards", "1")]).await?;
    let (client, nodes) = prepare(&cluster, 1).await?;
    let node = &nodes[0];

    for group in ["queue", "group"] {
        let policy = json!({"name": group, "canary": {"group": group, "version": "v2", "percent": 10}}).to_string();
        eventually(LIMIT, "a policy", || async { Ok(client.admin().policies().apply(policy.as_str()).await?) }).await?;

        let path = format!("/v1/groups/{group}/pull");
        let body = |version: &str| {
            json!({"topics": ["t"], "queue": group == "queue", "wait_ms": 0, "version": version}).to_string()
        };
        node.post(&path, &[], body("v 2")).await?.problem(400, "INVALID_ARGUMENT")?;
        eventually(LIMIT, "the canary has a member", || async {
            node.post(&path, &[], body("v2")).await?.json()?;
            let described = node.send("GET", &format!("/v1/groups/{group}"), None).await?.json()?;
            ensure!(described["canary"]["members"] == 1, "the worker is not counted: {described}");
            Ok(())
        })
        .await?;
    }
    cluster.finish().await
}

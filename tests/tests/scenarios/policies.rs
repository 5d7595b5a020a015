//! `busbar policy`, and how policies reach running clients.

use std::time::Duration;

use anyhow::{Context, ensure};
use busbar_client::{Client, RunningPolicies, TopicOptions};
use busbar_proto::{Reason, Refusal, ops};
use busbar_tests::{
    cli::{Busbar, CommandOutput},
    process::{FAST_FAILOVER, ProcessCluster},
    wait::{eventually, within},
};
use serde_json::{Value, json};

const LIMIT: Duration = Duration::from_secs(60);
const ORDERS: &str = r#"name: orders
topics: ["orders*"]          # also principals, groups; all optional
timeouts: {delivery: 10s}
retries: {backoff: 50ms, backoff_max: 2s, budget_percent: 20}
breaker: {failures: 5, open_for: 1s}
redelivery: {max_deliveries: 8, lease: 1m}
rate_limit: {publish_records_per_second: 1000}      # also bytes, consuming, connections; per topic or per principal
split:
  - {topic: orders.v2, percent: 20}                 # sticky by key; or `when:` a filter on headers
shadow: {topic: orders.shadow, percent: 100}
fault: {delay: 200ms, delay_percent: 50, abort_percent: 5, duplicate_percent: 1, expires_after: 10m}
canary: {group: billing, version: v2, percent: 10, rollback_above_failure_percent: 5}
"#;

async fn create_topics(client: &Client, names: &[&str]) -> anyhow::Result<()> {
    for name in names {
        client.admin().create_topic(*name, TopicOptions { replicas: 1, ..TopicOptions::default() }).await?;
    }
    Ok(())
}

async fn apply(busbar: &Busbar, file: &str, flags: &[&str]) -> anyhow::Result<CommandOutput> {
    busbar.run_with_input(&[&["policy", "apply", "-f", "-"], flags].concat(), file.as_bytes()).await
}

async fn policy_json(busbar: &Busbar, arguments: &[&str]) -> anyhow::Result<Value> {
    busbar.run(&[&["policy"], arguments, &["-o", "json"]].concat()).await?.success()?.json()
}

fn ensure_refused(output: &CommandOutput, words: &str) -> anyhow::Result<()> {
    ensure!(output.code == Some(1), "exit code is not 1: expected {words:?}: {output:#?}");
    ensure!(output.stderr.contains(words), "no {words:?}: expected {words:?}: {output:#?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_policy_is_applied_changed_rolled_back_and_deleted() -> anyhow::Result<()> {
    let mut cluster = ProcessCluster::start(1).await?;
    let client = cluster.client().await?;
    let busbar = Busbar::new(cluster.servers());
    create_topics(&client, &["orders", "orders.v2"]).await?;
    ensure_refused(&apply(&busbar, ORDERS, &["--dry-run"]).await?, "there is no topic 'orders.shadow'")?;
    create_topics(&client, &["orders.shadow"]).await?;
    let misspelt = apply(&busbar, &ORDERS.replace("open_for", "open_fro"), &[]).await?;
    ensure_refused(&misspelt, "line 5: breaker: unknown key `open_fro`: did you mean `open_for`?")?;

    let created = apply(&busbar, &format!("\u{feff}{}", ORDERS.replace('\n', "\r\n")), &[]).await?.success()?;
    ensure!(created.stdout.starts_with("policy orders created: version 1\n"), "{created:?}");
    ensure!(busbar.text(&["policy", "get", "orders"]).await? == ORDERS);
    let mut printed = policy_json(&busbar, &["get", "orders"]).await?;
    ensure!(apply(&busbar, &printed.to_string(), &[]).await?.stdout == "policy orders unchanged: version 1\n");

    printed["document"]["timeouts"]["delivery"] = json!("20s");
    let tried = apply(&busbar, &printed.to_string(), &["--dry-run"]).await?.success()?.stdout;
    let diff = "- timeouts.delivery: 10s\n+ timeouts.delivery: 20s\n";
    ensure!(tried == format!("policy orders would be changed: version 2 (dry run)\n{diff}"), "{tried}");
    ensure_refused(&apply(&busbar, &printed.to_string(), &["--expect-version", "2"]).await?, "is at version 1")?;
    apply(&busbar, &printed.to_string(), &["--expect-version", "1"]).await?.success()?;
    ensure_refused(&apply(&busbar, "{name: all, timeouts: {delivery: 1s}}", &[]).await?, "overlaps policy 'orders'")?;
    ensure_refused(&busbar.run(&["topic", "delete", "orders.v2"]).await?, "of policy 'orders'")?;

    let rolled_back = busbar.text(&["policy", "rollback", "orders"]).await?;
    ensure!(rolled_back.starts_with("policy orders changed: version 3, a copy of version 1\n"), "{rolled_back}");
    ensure_refused(&busbar.run(&["policy", "get", "order"]).await?, "did you mean 'orders'?")?;
    ensure!(policy_json(&busbar, &["delete", "orders"]).await?["result"] == "deleted");

    cluster.kill_all().await?;
    cluster.restart_all().await?;
    let history = eventually(LIMIT, "the history", || async {
        let history = policy_json(&busbar, &["history", "orders"]).await?;
        ensure!(history[2]["deleted_by"] == "anonymous", "{history}");
        Ok(history)
    });
    ensure!(history.await?[2]["rollback_of"] == 1);
    ensure!(policy_json(&busbar, &["list"]).await? == json!([]));
    ensure!(apply(&busbar, ORDERS, &["-o", "json"]).await?.json()?["version"] == 4);
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn explain_names_the_source_of_each_value() -> anyhow::Result<()> {
    let cluster = ProcessCluster::start(1).await?;
    let busbar = Busbar::new(cluster.servers());
    create_topics(&cluster.client().await?, &["orders", "orders.v2"]).await?;
    let file = "{name: shop, principals: [shop], retries: {backoff: 1s}, split: [{topic: orders.v2, percent: 5}]}\n---\n\
                {name: billing, groups: [billing], redelivery: {lease: 2m}, fault: {delay: 1s, expires_after: 1ms}}";
    apply(&busbar, file, &[]).await?.success()?;
    let shop = ["--principal", "shop"];
    let billing = ["--group", "billing"];
    for (topic, scope, key, expected) in [
        ("orders", shop, "retries.backoff", json!(["1s", "shop", true])),
        ("orders", shop, "timeouts.delivery", json!(["30s", null, true])),
        ("orders", shop, "redelivery.lease", json!(["30s", null, true])),
        ("orders.v2", shop, "split", json!([[{"topic": "orders.v2", "percent": 5.0}], "shop", false])),
        ("orders", billing, "retries.backoff", json!(["10ms", null, true])),
        ("orders", billing, "redelivery.lease", json!(["2m", "billing", true])),
        ("orders", billing, "fault.delay", json!(["1s", "billing", false])),
    ] {
        let explained = policy_json(&busbar, &["explain", "--topic", topic, scope[0], scope[1]]).await?;
        let found = explained["values"].as_array().into_iter().flatten().find(|value| value["key"] == key);
        let found = found.with_context(|| format!("no {key} in {explained}"))?;
        ensure!(json!([found["value"], found["policy"], found["active"]]) == expected, "{found}");
    }
    let again = apply(&busbar, file, &[]).await?.success()?.stdout;
    ensure!(again.contains("shop unchanged"), "no \"shop unchanged\" in: {again}");
    ensure!(again.contains("billing unchanged"), "no \"billing unchanged\" in: {again}");
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deployment_does_not_move_the_end_of_a_fault() -> anyhow::Result<()> {
    let cluster = ProcessCluster::start(1).await?;
    let busbar = Busbar::new(cluster.servers());
    let drill = |delivery: &str| {
        format!("{{name: p, timeouts: {{delivery: {delivery}}}, fault: {{delay: 1s, expires_after: 1ms}}}}")
    };
    let end = async || {
        let stored = policy_json(&busbar, &["get", "p"]).await?;
        ensure!(stored["document"].get("fault_started_at_ms").is_none(), "{stored}");
        stored["fault_expires_at_ms"].as_i64().context("no end")
    };
    apply(&busbar, &drill("1m"), &[]).await?.success()?;
    let first_end = end().await?;

    let edited = apply(&busbar, &drill("2m"), &[]).await?.success()?;
    ensure!(edited.stderr.contains("--restart-fault"), "no advice in: {edited:?}");
    let settings = format!("policies: [{}]", drill("3m"));
    busbar.run_with_input(&["apply", "-f", "-"], settings.as_bytes()).await?.success()?;
    busbar.text(&["policy", "rollback", "p"]).await?;
    assert_eq!(end().await?, first_end);

    let running = cluster.client().await?.policies().await?.current();
    assert_eq!(running.policies()[0].id.version, 4);
    assert_eq!(running.policies()[0].applied_at_ms + 1, first_end);

    let restarted = apply(&busbar, &drill("2m"), &["--restart-fault"]).await?.success()?;
    ensure!(restarted.stdout.contains("version 5, which starts its fault"), "no restart in: {restarted:?}");
    assert!(end().await? > first_end);
    cluster.finish().await
}

async fn wait_for_version(running: &mut RunningPolicies, version: u64) -> anyhow::Result<()> {
    within(LIMIT, &format!("a client has version {version}"), async {
        while running.current().policies().first().is_none_or(|active| active.id.version != version) {
            running.changed().await;
        }
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn running_clients_get_changes_while_a_node_hangs_and_status_lists_them() -> anyhow::Result<()> {
    let cluster = ProcessCluster::start_with(3, FAST_FAILOVER).await?;
    let document = |seconds: u64| format!("{{name: p, timeouts: {{delivery: {seconds}s}}}}");
    let policies = cluster.client().await?.admin().policies();
    eventually(LIMIT, "the first version", || async { Ok(policies.apply(document(31)).await?) }).await?;
    let mut clients = Vec::new();
    for id in cluster.ids() {
        let running = Client::connect(&cluster.node(id)?.address).await?.policies().await?;
        clients.push(running);
    }
    let busbar = Busbar::new(cluster.node(1)?.address.clone());
    let all_run = async |version: u64, unreachable: usize| {
        let output = busbar.run(&["policy", "status", "-o", "json"]).await?;
        ensure!(output.code == Some(i32::from(unreachable > 0)), "{output:#?}");
        let status = output.json()?;
        ensure!(
            status["policies"] == json!([{"name": "p", "version": version, "in_force": true, "clients": 3}]),
            "{status}"
        );
        ensure!(status["unreachable_nodes"].as_array().map(Vec::len) == Some(unreachable), "{status}");
        ensure!(status["clients"][0]["current"] == true, "current is not true: {status}");
        ensure!(status["clients"][0]["principal"] == "anonymous", "principal is not \"anonymous\": {status}");
        Ok(())
    };
    eventually(LIMIT, "all clients are listed", || all_run(1, 0)).await?;

    cluster.pause(3)?;
    eventually(LIMIT, "the second version", || async { apply(&busbar, &document(32), &[]).await?.success() }).await?;
    for running in &mut clients {
        wait_for_version(running, 2).await?;
    }
    eventually(LIMIT, "the clients have moved", || all_run(2, 1)).await?;
    cluster.resume(3)?;

    drop(clients);
    eventually(LIMIT, "dropped clients are not listed", || async {
        let status = policy_json(&busbar, &["status"]).await?;
        ensure!(status["client_count"] == 0, "{status}");
        Ok(())
    })
    .await?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_without_a_quorum_sends_its_policies_and_ends_the_stream() -> anyhow::Result<()> {
    let mut cluster = ProcessCluster::start_with(2, FAST_FAILOVER).await?;
    let client = Client::connect(&cluster.node(1)?.address).await?;
    eventually(LIMIT, "the policy", || async { Ok(client.admin().policies().apply("name: p").await?) }).await?;
    cluster.kill(2).await?;
    let channel =
        tonic::transport::Endpoint::from_shared(format!("http://{}", cluster.node(1)?.address))?.connect().await?;
    let watch = async {
        let mut stub = ops::policies_client::PoliciesClient::new(channel);
        let mut updates =
            stub.watch_policies(futures::stream::iter([ops::PolicyReport::default()])).await?.into_inner();
        ensure!(updates.message().await?.is_some_and(|update| update.policies.len() == 1));
        updates.message().await.err().as_ref().and_then(Refusal::from_status).context("no refusal")
    };
    ensure!(within(LIMIT, "the stream ends", watch).await?.reason == Reason::NoLeader);
    wait_for_version(&mut client.policies().await?, 1).await?;
    cluster.restart(2).await?;
    cluster.finish().await
}

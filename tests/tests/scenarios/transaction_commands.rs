//! Transactions through the command and the HTTP API: atomic publishes, what readers see, and the operator's tools.

use std::{fs, time::Duration};

use anyhow::{Context as _, ensure};
use busbar_client::Permission::{Monitor, Producer, Publish};
use busbar_tests::{
    cli::{Busbar, Running},
    curl::Curl,
    http::HTTP_PORT,
    process::ProcessCluster,
    secure::create_user,
    wait::eventually,
};
use rustix::process::Signal;
use serde_json::{Value, json};

use crate::manual;

const LIMIT: Duration = Duration::from_secs(60);
const SETTINGS: &[(&str, &str)] = &[HTTP_PORT, ("groups.shards", "1")];
const RECORDS: &str = "/v1/topics/t/records";
const ATOMIC: &str = "/v1/topics/t/records?atomic=true";
const JSON_LINES: &str = "Content-Type: application/x-ndjson";

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

async fn json(busbar: &Busbar, line: &str) -> anyhow::Result<Value> {
    busbar.run(&words(&format!("{line} -o json"))).await?.success()?.json()
}

/// Waits until `why` finds this at an offset of `t/0`.
async fn wait_for(busbar: &Busbar, offset: u64, record: &str) -> anyhow::Result<Value> {
    eventually(LIMIT, record, || async {
        let why = json(busbar, &format!("why t/0/{offset}")).await?;
        ensure!(why["record"] == record, "{why}");
        Ok(why)
    })
    .await
}

/// Leaves a transaction open whose record `open` has this offset.
async fn begin(busbar: &Busbar, flags: &str, offset: u64) -> anyhow::Result<Running> {
    let mut running = busbar.start(&words(&format!("pub t --partition 0 --timeout 10m {flags}")))?;
    running.write(b"open\n").await?;
    wait_for(busbar, offset, "held_back").await?;
    Ok(running)
}

/// The sorted values of `t`, on which the command and the API must agree.
async fn values(busbar: &Busbar, api: &Curl) -> anyhow::Result<String> {
    let printed = busbar.run(&words("sub t --until end -o json")).await?.success()?.json_lines()?;
    let [printed, served] = [printed, api.get(RECORDS, &[]).await?.lines()?].map(|records| {
        let mut values: Vec<&str> = records.iter().filter_map(|record| record["value"].as_str()).collect();
        values.sort_unstable();
        values.join(" ")
    });
    assert_eq!(printed, served);
    Ok(printed)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs curl"]
async fn an_open_transaction_holds_readers_back_and_is_named_until_it_is_aborted() -> anyhow::Result<()> {
    let cluster = ProcessCluster::start_with(1, SETTINGS).await?;
    let busbar = Busbar::new(cluster.servers());
    let api = Curl::new(cluster.node(1)?, &cluster.admin())?;
    json(&busbar, "topic create t --replicas 1").await?;
    assert_eq!(json(&busbar, "transaction list").await?["transactions"], json!([]));
    assert_eq!(json(&busbar, "pub t --atomic a").await?["outcome"], "committed");
    wait_for(&busbar, 1, "marker").await?;
    let open = begin(&busbar, "--atomic --producer-name import", 2).await?;
    json(&busbar, "pub t b").await?;

    assert_eq!(values(&busbar, &api).await?, "a");
    let member = busbar.run(&words("sub t --group g --until end")).await?.success()?;
    assert!(member.stdout == "a\n", "{member:?}");
    assert!(member.stderr.contains("busbar why t/0/2"), "{member:?}");
    assert_eq!(json(&busbar, "group reset g --to latest").await?["offsets"][0]["offset"], 2);
    let mut stream = api.events(&format!("{RECORDS}?from=3"), &[])?;
    assert_eq!(stream.next().await?.name, "start");
    let why = wait_for(&busbar, 3, "held_back").await?;
    assert_eq!((&why["transaction"]["id"], &why["transaction"]["first_offset"]), (&json!("import"), &json!(2)));
    assert_eq!(why["groups"][0]["state"], "waiting");
    assert_eq!(json(&busbar, "transaction list").await?["transactions"][0]["state"], "open");
    assert_eq!(
        json(&busbar, "transaction describe import").await?["topics"],
        json!([{"topic": "t", "partitions": [0]}])
    );

    assert_eq!(json(&busbar, "transaction abort import").await?["aborted"], true);
    assert_eq!(stream.next().await?.data["value"], "b");
    let failed = open.finish().await?;
    assert!(failed.code == Some(1), "{failed:?}");
    assert!(failed.stderr.contains("no line of stdin was published"), "{failed:?}");
    wait_for(&busbar, 2, "aborted").await?;
    assert_eq!(values(&busbar, &api).await?, "a b");
    assert_eq!(busbar.text(&words("sub t --group g --until end")).await?, "b\n");
    api.get("/v1/transactions/other", &[]).await?.problem(404, "UNKNOWN_TRANSACTIONAL_ID")?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs curl"]
async fn a_list_is_published_whole_or_not_at_all_with_only_the_right_to_publish() -> anyhow::Result<()> {
    let cluster = ProcessCluster::start_secure(1, SETTINGS).await?;
    let client = cluster.client().await?;
    let certificates = cluster.certificates()?;
    let token = certificates.token(&create_user(&client, "shop", &[Publish("t".into())]).await?);
    let admin = Busbar::new(cluster.servers()).with(cluster.admin());
    let monitor = admin.with(certificates.token(&create_user(&client, "watch", &[Monitor]).await?));
    let api = Curl::new(cluster.node(1)?, &token)?;
    let shop = admin.with(token);
    json(&admin, "topic create t --replicas 1 --partitions 2").await?;

    let open = begin(&shop, "--atomic", 0).await?;
    let listed = json(&monitor, "transaction list").await?;
    let id = listed["transactions"][0]["id"].as_str().context("no id")?;
    for (caller, line) in
        [(&monitor, &*format!("transaction abort {id}")), (&shop, "pub t x --atomic --producer-name p")]
    {
        let denied = caller.run(&words(line)).await?;
        assert!(denied.code == Some(1), "{denied:?}");
        assert!(denied.stderr.contains("PERMISSION_DENIED"), "{denied:?}");
    }
    open.signal(Signal::TERM)?;
    assert_eq!(open.wait().await?.code, Some(1));
    wait_for(&admin, 0, "aborted").await?;

    // Without the right to its id, the command can't learn the outcome.
    let right = || [Producer("p".into())];
    client.admin().acls().allow("shop", right()).await?;
    let open = begin(&shop, "--atomic --producer-name p -o json", 2).await?;
    client.admin().acls().deny("shop", right()).await?;
    let ended = open.finish().await?;
    assert_eq!((ended.code, &ended.json()?["outcome"]), (Some(1), &json!("unknown")), "{ended:?}");
    assert_eq!(json(&admin, "transaction abort p").await?["aborted"], true);

    let pair =
        |value: &str, last: u32| [0, last].map(|to| json!({"value": value, "partition": to}).to_string()).join("\n");
    let command = words("pub t --atomic --input json --keep-partitions -o json");
    for (input, code, outcome) in
        [(pair("x", 9), 1, "aborted"), (pair("x", 1) + "\n{", 1, "aborted"), (pair("a", 1), 0, "committed")]
    {
        let ran = shop.run_with_input(&command, input.as_bytes()).await?;
        assert_eq!((ran.code, &ran.json()?["outcome"]), (Some(code), &json!(outcome)), "{ran:?}");
    }
    for value in ["b", "c"] {
        assert_eq!(api.post(ATOMIC, &[JSON_LINES], pair(value, 1)).await?.json()?["records"][1]["partition"], 1);
    }
    let refused = api.post(ATOMIC, &[JSON_LINES], pair("x", 9)).await?.problem(404, "UNKNOWN_PARTITION")?;
    assert_eq!(refused["side_effects"], "none");
    api.post(ATOMIC, &["Idempotency-Key: k"], "x").await?.problem(400, "INVALID_ARGUMENT")?;
    eventually(LIMIT, "all transactions have ended", || async {
        ensure!(json(&monitor, "transaction list").await?["transactions"] == json!([]));
        Ok(())
    })
    .await?;
    assert_eq!(values(&admin, &Curl::new(cluster.node(1)?, &cluster.admin())?).await?, "a a b b c c");
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs an optimised build"]
async fn the_examples_of_the_manual_work() -> anyhow::Result<()> {
    let page = fs::read_to_string("../docs/guides/TRANSACTIONS.md")?;
    let cluster = ProcessCluster::start(3).await?;
    let dir = tempfile::tempdir()?;
    manual::run_examples(&page, dir.path(), cluster.servers()).await?;
    cluster.finish().await
}

//! `busbar pub` under policies: it reports what they did, delivers its shadow copies before it exits, and writes
//! nowhere that its principal may not.

use anyhow::ensure;
use busbar_client::{Client, Permission, Record, TopicOptions, policy::Split};
use busbar_tests::{cli::Busbar, process::ProcessCluster, secure::create_user, topic::stored};
use serde_json::json;

const TOPICS: [&str; 3] = ["orders", "orders.v2", "orders.shadow"];

async fn with_topics(cluster: &ProcessCluster, topics: &[&str]) -> anyhow::Result<Client> {
    let client = cluster.client().await?;
    for topic in topics {
        client.admin().create_topic(*topic, TopicOptions { replicas: 1, ..TopicOptions::default() }).await?;
    }
    Ok(client)
}

#[tokio::test(flavor = "multi_thread")]
async fn pub_reports_a_split_and_delivers_its_shadow() -> anyhow::Result<()> {
    let cluster = ProcessCluster::start(1).await?;
    let client = with_topics(&cluster, &TOPICS).await?;
    let busbar = Busbar::new(cluster.servers());
    let policy =
        "name: orders\ntopics: ['orders*']\nsplit: [{topic: orders.v2, percent: 20}]\nshadow: {topic: orders.shadow}";
    client.admin().policies().apply(policy).await?;
    let keys = || (0..1000).map(|number| format!("key-{number}"));
    let moved = keys().filter(|key| Split::bucket_of_key(key.as_bytes()) < 200_000).count() as u64;
    let input: String = keys().map(|key| format!("{key}=value\n")).collect();

    let arguments = ["pub", "orders", "--key-separator", "=", "-o", "json"];
    let summary = busbar.run_with_input(&arguments, input.as_bytes()).await?.success()?.json()?;
    ensure!(summary["acknowledged"] == 1000, "acknowledged is not 1000: {summary}");
    ensure!(summary["split"] == json!({"orders.v2": moved}), "wrong split: {summary}");
    for (action, records) in [("split", moved), ("shadow", 1000)] {
        let effect = json!({"name": "orders", "version": 1, "action": action, "records": records});
        ensure!(summary["policies"].as_array().is_some_and(|effects| effects.contains(&effect)), "{summary}");
    }
    for (topic, records) in [("orders", 1000 - moved), ("orders.v2", moved), ("orders.shadow", 1000)] {
        ensure!(stored(&client, topic).await? == records, "{topic}");
    }

    let text = busbar.run_with_input(&arguments[..4], input.as_bytes()).await?.success()?.stderr;
    ensure!(text.contains(&format!("\n{moved} records went to topic orders.v2\n")), "{text}");
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn pub_names_the_policy_that_made_it_fail() -> anyhow::Result<()> {
    let cluster = ProcessCluster::start(1).await?;
    let client = with_topics(&cluster, &["orders"]).await?;
    let busbar = Busbar::new(cluster.servers());
    let policy = "name: drill\ntimeouts: {delivery: 2s}\nfault: {abort_percent: 100, expires_after: 10m}";
    client.admin().policies().apply(policy).await?;
    let output = busbar.run(&["pub", "orders", "paid"]).await?;
    ensure!(output.code == Some(1), "{output:?}");
    for words in ["line 1 was not published", "FAULT_INJECTED", "policy drill version 1: abort, timeout"] {
        ensure!(output.stderr.contains(words), "{words}: {output:?}");
    }
    ensure!(stored(&client, "orders").await? == 0);

    client.admin().policies().delete("drill").await?;
    busbar.run(&["pub", "orders", "paid"]).await?.success()?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn pub_stops_where_its_principal_may_not_publish() -> anyhow::Result<()> {
    let cluster = ProcessCluster::start_secure(1, &[]).await?;
    let admin = with_topics(&cluster, &TOPICS).await?;
    let rights = [Permission::Publish("orders".into()), Permission::Subscribe("orders*".into())];
    let token = create_user(&admin, "shop", &rights).await?;
    let shop = Busbar::new(cluster.servers()).with(cluster.certificates()?.token(&token));
    let policy = "name: orders\nsplit: [{topic: orders.v2, when: 'exists(new)'}]\nshadow: {topic: orders.shadow}";
    admin.admin().policies().apply(policy).await?;

    let output = shop.run(&["pub", "orders", "paid"]).await?.success()?;
    ensure!(output.stderr.contains("policy orders version 1: shadow_dropped, 1 record"), "{output:?}");
    for (arguments, words) in
        [(["pub", "orders", "-Hnew=1"], "policy orders version 1"), (["pub", "orders.v2", "-Ha=1"], "")]
    {
        // Its input stays open, so only the denial can end it.
        let mut running = shop.start(&arguments)?;
        running.write(b"paid\n").await?;
        let output = running.wait().await?;
        let is_clear =
            ["line 1 was not published", "PERMISSION_DENIED", words].map(|words| output.stderr.contains(words));
        ensure!(output.code == Some(1), "exit code is not 1: {output:?}");
        ensure!(!is_clear.contains(&false), "an explanation is missing: {output:?}");
    }
    for (topic, records) in TOPICS.into_iter().zip([1, 0, 0]) {
        ensure!(stored(&admin, topic).await? == records, "{topic}");
    }
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn an_idempotency_key_is_split_and_stored_once_while_the_policy_changes() -> anyhow::Result<()> {
    let cluster = ProcessCluster::start_secure(1, &[]).await?;
    let admin = with_topics(&cluster, &["orders", "orders.eu", "orders.v2", "readable", "hidden"]).await?;
    let rights = [Permission::Publish("orders*".into()), Permission::Subscribe("readable".into())];
    let shop = cluster.certificates()?.token(&create_user(&admin, "shop", &rights).await?);
    let split = async |target: &str| {
        // Targets that the principal can't use must not stop its other records.
        let forbidden = "{topic: readable, when: 'exists(a)'}, {topic: hidden, when: 'exists(b)'}";
        let policy = format!("name: p\ntopics: [orders]\nsplit: [{forbidden}, {{topic: {target}, percent: 100}}]");
        admin.admin().policies().apply(policy).await.map(drop)
    };
    // Each call has a new client, which knows of earlier splits only from the node.
    let publish = async |id: &str| {
        let producer = shop.connect(&cluster.servers()).await?.producer("orders").build().await?;
        let stored = producer.publish_once(id, "9.99").await?;
        anyhow::Ok(format!("{} {}", stored.topic(), if stored.duplicate { "again" } else { "first" }))
    };

    assert_eq!(publish("before").await?, "orders first");
    split("orders.eu").await?;
    assert_eq!(publish("before").await?, "orders again");
    assert_eq!(publish("added").await?, "orders.eu first");

    let producer = shop.connect(&cluster.servers()).await?.producer("orders").build().await?;
    for header in ["a", "b"] {
        let refused = producer.publish_once(header, Record::new("9.99").header(header, "")).await;
        ensure!(refused.as_ref().is_err_and(|refusal| refusal.reason.has_no_side_effects()), "{refused:?}");
    }

    split("orders.v2").await?;
    assert_eq!(publish("added").await?, "orders.eu again");
    assert_eq!(publish("changed").await?, "orders.v2 first");
    admin.admin().policies().delete("p").await?;
    assert_eq!(publish("added").await?, "orders.eu again");
    assert_eq!(publish("changed").await?, "orders.v2 again");

    admin.admin().delete_topic("orders.v2").await?;
    assert_eq!(publish("removed").await?, "orders first");
    for (topic, records) in [("orders", 2), ("orders.eu", 1), ("readable", 0), ("hidden", 0)] {
        ensure!(stored(&admin, topic).await? == records, "{topic}");
    }
    cluster.finish().await
}

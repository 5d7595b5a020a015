//! Who is connected, and a running node's configuration and log level.

use anyhow::{Context as _, ensure};
use busbar_client::{Client, Permission, Record};
use busbar_kafka::messages::{
    consumer_group_heartbeat::ConsumerGroupHeartbeatRequest,
    produce::{PartitionProduceData, ProduceRequest, TopicProduceData},
};
use busbar_tests::{
    cli::Busbar, http::HTTP_PORT, kafka::KafkaClient, process::ProcessCluster, secure::create_user, wait::eventually,
    wire,
};
use serde_json::{Value, json};

use super::{Api, LIMIT, column, create_topic};

async fn publish_and_join(kafka: &mut KafkaClient) -> anyhow::Result<()> {
    let partition_data = vec![PartitionProduceData { index: 0, records: Some(wire::batch(&["v"]).into()) }];
    let topic_data = vec![TopicProduceData { name: "orders".to_owned(), partition_data, ..Default::default() }];
    kafka.call(12, ProduceRequest { transactional_id: None, acks: -1, timeout_ms: 30_000, topic_data }).await?;

    let join = ConsumerGroupHeartbeatRequest {
        group_id: "stock".to_owned(),
        member_id: "member".to_owned(),
        rebalance_timeout_ms: 60_000,
        subscribed_topic_names: Some(vec!["orders".to_owned()]),
        topic_partitions: Some(Vec::new()),
        ..Default::default()
    };
    kafka.call(1, join).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs curl"]
async fn clients_of_each_protocol_show_their_host_name_and_version() -> anyhow::Result<()> {
    let cluster = ProcessCluster::start_kafka(1, &[HTTP_PORT, ("groups.shards", "1")]).await?;
    let api = Api::new(&cluster, 1, cluster.admin())?;
    let client = Client::builder().servers(cluster.servers()).name("shop").build().await?;
    create_topic(&client, "orders", 1).await?;

    let producer = client.producer("orders").build().await?;
    producer.send(Record::new("v")).await?.await?;
    let _member = client.group("billing").topics(["orders"]).version("v1").build().await?;
    let mut worker = client.group("jobs").topics(["orders"]).queue().version("v2").build().await?;
    let working = tokio::spawn(async move {
        while let Ok(Some(record)) = worker.next().await {
            drop(record.ack());
        }
    });

    let wanted = json!([
        ["member", "grpc", "shop", "billing", "v1"],
        ["member", "http", "curl", "mail", "v3"],
        ["member", "kafka", "test", "stock", null],
        ["producer", "http", "form", null, null],
        ["producer", "grpc", "shop", null, null],
        ["producer", "kafka", "test", null, null],
        ["worker", "http", "curl", "jobs", "v3"],
        ["worker", "grpc", "shop", "jobs", "v2"],
    ]);
    eventually(LIMIT, "all clients are listed", || async {
        let mut kafka = KafkaClient::connect(cluster.node(1)?.kafka_address()?).await?;
        publish_and_join(&mut kafka).await?;
        api.0.post("/v1/topics/orders/records", &["Busbar-Client-Name: form"], "v").await?.json()?;
        for group in ["mail", "jobs"] {
            let pull = json!({"topics": ["orders"], "queue": group == "jobs", "wait_ms": 0, "version": "v3"});
            api.expect(200, &format!("POST /v1/groups/{group}/pull {pull}")).await?;
        }

        let listed = api.get("/v1/clients?topic=orders").await?;
        let clients = listed["clients"].as_array().context("no clients")?;
        let summary = |it: &Value| json!([it["role"], it["protocol"], it["client"], it["group"], it["version"]]);
        ensure!(clients.iter().map(summary).collect::<Value>() == wanted, "other clients: {listed}");
        ensure!(clients.iter().all(|it| it["host"] == "127.0.0.1"), "other hosts: {listed}");
        Ok(())
    })
    .await?;

    let listed = Busbar::new(cluster.servers()).run(&["clients", "--group", "billing", "-o", "json"]).await?.json()?;
    assert_eq!(column(&listed["clients"], "topics"), json!([["orders"]]));
    working.abort();
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs curl"]
async fn a_node_shows_its_settings_and_logs_more_for_a_time_without_secrets() -> anyhow::Result<()> {
    let cluster = ProcessCluster::start_secure(1, &[HTTP_PORT]).await?;
    let node = cluster.node(1)?;
    let busbar = Busbar::new(cluster.servers()).with(cluster.admin());

    let changed = busbar.text(&["node", "config", "1", "--changed"]).await?;
    assert!(changed.contains("security.mode = \"enforced\""), "{changed}");
    assert!(!changed.contains("jwt.audience_claim"), "{changed}");
    let unknown = busbar.run(&["node", "config", "9"]).await?;
    assert!(unknown.stderr.contains("no node 9"), "{}", unknown.stderr);

    busbar.text(&["node", "log-level", "1", "trace"]).await?;
    let client = cluster.client().await?;
    create_topic(&client, "orders", 1).await?;
    let token = create_user(&client, "shop", &[Permission::Publish("orders".to_owned())]).await?;
    let shop = Api::new(&cluster, 1, cluster.certificates()?.token(&token))?;
    shop.expect(200, "POST /v1/topics/orders/records confidential").await?;
    eventually(LIMIT, "the node logs at the raised level", || async {
        // A connection that ends before its first byte is logged at the debug level.
        drop(tokio::net::TcpStream::connect(node.address.as_str()).await?);
        ensure!(node.log().contains("DEBUG"), "no debug line");
        Ok(())
    })
    .await?;

    busbar.text(&["node", "log-level", "1", "debug", "--for", "1s"]).await?;
    eventually(LIMIT, "the level expires", || async {
        let status = busbar.run(&["node", "log-level", "1", "-o", "json"]).await?.json()?;
        ensure!(status["raised"].is_null(), "still raised: {status}");
        Ok(())
    })
    .await?;

    let log = node.log();
    assert!(log.contains("node.log_level"), "no audit record");
    assert!(!log.contains(token.as_str()), "the log has a token");
    assert!(!log.contains("confidential"), "the log has a record");

    let bundle = busbar.text(&["debug", "bundle", "-"]).await?;
    assert!(bundle.contains("node.log_level"), "the bundle has no audit record");
    assert!(!bundle.contains(token.as_str()), "the bundle has a token");
    assert!(!bundle.contains("confidential"), "the bundle has a record");
    cluster.finish().await
}

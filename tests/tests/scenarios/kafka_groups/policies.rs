//! What the commands for policies do for a Kafka group, and tell about it.

use anyhow::ensure;
use busbar_kafka::messages::{
    ConsumerGroupHeartbeatRequest,
    produce::{PartitionProduceData, ProduceRequest, TopicProduceData},
};
use busbar_tests::{cli::Busbar, kafka::KafkaClient, wait::eventually, wire};
use serde_json::{Value, json};

use super::{Group, LIMIT, consumer::join_request, fill, start};

const POLICY: &[u8] = b"{name: p, topics: [orders], timeouts: {delivery: 9s}, redelivery: {lease: 9s},
    canary: {group: g, version: v2, percent: 25}}";

async fn connect(group: &Group, client_id: &str) -> anyhow::Result<KafkaClient> {
    let mut client = KafkaClient::connect(&group.coordinator().await?.1).await?;
    client_id.clone_into(&mut client.client_id);
    Ok(client)
}

/// Returns the member's connection and its epoch.
async fn join(group: &Group, client_id: &str) -> anyhow::Result<(KafkaClient, i32)> {
    eventually(LIMIT, "the member joins", || async {
        let mut client = connect(group, client_id).await?;
        let request =
            ConsumerGroupHeartbeatRequest { rebalance_timeout_ms: 600_000, ..join_request("g", client_id, "orders") };
        let joined = client.call(1, request).await?;
        ensure!(joined.error_code.is_ok(), "{joined:?}");
        Ok((client, joined.member_epoch))
    })
    .await
}

async fn names(busbar: &Busbar, command: &[&str], want: &[&str]) -> anyhow::Result<()> {
    eventually(LIMIT, "the command names the clients", || async {
        let arguments = [&["policy"][..], command, &["-o", "json"][..]].concat();
        let input = if command[0] == "apply" { POLICY } else { &[] };
        let printed = busbar.run_with_input(&arguments, input).await?.success()?.json()?;
        let mut found = Vec::new();
        let all = |list: &Value| list.as_array().cloned().unwrap_or_default();
        for gap in all(&printed["unreached"]) {
            for client in all(&gap["clients"]) {
                found.push(format!("{} {}", gap["section"], client["name"]).replace('"', ""));
            }
        }
        ensure!(found == want, "{printed}");
        Ok(())
    })
    .await
}

#[tokio::test]
#[ignore = "needs an optimised build"]
async fn a_kafka_group_has_a_canary_an_owner_and_sections_that_do_not_reach_it() -> anyhow::Result<()> {
    let (cluster, client) = start(1).await?;
    let group = Group::new(&cluster, "g");
    let busbar = Busbar::new(cluster.servers());
    fill(&cluster, &client, 0).await?;
    let (_stable, epoch) = join(&group, "app@v1").await?;
    ensure!(group.commit(("app@v1", epoch), 4).await?.is_ok());
    for (record, state) in [("orders/0/3", "done"), ("orders/0/4", "waiting")] {
        let why = busbar.run(&["why", record, "-o", "json"]).await?.success()?.json()?;
        let found = ["state", "client", "committed_offset"].map(|key| why["groups"][0][key].clone());
        assert_eq!(found, [json!(state), json!("app@v1 at 127.0.0.1"), json!(4)], "{why}");
        assert!(why["groups"][0]["committed_at_ms"].is_i64(), "{why}");
    }

    let _canary = join(&group, "app@v2").await?;
    let mut writer = connect(&group, "writer").await?;
    let partition_data = vec![PartitionProduceData { index: 0, records: Some(wire::batch(&["x"]).into()) }];
    let topic_data = vec![TopicProduceData { name: "orders".to_owned(), partition_data, ..Default::default() }];
    writer.call(9, ProduceRequest { transactional_id: None, acks: -1, timeout_ms: 60_000, topic_data }).await?;
    let all = ["redelivery app@v1", "redelivery app@v2", "timeouts writer"];
    names(&busbar, &["apply", "-f", "-"], &all).await?;
    names(&busbar, &["status"], &all).await?;
    names(&busbar, &["explain", "--topic", "orders", "--group", "g"], &all[..2]).await?;
    drop(writer);
    names(&busbar, &["status"], &all[..2]).await?;
    eventually(LIMIT, "the canary has its share", || async {
        let text = busbar.text(&["group", "describe", "g"]).await?;
        ensure!(text.contains("version v2 (policy p version 1) has 1 of 4 partitions"), "{text}");
        Ok(())
    })
    .await?;
    cluster.finish().await
}

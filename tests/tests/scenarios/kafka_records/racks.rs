//! Reads in the client's rack, over Kafka's protocol and by the command.

use busbar_tests::{
    cli::run,
    http::{HTTP_PORT, Scrape},
    process::{KAFKA, SLOW_FAILOVER, SMALL_LOG},
    topic, wire,
};

use super::{failover::leader, *};

fn from_rack(node: u64, offset: i64) -> FetchRequest {
    FetchRequest { rack_id: format!("rack-{node}"), ..fetch_request([(0, offset)]) }
}

async fn connect_to(cluster: &ProcessCluster, node: u64) -> anyhow::Result<KafkaClient> {
    KafkaClient::connect(cluster.node(node)?.kafka_address()?).await
}

/// The code, the replica that the response names, and its values.
async fn ask(kafka: &mut KafkaClient, request: FetchRequest) -> anyhow::Result<(ErrorCode, Option<u64>, Vec<String>)> {
    let part = fetch(kafka, request).await?;
    Ok((part.error_code, part.preferred_read_replica.try_into().ok(), values(&part)?))
}

/// Three nodes in three racks, and a partition with one record. Returns its leader and a follower, which both agree that
/// the follower serves.
async fn start() -> anyhow::Result<(ProcessCluster, u64, u64)> {
    let cluster = ProcessCluster::start_custom(3, &[SMALL_LOG, SLOW_FAILOVER, KAFKA, &[HTTP_PORT]].concat(), |node| {
        node.rack = Some(format!("rack-{}", node.id));
        Ok(())
    })
    .await?;
    let client = cluster.client().await?;
    client.admin().create_topic(TOPIC, TopicOptions { replicas: 3, ..partitions(1) }).await?;
    topic::wait_for_preferred_leaders(&client, TOPIC).await?;
    client.producer(TOPIC).build().await?.send("a").await?.await?;
    let (id, follower) = eventually(LIMIT, "a follower serves", || async {
        let (mut kafka, id, _) = leader(&cluster).await?;
        let follower = id % 3 + 1;
        let sent = ask(&mut kafka, from_rack(follower, 0)).await?;
        ensure!(sent == (ErrorCode::NONE, Some(follower), vec![]), "{sent:?}");
        let served = ask(&mut connect_to(&cluster, follower).await?, from_rack(follower, 0)).await?;
        ensure!(served == (ErrorCode::NONE, None, vec!["a".to_owned()]), "{served:?}");
        Ok((id, follower))
    })
    .await?;
    Ok((cluster, id, follower))
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs an optimised build"]
async fn a_follower_serves_its_rack_and_never_resets_a_consumer() -> anyhow::Result<()> {
    let (mut cluster, id, follower) = start().await?;
    let mut leading = connect_to(&cluster, id).await?;
    let mut following = connect_to(&cluster, follower).await?;
    let served = |value: &str| (ErrorCode::NONE, None, vec![value.to_owned()]);
    for request in [fetch_request([(0, 0)]), from_rack(id, 0), from_rack(9, 0)] {
        assert_eq!(ask(&mut leading, request.clone()).await?, served("a"));
        assert_eq!(ask(&mut following, request).await?, (ErrorCode::NOT_LEADER_OR_FOLLOWER, None, vec![]));
    }

    following.send(FETCH, FetchRequest { max_wait_ms: FOREVER_MS, ..from_rack(follower, 1) }).await?;
    assert_eq!(produce(&mut leading, 0, wire::batch(&["b"])).await?, (ErrorCode::NONE, 1));
    assert_eq!(values(&parts(following.receive().await?)[0])?, ["b"]);

    let sent_back = (ErrorCode::NOT_LEADER_OR_FOLLOWER, Some(id), vec![]);
    let mut later_epoch = from_rack(follower, 0);
    later_epoch.topics[0].partitions[0].current_leader_epoch = i32::MAX;
    assert_eq!(ask(&mut following, later_epoch).await?, sent_back);
    assert_eq!(ask(&mut following, from_rack(follower, 3)).await?, sent_back);
    assert_eq!(ask(&mut leading, from_rack(follower, 3)).await?, (ErrorCode::OFFSET_OUT_OF_RANGE, None, vec![]));

    // A client that keeps returning can't reach the follower.
    for _ in 0..3 {
        assert_eq!(ask(&mut leading, from_rack(follower, 1)).await?, (ErrorCode::NONE, Some(follower), vec![]));
    }
    assert_eq!(ask(&mut leading, from_rack(follower, 1)).await?, served("b"));

    let servers = cluster.servers();
    let rack = format!("rack-{follower}");
    let command = ["sub", TOPIC, "-n", "2", "--rack", &rack, "--server", &servers];
    let before = follower_bytes(&cluster).await?;
    assert_eq!(run(&command).await?.success()?.stdout, "a\nb\n");
    assert!(before > 0.0);
    assert!(follower_bytes(&cluster).await? > before);

    cluster.kill(follower).await?;
    assert_eq!(run(&command).await?.success()?.stdout, "a\nb\n");
    assert_eq!(ask(&mut connect_to(&cluster, id).await?, from_rack(follower, 1)).await?, served("b"));
    cluster.finish().await
}

async fn follower_bytes(cluster: &ProcessCluster) -> anyhow::Result<f64> {
    Ok(Scrape::of(&cluster.http_addresses()).await?.sum(r#"busbar_follower_read_bytes_total{topic="orders"}"#))
}

//! Offsets that Kafka and native clients share, and what operators see of them.

use anyhow::{Context as _, ensure};
use busbar_client::Record;
use busbar_kafka::{
    ErrorCode,
    messages::{
        DeleteGroupsRequest, DescribeGroupsRequest, FindCoordinatorRequest, JoinGroupRequest, ListGroupsRequest,
        OffsetDeleteRequest,
        offset_delete::{OffsetDeleteRequestPartition, OffsetDeleteRequestTopic},
    },
};
use busbar_tests::{
    cli::Busbar,
    groups::Member,
    http::Scrape,
    kafka::KafkaClient,
    process::ProcessCluster,
    wait::{eventually, within},
};
use serde_json::json;

use super::{Group, LIMIT, SETTINGS, classic, consumer, create_topic, fill, start};

const NO_MEMBER: (&str, i32) = ("", -1);

#[tokio::test]
async fn kafkas_tools_cannot_change_offsets_that_are_in_the_applications_database() -> anyhow::Result<()> {
    let (cluster, client) = start(1).await?;
    client.producer("orders").build().await?.send_and_wait(Record::new("a").partition(0)).await?;
    let builder = client.group("ledger").topics(["orders"]).offsets_from(|_| std::future::ready(anyhow::Ok(None)));
    let mut member = builder.build().await?;
    within(LIMIT, "a record", async { member.next().await?.context("the member has stopped") }).await?.ack()?;
    member.close().await?;

    let group = Group::new(&cluster, "ledger");
    assert_eq!(group.commit(NO_MEMBER, 0).await?, ErrorCode::INVALID_REQUEST);
    let partitions = vec![OffsetDeleteRequestPartition { partition_index: 0 }];
    let topics = vec![OffsetDeleteRequestTopic { name: "orders".to_owned(), partitions }];
    let deleted = group.call(0, OffsetDeleteRequest { group_id: group.name.clone(), topics }).await?;
    assert_eq!(deleted.error_code, ErrorCode::INVALID_REQUEST);
    assert_eq!(group.committed().await?.committed_offset, 1);
    eventually(LIMIT, "the log names the cause", || async {
        ensure!(cluster.node(1)?.log().contains("takes them from the application's database"), "no such line");
        Ok(())
    })
    .await?;

    client.admin().delete_group("ledger").await?;
    assert_eq!(group.commit(NO_MEMBER, 0).await?, ErrorCode::NONE);
    cluster.finish().await
}

#[tokio::test]
async fn only_a_queues_settings_decide_between_kafka_consumers_and_workers() -> anyhow::Result<()> {
    let (cluster, client) = start(1).await?;
    let lease = || vec![("share.record.lock.duration.ms".to_owned(), Some("30000".to_owned()))];
    client.queue("resize").configure(lease()).await?;
    assert_eq!(Group::new(&cluster, "resize").commit(NO_MEMBER, 0).await?, ErrorCode::GROUP_ID_NOT_FOUND);

    let group = Group::new(&cluster, "billing");
    assert_eq!(group.commit(NO_MEMBER, 0).await?, ErrorCode::NONE);
    let queue = client.queue("billing");
    let refused = queue.start(&["orders"], busbar_client::StartAt::Earliest).await.err().context("no refusal")?;
    assert!(refused.to_string().contains("Kafka consumer group"), "{refused}");

    queue.configure(lease()).await?;
    assert_eq!(group.commit(NO_MEMBER, 0).await?, ErrorCode::NONE, "settings stop no consumer");
    queue.start(&["orders"], busbar_client::StartAt::Earliest).await?;
    cluster.finish().await
}

#[tokio::test]
async fn a_queue_that_has_only_settings_and_offsets_refuses_consumers() -> anyhow::Result<()> {
    let (cluster, client) = start(1).await?;
    let lease = || vec![("share.record.lock.duration.ms".to_owned(), Some("30000".to_owned()))];
    let join = async |name: &str| client.group(name).topics(["orders"]).build().await;
    let busbar = Busbar::new(cluster.servers());
    for name in ["resize", "billing"] {
        busbar.text(&["group", "reset", name, "--topic", "orders", "--to", "earliest"]).await?;
    }

    client.queue("resize").configure(lease()).await?;
    let refused = join("resize").await.err().context("no refusal")?;
    assert!(refused.to_string().contains("a queue's settings"), "{refused}");
    assert_eq!(Group::new(&cluster, "resize").commit(NO_MEMBER, 0).await?, ErrorCode::GROUP_ID_NOT_FOUND);
    client.queue("resize").start(&["orders"], busbar_client::StartAt::Earliest).await?;

    // Settings stop no member of a group that has had one.
    join("billing").await?.close().await?;
    client.queue("billing").configure(lease()).await?;
    join("billing").await?.close().await?;
    cluster.finish().await
}

#[tokio::test]
async fn native_and_kafka_members_take_turns_on_the_same_offsets() -> anyhow::Result<()> {
    let (cluster, client) = start(1).await?;
    fill(&cluster, &client, 0).await?;
    let group = Group::new(&cluster, "billing");
    for offset in [1_000, 3] {
        ensure!(group.commit(NO_MEMBER, offset).await?.is_ok(), "beyond the end, and backwards");
    }
    let mut member = Member::join(&cluster, busbar_tests::groups::join("billing", &["orders"], "one")).await?;
    member.holds(4).await?;
    ensure!(member.committed(0) == Some(3));
    ensure!(member.commit(&member.claims()[0], 8).await?.is_none());
    let committed = group.committed().await?;
    ensure!((committed.committed_offset, committed.committed_leader_epoch) == (8, -1), "{committed:?}");

    ensure!(group.commit(NO_MEMBER, 1).await? == ErrorCode::UNKNOWN_MEMBER_ID);
    let refused = group.call(9, classic::join_request("billing", "")).await?;
    ensure!(refused.error_code == ErrorCode::INCONSISTENT_GROUP_PROTOCOL, "{refused:?}");
    let request = DescribeGroupsRequest { groups: vec![group.name.clone()], ..Default::default() };
    let described = group.call(5, request).await?.groups.remove(0);
    ensure!(described.group_state == "Stable", "group_state is not \"Stable\": {described:?}");
    ensure!(described.members.len() == 1, "number of members is not 1: {described:?}");

    member.leave().await?;
    eventually(LIMIT, "a Kafka member joins", || async {
        ensure!(group.call(1, consumer::join_request("billing", "a", "orders")).await?.error_code.is_ok());
        Ok(())
    })
    .await?;
    let native = Busbar::new(cluster.servers()).run(&["sub", "orders", "--group", "billing"]).await?;
    ensure!(native.code != Some(0), "exit code is 0: {native:?}");
    ensure!(native.stderr.contains("use Kafka's protocol"), "no \"use Kafka's protocol\" in: {native:?}");
    cluster.finish().await
}

#[tokio::test]
async fn partitions_without_an_offset_count_as_lag_and_a_reset_gives_them_one() -> anyhow::Result<()> {
    let cluster = ProcessCluster::start_kafka(1, SETTINGS).await?;
    let client = cluster.client().await?;
    create_topic(&cluster, "orders", 5).await?;
    let busbar = Busbar::new(cluster.servers());
    ensure!(Group::new(&cluster, "billing").commit(NO_MEMBER, 0).await?.is_ok());

    let producer = client.producer("orders").build().await?;
    producer.send(busbar_client::Record::new("waits").partition(4)).await?.await?;
    eventually(LIMIT, "the record counts as lag", || async {
        let described = busbar.run(&["group", "describe", "billing", "-o", "json"]).await?.json()?;
        ensure!(described["lag"] == 1, "{described}");
        let listed = busbar.run(&["group", "list", "-o", "json"]).await?.json()?;
        ensure!(listed["groups"][0]["lag"] == 1, "{listed}");
        ensure!(listed["groups"][0]["last_commit_ms"].is_i64(), "{listed}");
        ensure!(Scrape::of(&cluster.http_addresses()).await?.values("busbar_group_unfinished_records") == [1.0]);
        Ok(())
    })
    .await?;

    busbar.text(&["group", "reset", "billing", "--topic", "orders", "--partition", "4", "--to", "earliest"]).await?;
    let described = busbar.run(&["group", "describe", "billing", "-o", "json"]).await?.json()?;
    ensure!(described["partitions"][4]["committed"] == 0, "the reset sets no offset: {described}");

    // Partitions 1 to 3 are empty, so they have no offset 1.
    producer.send(busbar_client::Record::new("passed").partition(0)).await?.await?;
    let reset = busbar.run(&["group", "reset", "billing", "--to", "1"]).await?.success()?;
    ensure!(reset.stderr.contains("leaves out 3 of 5 partitions"), "{reset:?}");
    busbar.text(&["group", "reset", "billing", "--partition", "2", "--to", "0"]).await?;

    let described = busbar.run(&["group", "describe", "billing", "-o", "json"]).await?.json()?;
    let offsets = [0_usize, 1, 2, 3, 4].map(|partition| described["partitions"][partition]["committed"].as_u64());
    ensure!(offsets == [Some(1), None, Some(0), None, Some(1)], "{described}");
    cluster.finish().await
}

#[tokio::test]
async fn the_empty_group_id_has_offsets_but_no_members() -> anyhow::Result<()> {
    let (cluster, _client) = start(1).await?;
    let group = Group::new(&cluster, "");

    assert_eq!(group.commit(NO_MEMBER, 3).await?, ErrorCode::NONE);
    assert_eq!(group.committed().await?.committed_offset, 3);
    assert_eq!(Group::new(&cluster, "(no group.id)").committed().await?.committed_offset, 3);

    let refused = group.call(9, classic::join_request("", "")).await?;
    assert_eq!(refused.error_code, ErrorCode::INVALID_GROUP_ID);

    let request = DescribeGroupsRequest { groups: vec![String::new()], ..Default::default() };
    let described = group.call(5, request).await?.groups.remove(0);
    assert_eq!(described.group_id, "");
    assert_eq!(described.group_state, "Empty");

    let deleted = group.call(2, DeleteGroupsRequest { groups_names: vec![String::new()] }).await?;
    assert_eq!(deleted.results[0].error_code, ErrorCode::NONE);
    assert_eq!(group.committed().await?.committed_offset, -1);
    cluster.finish().await
}

#[tokio::test]
async fn operators_see_reset_and_delete_a_group_with_a_free_text_name() -> anyhow::Result<()> {
    const NAME: &str = r#"größe "a\b" / *"#;
    let (mut cluster, client) = start(1).await?;
    fill(&cluster, &client, 0).await?;
    let group = Group::new(&cluster, NAME);
    let busbar = Busbar::new(cluster.servers());
    let hostile = Group::new(&cluster, "a\u{1b}[2J");
    let refused = hostile.call(9, JoinGroupRequest { group_id: hostile.name.clone(), ..Default::default() }).await?;
    ensure!(refused.error_code == ErrorCode::INVALID_GROUP_ID, "{refused:?}");
    let epoch = group.call(1, consumer::join_request(NAME, "a\u{1b}[2J", "orders")).await?.member_epoch;
    let member = ("a\u{1b}[2J", epoch);
    ensure!(group.commit(member, 6).await?.is_ok());

    cluster.stop(1).await?;
    cluster.restart(1).await?;
    cluster.in_sync(&client, "orders").await?;
    let committed = group.committed().await?;
    ensure!((committed.committed_leader_epoch, committed.metadata.as_deref()) == (2, Some("note")), "{committed:?}");
    eventually(LIMIT, "the lag is exported", || async {
        let scrape = Scrape::of(&cluster.http_addresses()).await?;
        // The three partitions without a commit have ten records each.
        ensure!(scrape.values(r#"busbar_group_lag_records{group="größe \"a\\b\" / *",topic="orders"}"#) == [34.0]);
        Ok(())
    })
    .await?;
    let listed =
        group.call(5, ListGroupsRequest { types_filter: vec!["Consumer".into()], ..Default::default() }).await?;
    ensure!(listed.groups.len() == 1, "number of groups is not 1: {listed:?}");
    ensure!(listed.groups[0].group_id == NAME, "wrong group_id: {listed:?}");
    let listed = busbar.run(&["group", "list", "-o", "json"]).await?.json()?;
    ensure!(listed["groups"][0]["members"] == 1, "members is not 1: {listed}");
    ensure!(listed["groups"][0]["kafka"]["protocol"] == "consumer", "protocol is not \"consumer\": {listed}");
    let described = busbar.run(&["group", "describe", NAME, "-o", "json"]).await?.json()?;
    let kafka = json!({"protocol": "consumer", "protocol_type": "consumer", "state": "Stable", "assignor": "uniform"});
    ensure!(described["kafka"] == kafka, "wrong Kafka details: {described}");
    ensure!(described["members"][0]["partitions"] == 4, "partitions is not 4: {described}");
    ensure!(described["partitions"][0]["lag"] == 4);
    ensure!(described["members"][0]["kafka"]["client_host"] == "/127.0.0.1");
    let text = busbar.text(&["group", "describe", NAME]).await?;
    ensure!(text.contains(r"a\u{1b}[2J"), "no escaped control character: {text}");
    ensure!(!text.contains('\u{1b}'), "a raw control character: {text}");

    let reset = ["group", "reset", NAME, "--to", "earliest"];
    for command in [&reset[..], &["group", "delete", NAME], &["group", "skip", NAME, "orders/0/6"]] {
        ensure!(busbar.run(command).await?.stderr.contains("has members"), "{command:?}");
    }
    let paused = busbar.run(&["group", "pause", NAME]).await?;
    ensure!(paused.code == Some(1), "{paused:?}");
    ensure!(paused.stderr.contains("does not reach Kafka consumers"), "{paused:?}");
    busbar.text(&[&reset[..], &["--force"]].concat()).await?;
    ensure!(group.commit(member, 7).await? == ErrorCode::UNKNOWN_MEMBER_ID);
    ensure!(group.committed().await?.committed_offset == 0);
    ensure!(busbar.run(&["group", "skip", NAME, "orders/0/1"]).await?.stderr.contains("only its next record"));
    busbar.text(&["group", "skip", NAME, "orders/0/0"]).await?;
    ensure!(group.committed().await?.committed_offset == 1);

    // A transaction's marker lies between the group's offset and its next record.
    let end = described["partitions"][0]["high_watermark"].as_u64().context("no end")?;
    for value in ["good", "bad"] {
        busbar.text(&["pub", "orders", "--partition", "0", "--atomic", value]).await?;
    }
    busbar.text(&["group", "reset", NAME, "--topic=orders", "--partition=0", "--to", &(end + 1).to_string()]).await?;
    busbar.text(&["group", "skip", NAME, &format!("orders/0/{}", end + 2)]).await?;
    ensure!(group.committed().await?.committed_offset == i64::try_from(end + 3)?);
    busbar.text(&["group", "delete", NAME]).await?;
    ensure!(group.committed().await?.committed_offset == -1);
    cluster.finish().await
}

/// librdkafka's `send_offsets_to_transaction` hangs if lookups fail during the election.
#[tokio::test]
async fn a_lookup_waits_for_the_successor_of_a_killed_coordinator() -> anyhow::Result<()> {
    let (mut cluster, _client) = start(3).await?;
    let group = Group::new(&cluster, "billing");
    ensure!(group.commit(NO_MEMBER, 0).await?.is_ok());

    let (killed, address) = group.coordinator().await?;
    let survivor = group.servers.split(',').find(|server| *server != address).context("no other node")?;
    let mut kafka = KafkaClient::connect(survivor).await?;
    cluster.kill(killed).await?;

    let found = kafka.call(2, FindCoordinatorRequest { key: group.name.clone(), ..Default::default() }).await?;
    ensure!(found.error_code.is_ok(), "the lookup failed: {found:?}");
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_kafka_group_gets_no_replay_of_its_own_and_sees_no_replay_topic() -> anyhow::Result<()> {
    use busbar_client::{DeadLetterFilter, Record};

    let (cluster, client) = start(1).await?;
    for topic in ["orders.dlq", "orders.for-group.native.replay"] {
        super::create_topic(&cluster, topic, 1).await?;
    }
    let group = Group::new(&cluster, "billing");
    assert_eq!(group.commit(NO_MEMBER, 0).await?, ErrorCode::NONE);
    let letter = Record::new("x").header("busbar-dlq-group", "billing").header("busbar-dlq-topic", "orders");
    let letter = letter.header("busbar-dlq-partition", "0").header("busbar-dlq-offset", "0");
    client.producer("orders.dlq").build().await?.send_and_wait(letter).await?;

    let dead = client.dead_letters("orders.dlq");
    let refused = dead.replay(DeadLetterFilter::pending(), None).await;
    assert!(refused.as_ref().is_err_and(|error| error.to_string().contains("it is a Kafka group")), "{refused:?}");

    let all = busbar_kafka::messages::MetadataRequest { topics: None, ..Default::default() };
    let listed: Vec<_> = group.call(12, all).await?.topics.into_iter().filter_map(|topic| topic.name).collect();
    assert!(listed.iter().any(|name| name == "orders.dlq"), "{listed:?}");
    assert!(!listed.iter().any(|name| name.ends_with(".replay")), "{listed:?}");
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_reset_is_audited_and_a_steady_consumer_only_at_first() -> anyhow::Result<()> {
    let (cluster, _client) = start(1).await?;
    let group = Group::new(&cluster, "g");
    for offset in (1..=12).chain([12, 3]) {
        assert!(group.commit(NO_MEMBER, offset).await?.is_ok());
    }

    let log = eventually(LIMIT, "the rewind is audited", || async {
        let log = cluster.node(1)?.log();
        ensure!(log.contains("orders/0 offset: 12 -> 3"), "{log}");
        Ok(log)
    })
    .await?;
    assert_eq!(log.matches(r#"action="group.commit""#).count(), 11, "{log}");
    assert!(log.contains("orders/0 offset: 9 -> 10; further advances"), "{log}");
    cluster.finish().await
}

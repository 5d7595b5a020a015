//! Topics by pattern on real nodes: rights, growth, failover, an older cluster, `sub` and HTTP pulls. The rules that the in-memory broker
//! shares are in the client's `broker_suite`.

use std::{collections::BTreeSet, time::Duration};

use anyhow::{Context as _, ensure};
use busbar_client::{
    Client, DeadLetterPolicy, GroupConsumer, HealthStatus, Job, MultiConsumer, Permission, Reason, Record, StartAt,
    TopicChanges, TopicOptions,
};
use busbar_tests::{
    cli::Busbar,
    http::{self, HTTP_PORT},
    process::ProcessCluster,
    secure::create_user,
    wait::{eventually, within},
};
use serde_json::{Value, json};

const LIMIT: Duration = Duration::from_secs(60);
const ONE_SHARD: &[(&str, &str)] = &[("groups.shards", "1")];

/// A member, a queue's worker and a plain reader of `orders.*`, which all start at the end.
struct Readers {
    members: [GroupConsumer; 2],
    plain: MultiConsumer,
}

impl Readers {
    async fn start(client: &Client) -> anyhow::Result<Self> {
        let builder = |group| client.group(group).topics(["orders.*"]).from(StartAt::Latest);
        let members = [builder("billing").build().await?, builder("billing-jobs").queue().build().await?];
        Ok(Self { members, plain: client.multi_consumer(["orders.*"]).from(StartAt::Latest).build().await? })
    }

    /// Checks that each reader gets exactly these values next, in any order.
    async fn expect(&mut self, values: &[&str]) -> anyhow::Result<()> {
        let wanted: BTreeSet<String> = values.iter().map(ToString::to_string).collect();
        within(LIMIT, &format!("{values:?}"), async {
            for member in &mut self.members {
                let mut found = BTreeSet::new();
                for _ in values {
                    let record = member.next().await?.context("closed")?;
                    found.insert(String::from_utf8_lossy(record.value()).into_owned());
                    record.ack()?;
                }
                member.commit().await?;
                ensure!(found == wanted, "{} got {found:?}", member.group());
            }

            let mut found = BTreeSet::new();
            for _ in values {
                let record = self.plain.next().await?.context("closed")?;
                found.insert(String::from_utf8_lossy(record.value()).into_owned());
            }
            ensure!(found == wanted, "the plain reader got {found:?}");
            Ok(())
        })
        .await
    }
}

async fn publish(client: &Client, topic: &str, record: impl Into<Record>) -> anyhow::Result<()> {
    client.producer(topic).build().await?.send_and_wait(record).await?;
    Ok(())
}

async fn create_with(client: &Client, topic: &str, replicas: u32, value: &'static str) -> anyhow::Result<()> {
    client.admin().create_topic(topic, TopicOptions { partitions: 1, replicas, ..TopicOptions::default() }).await?;
    publish(client, topic, value).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pattern_follows_the_rights_of_its_user() -> anyhow::Result<()> {
    let cluster = ProcessCluster::start_secure(1, ONE_SHARD).await?;
    let admin = cluster.client().await?;
    for topic in ["orders.eu", "orders.us", "orders.secret"] {
        create_with(&admin, topic, 1, "before the start").await?;
    }
    let subscribe = |topic: &str| Permission::Subscribe(topic.into());
    // The right to publish lets the user see the secret topic, but not read it.
    let publish_secrets = Permission::Publish("orders.secret".into());
    let rights =
        [subscribe("orders.eu"), subscribe("orders.us"), publish_secrets, Permission::Group("billing*".into())];
    let token = create_user(&admin, "billing", &rights).await?;
    let billing = cluster.certificates()?.token(&token).connect(&cluster.servers()).await?;

    let mut readers = Readers::start(&billing).await?;
    for (topic, value) in [("orders.secret", "secret"), ("orders.eu", "eu 1"), ("orders.us", "us 1")] {
        publish(&admin, topic, value).await?;
    }
    readers.expect(&["eu 1", "us 1"]).await?;

    // The member has a record to commit when it loses the topic.
    publish(&admin, "orders.us", "us 2").await?;
    let held = within(LIMIT, "us 2", async { readers.members[0].next().await?.context("closed") }).await?;
    within(LIMIT, "us 2", async { readers.plain.next().await?.context("closed") }).await?;
    let job = within(LIMIT, "us 2", async { readers.members[1].next().await?.context("closed") }).await?;
    job.ack()?;
    readers.members[1].commit().await?;
    admin.admin().acls().remove("billing", [subscribe("orders.us")], None).await?;
    held.finish(Ok(()));

    create_with(&admin, "orders.uk", 1, "uk 1").await?;
    admin.admin().acls().allow("billing", [subscribe("orders.uk")]).await?;
    publish(&admin, "orders.us", "us 3").await?;
    publish(&admin, "orders.eu", "eu 2").await?;
    readers.expect(&["eu 2", "uk 1"]).await?;
    ensure!(readers.plain.topics().into_iter().eq(["orders.eu", "orders.uk"]), "{:?}", readers.plain.topics());

    // The right to read a topic is enough for its first dead letter.
    publish(&admin, "orders.uk", "bad").await?;
    let member = &mut readers.members[0];
    within(LIMIT, "a dead letter", async {
        member.next().await?.context("closed")?.reject("malformed")?;
        while member.stats().dead_lettered == 0 {
            ensure!(member.try_next()?.is_none(), "a further record");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        Ok(())
    })
    .await?;

    // A plain reader goes on where it was when a right returns.
    admin.admin().acls().allow("billing", [subscribe("orders.us")]).await?;
    let mut backlog = readers.plain.backlog().await?;
    let mut values = BTreeSet::new();
    while let Some(record) = within(LIMIT, "the backlog", async { Ok(backlog.next().await?) }).await? {
        values.insert(String::from_utf8_lossy(record.value()).into_owned());
    }
    ensure!(values.iter().eq(["bad", "us 3"]), "{values:?}");
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a soak"]
async fn soak_workers_on_a_thousand_topics_get_every_record() -> anyhow::Result<()> {
    const TOPICS: usize = 1_000;
    const RECORDS: u64 = 3;
    let cluster = ProcessCluster::start_with(1, ONE_SHARD).await?;
    let client = cluster.client().await?;
    let mut wanted = BTreeSet::new();
    for number in 0..TOPICS {
        let topic = format!("t.{number}");
        create_with(&client, &topic, 1, "first").await?;
        let producer = client.producer(topic.as_str()).build().await?;
        for _ in 1..RECORDS {
            producer.send_and_wait(Record::new(vec![0_u8; 20_000])).await?;
        }
        wanted.extend((0..RECORDS).map(|offset| (topic.clone(), offset)));
    }

    for builder in [client.group("members"), client.group("jobs").queue().into()] {
        let worker = builder.topics(["t.*"]).credit_bytes(1 << 20).worker().build().await?;
        let (sender, mut handled) = tokio::sync::mpsc::unbounded_channel();
        let handler = move |job: Job| {
            let sent = sender.send((job.topic().to_owned(), job.offset()));
            std::future::ready(sent.context("the test has ended"))
        };

        let mut missing = wanted.clone();
        let all_handled = async {
            while !missing.is_empty()
                && let Some(record) = handled.recv().await
            {
                missing.remove(&record);
            }
        };
        within(5 * LIMIT, "every record", async { Ok(worker.run(handler, all_handled).await?) }).await?;
        ensure!(missing.is_empty(), "{} records are missing", missing.len());
    }

    let topics = client.admin().list_topics().await?;
    ensure!(topics.len() == TOPICS, "{} topics, so some are for dead letters", topics.len());
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_choice_hides_only_an_empty_topic_of_the_chooser_and_an_operator_can_undo_that() -> anyhow::Result<()> {
    const CONFIG: &str = "busbar.match.patterns";
    let cluster = ProcessCluster::start_secure(1, ONE_SHARD).await?;
    let admin = cluster.client().await?;
    create_with(&admin, "jobs", 1, "job").await?;
    create_with(&admin, "orders.eu", 1, "eu").await?;
    for topic in ["orders.answers", "orders.failed", "orders.new"] {
        admin.admin().create_topic(topic, TopicOptions { replicas: 1, ..TopicOptions::default() }).await?;
    }
    let mut rights = vec![
        Permission::Subscribe("jobs".into()),
        Permission::Publish("orders.*".into()),
        Permission::Group("g".into()),
    ];
    rights.extend(["orders.answers", "orders.eu", "orders.failed"].map(|topic| Permission::Manage(topic.into())));
    let token = create_user(&admin, "shop", &rights).await?;
    let shop = cluster.certificates()?.token(&token).connect(&cluster.servers()).await?;
    let choose = async |topic: &str| {
        let builder = shop.group("g").topics(["jobs"]).dead_letter(DeadLetterPolicy::Topic(topic.to_owned()));
        builder.build().await?.close().await?;
        anyhow::Ok(())
    };

    choose("orders.eu").await?;
    choose("orders.failed").await?;
    choose("orders.new").await?;
    assert_eq!(admin.matching_topics(["orders.*"]).await?, ["orders.answers", "orders.eu", "orders.new"]);
    admin.admin().delete_topic("orders.new").await?;

    // Under ACLs it is the responder that excludes a reply topic.
    admin.admin().create_topic("prices", TopicOptions { replicas: 1, ..TopicOptions::default() }).await?;
    let requester = admin.requester("prices").reply_topic("orders.answers").build().await?;
    let respond = async {
        let request = admin.consumer("prices").from(StartAt::Earliest).build().await?.next().await?;
        let replier = shop.replier().reply_topics(["orders.answers".parse()?]);
        replier.reply(&request.context("closed")?, "12").await?.await?;
        anyhow::Ok(())
    };
    tokio::select! {
        responded = respond => responded?,
        Err(error) = requester.request("price", LIMIT) => return Err(error.into()),
    }
    assert_eq!(admin.matching_topics(["orders.*"]).await?, ["orders.eu"]);

    let links = admin.admin().topic_owners("orders.failed").await?;
    assert_eq!(Vec::from_iter(links.iter().map(|link| link.owner.as_str())), ["jobs"]);

    let set = |value: &str| TopicChanges {
        configs: [(CONFIG.to_owned(), Some(value.to_owned()))].into(),
        ..TopicChanges::default()
    };
    admin.admin().alter_topic("orders.failed", set("true")).await?;
    admin.admin().alter_topic("orders.eu", set("false")).await?;
    choose("orders.failed").await?;
    assert_eq!(admin.matching_topics(["orders.*"]).await?, ["orders.failed"]);
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn no_pattern_matches_a_shadow_beside_its_source_and_the_command_names_the_owners() -> anyhow::Result<()> {
    let cluster = ProcessCluster::start_with(1, ONE_SHARD).await?;
    let client = cluster.client().await?;
    create_with(&client, "orders.eu", 1, "eu").await?;
    client.admin().create_topic("orders.eu.shadow", TopicOptions { replicas: 1, ..TopicOptions::default() }).await?;
    let busbar = Busbar::new(cluster.servers());
    busbar.text(&["shadow", "orders.eu", "orders.eu.shadow", "--until", "end"]).await?;

    assert_eq!(client.matching_topics(["orders.*"]).await?, ["orders.eu"]);
    assert_eq!(client.matching_topics(["orders.eu.*"]).await?, ["orders.eu.shadow"]);

    let described = busbar.text(&["topic", "describe", "orders.eu"]).await?;
    ensure!(described.contains("owns: orders.eu.shadow (shadow)"), "{described}");
    let listed = busbar.text(&["topic", "list"]).await?;
    ensure!(listed.contains("journal of orders.eu.shadow"), "{listed}");
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_topic_beyond_the_limit_on_partitions_is_left_out_and_shows_in_the_health() -> anyhow::Result<()> {
    let cluster = ProcessCluster::start_with(1, ONE_SHARD).await?;
    let client = cluster.client().await?;
    create_with(&client, "orders.eu", 1, "before the start").await?;
    let builder = |group| client.group(group).topics(["orders.*"]).from(StartAt::Latest);
    let mut members = [builder("billing").build().await?, builder("billing-jobs").queue().build().await?];
    let handles = members.each_ref().map(GroupConsumer::handle);
    let all_become = async |status: HealthStatus| {
        eventually(LIMIT, status.as_str(), || async {
            for handle in &handles {
                let health = handle.health();
                ensure!(health.status == status, "{health}");
            }
            Ok(())
        })
        .await
    };
    let mut all_get = async |topic: &str| {
        for member in &mut members {
            let record = within(LIMIT, topic, async { member.next().await?.context("closed") }).await?;
            ensure!(record.topic() == topic, "{} got {}", member.group(), record.topic());
            record.ack()?;
        }
        anyhow::Ok(())
    };
    all_become(HealthStatus::Healthy).await?;

    let large = TopicOptions { partitions: 10_000, replicas: 1, ..TopicOptions::default() };
    client.admin().create_topic("orders.large", large).await?;
    all_become(HealthStatus::OverLimit).await?;
    let refused = builder("billing").build().await.err().context("a new member was accepted")?;
    ensure!(refused.reason() == Some(Reason::LimitReached), "{refused}");
    publish(&client, "orders.eu", "eu").await?;
    all_get("orders.eu").await?;

    // A topic that came meanwhile is read from its first record, at the latest when there is room.
    create_with(&client, "orders.us", 1, "us").await?;
    client.admin().delete_topic("orders.large").await?;
    all_get("orders.us").await?;
    all_become(HealthStatus::Healthy).await?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pattern_follows_growth_and_outlives_its_coordinator() -> anyhow::Result<()> {
    let mut cluster = ProcessCluster::start_with(3, ONE_SHARD).await?;
    let client = cluster.client().await?;
    let mut readers = Readers::start(&client).await?;
    create_with(&client, "orders.eu", 3, "eu").await?;
    readers.expect(&["eu"]).await?;

    client.admin().grow_topic("orders.eu", 3).await?;
    publish(&client, "orders.eu", Record::new("grown").partition(2)).await?;
    readers.expect(&["grown"]).await?;

    let coordinator = client.admin().describe_group("billing").await?.leader;
    cluster.stop(coordinator).await?;
    cluster.restart(coordinator).await?;
    cluster.in_sync(&client, "orders.eu").await?;
    create_with(&client, "orders.us", 3, "us").await?;
    publish(&client, "orders.eu", Record::new("after the failover").partition(1)).await?;
    readers.expect(&["us", "after the failover"]).await?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_reader_has_more_topics_than_a_node_allows_on_one_stream() -> anyhow::Result<()> {
    let cluster = ProcessCluster::start_with(1, &[("limits.subscriptions_per_stream_max", "2"), ONE_SHARD[0]]).await?;
    let client = cluster.client().await?;
    let topics = ["orders.eu", "orders.uk", "orders.us"];
    for topic in topics {
        create_with(&client, topic, 1, "before the start").await?;
    }

    let mut readers = Readers::start(&client).await?;
    for topic in topics {
        publish(&client, topic, topic).await?;
    }
    readers.expect(&topics).await?;
    drop(readers);
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn sub_and_http_pulls_take_patterns() -> anyhow::Result<()> {
    let cluster = ProcessCluster::start_with(1, &[HTTP_PORT, ONE_SHARD[0]]).await?;
    let client = cluster.client().await?;
    let busbar = Busbar::new(cluster.servers());
    let mut waiting = busbar.start(&["sub", "orders.e*", "-n", "1"])?;
    waiting.wait_for_stderr("no topic that you may read matches orders.e* yet").await?;

    for (topic, value) in
        [("orders.eu", "eu"), ("orders.eu.dlq", "dead"), ("orders.test", "test"), ("refunds", "refund")]
    {
        create_with(&client, topic, 1, value).await?;
    }
    assert_eq!(waiting.wait().await?.success()?.stdout, "eu\n");

    let sub = ["sub", "orders.*", "!orders.test", "refunds", "--format", "{topic} {value}"];
    for flags in [&["--until", "end"][..], &["--until", "end", "--group", "g"], &["-n", "2", "--group", "q", "--queue"]]
    {
        let printed = busbar.text(&[&sub[..], flags].concat()).await?;
        let lines: BTreeSet<&str> = printed.lines().collect();
        ensure!(lines == ["orders.eu eu", "refunds refund"].into(), "{flags:?}: {printed}");
    }
    for wrong in [&["sub", "*.eu"][..], &["sub", "orders.*", "--last", "1"]] {
        let ran = busbar.run(wrong).await?;
        ensure!(ran.code == Some(2), "{ran:?}");
    }

    let address = &cluster.http_addresses()[0];
    for (group, is_queue, later) in [("pulls", false, "shop.a"), ("jobs", true, "shop.b")] {
        let pull = async |wait_ms: u64| {
            let body = json!({"topics": [format!("{later}*")], "queue": is_queue, "wait_ms": wait_ms});
            let (status, body) = http::post(address, &format!("/v1/groups/{group}/pull"), &body.to_string()).await?;
            ensure!(status == 200, "{body}");
            Ok(serde_json::from_str::<Value>(&body)?["deliveries"][0]["record"]["topic"].clone())
        };
        ensure!(pull(0).await?.is_null(), "a delivery without a topic");

        create_with(&client, later, 1, "first").await?;
        eventually(LIMIT, "a delivery", || async {
            ensure!(pull(10_000).await? == later);
            Ok(())
        })
        .await?;
    }
    cluster.finish().await
}

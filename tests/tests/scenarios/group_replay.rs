//! Replays to the group that failed, on real nodes: rights, several members, growth, a queue's key order, the command and
//! HTTP. The rules that the in-memory broker shares are in the client's `broker_suite`.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use busbar_client::{
    Client, DeadLetterFilter, GroupConsumer, LeasedRecord, PullOptions, Queue, Received, Record, Settle, SettleError,
    TopicOptions,
};
use busbar_tests::{
    cli::Busbar,
    http::{self, HTTP_PORT, Scrape},
    process::ProcessCluster,
    topic,
    wait::{eventually, within},
};
use serde_json::{Value, json};

use crate::acls::{LIMIT, User};

const ONE_SHARD: (&str, &str) = ("groups.shards", "1");

async fn publish(client: &Client, record: impl Into<Record>) -> anyhow::Result<()> {
    client.producer("orders").build().await?.send_and_wait(record).await?;
    Ok(())
}

async fn next(member: &mut GroupConsumer) -> anyhow::Result<Received> {
    within(LIMIT, "a record", async { member.next().await?.context("closed") }).await
}

async fn wait_for_letters(client: &Client, count: u64) -> anyhow::Result<()> {
    eventually(LIMIT, "the dead letters", || async {
        ensure!(topic::stored(client, "orders.dlq").await? == count);
        Ok(())
    })
    .await
}

async fn replay(client: &Client) -> anyhow::Result<u64> {
    let dead = client.dead_letters("orders.dlq");
    Ok(dead.replay(DeadLetterFilter::pending(), None).await?.replayed())
}

async fn pull(queue: &Queue, wait: Duration) -> anyhow::Result<Option<LeasedRecord>> {
    let mut options = PullOptions::default();
    options.wait = wait;
    Ok(queue.pull(&["orders"], options).await?.pop())
}

async fn settle(queue: &Queue, job: LeasedRecord, settle: Settle) -> anyhow::Result<()> {
    queue.settle(vec![(job.receipt, settle)]).await.remove(0)?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replay_takes_the_right_to_publish_and_a_denied_reader_works_on() -> anyhow::Result<()> {
    let cluster = ProcessCluster::start_secure(1, &[ONE_SHARD]).await?;
    let admin = User::admin(&cluster, &["orders"]).await?;
    let billing = admin.create(&cluster, "billing", "--subscribe orders --group billing*").await?;
    let shipping = admin.create(&cluster, "shipping", "--subscribe orders* --group shipping").await?;
    let operator = admin.create(&cluster, "operator", "--subscribe orders --publish orders").await?;

    let builder = |group| billing.client.group(group).topics(["orders"]);
    let mut readers = [builder("billing").build().await?, builder("billing-jobs").queue().build().await?];
    publish(&admin.client, "7,25").await?;
    for reader in &mut readers {
        next(reader).await?.reject("malformed")?;
    }
    wait_for_letters(&admin.client, 2).await?;

    billing.denied("dlq replay orders.dlq").await?;
    for group in ["billing", "billing-jobs"] {
        let replayed = operator.ok(&format!("dlq replay orders.dlq --group {group} --value 7.25")).await?;
        assert_eq!(replayed.trim(), format!("1 letter replayed: 1 to group {group} in orders"));
    }
    shipping.denied("sub orders.for-group.billing.replay --until end").await?;
    for reader in &mut readers {
        let again = next(reader).await?;
        assert_eq!(again.value(), "7.25");
        again.reject("unknown customer")?;
    }
    wait_for_letters(&admin.client, 4).await?;

    // The corrected values differ from the original's, and only a group's rights allow a comparison with its replays.
    ensure!(operator.fails("dlq replay orders.dlq").await?.contains("2 have no matching original"));
    let owner = admin.create(&cluster, "owner", "--subscribe orders --publish orders --group billing").await?;
    let failure = owner.fails("dlq replay orders.dlq").await?;
    ensure!(failure.contains("1 has no matching"), "{failure}");
    ensure!(failure.contains("`--trust`"), "{failure}");
    ensure!(operator.ok("dlq replay orders.dlq --trust orders").await?.contains("1 letter replayed"));

    // The operator sees no group.
    let planned = operator.json("dlq replay orders.dlq --all --to orders --dry-run").await?;
    ensure!(planned["group_warnings"].to_string().contains("every group of a topic"), "{planned}");

    // The member has a replay to commit when it loses the topic.
    let held = next(&mut readers[0]).await?;
    next(&mut readers[1]).await?.ack()?;
    readers[1].commit().await?;
    admin.ok("acl deny billing --subscribe orders.for-group.*").await?;
    held.finish(Ok(()));
    publish(&admin.client, "9.99").await?;
    for reader in &mut readers {
        let record = next(reader).await?;
        assert_eq!(record.value(), "9.99");
        record.ack()?;
        within(LIMIT, "the commit", async { Ok(reader.commit().await?) }).await?;
    }
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replay_reaches_the_owner_of_its_partition_also_after_growth() -> anyhow::Result<()> {
    let cluster = ProcessCluster::start_with(3, &[ONE_SHARD]).await?;
    let client = cluster.client().await?;
    client.admin().create_topic("orders", TopicOptions { partitions: 2, ..TopicOptions::default() }).await?;
    let builder = client.group("billing").topics(["orders"]);
    let mut members = [builder.clone().build().await?, builder.build().await?];

    let mut letters = 0;
    for partitions in [2, 4] {
        if partitions > 2 {
            client.admin().allow_data_loss(true).grow_topic("orders", partitions).await?;
        }
        eventually(LIMIT, "the members share the partitions", || async {
            ensure!(members.iter().all(|member| member.assignment().len() == partitions as usize / 2));
            Ok(())
        })
        .await?;

        for partition in 0..partitions {
            publish(&client, Record::new("bad").partition(partition)).await?;
        }
        for member in &mut members {
            for _ in member.assignment() {
                next(member).await?.reject("malformed")?;
            }
        }
        letters += u64::from(partitions);
        wait_for_letters(&client, letters).await?;

        assert_eq!(replay(&client).await?, u64::from(partitions));
        for member in &mut members {
            let mut replayed = Vec::new();
            for _ in member.assignment() {
                let again = next(member).await?;
                ensure!(again.is_replay(), "{again:?}");
                replayed.push((again.topic().to_owned(), again.partition()));
                again.ack()?;
            }
            replayed.sort();
            assert_eq!(replayed, member.assignment());
        }
    }
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn under_key_order_a_queue_never_leases_a_replay_beside_its_key() -> anyhow::Result<()> {
    let cluster = ProcessCluster::start_with(3, &[ONE_SHARD]).await?;
    let client = cluster.client().await?;
    client.admin().create_topic("orders", TopicOptions { partitions: 1, ..TopicOptions::default() }).await?;
    let queue = client.queue("billing");
    let settings = [("busbar.key.order", "true"), ("share.record.lock.duration.ms", "600000")];
    queue.configure(settings.map(|(name, value)| (name.to_owned(), Some(value.to_owned()))).into()).await?;
    for value in ["bad", "slow"] {
        publish(&client, Record::new(value).key("carol")).await?;
    }
    let job = async |value: &str| {
        let job = pull(&queue, LIMIT).await?.context("no job")?;
        ensure!(job.record.value() == value, "{job:?} instead of {value}");
        ensure!(job.attempt == 1, "{job:?}");
        Ok(job)
    };
    // A correct queue passes however long this is. A wrong one gets time to show.
    let nothing = async || {
        let early = pull(&queue, Duration::from_secs(2)).await?;
        ensure!(early.is_none(), "{early:?} runs beside another job of its key");
        Ok(())
    };

    settle(&queue, job("bad").await?, Settle::Reject { reason: "malformed".into() }).await?;
    let slow = job("slow").await?;
    wait_for_letters(&client, 1).await?;
    let (replayed, ()) = tokio::try_join!(replay(&client), nothing())?;
    assert_eq!(replayed, 1);
    nothing().await?;

    settle(&queue, slow, Settle::Ack).await?;
    let again = job("bad").await?;
    publish(&client, Record::new("later").key("carol")).await?;
    nothing().await?;
    settle(&queue, again, Settle::Ack).await?;
    job("later").await?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn skips_trims_and_the_deletion_of_the_group_reach_its_replays() -> anyhow::Result<()> {
    const REPLAYS: &str = "orders.for-group.billing.replay";
    let cluster = ProcessCluster::start_with(1, &[HTTP_PORT, ONE_SHARD]).await?;
    let client = cluster.client().await?;
    let busbar = Busbar::new(cluster.servers());
    let run = async |line: &str| busbar.run(&Vec::from_iter(line.split(' '))).await?.success();
    run("topic create orders --replicas 1 --partitions 1").await?;
    let mut member = client.group("billing").topics(["orders"]).lease(10 * LIMIT).build().await?;
    for value in ["first", "skipped", "trimmed", "kept"] {
        publish(&client, value).await?;
        let record = next(&mut member).await?;
        if value == "first" { record.ack()? } else { record.reject("malformed")? }
    }
    wait_for_letters(&client, 3).await?;
    assert_eq!(replay(&client).await?, 3);

    let skipped = next(&mut member).await?;
    let trimmed = next(&mut member).await?;
    assert_eq!((skipped.offset(), skipped.stored_at()), (1, (REPLAYS, 0, 0)));
    member.commit().await?;
    let finished = run("group skip billing orders/0/0").await?;
    ensure!(finished.stderr.contains(&format!("`busbar group skip billing {REPLAYS}/0/OFFSET`")), "{finished:?}");
    let by_original = run("group skip billing orders/0/1").await?;
    assert_eq!(by_original.stdout, format!("skipped {REPLAYS}/0/0 in group billing\n"));
    assert!(matches!(skipped.ack(), Err(SettleError::Skipped { .. })));

    run(&format!("topic trim {REPLAYS} --partition 0 --before 2")).await?;
    trimmed.nack(10 * LIMIT)?;
    let kept = next(&mut member).await?;
    assert_eq!(kept.value(), "kept");
    kept.ack()?;
    let drained = async {
        while member.handle().lag().await? != Some(0) {
            // A member drops trimmed records while it is asked for the next one.
            let record = tokio::time::timeout(Duration::from_millis(100), member.next()).await;
            ensure!(record.is_err(), "{record:?}");
        }
        Ok(())
    };
    within(LIMIT, "the lag to end", drained).await?;
    member.close().await?;

    run("dlq replay orders.dlq --all").await?;
    let deleted = run("group delete billing").await?;
    ensure!(deleted.stderr.contains("deleted 3 waiting replays"), "{deleted:?}");
    ensure!(Scrape::of(&cluster.http_addresses()).await?.sum("busbar_deleted_replays_total") == 3.0);
    eventually(LIMIT, "the warning of the deleted replays", || async {
        let log = cluster.node(1)?.log();
        ensure!(log.lines().any(|line| line.contains("replays that still waited") && line.contains("records=3")));
        Ok(())
    })
    .await?;
    assert_eq!(run("sub orders --group billing --until end").await?.stdout, "first\nskipped\ntrimmed\nkept\n");
    ensure!(!run("topic list").await?.stdout.contains(REPLAYS));
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_group_expires_only_once_its_replays_are_done() -> anyhow::Result<()> {
    let cluster = ProcessCluster::start_with(1, &[ONE_SHARD, ("groups.offsets_retention_ms", "1000")]).await?;
    let client = cluster.client().await?;
    client
        .admin()
        .create_topic("orders", TopicOptions { partitions: 1, replicas: 1, ..TopicOptions::default() })
        .await?;
    let builder = client.group("billing").topics(["orders"]);
    let logs = async |text: &str| {
        eventually(LIMIT, text, || async {
            ensure!(cluster.node(1)?.log().contains(text));
            Ok(())
        })
        .await
    };

    let mut member = builder.clone().build().await?;
    publish(&client, "7,25").await?;
    next(&mut member).await?.reject("malformed")?;
    wait_for_letters(&client, 1).await?;
    assert_eq!(replay(&client).await?, 1);
    member.close().await?;
    logs("does not expire while replays wait").await?;

    // They also wait in the trash.
    client.admin().delete_topic("orders").await?;
    let before = cluster.node(1)?.log().matches("does not expire").count();
    eventually(LIMIT, "the expiry is postponed again", || async {
        ensure!(cluster.node(1)?.log().matches("does not expire").count() > before);
        Ok(())
    })
    .await?;
    client.admin().restores().undelete("orders", None).await?;

    let mut member = builder.build().await?;
    let again = next(&mut member).await?;
    ensure!(again.is_replay(), "{again:?}");
    again.ack()?;
    member.close().await?;
    logs("deleted a replay topic with its group").await?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_command_and_http_replay_to_a_group_and_warn() -> anyhow::Result<()> {
    let cluster = ProcessCluster::start_with(1, &[HTTP_PORT, ONE_SHARD]).await?;
    let busbar = Busbar::new(cluster.servers());
    let run = async |line: &str| busbar.run(&Vec::from_iter(line.split(' '))).await?.success();
    run("topic create orders --replicas 1").await?;
    run("pub orders 7,25").await?;
    run("sub orders --group shipping --until end").await?;
    run("sub orders --group billing --until end --max-deliveries 1 --exec false").await?;

    let to_topic = run("dlq replay orders.dlq --republish --dry-run").await?;
    ensure!(to_topic.stderr.contains("did not give the records up: shipping;"), "{to_topic:?}");
    let to_group = run("dlq replay orders.dlq").await?;
    ensure!(to_group.stderr.contains("warning: group billing has no running member"), "{to_group:?}");
    assert_eq!(run("sub orders --group billing --until end --exec printenv\tBUSBAR_REPLAY").await?.stdout, "true\n");
    assert_eq!(run("sub orders --group shipping --until end").await?.stdout, "");

    // A reset of all topics repeats no replay.
    run("group reset billing --to earliest").await?;
    assert_eq!(run("sub orders --group billing --until end").await?.stdout, "7,25\n");

    let address = &cluster.http_addresses()[0];
    let post = async |path: &str, body: Value| {
        let (status, body) = http::post(address, path, &body.to_string()).await?;
        anyhow::Ok((status, serde_json::from_str::<Value>(&body)?))
    };
    let path = "/v1/dead-letters/orders.dlq/replay";
    for wrong in [
        json!({"value": "x", "republish": true}),
        json!({"to_group": false}),
        json!({"to_group": true, "to": "orders"}),
    ] {
        assert_eq!(post(path, wrong).await?.0, 400);
    }
    let (_, replayed) = post(path, json!({"all": true, "value": "7.25"})).await?;
    assert_eq!(replayed["to"], json!([{"topic": "orders", "group": "billing", "letters": 1}]));
    let (_, pulled) = post("/v1/groups/billing/pull", json!({"topics": ["orders"], "wait_ms": 20_000})).await?;
    let record = &pulled["deliveries"][0]["record"];
    assert_eq!([&record["topic"], &record["value"]], ["orders", "7.25"], "{pulled}");
    assert_eq!(pulled["deliveries"][0]["replay"], true, "{pulled}");

    let origin = "-H busbar-dlq-topic=orders -H busbar-dlq-partition=0 -H busbar-dlq-offset=0";
    run(&format!("pub orders.dlq x -H busbar-dlq-group=gone {origin}")).await?;
    let (status, problem) = post(path, json!({})).await?;
    assert_eq!((status, &problem["replay"]["refused"]), (409, &json!(1)), "{problem}");
    assert_eq!(post(path, json!({"republish": true, "before": [1]})).await?.1["replayed"], 0);
    assert_eq!(post(path, json!({"republish": true, "from_topic": "orders"})).await?.1["replayed"], 1);
    cluster.finish().await
}

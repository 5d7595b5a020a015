//! Replays after something has happened to the record, its topic or its group: a rename, an undelete, a reset, a later
//! record of the key, or another replay.

use std::{pin::pin, time::Duration};

use anyhow::{Context as _, ensure};
use busbar_client::{
    Cleanup, Client, DeadLetterError, DeadLetterFilter, DeadLetterPolicy, DeadLetterRecord, DeliveryState, Job,
    PullOptions, Record, ReplayReport, TopicId, TopicOptions, UpdateError, partition_of_key, v1,
};
use busbar_tests::{
    cli::Busbar,
    process::ProcessCluster,
    topic,
    wait::{eventually, within},
};

use super::{LIMIT, crash_after};

const ONE_SHARD: (&str, &str) = ("groups.shards", "1");

async fn create(client: &Client, name: &str, cleanup: Cleanup, records: Vec<Record>) -> anyhow::Result<()> {
    let options = TopicOptions { partitions: 1, replicas: 1, cleanup, ..TopicOptions::default() };
    client.admin().create_topic(name, options).await?;
    publish(client, name, records).await
}

async fn publish(client: &Client, name: &str, records: Vec<Record>) -> anyhow::Result<()> {
    let producer = client.producer(name).build().await?;
    for record in records {
        drop(producer.send(record).await?);
    }
    Ok(producer.close().await?)
}

/// Lets a member take one record for each outcome, and stop once all are finished. `false` gives a record up. The group
/// `jobs` is a queue, and `billing` has the dead-letter topic `lost`.
async fn work(client: &Client, group: &str, topic: &str, outcomes: &[bool]) -> anyhow::Result<Vec<String>> {
    let builder = client.group(group).topics([topic]);
    let mut member = match group {
        "jobs" => builder.queue().build().await?,
        "billing" => builder.dead_letter(DeadLetterPolicy::Topic("lost".to_owned())).build().await?,
        _ => builder.build().await?,
    };
    let mut values = Vec::new();
    for succeeds in outcomes {
        let record = within(LIMIT, "a record", async { member.next().await?.context("closed") }).await?;
        values.push(String::from_utf8_lossy(record.value()).into_owned());
        if *succeeds { record.ack()? } else { record.reject("malformed")? }
    }

    let handle = member.handle();
    eventually(LIMIT, "the end of the lag", || async {
        ensure!(handle.lag().await? == Some(0));
        Ok(())
    })
    .await?;
    member.close().await?;
    Ok(values)
}

async fn letters(client: &Client, name: &str, filter: DeadLetterFilter) -> anyhow::Result<Vec<DeadLetterRecord>> {
    let mut reader = client.dead_letters(name).read(filter).await?;
    let mut letters = Vec::new();
    while let Some(letter) = reader.next().await? {
        letters.push(letter);
    }
    Ok(letters)
}

async fn replay(client: &Client, name: &str, filter: DeadLetterFilter) -> anyhow::Result<ReplayReport> {
    match client.dead_letters(name).replay(filter, None).await {
        Err(DeadLetterError::Incomplete(report)) => Ok(*report),
        report => Ok(report?),
    }
}

async fn id_of(client: &Client, name: &str) -> anyhow::Result<TopicId> {
    TopicId::from_slice(&client.admin().describe_topic(name).await?.id).context("no id")
}

async fn reset(client: &Client, group: &str, name: &str, offset: u64) -> anyhow::Result<()> {
    let topic_id = client.admin().describe_topic(name).await?.id;
    let entries = vec![v1::reset_group_request::Entry { topic_id, partition: 0, offset }];
    let force = true;
    Ok(client.admin().allow_data_loss(true).reset_group(group, entries, force).await?)
}

#[tokio::test(flavor = "multi_thread")]
async fn dead_letters_follow_their_topic_and_never_reach_a_new_one_of_its_name() -> anyhow::Result<()> {
    let cluster = ProcessCluster::start_with(1, &[ONE_SHARD]).await?;
    let client = cluster.client().await?;
    let admin = client.admin().allow_data_loss(true);
    create(&client, "lost", Cleanup::Delete, vec![]).await?;
    create(&client, "orders", Cleanup::Delete, vec![Record::new("old")]).await?;
    work(&client, "billing", "orders", &[false]).await?;
    work(&client, "jobs", "orders", &[false]).await?;
    let id = id_of(&client, "orders").await?;
    let pending = DeadLetterFilter::pending;

    admin.rename_topic("orders", "shop").await?;
    create(&client, "orders", Cleanup::Delete, vec![Record::new("new")]).await?;
    for name in ["lost", "shop.dlq"] {
        let found = letters(&client, name, pending().of_topic("shop")).await?;
        assert_eq!(Vec::from_iter(found.iter().map(|letter| letter.metadata().topic_id)), [Some(id)], "{name}");
        assert!(letters(&client, name, pending().of_topic("orders")).await?.is_empty(), "{name}");
    }
    let why = admin.why("shop", 0, 0).group("billing").dead_letter_topic("lost").run().await?;
    assert_eq!(why.groups[0].state, DeliveryState::DeadLetter, "{why:?}");

    // The chosen dead-letter topic outlives its origin, whose second name is taken too.
    admin.delete_topic("shop").await?;
    admin.rename_topic("orders", "other").await?;
    create(&client, "orders", Cleanup::Delete, vec![]).await?;
    let found = letters(&client, "lost", pending().of_topic(id.to_string())).await?;
    assert!(found[0].metadata().is_topic_deleted, "{found:?}");
    assert_eq!(replay(&client, "lost", pending()).await?.homeless, 1);
    ensure!(client.dead_letters("lost").republish(pending()).await.is_err(), "a deleted topic took a record");

    admin.restores().undelete("shop", Some("archive")).await?;
    for (name, group) in [("lost", "billing"), ("archive.dlq", "jobs")] {
        let report = replay(&client, name, pending()).await?;
        assert_eq!(Vec::from_iter(report.to), [(format!("archive.for-group.{group}.replay"), 1)]);
    }
    assert_eq!(topic::stored(&client, "orders").await?, 0);

    // The dead letter of a replay names the origin too, and not the replay topic.
    assert_eq!(work(&client, "billing", "archive", &[false]).await?, ["old"]);
    assert_eq!(work(&client, "jobs", "archive", &[false]).await?, ["old"]);
    for name in ["lost", "archive.dlq"] {
        let found = letters(&client, name, pending()).await?;
        assert_eq!(Vec::from_iter(found.iter().map(|letter| letter.metadata().topic_id)), [Some(id)], "{name}");
    }
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn an_interrupted_replay_resumes_after_a_rename_and_an_undelete() -> anyhow::Result<()> {
    const LETTERS: u64 = 5_500;
    let cluster = ProcessCluster::start_with(1, &[ONE_SHARD]).await?;
    let client = cluster.client().await?;
    let admin = client.admin().allow_data_loss(true);
    create(&client, "first", Cleanup::Delete, vec![]).await?;
    let id = id_of(&client, "first").await?.to_string();
    let letter = |number: u64| {
        let offset = number.to_string();
        let metadata = [("group", "g"), ("topic", "first"), ("topic-id", &id), ("partition", "0"), ("offset", &offset)];
        let add =
            |letter: Record, (name, value): (&str, &str)| letter.header(format!("busbar-dlq-{name}"), value.to_owned());
        metadata.into_iter().fold(Record::new(offset.clone()), add)
    };
    create(&client, "first.dlq", Cleanup::Delete, (0..LETTERS).map(letter).collect()).await?;

    let interrupt = async |name: &str| {
        let before = topic::stored(&client, name).await?;
        let dead = client.dead_letters(format!("{name}.dlq"));
        let mut replay = pin!(dead.republish(DeadLetterFilter::pending()));
        while topic::stored(&client, name).await? == before {
            let ended = crash_after(1, replay.as_mut()).await;
            ensure!(ended.is_none(), "too quick: {ended:?}");
        }
        anyhow::Ok(())
    };
    interrupt("first").await?;
    admin.rename_topic("first", "second").await?;
    create(&client, "first", Cleanup::Delete, vec![]).await?;
    interrupt("second").await?;
    admin.delete_topic("second").await?;
    admin.restores().undelete("second", Some("third")).await?;

    // Only the target is in the trash, and a replay meanwhile must not give up the interrupted one.
    let dead = client.dead_letters("third.dlq");
    create(&client, "copy", Cleanup::Delete, vec![]).await?;
    let copy = || dead.replay(DeadLetterFilter::all(), Some("copy".to_owned()));
    dead.republish(DeadLetterFilter::pending()).await?;
    {
        let mut replay = pin!(copy());
        while topic::stored(&client, "copy").await? == 0 {
            let ended = crash_after(1, replay.as_mut()).await;
            ensure!(ended.is_none(), "too quick: {ended:?}");
        }
    }
    admin.delete_topic("copy").await?;
    let refused = dead.republish(DeadLetterFilter::pending()).await;
    ensure!(refused.as_ref().is_err_and(|error| error.to_string().contains("in the trash")), "{refused:?}");
    admin.restores().undelete("copy", Some("kept")).await?;
    dead.replay(DeadLetterFilter::pending(), Some("kept".to_owned())).await?;

    assert_eq!(topic::stored(&client, "third").await?, LETTERS);
    assert_eq!(topic::stored(&client, "first").await?, 0);
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn after_a_reset_a_replay_neither_repeats_nor_drops_a_job() -> anyhow::Result<()> {
    let cluster = ProcessCluster::start_with(1, &[ONE_SHARD]).await?;
    let client = cluster.client().await?;
    let check = async |name: &str| {
        let dead = format!("{name}.dlq");
        let counts = |report: ReplayReport| (report.replayed(), report.finished, report.due_again, report.repeated);
        let plan = async || client.dead_letters(&dead).plan_replay(DeadLetterFilter::pending(), None).await.map(counts);
        create(&client, name, Cleanup::Delete, ["before", "paid", "fails again"].map(Record::new).to_vec()).await?;
        work(&client, name, name, &[false; 3]).await?;

        reset(&client, name, name, 1).await?;
        assert_eq!(plan().await?, (1, 0, 2, 0), "{name}: the group has not read them again yet");
        reset(&client, name, name, 3).await?;
        assert_eq!(plan().await?, (3, 0, 0, 0), "{name}: a second reset has skipped them");

        reset(&client, name, name, 1).await?;
        work(&client, name, name, &[true, false]).await?;
        for (offset, state) in
            [(0, DeliveryState::DeadLetter), (1, DeliveryState::Done), (2, DeliveryState::DeadLetter)]
        {
            let why = client.admin().why(name, 0, offset).group(name).run().await?;
            assert_eq!(why.groups[0].state, state, "{name}: {why:?}");
        }
        reset(&client, name, name, 3).await?;
        assert_eq!(letters(&client, &dead, DeadLetterFilter::pending()).await?.len(), 4, "{name}");
        assert_eq!(counts(replay(&client, &dead, DeadLetterFilter::pending()).await?), (2, 1, 0, 1), "{name}");
        assert_eq!(plan().await?, (0, 1, 0, 0), "{name}: the repeat is settled");
        assert_eq!(work(&client, name, name, &[true, true]).await?, ["before", "fails again"]);

        assert_eq!(replay(&client, &dead, DeadLetterFilter::all().at_offset(1)).await?.replayed(), 1, "{name}");
        anyhow::Ok(())
    };
    tokio::try_join!(check("members"), check("jobs"))?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dead_letter_whose_record_may_have_succeeded_since_needs_all() -> anyhow::Result<()> {
    let cluster = ProcessCluster::start_with(1, &[ONE_SHARD]).await?;
    let client = cluster.client().await?;
    let counts = async |filter| {
        let report = replay(&client, "orders.dlq", filter).await?;
        anyhow::Ok((report.replayed(), report.uncertain, report.is_complete()))
    };
    create(&client, "orders", Cleanup::Delete, ["paid", "fails again"].map(Record::new).to_vec()).await?;
    work(&client, "search", "orders", &[false, false]).await?;
    work(&client, "mail", "orders", &[true, true]).await?;
    client.admin().allow_data_loss(true).delete_group("search").await?;
    work(&client, "search", "orders", &[true, false]).await?;
    assert_eq!(counts(DeadLetterFilter::pending()).await?, (1, 1, false));
    assert_eq!(counts(DeadLetterFilter::all().at_offset(0)).await?, (1, 0, true));

    // A dead letter of 0.7.0 has neither its topic's id nor a claim.
    let old_letter = |group: &'static str| {
        let metadata = [("group", group), ("topic", "orders"), ("partition", "0"), ("offset", "0")];
        metadata
            .into_iter()
            .fold(Record::new("paid"), |letter, (name, value)| letter.header(format!("busbar-dlq-{name}"), value))
    };
    let pending = |group: &str| DeadLetterFilter::pending().of_group(group);
    publish(&client, "orders.dlq", vec![old_letter("mail"), old_letter("audit")]).await?;
    assert_eq!(client.dead_letters("orders.dlq").plan_replay(pending("mail"), None).await?.replayed(), 1);
    reset(&client, "mail", "orders", 0).await?;
    work(&client, "mail", "orders", &[true, true]).await?;
    assert_eq!(counts(pending("mail")).await?, (0, 1, false));

    work(&client, "audit", "orders", &[true, true]).await?;
    client.admin().allow_data_loss(true).delete_group("audit").await?;
    work(&client, "audit", "orders", &[true, true]).await?;
    assert_eq!(counts(pending("audit")).await?, (0, 1, false));

    work(&client, "index", "orders", &[false, false]).await?;
    let mut request = busbar_client::ops::ForgetTopicRequest::default();
    request.group = "index".to_owned();
    request.topic = "orders".to_owned();
    client.admin().allow_data_loss(true).forget_topic(request).await?;
    work(&client, "index", "orders", &[true, false]).await?;
    assert_eq!(counts(pending("index")).await?, (1, 1, false));
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replay_undoes_no_later_record_and_republishes_a_record_once() -> anyhow::Result<()> {
    let cluster = ProcessCluster::start_with(1, &[ONE_SHARD]).await?;
    let client = cluster.client().await?;
    let busbar = Busbar::new(cluster.servers());
    let profile = |name: &'static str| Record::new(name).key(name);
    create(&client, "profiles", Cleanup::Compact, ["alice", "bob", "carol"].map(profile).to_vec()).await?;
    let fail = async |group: &str| work(&client, group, "profiles", &[false; 3]).await;
    tokio::try_join!(fail("search"), fail("mail"))?;
    publish(&client, "profiles", vec![Record::tombstone("alice"), Record::new("robert").key("bob")]).await?;
    create(&client, "mirror", Cleanup::Compact, vec![profile("carol")]).await?;

    let dead = client.dead_letters("profiles.dlq");
    let search = || DeadLetterFilter::pending().of_group("search");
    let counts = |report: ReplayReport| (report.replayed(), report.superseded, report.repeated);
    assert_eq!(counts(dead.plan_replay(search(), None).await?), (1, 2, 0));
    assert_eq!(counts(dead.plan_replay(search(), Some("profiles".to_owned())).await?), (1, 2, 0));
    assert_eq!(counts(dead.plan_replay(search(), Some("mirror".to_owned())).await?), (2, 1, 0));
    assert_eq!(counts(dead.plan_republish(DeadLetterFilter::all()).await?), (1, 4, 1));

    // The record reaches both groups, so the other group's dead letter is settled too.
    let output = busbar.run(&["dlq", "replay", "profiles.dlq", "--republish", "--group", "search"]).await?.success()?;
    ensure!(output.stderr.contains("2 would undo a later record"), "{output:?}");
    assert_eq!(counts(dead.republish(DeadLetterFilter::pending()).await?), (0, 4, 0));
    assert_eq!(topic::stored(&client, "profiles").await?, 6);
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_later_record_counts_behind_an_open_transaction_and_in_a_new_partition() -> anyhow::Result<()> {
    let cluster = ProcessCluster::start_with(1, &[ONE_SHARD]).await?;
    let client = cluster.client().await?;
    let moves = |key: &String| partition_of_key(key.as_bytes(), 2) == 1;
    let moved = (0..100).map(|number| format!("key-{number}")).find(moves).context("no key moves")?;
    let old = ["hidden".to_owned(), moved.clone()].map(|key| Record::new("old").key(key).timestamp_ms(1_000));
    create(&client, "prices", Cleanup::Compact, old.to_vec()).await?;
    work(&client, "search", "prices", &[false; 2]).await?;
    let dead = client.dead_letters("prices.dlq");

    let mut producer = client.transactional_producer().id("pricing").build().await?;
    let mut transaction = producer.begin().await?;
    let delivery = transaction.send("prices", Record::new("open").key("other")).await?;
    within(LIMIT, "the transaction's record", async { anyhow::Ok(delivery.await?) }).await?;
    publish(&client, "prices", vec![Record::new("new").key("hidden")]).await?;
    let mut plan = Box::pin(dead.plan_republish(DeadLetterFilter::pending()));
    let early = tokio::time::timeout(Duration::from_millis(300), plan.as_mut()).await;
    ensure!(early.is_err(), "the plan has not waited for the transaction: {early:?}");
    transaction.abort().await;
    assert_eq!(plan.await?.superseded, 1);

    client.admin().allow_data_loss(true).grow_topic("prices", 2).await?;
    eventually(LIMIT, "a record in the new partition", || async {
        let producer = client.producer("prices").build().await?;
        producer.send_and_wait(Record::new("new").key(moved.clone()).partition(1)).await?;
        Ok(())
    })
    .await?;
    assert_eq!(dead.plan_republish(DeadLetterFilter::pending()).await?.superseded, 2);
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_waiting_replay_is_dropped_if_its_key_gets_a_later_record() -> anyhow::Result<()> {
    let cluster = ProcessCluster::start_with(1, &[ONE_SHARD]).await?;
    let client = cluster.client().await?;
    let prepare = async |group: &str, name: &str| {
        create(&client, name, Cleanup::Compact, ["alice", "bob"].map(|key| Record::new(key).key(key)).to_vec()).await?;
        work(&client, group, name, &[false; 2]).await?;
        assert_eq!(replay(&client, &format!("{name}.dlq"), DeadLetterFilter::pending()).await?.replayed(), 2);
        publish(&client, name, vec![Record::tombstone("alice")]).await
    };

    for (group, name) in [("search", "profiles"), ("jobs", "accounts")] {
        prepare(group, name).await?;
        let mut values = work(&client, group, name, &[true; 2]).await?;
        values.sort();
        assert_eq!(values, ["", "bob"], "{group}");
    }

    prepare("jobs", "pulled").await?;
    let queue = client.queue("jobs");
    let mut values = Vec::new();
    while values.len() < 2 {
        let mut options = PullOptions::default();
        options.wait = LIMIT;
        let leased = queue.pull(&["pulled"], options).await?;
        values.push(String::from_utf8_lossy(leased.first().context("no record")?.record.value()).into_owned());
    }
    values.sort();
    assert_eq!(values, ["", "bob"]);
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replay_to_another_topic_does_not_undo_that_of_a_newer_dead_letter() -> anyhow::Result<()> {
    let cluster = ProcessCluster::start_with(1, &[ONE_SHARD]).await?;
    let client = cluster.client().await?;
    create(&client, "mirror", Cleanup::Compact, vec![]).await?;
    let versions = ["old", "new", "newest"].map(|value| Record::new(value).key("ada"));
    create(&client, "changes", Cleanup::Delete, versions.to_vec()).await?;
    work(&client, "search", "changes", &[false; 3]).await?;

    let dead = client.dead_letters("changes.dlq");
    for (offset, counts) in [(1, (1, 0)), (0, (0, 1)), (2, (1, 0))] {
        let report = dead.replay(DeadLetterFilter::pending().at_offset(offset), Some("mirror".to_owned())).await?;
        assert_eq!((report.replayed(), report.superseded), counts, "{offset}");
    }
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_copy_of_a_truncated_history_is_truncated_too() -> anyhow::Result<()> {
    let cluster = ProcessCluster::start_with(1, &[ONE_SHARD]).await?;
    let client = cluster.client().await?;
    let busbar = Busbar::new(cluster.servers());
    let run = async |line: &str| busbar.run(&Vec::from_iter(line.split(' '))).await?.success();
    let entries = ["-400", "500"].map(|amount| Record::new(amount).key("ada"));
    create(&client, "accounts", Cleanup::Delete, entries.to_vec()).await?;

    run("topic copy accounts whole --key-index").await?;
    run("topic copy accounts part --key-index --from 1").await?;
    run("topic trim accounts --partition 0 --before 1 --yes").await?;
    run("topic copy accounts plain").await?;
    let copied = run("topic copy plain indexed --key-index").await?;
    ensure!(copied.stderr.contains("lacks older records"), "{copied:?}");

    for (name, is_truncated) in [("whole", false), ("part", true), ("indexed", true)] {
        let decide = |_: &[Job]| Ok::<_, UpdateError>(Vec::new());
        let updated = client.keys(name).update("ada").run(decide).await;
        assert_eq!(matches!(updated, Err(UpdateError::Truncated { .. })), is_truncated, "{name}");
    }
    cluster.finish().await
}

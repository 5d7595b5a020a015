//! A scheduled record holds a group's committed offset back. Copies, saved descriptions and previews still know which
//! later records the group has finished.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use busbar_client::{Client, GroupConsumer, Record, StartAt};
use busbar_tests::{
    cli::{Busbar, CommandOutput},
    process::ProcessCluster,
    wait::{eventually, within},
};
use serde_json::{Value, json};

const LIMIT: Duration = Duration::from_secs(60);
const MONTH: Duration = Duration::from_secs(30 * 24 * 3600);

struct Node {
    client: Client,
    busbar: Busbar,
}

impl Node {
    async fn attempt(&self, line: &str) -> anyhow::Result<CommandOutput> {
        self.busbar.run(&Vec::from_iter(line.split(' '))).await
    }

    async fn run(&self, line: &str) -> anyhow::Result<CommandOutput> {
        self.attempt(line).await?.success()
    }

    async fn json(&self, line: &str) -> anyhow::Result<Value> {
        self.run(&format!("{line} -o json")).await?.json()
    }

    async fn restore(&self, line: &str, saved: &Value) -> anyhow::Result<CommandOutput> {
        self.busbar.run_with_input(&Vec::from_iter(line.split(' ')), saved.to_string().as_bytes()).await
    }

    /// The lag and the delayed records of a group in a topic's only partition.
    async fn backlog(&self, group: &str, topic: &str) -> anyhow::Result<Value> {
        let described = self.json(&format!("group describe {group}")).await?;
        let mut partitions = described["partitions"].as_array().into_iter().flatten();
        let partition = partitions.find(|partition| partition["topic"] == topic).context("no such partition")?;
        Ok(json!([partition["lag"], partition["delayed"]]))
    }

    /// Makes a topic whose first record is deleted, and whose second is scheduled. `consumer` finishes the next five,
    /// and leaves `next`.
    async fn work_past_a_reminder(&self, topic: &str, consumer: &str) -> anyhow::Result<()> {
        self.run(&format!("topic create {topic} --replicas 1")).await?;
        self.run(&format!("pub {topic} trimmed")).await?;
        self.run(&format!("topic trim {topic} --before end")).await?;
        self.run(&format!("pub {topic} --deliver-after 30d reminder")).await?;
        self.run(&format!("pub {topic} a b c d e")).await?;
        assert_eq!(self.run(&format!("sub {topic} {consumer} -n 5")).await?.stdout.lines().count(), 5);
        self.run(&format!("pub {topic} next")).await?;
        Ok(())
    }
}

fn assert_guarded(output: &CommandOutput, loss: &str) {
    assert_ne!(output.code, Some(0), "{output:?}");
    assert!(output.stderr.contains("--allow-data-loss"), "{output:?}");
    assert!(output.stderr.contains(loss), "{output:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn progress_is_more_than_the_committed_offset() -> anyhow::Result<()> {
    let cluster = ProcessCluster::start_with(1, &[("groups.shards", "1")]).await?;
    let node = Node { client: cluster.client().await?, busbar: Busbar::new(cluster.servers()) };
    tokio::try_join!(
        Box::pin(copies_repeat_nothing(&node, "group", "")),
        Box::pin(copies_repeat_nothing(&node, "queue", " --queue")),
        Box::pin(cancelled_timers_are_not_counted_or_listed(&node, "group-timers", "")),
        Box::pin(cancelled_timers_are_not_counted_or_listed(&node, "queue-timers", " --queue")),
        Box::pin(a_file_of_plain_offsets_needs_consent(&node)),
        Box::pin(a_copied_schedule_is_delivered_once(&node)),
        Box::pin(a_copy_keeps_none_of_the_groups_own_records(&node)),
        Box::pin(a_continued_copy_replaces_the_earlier_progress(&node)),
        Box::pin(no_copy_strands_a_dead_letter_or_a_replay(&node)),
        Box::pin(dead_letters_in_a_chosen_topic_count_too(&node)),
    )?;
    cluster.finish().await
}

async fn copies_repeat_nothing(node: &Node, name: &str, kind: &str) -> anyhow::Result<()> {
    node.work_past_a_reminder(name, &format!("--group {name}{kind}")).await?;
    let saved = node.json(&format!("group describe {name}")).await?;
    assert_eq!(saved["partitions"][0]["committed"], 1);
    assert_eq!(saved["partitions"][0]["oldest_due"], 7);
    let preview = node.json(&format!("group reset {name} --to earliest --dry-run")).await?;
    assert_eq!(preview["offsets"][0]["offset"], 1);
    assert_eq!(preview["repeated"], 5);

    let [copy, twin, restored] = ["copy", "twin", "restored"].map(|suffix| format!("{name}-{suffix}"));
    node.run(&format!("topic copy {name} {copy} --group {name}")).await?;
    node.run(&format!("group reset {twin} --to-group {name}")).await?;
    node.restore(&format!("group reset {restored} --to-file -"), &saved).await?.success()?;

    for (group, topic) in [(name, copy.as_str()), (twin.as_str(), name), (restored.as_str(), name)] {
        assert_eq!(node.backlog(group, topic).await?, json!([1, 1]), "{group} in {topic}");
        assert_eq!(node.run(&format!("sub {topic} --group {group}{kind} -n 1")).await?.stdout, "next\n");
    }
    Ok(())
}

/// The consumer has stopped, so only the partition's index knows of the cancel and of the last timer.
async fn cancelled_timers_are_not_counted_or_listed(node: &Node, name: &str, kind: &str) -> anyhow::Result<()> {
    node.run(&format!("topic create {name} --replicas 1 --key-index --cleanup compact")).await?;
    for (key, days) in [("third", 30), ("cancelled", 5), ("first", 10)] {
        node.run(&format!("pub {name} --key {key} --deliver-after {days}d remind")).await?;
    }
    node.run(&format!("pub {name} --key now run")).await?;
    node.run(&format!("sub {name} --group {name}{kind} -n 1")).await?;
    node.run(&format!("pub {name} --key cancelled --tombstone")).await?;
    node.run(&format!("pub {name} --key second --deliver-after 20d remind")).await?;

    eventually(LIMIT, "the cancelled timer is neither counted nor listed", || async {
        let backlog = node.backlog(name, name).await?;
        ensure!(backlog[1] == 3, "{backlog}");

        let first = node.json(&format!("group scheduled {name} --limit 2")).await?;
        let next = first["next"].as_str().context("a second page follows")?;
        let last = node.json(&format!("group scheduled {name} --topic {name} --after {next}")).await?;
        ensure!(last["next"].is_null(), "{last}");
        let records = [&first, &last].into_iter().filter_map(|page| page["records"].as_array()).flatten();
        let listed = Value::from_iter(records.map(|record| json!([record["key"], record["offset"]])));
        ensure!(listed == json!([["first", 2], ["second", 5], ["third", 0]]), "{listed}");
        Ok(())
    })
    .await
}

async fn a_file_of_plain_offsets_needs_consent(node: &Node) -> anyhow::Result<()> {
    node.work_past_a_reminder("plain", "--group plain").await?;
    let saved = node.json("group describe plain").await?;
    let restore = "group reset plain2 --to-file -";

    let mut of_an_older_release = saved.clone();
    of_an_older_release["partitions"][0]["progress"] = Value::Null;
    assert_guarded(&node.restore(restore, &of_an_older_release).await?, "up to 5 finished records again");
    assert_ne!(node.attempt("group describe plain2").await?.code, Some(0));
    node.restore(&format!("{restore} --allow-data-loss"), &of_an_older_release).await?.success()?;
    assert_eq!(node.backlog("plain2", "plain").await?, json!([6, 1]));

    let mut edited = saved.clone();
    edited["partitions"][0]["committed"] = 4.into();
    assert!(node.restore(restore, &edited).await?.success()?.stderr.contains("was changed in the file"));
    assert_eq!(node.backlog("plain2", "plain").await?, json!([4, 0]));

    let mut damaged = saved.clone();
    damaged["partitions"][0]["progress"] = "1:1:Yw==".into();
    assert!(node.restore(restore, &damaged).await?.stderr.contains("is damaged"));

    // Finished ranges beyond the log's end would skip future records.
    node.run("topic create shorter --replicas 1").await?;
    node.run("pub shorter a b").await?;
    let mut of_a_longer_log = saved;
    of_a_longer_log["partitions"][0]["topic"] = "shorter".into();
    assert!(node.restore(restore, &of_a_longer_log).await?.stderr.contains("has no offset 7"));
    Ok(())
}

async fn a_copy_keeps_none_of_the_groups_own_records(node: &Node) -> anyhow::Result<()> {
    node.work_past_a_reminder("own", "--group own").await?;
    node.run("group reset own-source --topic own --to 5").await?;
    let reset = node.json("group reset own --to-group own-source --allow-data-loss").await?;
    assert_eq!([&reset["skipped"], &reset["repeated"]], [1, 2]);
    assert_eq!(node.backlog("own", "own").await?, json!([3, 0]));
    Ok(())
}

async fn ack_next(member: &mut GroupConsumer) -> anyhow::Result<String> {
    let received = within(LIMIT, "a record", async { member.next().await?.context("the member has stopped") }).await?;
    let value = String::from_utf8_lossy(received.value()).into_owned();
    received.ack()?;
    Ok(value)
}

/// The member has more scheduled records than it keeps in memory, so its commit has delayed ranges.
async fn a_copied_schedule_is_delivered_once(node: &Node) -> anyhow::Result<()> {
    node.run("topic create timed --replicas 1").await?;
    let producer = node.client.producer("timed").build().await?;
    for _ in 0..600 {
        drop(producer.send(Record::new("later").deliver_after(MONTH)).await?);
        drop(producer.send(Record::new("finished")).await?);
    }
    drop(producer.send(Record::new("soon").deliver_after(Duration::from_secs(4))).await?);
    drop(producer.send(Record::new("finished")).await?);
    producer.flush().await?;

    let mut member = node.client.group("timed").topics(["timed"]).from(StartAt::Earliest).build().await?;
    let mut values = Vec::new();
    while values.iter().filter(|value| *value == "finished").count() < 601 {
        values.push(ack_next(&mut member).await?);
    }
    member.close().await?;
    node.run("topic copy timed timed2 --group timed").await?;

    let mut member = node.client.group("timed").topics(["timed2"]).build().await?;
    // On a slow machine, the record has become due before the copy.
    if values.len() == 601 {
        assert_eq!(ack_next(&mut member).await?, "soon");
    }
    node.run("pub timed2 next").await?;
    assert_eq!(ack_next(&mut member).await?, "next");
    member.close().await?;
    eventually(LIMIT, "only the scheduled records are left", || async {
        let backlog = node.backlog("timed", "timed2").await?;
        ensure!(backlog == json!([0, 600]), "{backlog}");
        Ok(())
    })
    .await
}

/// Between the two runs, the group gets past the reminder in one partition, while the other's still waits.
async fn a_continued_copy_replaces_the_earlier_progress(node: &Node) -> anyhow::Result<()> {
    node.run("topic create alarms --partitions 2 --replicas 1").await?;
    for partition in 0..2 {
        node.run(&format!("pub alarms --partition {partition} --deliver-after 30d reminder")).await?;
        node.run(&format!("pub alarms --partition {partition} finished")).await?;
    }
    node.run("sub alarms --group ringer -n 2").await?;
    node.run("topic copy alarms alarms2 --group ringer --keep-open").await?;
    node.run("group reset ringer --to latest --topic alarms --partition 1").await?;
    node.run("topic copy alarms alarms2 --group ringer").await?;

    let described = node.client.admin().describe_group("ringer").await?;
    let in_copy = described.partitions.iter().filter(|state| state.topic == "alarms2");
    let offsets = Vec::from_iter(in_copy.filter_map(|state| Some(state.committed.as_ref()?.offset)));
    assert_eq!(offsets, [0, 2]);
    Ok(())
}

async fn no_copy_strands_a_dead_letter_or_a_replay(node: &Node) -> anyhow::Result<()> {
    node.run("topic create signups --replicas 1").await?;
    node.run("pub signups alice").await?;
    node.run("sub signups --group welcome --until end --max-deliveries 1 --exec false").await?;
    let copy = "topic copy signups members --group welcome";
    assert_guarded(&node.attempt(copy).await?, "1 dead letter in signups.dlq");
    assert_ne!(node.attempt("topic describe members").await?.code, Some(0));

    node.run("dlq replay signups.dlq").await?;
    assert_guarded(&node.attempt(copy).await?, "waiting replays of signups");
    assert_guarded(&node.attempt("group reset greeter --to-group welcome").await?, "waiting replays of signups");
    let allowed = node.run("topic copy signups archive --group welcome --allow-data-loss").await?;
    assert!(allowed.stderr.contains("warning: group welcome has waiting replays"), "{allowed:?}");

    assert_eq!(node.run("sub signups --group welcome --until end").await?.stdout, "alice\n");
    node.run(copy).await?;
    node.run("group reset greeter --to-group welcome").await?;
    Ok(())
}

async fn dead_letters_in_a_chosen_topic_count_too(node: &Node) -> anyhow::Result<()> {
    node.run("topic create bills --replicas 1").await?;
    node.run("topic create rejects --replicas 1").await?;
    node.run("pub bills one").await?;
    node.run("sub bills --group payer --until end --max-deliveries 1 --dead-letter rejects --exec false").await?;
    assert_guarded(&node.attempt("topic copy bills bills2 --group payer").await?, "1 dead letter in rejects");
    Ok(())
}

//! A settled dead letter and its finished replay leave with their original, and all other dead letters stay.

use anyhow::ensure;
use busbar_client::{Client, DeadLetterFilter};
use busbar_tests::{cli::Busbar, process::ProcessCluster, wait::eventually};

use super::LIMIT;

const SETTINGS: &[(&str, &str)] = &[("retention.check_interval_ms", "100"), ("retention.erase_within_ms", "200")];

/// Runs a command whose arguments contain no spaces, and returns its output.
async fn run(busbar: &Busbar, line: &str) -> anyhow::Result<String> {
    busbar.text(&Vec::from_iter(line.split(' '))).await
}

/// Waits until a dead-letter topic has exactly these values.
async fn wait_for_letters(client: &Client, topic: &str, want: &[&str]) -> anyhow::Result<()> {
    eventually(LIMIT, "the settled dead letters leave", || async {
        let mut letters = client.dead_letters(topic).read(DeadLetterFilter::all()).await?;
        let mut values = Vec::new();
        while let Some(letter) = letters.next().await? {
            values.push(String::from_utf8_lossy(letter.value()).into_owned());
        }
        ensure!(values == want, "{topic} has {values:?}");
        Ok(())
    })
    .await
}

/// Publishes `values` to a new topic, and has the group `g` give them up.
async fn give_up(busbar: &Busbar, topic: &str, values: &str, flags: &str) -> anyhow::Result<()> {
    run(busbar, &format!("topic create {topic} --replicas 1")).await?;
    run(busbar, &format!("pub {topic} {values}")).await?;
    run(busbar, &format!("sub {topic} --group g {flags} --reject-exit-code 1 --exec false")).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn only_settled_copies_leave_with_their_originals() -> anyhow::Result<()> {
    // With one replica each, the journal and the other topics are on different nodes.
    let cluster = ProcessCluster::start_with(3, SETTINGS).await?;
    let client = cluster.client().await?;
    let busbar = Busbar::new(cluster.servers());
    give_up(&busbar, "t", "pending discarded finished republished unfinished stored", "--until end").await?;

    for line in [
        "dlq discard t.dlq --partition 0 --offset 1",
        "dlq discard t.dlq --partition 0 --offset 5",
        "dlq replay t.dlq --partition 0 --offset 2",
        "dlq replay t.dlq --partition 0 --offset 3 --republish",
        "sub t --group g --until end",
        "dlq replay t.dlq --partition 0 --offset 4",
        "topic trim t --partition 0 --before 5",
    ] {
        run(&busbar, line).await?;
    }
    wait_for_letters(&client, "t.dlq", &["pending", "unfinished", "stored"]).await?;
    let replays_are = async |want: &str| {
        let stored = run(&busbar, "sub t.for-group.g.replay --until end").await?;
        ensure!(stored == want, "the replay topic has {stored:?}");
        anyhow::Ok(())
    };
    eventually(LIMIT, "the finished replay leaves", || replays_are("unfinished\n")).await?;

    // A later replay finds the pending dead letter among the gaps.
    run(&busbar, "dlq replay t.dlq").await?;
    assert_eq!(run(&busbar, "sub t --group g --until end").await?, "unfinished\npending\n");
    wait_for_letters(&client, "t.dlq", &["stored"]).await?;
    eventually(LIMIT, "all replays leave", || replays_are("")).await?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dead_letter_stays_if_a_trim_of_its_journal_has_made_it_pending_again() -> anyhow::Result<()> {
    let cluster = ProcessCluster::start_with(1, SETTINGS).await?;
    let client = cluster.client().await?;
    let busbar = Busbar::new(cluster.servers());
    give_up(&busbar, "t", "first revived last", "--until end").await?;

    // An erased letter shows that the broker has read the journal up to its entry.
    run(&busbar, "dlq discard t.dlq --partition 0 --offset 1").await?;
    run(&busbar, "dlq discard t.dlq --partition 0 --offset 0").await?;
    run(&busbar, "topic trim t --partition 0 --before 1").await?;
    wait_for_letters(&client, "t.dlq", &["revived", "last"]).await?;

    run(&busbar, "topic trim t.dlq.replays --partition 0 --before 1 --allow-data-loss").await?;
    run(&busbar, "dlq discard t.dlq --partition 0 --offset 2").await?;
    run(&busbar, "topic trim t --partition 0 --before 3").await?;
    wait_for_letters(&client, "t.dlq", &["revived"]).await?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn each_dead_letter_follows_its_own_origin_unless_a_retention_is_stated() -> anyhow::Result<()> {
    let cluster = ProcessCluster::start_with(1, SETTINGS).await?;
    let client = cluster.client().await?;
    let busbar = Busbar::new(cluster.servers());
    run(&busbar, "topic create failed --replicas 1").await?;

    for (topic, retention) in [("limited", "7d"), ("forever", "0")] {
        give_up(&busbar, topic, topic, "--until end").await?;
        run(&busbar, &format!("topic set {topic}.dlq --retention {retention}")).await?;
        run(&busbar, &format!("dlq discard {topic}.dlq --partition 0 --offset 0")).await?;
        run(&busbar, &format!("topic trim {topic} --partition 0 --before 1")).await?;
    }
    run(&busbar, "topic create created.dlq --replicas 1 --retention 0").await?;
    let file = b"topics: {filed.dlq: {replicas: 1, retention: forever}}";
    busbar.run_with_input(&["apply", "-f", "-"], file).await?.success()?;
    for topic in ["created", "filed"] {
        give_up(&busbar, topic, topic, "--until end").await?;
        run(&busbar, &format!("dlq discard {topic}.dlq --partition 0 --offset 0")).await?;
        run(&busbar, &format!("topic trim {topic} --partition 0 --before 1")).await?;
    }
    for (offset, topic) in ["kept", "trimmed"].into_iter().enumerate() {
        give_up(&busbar, topic, topic, "--until end --dead-letter failed").await?;
        run(&busbar, &format!("dlq discard failed --partition 0 --offset {offset}")).await?;
    }
    run(&busbar, "topic trim trimmed --partition 0 --before 1").await?;

    // The earlier trims have had a round by then.
    wait_for_letters(&client, "failed", &["kept"]).await?;
    for topic in ["limited", "forever", "created", "filed"] {
        wait_for_letters(&client, &format!("{topic}.dlq"), &[topic]).await?;
    }
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replay_that_a_queue_has_finished_leaves_with_its_original() -> anyhow::Result<()> {
    let cluster = ProcessCluster::start_with(1, SETTINGS).await?;
    let client = cluster.client().await?;
    let busbar = Busbar::new(cluster.servers());
    give_up(&busbar, "t", "finished republished unfinished", "--queue --idle 2s").await?;

    for line in [
        "dlq replay t.dlq --offset 0",
        "dlq replay t.dlq --offset 1 --republish",
        "sub t --group g --queue --count 2",
        "dlq replay t.dlq --offset 2",
        "topic trim t --partition 0 --before 3",
    ] {
        run(&busbar, line).await?;
    }
    wait_for_letters(&client, "t.dlq", &["unfinished"]).await?;
    eventually(LIMIT, "the finished replay leaves", || async {
        let stored = run(&busbar, "sub t.for-group.g.replay --until end").await?;
        ensure!(stored == "unfinished\n", "the replay topic has {stored:?}");
        Ok(())
    })
    .await?;
    cluster.finish().await
}

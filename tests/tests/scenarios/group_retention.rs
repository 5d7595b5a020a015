//! A topic that deletes what its group and its queue have finished, with ACLs: scheduled jobs, moves of the topic, and
//! the dead letters whose originals are gone. The node's own tests have the rules.

use anyhow::{Context as _, ensure};
use busbar_client::{Client, GroupConsumer, Record};
use busbar_tests::{
    process::{ProcessCluster, partition_state},
    topic,
    wait::{eventually, within},
};
use serde_json::json;

use crate::acls::{LIMIT, User};

const SETTINGS: &[(&str, &str)] = &[("groups.shards", "1"), ("retention.check_interval_ms", "100")];

async fn wait_for_log_start(client: &Client, offset: u64) -> anyhow::Result<()> {
    eventually(LIMIT, "the log start follows the groups", || async {
        let state = partition_state(client, "jobs", 0).await?;
        ensure!(state.log_start == offset, "{state:?}");
        Ok(())
    })
    .await
}

/// Settles the next two jobs: rejects `bad`, and acknowledges the other.
async fn work(member: &mut GroupConsumer) -> anyhow::Result<()> {
    for _ in 0..2 {
        let job = within(LIMIT, "a job", async { member.next().await?.context("closed") }).await?;
        if job.value() == "bad" { job.reject("no")? } else { job.ack()? }
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn finished_jobs_are_deleted_and_only_their_real_dead_letters_are_replayed() -> anyhow::Result<()> {
    let cluster = ProcessCluster::start_secure(1, SETTINGS).await?;
    let admin = User::admin(&cluster, &[]).await?;
    let worker = admin.create(&cluster, "worker", "--subscribe jobs --group mail --group resize").await?;
    admin.ok("topic create jobs --replicas 1 --retention-groups mail,resize --retention-min-age 0s").await?;
    admin.ok("pub jobs bad -H kind=card --key k").await?;
    admin.ok("pub jobs --deliver-after 24h later").await?;
    admin.ok("pub jobs good").await?;

    let mut member = worker.client.group("mail").topics(["jobs"]).build().await?;
    let mut queue = worker.client.group("resize").topics(["jobs"]).queue().build().await?;
    work(&mut member).await?;
    work(&mut queue).await?;
    // The scheduled job holds itself, and the finished one behind it.
    wait_for_log_start(&admin.client, 1).await?;
    member.close().await?;
    queue.close().await?;
    assert_eq!(topic::stored(&admin.client, "jobs.dlq").await?, 2);

    // A reader copies a real dead letter, seal included, and changes its value.
    let mut letters = worker.client.consumer("jobs.dlq").from(busbar_client::StartAt::Earliest).build().await?;
    let real = within(LIMIT, "a dead letter", async { letters.next().await?.context("closed") }).await?;
    ensure!(real.header("busbar-dlq-seal").is_some(), "{real:?}");
    let forged =
        real.headers().fold(Record::new("forged").key("k"), |it, (name, value)| it.header(name, value.clone()));
    worker.client.producer("jobs.dlq").build().await?.send(forged).await?.await?;

    admin.ok("topic delete jobs").await?;
    admin.ok("restore --deleted --topic jobs").await?;
    admin.ok("topic rename jobs work").await?;
    let output = admin.fails("dlq replay work.dlq").await?;
    assert!(output.contains("1 has no matching original"), "{output}");
    for group in ["mail", "resize"] {
        let replays = busbar_proto::derived::ReplayTopic { origin: "work", group }.name()?;
        assert_eq!(topic::stored(&admin.client, replays.as_str()).await?, 1, "{group}");
    }
    assert_eq!(partition_state(&admin.client, "work", 0).await?.log_start, 1);

    assert!(admin.fails("topic copy work keyed --key-index").await?.contains("--retention-groups"));
    admin.ok("topic copy work copy").await?;
    assert_eq!(admin.json("topic describe copy").await?["retention_groups"], json!(["mail", "resize"]));
    assert!(!cluster.node(1)?.log().contains("seal_key"), "the audit log has the key");
    cluster.finish().await
}

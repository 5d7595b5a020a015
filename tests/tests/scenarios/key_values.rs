//! One answer to what a key's value is: tombstones of keys in other partitions, and the guard of indexed keys.

use anyhow::ensure;
use busbar_client::{Record, partition_of_key};
use busbar_tests::{
    cli::{Busbar, CommandOutput},
    process::ProcessCluster,
};

async fn run(cluster: &ProcessCluster, line: &str) -> anyhow::Result<CommandOutput> {
    Busbar::new(cluster.servers()).run(&Vec::from_iter(line.split_whitespace())).await
}

async fn a_tombstone_reaches_the_partitions_that_hold_its_key(cluster: &ProcessCluster) -> anyhow::Result<()> {
    run(cluster, "topic create t --replicas 1 --partitions 3 --cleanup compact").await?.success()?;
    let own = partition_of_key(b"k", 3);
    let other = (own + 1) % 3;
    let now_ms = std::time::UNIX_EPOCH.elapsed()?.as_millis() as i64;
    let producer = cluster.client().await?.producer("t").build().await?;
    for record in [Record::new("secret").key("k").partition(other), Record::tombstone("k")] {
        drop(producer.send(record.timestamp_ms(now_ms)).await?);
    }
    producer.close().await?;

    let current = run(cluster, "sub t --current").await?.success()?;
    ensure!(current.stdout.is_empty(), "{current:?}");
    ensure!(current.stderr.contains("still stores the value of 1 deleted key"), "{current:?}");

    let deleted = run(cluster, "pub t --key k --tombstone --positions").await?.success()?;
    assert_eq!(deleted.stdout, format!("t/{other}/1\nt/{own}/1\n"));
    let current = run(cluster, "sub t --current").await?.success()?;
    ensure!(!current.stderr.contains("warning"), "{current:?}");

    for (flags, position) in
        [(String::new(), format!("t/{own}/2\n")), (format!("--partition {other}"), format!("t/{other}/2\n"))]
    {
        let again = run(cluster, &format!("pub t --key k --tombstone --positions {flags}")).await?.success()?;
        assert_eq!(again.stdout, position);
    }

    for flags in ["", "--atomic"] {
        let producer = cluster.client().await?.producer("t").build().await?;
        let value = producer.send_and_wait(Record::new("secret").key("k").partition(other)).await?;
        let line = format!(r#"pub t --input json --positions {flags} {{"key":"k","value":null}}"#);
        let deleted = run(cluster, &line).await?.success()?;
        ensure!(deleted.stdout.starts_with(&format!("t/{other}/{}\nt/{own}/", value.offset + 1)), "{deleted:?}");
        ensure!(deleted.stdout.lines().count() == 2, "{deleted:?}");
    }
    Ok(())
}

async fn indexed_keys_are_lost_only_with_consent(cluster: &ProcessCluster) -> anyhow::Result<()> {
    for (topic, flags, loss) in
        [("history", "", "start of their history"), ("store", "--cleanup both", "their current values")]
    {
        run(cluster, &format!("topic create {topic} --replicas 1 --partitions 1 --key-index {flags}"))
            .await?
            .success()?;
        run(cluster, &format!("pub {topic} --key k v")).await?.success()?;
        for change in [format!("set {topic} --retention 1h"), format!("trim {topic} --before end")] {
            let refused = run(cluster, &format!("topic {change}")).await?;
            ensure!(refused.code == Some(1), "{change}: {refused:?}");
            ensure!(refused.stderr.contains(loss), "{change}: {refused:?}");
        }

        let planned = run(cluster, &format!("topic trim {topic} --before end --dry-run")).await?.success()?;
        ensure!(planned.stderr.contains("becomes absent"), "{planned:?}");
        let keys = cluster.client().await?.keys(topic);
        ensure!(keys.get("k").await?.is_some(), "{topic} has lost its key without consent");

        run(cluster, &format!("topic trim {topic} --before end --allow-data-loss")).await?.success()?;
        ensure!(keys.get("k").await?.is_none(), "{topic} still has its key");
    }
    Ok(())
}

#[tokio::test]
async fn a_deleted_key_is_gone_everywhere_and_an_indexed_key_is_not_lost_by_accident() -> anyhow::Result<()> {
    let cluster = ProcessCluster::start(1).await?;
    tokio::try_join!(
        a_tombstone_reaches_the_partitions_that_hold_its_key(&cluster),
        indexed_keys_are_lost_only_with_consent(&cluster)
    )?;
    cluster.finish().await
}

//! A group whose offsets are in the application's database, on a real coordinator and with an ordinary member's rights.

use std::{
    collections::BTreeMap,
    future::{pending, ready},
    ops::Range,
    sync::{Arc, Mutex},
    time::Duration,
};

use anyhow::{Context as _, ensure};
use busbar_client::{
    Client, GroupConsumer, GroupError, GroupHandle, Job, OffsetUpdate, PartitionClaim, Permission, Received, Record,
    TopicOptions,
};
use busbar_tests::{
    cli::Busbar,
    process::{FAST_FAILOVER, ProcessCluster},
    secure::create_user,
    wait::{eventually, within},
};
use tokio::task::JoinHandle;

const LIMIT: Duration = Duration::from_secs(60);

type Offsets = Arc<Mutex<BTreeMap<String, i64>>>;

async fn next(member: &mut GroupConsumer) -> anyhow::Result<Received> {
    within(LIMIT, "a record", async { member.next().await?.context("the member has stopped") }).await
}

/// Returns the next record whose update the database accepts.
async fn store_next(member: &mut GroupConsumer, offsets: &Offsets) -> anyhow::Result<String> {
    loop {
        let record = next(member).await?;
        let update = record.offset_update().context("no update")?.clone();
        let mut offsets = offsets.lock().expect("no panic");
        if offsets.get(&update.key).copied() == update.previous {
            offsets.insert(update.key, update.next);
            let value = String::from_utf8(record.value().to_vec())?;
            record.ack()?;
            return Ok(value);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn stored_offsets_follow_a_skip_a_restore_and_growth_and_refuse_a_reset() -> anyhow::Result<()> {
    let cluster = ProcessCluster::start_secure(1, &[("groups.shards", "1")]).await?;
    let busbar = Busbar::new(cluster.servers()).with(cluster.admin());
    let run = async |line: &str| busbar.run(&Vec::from_iter(line.split(' '))).await;
    run("topic create t --replicas 1").await?.success()?;
    run("pub t a b c").await?.success()?;
    let rights = [Permission::Subscribe("t".into()), Permission::Group("g".into())];
    let token = create_user(&cluster.client().await?, "ledger", &rights).await?;
    let client = cluster.certificates()?.token(&token).connect(&cluster.servers()).await?;

    let offsets = Offsets::default();
    let database = offsets.clone();
    let group = client.group("g").topics(["t"]).lease(10 * LIMIT).offsets_from(move |partition| {
        ready(anyhow::Ok(database.lock().expect("no panic").get(&partition.key).copied()))
    });
    let mut member = group.build().await?;
    assert_eq!(store_next(&mut member, &offsets).await?, "a");

    let stuck = next(&mut member).await?;
    member.commit().await?;
    run("group skip g t/0/1").await?.success()?;
    assert_eq!(store_next(&mut member, &offsets).await?, "c");
    drop(stuck);
    member.commit().await?;

    let planned = run("group reset g --to earliest --dry-run").await?;
    assert!(planned.stderr.contains("change the offsets there"), "{planned:?}");
    let reset = run("group reset g --to earliest --force").await?;
    assert_ne!(reset.code, Some(0));
    assert!(reset.stderr.contains("change the offsets there"), "{}", reset.stderr);

    // The database is restored to a time before "c".
    offsets.lock().expect("no panic").values_mut().for_each(|offset| *offset = 2);
    run("pub t d").await?.success()?;
    assert_eq!(store_next(&mut member, &offsets).await?, "c");
    assert_eq!(store_next(&mut member, &offsets).await?, "d");

    run("topic set t --partitions 2").await?.success()?;
    run("pub t --partition 1 e").await?.success()?;
    assert_eq!(store_next(&mut member, &offsets).await?, "e");

    member.close().await?;
    cluster.finish().await
}

/// The record after whose transaction the handler hangs, so that only the database knows that the record is done.
const UNACKNOWLEDGED: u32 = 20;

/// The tables of the guide's example, in memory.
#[derive(Default)]
struct Tables {
    /// The claim and the offset of each key.
    offsets: BTreeMap<String, (i64, Option<i64>)>,
    ledger: Vec<u32>,
}

#[derive(Clone, Default)]
struct Database(Arc<Mutex<Tables>>);

impl Database {
    fn stored_offset(&self, partition: PartitionClaim) -> anyhow::Result<Option<i64>> {
        let mut tables = self.0.lock().expect("no panic");
        let (claim, next) = tables.offsets.entry(partition.key).or_default();
        ensure!(*claim <= partition.claim, "the partition has a later owner");
        *claim = partition.claim;
        Ok(*next)
    }

    fn book(&self, update: OffsetUpdate, value: u32) -> anyhow::Result<()> {
        let mut tables = self.0.lock().expect("no panic");
        let row = tables.offsets.get_mut(&update.key).context("the hook was not called")?;
        ensure!(*row == (update.claim, update.previous), "the partition has another offset or owner");
        row.1 = Some(update.next);
        tables.ledger.push(value);
        Ok(())
    }

    fn ledger(&self) -> Vec<u32> {
        self.0.lock().expect("no panic").ledger.clone()
    }

    async fn wait_for(&self, value: u32) -> anyhow::Result<()> {
        eventually(LIMIT, "a record is booked", || async {
            ensure!(self.ledger().contains(&value), "{value} is not in {:?}", self.ledger());
            Ok(())
        })
        .await
    }

    async fn start_worker(&self, client: &Client) -> anyhow::Result<(GroupHandle, JoinHandle<Result<(), GroupError>>)> {
        let offsets = self.clone();
        let group = client.group("g").topics(["t"]).session_timeout(Duration::from_secs(3));
        let group = group.offsets_from(move |partition| ready(offsets.stored_offset(partition)));
        let worker = group.worker().concurrency(2).build().await?;
        Ok((worker.handle(), tokio::spawn(worker.run_with_state(self.clone(), handle, pending::<()>()))))
    }
}

async fn handle(database: Database, (update, job): (OffsetUpdate, Job)) -> anyhow::Result<()> {
    let value: u32 = std::str::from_utf8(job.value())?.parse()?;
    database.book(update, value)?;
    if value == UNACKNOWLEDGED {
        pending::<()>().await;
    }
    Ok(())
}

/// Even values go to partition 0, and odd ones to partition 1.
async fn publish(client: &Client, values: Range<u32>) -> anyhow::Result<()> {
    let producer = client.producer("t").build().await?;
    for value in values {
        drop(producer.send(Record::new(value.to_string()).partition(value % 2)).await?);
    }
    producer.close().await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn each_record_has_its_effect_once_through_a_crash_a_killed_coordinator_and_a_rebalance() -> anyhow::Result<()> {
    let mut cluster = ProcessCluster::start_with(3, &[FAST_FAILOVER, &[("groups.shards", "1")]].concat()).await?;
    let client = cluster.client().await?;
    client.admin().create_topic("t", TopicOptions { partitions: 2, replicas: 3, ..TopicOptions::default() }).await?;
    publish(&client, 0..100).await?;

    let database = Database::default();
    let (_, crashing) = database.start_worker(&client).await?;
    database.wait_for(UNACKNOWLEDGED).await?;
    crashing.abort();

    let (first, first_running) = database.start_worker(&client).await?;
    let coordinator = client.admin().describe_group("g").await?.leader;
    cluster.kill(coordinator).await?;
    database.wait_for(98).await?;
    cluster.restart(coordinator).await?;
    cluster.in_sync(&client, "t").await?;

    // A partition moves while its records arrive, and the running workers lose a leader.
    let (second, second_running) = database.start_worker(&client).await?;
    publish(&client, 100..200).await?;
    let leader = cluster.leader_of(&client, "t", 0).await?;
    cluster.kill(leader).await?;
    eventually(LIMIT, "the second worker has a partition", || async {
        ensure!(second.assignment().len() == 1, "it has {:?}", second.assignment());
        Ok(())
    })
    .await?;
    publish(&client, 200..300).await?;
    database.wait_for(298).await?;
    database.wait_for(299).await?;

    for (worker, running) in [(first, first_running), (second, second_running)] {
        worker.stop();
        within(LIMIT, "a worker stops", async { Ok(running.await??) }).await?;
    }
    for partition in 0..2 {
        let booked = Vec::from_iter(database.ledger().into_iter().filter(|value| value % 2 == partition));
        assert_eq!(booked, Vec::from_iter((partition..300).step_by(2)));
    }
    cluster.finish().await
}

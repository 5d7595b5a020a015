//! A group whose offsets are in the application's database, on a real coordinator and with an ordinary member's rights.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
    time::Duration,
};

use anyhow::Context as _;
use busbar_client::{GroupConsumer, Permission, Received};
use busbar_tests::{cli::Busbar, process::ProcessCluster, secure::create_user, wait::within};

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
        std::future::ready(anyhow::Ok(database.lock().expect("no panic").get(&partition.key).copied()))
    });
    let mut member = group.build().await?;
    assert_eq!(store_next(&mut member, &offsets).await?, "a");

    let stuck = next(&mut member).await?;
    member.commit().await?;
    run("group skip g t/0/1").await?.success()?;
    assert_eq!(store_next(&mut member, &offsets).await?, "c");
    drop(stuck);
    member.commit().await?;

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

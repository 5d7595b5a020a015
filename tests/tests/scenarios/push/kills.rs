//! Kills the sidecar and a broker under load. To the checker each key is a partition, and the service is its only
//! reader, so a record that the service misses is lost, and one that overtakes another is a skip.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context as _, ensure};
use busbar_checker::{Checker, Event, Key, Kind, Op, Verdict};
use busbar_client::Record;
use busbar_tests::{
    process::{FAST_FAILOVER, ProcessCluster},
    wait::eventually,
};
use rustix::process::Signal;
use serde_json::Value;

use super::{LIMIT, SETTINGS, Setup};

const KEYS: u64 = 20;
const ROUNDS: u64 = 4;
const ROUND_RECORDS: u64 = 400;

fn key(value: u64) -> Key {
    Key::new("key", (value % KEYS) as u32)
}

fn number(request: &Value, name: &str) -> anyhow::Result<u64> {
    Ok(request[name].as_str().context("no text")?.parse()?)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Node.js"]
async fn nothing_is_lost_and_keys_stay_in_order() -> anyhow::Result<()> {
    let mut setup = Setup::on(ProcessCluster::start_with(3, &[SETTINGS, FAST_FAILOVER].concat()).await?, 3).await?;
    // With one delivery, a kill that counted against a record would make a dead letter.
    let flags = ["--member", "one", "--max-deliveries", "1"];
    let _service = setup.serve().await?;
    let mut sidecar = setup.push(&flags).await?;
    let producer = setup.client.producer("orders").build().await?;
    let mut deliveries = Vec::new();
    let mut checker = Checker::default();
    let mut observe = |process, kind, op| checker.observe(&Event { time: 0, process, kind, op });
    for round in 0..ROUNDS {
        let before = setup.count(204);
        for value in round * ROUND_RECORDS..(round + 1) * ROUND_RECORDS {
            observe(0, Kind::Invoke, Op::Send { key: key(value), value, offset: None });
            deliveries.push((value, producer.send(Record::new(value.to_string()).key(key(value).to_string())).await?));
        }
        setup.responded(204, before + 100).await?;
        if round == 1 {
            let leader = setup.cluster.leader_of(&setup.client, "orders", 0).await?;
            setup.cluster.kill(leader).await?;
        } else {
            sidecar.signal(Signal::KILL)?;
            sidecar.wait().await?;
            sidecar = setup.push(&flags).await?;
        }
    }
    for (value, delivery) in deliveries {
        observe(0, Kind::Ok, Op::Send { key: key(value), value, offset: Some(delivery.await?.offset) });
    }
    setup.responded(204, (ROUNDS * ROUND_RECORDS) as usize).await?;
    // After a kill, a key's records are repeated from the last commit. They must still end with its last one.
    let log = eventually(LIMIT, "the last record of each key", || async {
        let log = setup.log();
        let mut last = BTreeMap::new();
        for request in &log {
            let value = number(request, "body")?;
            last.insert(key(value), value);
        }
        ensure!(
            last.values().filter(|value| **value + KEYS >= ROUNDS * ROUND_RECORDS).count() as u64 == KEYS,
            "{last:?}"
        );
        Ok(log)
    })
    .await?;
    observe(1, Kind::Ok, Op::Assign { group: None, keys: (0..KEYS).map(|value| (key(value), 1)).collect() });
    let mut seen = BTreeSet::new();
    for request in &log {
        let offset = number(request, "busbar-offset")?;
        let value = number(request, "body")?;
        if seen.insert((offset, value)) {
            observe(1, Kind::Ok, Op::Poll { key: key(value), records: vec![(offset, value)], watermark: None });
        }
    }
    (0..KEYS).for_each(|value| observe(1, Kind::Ok, Op::Final { key: key(value), offset: ROUNDS * ROUND_RECORDS }));
    let report = checker.finish();
    assert_eq!((report.verdict, report.totals.polled), (Verdict::Clean, ROUNDS * ROUND_RECORDS), "{report:?}");
    assert!(setup.dead_letters().await?.is_empty());
    setup.cluster.finish().await
}

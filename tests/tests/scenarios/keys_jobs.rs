//! Four jobs that services commonly give to a key-value store, each written as a service would, on a real node.

use std::{collections::BTreeMap, time::Duration};

use anyhow::Context as _;
use busbar_client::{Bytes, Client, Json, KeyEvent, KeyRecord, Keys, Record, TopicOptions};
use busbar_tests::{process::ProcessCluster, wait::within};
use futures::future::try_join_all;
use tokio::sync::{mpsc, oneshot, watch};

const LIMIT: Duration = Duration::from_secs(120);
const HOUR: Duration = Duration::from_secs(3600);

type Depots = BTreeMap<Bytes, Bytes>;

/// Configuration: shares the settings under `depot/` once it has them all, and again after each change.
async fn follow_depots(config: Keys, shared: watch::Sender<Option<Depots>>) -> anyhow::Result<()> {
    let mut events = config.watch("depot/");
    let mut depots = Depots::new();
    loop {
        match events.next().await? {
            KeyEvent::Put(depot) => drop(depots.insert(key_of(&depot), depot.value().clone())),
            KeyEvent::Delete(depot) => drop(depots.remove(&key_of(&depot))),
            KeyEvent::Reset => depots.clear(),
            KeyEvent::CaughtUp => {}
        }
        if events.position().is_some() {
            shared.send_replace(Some(depots.clone()));
        }
    }
}

/// Presence: a driver is online until `silence` after its last heartbeat.
async fn heartbeat(drivers: &Keys, driver: &str, silence: Duration) -> anyhow::Result<()> {
    drivers.put(driver, "online").key_expires_after(silence).await?;
    Ok(())
}

/// Presence: reports each event, of which `Delete` is a driver that has gone offline.
async fn follow_drivers(drivers: Keys, reports: mpsc::Sender<KeyEvent>) -> anyhow::Result<()> {
    let mut events = drivers.watch("driver/");
    loop {
        reports.send(events.next().await?).await?;
    }
}

/// Slots: takes one, unless none is free.
async fn take_slot(slots: &Keys) -> anyhow::Result<bool> {
    let decide = |last: &[Json<u64>]| match last {
        [Json(free @ 1..)] => anyhow::Ok((Some(Record::json(&(free - 1))?), true)),
        _ => Ok((None, false)),
    };
    slots.update("free").run_returning(decide).await
}

/// Leader: runs `work` under the lock until that returns, and then hands over.
async fn lead(locks: &Keys, name: &str, work: impl Future<Output = ()>) -> anyhow::Result<()> {
    let lock = locks.lock("scheduler").value(name).acquire().await?;
    tokio::select! {
        () = work => {}
        () = lock.lost() => {}
    }
    Ok(lock.release().await?)
}

/// Leader: shares who leads.
async fn follow_leader(locks: Keys, shared: watch::Sender<Option<String>>) -> anyhow::Result<()> {
    let mut holders = locks.lock("scheduler").watch();
    loop {
        shared.send_replace(holders.next().await?.map(|holder| holder.value));
    }
}

fn key_of(record: &KeyRecord) -> Bytes {
    record.key().cloned().unwrap_or_default()
}

async fn store(client: &Client, topic: &str, partitions: u32) -> anyhow::Result<Keys> {
    client.ensure_topic(topic, TopicOptions { partitions, replicas: 1, ..TopicOptions::store() }).await?;
    Ok(client.keys(topic))
}

/// Runs a check beside a job that only ends with an error.
async fn beside(
    job: impl Future<Output = anyhow::Result<()>>,
    check: impl Future<Output = anyhow::Result<()>>,
) -> anyhow::Result<()> {
    tokio::select! {
        failed = job => failed,
        checked = check => checked,
    }
}

async fn check_config(client: &Client) -> anyhow::Result<()> {
    let config = store(client, "config", 3).await?;
    for key in ["depot/oslo", "depot/lima", "depots", "driver/ada"] {
        config.put(key, "open").await?;
    }

    let depots = |pairs: [(&'static str, &'static str); 2]| -> Option<Depots> {
        Some(pairs.into_iter().map(|(key, value)| (key.into(), value.into())).collect())
    };
    let (shared, mut seen) = watch::channel(None);
    let check = async {
        let first = seen.wait_for(Option::is_some).await?.clone();
        assert_eq!(first, depots([("depot/lima", "open"), ("depot/oslo", "open")]));

        config.put("depot/oslo", "closed").await?;
        config.put("depot/rome", "open").await?;
        config.delete("depot/lima").await?;
        let last = depots([("depot/oslo", "closed"), ("depot/rome", "open")]);
        seen.wait_for(|seen| *seen == last).await?;
        anyhow::Ok(())
    };
    beside(follow_depots(config.clone(), shared), check).await
}

async fn check_presence(client: &Client) -> anyhow::Result<()> {
    let drivers = store(client, "drivers", 2).await?;
    let (reports, mut reported) = mpsc::channel(16);
    let check = async {
        assert!(matches!(reported.recv().await, Some(KeyEvent::CaughtUp)));
        heartbeat(&drivers, "driver/ada", HOUR).await?;
        heartbeat(&drivers, "driver/bob", Duration::from_millis(200)).await?;
        let offline = loop {
            if let KeyEvent::Delete(driver) = reported.recv().await.context("the job has ended")? {
                break key_of(&driver);
            }
        };
        assert_eq!(offline, "driver/bob");

        // This key has expired when it is stored, so the list has to bring its tombstone about, or wait for it.
        drivers.put("driver/eve", "online").key_expires_at(std::time::SystemTime::now() - HOUR).await?;
        let online: Vec<Bytes> = drivers.list("driver/").await?.iter().map(key_of).collect();
        assert_eq!(online, ["driver/ada"]);
        anyhow::Ok(())
    };
    beside(follow_drivers(drivers.clone(), reports), check).await
}

async fn check_slots(cluster: &ProcessCluster, client: &Client) -> anyhow::Result<()> {
    let slots = store(client, "slots", 1).await?;
    slots.put("free", Record::json(&100)?).await?;
    let mut instances = Vec::new();
    for _ in 0..3 {
        instances.push(cluster.client().await?.keys("slots"));
    }

    let taken = try_join_all(instances.iter().cycle().take(150).map(take_slot)).await?;
    assert_eq!(taken.into_iter().filter(|is_taken| *is_taken).count(), 100);
    assert_eq!(slots.get("free").await?.context("the counter is absent")?.json::<u64>()?, 0);
    Ok(())
}

async fn check_leader(client: &Client) -> anyhow::Result<()> {
    let locks = store(client, "locks", 1).await?;
    let (shared, mut seen) = watch::channel(None);
    let (stop_a, a_stops) = oneshot::channel::<()>();
    let (stop_b, b_stops) = oneshot::channel::<()>();
    let mut stops = BTreeMap::from([("a".to_owned(), stop_a), ("b".to_owned(), stop_b)]);
    let stop_each_leader = async {
        while !stops.is_empty() {
            let is_running = |leader: &Option<String>| leader.as_ref().is_some_and(|name| stops.contains_key(name));
            let leader = seen.wait_for(is_running).await?.clone();
            stops.remove(&leader.unwrap_or_default());
        }
        anyhow::Ok(())
    };
    let check = async {
        let a = lead(&locks, "a", async { a_stops.await.unwrap_or_default() });
        let b = lead(&locks, "b", async { b_stops.await.unwrap_or_default() });
        tokio::try_join!(a, b, stop_each_leader)?;
        assert_eq!(locks.lock("scheduler").holder().await?, None);
        anyhow::Ok(())
    };
    beside(follow_leader(locks.clone(), shared), check).await
}

#[tokio::test]
async fn a_store_serves_configuration_presence_a_counter_and_a_leader() -> anyhow::Result<()> {
    let cluster = ProcessCluster::start(1).await?;
    let client = cluster.client().await?;
    tokio::try_join!(
        within(LIMIT, "configuration", check_config(&client)),
        within(LIMIT, "presence", check_presence(&client)),
        within(LIMIT, "slots", check_slots(&cluster, &client)),
        within(LIMIT, "the leader", check_leader(&client)),
    )?;
    cluster.finish().await
}

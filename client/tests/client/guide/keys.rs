//! The Rust blocks of the guide to keys.

use std::{collections::BTreeMap, time::Duration};

use busbar_client::{Bytes, Client, Job, Json, KeyError, KeyEvent, Keys, Record, TopicOptions, testing::TestBroker};
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

const HOUR: Duration = Duration::from_secs(3600);

#[derive(Serialize, Deserialize)]
struct Entry {
    cents: i64,
}

#[derive(Debug, thiserror::Error)]
#[error("the balance is too low")]
struct Overdrawn;

#[tokio::test(start_paused = true)]
async fn a_seat_is_held_paid_listed_and_watched() -> anyhow::Result<()> {
    let client = TestBroker::start().client().await;
    client.ensure_topic("seats", TopicOptions::store()).await?;
    let seats = client.keys("seats");
    seats.put("LH400/12A", "free").await?;
    let seat = seats.get("LH400/12A").await?;
    seats.delete("LH400/12A").await?;
    assert_eq!(seat.expect("a record").value(), "free");

    let held = seats.put("LH400/12A", "held").if_absent().key_expires_after(HOUR).await?;
    seats.put("LH400/12A", "paid").if_version(held).await?;
    let late = seats.delete("LH400/12A").if_version(held).await;
    assert!(matches!(late, Err(KeyError::Mismatch { .. })));

    let taken = seats.list("LH400/").await?;
    assert_eq!(taken.len(), 1);

    let mut plan = BTreeMap::new();
    tokio::select! {
        failed = follow(&seats, &mut plan) => failed?,
        () = sleep(Duration::from_secs(1)) => {}
    }
    assert_eq!(plan.into_values().collect::<Vec<_>>(), ["paid"]);
    Ok(())
}

async fn follow(seats: &Keys, plan: &mut BTreeMap<Option<Bytes>, Bytes>) -> anyhow::Result<()> {
    let mut watch = seats.watch("LH400/");
    loop {
        match watch.next().await? {
            KeyEvent::Put(seat) => _ = plan.insert(seat.key().cloned(), seat.value().clone()),
            KeyEvent::Delete(seat) => _ = plan.remove(&seat.key().cloned()),
            KeyEvent::CaughtUp => println!("{} seats are taken", plan.len()),
            KeyEvent::Reset => plan.clear(), // the current values follow
        }
    }
}

async fn withdraw(accounts: &Keys, account: &str, cents: i64) -> anyhow::Result<i64> {
    let decide = |history: &[Json<Entry>]| {
        let balance: i64 = history.iter().map(|entry| entry.cents).sum();
        anyhow::ensure!(balance >= cents, Overdrawn);
        Ok(([Record::json(&Entry { cents: -cents })?], balance - cents))
    };
    accounts.update(account).run_returning(decide).await
}

#[tokio::test(start_paused = true)]
async fn an_account_is_never_overdrawn() -> anyhow::Result<()> {
    let client = TestBroker::start().client().await;
    client.ensure_topic("accounts", TopicOptions { key_index: true, ..TopicOptions::default() }).await?;
    let accounts = client.keys("accounts");
    accounts.put("ada", Record::json(&Entry { cents: 500 })?).await?;

    let (first, second) = tokio::join!(withdraw(&accounts, "ada", 300), withdraw(&accounts, "ada", 300));
    assert_eq!(first?, 200);
    assert!(second.unwrap_err().is::<Overdrawn>());

    let mut records = Vec::new();
    let mut history = accounts.history("ada");
    while let Some(page) = history.next_page().await? {
        records.extend(page.records);
    }
    let values: Vec<_> = records.iter().map(|record| record.value().clone()).collect();
    assert_eq!(values, [r#"{"cents":500}"#, r#"{"cents":-300}"#]);
    Ok(())
}

async fn with_compacted(topic: &str) -> anyhow::Result<Client> {
    let client = TestBroker::start().client().await;
    client.ensure_topic(topic, TopicOptions::store()).await?;
    Ok(client)
}

async fn migrate(_token: u64) -> anyhow::Result<()> {
    sleep(Duration::from_secs(60)).await;
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_migration_runs_under_a_lock() -> anyhow::Result<()> {
    let client = with_compacted("locks").await?;
    let lock = client.keys("locks").lock("migration").value("web-1").acquire().await?;
    tokio::select! {
        done = migrate(lock.token()) => done?,
        () = lock.lost() => {}
    }
    lock.release().await?; // fails if the lock was lost
    assert_eq!(client.keys("locks").version("migration").await?, None);
    Ok(())
}

async fn print_holders(client: &Client) -> anyhow::Result<()> {
    let mut holders = client.keys("locks").lock("migration").watch();
    loop {
        let holder = holders.next().await?.map(|holder| holder.value);
        println!("the lock is held by {holder:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn others_watch_the_holder_of_a_lock() -> anyhow::Result<()> {
    let client = with_compacted("locks").await?;
    let _lock = client.keys("locks").lock("migration").value("web-1").acquire().await?;
    let holder = client.keys("locks").lock("migration").watch().next().await?.map(|holder| holder.value);
    assert_eq!(holder.as_deref(), Some("web-1"));

    let printed = tokio::time::timeout(Duration::from_secs(1), print_holders(&client)).await;
    assert!(printed.is_err(), "the watch has ended: {printed:?}");
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_timer_is_replaced_or_cancelled() -> anyhow::Result<()> {
    let client = with_compacted("timers").await?;
    let timers = client.keys("timers");
    let mut consumer = client.group("reminders").topics(["timers"]).build().await?;
    for order in ["order-7", "order-8"] {
        timers.schedule(order, "early", HOUR / 2).await?;
    }

    timers.schedule("order-7", "remind", HOUR).await?; // sets or replaces
    timers.cancel("order-8").await?; // refused if the key is no timer

    let mut fired = Vec::new();
    while let Ok(next) = tokio::time::timeout(2 * HOUR, consumer.next()).await {
        let record = next?.expect("the consumer is open");
        if !record.is_null() {
            fired.push(record.value().clone());
        }
        record.finish(Ok(()));
    }
    assert_eq!(fired, ["remind"]);
    Ok(())
}

async fn send_report() -> anyhow::Result<()> {
    Ok(())
}

async fn run_hourly(timers: Keys, job: Job) -> anyhow::Result<()> {
    let Some(key) = job.key() else { return Ok(()) };
    let Some(due) = timers.version(key).await?.filter(|last| last.offset() == job.offset()) else {
        return Ok(()); // cancelled, replaced, or done before a crash
    };
    send_report().await?;
    match timers.schedule(key, "report", HOUR).if_version(due).await {
        Ok(_) | Err(KeyError::Mismatch { .. }) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

#[tokio::test(start_paused = true)]
async fn a_recurring_job_runs_until_it_is_cancelled() -> anyhow::Result<()> {
    let client = with_compacted("timers").await?;
    let timers = client.keys("timers");
    timers.schedule("report", "report", Duration::ZERO).if_absent().await?;

    let cancel = async {
        sleep(HOUR * 5 / 2).await;
        let cancelled = timers.cancel("report").await.expect("the cancel succeeds").expect("a tombstone");
        assert_eq!(cancelled.offset(), 4, "each of three runs has published the next");
        sleep(2 * HOUR).await;
    };
    let worker = client.group("reports").topics(["timers"]).worker().build().await?;
    worker.run_with_state(timers.clone(), run_hourly, cancel).await?;
    assert_eq!(timers.version("report").await?, None);
    Ok(())
}

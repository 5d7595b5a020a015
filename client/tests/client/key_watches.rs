//! Lists and watches of keys: their limits, positions, outages, and records that are removed before they are read.

use std::time::Duration;

use anyhow::Context as _;
use busbar_client::{Client, KeyError, KeyEvent, KeyRecord, KeyWatch, Keys, Reason, TopicOptions, WatchPosition, v1};
use tokio::time::{sleep, timeout};

use crate::{fake::Cluster, within};

const MINUTE: Duration = Duration::from_secs(60);

async fn create(client: &Client, partitions: u32) -> anyhow::Result<Keys> {
    client.admin().create_topic("t", TopicOptions { partitions, replicas: 1, ..TopicOptions::store() }).await?;
    Ok(client.keys("t"))
}

async fn store(partitions: u32) -> anyhow::Result<(Cluster, Keys)> {
    let cluster = Cluster::start(2);
    let keys = create(&cluster.client().await, partitions).await?;
    Ok((cluster, keys))
}

/// Writes `key=value` as a put, and `-key` as a delete.
async fn write(keys: &Keys, writes: &str) -> anyhow::Result<()> {
    for write in writes.split(' ') {
        match write.split_once('=') {
            Some((key, value)) => keys.put(key, value.to_owned()).await?,
            None => keys.delete(write.trim_start_matches('-')).await?,
        };
    }
    Ok(())
}

fn text(record: &KeyRecord) -> String {
    let key = String::from_utf8_lossy(record.key().expect("a key"));
    if record.is_null() { format!("-{key}") } else { format!("{key}={}", String::from_utf8_lossy(record.value())) }
}

fn texts(records: &[KeyRecord]) -> String {
    records.iter().map(text).collect::<Vec<_>>().join(" ")
}

/// Asserts the next events. They are written as for [`write`], with `.` for `CaughtUp`.
async fn expect(watch: &mut KeyWatch, expected: &str) -> anyhow::Result<()> {
    let mut events = Vec::new();
    for _ in expected.split(' ') {
        events.push(match within(2 * MINUTE, expected, watch.next()).await? {
            KeyEvent::Put(record) | KeyEvent::Delete(record) => text(&record),
            KeyEvent::CaughtUp => ".".to_owned(),
            KeyEvent::Reset => "reset".to_owned(),
        });
    }
    assert_eq!(events.join(" "), expected);
    Ok(())
}

/// The watch's position, after a round trip through its text.
fn position(watch: &KeyWatch) -> anyhow::Result<WatchPosition> {
    Ok(watch.position().context("no position")?.to_string().parse()?)
}

#[tokio::test(start_paused = true)]
async fn pages_cover_each_key_once_although_tombstones_shorten_them() -> anyhow::Result<()> {
    let (_cluster, keys) = store(1).await?;
    write(&keys, "k/a=1 k/b=1 k/c=1 k/d=1 other=1 k/e=1 -k/a -k/b k/d=2").await?;

    let mut pages = Vec::new();
    let mut list = Some(keys.list("k/"));
    while let Some(next) = list {
        let page = next.page(2).await?;
        pages.push(texts(&page.records));
        list = page.next_after.map(|last| keys.list("k/").after(last));
    }
    assert_eq!(pages, ["", "k/c=1 k/d=2", "k/e=1"]);
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn only_matching_keys_count_towards_the_limit() -> anyhow::Result<()> {
    let (_cluster, keys) = store(2).await?;
    for key in ["large/1", "large/2", "large/3"] {
        keys.put(key, "x".repeat(4000)).await?;
    }
    write(&keys, "small=1").await?;

    assert_eq!(texts(&keys.list("small").memory_bytes(1000).await?), "small=1");
    let listed = keys.list("large/").memory_bytes(10_000).await;
    assert!(matches!(listed, Err(KeyError::TooLarge { keys: 3, limit: 10_000 })), "{listed:?}");
    let watched = keys.watch("large/").memory_bytes(10_000).next().await;
    assert!(matches!(watched, Err(KeyError::TooLarge { .. })), "{watched:?}");

    let page = keys.list("large/").memory_bytes(10_000).page(100).await?;
    assert_eq!(page.records.len(), 2);
    assert_eq!(page.next_after.context("a next page")?, "large/2");
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_list_keeps_a_key_that_is_replaced_and_compacted_while_it_reads() -> anyhow::Result<()> {
    let (cluster, keys) = store(1).await?;
    write(&keys, "a=old b=1").await?;

    // The first record is compacted already, so the list must find the one that replaces it, however late that comes.
    cluster.edit(0, |partition| partition.log.compacted.insert(0));
    let replace = async {
        let has_subscribed = || cluster.edit_all(|state| state.access.calls.contains_key("Subscribe"));
        while !has_subscribed() {
            sleep(Duration::from_millis(1)).await;
        }
        cluster.edit(0, |partition| partition.log.append_keyed("a", "new"));
    };
    let (listed, ()) = tokio::join!(keys.list("").into_future(), within(MINUTE, "a subscription", replace));
    assert_eq!(texts(&listed?), "a=new b=1");
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_watch_loses_nothing_in_outages_and_dropped_calls() -> anyhow::Result<()> {
    let (cluster, keys) = store(1).await?;
    write(&keys, "a=1").await?;
    let mut watch = keys.watch("");
    // Each call is dropped before a broker can respond to it.
    let first = loop {
        if let Ok(event) = timeout(Duration::from_millis(1), watch.next()).await {
            break event?;
        }
    };
    assert!(matches!(first, KeyEvent::Put(_)), "{first:?}");
    expect(&mut watch, ".").await?;

    cluster.kill(1);
    cluster.kill(2);
    assert!(timeout(2 * MINUTE, watch.next()).await.is_err(), "the watch waits");
    cluster.edit(0, |partition| partition.log.append_keyed("b", "1"));
    cluster.restart(1);
    cluster.restart(2);
    cluster.lead(0, 2);
    expect(&mut watch, "b=1").await?;
    write(&keys, "-a b=2").await?;
    expect(&mut watch, "-a b=2").await
}

#[tokio::test(start_paused = true)]
async fn a_watch_resumes_after_any_event() -> anyhow::Result<()> {
    let (_cluster, keys) = store(1).await?;
    write(&keys, "k1=1 k2=1").await?;
    let mut watch = keys.watch("k");
    expect(&mut watch, "k1=1 k2=1").await?;
    assert_eq!(watch.position(), None);
    expect(&mut watch, ".").await?;
    expect(&mut keys.watch("k").resume_from(position(&watch)?), ".").await?;

    write(&keys, "k1=2 other=1 -k2 k3=1").await?;
    for (next, rest) in [("k1=2", "-k2 k3=1 ."), ("-k2", "k3=1 ."), ("k3=1", ".")] {
        expect(&mut watch, next).await?;
        expect(&mut keys.watch("k").resume_from(position(&watch)?), rest).await?;
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_watch_resets_if_a_tombstone_was_removed_before_it_was_read() -> anyhow::Result<()> {
    for is_trimmed in [false, true] {
        let (cluster, keys) = store(1).await?;
        write(&keys, "deleted=1").await?;
        let mut watch = keys.watch("");
        expect(&mut watch, "deleted=1 .").await?;
        let before = position(&watch)?;

        // Offset 1 stands for the tombstone, which no reader gets.
        cluster.edit(0, |partition| {
            partition.log.append_plain(1);
            partition.log.append_keyed("kept", "1");
            if is_trimmed {
                partition.log.start = 2;
            } else {
                partition.log.compacted.extend([0, 1]);
                let horizon = v1::TombstoneHorizon { offset: 2, stamped_ms: 1, retention_ms: 0 };
                partition.log.tombstone_horizon = Some(horizon);
            }
        });
        expect(&mut watch, "reset").await?;
        assert_eq!(watch.position(), None);
        expect(&mut watch, "kept=1 .").await?;
        expect(&mut keys.watch("").resume_from(before), "reset kept=1 .").await?;

        write(&keys, "later=1").await?;
        expect(&mut watch, "later=1").await?;
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_watch_passes_replaced_values_without_a_reset() -> anyhow::Result<()> {
    let (cluster, keys) = store(1).await?;
    write(&keys, "a=1").await?;
    let mut watch = keys.watch("");
    expect(&mut watch, "a=1 .").await?;

    cluster.edit(0, |partition| {
        partition.log.append_keyed("a", "2");
        partition.log.append_keyed("a", "3");
        partition.log.compacted.extend([0, 1]);
    });
    expect(&mut watch, "a=3").await
}

#[tokio::test(start_paused = true)]
async fn a_watch_notices_a_trim_of_keys_that_it_has_read() -> anyhow::Result<()> {
    let (cluster, keys) = store(1).await?;
    write(&keys, "a=1 b=1").await?;
    let mut watch = keys.watch("");
    expect(&mut watch, "a=1 b=1 .").await?;

    cluster.edit(0, |partition| partition.log.start = 1);
    expect(&mut watch, "reset b=1 .").await
}

#[tokio::test(start_paused = true)]
async fn a_watch_reports_a_deleted_topic_and_resets_in_its_successor() -> anyhow::Result<()> {
    let (cluster, keys) = store(1).await?;
    write(&keys, "old=1").await?;
    let mut watch = keys.watch("");
    expect(&mut watch, "old=1 .").await?;

    cluster.delete();
    let error = within(2 * MINUTE, "the error", watch.next()).await.expect_err("the topic is deleted");
    assert_eq!(error.reason(), Some(Reason::UnknownTopic), "{error}");

    write(&create(&cluster.client().await, 1).await?, "new=1 newer=1").await?;
    expect(&mut watch, "reset new=1 newer=1 .").await
}

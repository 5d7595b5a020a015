//! Reads by key and conditional publishes.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use busbar_client::{
    Cleanup, Client, Condition, History, KeyError, KeyEvent, Keys, Reason, Record, TopicOptions, Version,
    internal::publish_if_once, partition_of_key,
};
use futures::future::join_all;

use super::{options, text};

const HOUR: Duration = Duration::from_secs(3600);

async fn indexed(client: &Client, name: &str, options: TopicOptions) -> anyhow::Result<Keys> {
    client.admin().create_topic(name, TopicOptions { key_index: true, ..options }).await?;
    Ok(client.keys(name))
}

fn record(key: &str, value: &str) -> Record {
    Record::new(value.to_owned()).key_from(key)
}

/// The key and the current version of a mismatch.
fn mismatch<T: std::fmt::Debug>(result: Result<T, KeyError>) -> anyhow::Result<(String, Option<Version>)> {
    match result {
        Err(KeyError::Mismatch { key, current }) => Ok((String::from_utf8(key.to_vec())?, current)),
        other => anyhow::bail!("no mismatch: {other:?}"),
    }
}

/// The offsets of each page.
async fn pages(mut history: History) -> anyhow::Result<Vec<Vec<u64>>> {
    let mut pages = Vec::new();
    while let Some(page) = history.next_page().await? {
        pages.push(page.records.iter().map(|record| record.offset()).collect());
    }
    Ok(pages)
}

pub(super) async fn a_publish_needs_all_its_conditions(client: &Client, name: &str) -> anyhow::Result<()> {
    let keys = indexed(client, name, options(1)).await?;
    ensure!(keys.get("a").await?.is_none());
    let records = [record("b", "0"), record("a", "1").header("h", "v").null_header("null").timestamp_ms(5)];
    let first = keys.publish_if(records, [Condition::absent("a"), Condition::absent("c")]).await?;
    let found = keys.get("a").await?.context("absent")?;
    ensure!((text(&found).as_str(), found.version(), found.offset(), found.timestamp_ms()) == ("1", first, 1, 5));
    let headers: Vec<_> = found.nullable_headers().map(|(name, value)| (name, value.is_some())).collect();
    ensure!(headers.starts_with(&[("h", true), ("null", false)]), "{headers:?}");

    let refused = keys.publish_if([record("c", "2")], [Condition::absent("c"), Condition::absent("a")]).await;
    ensure!(mismatch(refused)? == ("a".to_owned(), Some(first)));
    let foreign = Version::new(first.offset(), !first.incarnation());
    ensure!(mismatch(keys.publish_if([record("c", "2")], [Condition::at("a", foreign)]).await)?.1 == Some(first));
    ensure!(keys.version("c").await?.is_none());

    let deleted = keys.publish_if([Record::tombstone("a")], [Condition::at("a", first)]).await?;
    ensure!(deleted.offset() == 2);
    ensure!(mismatch(keys.publish_if([record("a", "3")], [Condition::at("a", deleted)]).await)?.1.is_none());

    // A plain publish changes the version too.
    let plain = client.producer(name).build().await?.send_and_wait(record("a", "4")).await?;
    ensure!(keys.version("a").await?.map(|version| version.offset()) == Some(plain.offset));
    Ok(())
}

pub(super) async fn one_of_many_writers_wins(client: &Client, name: &str) -> anyhow::Result<()> {
    let keys = indexed(client, name, options(2)).await?;
    let results = join_all((0..40).map(|_| keys.publish_if([record("k", "v")], [Condition::absent("k")]))).await;
    let winner = keys.version("k").await?;
    let (won, lost): (Vec<_>, Vec<_>) = results.into_iter().partition(Result::is_ok);
    ensure!(won.into_iter().map(Result::ok).collect::<Vec<_>>() == [winner]);
    for result in lost {
        ensure!(mismatch(result)?.1 == winner);
    }

    // The losers' producers are still in step.
    let puts = join_all((0..40).map(|_| keys.publish_if([record("k", "v")], []))).await;
    let mut offsets = puts.into_iter().map(|put| put.map(|it| it.offset())).collect::<Result<Vec<_>, _>>()?;
    offsets.sort_unstable();
    ensure!(offsets.iter().copied().eq(1..=40), "{offsets:?}");
    Ok(())
}

pub(super) async fn a_history_comes_in_pages(client: &Client, name: &str) -> anyhow::Result<()> {
    let keys = indexed(client, name, options(1)).await?;
    let records = [record("a", "0"), record("b", "1"), Record::tombstone("a"), record("a", "3"), record("a", "4")];
    let last = keys.publish_if(records.clone(), []).await?;
    let history = || keys.history("a").page_size(3);
    ensure!(pages(history()).await? == [vec![0, 2, 3], vec![4]]);
    ensure!(pages(history().newest_first()).await? == [vec![4, 3, 2], vec![0]]);
    ensure!(pages(history().from_offset(1).before_offset(4)).await? == [vec![2, 3]]);
    ensure!(pages(keys.history("c")).await? == [Vec::<u64>::new()]);
    let page = history().next_page().await?.context("no page")?;
    ensure!((page.current, page.log_start, page.is_compacted, page.has_more) == (Some(last), 0, false, true));
    ensure!(page.records[1].is_null());

    let compacted = TopicOptions { cleanup: Cleanup::Compact, ..options(1) };
    let keys = indexed(client, &format!("{name}-compacted"), compacted).await?;
    keys.publish_if(records, []).await?;
    ensure!(pages(keys.history("a")).await? == [vec![4]]);
    Ok(())
}

pub(super) async fn an_idempotency_key_covers_the_conditions(client: &Client, name: &str) -> anyhow::Result<()> {
    let keys = indexed(client, name, options(1)).await?;
    let publish = |id: &'static str, condition| publish_if_once(&keys, vec![record("k", "v")], vec![condition], id);
    let (version, differs) = publish("1", Condition::absent("k")).await?;
    ensure!(!differs);
    ensure!(publish("1", Condition::absent("k")).await? == (version, false));
    ensure!(publish("1", Condition::at("k", version)).await? == (version, true));

    // A mismatch does not use up the idempotency key.
    ensure!(mismatch(publish("2", Condition::absent("k")).await)?.1 == Some(version));
    let (next, differs) = publish("2", Condition::at("k", version)).await?;
    ensure!((next.offset(), differs) == (1, false));
    Ok(())
}

pub(super) async fn only_an_indexed_topic_has_versions(client: &Client, name: &str) -> anyhow::Result<()> {
    let keys = client.keys(name);
    client.admin().create_topic(name, options(1)).await?;
    let errors = [
        keys.get("k").await.err(),
        keys.history("k").next_page().await.err(),
        keys.publish_if([record("k", "v")], []).await.err(),
        keys.list("").await.err(),
        keys.watch("").next().await.err(),
    ];
    for error in errors {
        ensure!(error.as_ref().and_then(KeyError::reason) == Some(Reason::NoKeyIndex), "{error:?}");
    }

    client.admin().delete_topic(name).await?;
    indexed(client, name, options(2)).await?;
    let version = keys.publish_if([record("k", "v")], [Condition::absent("k")]).await?;
    let producer = client.producer(name).build().await?;
    let elsewhere = 1 - partition_of_key(b"k", 2);
    for misplaced in [record("k", "w").partition(elsewhere), Record::new("no key")] {
        ensure!(producer.send_and_wait(misplaced).await.is_err());
    }
    ensure!(keys.version("k").await? == Some(version));
    Ok(())
}

async fn store(client: &Client, name: &str, partitions: u32) -> anyhow::Result<Keys> {
    indexed(client, name, TopicOptions { cleanup: Cleanup::Compact, ..options(partitions) }).await
}

/// The text of an error with this reason.
fn refusal<T: std::fmt::Debug>(result: Result<T, KeyError>, reason: Reason) -> anyhow::Result<String> {
    match result {
        Err(error) if error.reason() == Some(reason) => Ok(error.to_string()),
        other => anyhow::bail!("not {reason:?}: {other:?}"),
    }
}

pub(super) async fn a_put_or_delete_may_have_a_condition(client: &Client, name: &str) -> anyhow::Result<()> {
    let keys = store(client, name, 2).await?;
    let created = keys.put("k", "1").if_absent().await?;
    ensure!(mismatch(keys.put("k", "2").if_absent().await)?.1 == Some(created));
    let updated = keys.put("k", Record::new("2").header("by", "ada")).if_version(created).await?;
    ensure!(mismatch(keys.delete("k").if_version(created).await)?.1 == Some(updated));

    let with_ttl = keys.put("k", Record::new("3").ttl(HOUR)).await;
    ensure!(refusal(with_ttl, Reason::InvalidArgument)?.contains("key_expires_after"));
    refusal(keys.put("k", record("other", "3")).await, Reason::InvalidArgument)?;
    refusal(keys.delete("k").key_expires_after(HOUR).await, Reason::InvalidArgument)?;
    let last = keys.get("k").await?.context("the key is absent")?;
    ensure!((text(&last), last.version()) == ("2".to_owned(), updated));
    ensure!(last.header("by").is_some());

    keys.delete("k").if_version(updated).await?;
    keys.delete("k").await?;
    ensure!(keys.get("k").await?.is_none());
    Ok(())
}

pub(super) async fn only_a_store_has_timers(client: &Client, name: &str) -> anyhow::Result<()> {
    let plain = format!("{name}-plain");
    client.admin().create_topic(&plain, options(1)).await?;
    let uncompacted = indexed(client, &format!("{name}-uncompacted"), options(1)).await?;
    for keys in [&client.keys(plain), &uncompacted] {
        for result in [keys.schedule("k", "v", HOUR).await.map(Some), keys.cancel("k").await] {
            ensure!(refusal(result, Reason::FailedPrecondition)?.contains("has no timers"));
        }
    }
    ensure!(pages(uncompacted.history("k")).await?.concat().is_empty());

    let keys = store(client, name, 1).await?;
    let scheduled = keys.schedule("k", "v", HOUR).await?;
    ensure!(keys.get("k").await?.is_some_and(|timer| timer.deliver_at_ms().is_some()));
    let tombstone = keys.cancel("k").if_version(scheduled).await?.context("no tombstone is stored")?;
    ensure!(keys.get("k").await?.is_none());

    ensure!(keys.cancel("k").await?.is_none());
    let paid = keys.put("k", "paid").await?;
    ensure!(paid.offset() == tombstone.offset() + 1, "the cancel of an absent key has stored a record");
    ensure!(refusal(keys.cancel("k").await, Reason::FailedPrecondition)?.contains("no timer to cancel"));
    refusal(keys.cancel("k").if_version(scheduled).await, Reason::ConditionFailed)?;
    ensure!(keys.version("k").await? == Some(paid));
    Ok(())
}

pub(super) async fn keys_are_listed_and_watched_by_prefix(client: &Client, name: &str) -> anyhow::Result<()> {
    let keys = store(client, name, 3).await?;
    ensure!(keys.list("").await?.is_empty());
    let mut versions = Vec::new();
    for key in ["a/3", "a/1", "a/2", "a/11", "a", "b/1"] {
        versions.push(keys.put(key, key).await?);
    }
    keys.delete("a/2").await?;

    let listed: Vec<_> = keys.list("a/").await?.iter().map(|record| (text(record), record.version())).collect();
    let expected = [("a/1", 1), ("a/11", 3), ("a/3", 0)].map(|(key, index)| (key.to_owned(), versions[index]));
    ensure!(listed == expected, "{listed:?}");

    let mut watch = keys.watch_key("a/1");
    ensure!(matches!(watch.next().await?, KeyEvent::Put(current) if current.version() == versions[1]));
    ensure!(matches!(watch.next().await?, KeyEvent::CaughtUp));
    let position = watch.position().context("no position")?.clone();
    keys.put("a/11", "new").await?;
    let deleted = keys.delete("a/1").await?;
    for mut watch in [watch, keys.watch_key("a/1").resume_from(position)] {
        ensure!(matches!(watch.next().await?, KeyEvent::Delete(tombstone) if tombstone.version() == deleted));
    }
    Ok(())
}

//! What a shop's applications can observe. Each probe has the name by which the manual lists it, and its result names
//! neither the shop nor a topic. A probe that fails in an unforeseen way fails the test, so that no error can pass for
//! a listed difference.

use std::{collections::BTreeMap, fmt::Debug, time::Duration};

use anyhow::{Context as _, ensure};
use busbar_client::{
    ClientError, Condition, ConsumedRecord, DeadLetterFilter, Job, KeyError, Reason, Record, UpdateError,
};
use busbar_proto::topic_configs::HISTORY_TRUNCATED;
use busbar_tests::wait::within;

use super::shop::{
    ACCOUNTS, HELD_LOCK, IDEMPOTENCY_KEY, JOBS, LIMIT, ORDERS, RELEASED_LOCK, Shop, TIMERS, TOPICS, order, record, text,
};

/// The result of each probe, by its name.
pub(super) type Findings = BTreeMap<&'static str, String>;

/// A part of each result in a shop that was not moved. So no probe is equal only because it has found nothing.
const UNMOVED: &[(&str, &str)] = &[
    ("records", r#"["bad-reread", "scheduled", "done", "bad-replayed", "bad-pending", "foreign", "open"]"#),
    ("offsets", "[50, 51, 52, 53, 54, 55, 56]"),
    ("headers", "region"),
    ("settings", "retention.ms=604800000"),
    ("rights", "[true, true, false]"),
    ("filters", "region = 'eu'"),
    ("pauses", "true"),
    ("groups' progress", r#"(["open"], 1)"#),
    ("queues' progress", r#"(["open"], 2)"#),
    ("dead letters", r#"([("bad-pending", false), ("bad-replayed", true), ("bad-reread", false)], ["bad-pending"])"#),
    ("waiting replays", r#"["bad-replayed"]"#),
    ("timers", r#"["kept", "replacement", "tombstone"]"#),
    ("keys' histories", r#"(["10", "7"], "truncated")"#),
    ("keys' versions", "true"),
    ("held locks", "true"),
    ("locks' tokens", "true"),
    ("idempotency keys", "true"),
    ("idempotency keys with remote storage", "true"),
    ("named producers", r#"Some("open")"#),
];

/// How long a contender waits for the held lock. A free lock takes two publishes.
const CONTENTION: Duration = Duration::from_secs(1);

pub(super) fn check_unmoved(findings: &Findings) -> anyhow::Result<()> {
    ensure!(findings.len() == UNMOVED.len(), "a probe lacks its expected result: {findings:#?}");
    let is_wrong = |(name, part): &&(&str, &str)| findings.get(*name).is_none_or(|found| !found.contains(*part));
    let wrong: Vec<_> = UNMOVED.iter().filter(is_wrong).collect();
    ensure!(wrong.is_empty(), "the twin lacks {wrong:#?}, and has {findings:#?}");
    Ok(())
}

/// Runs all probes. They change the shop, so those that publish come last.
pub(super) async fn run(shop: &Shop) -> anyhow::Result<Findings> {
    let probing = async {
        let (stored, configured) = tokio::try_join!(stored(shop), configured(shop))?;
        let (orders, jobs, timers, keys) = tokio::try_join!(orders(shop), jobs(shop), timers(shop), keys(shop))?;
        let published = publishes(shop).await?;
        anyhow::Ok([stored, configured, orders, jobs, timers, keys, published].into_iter().flatten().collect())
    };
    within(2 * LIMIT, &format!("probe the shop of {}", shop.topic(ORDERS)), probing).await
}

fn found(name: &'static str, result: impl Debug) -> (&'static str, String) {
    (name, format!("{result:?}"))
}

async fn stored(shop: &Shop) -> anyhow::Result<Findings> {
    let records = shop.site.client.consumer(shop.topic(ORDERS)).last(100).read().await?;
    let values: Vec<_> = records.iter().map(text).collect();
    let keys_and_times: Vec<_> = records.iter().map(|record| (record.key(), record.timestamp_ms())).collect();
    // The header with a delivery time has another value in each shop.
    let header_names = |record: &ConsumedRecord| record.headers().map(|(name, _)| name.to_owned()).collect::<Vec<_>>();
    Ok(Findings::from([
        found("records", (values, keys_and_times)),
        found("offsets", records.iter().map(ConsumedRecord::offset).collect::<Vec<_>>()),
        found("headers", records.iter().map(header_names).collect::<Vec<_>>()),
    ]))
}

async fn configured(shop: &Shop) -> anyhow::Result<Findings> {
    let admin = shop.site.client.admin();
    let mut settings = Vec::new();
    for topic in TOPICS {
        let mut entries = admin.topic_configs().describe(shop.topic(topic)).await?;
        // A copy starts at offset 0, so this config stands for its source's trim. Another probe checks its effect.
        entries.retain(|entry| entry.name != HISTORY_TRUNCATED);
        settings.extend(entries.iter().map(|entry| format!("{topic} {}={}", entry.name, entry.value)));
    }
    let filter = admin.describe_group(shop.group(ORDERS)).await?.filter.and_then(|filter| filter.expression);
    // Pausing changes nothing in a group that is paused already.
    let was_paused = !admin.policies().pause_group(shop.paused_group(), None).await?;
    Ok(Findings::from([found("settings", settings), found("filters", filter), found("pauses", was_paused)]))
}

/// The dead letters are read by the user, whose right to them follows from the right to their owner.
async fn dead_letters(shop: &Shop) -> anyhow::Result<Vec<(String, bool)>> {
    let topic = shop.dead_letter_topic();
    match shop.site.client.admin().describe_topic(topic.as_str()).await {
        Err(error) if error.reason() == Some(Reason::UnknownTopic) => return Ok(Vec::new()),
        described => drop(described?),
    }
    let user = shop.site.connect_as(&shop.token).await?;
    let mut reader = user.dead_letters(topic).read(DeadLetterFilter::all()).await?;
    let mut letters = Vec::new();
    while let Some(letter) = reader.next().await? {
        letters.push((text(&letter), letter.was_replayed()));
    }
    letters.sort();
    Ok(letters)
}

async fn orders(shop: &Shop) -> anyhow::Result<Findings> {
    const PENDING: &str = "bad-pending";
    const WAITING: &str = "bad-replayed";

    let letters = dead_letters(shop).await?;
    let mut awaited = None;
    if !letters.is_empty() {
        let topic = shop.site.client.dead_letters(shop.dead_letter_topic());
        let report = topic.replay(DeadLetterFilter::pending(), None).await?;
        // This replay is stored last, so the member has had all others once it has had this one.
        awaited = (report.replayed() > 0).then_some(PENDING);
    }
    let work = shop.work(ORDERS, 1, awaited).await?;
    let (waiting, replayed_now): (Vec<_>, Vec<_>) = work.replays.into_iter().partition(|value| value == WAITING);
    Ok(Findings::from([
        found("groups' progress", (work.records, work.unfinished)),
        found("dead letters", (letters, replayed_now)),
        found("waiting replays", waiting),
    ]))
}

async fn jobs(shop: &Shop) -> anyhow::Result<Findings> {
    let work = shop.work(JOBS, 2, None).await?;
    Ok(Findings::from([found("queues' progress", (work.records, work.unfinished))]))
}

async fn timers(shop: &Shop) -> anyhow::Result<Findings> {
    let mut fired = shop.work(TIMERS, 0, None).await?.records;
    fired.extend(shop.fired.iter().cloned());
    fired.sort();
    Ok(Findings::from([found("timers", fired)]))
}

async fn keys(shop: &Shop) -> anyhow::Result<Findings> {
    let keys = shop.site.client.keys(shop.topic(ACCOUNTS));
    let mut history = keys.history("ada");
    let mut values = Vec::new();
    while let Some(page) = history.next_page().await? {
        values.extend(page.records.iter().map(|record| text(record)));
    }
    let start = match keys.update("ada").run(|_: &[Job]| Ok::<_, UpdateError>(None::<Record>)).await {
        Err(UpdateError::Truncated { .. }) => "truncated",
        updated => updated.map(|_| "whole")?,
    };
    let has_version = match keys.publish_if([Record::new("0").key("ada")], [Condition::at("ada", shop.version)]).await {
        Err(KeyError::Mismatch { .. }) => false,
        published => published.map(|_| true)?,
    };

    let lock = keys.lock(RELEASED_LOCK).acquire().await?;
    let has_risen = lock.token() > shop.lock_token;
    lock.release().await?;
    let contended = tokio::time::timeout(CONTENTION, keys.lock(HELD_LOCK).acquire()).await;
    let is_held = contended.ok().transpose()?.is_none();

    Ok(Findings::from([
        found("keys' histories", (values, start)),
        found("keys' versions", has_version),
        found("locks' tokens", has_risen),
        found("held locks", is_held),
    ]))
}

async fn publishes(shop: &Shop) -> anyhow::Result<Findings> {
    let client = &shop.site.client;
    let topic = shop.topic(ORDERS);
    let producer = client.producer(topic.as_str()).name(shop.producer_name()).build().await?;
    let mut last_value = None;
    if let Some(last) = producer.last_stored(0).await? {
        let stored = client.record(topic.as_str(), 0, last.offset).await?;
        last_value = Some(text(&stored.context("the producer's last record is missing")?));
    }

    let repeated_order = producer.publish_once(IDEMPOTENCY_KEY, order("done")).await?;
    let jobs = client.producer(shop.topic(JOBS)).build().await?;
    let repeated_job = jobs.publish_once(IDEMPOTENCY_KEY, record("done")).await?;
    Ok(Findings::from([
        found("named producers", last_value),
        found("idempotency keys", repeated_order.duplicate && !repeated_order.differs),
        found("idempotency keys with remote storage", repeated_job.duplicate && !repeated_job.differs),
        found("rights", rights(shop).await?),
    ]))
}

/// Whether the user may publish orders, read them, and see the accounts.
async fn rights(shop: &Shop) -> anyhow::Result<[bool; 3]> {
    let user = shop.site.connect_as(&shop.token).await?;
    let may_publish = match user.producer(shop.topic(ORDERS)).build().await {
        Ok(producer) => producer.send_and_wait(order("new")).await.is_ok(),
        Err(_) => false,
    };
    let may_read = user.consumer(shop.topic(ORDERS)).last(1).read().await.is_ok();
    let may_see = match user.admin().describe_topic(shop.topic(ACCOUNTS)).await {
        Err(ClientError::Refused(refusal)) if refusal.denies_access() => false,
        described => described.map(|_| true)?,
    };
    Ok([may_publish, may_read, may_see])
}

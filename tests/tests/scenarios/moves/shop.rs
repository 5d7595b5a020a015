//! An application with every kind of state that a move could lose.
//!
//! | topic | state |
//! |---|---|
//! | `orders` | a trimmed start, a named producer, an idempotency key, and rights. Its group has a stored filter, finished records behind a scheduled one, a dead letter, one whose record it has finished after a reset, and a waiting replay. |
//! | `jobs` | remote storage, and a queue with a scheduled job, one in a backoff, and a finished one behind them |
//! | `accounts` | a key index, a truncated history, a version, a held lock and a released one |
//! | `timers` | compaction, and a group that has read a kept, a replaced and a cancelled timer |

use std::{collections::BTreeMap, time::Duration};

use anyhow::{Context as _, ensure};
use busbar_client::{
    Cleanup, ConsumedRecord, DeadLetterFilter, GroupConsumer, GroupProgress, Permission, Received, Record, StartAt,
    TopicOptions, Version,
};
use busbar_proto::{derived::DerivedTopic, topic_configs::REMOTE_STORAGE};
use busbar_tests::{secure::create_user, wait::within};
use busbar_views::trim::Trim;

use super::sites::Site;

pub(super) const ORDERS: &str = "orders";
pub(super) const JOBS: &str = "jobs";
pub(super) const ACCOUNTS: &str = "accounts";
pub(super) const TIMERS: &str = "timers";
pub(super) const TOPICS: [&str; 4] = [ORDERS, JOBS, ACCOUNTS, TIMERS];

pub(super) const FILTER: &str = "region = 'eu'";
pub(super) const IDEMPOTENCY_KEY: &str = "request-1";
pub(super) const HELD_LOCK: &str = "backup";
pub(super) const RELEASED_LOCK: &str = "migration";
pub(super) const LIMIT: Duration = Duration::from_secs(60);

/// The names that each topic has in turn: its first, and one after each of two moves.
const NAMES: usize = 3;
/// More than all later records of a topic, so that no offset of a copy reaches those of its source.
const TRIMMED_RECORDS: usize = 50;
const HOUR: Duration = Duration::from_secs(3600);
const TIMER_DELAY: Duration = Duration::from_secs(3);
/// A member that has had no record for this long looks whether its group has finished.
const IDLE: Duration = Duration::from_millis(50);

pub(super) struct Shop {
    pub(super) site: Site,
    name: String,
    /// How often the topics have changed their names.
    generation: usize,
    /// The token of a user who may use only `orders`.
    pub(super) token: String,
    /// The version of the key `ada` in `accounts`.
    pub(super) version: Version,
    /// The token of the released lock.
    pub(super) lock_token: u64,
    /// What the group of `timers` got before the move. On a slow machine, that includes timers.
    pub(super) fired: Vec<String>,
}

/// What a member got until its group had nothing left to do.
pub(super) struct Work {
    /// Sorted, like the next one.
    pub(super) records: Vec<String>,
    pub(super) replays: Vec<String>,
    pub(super) unfinished: u64,
}

impl Shop {
    pub(super) async fn open(site: &Site, number: usize) -> anyhow::Result<Self> {
        let name = format!("shop{number}");
        // Rights go by name, so the user gets them for each name. None of the rules names the dead letters.
        let names = (0..NAMES).map(|generation| topic_name(&name, generation, ORDERS));
        let rights = names.flat_map(|topic| [Permission::Publish(topic.clone()), Permission::Subscribe(topic)]);
        let token = create_user(&site.client, &name, &rights.collect::<Vec<_>>()).await?;

        let version = Version::new(0, 0);
        let site = site.clone();
        let shop = Self { site, name, generation: 0, token, version, lock_token: 0, fired: Vec::new() };
        let ((), (), (version, lock_token), fired) =
            tokio::try_join!(shop.fill_orders(), shop.fill_jobs(), shop.fill_accounts(), shop.fill_timers())?;
        Ok(Self { version, lock_token, fired, ..shop })
    }

    pub(super) fn topic(&self, topic: &str) -> String {
        topic_name(&self.name, self.generation, topic)
    }

    pub(super) fn next_name(&self, topic: &str) -> String {
        topic_name(&self.name, self.generation + 1, topic)
    }

    pub(super) fn use_next_names(&mut self) {
        self.generation += 1;
    }

    pub(super) fn dead_letter_topic(&self) -> String {
        DerivedTopic::dead_letters_of(&self.topic(ORDERS))
    }

    pub(super) fn group(&self, topic: &str) -> String {
        format!("{}-{topic}", self.name)
    }

    pub(super) fn reader_of(&self, topic: &str) -> Option<String> {
        (topic != ACCOUNTS).then(|| self.group(topic))
    }

    pub(super) fn producer_name(&self) -> String {
        format!("{}-import", self.name)
    }

    /// A group that is paused.
    pub(super) fn paused_group(&self) -> String {
        self.group("audit")
    }

    async fn create(&self, topic: &str, options: TopicOptions) -> anyhow::Result<String> {
        let name = self.topic(topic);
        self.site.client.admin().create_topic(name.as_str(), TopicOptions { replicas: 1, ..options }).await?;
        Ok(name)
    }

    /// Moves the start of an empty topic away from offset 0.
    async fn trim(&self, topic: &str) -> anyhow::Result<()> {
        let producer = self.site.client.producer(topic).build().await?;
        for _ in 0..TRIMMED_RECORDS {
            drop(producer.send(Record::new("trimmed").key("ada")).await?);
        }
        producer.close().await?;
        let trim = Trim { topic, before: StartAt::Latest, partition: None, dry_run: false };
        trim.run(&self.site.client.admin().allow_data_loss(true)).await?;
        Ok(())
    }

    async fn fill_orders(&self) -> anyhow::Result<()> {
        let client = &self.site.client;
        let configs = BTreeMap::from([("retention.ms".to_owned(), "604800000".to_owned())]);
        let topic = self.create(ORDERS, TopicOptions { configs, ..TopicOptions::default() }).await?;
        self.trim(&topic).await?;

        let producer = client.producer(topic.as_str()).name(self.producer_name()).build().await?;
        producer.send_and_wait(order("bad-reread")).await?;
        self.work(ORDERS, 0, Some("bad-reread")).await?;
        self.site.run(&format!("group reset {} --to earliest", self.group(ORDERS))).await?;
        self.work_with(ORDERS, 0, Some("bad-reread"), |received| Ok(received.ack()?)).await?;

        producer.send_and_wait(order("scheduled").deliver_after(HOUR)).await?;
        producer.publish_once(IDEMPOTENCY_KEY, order("done")).await?;
        for value in ["bad-replayed", "bad-pending"] {
            producer.send_and_wait(order(value)).await?;
        }
        self.work(ORDERS, 1, Some("bad-pending")).await?;

        let letters = client.dead_letters(self.dead_letter_topic());
        let report = letters.replay(DeadLetterFilter::pending().with_reason("bad-replayed"), None).await?;
        ensure!(report.replayed() == 1, "{report:?}");
        producer.send_and_wait(record("foreign").header("region", "us")).await?;
        producer.send_and_wait(order("open")).await?;
        producer.close().await?;

        client.admin().policies().pause_group(self.paused_group(), None).await?;
        Ok(())
    }

    async fn fill_jobs(&self) -> anyhow::Result<()> {
        let configs = BTreeMap::from([(REMOTE_STORAGE.to_owned(), true.to_string())]);
        let topic = self.create(JOBS, TopicOptions { configs, ..TopicOptions::default() }).await?;
        let producer = self.site.client.producer(topic).build().await?;
        producer.send_and_wait(record("scheduled").deliver_after(HOUR)).await?;
        producer.send_and_wait(record("failing")).await?;
        producer.publish_once(IDEMPOTENCY_KEY, record("done")).await?;
        self.work(JOBS, 2, Some("failing")).await?;
        producer.send_and_wait(record("open")).await?;
        Ok(())
    }

    /// Returns the version of `ada`, and the token of the released lock.
    async fn fill_accounts(&self) -> anyhow::Result<(Version, u64)> {
        let topic = self.create(ACCOUNTS, TopicOptions { key_index: true, ..TopicOptions::default() }).await?;
        self.trim(&topic).await?;
        let keys = self.site.client.keys(topic.as_str());
        keys.publish_if([Record::new("10").key("ada")], []).await?;
        let version = keys.publish_if([Record::new("7").key("ada")], []).await?;

        let lock = keys.lock(RELEASED_LOCK).acquire().await?;
        let token = lock.token();
        lock.release().await?;

        // The holder is killed, so its lock stays held for the lease, and nothing writes during the move.
        let script = "echo working >&2; exec sleep 600";
        let arguments = ["lock", HELD_LOCK, "--topic", &topic, "--lease", "1h", "--", "sh", "-c", script];
        self.site.busbar.start(&arguments)?.wait_for_stderr("working").await?;
        Ok((version, token))
    }

    async fn fill_timers(&self) -> anyhow::Result<Vec<String>> {
        let options = TopicOptions { key_index: true, cleanup: Cleanup::Compact, ..TopicOptions::default() };
        let keys = self.site.client.keys(self.create(TIMERS, options).await?);
        for (key, value) in [("a", "kept"), ("b", "replaced"), ("c", "cancelled"), ("b", "replacement")] {
            keys.publish_if([Record::new(value).key(key).deliver_after(TIMER_DELAY)], []).await?;
        }
        keys.publish_if([Record::tombstone("c")], []).await?;
        Ok(self.work(TIMERS, u64::MAX, Some("tombstone")).await?.records)
    }

    async fn join(&self, topic: &str) -> anyhow::Result<GroupConsumer> {
        let builder = self.site.client.group(self.group(topic)).topics([self.topic(topic)]);
        let member = match topic {
            ORDERS => builder.filter(FILTER).build().await,
            JOBS => builder.queue().build().await,
            _ => builder.build().await,
        };
        Ok(member?)
    }

    /// Runs a member of the topic's group until it has had `awaited`, and at most `left` records are unfinished.
    pub(super) async fn work(&self, topic: &str, left: u64, awaited: Option<&str>) -> anyhow::Result<Work> {
        self.work_with(topic, left, awaited, settle_by_value).await
    }

    async fn work_with(
        &self,
        topic: &str,
        left: u64,
        awaited: Option<&str>,
        settle: fn(Received) -> anyhow::Result<()>,
    ) -> anyhow::Result<Work> {
        let mut member = self.join(topic).await?;
        let mut work = Work { records: Vec::new(), replays: Vec::new(), unfinished: 0 };
        let working = async {
            let mut awaited = awaited;
            loop {
                if let Ok(next) = tokio::time::timeout(IDLE, member.next()).await {
                    let received = next?.context("the member has stopped")?;
                    let value = text(&received);
                    awaited = awaited.filter(|awaited| *awaited != value);
                    let list = if received.is_replay() { &mut work.replays } else { &mut work.records };
                    list.push(value);
                    settle(received)?;
                } else if awaited.is_none() {
                    member.commit().await?;
                    if let Some(unfinished) = self.unfinished(topic).await?.filter(|count| *count <= left) {
                        return anyhow::Ok(unfinished);
                    }
                }
            }
        };
        let outcome = within(LIMIT, &format!("the group of {} works", self.topic(topic)), working).await;
        work.unfinished = outcome.with_context(|| format!("after {:?} and {:?}", work.records, work.replays))?;
        member.close().await?;
        work.records.sort();
        work.replays.sort();
        Ok(work)
    }

    /// The group's unfinished records in the topic, once its partition's leader responds.
    async fn unfinished(&self, topic: &str) -> anyhow::Result<Option<u64>> {
        let name = self.topic(topic);
        let described = self.site.client.admin().describe_group(self.group(topic)).await?;
        let partition = described.partitions.iter().find(|partition| partition.topic == name);
        Ok(partition.and_then(|partition| GroupProgress::of(partition).unfinished))
    }
}

fn topic_name(shop: &str, generation: usize, topic: &str) -> String {
    format!("{shop}.v{generation}.{topic}")
}

/// A record that is the same in every shop.
pub(super) fn record(value: &'static str) -> Record {
    Record::new(value).key(value).timestamp_ms(1_700_000_000_000)
}

/// A record that passes [`FILTER`].
pub(super) fn order(value: &'static str) -> Record {
    record(value).header("region", "eu")
}

pub(super) fn text(record: &ConsumedRecord) -> String {
    if record.is_null() { "tombstone".to_owned() } else { String::from_utf8_lossy(record.value()).into_owned() }
}

fn settle_by_value(received: Received) -> anyhow::Result<()> {
    let value = text(&received);
    if value.starts_with("bad") && !received.is_replay() {
        received.reject(value)?;
    } else if value == "failing" {
        received.nack(HOUR)?;
    } else {
        received.ack()?;
    }
    Ok(())
}

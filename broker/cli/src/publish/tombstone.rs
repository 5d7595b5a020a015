//! The partitions that a tombstone of `pub` must reach, and the warning if it erases nothing.
//!
//! Compaction works within a partition, and another hash or the topic's growth may have put the key into any. Yet a
//! needless tombstone does harm: a reader that ignores timestamps may get it after the key's next value. So the command
//! reads the topic, and spares the partitions that it finds without a value of the key.
//!
//! Invariants: if the search fails, the tombstone of `--tombstone` goes to all partitions; the warning recommends only
//! a command that the topic accepts, and that keeps the topic's retention.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use busbar_client::{Admin, Client, ClientError, Producer, Record, StartAt, internal, partition_of_key};
use busbar_views::{ownership::Links, topics::Storage};
use futures::FutureExt as _;

use crate::output::{count, diagnose};

/// The search ends after this time, after this many bytes of records, or when it has found this many keys.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(10);
const SEARCH_BYTES_MAX: usize = 256 << 20;
const SEARCH_KEYS_MAX: usize = 1_000_000;

/// For each key, the partitions beside its own whose last record of the key is a value.
type Holders = BTreeMap<Vec<u8>, BTreeSet<u32>>;

/// Repeats the tombstones of one run in the other partitions that hold their keys. It searches once, at the first one.
pub(super) struct Spreader {
    client: Client,
    topic: String,
    partitions: u32,
    may_be_elsewhere: bool,
    /// The run has only the tombstone of `--tombstone`.
    is_single: bool,
    /// The run's transaction has records, and no reader gets past them before it has ended.
    pub(super) has_open_transaction: bool,
    holders: Option<Holders>,
}

impl Spreader {
    pub(super) fn new(client: &Client, producer: &Producer, is_single: bool) -> Self {
        let partitions = producer.partitions();
        Self {
            client: client.clone(),
            topic: producer.topic().to_owned(),
            partitions,
            // A topic with a key index refuses records outside their key's partition.
            may_be_elsewhere: producer.is_compacted() && !internal::has_key_index(producer) && partitions > 1,
            is_single,
            has_open_transaction: false,
            holders: None,
        }
    }

    /// The copies to send before the record. Only a tombstone that names no partition has any. Cancel safe.
    pub(super) async fn copies(&mut self, record: &Record) -> Vec<Record> {
        let needs_search = self.may_be_elsewhere && record.tombstone && record.partition.is_none();
        let Some(key) = record.key.as_deref().filter(|_| needs_search) else { return Vec::new() };
        if self.holders.is_none() {
            let holders = self.find_holders(key).boxed_local().await;
            self.holders = Some(holders);
        }

        let others = self.holders.as_ref().and_then(|holders| holders.get(key));
        others.into_iter().flatten().map(|partition| record.clone().partition(*partition)).collect()
    }

    /// Searches the topic, and tells the user what follows from the result. `key` is that of the first tombstone.
    async fn find_holders(&self, key: &[u8]) -> Holders {
        let own = partition_of_key(key, self.partitions);
        let searched = Vec::from_iter((0..self.partitions).filter(|partition| !self.is_single || *partition != own));
        let only_key = self.is_single.then_some(key);
        let cause = if self.has_open_transaction {
            "the transaction has records already; put a tombstone first".to_owned()
        } else {
            match tokio::time::timeout(SEARCH_TIMEOUT, self.search(searched.clone(), only_key)).await {
                Ok(Ok(Some(holders))) => {
                    if let Some(others) = only_key.and_then(|key| holders.get(key)) {
                        let found = count(others.len() as u64, "other partition");
                        diagnose(format_args!(
                            "note: the key also has a value in {found}, so the tombstone goes there too"
                        ));
                    }
                    return holders;
                }
                Ok(Ok(None)) => "the topic is too large to search".to_owned(),
                Ok(Err(error)) => format!("the topic can't be searched: {error}"),
                Err(_) => "the search of the topic takes too long".to_owned(),
            }
        };

        if self.is_single {
            diagnose(format_args!(
                "note: the tombstone goes to all partitions, unless --partition names one, because {cause}"
            ));
            return Holders::from([(key.to_vec(), BTreeSet::from_iter(searched))]);
        }
        // An input may set a key again after its tombstone, which is when a needless copy does harm.
        diagnose(format_args!(
            "warning: tombstones go only to their keys' own partitions, so values in others stay, because {cause}"
        ));
        Holders::new()
    }

    /// The holders of one key, or of all. `None` if the partitions hold too much.
    async fn search(&self, partitions: Vec<u32>, only_key: Option<&[u8]>) -> anyhow::Result<Option<Holders>> {
        let builder = self.client.consumer(self.topic.as_str()).from(StartAt::Earliest).partitions(partitions);
        let mut consumer = builder.build().await?;
        let mut backlog = consumer.backlog().await?;
        let mut holders = Holders::new();
        let mut bytes = 0;
        while let Some(record) = backlog.next().await? {
            bytes += internal::payload_bytes(&record);
            if bytes > SEARCH_BYTES_MAX || holders.len() > SEARCH_KEYS_MAX {
                return Ok(None);
            }

            let Some(key) = record.key().map(|key| &key[..]) else { continue };
            let is_wanted = only_key.is_none_or(|only| only == key);
            if !is_wanted || partition_of_key(key, self.partitions) == record.partition() {
                continue;
            }
            if !record.is_null() {
                holders.entry(key.to_vec()).or_default().insert(record.partition());
            } else if let Some(others) = holders.get_mut(key) {
                others.remove(&record.partition());
            }
        }
        holders.retain(|_, others| !others.is_empty());
        Ok(Some(holders))
    }
}

/// Warns unless the topic acts on tombstones.
pub(super) async fn check(admin: &Admin, topic: &str, producer: &Producer) {
    // With a key index a tombstone makes its key absent, and compaction would remove the histories.
    if producer.is_compacted() || internal::has_key_index(producer) {
        return;
    }

    // A caller who may only publish gets no advice.
    let advice = advice(admin, topic).await.map(|advice| format!("; {advice}")).unwrap_or_default();
    diagnose(format_args!("warning: topic {topic} is not compacted, so a tombstone erases nothing{advice}"));
}

async fn advice(admin: &Admin, topic: &str) -> Result<String, ClientError> {
    let trim = format!("only retention and `busbar topic trim {topic} --before POSITION` delete its records");
    if Links::of(admin, topic).await?.serves_dead_letters(topic) {
        return Ok(format!("it serves dead letters, so {trim}"));
    }

    let described = admin.describe_topic(topic).await?;
    let storage = Storage::from(&admin.topic_configs().remote_settings(&described.id).await?);
    if storage.remote.is_some() {
        return Ok(format!("remote storage rules out compaction, so {trim}"));
    }

    let config = described.config.unwrap_or_default();
    let policy = if config.retention_ms > 0 || config.retention_bytes > 0 { "compact,delete" } else { "compact" };
    Ok(format!(
        "`busbar topic config {topic} --set cleanup.policy={policy}` keeps only the newest record of every key, and \
         needs --allow-data-loss or a yes if a key has older ones"
    ))
}

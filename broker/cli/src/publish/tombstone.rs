//! `pub --tombstone`: the partitions that the tombstone must reach, and the warning if it erases nothing.
//!
//! Compaction works within a partition, and another hash or the topic's growth may have put the key into any. Yet a
//! needless tombstone does harm: a reader that ignores timestamps may get it after the key's next value. So the command
//! reads the topic, and spares the partitions that it finds without a value of the key.
//!
//! Invariants: a partition that was not read to its end gets the tombstone; the warning recommends only a command that
//! the topic accepts, and that keeps the topic's retention.

use std::{collections::BTreeSet, time::Duration};

use busbar_client::{Admin, Client, ClientError, Producer, StartAt, internal, partition_of_key};
use busbar_views::{ownership::Links, topics::Storage};
use bytes::Bytes;

use super::{format::RecordParser, input::Input, lines::Line};
use crate::output::{count, diagnose};

/// The search for the key ends after this time, or after this many bytes of records.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(10);
const SEARCH_BYTES_MAX: usize = 256 << 20;

/// One line for each tombstone, as [`Content::Partition`](super::format::Content) takes it. All have the number 1, so
/// that a failed run is repeated whole.
pub(super) async fn input(client: &Client, producer: &Producer, parser: &mut RecordParser) -> anyhow::Result<Input> {
    let first = Line { number: 1, bytes: Bytes::new() };
    let partitions = producer.partitions();
    // A topic with a key index refuses records outside their key's partition.
    let may_be_elsewhere = producer.is_compacted() && !internal::has_key_index(producer) && partitions > 1;
    let record = parser.parse(&first, || partitions)?.filter(|record| may_be_elsewhere && record.partition.is_none());

    let mut lines = vec![first];
    if let Some(key) = record.and_then(|record| record.key) {
        let others = other_partitions(client, producer.topic(), &key, partitions).await;
        lines.extend(others.into_iter().map(|partition| Line { number: 1, bytes: partition.to_string().into() }));
    }
    Ok(Input::of_lines(lines))
}

/// The partitions beside the key's own that may hold a value of the key.
async fn other_partitions(client: &Client, topic: &str, key: &Bytes, partitions: u32) -> BTreeSet<u32> {
    let own = partition_of_key(key, partitions);
    let others = BTreeSet::from_iter((0..partitions).filter(|partition| *partition != own));
    let cause = match tokio::time::timeout(SEARCH_TIMEOUT, search(client, topic, key, &others)).await {
        Ok(Ok(Some(holders))) => {
            if !holders.is_empty() {
                let found = count(holders.len() as u64, "other partition");
                diagnose(format_args!("note: the key also has a value in {found}, so the tombstone goes there too"));
            }
            return holders;
        }
        Ok(Ok(None)) => "the topic is too large to search for the key".to_owned(),
        Ok(Err(error)) => format!("the topic can't be searched for the key: {error}"),
        Err(_) => "the search for the key takes too long".to_owned(),
    };
    diagnose(format_args!("note: the tombstone goes to all partitions, unless --partition names one, because {cause}"));
    others
}

/// The partitions whose last record of the key is a value. `None` if they hold too much to read.
async fn search(
    client: &Client,
    topic: &str,
    key: &Bytes,
    partitions: &BTreeSet<u32>,
) -> anyhow::Result<Option<BTreeSet<u32>>> {
    let builder = client.consumer(topic).from(StartAt::Earliest).partitions(Vec::from_iter(partitions.iter().copied()));
    let mut consumer = builder.build().await?;
    let mut backlog = consumer.backlog().await?;
    let mut holders = BTreeSet::new();
    let mut bytes = 0;
    while let Some(record) = backlog.next().await? {
        bytes += internal::payload_bytes(&record);
        if bytes > SEARCH_BYTES_MAX {
            return Ok(None);
        }
        if record.key() != Some(key) {
            continue;
        }
        if record.is_null() {
            holders.remove(&record.partition());
        } else {
            holders.insert(record.partition());
        }
    }
    Ok(Some(holders))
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

//! The warning about a tombstone that erases nothing.
//!
//! Invariant: the warning recommends only a command that the topic accepts, and that keeps the topic's retention.

use busbar_client::{Admin, ClientError, Producer, internal};
use busbar_views::{ownership::Links, topics::Storage};

use crate::output::diagnose;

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

//! A topic's offsets as its leaders know them. While a partition has no leader, its description has the offsets of a
//! follower, which may lag. That happens at any moment, for example when a restarted node takes a leadership back.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use busbar_client::Client;
use busbar_proto::v1;

use crate::wait::eventually;

const LEADER_LIMIT: Duration = Duration::from_secs(60);

/// The states of a topic's partitions, once each has a leader.
///
/// # Errors
/// The wait times out.
pub async fn partitions(client: &Client, topic: &str) -> anyhow::Result<Vec<v1::PartitionState>> {
    eventually(LEADER_LIMIT, &format!("every partition of {topic} has a leader"), || async {
        let partitions = client.admin().describe_topic(topic).await?.partitions;
        ensure!(partitions.iter().all(|state| state.leader != 0), "{partitions:?}");
        Ok(partitions)
    })
    .await
}

/// Waits until each partition of a topic is led by its preferred replica, which must be running.
///
/// After a stall, another replica may have won the first election. That replica soon hands the leadership over, and
/// then refuses raw requests, which are not retried.
///
/// # Errors
/// The wait times out.
pub async fn wait_for_preferred_leaders(client: &Client, topic: &str) -> anyhow::Result<()> {
    eventually(LEADER_LIMIT, &format!("the preferred replicas lead {topic}"), || async {
        for state in client.admin().describe_topic(topic).await?.partitions {
            ensure!(state.replicas.first() == Some(&state.leader), "{state:?}");
        }
        Ok(())
    })
    .await
}

/// The high watermark of a partition.
///
/// # Errors
/// As [`partitions`], or there is no such partition.
pub async fn end(client: &Client, topic: &str, partition: u32) -> anyhow::Result<u64> {
    let found = partitions(client, topic).await?.into_iter().find(|state| state.partition == partition);
    Ok(found.with_context(|| format!("{topic} has no partition {partition}"))?.high_watermark)
}

/// The number of records that a topic has stored.
///
/// # Errors
/// As [`partitions`].
pub async fn stored(client: &Client, topic: &str) -> anyhow::Result<u64> {
    Ok(partitions(client, topic).await?.iter().map(|state| state.high_watermark).sum())
}

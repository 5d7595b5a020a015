//! Asks the leaders which offsets a topic's partitions hold now.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use busbar_proto::{backoff::Backoff, v1};

use super::builder::check_partitions;
use crate::{
    admin::{Admin, transactions::Transactions},
    cluster::Cluster,
    error::ClientError,
};

/// The offsets `from..to` of a partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Span {
    pub(crate) partition: u32,
    pub(crate) from: u64,
    pub(crate) to: u64,
}

/// Where the span of a partition ends.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum SpanEnd {
    HighWatermark,
    LastStableOffset,
}

/// Describes the topic until each of the `chosen` partitions, by default all, has a leader to report its offsets, or the
/// request timeout has passed.
pub(crate) async fn find(
    cluster: &Arc<Cluster>,
    topic: &str,
    chosen: Option<&[u32]>,
    end: SpanEnd,
) -> Result<(Vec<Span>, v1::DescribeTopicResponse), ClientError> {
    let deadline = cluster.env.now() + cluster.request_timeout;
    let mut backoff = Backoff::new(cluster.request_timeout / 100, Duration::from_secs(1));
    loop {
        let mut described = Admin::new(cluster.clone()).describe_topic(topic).await?;
        if let Some(chosen) = chosen {
            check_partitions(chosen, &BTreeMap::new(), described.partitions.len() as u32)?;
            described.partitions.retain(|state| chosen.contains(&state.partition));
        }

        let (described, stable) = if end == SpanEnd::LastStableOffset {
            Transactions::new(cluster.clone()).with_stable_offsets(described).await
        } else {
            (described, BTreeMap::new())
        };

        // Node 0 means no leader. `with_stable_offsets` also sets 0 where a leader has reported no stable offset.
        let Some(leaderless) = described.partitions.iter().find(|state| state.leader == 0) else {
            let span = |state: &v1::PartitionState| Span {
                partition: state.partition,
                from: state.log_start,
                to: stable.get(&state.partition).copied().unwrap_or(state.high_watermark),
            };
            return Ok((described.partitions.iter().map(span).collect(), described));
        };

        if cluster.env.now() >= deadline {
            let what = format!("find the end of partition {} of {topic:?}", leaderless.partition);
            let last = "it has no leader; `busbar cluster status` shows leaders".to_owned();
            return Err(ClientError::Timeout { what, waited: cluster.request_timeout, last });
        }
        crate::time::sleep(backoff.next_jittered(cluster.env.random(), None)).await;
    }
}

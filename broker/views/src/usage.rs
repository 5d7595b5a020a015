//! The size, the records and the last write of topics, added up from one response of each node.

use std::collections::{BTreeMap, BTreeSet};

use busbar_client::{Client, ClientError};
use busbar_proto::{ops, v1};
use bytes::Bytes;
use serde::Serialize;
use utoipa::ToSchema;

use crate::topics::{Partition, Topic};

/// What a topic holds. The sizes include deleted records until their segment is removed.
#[derive(Debug, Default, Serialize, ToSchema)]
#[schema(as = TopicUsage)]
pub struct Usage {
    /// On the leaders' disks.
    pub local_bytes: u64,
    /// On the disks of all nodes that have reported.
    pub replica_bytes: u64,
    /// In the bucket.
    pub remote_bytes: u64,
    /// The retained offsets, which include compacted and aborted records, and the markers of transactions.
    pub records: u64,
    /// When a leader last accepted a record, in milliseconds since the Unix epoch; null if no write is known.
    #[schema(required)]
    pub last_write_ms: Option<i64>,
    /// Whether all replicas have reported, and exactly one leader for each partition.
    pub complete: bool,
    /// The partitions whose leaders have reported. During an election, a partition may count twice.
    pub reported_partitions: usize,
    /// The nodes whose replicas `replica_bytes` lacks.
    pub missing_nodes: Vec<u64>,
}

/// What the nodes store, by topic id and then by node.
#[derive(Debug)]
pub struct UsageReports(BTreeMap<Bytes, BTreeMap<u64, ops::StoredTopic>>);

impl UsageReports {
    /// Asks all nodes at once about one topic, or about all topics. A node that is down does not hold up the result.
    ///
    /// # Errors
    /// No node responds.
    pub async fn gather(client: &Client, topic: Option<&str>) -> Result<Self, ClientError> {
        let mut request = ops::GetTrafficRequest::default();
        request.stored = true;
        request.topic = topic.unwrap_or_default().to_owned();
        let responses = client.monitoring().traffic(request).await?.nodes;

        let mut reports = Self(BTreeMap::new());
        for response in responses {
            for topic in response.stored.unwrap_or_default().topics {
                let by_node = reports.0.entry(topic.topic_id.clone()).or_default();
                by_node.insert(response.node, topic);
            }
        }
        Ok(reports)
    }

    /// A listed topic with its usage.
    pub fn attach_to(&self, topic: v1::Topic) -> Topic {
        let nodes = topic.partitions.iter().flat_map(|partition| &partition.replicas).copied().collect();
        let usage = self.sum(&topic.id, topic.partitions.len(), nodes);
        Topic { usage: Some(usage), ..topic.into() }
    }

    /// The usage of a described topic.
    pub fn of(&self, topic: &v1::DescribeTopicResponse) -> Usage {
        let nodes = topic.partitions.iter().flat_map(|partition| &partition.replicas).copied().collect();
        self.sum(&topic.id, topic.partitions.len(), nodes)
    }

    /// Sets the size of each partition whose leader has reported one. The reports must be of this topic alone.
    pub fn attach_sizes(&self, topic_id: &Bytes, partitions: &mut [Partition]) {
        let reports = self.0.get(topic_id).into_iter().flat_map(|by_node| by_node.values());
        let sizes: BTreeMap<u32, u64> =
            reports.flat_map(|report| &report.partitions).map(|size| (size.partition, size.bytes)).collect();
        for partition in partitions {
            partition.local_bytes = sizes.get(&partition.partition).copied();
        }
    }

    fn sum(&self, topic_id: &Bytes, partitions: usize, mut expected_nodes: BTreeSet<u64>) -> Usage {
        let mut total = Usage::default();
        for (node, stored) in self.0.get(topic_id).into_iter().flatten() {
            let report = stored.usage.unwrap_or_default();
            expected_nodes.remove(node);
            total.local_bytes += report.led_bytes;
            total.replica_bytes += report.replica_bytes;
            total.remote_bytes += report.remote_bytes;
            total.records += report.records;
            total.last_write_ms = total.last_write_ms.max(report.last_write_ms);
            total.reported_partitions += report.led_partitions as usize;
        }

        total.complete = total.reported_partitions == partitions && expected_nodes.is_empty();
        total.missing_nodes = expected_nodes.into_iter().collect();
        total
    }
}

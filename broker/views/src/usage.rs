//! The size, the records and the last write and read of topics, added up from one response of each node.

use std::collections::{BTreeMap, BTreeSet};

use busbar_client::{Client, ClientError, ClusterTraffic};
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
    /// When a node last sent records to a client, in any protocol; null if no read is known.
    #[schema(required)]
    pub last_read_ms: Option<i64>,
    /// A node forgets its reads when it restarts, so those before this time may be missing. Null if a node has not
    /// reported its reads.
    #[schema(required)]
    pub reads_known_since_ms: Option<i64>,
    /// Whether all replicas have reported, and exactly one leader for each partition.
    pub complete: bool,
    /// The partitions whose leaders have reported. During an election, a partition may count twice.
    pub reported_partitions: usize,
    /// The nodes whose replicas `replica_bytes` lacks.
    pub missing_nodes: Vec<u64>,
}

/// What the nodes store, and what they have served.
#[derive(Debug, Default)]
pub struct UsageReports {
    /// By topic id and then by node.
    stored: BTreeMap<Bytes, BTreeMap<u64, ops::StoredTopic>>,
    /// By topic id.
    last_reads_ms: BTreeMap<Bytes, i64>,
    reads_known_since_ms: Option<i64>,
}

impl UsageReports {
    /// Asks all nodes at once about one topic, or about all topics. A node that is down does not hold up the result.
    ///
    /// # Errors
    /// No node responds.
    pub async fn gather(client: &Client, topic: Option<&str>) -> Result<Self, ClientError> {
        let mut request = ops::GetTrafficRequest::default();
        request.stored = true;
        request.topic = topic.unwrap_or_default().to_owned();
        Ok(Self::new(client.monitoring().traffic(request).await?))
    }

    fn new(traffic: ClusterTraffic) -> Self {
        let mut reports = Self::default();
        let mut known_since_ms = traffic.missing.is_empty().then_some(0);
        for response in traffic.nodes {
            let stored = response.stored.unwrap_or_default();
            for topic in stored.topics {
                let by_node = reports.stored.entry(topic.topic_id.clone()).or_default();
                by_node.insert(response.node, topic);
            }
            for read in stored.last_reads {
                let latest = reports.last_reads_ms.entry(read.topic_id).or_default();
                *latest = read.time_ms.max(*latest);
            }
            // Any node may have had a replica, so the one that started last limits what is known.
            known_since_ms = known_since_ms.zip(stored.reads_known_since_ms).map(|(all, own)| i64::max(all, own));
        }
        Self { reads_known_since_ms: known_since_ms, ..reports }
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
        let reports = self.stored.get(topic_id).into_iter().flat_map(|by_node| by_node.values());
        let sizes: BTreeMap<u32, u64> =
            reports.flat_map(|report| &report.partitions).map(|size| (size.partition, size.bytes)).collect();
        for partition in partitions {
            partition.local_bytes = sizes.get(&partition.partition).copied();
        }
    }

    fn sum(&self, topic_id: &Bytes, partitions: usize, mut expected_nodes: BTreeSet<u64>) -> Usage {
        let mut total = Usage::default();
        for (node, stored) in self.stored.get(topic_id).into_iter().flatten() {
            let report = stored.usage.unwrap_or_default();
            expected_nodes.remove(node);
            total.local_bytes += report.led_bytes;
            total.replica_bytes += report.replica_bytes;
            total.remote_bytes += report.remote_bytes;
            total.records += report.records;
            total.last_write_ms = total.last_write_ms.max(report.last_write_ms);
            total.reported_partitions += report.led_partitions as usize;
        }

        total.last_read_ms = self.last_reads_ms.get(topic_id).copied();
        total.reads_known_since_ms = self.reads_known_since_ms;
        total.complete = total.reported_partitions == partitions && expected_nodes.is_empty();
        total.missing_nodes = expected_nodes.into_iter().collect();
        total
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn response(started_ms: Option<i64>, read_ms: i64) -> ops::GetTrafficResponse {
        let mut read = ops::LastRead::default();
        read.topic_id = Bytes::from(vec![1; 16]);
        read.time_ms = read_ms;
        let mut stored = ops::StoredTopics::default();
        stored.reads_known_since_ms = started_ms;
        stored.last_reads.push(read);
        let mut response = ops::GetTrafficResponse::default();
        response.stored = Some(stored);
        response
    }

    #[test]
    fn reads_are_known_since_the_last_start_and_only_if_all_nodes_report_them() {
        for (second_start, missing, known_since) in
            [(Some(20), vec![], Some(20)), (None, vec![], None), (Some(20), vec![3], None)]
        {
            let mut traffic = ClusterTraffic::default();
            traffic.nodes = vec![response(Some(10), 50), response(second_start, 30)];
            traffic.missing = missing;
            let usage = UsageReports::new(traffic).sum(&Bytes::from(vec![1; 16]), 0, BTreeSet::new());
            assert_eq!((usage.last_read_ms, usage.reads_known_since_ms), (Some(50), known_since));
        }
    }
}

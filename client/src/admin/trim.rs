//! Deletes the oldest records of a topic. Each partition's leader does its part, so a trim is not atomic.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use busbar_proto::{NodeId, Reason, Refusal, limits::TRIM_PARTITIONS_MAX, ops, v1};
use bytes::Bytes;
use futures::future::{BoxFuture, join_all};

use crate::{Admin, StartAt, cluster::Call, error::ClientError};

/// The pause before the leaders of the remaining partitions are looked up again.
const RETRY_DELAY: Duration = Duration::from_millis(250);
/// How long a node that does not respond to the request for an erasure delays the report.
const ERASURE_REQUEST_TIMEOUT: Duration = Duration::from_secs(3);

impl Admin {
    /// Prepares the permanent deletion of the records before a position. [`StartAt::Latest`] empties the topic. A trim
    /// never passes an open transaction, but it deletes records that groups have not finished.
    pub fn trim_topic(&self, topic: impl Into<String>, before: StartAt) -> TopicTrim {
        TopicTrim { admin: self.clone(), topic: topic.into(), before, partition: None, is_dry_run: false, plan: None }
    }
}

/// A deletion of a topic's oldest records; see [`Admin::trim_topic`].
///
/// ```no_run
/// # async fn example(client: busbar_client::Client) -> Result<(), busbar_client::ClientError> {
/// let report = client.admin().trim_topic("orders", busbar_client::StartAt::Latest).run().await?;
/// assert!(report.failures.is_empty());
/// # Ok(()) }
/// ```
#[derive(Clone, Debug)]
#[must_use = "nothing is deleted until `run` is awaited"]
pub struct TopicTrim {
    admin: Admin,
    topic: String,
    before: StartAt,
    partition: Option<u32>,
    is_dry_run: bool,
    plan: Option<TrimReport>,
}

/// The result of [`TopicTrim::run`].
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct TrimReport {
    /// The partitions that were trimmed, or had nothing to delete, by number.
    pub partitions: BTreeMap<u32, ops::TrimmedPartition>,
    /// The error of each other partition.
    pub failures: BTreeMap<u32, ClientError>,
    /// The nodes that could not be asked to free the disk space before their next periodic erasure.
    pub unreached_nodes: Vec<u64>,
    /// How often the nodes start the erasures that trims have requested.
    pub check_interval_ms: u64,
    /// The time within which all deleted records leave the leaders' disks.
    pub erased_within_ms: u64,
    /// Whether the topic keeps its keys' histories, whose [updates](crate::Keys::update) fail in a trimmed partition.
    pub has_histories: bool,
    /// Whether the topic has a key index, where a key becomes absent if its last record is deleted.
    pub has_key_index: bool,
    /// Only in a dry run: how many of the deleted records each group or queue has not finished.
    pub unfinished: BTreeMap<String, u64>,
    /// Whether groups may be missing in `unfinished`, such as those that the caller may not see.
    pub has_other_groups: bool,
    topic_id: Bytes,
}

impl TopicTrim {
    /// Trims only this partition. Default: all partitions.
    pub fn partition(mut self, partition: u32) -> Self {
        self.partition = Some(partition);
        self
    }

    /// Whether to only report what would be deleted. Default false.
    pub fn dry_run(mut self, is_dry_run: bool) -> Self {
        self.is_dry_run = is_dry_run;
        self
    }

    /// Deletes exactly what the report of a dry run shows, and no record that was published since.
    pub fn planned(mut self, plan: TrimReport) -> Self {
        self.plan = Some(plan);
        self
    }

    /// Trims the partitions, and waits up to the request timeout for missing leaders. Check the report's `failures`.
    ///
    /// # Errors
    /// No partition could be trimmed, as when the topic is only compacted. The position is an offset, and
    /// none of several partitions is chosen. A replay journal or a topic with a key index needs
    /// [`Admin::allow_data_loss`].
    pub async fn run(self) -> Result<TrimReport, ClientError> {
        self.run_rounds().await
    }

    fn run_rounds(&self) -> BoxFuture<'_, Result<TrimReport, ClientError>> {
        Box::pin(async move {
            let cluster = &self.admin.cluster;
            let mut topic = self.admin.describe_topic(&self.topic).await?;
            let mut pending = self.select(&topic)?;
            let cleanup = topic.config.as_ref().map(v1::TopicConfig::cleanup);
            let has_histories = topic.key_index && !matches!(cleanup, Some(v1::Cleanup::Compact | v1::Cleanup::Both));
            let mut report = TrimReport {
                has_histories,
                has_key_index: topic.key_index,
                topic_id: topic.id.clone(),
                ..TrimReport::default()
            };
            let deadline = cluster.env.now() + cluster.request_timeout;

            loop {
                self.ask_leaders(&topic, &pending, &mut report).await;
                pending = report.retryable();
                if pending.is_empty() || cluster.env.now() >= deadline {
                    break;
                }

                crate::time::sleep(RETRY_DELAY).await;
                match self.admin.describe_topic(&self.topic).await {
                    // A new topic of the same name must keep its records.
                    Ok(described) if described.id == topic.id => topic = described,
                    _ => break,
                }
            }

            // A planned offset stops before an open transaction, so only the plan knows of that.
            for (number, trimmed) in &mut report.partitions {
                trimmed.held_back |= self.planned_for(*number).is_some_and(|planned| planned.held_back);
            }
            if !self.is_dry_run {
                report.unreached_nodes = self.request_erasure(&topic, &report).await;
            }
            report.into_result()
        })
    }

    /// Asks the replicas of the trimmed partitions to free the disk space, because retention frees only closed segments.
    /// Returns the nodes that have not accepted the request.
    async fn request_erasure(&self, topic: &v1::DescribeTopicResponse, report: &TrimReport) -> Vec<u64> {
        let mut nodes: BTreeSet<u64> = BTreeSet::new();
        for state in &topic.partitions {
            if report.partitions.contains_key(&state.partition) {
                nodes.extend(&state.replicas);
            }
        }

        let mut request = self.request(topic, &[]);
        request.erase = true;
        let mut calls = Vec::new();
        for &node in &nodes {
            calls.push(crate::time::timeout(ERASURE_REQUEST_TIMEOUT, self.ask_node(NodeId::new(node), &request)));
        }
        let results = join_all(calls).await;

        let failed = nodes.into_iter().zip(results).filter(|(_, result)| !matches!(result, Ok(Ok(_))));
        failed.map(|(node, _)| node).collect()
    }

    /// The partitions to trim.
    fn select(&self, topic: &v1::DescribeTopicResponse) -> Result<BTreeSet<u32>, Refusal> {
        if let Some(plan) = &self.plan {
            if plan.topic_id != topic.id {
                return Err(Refusal::new(Reason::FailedPrecondition, "the trim was planned for another topic"));
            }
            return Ok(plan.partitions.keys().copied().collect());
        }

        let all: BTreeSet<u32> = topic.partitions.iter().map(|state| state.partition).collect();
        match self.partition {
            Some(partition) if all.contains(&partition) => Ok(BTreeSet::from([partition])),
            Some(partition) => {
                let message = format!("the topic has no partition {partition}: it has {}", all.len());
                Err(Refusal::new(Reason::UnknownPartition, message))
            }
            None if all.len() > 1 && matches!(self.before, StartAt::Offset(_)) => {
                let message = format!("each of the {} partitions has its own offsets: choose a partition", all.len());
                Err(Refusal::new(Reason::InvalidArgument, message))
            }
            None => Ok(all),
        }
    }

    /// Tries each pending partition once, and puts its result or its error into `report`.
    async fn ask_leaders(&self, topic: &v1::DescribeTopicResponse, pending: &BTreeSet<u32>, report: &mut TrimReport) {
        // This error remains for the partitions that no leader is asked about.
        for &partition in pending {
            report.failures.insert(partition, no_leader());
        }

        let by_leader = self.admin.transactions().partitions_by_leader(topic).await;
        for (leader, mut partitions) in by_leader {
            partitions.retain(|partition| pending.contains(partition));
            // A request has one position, and a plan has one for each partition.
            for chunk in partitions.chunks(if self.plan.is_some() { 1 } else { TRIM_PARTITIONS_MAX }) {
                let request = self.request(topic, chunk);
                match self.ask_node(NodeId::new(leader), &request).await {
                    Ok(response) => report.add(response),
                    Err(error) => report.failures.extend(chunk.iter().map(|&partition| (partition, error.clone()))),
                }
            }
        }
    }

    fn planned_for(&self, partition: u32) -> Option<&ops::TrimmedPartition> {
        self.plan.as_ref()?.partitions.get(&partition)
    }

    fn request(&self, topic: &v1::DescribeTopicResponse, partitions: &[u32]) -> ops::TrimTopicRequest {
        let mut request = ops::TrimTopicRequest::default();
        request.topic_id = topic.id.clone();
        request.partitions = partitions.to_vec();
        request.dry_run = self.is_dry_run;
        request.allow_data_loss = Some(self.admin.allows_data_loss);
        let planned = partitions.first().and_then(|number| self.planned_for(*number));
        match planned.map_or(self.before, |planned| StartAt::Offset(planned.log_start)) {
            StartAt::Earliest => request.before_offset = Some(0),
            StartAt::Latest => request.before_end = true,
            StartAt::Offset(offset) => request.before_offset = Some(offset),
            StartAt::Time(time_ms) => request.before_time_ms = Some(time_ms),
        }
        request
    }

    async fn ask_node(
        &self,
        node: NodeId,
        request: &ops::TrimTopicRequest,
    ) -> Result<ops::TrimTopicResponse, ClientError> {
        let cluster = &self.admin.cluster;
        let address = cluster.address_of(node).ok_or_else(no_leader)?;
        let call = Call::change("trim a topic");
        cluster.send_to(call, node, &address, request).await
    }
}

impl TrimReport {
    fn add(&mut self, response: ops::TrimTopicResponse) {
        self.check_interval_ms = self.check_interval_ms.max(response.check_interval_ms);
        self.erased_within_ms = self.erased_within_ms.max(response.erased_within_ms);
        self.has_other_groups |= response.has_other_groups;
        for found in response.unfinished {
            *self.unfinished.entry(found.group).or_default() += found.records;
        }
        for trimmed in response.partitions {
            self.failures.remove(&trimmed.partition);
            self.partitions.insert(trimmed.partition, trimmed);
        }
        for failure in response.failures {
            let reason = Reason::from_text(&failure.reason).unwrap_or(Reason::Internal);
            self.failures.insert(failure.partition, Refusal::new(reason, failure.message).into());
        }
    }

    /// The failed partitions to try again. A trim with an unknown outcome is not repeated, because the second attempt
    /// would not count the records that the first has deleted.
    fn retryable(&self) -> BTreeSet<u32> {
        let failures = self.failures.iter().filter(|(_, error)| error.is_retryable() && error.has_no_side_effects());
        failures.map(|(partition, _)| *partition).collect()
    }

    /// Fails if no partition has succeeded. An error with an unknown outcome is preferred, so that the caller does not
    /// conclude that nothing was deleted.
    fn into_result(self) -> Result<Self, ClientError> {
        let unknown_outcome = self.failures.values().find(|error| !error.has_no_side_effects());
        let worst = unknown_outcome.or(self.failures.values().next()).cloned();
        match worst {
            Some(error) if self.partitions.is_empty() => Err(error),
            _ => Ok(self),
        }
    }
}

fn no_leader() -> ClientError {
    Refusal::new(Reason::NoLeader, "the partition has no leader: see `busbar cluster status`").into()
}

//! Administration of a cluster. [`Admin`] manages topics, nodes and groups, and creates the handles for placement,
//! policies, users and other areas. Any node accepts a request and forwards changes itself. A change whose connection
//! broke is never retried here, because it may have been applied; the error says so. Only an erasure is, by its id.

mod acls;
mod canaries;
pub(crate) mod coordinator;
mod diagnostics;
mod erasure;
mod group_offsets;
pub(crate) mod kafka_groups;
mod lineage;
pub(crate) mod monitoring;
mod ownership;
mod pause;
pub(crate) mod placement;
mod policies;
mod remote_status;
mod rename;
mod restores;
mod settings_file;
mod topic_configs;
pub(crate) mod topic_options;
mod traffic;
pub(crate) mod transactions;
mod trim;
pub(crate) mod users;

use std::{collections::BTreeMap, sync::Arc};

use busbar_proto::{NodeId, TopicId, ops, topic_configs::group_list, v1};
use bytes::Bytes;
use futures::future::BoxFuture;

pub use self::{
    acls::{Acls, Permission},
    diagnostics::{ClusterClients, Diagnostics},
    erasure::Erase,
    lineage::TopicLineage,
    monitoring::Monitoring,
    placement::Placement,
    policies::{NodePolicyStatus, Policies, RunningPolicies},
    restores::Restores,
    topic_configs::TopicConfigs,
    topic_options::{Cleanup, Durability, Retention, TopicChanges, TopicOptions},
    traffic::ClusterTraffic,
    transactions::Transactions,
    trim::{TopicTrim, TrimReport},
    users::{IssuedToken, Users},
};
use crate::{cluster::Cluster, data_loss::LossWarning, error::ClientError, group::GroupProgress, why::RecordQuery};

/// Administers the cluster. Cheap to clone.
///
/// A change times out after 30 s. The client never repeats a change that it has sent, so `ClientError::Interrupted`
/// means that the change may have been applied. The client first looks for a healthy connection, so a frozen node
/// delays a change by up to 10 s.
///
/// ```no_run
/// # async fn example(client: busbar_client::Client) -> Result<(), busbar_client::ClientError> {
/// use busbar_client::TopicOptions;
///
/// let admin = client.admin();
/// admin.create_topic("orders", TopicOptions { partitions: 8, ..TopicOptions::default() }).await?;
/// for topic in admin.list_topics().await? {
///     println!("{}: {} partitions", topic.name, topic.partitions.len());
/// }
/// # Ok(()) }
/// ```
#[derive(Clone, Debug)]
pub struct Admin {
    pub(crate) cluster: Arc<Cluster>,
    allows_data_loss: bool,
}

impl Admin {
    pub(crate) fn new(cluster: Arc<Cluster>) -> Self {
        Self { cluster, allows_data_loss: false }
    }

    /// A handle whose calls have the consent to lose data if `is_allowed`. This handle stays as it is.
    ///
    /// Without that consent, the brokers refuse a change whose side effect loses unfinished records or their order,
    /// dead letters, replicas or a table's correctness. The error has the code
    /// [`WouldLoseData`](crate::ErrorCode::WouldLoseData), and names the loss.
    ///
    /// ```no_run
    /// # async fn example(client: busbar_client::Client) -> Result<(), busbar_client::ClientError> {
    /// use busbar_client::TopicChanges;
    ///
    /// let one_hour = TopicChanges { retention_ms: Some(3_600_000), ..TopicChanges::default() };
    /// client.admin().allow_data_loss(true).alter_topic("orders", one_hour).await?;
    /// # Ok(()) }
    /// ```
    #[must_use = "only the returned handle has the consent"]
    pub fn allow_data_loss(&self, is_allowed: bool) -> Self {
        Self { cluster: self.cluster.clone(), allows_data_loss: is_allowed }
    }

    /// Creates a topic, with the cluster's defaults for what `options` does not state. Returns once its replicas are
    /// placed, possibly before every partition has a leader.
    ///
    /// # Errors
    /// The name is taken or invalid, there are more replicas than nodes, a number is out of range, or a config is
    /// unknown.
    pub async fn create_topic(&self, name: impl Into<String>, options: TopicOptions) -> Result<v1::Topic, ClientError> {
        group_list(&options.retention_groups)?;
        let request = options.to_request(name.into());
        let created = self.cluster.change("create the topic", &request).await?;
        created
            .topic
            .ok_or_else(|| ClientError::Protocol("the topic was created, but the response lacks it".to_owned()))
    }

    /// Deletes a topic, with its dead letters, replays and replies. They go into the trash, from which
    /// [`Restores::undelete`] brings them back for a time.
    ///
    /// # Errors
    /// The topic does not exist.
    pub async fn delete_topic(&self, name: impl Into<String>) -> Result<(), ClientError> {
        self.delete_topic_with(v1::DeleteTopicRequest { name: name.into(), purge: false }).await.map(drop)
    }

    /// Deletes a topic and frees its space at once, like [`Self::delete_topic`] and then [`Restores::purge_deleted`].
    ///
    /// # Errors
    /// The topic does not exist.
    pub async fn purge_topic(&self, name: impl Into<String>) -> Result<(), ClientError> {
        self.delete_topic_with(v1::DeleteTopicRequest { name: name.into(), purge: true }).await.map(drop)
    }

    /// Deletes or purges a topic, and says what has become of it and of the topics that it owned.
    ///
    /// # Errors
    /// The topic does not exist.
    pub async fn delete_topic_with(
        &self,
        request: v1::DeleteTopicRequest,
    ) -> Result<v1::DeleteTopicResponse, ClientError> {
        self.cluster.change("delete the topic", &request).await
    }

    /// Changes the settings of a live topic: all or none. A shorter retention, or another cleanup, permanently removes
    /// records.
    ///
    /// # Errors
    /// The topic does not exist, a config is unknown, or a value is refused. The change needs
    /// [`Self::allow_data_loss`].
    pub async fn alter_topic(&self, name: impl Into<String>, changes: TopicChanges) -> Result<(), ClientError> {
        let name = name.into();
        let allow_data_loss = Some(self.allows_data_loss);

        group_list(changes.retention_groups.as_deref().unwrap_or_default())?;

        // Only this request refuses a retention for a topic that is only compacted. As a config, it would be ignored.
        if !changes.needs_configs() && changes != TopicChanges::default() {
            let TopicChanges { retention_bytes, retention_ms, max_batch_bytes, .. } = changes;
            let request =
                v1::AlterTopicRequest { name, retention_bytes, retention_ms, max_batch_bytes, allow_data_loss };
            return self.cluster.change("change the topic", &request).await.map(drop);
        }

        let mut request = ops::AlterTopicConfigsRequest::default();
        request.name = name;
        request.allow_data_loss = allow_data_loss;
        request.changes = changes.to_configs();
        self.cluster.change("change the topic", &request).await.map(drop)
    }

    /// Adds partitions to a live topic until it has `partitions`. Growth can't be undone, and changes the partition of
    /// many keys: see [`Producer`](crate::Producer). Repeating the call is harmless.
    ///
    /// # Errors
    /// The topic does not exist or has more partitions; a limit is reached. The growth needs
    /// [`Self::allow_data_loss`] if a group has not finished records with keys, or the topic is compacted and has records.
    pub async fn grow_topic(&self, name: impl Into<String>, partitions: u32) -> Result<(), ClientError> {
        topic_options::grow_topic(self, &name.into(), partitions, 0).await
    }

    /// All topics, sorted by name.
    ///
    /// # Errors
    /// No broker responds.
    pub async fn list_topics(&self) -> Result<Vec<v1::Topic>, ClientError> {
        let listed = self.cluster.ask("list topics", &v1::ListTopicsRequest {}).await?;
        let mut topics = listed.topics;
        topics.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(topics)
    }

    /// A topic's configuration and the state of its partitions, from their leaders.
    ///
    /// # Errors
    /// The topic does not exist.
    pub async fn describe_topic(&self, name: impl Into<String>) -> Result<v1::DescribeTopicResponse, ClientError> {
        let request = v1::DescribeTopicRequest { name: name.into() };
        self.cluster.ask("describe the topic", &request).await
    }

    /// Nodes, leaders and lag of the whole cluster.
    ///
    /// # Errors
    /// No broker responds.
    pub async fn describe_cluster(&self) -> Result<v1::DescribeClusterResponse, ClientError> {
        self.cluster.ask("describe the cluster", &v1::DescribeClusterRequest {}).await
    }

    /// Moves a partition to other nodes, with the partitions that [share its Raft group](Placement::partition_sets).
    /// Returns when the move is recorded, not when it is complete. A move in progress is redirected to these nodes.
    ///
    /// # Errors
    /// The topic, the partition or a node does not exist. Fewer nodes need
    /// [`Self::allow_data_loss`].
    pub async fn move_partition(
        &self,
        topic: impl Into<String>,
        partition: u32,
        to: Vec<u64>,
    ) -> Result<(), ClientError> {
        let request = v1::MovePartitionRequest {
            topic: topic.into(),
            partition,
            to,
            allow_data_loss: Some(self.allows_data_loss),
        };
        self.cluster.change("move the partition", &request).await.map(drop)
    }

    /// Moves every replica off a node. Returns the number of moves recorded.
    ///
    /// # Errors
    /// The node does not exist, or too few nodes would be left.
    pub async fn drain_node(&self, node: u64) -> Result<u32, ClientError> {
        let request = v1::DrainNodeRequest { node };
        self.cluster.change("drain the node", &request).await.map(|done| done.moves)
    }

    /// The calls that list a topic's Raft groups, rebalance the cluster, cancel moves and end drains.
    pub fn placement(&self) -> Placement {
        Placement::new(self.cluster.clone())
    }

    /// The calls that read a topic's settings by name, and the state of its remote storage.
    pub fn topic_configs(&self) -> crate::TopicConfigs {
        crate::TopicConfigs::new(self.cluster.clone())
    }

    /// The calls that apply, list and delete policies.
    pub fn policies(&self) -> crate::Policies {
        crate::Policies::new(self.cluster.clone())
    }

    /// The calls that inspect and abort transactions, and read last stable offsets.
    pub fn transactions(&self) -> crate::Transactions {
        crate::Transactions::new(self.cluster.clone())
    }

    /// The calls that restore from another cluster's bucket.
    pub fn restores(&self) -> crate::Restores {
        crate::Restores::new(self.cluster.clone())
    }

    /// The calls that create, list and delete users.
    pub fn users(&self) -> crate::Users {
        crate::Users::new(self.cluster.clone())
    }

    /// The calls that change and inspect access control rules.
    pub fn acls(&self) -> Acls {
        Acls::new(self.cluster.clone())
    }

    /// Removes a node that holds no replica. Its id is never reused.
    ///
    /// # Errors
    /// The node does not exist or still holds replicas.
    pub async fn remove_node(&self, node: u64) -> Result<(), ClientError> {
        let request = v1::RemoveNodeRequest { node };
        self.cluster.change("remove the node", &request).await.map(drop)
    }

    /// All consumer groups, and the shards that did not respond, whose groups are missing from the list.
    ///
    /// # Errors
    /// No broker responds.
    pub async fn list_groups(&self) -> Result<v1::ListGroupsResponse, ClientError> {
        self.cluster.ask("list consumer groups", &v1::ListGroupsRequest::default()).await
    }

    /// A consumer group's members, partition assignments and offsets.
    ///
    /// # Errors
    /// The group does not exist.
    pub async fn describe_group(&self, group: impl Into<String>) -> Result<v1::DescribeGroupResponse, ClientError> {
        let request = v1::DescribeGroupRequest { group: group.into(), direct: false };
        self.cluster.ask("describe the consumer group", &request).await
    }

    /// The versions of a consumer group's members, the state of the canary that a policy sets for it, and its pause.
    ///
    /// # Errors
    /// `UNKNOWN_GROUP`; the group's shard has no leader.
    pub async fn describe_canary(&self, group: impl Into<String>) -> Result<ops::DescribeCanaryResponse, ClientError> {
        canaries::describe(&self.cluster, group.into()).await
    }

    /// Gives a canary that was rolled back its share again. Returns false if the group had no rollback.
    ///
    /// # Errors
    /// As [`Self::describe_canary`]; the caller is no administrator.
    pub async fn lift_canary_rollback(&self, group: impl Into<String>) -> Result<bool, ClientError> {
        canaries::lift_rollback(&self.cluster, group.into()).await
    }

    /// The protocol, state and members of a group that Kafka clients have used last; `None` for a native group.
    ///
    /// # Errors
    /// `UNKNOWN_GROUP`; the group's coordinator does not respond.
    pub async fn describe_kafka_group(&self, group: impl Into<String>) -> Result<Option<ops::KafkaGroup>, ClientError> {
        Ok(kafka_groups::describe(&self.cluster, Some(group.into())).await?.groups.pop())
    }

    /// Asks what has become of a record in each consumer group; see [`RecordQuery`].
    pub fn why(&self, topic: impl Into<String>, partition: u32, offset: u64) -> RecordQuery {
        RecordQuery::new(self.cluster.clone(), topic.into(), partition, offset)
    }

    /// Sets offsets of a consumer group atomically. Without `force`, the group must have no members. With `force`, the
    /// members lose their claims and restart at these offsets.
    ///
    /// A reset goes back if any offset is below what the group has read. It then keeps the scheduled and waiting records
    /// below each offset.
    ///
    /// A reset that skips unfinished records logs a warning first.
    ///
    /// # Errors
    /// The group or a topic does not exist, the group has members, or its members take their offsets from a
    /// database ([`GroupBuilder::offsets_from`](crate::GroupBuilder::offsets_from)).
    pub async fn reset_group(
        &self,
        group: impl Into<String>,
        entries: Vec<v1::reset_group_request::Entry>,
        force: bool,
    ) -> Result<(), ClientError> {
        self.apply_reset(v1::ResetGroupRequest { group: group.into(), entries, force, ..Default::default() }).await
    }

    pub(crate) async fn apply_reset(&self, request: v1::ResetGroupRequest) -> Result<(), ClientError> {
        self.warn_of_skipped_records(&request).await;
        self.cluster.change("reset the consumer group", &request).await.map(drop)
    }

    fn warn_of_skipped_records<'a>(&'a self, reset: &'a v1::ResetGroupRequest) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            // The reset reports its own error. If the reset succeeds after all, the coordinator logs what was skipped.
            let Ok(group) = self.describe_group(&reset.group).await else { return };

            let offsets: BTreeMap<_, _> =
                reset.entries.iter().map(|entry| ((&entry.topic_id, entry.partition), entry.offset)).collect();
            let targets =
                group.partitions.iter().filter_map(|it| Some((it, *offsets.get(&(&it.topic_id, it.partition))?)));
            let targets = Vec::from_iter(targets);
            let goes_back = if group.can_rewind { reset.goes_back } else { Some(false) };

            let records = GroupProgress::skipped_by_reset(&targets, goes_back);
            if records > 0 {
                LossWarning::Reset { group: &reset.group, records }.log();
            }
        })
    }

    /// Marks one record as finished in a consumer group or a queue, without a dead letter. The committed state of all
    /// other records stays. Their handlers go on, unless the member that holds the partition does not respond: that
    /// member restarts from its last commit.
    ///
    /// # Errors
    /// The group does not read the record. A Kafka group can skip only its next record, and
    /// needs `force` while it has members.
    pub async fn skip_record(&self, request: ops::SkipRecordRequest) -> Result<ops::SkipRecordResponse, ClientError> {
        group_offsets::skip(&self.cluster, request).await
    }

    /// Lists a page of the records that wait for their delivery time in a consumer group or a queue, by that time.
    /// Retries are left out, and so are timers that were replaced or cancelled.
    ///
    /// # Errors
    /// The caller may not read the topics, the group is a Kafka consumer group, or the feature level is below 15.
    pub async fn list_scheduled(
        &self,
        request: ops::ListScheduledRequest,
    ) -> Result<ops::ListScheduledResponse, ClientError> {
        group_offsets::list_scheduled(&self.cluster, request).await
    }

    /// Creates a consumer group unless it exists, so that [`Self::reset_group`] can set offsets before a member joins.
    ///
    /// # Errors
    /// The name is invalid, or there is no room for another group.
    pub async fn create_group(&self, group: impl Into<String>) -> Result<(), ClientError> {
        group_offsets::create(&self.cluster, group.into()).await
    }

    /// Stores a group's [filter](crate::GroupBuilder::filter), which is `None` for all records, and creates the group
    /// if needed. Members with another filter release their partitions and wait. The call gives them 12 s for that, and
    /// returns the group's description. Records that the group has passed come again only after a reset.
    ///
    /// # Errors
    /// The filter does not parse, or the group is a queue or has Kafka members.
    pub async fn set_group_filter(
        &self,
        group: &str,
        filter: Option<&str>,
    ) -> Result<v1::DescribeGroupResponse, ClientError> {
        group_offsets::set_filter(self, group, filter).await
    }

    /// Deletes a group's offsets in one topic, and keeps the others.
    ///
    /// # Errors
    /// The group has no offset in the topic, a member reads the topic, or the group is a queue with workers.
    pub async fn forget_topic(&self, request: ops::ForgetTopicRequest) -> Result<(), ClientError> {
        group_offsets::forget_topic(&self.cluster, request).await
    }

    /// Takes the records from a group's member or a queue's worker, and keeps it out for a time. The records that it
    /// holds use up no delivery.
    ///
    /// # Errors
    /// The group has no such member or is a Kafka consumer group.
    pub async fn evict_member(
        &self,
        request: ops::EvictMemberRequest,
    ) -> Result<ops::EvictMemberResponse, ClientError> {
        group_offsets::evict(&self.cluster, request).await
    }

    /// Lets all evicted members of a group return. Returns false if none was kept out.
    ///
    /// # Errors
    /// No broker responds.
    pub async fn lift_evictions(&self, group: impl Into<String>) -> Result<bool, ClientError> {
        group_offsets::lift_evictions(&self.cluster, group.into()).await
    }

    /// Deletes a consumer group without members, with its offsets and the replays that wait for it.
    ///
    /// # Errors
    /// The group does not exist or has members.
    pub async fn delete_group(&self, group: impl Into<String>) -> Result<(), ClientError> {
        let request = v1::DeleteGroupRequest { group: group.into(), direct: false };
        self.cluster.change("delete the consumer group", &request).await.map(drop)
    }

    /// The offset of the first record at or after a time, in milliseconds since the Unix epoch; at most the last stable
    /// offset.
    ///
    /// # Errors
    /// The topic or partition does not exist, or its leader does not respond.
    pub async fn offset_at(
        &self,
        topic_id: impl AsRef<[u8]>,
        partition: u32,
        time_ms: i64,
    ) -> Result<u64, ClientError> {
        let topic_id = Bytes::copy_from_slice(topic_id.as_ref());
        let request = v1::OffsetsRequest { topic_id, partition, at_time_ms: Some(time_ms) };
        let found = self.cluster.ask("find an offset by time", &request).await?;
        found
            .offset_at_time
            .ok_or_else(|| ClientError::Protocol("the response lacks the offset at that time".to_owned()))
    }

    /// The state of the replicas on one node, as reported by that node.
    ///
    /// # Errors
    /// The node is unknown or does not respond.
    pub async fn describe_replicas(&self, node: u64) -> Result<Vec<v1::ReplicaState>, ClientError> {
        let unknown = || ClientError::Protocol(format!("no node {node} is known; `busbar cluster status` lists them"));
        let address = self.cluster.address_of(NodeId::new(node)).ok_or_else(unknown)?;

        let call = self.cluster.repeatable("describe replicas");
        let request = v1::DescribeReplicasRequest::default();
        Ok(self.cluster.send_to(call, NodeId::new(node), &address, &request).await?.replicas)
    }
}

/// Calls take an id as bytes, so that both a [`TopicId`] and the `id` of a topic's description fit.
fn parse_topic_id(bytes: &[u8]) -> Result<TopicId, ClientError> {
    let invalid = || ClientError::InvalidOption { option: "topic_id", found: format!("{bytes:?}"), rule: "16 bytes" };
    TopicId::from_slice(bytes).ok_or_else(invalid)
}

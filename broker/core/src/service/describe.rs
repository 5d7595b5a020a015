//! Descriptions of replicas, topics and the cluster for administrators.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use busbar_machine::catalog::{Access, PlacedSet};
use busbar_proto::{NodeId, PartitionId, Reason, Refusal, Term, TopicId, TopicName, ops, v1};
use bytes::Bytes;

use super::{
    authorization::{Authorizer, topics::unknown_topic},
    context::RequestContext,
    remote_status, replica_states, views,
};
use crate::{
    cluster::{LocalNode, local_node::unknown_topic_id, quorum},
    telemetry::VERSION,
};

/// How long a topic's description waits for elections and leader transfers to end, and how often it checks.
const ELECTION_WAIT: Duration = Duration::from_secs(1);
const ELECTION_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The space on a node's disk.
pub struct DiskUsage {
    pub replica_bytes: BTreeMap<(TopicName, PartitionId), u64>,
    pub free_bytes: u64,
    /// Whether the node takes no new replicas.
    pub is_draining: bool,
}

/// The catalog's Raft group, as this node sees it.
pub struct CatalogQuorum {
    pub leader: NodeId,
    pub term: Term,
    pub voters: BTreeSet<NodeId>,
    pub learners: BTreeSet<NodeId>,
    /// The index after the last committed entry.
    pub committed_end: u64,
    /// The index after the last entry that each member is known to have. Only the leader knows the ends of all members.
    pub log_ends: BTreeMap<NodeId, u64>,
}

/// Describes replicas. Topic and cluster descriptions call every node.
pub struct DescribeHandler {
    node: Arc<LocalNode>,
    authorizer: Arc<Authorizer>,
}

impl DescribeHandler {
    pub(crate) fn new(node: Arc<LocalNode>, authorizer: Arc<Authorizer>) -> Self {
        Self { node, authorizer }
    }

    /// The replicas on this node, of one topic or of all.
    pub async fn replicas(
        &self,
        context: &RequestContext,
        topic: Option<TopicId>,
    ) -> Result<Vec<v1::ReplicaState>, Refusal> {
        match topic {
            None => self.authorizer.require(context, Access::Monitor).await?,
            Some(id) => match self.authorizer.require_topic(context, id, |name| Access::DescribeTopic(name)).await {
                Err(refusal) if refusal.reason == Reason::UnknownTopic => return Ok(Vec::new()),
                checked => drop(checked?),
            },
        }
        let mut states = replica_states::local_states(&self.node, topic);
        self.node.catalog.read(|catalog| {
            let is_in_trash = |id: TopicId| catalog.topics().trash().contains_key(&id);
            states.retain(|state| !TopicId::from_slice(&state.topic_id).is_some_and(is_in_trash));
        });
        Ok(states)
    }

    /// The size of each wanted partition's replica on this node, and the free space.
    pub async fn disk_usage(
        &self,
        context: &RequestContext,
        access: Access<'_>,
        is_wanted: impl Fn(&TopicName, PartitionId) -> bool,
    ) -> Result<DiskUsage, Refusal> {
        self.authorizer.require(context, access).await?;

        let mut replica_bytes = BTreeMap::new();
        for set in self.node.replicas.sets() {
            let name = self.node.catalog.read(|catalog| Some(catalog.topics().by_id(set.topic())?.name.clone()));
            let Some(name) = name else { continue };
            for replica in set.replicas() {
                if is_wanted(&name, replica.partition()) {
                    replica_bytes.insert((name.clone(), replica.partition()), replica.size_bytes().await);
                }
            }
        }

        let is_draining =
            self.node.catalog.read(|catalog| catalog.nodes().get(self.node.id()).is_some_and(|it| it.draining));
        Ok(DiskUsage { replica_bytes, free_bytes: self.node.engine.free_disk_bytes(), is_draining })
    }

    /// Which partitions of a topic share a Raft group.
    pub async fn partition_sets(
        &self,
        context: &RequestContext,
        name: &str,
    ) -> Result<Vec<ops::PartitionSet>, Refusal> {
        self.authorizer.require(context, Access::DescribeTopic(name)).await?;
        let view = |set: &PlacedSet| {
            let mut listed = ops::PartitionSet::default();
            listed.raft_group = set.group.get();
            listed.partitions = set.members().map(PartitionId::get).collect();
            listed
        };

        let sets =
            self.node.catalog.read(|it| Some(it.placement().sets_of(it.topics().by_name(name)?).map(view).collect()));
        sets.ok_or_else(|| unknown_topic(&self.authorizer, context, name))
    }

    /// A topic's settings for remote storage, and the state of its Raft groups that this node leads.
    pub async fn remote_status(
        &self,
        context: &RequestContext,
        id: TopicId,
    ) -> Result<ops::GetRemoteStatusResponse, Refusal> {
        self.authorizer.admit(context).await?;
        let config = || self.node.catalog.read(|catalog| catalog.topics().by_id(id).map(|topic| topic.config));
        if config().is_none() {
            self.authorizer.catch_up().await?;
        }

        self.authorizer.require_topic(context, id, |name| Access::DescribeTopic(name)).await?;
        Ok(remote_status::of_topic(&self.node, id, &config().ok_or_else(|| unknown_topic_id(id))?))
    }

    /// Describes the catalog's Raft group, without calling other nodes.
    pub async fn catalog_quorum(&self, context: &RequestContext) -> Result<CatalogQuorum, Refusal> {
        self.authorizer.require(context, Access::Monitor).await?;
        let group = self.node.catalog.group();
        let now = self.node.clock.now();
        let leader = quorum::confirmed_leader(group, |id| id == self.node.id() || self.node.leaders.is_alive(id, now));
        let leader = leader.ok_or_else(|| Refusal::new(Reason::NoLeader, "the catalog has no leader"))?;

        let (voters, learners) = group.members();
        let lags = group.lags();
        let progress = group.progress();
        let committed_end = progress.committed.map_or(0, |entry| entry.index.get() + 1);
        let local_end = progress.last.map_or(0, |entry| entry.index.get() + 1);

        let mut log_ends = BTreeMap::new();
        for lag in &lags {
            if let Some(matched) = lag.matched {
                log_ends.insert(lag.node, matched.get() + 1);
            }
        }
        // A follower does not know the leader's end, and reports its own in that place.
        log_ends.insert(leader, local_end);
        log_ends.insert(self.node.id(), local_end);
        Ok(CatalogQuorum { leader, term: group.leadership().term, voters, learners, committed_end, log_ends })
    }

    /// Describes a topic and the state of its partitions. A partition without a leader has the offsets of a follower,
    /// which may lag. With `awaits_leaders`, it waits briefly while such a partition is about to get one.
    pub async fn topic(
        &self,
        context: &RequestContext,
        name: &str,
        awaits_leaders: bool,
    ) -> Result<v1::DescribeTopicResponse, Refusal> {
        self.authorizer.require(context, Access::DescribeTopic(name)).await?;
        let found = self.node.catalog.read(|catalog| {
            let topic = catalog.topics().by_name(name)?;
            Some((topic.id, catalog.config_of(topic), views::group_retention(topic)))
        });
        let (id, config, group_retention) = found.ok_or_else(|| unknown_topic(&self.authorizer, context, name))?;

        let deadline = self.node.clock.now() + ELECTION_WAIT;
        let partitions = loop {
            let gathered = replica_states::gather(&self.node, Some(id)).await;
            let found = replica_states::partition_states(&self.node, &gathered, Some(id));
            let states: Vec<_> = found.into_iter().filter_map(|found| found.state).collect();
            let is_electing = states.iter().any(|state| can_elect(state, &gathered.responded));
            if !awaits_leaders || !is_electing || self.node.clock.now() >= deadline {
                break states;
            }
            tokio::time::sleep(ELECTION_POLL_INTERVAL).await;
        };

        Ok(v1::DescribeTopicResponse {
            name: name.to_owned(),
            id: Bytes::copy_from_slice(id.as_bytes()),
            config: Some(views::topic_config(&config)),
            partitions,
            key_index: config.key_index,
            group_retention,
        })
    }

    /// Describes all nodes and partitions.
    pub async fn cluster(&self, context: &RequestContext) -> Result<v1::DescribeClusterResponse, Refusal> {
        self.authorizer.require(context, Access::Monitor).await?;
        let gathered = replica_states::gather(&self.node, None).await;
        let partitions = replica_states::partition_states(&self.node, &gathered, None);

        let is_up = |node| gathered.responded.contains(&node);
        let catalog_leader = quorum::confirmed_leader(self.node.catalog.group(), is_up).map_or(0, NodeId::get);
        let nodes = self.node.catalog.read(|catalog| views::nodes(&self.node, catalog, context.listener.as_deref()));
        let states = || partitions.iter().filter_map(|partition| partition.state.as_ref());
        let nodes = nodes.into_iter().map(|node| v1::NodeState {
            leaders: count(states().filter(|state| state.leader == node.id)),
            replicas: count(states().filter(|state| state.replicas.contains(&node.id))),
            answered: is_up(NodeId::new(node.id)),
            node: Some(v1::Node { alive: node.alive && is_up(NodeId::new(node.id)), ..node }),
        });

        Ok(v1::DescribeClusterResponse {
            cluster: self.node.config.cluster.name.clone(),
            catalog_leader,
            nodes: nodes.collect(),
            version: VERSION.to_owned(),
            partitions,
        })
    }
}

/// Whether a partition has no leader although the nodes of a quorum have responded.
fn can_elect(state: &v1::PartitionState, responded: &BTreeSet<NodeId>) -> bool {
    let replicas = state.replicas.iter().copied().map(NodeId::new).collect();
    state.leader == 0 && quorum::is_quorum(&replicas, |node| responded.contains(&node))
}

fn count<T>(items: impl Iterator<Item = T>) -> u32 {
    u32::try_from(items.count()).unwrap_or(u32::MAX)
}

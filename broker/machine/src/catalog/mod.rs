//! The cluster's replicated metadata: nodes, topics, replica placement, moves in progress, and id counters. Raft group
//! 0 replicates it.
//!
//! ```text
//!   Command ──▶ Catalog::apply ──▶ Outcome        refused: nothing changed; else version + 1, if anything changed
//! ```
//! Invariants:
//! - node ids, group ids and producer ids are never reused, even after a removal;
//! - each replica is on a registered node, and no partition has two replicas on one node;
//! - a rejected command changes nothing, and commands are idempotent;
//! - topic ids, incarnations and node reachability are arguments that the proposer supplies.
//!
//! The catalog records the desired state. The nodes reconcile their replicas with it, and report a completed move with
//! [`Command::FinishMove`].

mod acls;
mod changes;
mod claims;
mod command;
mod config;
mod drain;
mod feature_level;
mod moves;
mod names;
mod nodes;
mod placement;
mod planner;
mod policies;
mod properties;
mod racks;
mod rebalance;
mod recovery;
mod replica_counts;
mod sets;
mod snapshot;
mod topics;
mod users;
mod verifiers;

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::Arc,
};

use busbar_proto::{GroupId, NodeId, PartitionId, ProducerId, Reason, Refusal, TopicId, TopicName};
use serde::{Deserialize, Serialize};

use nodes::JoiningNode;

pub use acls::{
    Access, AclCommand, Acls, Decision, DerivedTopic, Effect, Permission, PrincipalTag, RULES_MAX,
    RULES_PER_COMMAND_MAX, Right, Rights, Rule, RuleId, is_replay_producer,
};
pub use changes::{Changes, ConfigChange};
pub use claims::NamedProducer;
pub use command::{Command, Outcome};
pub use config::{Cleanup, Durability, MAX_BATCH_BYTES_MIN, TopicConfig};
pub use feature_level::FeatureLevel;
pub use planner::Layout;
pub use policies::{
    Authorship, Footprint, Policies, PolicyAction, PolicyChange, PolicyCommand, PolicyDocument, PolicyOutcome,
    PolicyVersion,
};
pub use properties::{Properties, Reconfiguration};
pub use racks::{RACK_BYTES_MAX, Racks, check_rack};
pub use rebalance::{MOVES_PER_COMMAND_MAX, PlannedMove, Rebalance, RebalanceState};
pub use sets::Sharing;
pub use topics::{Growth, NewTopic};
pub use users::{USERS_MAX, User, UserChange, UserCommand, Users, check_user_name};
pub use verifiers::{Octets, ScramKeys, TokenVerifiers};

/// Partitions of all topics together.
pub const PARTITIONS_MAX: usize = 100_000;
/// Nodes registered at one time.
pub const NODES_MAX: usize = 1_000;
/// The largest node id that a node may request.
pub const NODE_ID_MAX: u64 = 1 << 32;
/// Producer ids that one command may allocate.
pub const PRODUCER_IDS_PER_BLOCK_MAX: u32 = 1_000_000;
/// Bytes of a node's `host:port`.
pub const ADDRESS_BYTES_MAX: usize = 261;

/// A registered broker.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Node {
    /// The node's id. It is never reused after the node is removed.
    pub id: NodeId,
    /// `host:port` for clients.
    pub address: String,
    /// `host:port` for other brokers.
    pub peer_address: String,
    /// Whether the node's replicas are being moved away. A draining node gets no new ones.
    pub draining: bool,
    /// The ticket of its join request; `None` for an initial node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ticket: Option<u64>,
    /// The node's rack, if it has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rack: Option<String>,
    /// Whether the node has reported its rack, or that it has none.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub rack_reported: bool,
}

/// The reserved topic whose partitions are the shards of consumer groups.
pub const GROUPS_TOPIC: &str = "__groups";
/// The prefix of internal topic names.
pub const RESERVED_PREFIX: &str = "__";

/// What a topic's partitions hold.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TopicKind {
    /// Records that clients publish.
    #[default]
    Records,
    /// Consumer group state. The topic is internal and hidden from clients.
    Groups,
}

impl TopicKind {
    fn is_records(&self) -> bool {
        *self == Self::Records
    }
}

/// A topic.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Topic {
    /// The topic's id.
    pub id: TopicId,
    /// The topic's name, unique among existing topics.
    pub name: TopicName,
    /// What the partitions hold.
    pub kind: TopicKind,
    /// The topic's settings.
    pub config: TopicConfig,
    /// The configs that Kafka clients have set.
    pub properties: Properties,
    /// The change history of the settings.
    pub changes: Changes,
    /// The Raft group of each partition, from partition 0; never empty. Partitions of one set repeat their group.
    pub partitions: Vec<GroupId>,
    /// The partition counts that it had before it grew, ascending.
    pub earlier_counts: Vec<u32>,
}

/// A partition set: the partitions of a topic that share one Raft group. They have the same replicas and move together.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Partition {
    /// The Raft group. The id is never reused.
    pub group: GroupId,
    /// Its topic.
    pub topic: TopicId,
    /// The number of its first partition in the topic.
    pub partition: PartitionId,
    /// Its further partitions; `None` = it has only one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub shared: Option<Sharing>,
    /// The nodes that have a replica. The first is the preferred leader.
    pub replicas: Vec<NodeId>,
    /// The target replicas of the move in progress.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub moving_to: Option<Vec<NodeId>>,
    /// Number of its last move, counted from 1; 0 = it never moved.
    pub move_id: u64,
    /// Targets of redirected moves. These nodes may have replicas until the current move is complete.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub abandoned: Vec<NodeId>,
    /// The first move was redirected and no move has completed, so `replicas` is still the initial placement.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub first_move_turned: bool,
    /// The number of replicas that it had before a recovery, until it has as many again or an operator moves it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replicas_wanted: Option<u32>,
}

impl Partition {
    /// The partitions of the set, ascending.
    pub fn members(&self) -> impl ExactSizeIterator<Item = PartitionId> + Clone + use<> {
        let (first, Sharing { partitions, step }) = (self.partition.get(), self.shared.unwrap_or(Sharing::NONE));
        (0..partitions).map(move |rank| PartitionId::new(first + rank * step))
    }

    /// Whether the set has several partitions.
    pub fn is_shared(&self) -> bool {
        self.shared.is_some()
    }

    /// The numbers of its partitions for messages: `7`, `0,3,6` or `0,3,...,297`.
    pub fn members_text(&self) -> String {
        let members: Vec<String> = self.members().map(|member| member.to_string()).collect();
        match &members[..] {
            [first, second, _, _, .., last] => format!("{first},{second},...,{last}"),
            all => all.join(","),
        }
    }

    /// Whether `node` has a replica, is getting one, or may have one left by a redirected move.
    pub fn involves(&self, node: NodeId) -> bool {
        self.replicas.iter().chain(self.moving_to.iter().flatten()).chain(&self.abandoned).any(|known| *known == node)
    }

    /// Whether `replicas` is certainly the initial placement, whose nodes initialize the Raft group. They must do so
    /// even if the first move is already recorded or was redirected, because a move needs a running group.
    pub fn has_initial_replicas(&self) -> bool {
        self.first_move_turned || self.move_id == u64::from(self.moving_to.is_some())
    }

    /// The replicas after the move in progress, or the current replicas if there is none.
    pub fn target(&self) -> &[NodeId] {
        self.moving_to.as_deref().unwrap_or(&self.replicas)
    }

    /// The nodes that get a new replica in the move in progress.
    pub fn joining(&self) -> impl Iterator<Item = NodeId> {
        self.target().iter().copied().filter(|node| !self.replicas.contains(node))
    }
}

/// The state machine of the cluster's metadata.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Catalog {
    cluster: Option<Identity>,
    version: u64,
    feature_level: FeatureLevel,
    next_node_id: NodeId,
    next_group_id: GroupId,
    next_producer_id: ProducerId,
    nodes: BTreeMap<NodeId, Node>,
    removed_nodes: BTreeSet<NodeId>,
    topics: BTreeMap<TopicId, Topic>,
    topic_ids: BTreeMap<TopicName, TopicId>,
    /// Ids of the most recently deleted topics, oldest first.
    deleted_topics: VecDeque<TopicId>,
    partitions: BTreeMap<GroupId, Partition>,
    producers: claims::NamedProducers,
    users: Users,
    producer_owners: acls::ProducerOwners,
    acls: Arc<Acls>,
    rebalance: Option<Rebalance>,
    policies: Policies,
}

/// Distinguishes this cluster from others.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Identity {
    name: String,
    incarnation: String,
}

impl Default for Catalog {
    fn default() -> Self {
        Self::new()
    }
}

impl Catalog {
    /// The empty catalog of a cluster before bootstrap.
    pub fn new() -> Self {
        Self {
            cluster: None,
            version: 0,
            feature_level: FeatureLevel::V1,
            next_node_id: NodeId::new(1),
            next_group_id: GroupId::new(1),
            next_producer_id: ProducerId::new(1),
            nodes: BTreeMap::new(),
            removed_nodes: BTreeSet::new(),
            topics: BTreeMap::new(),
            topic_ids: BTreeMap::new(),
            deleted_topics: VecDeque::new(),
            partitions: BTreeMap::new(),
            producers: claims::NamedProducers::default(),
            users: Users::default(),
            producer_owners: acls::ProducerOwners::default(),
            acls: Arc::default(),
            rebalance: None,
            policies: Policies::default(),
        }
    }

    /// Applies one committed command.
    pub fn apply(&mut self, command: Command) -> Outcome {
        let result = match command {
            Command::InitCluster { cluster, incarnation } => self.init_cluster(cluster, incarnation),
            Command::RegisterNode { node, address, peer_address } => self.register_node(node, address, peer_address),
            Command::JoinNode { node, address, peer_address, ticket, taken, supports } => {
                self.join_node(JoiningNode { wanted: node, address, peer_address, ticket, supports }, &taken)
            }
            Command::RaiseFeatureLevel { level, nodes } => self.raise_level(level, &nodes),
            Command::CreateTopic {
                name,
                id,
                partitions,
                config,
                unreachable,
                node_replicas_max,
                properties,
                assignments,
                raft_groups,
            } => {
                let wanted = NewTopic { partitions, config, properties, assignments, raft_groups };
                self.create_topic(&name, id, wanted, &unreachable, node_replicas_max)
            }
            Command::CreateGroupShards { id, shards, unreachable } => {
                self.create_group_shards(id, shards, &unreachable)
            }
            Command::GrowTopic { name, id, partitions, unreachable, node_replicas_max, assignments, raft_groups } => {
                let growth = Growth { partitions, assignments, raft_groups };
                self.grow_topic(&name, id, growth, &unreachable, node_replicas_max)
            }
            Command::DeleteTopic { name, id } => self.delete_topic(&name, id),
            Command::AlterTopic { name, id, number, change } => self.alter_topic(&name, id, number, change),
            Command::ReconfigureTopic(wanted) => self.reconfigure_topic(wanted),
            Command::MovePartition { topic, partition, to } => self.move_partition(&topic, partition, to),
            Command::FinishMove { group, move_id, replicas } => self.finish_move(group, move_id, &replicas),
            Command::DrainNode { node, unreachable } => self.drain_node(node, &unreachable),
            Command::UndrainNode { node } => self.undrain_node(node),
            Command::CancelMove { group, move_id } => self.cancel_move(group, move_id),
            Command::SetRack { node, rack } => self.set_rack(node, rack),
            Command::Recover { survivor } => self.recover(survivor),
            Command::AddReplicas { unreachable } => Ok(self.add_replicas(&unreachable)),
            Command::StartRebalance { number, planned } => Ok(self.start_rebalance(number, planned)),
            Command::ContinueRebalance { number, moves, waiting } => {
                Ok(self.continue_rebalance(number, moves, waiting))
            }
            Command::FinishRebalance { number } => Ok(self.end_rebalance(number, RebalanceState::Finished)),
            Command::CancelRebalance { number } => Ok(self.end_rebalance(number, RebalanceState::Cancelled)),
            Command::Policies(command) => self.change_policies(command),
            Command::Acl(command) => self.apply_acl(command),
            Command::RemoveNode { node } => self.remove_node(node),
            Command::ChangeUser(command) => self.change_user(command),
            Command::AllocateProducerIds { count } => self.allocate_producer_ids(count),
            Command::ClaimProducer { name, instance, renews, now_ms } => {
                self.claim_producer(name, claims::Claim { instance, renews, now_ms })
            }
        };
        result.unwrap_or_else(Outcome::from)
    }

    /// The cluster's name, once there is one.
    pub fn cluster(&self) -> Option<&str> {
        self.cluster.as_ref().map(|identity| identity.name.as_str())
    }

    /// The random text chosen at bootstrap. It distinguishes clusters with the same name.
    pub fn incarnation(&self) -> Option<&str> {
        self.cluster.as_ref().map(|identity| identity.incarnation.as_str())
    }

    /// The policies.
    pub fn policies(&self) -> &Policies {
        &self.policies
    }

    /// The number of changes so far.
    pub fn version(&self) -> u64 {
        self.version
    }

    /// The next producer id to allocate.
    pub fn next_producer_id(&self) -> ProducerId {
        self.next_producer_id
    }

    /// Every registered node, by id.
    pub fn nodes(&self) -> impl ExactSizeIterator<Item = &Node> {
        self.nodes.values()
    }

    /// The node of that id.
    pub fn node(&self, id: NodeId) -> Option<&Node> {
        self.nodes.get(&id)
    }

    /// Whether a node had this id and was removed.
    pub fn is_removed(&self, id: NodeId) -> bool {
        self.removed_nodes.contains(&id)
    }

    /// Every topic, by name, including internal ones.
    pub fn topics(&self) -> impl Iterator<Item = &Topic> {
        self.topic_ids.values().filter_map(|id| self.topics.get(id))
    }

    /// The topic of that name.
    pub fn topic_by_name(&self, name: &str) -> Option<&Topic> {
        let name = name.parse::<TopicName>().ok()?;
        self.topic_by_id(*self.topic_ids.get(&name)?)
    }

    /// The topic whose partitions are the shards of consumer groups, once there is one.
    pub fn groups_topic(&self) -> Option<&Topic> {
        self.topic_by_name(GROUPS_TOPIC).filter(|topic| topic.kind == TopicKind::Groups)
    }

    /// The topic of that id.
    pub fn topic_by_id(&self, id: TopicId) -> Option<&Topic> {
        self.topics.get(&id)
    }

    /// Every partition set, by Raft group.
    pub fn partitions(&self) -> impl ExactSizeIterator<Item = &Partition> {
        self.partitions.values()
    }

    /// The partition set that a Raft group replicates.
    pub fn partition(&self, group: GroupId) -> Option<&Partition> {
        self.partitions.get(&group)
    }

    /// The set that a partition belongs to.
    pub fn partition_of_topic(&self, topic: TopicId, partition: PartitionId) -> Option<&Partition> {
        let group = self.topics.get(&topic)?.partitions.get(usize::try_from(partition.get()).ok()?)?;
        self.partition(*group)
    }

    /// The partition sets that have a replica on `node`, or are getting one.
    pub fn partitions_of_node(&self, node: NodeId) -> impl Iterator<Item = &Partition> {
        self.partitions.values().filter(move |partition| partition.involves(node))
    }

    fn init_cluster(&mut self, name: String, incarnation: String) -> Result<Outcome, Refusal> {
        if name.is_empty() || incarnation.is_empty() {
            return Err(refusal(Reason::InvalidArgument, "a cluster needs a name and an incarnation, one is empty"));
        }
        let known = self.cluster.get_or_insert_with(|| {
            self.version += 1;
            Identity { name: name.clone(), incarnation }
        });
        if known.name != name {
            let message = format!("this is cluster '{}', not '{name}': check the node's configuration", known.name);
            return Err(refusal(Reason::WrongCluster, message));
        }
        Ok(Outcome::ClusterReady { incarnation: known.incarnation.clone() })
    }

    fn allocate_producer_ids(&mut self, count: u32) -> Result<Outcome, Refusal> {
        if !(1..=PRODUCER_IDS_PER_BLOCK_MAX).contains(&count) {
            let message =
                format!("can't allocate {count} producer ids at once: ask for 1 to {PRODUCER_IDS_PER_BLOCK_MAX}");
            return Err(refusal(Reason::InvalidArgument, message));
        }
        let start = claims::allocate_ids(&mut self.next_producer_id, count)?;
        self.version += 1;
        Ok(Outcome::ProducerIds { start, count })
    }
}

fn refusal(reason: Reason, message: impl Into<String>) -> Refusal {
    Refusal::new(reason, message)
}

/// A number of partitions or replicas, as commands and outcomes state it.
fn count(items: usize) -> u32 {
    items.try_into().unwrap_or(u32::MAX)
}

/// `1, 2 and 3`, for messages.
fn list(nodes: impl IntoIterator<Item = NodeId>) -> String {
    let all: Vec<String> = nodes.into_iter().map(|node| node.to_string()).collect();
    match all.split_last() {
        Some((last, [])) => last.clone(),
        Some((last, rest)) => format!("{} and {last}", rest.join(", ")),
        None => "none".to_owned(),
    }
}

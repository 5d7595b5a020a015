//! The cluster's replicated metadata. Raft group 0 replicates it.
//!
//! ```text
//!   Command ──▶ Catalog::apply ──▶ Outcome        refused: nothing changed; else version + 1, if anything changed
//! ```
//! A [`Catalog`] consists of parts. Each owns its state, and reads other parts only as arguments.
//!
//! | part | owns |
//! |---|---|
//! | [`Nodes`] | addresses, racks, and which nodes are draining or removed |
//! | [`Topics`] | names, settings, the Raft group of each partition, and the trash |
//! | [`Placement`] | the replicas of each [`PlacedSet`], moves, and the latest rebalance |
//! | [`Producers`] | producer ids and names |
//! | [`EntityConfigs`] | Kafka's client quotas, and its configs of groups and brokers |
//! | [`Restores`], [`DeletedTopics`] | the topics that come from a bucket, and those that are yet to leave it |
//! | [`Ownership`], [`Ancestor`]s | the topics that a topic owns, and those that it was restored from |
//! | [`BucketState`] | which history may write to the bucket |
//! | [`Erasures`] | the records that must go, and who has reported that they are gone |
//! | [`Users`], [`Acls`], [`Policies`] | what their names say |
//!
//! The methods of [`Catalog`] are in several files. This file has the accessors and dispatches commands, `rules` has
//! what involves several parts, `restores` has restores and relations, `erasures` has erasures, and `snapshot` has the
//! encoding. `load`, `drain`, `replica_counts` and `planner` read a catalog and choose replicas.
//!
//! Invariants:
//! - a rejected command changes nothing, and commands are idempotent;
//! - topic ids, incarnations and node reachability are arguments that the proposer supplies.
//!
//! The catalog records the desired state. The nodes reconcile their replicas with it, and report a completed move with
//! [`Command::FinishMove`].

mod acls;
mod bucket;
mod command;
mod deleted_topics;
mod drain;
mod entity_configs;
mod erasures;
mod feature_level;
mod load;
mod nodes;
mod outcome;
mod placement;
mod planner;
mod policies;
mod producers;
mod racks;
mod relations;
mod replica_counts;
mod restores;
mod room;
mod rules;
mod snapshot;
mod topic_reserve;
mod topics;
mod users;
mod verifiers;

use std::sync::Arc;

use busbar_proto::{NodeId, PartitionId, Reason, Refusal, TopicId};
use serde::{Deserialize, Serialize};

use self::{
    Applied::{Changed, Unchanged},
    load::Load,
    nodes::JoiningNode,
    placement::Targets,
    producers::{Claim, Owners},
    relations::Lineages,
    snapshot::ensure,
    topic_reserve::{Demand, Room},
};

pub use acls::{
    Access, AclCommand, Acls, Alias, AnyRule, Decision, Derivations, DerivedTopic, Effect, KafkaAcl, KafkaRule,
    Operation, PatternType, Permission, PrincipalTag, RULES_MAX, RULES_PER_COMMAND_MAX, Requester, ResourceType, Right,
    Rights, Rule, RuleId, Subject, is_replay_producer,
};
pub use bucket::{BucketCommand, BucketState};
pub use command::Command;
pub use deleted_topics::{DeletedTopics, RestorableTopic};
pub use entity_configs::{DEAD_LETTER_APPROVAL, Entity, EntityChange, EntityConfigs, EntityValues, QueueTexts};
pub use erasures::{
    BucketReport, Erasure, ErasureCommand, ErasureId, ErasurePiece, ErasureStage, ErasureWait, Erasures, NodeReport,
    REMAINDER_DETAIL_BYTES_MAX, REMAINDERS_MAX, Remainder, RemainderKind, Scan, Target,
};
pub use feature_level::FeatureLevel;
pub use nodes::{ADDRESS_BYTES_MAX, NODE_ID_MAX, NODES_MAX, Node, Nodes, REPLICAS_DEFAULT};
pub use outcome::Outcome;
pub use placement::{
    HEALING_MOVES_PER_COMMAND_MAX, Healed, HealingCommand, HealingMove, MOVES_PER_COMMAND_MAX, MoveCause, PlacedSet,
    Placement, PlannedMove, Reassignment, Rebalance, RebalanceState, Sharing,
};
pub use planner::{DiskUsage, GroupUsage, HealingPlanner, Health, Layout, UnrelievedDisk, Usage};
pub use policies::{
    Authorship, Footprint, Policies, PolicyAction, PolicyChange, PolicyCommand, PolicyDocument, PolicyOutcome,
    PolicyVersion,
};
pub use producers::{NamedProducer, PRODUCER_IDS_PER_BLOCK_MAX, Producers};
pub use racks::{RACK_BYTES_MAX, Racks, check_rack};
pub use relations::{ANCESTORS_MAX, Ancestor, RelationCommand};
pub use replica_counts::ReplicaChange;
pub use restores::{
    ObjectCheck, OffsetPin, Origin, Pin, Progress, RESTORE_CAUSE_BYTES_MAX, RestoreCommand, RestoredTopic, Restores,
    TopicDescription,
};
pub use room::SweepCommand;
pub use topics::{
    ALL_REPLICAS, Backup, Changes, Cleanup, CompanionUpload, Companions, ConfigChange, Deletion, Durability,
    GROUPS_TOPIC, Growth, Link, Linking, MATCH_PATTERNS, MAX_BATCH_BYTES_MIN, NameChange, NewTopic,
    OWNERS_PER_COMMAND_MAX, Ownership, PARTITIONS_MAX, Properties, RESERVED_NAMES, Reconfiguration, RemoteConfig,
    Rename, RenamedTopics, Role, SealKey, Stated, Tie, TimeConfig, Topic, TopicConfig, TopicKind, Topics, TrashCommand,
    Trashed, UPLOAD_WITHIN_MS_MIN, is_replica_list, shorten_replica_lists,
};
pub use users::{EARLIER_TOKENS_MAX, USERS_MAX, User, UserChange, UserCommand, Users, check_user_name};
pub use verifiers::{OctetString, Octets, Password, ScramHash, ScramKeys, TokenVerifiers};

/// The state machine of the cluster's metadata.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Catalog {
    cluster: Option<Identity>,
    version: u64,
    feature_level: FeatureLevel,
    nodes: Nodes,
    topics: Topics,
    placement: Placement,
    producers: Producers,
    users: Users,
    acls: Arc<Acls>,
    policies: Policies,
    entity_configs: Arc<EntityConfigs>,
    restores: Restores,
    lineages: Lineages,
    deleted_topics: DeletedTopics,
    bucket: BucketState,
    erasures: Erasures,
}

/// Distinguishes this cluster from others.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Identity {
    name: String,
    incarnation: String,
}

/// The outcome of an accepted command, and whether the command has changed the catalog.
enum Applied {
    Changed(Outcome),
    Unchanged(Outcome),
}

impl Applied {
    fn changed_if(is_changed: bool, outcome: Outcome) -> Self {
        if is_changed { Self::Changed(outcome) } else { Self::Unchanged(outcome) }
    }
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
            nodes: Nodes::new(),
            topics: Topics::default(),
            placement: Placement::new(),
            producers: Producers::new(),
            users: Users::default(),
            acls: Arc::default(),
            policies: Policies::default(),
            entity_configs: Arc::default(),
            restores: Restores::default(),
            lineages: Lineages::new(),
            deleted_topics: DeletedTopics::default(),
            bucket: BucketState::default(),
            erasures: Erasures::default(),
        }
    }

    /// Applies one committed command.
    ///
    /// Every branch on the feature level stays for good, also below [`FeatureLevel::FLOOR`]. A new replica may replay
    /// the log from level 1, and must get from each command what the other replicas got at that time. Without the old
    /// rules, replicas would diverge in silence.
    pub fn apply(&mut self, command: Command) -> Outcome {
        match self.dispatch(command) {
            Ok(Changed(outcome)) => {
                self.version += 1;
                self.topics.forget_inferred_ownership();
                outcome
            }
            Ok(Unchanged(outcome)) => outcome,
            Err(refusal) => refusal.into(),
        }
    }

    /// The cluster's name, once there is one.
    pub fn cluster(&self) -> Option<&str> {
        self.cluster.as_ref().map(|identity| identity.name.as_str())
    }

    /// The random text chosen at bootstrap. It distinguishes clusters with the same name.
    pub fn incarnation(&self) -> Option<&str> {
        self.cluster.as_ref().map(|identity| identity.incarnation.as_str())
    }

    /// The number of changes so far.
    pub fn version(&self) -> u64 {
        self.version
    }

    /// The level that every node of the cluster supports.
    pub fn feature_level(&self) -> FeatureLevel {
        self.feature_level
    }

    /// The nodes.
    pub fn nodes(&self) -> &Nodes {
        &self.nodes
    }

    /// The topics.
    pub fn topics(&self) -> &Topics {
        &self.topics
    }

    /// The replicas of the topics' partitions.
    pub fn placement(&self) -> &Placement {
        &self.placement
    }

    /// The producer ids and names.
    pub fn producers(&self) -> &Producers {
        &self.producers
    }

    /// The users.
    pub fn users(&self) -> &Users {
        &self.users
    }

    /// The access control rules.
    pub fn acls(&self) -> &Arc<Acls> {
        &self.acls
    }

    /// The policies.
    pub fn policies(&self) -> &Policies {
        &self.policies
    }

    /// The client quotas, and the configs of groups and brokers.
    pub fn entity_configs(&self) -> &Arc<EntityConfigs> {
        &self.entity_configs
    }

    /// The topics that were restored from another cluster's bucket.
    pub fn restores(&self) -> &Restores {
        &self.restores
    }

    /// The deleted topics that may still have objects in the bucket.
    pub fn deleted_topics(&self) -> &DeletedTopics {
        &self.deleted_topics
    }

    /// The cluster's standing in its bucket.
    pub fn bucket(&self) -> &BucketState {
        &self.bucket
    }

    /// The set that a partition belongs to, also in the trash.
    pub fn set_of(&self, topic: TopicId, partition: PartitionId) -> Option<&PlacedSet> {
        self.placement.set(self.topics.stored_by_id(topic)?.group_of(partition).ok()?)
    }

    /// The number of replicas in the cluster, without those of consumer group shards and of the trash.
    pub fn replicas_with_records(&self) -> u64 {
        let all: u64 = self.nodes.ids().map(|node| u64::from(self.placement.counts_of(node).replicas)).sum();
        let shards = self.topics.groups_topic().into_iter().flat_map(|topic| self.placement.sets_of(topic));
        all - shards.chain(self.trashed_sets()).map(|set| set.target().len() as u64).sum::<u64>()
    }

    fn dispatch(&mut self, command: Command) -> Result<Applied, Refusal> {
        let Self { nodes, topics, placement, producers, .. } = self;
        match command {
            Command::InitCluster { cluster, incarnation } => self.init_cluster(cluster, incarnation),
            Command::RegisterNode { node, address, peer_address } => nodes.register(node, address, peer_address),
            Command::JoinNode { node, address, peer_address, ticket, taken, supports } => {
                self.feature_level.admit(supports)?;
                nodes.join(JoiningNode { wanted: node, address, peer_address, ticket }, &taken)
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
            Command::DeleteTopicBy { name, id, principal } => self.delete_topic_by(&name, id, principal),
            Command::Trash(command) => self.apply_to_trash(command),
            Command::AlterTopic { name, id, number, change } => {
                self.change_and_hand_down(&name, |topics, level| topics.alter(&name, id, number, change, level))
            }
            Command::ReconfigureTopic(wanted) => {
                self.change_and_hand_down(&wanted.name.clone(), |topics, level| topics.reconfigure(wanted, level))
            }
            Command::RenameTopic(wanted) => self.rename_topic(&wanted),
            Command::MovePartition { topic, partition, to } => self.move_partition(&topic, partition, to),
            Command::Reassign(wanted) => self.move_and_hand_down(wanted.group, |it| {
                it.placement.reassign(wanted, &it.nodes, &it.topics, it.feature_level)
            }),
            Command::FinishMove { group, move_id, replicas } => placement.finish_move(group, move_id, &replicas),
            Command::DrainNode { node, unreachable } => self.drain_node(node, &unreachable),
            Command::UndrainNode { node } => self.undrain_node(node),
            Command::CancelMove { group, move_id } => {
                self.move_and_hand_down(group, |it| it.placement.cancel_move(group, move_id, &it.topics))
            }
            Command::SetRack { node, rack } => nodes.set_rack(node, rack),
            Command::Recover { survivor, seed } => self.recover(survivor, seed),
            Command::AddReplicas { unreachable } => Ok(self.add_replicas(&unreachable)),
            Command::ChangeReplicas(change) => self.change_replicas(&change),
            Command::StartRebalance { number, planned } => Ok(placement.start_rebalance(number, planned)),
            Command::ContinueRebalance { number, moves, waiting } => {
                Ok(placement.continue_rebalance(number, moves, waiting, nodes))
            }
            Command::FinishRebalance { number } => Ok(placement.end_rebalance(number, RebalanceState::Finished, nodes)),
            Command::CancelRebalance { number } => {
                Ok(placement.end_rebalance(number, RebalanceState::Cancelled, nodes))
            }
            Command::Healing(command) => placement.apply_healing(command, nodes, topics),
            Command::Policies(command) => self.policies.apply(command, topics),
            Command::Acl(command) => self.apply_acl(command),
            Command::RemoveNode { node } => self.remove_node(node),
            Command::ChangeUser(command) => self.change_user(command),
            Command::ConfigureEntity(change) => self.configure_entity(change),
            Command::Restore(command) => self.apply_restore(command),
            Command::Bucket(command) => Ok(self.apply_to_bucket(command)),
            Command::Erasure(command) => self.apply_erasure(command),
            Command::ForgetTopic(id) => Ok(self.forget_topic(id)),
            Command::Relation(command) => self.apply_relation(command),
            Command::Sweep(command) => Ok(self.sweep(command)),
            Command::AllocateProducerIds { count } => producers.allocate_block(count),
            Command::ClaimProducer { name, instance, renews, now_ms } => {
                producers.claim(name, Claim { instance, renews, now_ms, level: self.feature_level })
            }
        }
    }

    fn configure_entity(&mut self, change: EntityChange) -> Result<Applied, Refusal> {
        let is_new = Arc::make_mut(&mut self.entity_configs).apply(change, self.feature_level)?;
        Ok(Applied::changed_if(is_new, Outcome::EntityConfigured))
    }

    fn init_cluster(&mut self, name: String, incarnation: String) -> Result<Applied, Refusal> {
        if name.is_empty() || incarnation.is_empty() {
            return Err(refusal(Reason::InvalidArgument, "a cluster needs a name and an incarnation, one is empty"));
        }

        let is_new = self.cluster.is_none();
        let known = self.cluster.get_or_insert_with(|| Identity { name: name.clone(), incarnation });
        if known.name != name {
            let message = format!("this is cluster '{}', not '{name}': check the node's configuration", known.name);
            return Err(refusal(Reason::WrongCluster, message));
        }
        Ok(Applied::changed_if(is_new, Outcome::ClusterReady { incarnation: known.incarnation.clone() }))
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

//! The components of one node that request handlers and controllers share.

use std::{ops::Deref, sync::Arc, time::Duration};

use busbar_env::util::erased::Erased;
use busbar_machine::{
    catalog::{Catalog, FeatureLevel},
    remote::Lineage,
};
use busbar_peer::leaders::NamedListener;
use busbar_proto::{GroupId, NodeId, PartitionId, Reason, Refusal, TopicId};
use busbar_storage::{LogEngine, vfs::Vfs};

use super::{
    catalog::ReplicatedCatalog,
    due_times::DueTimeTable,
    erasures::NodeErasures,
    floor,
    in_sync::Followers,
    leaders::Leaders,
    replicas::{LocalReplica, ReplicaTable},
    serving::Serving,
    surveyed::SurveyedBacklogs,
};
use crate::{
    admission::Admission,
    config::Config,
    data_dir::Origin,
    env::{Clock, Fetcher, StateStore, Tasks},
    partition::{KeyIndexStore, Replica},
    queue::QueueTable,
    raft::{
        Registry,
        failover::liveness::Liveness,
        network::{
            AddressBook, Identity, Links,
            routes::Routes,
            rpc_client::{Callee, RpcClient},
        },
    },
    remote::{Dir, RemoteStore},
    telemetry::Metrics,
    tls::Tls,
};

/// This node, as handlers and controllers see it.
pub struct LocalNode(Erased<Components>);

impl Deref for LocalNode {
    type Target = Components;

    fn deref(&self) -> &Components {
        &self.0
    }
}

/// Handles to this node's components. State that only one handler or controller needs does not belong here.
pub struct Components {
    pub config: Arc<Config>,
    pub identity: Arc<Identity>,
    pub origin: Origin,
    pub advertised: AdvertisedAddresses,
    pub clock: Arc<dyn Clock>,
    pub tasks: Tasks,
    pub engine: LogEngine,
    /// Whether the journal's writes or syncs hang.
    pub is_disk_stalled: std::sync::atomic::AtomicBool,
    /// The file system of the data directory.
    pub files: Arc<dyn Vfs>,
    /// Downloads the key sets for JWTs.
    pub fetcher: Arc<dyn Fetcher>,
    /// Stores checkpoints.
    pub store: Arc<dyn StateStore>,
    pub key_store: Arc<KeyIndexStore>,
    /// The peer addresses of the other nodes.
    pub addresses: Arc<AddressBook>,
    /// The network for connections to other nodes.
    pub routes: Arc<Routes>,
    pub links: Arc<Links>,
    /// The failure detector.
    pub liveness: Arc<Liveness>,
    pub rpc: Arc<RpcClient>,
    /// The running Raft groups, by id.
    pub registry: Arc<Registry>,
    pub catalog: ReplicatedCatalog,
    pub leaders: Leaders,
    pub due_times: DueTimeTable,
    pub surveyed: SurveyedBacklogs,
    pub followers: Followers,
    pub replicas: ReplicaTable,
    pub erasures: NodeErasures,
    pub queues: QueueTable,
    pub admission: Admission,
    /// The buckets.
    pub remote: Arc<RemoteStore>,
    pub metrics: Arc<Metrics>,
    pub serving: Serving,
    pub tls: Arc<Tls>,
}

/// The addresses that this node tells clients and other nodes to connect to.
#[derive(Clone)]
pub struct AdvertisedAddresses {
    pub client: String,
    pub peer: String,
    /// `None` if this node serves no Kafka clients.
    pub kafka: Option<String>,
    pub named: Vec<NamedListener>,
}

impl LocalNode {
    pub fn new(components: Components) -> Arc<Self> {
        Arc::new(Self(Erased::new(components)))
    }

    pub fn id(&self) -> NodeId {
        self.identity.node
    }

    /// Why this node does not serve clients: it is still starting, has lost its data, was removed, or is below the
    /// floor.
    pub(crate) fn refusal_to_serve(&self) -> Option<String> {
        self.serving.refusal().or_else(|| floor::refusal(self))
    }

    /// The highest feature level (version of commands and formats) that this node agrees to.
    pub(crate) fn supported_level(&self) -> FeatureLevel {
        let limit = self.config.cluster.level_limit();
        if self.config.cluster.keep_feature_level {
            limit.min(self.catalog.read(Catalog::feature_level))
        } else {
            limit
        }
    }

    /// This node's replica of a partition.
    ///
    /// # Errors
    /// Unknown topic or partition; [`Reason::NotLeader`], with the leader if it is known, when this node has no
    /// replica.
    pub(crate) fn replica(&self, topic: TopicId, partition: PartitionId) -> Result<Arc<Replica>, Refusal> {
        let group = self.catalog.read(|catalog| group_of(catalog, topic, partition))?;
        let found = match self.replicas.get(group) {
            Some(LocalReplica::Set(set)) => set.replica(partition),
            Some(LocalReplica::Shard(_)) => {
                let message = format!("topic {topic} is internal: it holds consumer groups, not records");
                return Err(Refusal::new(Reason::UnknownTopic, message));
            }
            None => None,
        };

        found.ok_or_else(|| {
            let leader = self.leaders.leader(group).map(|(node, _)| node).filter(|node| *node != self.id());
            let message = "this node has no replica of the partition (yet): ask its leader";
            Refusal::new(Reason::NotLeader, message).led_by(leader).retry_after(Duration::from_millis(50))
        })
    }

    /// The cluster's directory in its bucket. Requests to it fail if this node has no `remote.url`.
    pub(crate) fn remote_dir(&self) -> Dir {
        let cluster_id = self.catalog.read(|catalog| catalog.incarnation().map(str::to_owned));
        self.remote.own_dir(self.config.remote.url.as_deref().unwrap_or_default(), &cluster_id.unwrap_or_default())
    }

    /// Whether the operator has taken the bucket over, and no writer has carried that out in the lineage's directory.
    pub(crate) fn is_take_over_due(&self, lineage: &Lineage) -> bool {
        lineage.take_overs() < self.catalog.read(|catalog| catalog.bucket().take_overs)
    }

    /// The addresses of a registered node.
    pub(crate) fn callee(&self, node: NodeId) -> Option<Callee> {
        let registered = self.catalog.read(|catalog| catalog.nodes().get(node).cloned())?;
        let peer_address = self.addresses.get(node).unwrap_or(registered.peer_address);
        Some(Callee { node, peer_address })
    }

    /// The nodes that have missed their reports.
    pub(crate) fn unreachable_nodes(&self) -> Vec<NodeId> {
        let now = self.clock.now();
        let is_silent = |node: &NodeId| *node != self.id() && self.leaders.is_silent(*node, now);
        self.catalog.read(|catalog| catalog.nodes().ids().filter(is_silent).collect())
    }

    /// Whether `node` is this node, or reports to it and accepts its link.
    pub fn is_in_contact(&self, node: NodeId) -> bool {
        node == self.id() || (self.leaders.is_alive(node, self.clock.now()) && self.links.is_up(node))
    }

    /// A group's name for log messages.
    pub(crate) fn display_name(&self, group: GroupId) -> String {
        let named = self.catalog.read(|catalog| {
            let found = catalog.placement().set(group)?;
            let kind = if catalog.is_in_trash(group) { "deleted topic" } else { "topic" };
            let topic = catalog.topics().stored_by_id(found.topic)?;
            let name = format!("{kind} {}, partition {}", topic.name, found.partition);
            Some(match found.members().count() - 1 {
                0 => name,
                others => format!("{name} and the {others} that share its Raft group"),
            })
        });
        named.unwrap_or_else(|| if group == GroupId::CATALOG { "the catalog".into() } else { format!("group {group}") })
    }
}

/// The error for an id that no topic has.
pub(crate) fn unknown_topic_id(topic: TopicId) -> Refusal {
    let message =
        format!("no topic has the id {topic}: it was deleted, or has only just been created; look it up by name");
    Refusal::new(Reason::UnknownTopic, message)
}

/// The Raft group of a partition.
fn group_of(catalog: &Catalog, topic: TopicId, partition: PartitionId) -> Result<GroupId, Refusal> {
    let found = catalog.topics().by_id(topic).ok_or_else(|| unknown_topic_id(topic))?;
    match catalog.set_of(topic, partition) {
        Some(partition) => Ok(partition.group),
        None => Err(found.unknown_partition(partition)),
    }
}

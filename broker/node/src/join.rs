//! This node's id and cluster: read from the data directory, taken from the configuration, or obtained by joining.
//!
//! A *founder* is one of the first nodes of a new cluster.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use busbar_broker::{
    cluster::{LocalNode, local_node::AdvertisedAddresses},
    config::Config,
    data_dir::{DataDir, DirIdentity, Origin},
    tls::Tls,
};
use busbar_env::{Clock, Tasks, net::Listener};
use busbar_peer::{JoinRequest, JoinResponse};
use busbar_proto::NodeId;
use busbar_raft::network::{Identity, rpc_client::RpcClient};

use super::{bootstrap::initial_voters, error::StartError, seeds::Search};

/// Delay between two attempts to write `node.json`.
const PERSIST_RETRY_DELAY: Duration = Duration::from_secs(1);

/// What this node knows about its cluster before the catalog starts.
pub(super) struct Membership {
    pub(super) node: NodeId,
    /// The cluster id. Empty until the node has learned it.
    pub(super) incarnation: String,
    pub(super) peers: Vec<(NodeId, String)>,
    /// The catalog's initial voters. Set only on the initial nodes of a new cluster.
    pub(super) initial_voters: Option<BTreeSet<NodeId>>,
    pub(super) origin: Origin,
}

impl Membership {
    /// The membership of a node that has not just joined.
    pub(super) fn stored(config: &Config, node: NodeId, incarnation: String, origin: Origin) -> Self {
        let initial = config.cluster.initial_nodes.iter().map(|it| (NodeId::new(it.id), it.peer_address.to_string()));
        let founders = origin.founders().map(|(id, founder)| (id, founder.peer_address.clone()));
        let peers = founders.chain(initial).collect();
        // A known cluster id means that the cluster exists, so this node must not bootstrap another.
        let initial_voters = initial_voters(config, &origin, node).filter(|_| incarnation.is_empty());
        Self { node, incarnation, peers, initial_voters, origin }
    }

    /// How this node introduces itself to its peers.
    pub(super) fn identity(&self, config: &Config, advertised: &AdvertisedAddresses) -> Identity {
        let identity = Identity::new(config.cluster.name.clone(), self.incarnation.clone(), self.node);
        identity.reachable_at(advertised.peer.clone())
    }
}

/// Reads the membership from the data directory. A new directory gets its membership from the configuration, from the
/// seeds or by joining. The search among the seeds serves the peer port, so this function takes and returns `port`.
pub(super) async fn find_membership(
    config: &Config,
    dir: &DataDir,
    (advertised, mut port): (&AdvertisedAddresses, Box<dyn Listener>),
    rpc: &RpcClient,
    services: (&Arc<Tls>, &Arc<dyn Clock>, &Tasks),
) -> Result<(Membership, Box<dyn Listener>), StartError> {
    let cluster = &config.cluster;
    if let Some(known) = dir.identity()? {
        check_data_dir(config, &known)?;
        return Ok((Membership::stored(config, known.node, known.incarnation, known.origin), port));
    }

    let membership;
    if !cluster.seeds.is_empty() {
        (membership, port) = Search { config, advertised, rpc, ticket: dir.ticket()? }.run(port, services).await;
    } else if !cluster.join.is_empty() {
        membership = join(config, advertised, rpc, dir.ticket()?).await?;
    } else {
        let node = NodeId::new(config.node.id.unwrap_or(1));
        membership = Membership::stored(config, node, String::new(), Origin::default());
    }

    let identity = DirIdentity::new(cluster.name.clone(), membership.incarnation.clone(), membership.node);
    dir.claim(&identity.with_origin(membership.origin.clone()))?;
    Ok((membership, port))
}

fn check_data_dir(config: &Config, known: &DirIdentity) -> Result<(), StartError> {
    let same_node = config.node.id.is_none_or(|id| id == known.node.get());
    if known.cluster == config.cluster.name && same_node {
        return Ok(());
    }

    let id = config.node.id.unwrap_or(known.node.get());
    Err(StartError::WrongDataDir {
        dir: config.node.data_dir.display().to_string(),
        found: format!("node {} of cluster {:?}", known.node, known.cluster),
        configured: format!("node {id} of cluster {:?}", config.cluster.name),
    })
}

async fn join(
    config: &Config,
    advertised: &AdvertisedAddresses,
    rpc: &RpcClient,
    ticket: u64,
) -> Result<Membership, StartError> {
    let addresses = config.cluster.contacts().collect::<Vec<_>>();
    let mut message = String::new();
    for _ in 0..5 {
        match join_at(&addresses, config, advertised, rpc, ticket).await {
            Ok(membership) => return Ok(membership),
            Err(last) => message = last,
        }
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
    Err(StartError::Join { addresses: addresses.join(", "), message })
}

/// Tries to join at each address once. Fails with the last refusal.
pub(super) async fn join_at(
    addresses: &[String],
    config: &Config,
    advertised: &AdvertisedAddresses,
    rpc: &RpcClient,
    ticket: u64,
) -> Result<Membership, String> {
    let request = JoinRequest {
        cluster: config.cluster.name.clone(),
        node: config.node.id.unwrap_or(0),
        address: advertised.client.clone(),
        peer_address: advertised.peer.clone(),
        ticket,
        feature_level: config.cluster.level_limit().into(),
    };

    let mut message = String::new();
    for address in addresses {
        match rpc.join(address, request.clone()).await {
            Ok(response) => return Ok(joined(config, &advertised.peer, response)),
            Err(refusal) => message = refusal.message,
        }
    }
    Err(message)
}

/// The membership that a join has granted. Other nodes at this node's `peer_address` count as dead, and are noted for
/// replacement only with `cluster.replace_dead_node`.
fn joined(config: &Config, peer_address: &str, response: JoinResponse) -> Membership {
    let node = NodeId::new(response.node);
    let peers: Vec<_> = response.nodes.into_iter().map(|peer| (NodeId::new(peer.node), peer.peer_address)).collect();
    let predecessors = peers.iter().filter(|(peer, address)| *peer != node && address == peer_address);
    let mut origin = Origin { founders: Vec::new(), replaces: predecessors.map(|(peer, _)| *peer).collect() };

    if !config.cluster.replace_dead_node {
        for dead in origin.replaces.drain(..) {
            let steps = format!("`busbar cluster drain {dead} --wait` and `busbar cluster remove {dead}`");
            tracing::warn!(%node, "joined at the address of node {dead}. If its data is lost, run {steps}");
        }
    }

    Membership { node, incarnation: response.incarnation, peers, initial_voters: None, origin }
}

/// Writes the cluster id to the data directory once it is known. This tells the directory apart from one of
/// another cluster, and from a new, empty one.
pub(super) async fn persist_cluster_id(local: Arc<LocalNode>, dir: DataDir) {
    let mut applied = local.catalog.group().machine().watch();
    loop {
        let incarnation = local.catalog.read(|catalog| catalog.incarnation().map(str::to_owned));
        if let Some(incarnation) = incarnation {
            let name = local.config.cluster.name.clone();
            let identity = DirIdentity::new(name, incarnation.clone(), local.id()).with_origin(local.origin.clone());
            match dir.claim(&identity) {
                Ok(()) => return local.identity.set_persisted(incarnation),
                Err(error) => {
                    tracing::warn!(%error, "the cluster id can't be written to node.json; retrying");
                    tokio::time::sleep(PERSIST_RETRY_DELAY).await;
                    continue;
                }
            }
        }
        if applied.changed().await.is_err() {
            return;
        }
    }
}

//! This node's id and cluster: read from the data directory, taken from the configuration, or obtained by joining.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use busbar_broker::{
    cluster::{LocalNode, local_node::AdvertisedAddresses},
    config::Config,
    data_dir::{DataDir, DirIdentity},
};
use busbar_machine::catalog::FeatureLevel;
use busbar_peer::JoinRequest;
use busbar_proto::NodeId;
use busbar_raft::network::{Identity, rpc_client::RpcClient};

use super::{bootstrap::initial_voters, error::StartError};

/// Delay between two attempts to write `node.json`.
const PERSIST_RETRY_DELAY: Duration = Duration::from_secs(1);

/// What this node knows about its cluster before the catalog starts.
pub(super) struct Membership {
    pub(super) node: NodeId,
    pub(super) incarnation: String,
    pub(super) peers: Vec<(NodeId, String)>,
    /// The catalog's initial voters. Set only on the initial nodes of a new cluster.
    pub(super) initial_voters: Option<BTreeSet<NodeId>>,
}

impl Membership {
    /// How this node introduces itself to its peers.
    pub(super) fn identity(&self, config: &Config, advertised: &AdvertisedAddresses) -> Identity {
        let identity = Identity::new(config.cluster.name.clone(), self.incarnation.clone(), self.node);
        identity.reachable_at(advertised.peer.clone())
    }
}

/// Reads the membership from the data directory. A new directory gets it from the configuration or by joining.
pub(super) async fn find_membership(
    config: &Config,
    dir: &DataDir,
    advertised: &AdvertisedAddresses,
    rpc: &RpcClient,
) -> Result<Membership, StartError> {
    let cluster = &config.cluster;
    let initial: Vec<(NodeId, String)> =
        cluster.initial_nodes.iter().map(|node| (NodeId::new(node.id), node.peer_address.to_string())).collect();
    if let Some(known) = dir.identity()? {
        check_data_dir(config, &known)?;
        // A known cluster id means that the cluster exists, so this node must not bootstrap another.
        let initial_voters = initial_voters(config, known.node).filter(|_| known.incarnation.is_empty());
        return Ok(Membership { node: known.node, incarnation: known.incarnation, peers: initial, initial_voters });
    }
    let membership = if cluster.join.is_empty() {
        let node = NodeId::new(config.node.id.unwrap_or(1));
        Membership { node, incarnation: String::new(), peers: initial, initial_voters: initial_voters(config, node) }
    } else {
        join(config, advertised, rpc, dir.ticket()?).await?
    };
    let identity = DirIdentity::new(cluster.name.clone(), membership.incarnation.clone(), membership.node);
    dir.claim(&identity)?;
    Ok(membership)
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
    let request = JoinRequest {
        cluster: config.cluster.name.clone(),
        node: config.node.id.unwrap_or(0),
        address: advertised.client.clone(),
        peer_address: advertised.peer.clone(),
        ticket,
        feature_level: FeatureLevel::shared_with(config.cluster.feature_level_max.unwrap_or(u32::MAX)).into(),
    };
    let mut message = String::new();
    for _ in 0..5 {
        for address in &config.cluster.join {
            match rpc.join(&address.to_string(), request.clone()).await {
                Ok(joined) => {
                    let peers = joined.nodes.into_iter().map(|node| (NodeId::new(node.node), node.peer_address));
                    return Ok(Membership {
                        node: NodeId::new(joined.node),
                        incarnation: joined.incarnation,
                        peers: peers.collect(),
                        initial_voters: None,
                    });
                }
                Err(refusal) => message = refusal.message,
            }
        }
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
    let addresses: Vec<String> = config.cluster.join.iter().map(ToString::to_string).collect();
    Err(StartError::Join { addresses: addresses.join(", "), message })
}

/// Writes the cluster id to the data directory once it is known. This tells the directory apart from one of
/// another cluster, and from a new, empty one.
pub(super) async fn persist_cluster_id(local: Arc<LocalNode>, dir: DataDir) {
    let mut applied = local.catalog.group().machine().watch();
    loop {
        let incarnation = local.catalog.read(|catalog| catalog.incarnation().map(str::to_owned));
        if let Some(incarnation) = incarnation {
            let name = local.config.cluster.name.clone();
            let identity = DirIdentity::new(name, incarnation.clone(), local.id());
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

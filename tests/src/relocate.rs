//! What an operator does to stopped nodes: gives them other addresses, or replaces them with new ones.

use std::{collections::BTreeMap, fs};

use anyhow::ensure;

use crate::process::ProcessCluster;

/// A node's client and peer addresses.
///
/// # Errors
/// There is no such node.
pub fn addresses_of(cluster: &ProcessCluster, id: u64) -> anyhow::Result<[String; 2]> {
    Ok(cluster.node(id)?.advertised.clone())
}

/// Gives stopped nodes new addresses, and updates the addresses that their configurations have for each other. The
/// other nodes' configurations keep the old ones.
///
/// # Errors
/// A node is running, or its configuration can't be changed.
pub fn relocate(cluster: &mut ProcessCluster, moves: &[(u64, [String; 2])]) -> anyhow::Result<()> {
    let mut renamed = BTreeMap::new();
    for (id, to) in moves {
        renamed.extend(addresses_of(cluster, *id)?.into_iter().zip(to.clone()));
    }
    for (id, to) in moves {
        let node = cluster.node_mut(*id)?;
        ensure!(!node.is_running(), "node {id} is running");
        let text = fs::read_to_string(node.config_file())?;
        let parts: Vec<&str> = text.split('"').map(|part| renamed.get(part).map_or(part, String::as_str)).collect();
        node.configure(&parts.join("\""))?;
        node.advertised = to.clone();
        [node.address, node.peer_address] = to.clone();
    }
    Ok(())
}

/// Deletes a stopped node's data directory.
///
/// # Errors
/// The node is running, or the directory can't be deleted.
pub fn wipe(cluster: &ProcessCluster, id: u64) -> anyhow::Result<()> {
    let node = cluster.node(id)?;
    ensure!(!node.is_running(), "node {id} is running");
    Ok(fs::remove_dir_all(node.data())?)
}

/// Starts a new, empty node at the addresses of a stopped one. It joins through the node `seed`. Returns its id.
///
/// # Errors
/// The node is running, or the new one does not start.
pub async fn replace_in_place(cluster: &mut ProcessCluster, id: u64, seed: u64) -> anyhow::Result<u64> {
    wipe(cluster, id)?;
    let [_, seed] = addresses_of(cluster, seed)?;
    let node = cluster.node_mut(id)?;
    let text = fs::read_to_string(node.config_file())?;
    let sections = text.split("[[cluster.initial_nodes]]").next().unwrap_or_default();
    let kept: Vec<&str> =
        sections.lines().filter(|line| !line.starts_with("id =") && !line.starts_with("join =")).collect();
    node.configure(&kept.join("\n").replace("[cluster]\n", &format!("[cluster]\njoin = [{seed:?}]\n")))?;
    node.spawn()?;
    node.ready().await?;
    Ok(node.id)
}

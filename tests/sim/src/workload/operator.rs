//! Operator actions on the running cluster: moving partitions, draining nodes and removing them.

use std::{collections::BTreeSet, time::Duration};

use busbar_client::{Client, Reason, TopicOptions};

use super::{REPLICAS, TOPIC, Workload};
use crate::rng::SimRng;

/// The interval between checks for lost nodes.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Enough that each node would get a replica of a new topic.
const NEW_PARTITIONS: u32 = 3;

/// What an operator does while nodes fail.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Command {
    /// Moves this partition to random nodes.
    Move(u32),
    /// Moves this partition to these nodes.
    MoveTo(u32, [u64; REPLICAS]),
    /// Creates a topic with this name, which gets no records.
    CreateTopic(&'static str),
    /// Deletes the topic with this name, and frees its replicas at once.
    DeleteTopic(&'static str),
    /// Starts a rebalance.
    Rebalance,
    /// Drains this node, unless that is refused.
    Drain(u64),
    /// Puts this node back in service, however long that takes.
    Undrain(u64),
    /// Drains and removes this node, however long that takes.
    Remove(u64),
}

impl Workload {
    /// Gives a command.
    pub async fn command(self, command: Command) {
        let client = self.client().await;
        let admin = client.admin();
        loop {
            let done = match command {
                Command::Move(partition) => return self.clone().move_partition(TOPIC, partition, self.rng()).await,
                Command::MoveTo(partition, to) => {
                    admin.allow_data_loss(true).move_partition(TOPIC, partition, to.to_vec()).await
                }
                Command::CreateTopic(name) => {
                    let options = TopicOptions {
                        partitions: NEW_PARTITIONS,
                        replicas: REPLICAS as u32,
                        ..TopicOptions::default()
                    };
                    client.ensure_topic(name, options).await.map(drop)
                }
                Command::DeleteTopic(name) => match admin.purge_topic(name).await {
                    // An earlier attempt has succeeded.
                    Err(error) if error.reason() == Some(Reason::UnknownTopic) => Ok(()),
                    deleted => deleted,
                },
                Command::Rebalance => admin.placement().rebalance().await.map(drop),
                Command::Drain(node) => admin.drain_node(node).await.map(drop),
                Command::Undrain(node) => admin.placement().undrain_node(node).await.map(drop),
                Command::Remove(node) => {
                    // The removal fails too, unless an earlier attempt has succeeded.
                    let _drained = admin.drain_node(node).await;
                    admin.remove_node(node).await
                }
            };
            tracing::debug!(?command, ?done, "the operator has a response");
            if done.is_ok() || matches!(command, Command::Rebalance | Command::Drain(_)) {
                return;
            }
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    }

    /// Moves a partition to random nodes, which may be its current ones in another order.
    pub async fn move_partition(self, topic: &str, partition: u32, mut rng: SimRng) {
        let client = self.client().await;
        let Some(mut free) = nodes(&client, |node| node.alive && !node.draining).await else { return };
        let mut to = Vec::new();
        while to.len() < REPLICAS && !free.is_empty() {
            to.push(free.swap_remove(rng.within(0..free.len() as u64) as usize));
        }
        if to.len() == REPLICAS
            && let Err(error) = client.admin().move_partition(topic, partition, to).await
        {
            tracing::debug!(%error, partition, "not moved");
        }
    }

    /// Removes permanently lost nodes from the cluster, as soon as their replacements run.
    pub async fn remove_lost_nodes(self) {
        let client = self.client().await;
        let mut tidy = None;
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            let Some(ours) = self.cluster_view.lock().nodes.clone().filter(|ours| tidy.as_ref() != Some(ours)) else {
                continue;
            };
            let Some(known) = nodes(&client, |_| true).await else { continue };
            let lost: Vec<u64> = known.iter().copied().filter(|node| !ours.contains(node)).collect();
            if lost.is_empty() {
                // A new node may not know the older nodes yet, but then it does not list itself either.
                tidy = ours.iter().all(|node| known.contains(node)).then_some(ours);
                continue;
            }
            redirect_moves(&client, &ours).await;
            for gone in lost {
                let removed = match client.admin().drain_node(gone).await {
                    Ok(_) => client.admin().remove_node(gone).await,
                    Err(error) => Err(error),
                };
                if let Err(error) = removed {
                    tracing::debug!(%error, gone, "not removed yet");
                }
            }
        }
    }
}

/// Redirects moves that target a lost node, as an operator must before a drain at feature level 1.
async fn redirect_moves(client: &Client, ours: &BTreeSet<u64>) {
    let Ok(cluster) = client.admin().describe_cluster().await else { return };
    for partition in cluster.partitions {
        let Some(to) = partition.state.as_ref().and_then(|state| redirected(&state.moving_to, ours)) else { continue };
        let number = partition.state.map_or(0, |state| state.partition);
        if let Err(error) = client.admin().allow_data_loss(true).move_partition(partition.topic, number, to).await {
            tracing::debug!(%error, number, "not redirected yet");
        }
    }
}

/// Replaces the lost nodes in `to` with others from `ours`. Returns `None` if none is lost or too few are left.
fn redirected(to: &[u64], ours: &BTreeSet<u64>) -> Option<Vec<u64>> {
    let mut others = ours.iter().filter(|node| !to.contains(node));
    let redirected = to.iter().map(|node| if ours.contains(node) { Some(*node) } else { others.next().copied() });
    redirected.collect::<Option<Vec<u64>>>().filter(|redirected| redirected != to)
}

async fn nodes(client: &Client, is_wanted: impl Fn(&busbar_proto::v1::Node) -> bool) -> Option<Vec<u64>> {
    let cluster = client.admin().describe_cluster().await.ok()?;
    let nodes = cluster.nodes.into_iter().filter_map(|state| state.node);
    Some(nodes.filter(is_wanted).map(|node| node.id).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_move_to_a_lost_node_is_redirected() {
        let ours = BTreeSet::from([2, 3, 5]);
        let cases: [(&[u64], Option<Vec<u64>>); 4] =
            [(&[3, 4, 2], Some(vec![3, 5, 2])), (&[2, 3, 5], None), (&[1, 4], Some(vec![2, 3])), (&[], None)];
        for (to, want) in cases {
            assert_eq!(redirected(to, &ours), want, "{to:?}");
        }
    }
}

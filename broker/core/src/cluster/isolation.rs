//! Quorum isolation: this node is cut off from a quorum of the catalog's voters, by the network or by a stalled disk.
//! The other nodes may serve without it, so an isolated node refuses changes, and makes its clients ask another node
//! for metadata.
//!
//! The other nodes may also be down, which looks the same from here. So a node goes on serving while it and its peers
//! have the quorum of a partition. `controller::cluster::isolation` sets the [`Reach`].

use std::time::Duration;

use busbar_proto::{Reason, Refusal};
use tokio::sync::watch;

/// How long an isolated node serves a new connection or stream. That is enough for a client to learn of the other
/// nodes, and to read from this node if no other node runs.
const CLIENT_GRACE: Duration = Duration::from_secs(2);
/// How long a change of the catalog waits for this node to reach a quorum again.
const QUORUM_WAIT: Duration = Duration::from_secs(1);

/// What a node reaches.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Reach {
    /// A quorum of the catalog's voters.
    #[default]
    Catalog,
    /// Only the quorums of some partitions.
    Partitions,
    /// No quorum with which the node could serve clients.
    Nothing,
}

/// Whether this node is isolated from the catalog's quorum.
#[derive(Debug, Default)]
pub(crate) struct QuorumIsolation(watch::Sender<Reach>);

impl QuorumIsolation {
    /// Stores `reach`, and returns whether the value has changed.
    pub(crate) fn set(&self, reach: Reach) -> bool {
        self.0.send_if_modified(|known| std::mem::replace(known, reach) != reach)
    }

    pub(crate) fn reach(&self) -> Reach {
        *self.0.borrow()
    }

    /// Fails if this node is isolated, and still is after a short wait. Cancel safe.
    pub(crate) async fn require_quorum(&self) -> Result<(), Refusal> {
        tokio::time::timeout(QUORUM_WAIT, self.wait_for(|reach| reach == Reach::Catalog)).await.map_err(|_| refusal())
    }

    /// Waits at most `limit` for something that needs the other nodes. An isolated node gives up early, so that its
    /// client has time to try another.
    pub(crate) async fn timeout<T>(&self, limit: Duration, wanted: impl Future<Output = T>) -> Option<T> {
        let isolated = async {
            tokio::time::sleep(QUORUM_WAIT).await;
            self.wait_for(|reach| reach != Reach::Catalog).await;
        };
        tokio::select! {
            biased;
            result = tokio::time::timeout(limit, wanted) => result.ok(),
            () = isolated => None,
        }
    }

    /// Resolves when a call that starts now should be repeated on another node. Cancel safe.
    pub(crate) async fn wait_isolated(&self) -> Refusal {
        tokio::time::sleep(CLIENT_GRACE).await;
        self.wait_for(|reach| reach != Reach::Catalog).await;
        refusal()
    }

    /// Resolves when a client that connects now has no use for this node. Cancel safe.
    pub(crate) async fn wait_cut_off(&self) -> Refusal {
        tokio::time::sleep(CLIENT_GRACE).await;
        self.wait_for(|reach| reach == Reach::Nothing).await;
        refusal()
    }

    async fn wait_for(&self, is_wanted: impl Fn(Reach) -> bool) {
        // This can't fail, because `self` owns the sender.
        let _ = self.0.subscribe().wait_for(|reach| is_wanted(*reach)).await;
    }
}

fn refusal() -> Refusal {
    let message = "this node can't reach a quorum of the catalog's voters, or its disk hangs: are most nodes running?";
    Refusal::new(Reason::NoLeader, message)
}

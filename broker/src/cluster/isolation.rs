//! Whether this node is cut off from a quorum of the catalog's voters, by the network or by a stalled disk. The others
//! may serve without it, so it refuses changes, and makes its clients ask another node for metadata.
//! `controller::isolation` decides.

use std::time::Duration;

use busbar_proto::{Reason, Refusal};
use tokio::sync::watch;

/// How long an isolated node serves a new connection or stream. That is enough to learn of the other nodes, and to read
/// what this one has if none of them runs.
const CLIENT_GRACE: Duration = Duration::from_secs(2);
/// How long a change waits for the isolation to end.
const QUORUM_WAIT: Duration = Duration::from_secs(1);

/// Whether this node is isolated.
#[derive(Debug, Default)]
pub(crate) struct Isolation(watch::Sender<bool>);

impl Isolation {
    /// Returns whether that is a change.
    pub(crate) fn set(&self, is_isolated: bool) -> bool {
        self.0.send_if_modified(|known| std::mem::replace(known, is_isolated) != is_isolated)
    }

    /// Fails if this node is isolated, and still is after a short wait. Cancel safe.
    pub(crate) async fn require_quorum(&self) -> Result<(), Refusal> {
        tokio::time::timeout(QUORUM_WAIT, self.wait_for(false)).await.map_err(|_| refusal())
    }

    /// Waits at most `limit` for something that needs the other nodes. An isolated node gives up early, so that its
    /// client has time to try another.
    pub(crate) async fn timeout<T>(&self, limit: Duration, wanted: impl Future<Output = T>) -> Option<T> {
        let isolated = async {
            tokio::time::sleep(QUORUM_WAIT).await;
            self.wait_for(true).await;
        };
        tokio::select! {
            biased;
            result = tokio::time::timeout(limit, wanted) => result.ok(),
            () = isolated => None,
        }
    }

    /// Resolves when a client that connects now should go to another node. Cancel safe.
    pub(crate) async fn wait_isolated(&self) -> Refusal {
        tokio::time::sleep(CLIENT_GRACE).await;
        self.wait_for(true).await;
        refusal()
    }

    async fn wait_for(&self, wanted: bool) {
        // This can't fail, because `self` owns the sender.
        let _ = self.0.subscribe().wait_for(|is_isolated| *is_isolated == wanted).await;
    }
}

fn refusal() -> Refusal {
    Refusal::new(Reason::NoLeader, "this node can't reach a quorum, or its disk hangs: are most nodes running?")
}

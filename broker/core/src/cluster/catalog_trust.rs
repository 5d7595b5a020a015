//! Whether this node may act on its catalog after a start. The stored catalog may have tokens that were long revoked,
//! or a retention that was raised since.
//!
//! Normally the catalog's leader brings the local copy up to date. Without a quorum, a peer that has kept running
//! vouches for a version instead: the peer reports the version of the catalog that it uses. Invariant: a restarted node
//! never acts on an older catalog than a running node does.

use tokio::sync::watch;

/// What this node has learned about its catalog since the start. Written by `controller::cluster::isolation`.
#[derive(Debug, Default)]
pub(crate) struct CatalogTrust(watch::Sender<Evidence>);

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Evidence {
    /// The local catalog has applied all that a leader reports as committed.
    pub(crate) is_recovered: bool,
    /// The local catalog has passed a read barrier, so that leader had a quorum.
    pub(crate) is_confirmed: bool,
    /// The local catalog is at least as new as the newest version that a live peer vouches for.
    pub(crate) is_vouched_for: bool,
}

impl Evidence {
    pub(crate) fn is_usable(self) -> bool {
        self.is_recovered || self.is_vouched_for
    }

    pub(crate) fn may_vouch(self) -> bool {
        self.is_confirmed || self.is_vouched_for
    }
}

impl CatalogTrust {
    pub(crate) fn evidence(&self) -> Evidence {
        *self.0.borrow()
    }

    pub(crate) fn record(&self, add: impl FnOnce(&mut Evidence)) {
        self.0.send_modify(add);
    }

    /// Waits until the node may act on its catalog. Cancel safe.
    pub(crate) async fn wait_usable(&self) {
        // This can't fail, because `self` owns the sender.
        let _ = self.0.subscribe().wait_for(|evidence| evidence.is_usable()).await;
    }
}

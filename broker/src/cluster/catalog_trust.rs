//! Whether this node may act on its catalog after a start. The stored one may have tokens that were long revoked, or a
//! retention that was raised since.
//!
//! Normally the catalog's leader brings it up to date. Without a quorum, a peer that has kept running vouches for its
//! own version instead. Invariant: a restart brings back no older state than a running node goes by.

use tokio::sync::watch;

/// What this node has learned about its catalog since it started. `controller::cluster::isolation` records it.
#[derive(Debug, Default)]
pub(crate) struct CatalogTrust(watch::Sender<Evidence>);

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Evidence {
    /// It has applied what a leader calls committed.
    pub(crate) is_recovered: bool,
    /// It has passed a read barrier, so that leader had a quorum.
    pub(crate) is_confirmed: bool,
    /// It is as new as that of the peers which may vouch.
    pub(crate) is_vouched_for: bool,
}

impl Evidence {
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
        let _ = self.0.subscribe().wait_for(|evidence| evidence.is_recovered || evidence.is_vouched_for).await;
    }
}

//! Refreshes metadata that may be stale: queries all nodes at once and merges the responses, which is safe because the
//! newer epoch wins.
//!
//! A refresh also decides that a topic was deleted. One node that does not know the topic may be lagging, but all nodes
//! except one cannot be: a majority of the catalog's voters commits a topic's creation, and with two or more voters
//! that is at least two nodes.
//!
//! Rounds are paced, so that a busy producer costs a broker at most a few calls per second.

use std::{sync::Arc, sync::atomic::Ordering, time::Duration};

use busbar_proto::{Reason, Refusal, backoff::Backoff, v1};
use futures::{StreamExt, stream::FuturesUnordered};

use crate::cluster::{
    Cluster,
    address::Address,
    pool,
    watch_state::{TopicLookup, WatchState},
};

/// The timeout for a node's response. A late node is skipped in this round only.
pub(super) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);
/// The delay between rounds. Each round without a change doubles it.
pub(super) const DELAY_MIN: Duration = Duration::from_millis(200);
pub(super) const DELAY_MAX: Duration = Duration::from_secs(2);

pub(super) struct MetadataRefresh {
    pub(super) cluster: Arc<Cluster>,
    pub(super) state: Arc<WatchState>,
}

impl MetadataRefresh {
    pub(super) async fn run(self) {
        let mut backoff = Backoff::new(DELAY_MIN, DELAY_MAX);
        loop {
            self.state.refresh_requested.notified().await;
            if self.query_all_nodes().await {
                backoff.reset();
            } else {
                backoff.next_delay();
            }

            if self.state.suspect.load(Ordering::Acquire) {
                self.state.refresh_requested.notify_one();
            }
            crate::time::sleep(backoff.delay()).await;
        }
    }

    /// Runs one round. Returns whether the metadata changed.
    pub(super) async fn query_all_nodes(&self) -> bool {
        let addresses = self.cluster.members();
        let mut pending: FuturesUnordered<_> = addresses.iter().map(|address| self.query(address)).collect();
        let mut responded = 0;
        let mut known = 0;
        let mut any_change = false;
        while let Some(response) = pending.next().await {
            let Some(lookup) = response else { continue };
            responded += 1;
            if let TopicLookup::Found { changed } = lookup {
                known += 1;
                any_change |= changed;
            }
        }

        // `suspect` means that the watch's stream has missed the topic. The topic counts as deleted only if no
        // responding node knows it, a majority has responded, and at most one node is silent.
        let suspect = self.state.suspect.load(Ordering::Acquire);
        let unanimous = known == 0 && responded * 2 > addresses.len() && responded + 1 >= addresses.len();
        if suspect && unanimous {
            tracing::debug!(topic = self.state.name, responded, "no node knows the topic any more");
            self.state.suspect.store(false, Ordering::Release);
            any_change |= self.state.view.send_if_modified(|view| view.mark_deleted());
        }
        any_change
    }

    /// Queries one node. Returns `None` if it gives no usable response.
    async fn query(&self, address: &Address) -> Option<TopicLookup> {
        let request = v1::MetadataRequest { topics: vec![self.state.name.clone()] };
        let mut broker = pool::broker(self.cluster.pool.metadata_channel(address).ok()?);
        match crate::time::timeout(RESPONSE_TIMEOUT, broker.metadata(request)).await.ok()? {
            Ok(metadata) => {
                self.cluster.learn_addresses(&metadata.get_ref().nodes);
                Some(self.state.apply(metadata.get_ref()))
            }
            Err(status) => {
                let refusal = Refusal::from_status(&status)?;
                (refusal.reason == Reason::UnknownTopic).then_some(TopicLookup::Missing)
            }
        }
    }
}

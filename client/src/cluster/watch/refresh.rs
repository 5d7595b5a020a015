//! What is done when the watch's word is in doubt: every node is asked at once and all answers are merged, which is
//! safe because a newer epoch always wins. It also decides that a topic is gone: one node that does not know it may
//! lag behind, but not all nodes but one: a topic is made by a majority of the three that vote on the catalog.
//!
//! Rounds are paced, so that doubts of a busy producer cost a broker a few calls a second at most.

use std::{sync::Arc, sync::atomic::Ordering, time::Duration};

use busbar_proto::{Reason, Refusal, backoff::Backoff, v1};
use futures::{StreamExt, stream::FuturesUnordered};

use crate::cluster::{
    Cluster,
    address::Address,
    pool,
    watch_state::{TopicLookup, WatchState},
};

/// Time for a node's answer. One that is late is missed in this round only.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);
/// Between two rounds; doubled by each that brought nothing.
const DELAY_MIN: Duration = Duration::from_millis(200);
const DELAY_MAX: Duration = Duration::from_secs(2);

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
            tokio::time::sleep(backoff.delay()).await;
        }
    }

    /// One round; whether it brought news.
    async fn query_all_nodes(&self) -> bool {
        let addresses = self.cluster.members();
        let mut pending: FuturesUnordered<_> = addresses.iter().map(|address| self.query(address)).collect();
        let (mut responded, mut known, mut any_change) = (0, 0, false);
        while let Some(response) = pending.next().await {
            let Some(lookup) = response else { continue };
            responded += 1;
            if let TopicLookup::Found { changed } = lookup {
                known += 1;
                any_change |= changed;
            }
        }
        let suspect = self.state.suspect.load(Ordering::Acquire);
        let unanimous = known == 0 && responded * 2 > addresses.len() && responded + 1 >= addresses.len();
        if suspect && unanimous {
            tracing::debug!(topic = self.state.name, responded, "no node knows the topic any more");
            self.state.suspect.store(false, Ordering::Release);
            any_change |= self.state.view.send_if_modified(|view| view.mark_deleted());
        }
        any_change
    }

    /// What one node says; `None` when it says nothing of use.
    async fn query(&self, address: &Address) -> Option<TopicLookup> {
        let request = v1::MetadataRequest { topics: vec![self.state.name.clone()] };
        let mut broker = pool::broker(self.cluster.pool.news_channel(address).ok()?);
        match tokio::time::timeout(RESPONSE_TIMEOUT, broker.metadata(request)).await.ok()? {
            Ok(metadata) => Some(self.state.apply(metadata.get_ref())),
            Err(status) => {
                let refusal = Refusal::from_status(&status)?;
                (refusal.reason == Reason::UnknownTopic).then_some(TopicLookup::Missing)
            }
        }
    }
}

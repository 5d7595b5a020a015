//! Keeps Raft groups closed to publishes on all their replicas, by renewing a lease (`partition/gate.rs`).

use std::{collections::BTreeSet, sync::Arc};

use busbar_peer::FlushOrder;
use busbar_proto::{GroupId, TopicId};
use futures::future::BoxFuture;
use tokio::sync::oneshot;

use super::survey::Survey;
use crate::{cluster::LocalNode, partition::gate::CLOSURE_LEASE};

/// The lease must outlast a renewal that waits for a slow node.
const RENEWALS_PER_LEASE: u32 = 5;

/// Closes Raft groups from the first round of a flush. If the closure is dropped, they reopen when the lease expires.
pub struct Closure {
    node: Arc<LocalNode>,
    id: u64,
    /// The topic that all the groups belong to; `None` for a flush of all topics.
    topic: Option<TopicId>,
    groups: BTreeSet<GroupId>,
    /// The renewals end when this sender is dropped.
    renewing: oneshot::Sender<()>,
}

impl Closure {
    /// Starts the renewals. A *flush* uploads all acknowledged records to the bucket. Before a topic is deleted or a
    /// node stops, publishes must pause, or new records would miss that last upload. Nothing is closed yet: the flush
    /// sends `order` with each of its rounds. `Survey::take` sends an order to all nodes in reach.
    pub(super) fn begin(node: &Arc<LocalNode>, topic: Option<TopicId>, groups: BTreeSet<GroupId>) -> Self {
        let (renewing, dropped) = oneshot::channel();
        let closure = Self { node: node.clone(), id: rand::random(), topic, groups, renewing };

        let renewals = renew(node.clone(), topic, closure.order());
        node.tasks.spawn("closure", async move {
            tokio::select! {
                biased;
                _ = dropped => {}
                () = renewals => {}
            }
        });
        closure
    }

    pub(super) fn contains(&self, group: GroupId) -> bool {
        self.groups.contains(&group)
    }

    /// The order that closes the groups, or renews the lease.
    pub(super) fn order(&self) -> FlushOrder {
        let closed_groups = self.groups.iter().map(|group| group.get()).collect();
        FlushOrder { closure: self.id, closed_groups, ..FlushOrder::default() }
    }

    /// Reopens the groups at once on the nodes that are in reach.
    pub fn reopen(self) -> BoxFuture<'static, ()> {
        let Self { node, id, topic, groups, renewing } = self;
        drop(renewing);

        let reopened_groups = groups.iter().map(|group| group.get()).collect();
        let order = FlushOrder { closure: id, reopened_groups, ..FlushOrder::default() };
        Box::pin(async move {
            Survey::take(&node, topic, order).await;
        })
    }
}

async fn renew(node: Arc<LocalNode>, topic: Option<TopicId>, order: FlushOrder) {
    loop {
        tokio::time::sleep(CLOSURE_LEASE / RENEWALS_PER_LEASE).await;
        Survey::take(&node, topic, order.clone()).await;
    }
}

//! Sends one request to a partition's leader, once.

use std::{sync::Arc, time::Duration};

use busbar_proto::{NodeId, PartitionId, Reason, Refusal, TopicId};
use bytes::Bytes;

use crate::{
    cluster::{Cluster, rpc::Rpc, topic::Route, watch::TopicWatch},
    error::{ClientError, TransportError},
    time,
};

/// A request gets half of the client's timeout, which leaves time for a retry, but at least this long.
const RESPONSE_TIMEOUT_MIN: Duration = Duration::from_secs(5);

/// Whichever node leads one partition.
#[derive(Clone)]
pub(crate) struct Leader {
    pub(super) cluster: Arc<Cluster>,
    pub(super) watch: Arc<TopicWatch>,
    pub(super) topic: TopicId,
    pub(super) partition: PartitionId,
}

impl Leader {
    pub(crate) fn new(cluster: Arc<Cluster>, watch: Arc<TopicWatch>, partition: PartitionId) -> Self {
        let topic = watch.view().id;
        Self { cluster, watch, topic, partition }
    }

    pub(crate) fn topic_id(&self) -> Bytes {
        Bytes::copy_from_slice(self.topic.as_bytes())
    }

    pub(super) fn route(&self) -> Option<Route> {
        self.watch.view().route(self.partition)
    }

    /// Waits for the response until another node leads, because a frozen leader never sends one.
    pub(crate) async fn send<R: Rpc>(&self, request: &R) -> Result<R::Response, ClientError> {
        let partition = self.partition;
        let no_leader = || Refusal::new(Reason::NoLeader, format!("partition {partition} has no leader now"));
        let node = self.route().ok_or_else(no_leader)?.leader;
        let address = self.cluster.address_of(node).ok_or_else(no_leader)?;
        let channel = self.cluster.pool.channel(&address)?.only(node);

        let timeout = (self.cluster.request_timeout / 2).max(RESPONSE_TIMEOUT_MIN);
        let response = tokio::select! {
            biased;
            response = time::timeout(timeout, request.send(channel)) => response,
            () = self.replaced(node) => {
                let message = format!("node {node} has lost partition {partition} before it responded");
                return Err(Refusal::new(Reason::OutcomeUnknown, message).into());
            }
        };

        let source = match response {
            Ok(Ok(response)) => return Ok(response.into_inner()),
            Ok(Err(status)) => match Refusal::from_status(&status) {
                Some(refusal) => {
                    if refusal.reason == Reason::NotLeader {
                        self.watch.hint(partition, node, refusal.leader);
                    }
                    return Err(refusal.into());
                }
                None => TransportError::of(&status),
            },
            Err(_) => TransportError::timed_out(timeout),
        };
        Err(ClientError::Unreachable { addresses: vec![address], source })
    }

    async fn replaced(&self, node: NodeId) {
        let mut changes = self.watch.subscribe();
        // The wait can't fail, because `self` keeps the sender.
        changes.wait_for(|view| view.leader(self.partition).is_some_and(|leader| leader != node)).await.ok();
    }
}

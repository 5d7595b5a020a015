//! Drives this node's rate limits: follows the policies, pays waiting requests, and exchanges demands with the other
//! nodes. Without any limit, it only waits for the catalog to change.
//!
//! A limit holds for the whole cluster, and a node's share depends on its demand: the rate that its clients want. To
//! pay a request is to give it the tokens that it waits for.

use std::{sync::Arc, time::Duration};

use busbar_peer::{Demands, demands::Limit, frame::Body};
use busbar_proto::{GroupId, NodeId, policy::PolicyRef};
use tokio::time::{MissedTickBehavior, interval};

use crate::{
    admission::quotas::{Demand, QuotaKey, Resource},
    cluster::LocalNode,
    queue::RuleSources,
    raft::network::link::Lane,
};

const REPORT_INTERVAL: Duration = Duration::from_millis(100);
/// How often waiting requests are paid.
const PAYMENT_INTERVAL: Duration = Duration::from_millis(10);

/// Keeps the node's [`Quotas`](crate::admission::quotas::Quotas) running.
pub(crate) struct QuotaController {
    node: Arc<LocalNode>,
}

impl QuotaController {
    pub(crate) fn new(node: Arc<LocalNode>) -> Self {
        Self { node }
    }

    pub(crate) async fn run(self) {
        tokio::join!(self.share_limits(), self.pay_waiters());
    }

    async fn pay_waiters(&self) {
        let quotas = &self.node.admission.quotas;
        loop {
            quotas.waiter_added.notified().await;
            tokio::time::sleep(PAYMENT_INTERVAL).await;
            if quotas.distribute() {
                quotas.waiter_added.notify_one();
            }
        }
    }

    async fn share_limits(&self) {
        let quotas = &self.node.admission.quotas;
        let mut applied = self.node.catalog.group().machine().watch();
        let mut reports = interval(REPORT_INTERVAL);
        reports.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut nodes = self.follow_catalog();
        let mut had_demands = false;

        loop {
            tokio::select! {
                biased;
                _ = reports.tick(), if quotas.is_active() => {
                    let demands = quotas.update_shares();
                    // One empty report withdraws the last demands at once.
                    let must_report = had_demands || !demands.is_empty();
                    had_demands = !demands.is_empty();
                    if must_report {
                        self.send(&nodes, demands);
                    }
                }
                seen = applied.changed() => if seen.is_ok() { nodes = self.follow_catalog() } else { return },
            }
        }
    }

    /// Applies the catalog's nodes, policies and client quotas to the limits. Returns the cluster's nodes.
    fn follow_catalog(&self) -> Vec<NodeId> {
        let (nodes, policies): (Vec<NodeId>, _) =
            self.node.catalog.read(|catalog| (catalog.nodes().ids().collect(), catalog.policies().active().clone()));
        self.node.admission.quotas.set_nodes(nodes.clone(), self.node.id());
        self.node.admission.quotas.set_policies(&policies);

        let configs = self.node.catalog.read(|catalog| catalog.entity_configs().clone());
        self.node.admission.quotas.set_client_quotas(&configs);
        let renamed = self.node.catalog.read(|catalog| catalog.topics().renamed());
        self.node.admission.quotas.set_renamed(&renamed);
        // This comes last, because the requests that it wakes must find the new limits.
        self.node.queues.set_rule_sources(RuleSources { policies, configs, renamed });
        nodes
    }

    fn send(&self, nodes: &[NodeId], demands: Vec<Demand>) {
        let limit = |Demand { key, wanted, used, need }| Limit {
            policy: key.policy.name.to_string(),
            version: key.policy.version,
            resource: key.resource as u32,
            subject: key.subject.to_string(),
            wanted,
            used,
            need,
        };
        let report = Demands { limits: demands.into_iter().map(limit).collect(), ..Demands::default() };
        for other in nodes.iter().filter(|other| **other != self.node.id()) {
            self.node.links.get(*other, Lane::Control).notify(GroupId::CATALOG, 0, Body::Demands(report.clone()));
        }
    }
}

/// Records another node's demands. Demands for a resource that this version does not know are ignored.
pub(crate) fn receive_report(local: &LocalNode, node: NodeId, report: Demands) {
    if !report.storage.is_empty() {
        return super::storage_quotas::receive_report(local, node, report.storage);
    }

    let demand = |Limit { policy, version, resource, subject, wanted, used, need }| {
        let policy = PolicyRef::new(policy, version);
        let resource = Resource::from_number(resource)?;
        Some(Demand { key: QuotaKey { policy, resource, subject: subject.into() }, wanted, used, need })
    };
    local.admission.quotas.record_report(node, report.limits.into_iter().filter_map(demand));
}

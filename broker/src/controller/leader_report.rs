//! This node's periodic report to the other nodes: the groups that it leads, and whether its disk is nearly full.

use std::{sync::Arc, time::Duration};

use busbar_peer::{Leaders as LeaderReport, frame::Body, leaders::Led};
use busbar_proto::{GroupId, NodeId, Term};

use crate::{cluster::LocalNode, raft::network::link::Lane};

const REPORT_INTERVAL: Duration = Duration::from_millis(1000);

/// The minimum time between two reports.
const REPORT_GAP_MIN: Duration = Duration::from_millis(10);

/// The gap also grows by this much for each local replica, because a report visits all of them.
const REPORT_GAP_PER_REPLICA: Duration = Duration::from_micros(20);

/// Sends the report every second, and earlier when a leadership or the catalog changes.
pub(crate) struct LeaderReporter {
    node: Arc<LocalNode>,
}

impl LeaderReporter {
    pub(crate) fn new(node: Arc<LocalNode>) -> Self {
        Self { node }
    }

    pub(crate) async fn run(self) {
        let mut applied = self.node.catalog.group().shared().watch();
        let mut version = self.node.catalog.read(|catalog| catalog.version());
        loop {
            self.send_report();
            self.node.leaders.expire(self.node.clock.now());
            // A report lists every group that this node leads. The gap merges a burst of changes, such as a failover or
            // a new topic with a thousand partitions, into one report.
            let replicas = u32::try_from(self.node.replicas.count()).unwrap_or(u32::MAX);
            tokio::time::sleep((REPORT_GAP_PER_REPLICA * replicas).clamp(REPORT_GAP_MIN, REPORT_INTERVAL / 2)).await;
            tokio::select! {
                () = self.node.leaders.report_requested() => {}
                // Watchers must see a catalog change, and new nodes need a report.
                _ = applied.changed() => {}
                () = tokio::time::sleep(REPORT_INTERVAL) => {}
            }
            let now = self.node.catalog.read(|catalog| catalog.version());
            if now != version {
                version = now;
                self.node.leaders.notify_watchers();
            }
        }
    }

    /// The groups that this node leads, with their terms.
    fn led_groups(&self) -> Vec<(GroupId, Term)> {
        let local = self.node.replicas.all();
        let led = local.iter().map(|replica| (replica.group_id(), replica.group().leadership()));
        led.filter(|(_, now)| now.is_self).map(|(group, now)| (group, now.term)).collect()
    }

    fn send_report(&self) {
        let led = self.led_groups();
        self.node.leaders.record_supported_level(self.node.id(), self.node.supported_level());
        self.node.leaders.report(self.node.id(), self.node.clock.now(), led.iter().copied());
        let report = LeaderReport {
            led: led.into_iter().map(|(group, term)| Led { group: group.get(), term: term.get() }).collect(),
            disk_full: self.node.admission.disk.is_low(),
            feature_level: self.node.supported_level().into(),
        };
        let others: Vec<NodeId> = self.node.catalog.read(|catalog| catalog.nodes().map(|node| node.id).collect());
        self.node.leaders.expect(self.node.clock.now(), others.iter().copied());
        for other in others.into_iter().filter(|other| *other != self.node.id()) {
            let link = self.node.links.get(other, Lane::Control);
            link.notify(GroupId::CATALOG, 0, Body::Leaders(report.clone()));
        }
    }
}

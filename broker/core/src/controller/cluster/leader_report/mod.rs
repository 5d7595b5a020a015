//! This node's periodic report to the other nodes: the groups that it leads, and whether its disk is nearly full.
//!
//! | file | job |
//! |---|---|
//! | `scan` | finds the state of the groups that this node leads |
//! | `outbox` | decides which of them each node gets |
//!
//! A gap in the reports' numbers, or a new connection, brings the whole list of groups again.

mod outbox;
mod scan;
#[cfg(test)]
mod tests;

use std::{
    collections::BTreeSet,
    sync::Arc,
    time::{Duration, Instant},
};

use busbar_machine::catalog::Catalog;
use busbar_peer::{Leaders as LeaderReport, frame::Body};
use busbar_proto::{GroupId, NodeId};

use self::{
    outbox::{Outbox, Recipient, Round},
    scan::Scanner,
};
use super::disk_stall::is_left_behind;
use crate::{
    cluster::{LocalNode, isolation::Reach},
    raft::network::link::{Lane, Link},
    telemetry::VERSION,
};

const REPORT_INTERVAL: Duration = Duration::from_millis(1000);

/// The interval while a follower is about to be in sync.
const JOINING_INTERVAL: Duration = Duration::from_millis(50);

/// The minimum time between two reports.
const REPORT_GAP_MIN: Duration = Duration::from_millis(10);

/// The gap also grows by this much for each local replica, because a report may examine all of them.
const REPORT_GAP_PER_REPLICA: Duration = Duration::from_micros(20);

/// How often the links that were down at the last report are checked.
const LINK_CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// Sends the report every second, and earlier when it changes or a link comes up.
pub(crate) struct LeaderReporter {
    node: Arc<LocalNode>,
    scanner: Scanner,
    outbox: Outbox,
    /// When the next periodic report is due.
    due: Instant,
}

impl LeaderReporter {
    pub(crate) fn new(node: Arc<LocalNode>) -> Self {
        Self { scanner: Scanner::default(), outbox: Outbox::new(node.identity.boot.get()), due: node.clock.now(), node }
    }

    pub(crate) async fn run(mut self) {
        let mut applied = self.node.catalog.group().machine().watch();
        let mut version = self.node.catalog.read(|catalog| catalog.version());
        loop {
            let missed = self.send_reports();
            self.node.leaders.expire(self.node.clock.now());

            // The gap merges a burst of changes, such as a failover or a new topic with a thousand partitions.
            let replicas = u32::try_from(self.node.replicas.count()).unwrap_or(u32::MAX);
            tokio::time::sleep((REPORT_GAP_PER_REPLICA * replicas).clamp(REPORT_GAP_MIN, REPORT_INTERVAL / 2)).await;

            let interval = if self.node.followers.joining().is_empty() {
                self.due.saturating_duration_since(self.node.clock.now())
            } else {
                JOINING_INTERVAL
            };
            tokio::select! {
                () = self.node.leaders.report_requested() => {}
                // Watchers must see a catalog change, and new nodes need a report.
                _ = applied.changed() => {}
                () = any_up(&missed), if !missed.is_empty() => {}
                () = tokio::time::sleep(interval) => {}
            }

            let current_version = self.node.catalog.read(|catalog| catalog.version());
            if current_version != version {
                version = current_version;
                let node = &self.node;
                node.catalog.read(|all| node.leaders.forget_terms(|group| all.placement().set(group).is_some()));
                self.node.leaders.notify_watchers();
            }
        }
    }

    /// Sends one round of reports. Returns the links that were down, and so did not carry a report.
    ///
    /// Nodes learn from reports which peers are alive, and which leaders to name to clients. This node is a recipient
    /// too, because its own table of leaders is filled in the same way. *Bounds* are the partitions' offsets, which
    /// only nodes with a consumer group shard need, to compute lag. `expect` starts the clock for a new node, so that a
    /// node that never reports comes to count as silent.
    fn send_reports(&mut self) -> Vec<Link> {
        let own = self.node.id();
        let now = self.node.clock.now();
        let nodes: Vec<NodeId> = self.node.catalog.read(|catalog| catalog.nodes().ids().collect());
        self.node.leaders.expect(now, &nodes);

        let with_shards = self.node.catalog.read(nodes_with_shards);
        let mut recipients = vec![Recipient { node: own, connection: 0, needs_bounds: false }];
        let mut missed = Vec::new();
        for node in nodes.into_iter().filter(|node| *node != own) {
            let link = self.node.links.get(node, Lane::Control);
            let needs_bounds = with_shards.contains(&node);
            match link.connection() {
                Some(connection) => recipients.push(Recipient { node, connection, needs_bounds }),
                None => missed.push(link),
            }
        }

        let round = Round { header: self.header(), is_periodic: now >= self.due, now };
        self.scanner.scan(&self.node, &recipients, &round, &mut self.outbox);
        if round.is_periodic {
            self.due = now + REPORT_INTERVAL;
        }

        for (node, report) in self.outbox.flush(&round, &recipients, &self.node.leaders) {
            if node == own {
                self.node.leaders.receive(own, self.node.clock.now(), report)
            } else {
                self.node.links.get(node, Lane::Control).notify(GroupId::CATALOG, 0, Body::Leaders(report))
            }
        }
        missed
    }

    fn header(&self) -> LeaderReport {
        let mut header = LeaderReport {
            disk_full: self.node.admission.disk.is_low(),
            feature_level: self.node.supported_level().into(),
            version: VERSION.to_owned(),
            kafka_address: self.node.advertised.kafka.clone().unwrap_or_default(),
            listeners: self.node.advertised.named.clone(),
            unrelieved_disks: self.node.metrics.unrelieved_disks.lock().clone(),
            ..LeaderReport::default()
        };

        let catalog = &self.node.catalog;
        // Without the catalog's quorum, a restarted peer may use its stored catalog only if that is as new as the
        // version that running nodes vouch for.
        if catalog.isolation.reach() != Reach::Catalog && catalog.trust.evidence().may_vouch() {
            header.vouched_catalog_version = Some(catalog.read(Catalog::version));
        }
        if is_left_behind(&self.node) {
            header.disk_stalled = true;
            // Without an address, no node lists this one as a broker or as the controller.
            header.kafka_address.clear();
            header.listeners.iter_mut().for_each(|listener| listener.kafka_address.clear());
        }
        header
    }
}

/// The nodes that have or are getting a replica of a consumer group shard.
fn nodes_with_shards(catalog: &Catalog) -> BTreeSet<NodeId> {
    let shards = catalog.topics().groups_topic().into_iter().flat_map(|topic| catalog.placement().sets_of(topic));
    shards.flat_map(|set| set.replicas.iter().chain(set.target()).chain(&set.abandoned).copied()).collect()
}

/// Waits until one of the links is up.
async fn any_up(links: &[Link]) {
    while !links.iter().any(Link::is_up) {
        tokio::time::sleep(LINK_CHECK_INTERVAL).await;
    }
}

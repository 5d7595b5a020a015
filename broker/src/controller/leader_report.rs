//! This node's periodic report to the other nodes: the groups that it leads, and whether its disk is nearly full.
//! A group that has lost its quorum is left out, so that no node names a leader that can't commit.

use std::{sync::Arc, time::Duration};

use busbar_peer::{
    Leaders as LeaderReport,
    frame::Body,
    leaders::{Bounds, Led},
};
use busbar_proto::{GroupId, NodeId, Term};

use super::disk_stall::is_left_behind;
use crate::{
    cluster::{LocalNode, LocalReplica, in_sync},
    raft::network::link::{Lane, Link},
    telemetry::VERSION,
};

const REPORT_INTERVAL: Duration = Duration::from_millis(1000);

/// The interval while a follower is about to be in sync.
const JOINING_INTERVAL: Duration = Duration::from_millis(50);

/// The minimum time between two reports.
const REPORT_GAP_MIN: Duration = Duration::from_millis(10);

/// The gap also grows by this much for each local replica, because a report visits all of them.
const REPORT_GAP_PER_REPLICA: Duration = Duration::from_micros(20);

/// How often the links that were down at the last report are checked.
const LINK_CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// Sends the report every second, and earlier when a leadership or the catalog changes or a link comes up.
pub(crate) struct LeaderReporter {
    node: Arc<LocalNode>,
}

impl LeaderReporter {
    pub(crate) fn new(node: Arc<LocalNode>) -> Self {
        Self { node }
    }

    pub(crate) async fn run(self) {
        let mut applied = self.node.catalog.group().machine().watch();
        let mut version = self.node.catalog.read(|catalog| catalog.version());
        loop {
            let start = self.node.clock.now();
            let missed = self.send_report();
            self.node.followers.forget_unchecked(start);
            let interval = if self.node.followers.is_any_joining() { JOINING_INTERVAL } else { REPORT_INTERVAL };
            self.node.leaders.expire(self.node.clock.now());
            // A report lists every group that this node leads. The gap merges a burst of changes, such as a failover or
            // a new topic with a thousand partitions, into one report.
            let replicas = u32::try_from(self.node.replicas.count()).unwrap_or(u32::MAX);
            tokio::time::sleep((REPORT_GAP_PER_REPLICA * replicas).clamp(REPORT_GAP_MIN, REPORT_INTERVAL / 2)).await;
            tokio::select! {
                () = self.node.leaders.report_requested() => {}
                // Watchers must see a catalog change, and new nodes need a report.
                _ = applied.changed() => {}
                () = any_up(&missed), if !missed.is_empty() => {}
                () = tokio::time::sleep(interval) => {}
            }
            let now = self.node.catalog.read(|catalog| catalog.version());
            if now != version {
                version = now;
                self.node.leaders.notify_watchers();
            }
        }
    }

    /// The groups that this node leads and that have a quorum.
    fn led_groups(&self) -> Vec<Led> {
        let (local, now) = (self.node.replicas.all(), self.node.clock.now());
        let has_consumer_groups = self.node.catalog.read(|catalog| catalog.topics().groups_topic().is_some());
        let with_quorum = local.iter().filter(|replica| self.node.leaders.leads_with_quorum(replica.group(), now));
        with_quorum
            .filter_map(|replica| {
                let term = Some(replica.group().leadership()).filter(|leadership| leadership.is_self)?.term.get();
                let in_sync = in_sync::replicas(&self.node, replica.group(), &replica.group().lags());
                let led = Led { group: replica.group_id().get(), term, in_sync, ..Led::default() };
                Some(if has_consumer_groups { with_bounds(led, replica) } else { led })
            })
            .collect()
    }

    /// Returns the links that were down, and so did not carry the report.
    fn send_report(&self) -> Vec<Link> {
        let report = LeaderReport {
            led: self.led_groups(),
            disk_full: self.node.admission.disk.is_low(),
            feature_level: self.node.supported_level().into(),
            version: VERSION.to_owned(),
            // Without an address, no node lists this one as a broker or as the controller.
            kafka_address: self
                .node
                .advertised
                .kafka
                .clone()
                .filter(|_| !is_left_behind(&self.node))
                .unwrap_or_default(),
        };
        self.node.leaders.record_supported_level(self.node.id(), self.node.supported_level());
        self.node.leaders.record_details(self.node.id(), &report);
        let led = report.led.iter().map(|led| (GroupId::new(led.group), Term::new(led.term)));
        self.node.leaders.report(self.node.id(), self.node.clock.now(), led);
        let others: Vec<NodeId> = self.node.catalog.read(|catalog| catalog.nodes().ids().collect());
        self.node.leaders.expect(self.node.clock.now(), others.iter().copied());
        let mut missed = Vec::new();
        for other in others.into_iter().filter(|other| *other != self.node.id()) {
            let link = self.node.links.get(other, Lane::Control);
            match link.is_up() {
                true => link.notify(GroupId::CATALOG, 0, Body::Leaders(report.clone())),
                false => missed.push(link),
            }
        }
        missed
    }
}

/// Adds the offsets from which other nodes compute the lag of consumer groups.
fn with_bounds(led: Led, replica: &LocalReplica) -> Led {
    match replica.bounds()[..] {
        [(_, start, end)] => Led { log_start: start.get(), high_watermark: end.get(), ..led },
        ref shared => {
            let with_records = shared.iter().filter(|(_, _, end)| end.get() > 0);
            let partitions = with_records.map(|(partition, start, end)| Bounds {
                partition: partition.get(),
                log_start: start.get(),
                high_watermark: end.get(),
            });
            Led { partitions: partitions.collect(), ..led }
        }
    }
}

/// Waits until one of the links is up.
async fn any_up(links: &[Link]) {
    while !links.iter().any(Link::is_up) {
        tokio::time::sleep(LINK_CHECK_INTERVAL).await;
    }
}

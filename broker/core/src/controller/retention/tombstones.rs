//! Tombstone horizons of compacted partitions. Each follower reports how far it has compacted, and the leader proposes
//! the horizon that holds for all replicas.
//!
//! Dropping a tombstone while any replica still has an older record of the key could bring that record back.

use std::{sync::Arc, time::Duration};

use busbar_machine::partition::TombstoneHorizon;
use busbar_peer::{Cleaned, cleaned, frame::Body};
use busbar_proto::{GroupId, NodeId, Offset, PartitionId};

use super::compaction::{compacted_replicas, compaction_options, tombstone_time_ms};
use crate::{
    cluster::{LocalNode, LocalReplica},
    partition::compactor::TombstoneReport,
    raft::network::link::Lane,
};

/// A proposal waits indefinitely for a quorum. This timeout keeps one partition from blocking the others.
const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(10);

/// Sends this node's tombstone reports and advances the horizons of the partitions that it leads.
pub(crate) struct TombstoneController {
    node: Arc<LocalNode>,
}

impl TombstoneController {
    pub(crate) fn new(node: Arc<LocalNode>) -> Self {
        Self { node }
    }

    pub(crate) async fn run(self) {
        loop {
            tokio::time::sleep(Duration::from_millis(self.node.config.compaction.check_interval_ms.get())).await;
            for replica in compacted_replicas(&self.node) {
                let group = replica.group_id();
                if let Some((leader, report)) = replica.compactor().tombstone_report() {
                    self.node.links.get(leader, Lane::Control).notify(group, 0, Body::Cleaned(report_to_wire(report)));
                }

                let options = compaction_options(&self.node, &replica);
                let now_ms = tombstone_time_ms(&self.node, &options);
                let stamp_ms = self.node.clock.unix_ms();
                let advanced = replica.set_horizons(replica.compactor().next_horizons(&options, now_ms, stamp_ms));
                match tokio::time::timeout(PROPOSAL_TIMEOUT, advanced).await {
                    Ok(Ok(())) => {}
                    Ok(Err(error)) => tracing::debug!(%group, %error, "the tombstone horizon was not advanced"),
                    Err(_) => tracing::debug!(%group, "the tombstone horizon is waiting for a quorum"),
                }
            }
        }
    }
}

/// Records the report of node `from` about its replica of a compacted partition.
pub(crate) fn receive_report(local: &LocalNode, from: NodeId, group: GroupId, report: Cleaned) {
    if let Some(replica) = local.replicas.get(group).and_then(LocalReplica::into_set) {
        replica.compactor().record_tombstone_report(from, &report_from_wire(report));
    }
}

/// A report has a horizon for each partition of the Raft group, under the key `None` if the group has only one.
/// `blocked` lists the tombstones below the horizon that must stay, because their key still has an older record.
fn report_from_wire(report: Cleaned) -> TombstoneReport {
    let horizon = |examined: u64, blocked: Vec<u64>| TombstoneHorizon {
        offset: Offset::new(examined),
        stamped_ms: 0,
        blocked: blocked.into_iter().map(Offset::new).collect(),
    };
    if report.partitions.is_empty() {
        return [(None, horizon(report.examined, report.blocked))].into();
    }

    let partitions = report.partitions.into_iter();
    partitions.map(|it| (Some(PartitionId::new(it.partition)), horizon(it.examined, it.blocked))).collect()
}

fn report_to_wire(report: TombstoneReport) -> Cleaned {
    let mut wire = Cleaned::default();
    for (slot, horizon) in report {
        let examined = horizon.offset.get();
        let blocked = horizon.blocked.iter().map(|offset| offset.get()).collect();
        match slot {
            None => {
                wire.examined = examined;
                wire.blocked = blocked;
            }
            Some(id) => wire.partitions.push(cleaned::Partition { partition: id.get(), examined, blocked }),
        }
    }
    wire
}

//! The replicas' agreement on which tombstones may be removed. Each replica reports its result for each partition to the
//! leader, and the leader writes the horizons that hold for all of them to the log.
//!
//! If one replica removed a tombstone while another still had an older record of the key, the deleted key could come
//! back. A *tombstone horizon* is the offset below which all replicas have compacted, so that tombstones there may be
//! removed.

use std::collections::BTreeMap;

use busbar_machine::partition::{PartitionMachine, Slot, TombstoneHorizon};
use busbar_proto::NodeId;

use super::{CompactionOptions, Compactor};
use crate::env::clock::FUTURE_MS;

/// How far one replica has compacted. A partition that is not listed keeps its tombstones.
pub type TombstoneReport = BTreeMap<Slot, TombstoneHorizon>;

/// Lowers a new horizon to the end of what is in the bucket, because older records of a tombstone's key are there.
/// Returns whether the horizon is still worth proposing.
pub(in crate::partition) fn limit_to_uploaded(horizon: &mut TombstoneHorizon, state: &PartitionMachine) -> bool {
    let uploaded = state.upload_start();
    if horizon.offset <= uploaded {
        return true;
    }
    horizon.offset = uploaded;
    horizon.blocked.retain(|offset| *offset < uploaded);
    uploaded > state.tombstone_horizon().offset
}

impl Compactor {
    /// The leader and this replica's report for it. `None` on the leader itself, while either is unknown, and after
    /// a restore until the replica has caught up.
    pub fn tombstone_report(&self) -> Option<(NodeId, TombstoneReport)> {
        let leader = self.group.leadership();
        let leader = leader.leader.filter(|_| !leader.is_self && !self.group.is_catching_up())?;
        let report = self.current_state().report.clone();
        (!report.is_empty()).then_some((leader, report))
    }

    /// Records another replica's report.
    pub fn record_tombstone_report(&self, node: NodeId, report: &TombstoneReport) {
        // Normalize the report like agreed horizons, sorted and within bounds, whatever the peer sent.
        let report = report.iter().filter_map(|(slot, it)| Some((*slot, TombstoneHorizon::merge([it], 0)?))).collect();
        let members_at = self.group.members_at();
        self.state.lock().peer_reports.insert(node, (members_at, report));
    }

    /// On the leader, the horizons to propose, by ascending partition. A partition gets a new horizon if all members
    /// have reported, the horizon frees more tombstones, and the previous horizon has been fully processed. New
    /// horizons are stamped with `stamp_ms`, and the age of the previous one is measured at `now_ms`.
    pub fn next_horizons(
        &self,
        options: &CompactionOptions,
        now_ms: i64,
        stamp_ms: i64,
    ) -> Vec<(Slot, TombstoneHorizon)> {
        if !self.group.leadership().is_self {
            self.state.lock().peer_reports.clear();
            return Vec::new();
        }

        let (voters, learners) = self.group.members();
        let mut state = self.current_state();
        // A restored node has another copy than the one that it reported on.
        state.peer_reports.retain(|node, _| !self.group.is_follower_catching_up(*node));

        let members_at = self.group.members_at();
        let report_of = |node: &NodeId| {
            if *node == self.group.node() {
                return Some(&state.report);
            }
            // A report from under another membership may be about a copy that the node no longer has.
            let (reported_under, report) = state.peer_reports.get(node)?;
            (*reported_under == members_at).then_some(report)
        };

        let set = self.group.machine().read();
        let mut proposals = Vec::new();
        for (slot, machine) in set.partitions() {
            let previous = machine.tombstone_horizon();

            // A time in the future would keep all tombstones until then, so the same horizon is stamped again.
            if previous.stamped_ms.saturating_sub(stamp_ms) > FUTURE_MS {
                proposals.push((slot, TombstoneHorizon { stamped_ms: stamp_ms, ..previous.clone() }));
                continue;
            }

            // Every member must have reported on this partition. The merged horizon holds for all of them.
            let reports: Option<Vec<_>> =
                voters.iter().chain(&learners).map(|node| report_of(node)?.get(&slot)).collect();
            let Some(reports) = reports else { continue };
            let Some(agreed) = TombstoneHorizon::merge(reports, stamp_ms) else { continue };
            let Some(last_scan) = state.scanned.get(&slot) else { continue };

            // A new horizon restarts the tombstones' retention time, so the previous one must have done its work.
            let is_previous_done =
                previous.retention_passed(now_ms, options.delete_retention_ms) && !last_scan.findings.is_pending();
            let is_in_range = (previous.offset..=machine.next_offset()).contains(&agreed.offset);
            if is_previous_done && is_in_range && last_scan.findings.covers_more(&agreed, previous) {
                proposals.push((slot, agreed));
            }
        }
        proposals
    }
}

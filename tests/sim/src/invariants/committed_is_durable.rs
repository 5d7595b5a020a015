//! A committed entry is durable on at least two nodes, and a node never loses one that it has on disk. This is what an
//! acknowledgement promises with three replicas and fsync durability; other groups are skipped. A restore takes entries
//! from one node, which must have them again before it counts as caught up.

use std::collections::{BTreeMap, BTreeSet};

use busbar_proto::{GroupId, LogIndex, NodeId};
use busbar_storage::LogEngine;

use super::{GroupOnNode, GroupView, Invariant, NodeView};
use crate::workload::REPLICAS;

/// One group across all nodes.
#[derive(Default)]
struct Known {
    /// The highest commit index that any node has known.
    committed: u64,
    /// The last durable index seen on each node.
    durable: BTreeMap<NodeId, u64>,
    /// The last durable index of each node before it was restored. A leader may still count it.
    lost: BTreeMap<NodeId, u64>,
    /// The voters, and the index of their membership entry.
    voters: Option<(LogIndex, BTreeSet<NodeId>)>,
    /// Voters and learners.
    members: BTreeSet<NodeId>,
    /// The commit index at the last check.
    checked: u64,
    /// Whether a replica has been closed since the commit index last rose. It may have acknowledged an entry and been
    /// deleted between two checks.
    has_closed_replica: bool,
}

#[derive(Default)]
pub(super) struct CommittedIsDurable {
    groups: BTreeMap<GroupId, Known>,
    /// The last index that each node must keep.
    kept: BTreeMap<GroupOnNode, u64>,
    /// The restored replicas that may lack kept entries, and whether each was catching up at the last check.
    restored: BTreeMap<GroupOnNode, bool>,
    /// The groups that acknowledge from memory.
    lazy: BTreeSet<GroupId>,
    /// Each node's run and open groups at the last check.
    open: BTreeMap<NodeId, (u32, Vec<GroupId>)>,
}

impl Invariant for CommittedIsDurable {
    fn restored(&mut self, node: NodeId) {
        for (id, known) in &mut self.groups {
            let lost = known.lost.entry(node).or_default();
            *lost = known.durable.get(&node).map_or(*lost, |durable| *durable.max(lost));
            self.restored.insert((*id, node), false);
        }
    }

    fn node(&mut self, seen: &NodeView<'_>) -> Result<(), String> {
        self.lazy.extend(seen.sets.iter().filter(|set| !set.is_fsynced()).map(|set| set.group_id()));

        let open = || seen.sets.iter().map(|set| set.group_id());
        let (run, before) = self.open.entry(seen.node.id()).or_default();
        if *run == seen.run && open().eq(before.iter().copied()) {
            return Ok(());
        }

        // A restart closes replicas too, but `logs` still sees those.
        let closed = before.iter().filter(|id| *run == seen.run && !open().any(|open| open == **id));
        for id in closed {
            self.groups.entry(*id).or_default().has_closed_replica = true;
        }
        *run = seen.run;
        *before = open().collect();
        Ok(())
    }

    fn group(&mut self, seen: &GroupView<'_>) -> Result<(), String> {
        let id = seen.group.id();
        let node = seen.node;
        let log = seen.group.log();
        if self.lazy.contains(&id) {
            return Ok(());
        }
        let known = self.groups.entry(id).or_default();
        let agreed_at = seen.group.members_at();
        if seen.leadership.is_self && known.voters.as_ref().is_none_or(|(at, _)| *at < agreed_at) {
            let (voters, learners) = seen.group.members();
            known.members = &voters | &learners;
            self.kept.retain(|(group, node), _| *group != id || known.members.contains(node));
            known.voters = Some((agreed_at, voters));
        }
        let at = |position: Option<busbar_proto::LogPosition>| position.map_or(0, |at| at.index.get());
        known.committed = known.committed.max(at(seen.progress.committed));
        let durable = log.durable_index().unwrap_or(0).max(at(seen.progress.purged));
        known.durable.insert(node, durable.max(known.lost.get(&node).copied().unwrap_or(0)));
        if known.voters.is_some() && !known.members.contains(&node) {
            return Ok(()); // a removed member may delete its log, and rejoins empty
        }
        let kept = self.kept.entry((id, node)).or_default();
        let last = log.state().last.map_or(0, |last| last.index).max(at(seen.progress.purged));
        if seen.group.is_catching_up() {
            // Until it has caught up, the replica of a compacted topic may be discarded and copied again.
            self.restored.insert((id, node), true);
            return Ok(());
        }
        if let Some(was_catching_up) = self.restored.get(&(id, node)) {
            // Until a peer tells the node, it knows nothing of the restore.
            if !was_catching_up && last < *kept {
                return Ok(());
            }
            self.restored.remove(&(id, node));
        }
        if last < *kept {
            return Err(format!(
                "node {node} had stored entry {kept} of group {id}, which is committed, and ends at {last}"
            ));
        }
        // Only up to the node's own commit index: beyond it, the node may hold a different entry from the committed
        // one.
        *kept = (*kept).max(durable.min(at(seen.progress.committed)));
        Ok(())
    }

    /// A node may acknowledge an entry and exit before the next check.
    fn logs(&mut self, node: NodeId, logs: &LogEngine) {
        for (id, known) in &mut self.groups {
            let log = logs.find(busbar_storage::GroupId(id.get()));
            if let Some(durable) = log.and_then(|log| log.durable_index()) {
                let before = known.durable.entry(node).or_default();
                *before = durable.max(*before);
            }
        }
    }

    fn world(&mut self) -> Result<(), String> {
        for (id, known) in &mut self.groups {
            let is_replicated = known.voters.as_ref().is_some_and(|(_, voters)| voters.len() >= REPLICAS);
            if known.committed == known.checked || !is_replicated {
                continue;
            }
            known.checked = known.committed;
            if std::mem::take(&mut known.has_closed_replica) {
                continue;
            }

            let holders = known.durable.values().filter(|durable| **durable >= known.committed).count();
            if holders < 2 {
                let at = known.committed;
                let durable = &known.durable;
                return Err(format!("entry {at} of group {id} is committed and on {holders} disks: {durable:?}"));
            }
        }
        Ok(())
    }
}

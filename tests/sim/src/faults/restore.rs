//! Restores a node from an older copy of its disk, taken while it ran.
//!
//! Invariant: a restore stays within what the brokers promise to survive (docs/internals/decisions/0029). Every peer
//! has heard from the node since the copy, and no deposed leader still believes that it leads.

use std::{collections::BTreeMap, path::Path, time::Duration};

use busbar_proto::GroupId;
use busbar_raft::Leadership;
use busbar_storage::sim::{Loss, SimVfs};
use serde_json::Value;

use super::{Fault, Kind, Victim};
use crate::{machine::Machine, net::MachineId, rng::SimRng, world::World};

/// Adds a copy of `victim`, and a restore a few seconds later. Mostly `lagging` is down just before the restore and a
/// leader just after it, so that the two nodes with the shortest logs are a quorum. Returns the time of the restore.
pub(super) fn plan(
    plan: &mut Vec<Fault>,
    rng: &mut SimRng,
    mut at: Duration,
    [victim, lagging]: [MachineId; 2],
) -> Duration {
    plan.push(Fault { at, lasts: Duration::ZERO, kind: Kind::Copy(victim) });
    at += rng.ms(2_500..4_000);
    let is_hard = rng.percent(75);
    if is_hard {
        let lasts = rng.ms(1_000..3_000);
        plan.push(Fault { at, lasts, kind: Kind::Kill(Victim::Node(lagging)) });
        at += lasts - rng.ms(0..200);
    }
    plan.push(Fault { at, lasts: rng.ms(100..1_500), kind: Kind::Restore(victim) });
    if is_hard {
        plan.push(Fault { at, lasts: rng.ms(2_000..6_000), kind: Kind::Kill(Victim::Leader) });
    }
    at
}

/// Copies the disk of a node that has its replicas. Returns the machine, if it did.
pub(super) fn copy(machine: &Machine) -> Vec<MachineId> {
    if machine.node().is_none_or(|node| node.broker().partitions().is_empty()) {
        return Vec::new();
    }
    machine.disk.take_copy();
    vec![machine.machine_id]
}

/// Kills the node and puts the copy in place of its disk. Returns the machine, if it did.
pub(super) fn restore(machine: &mut Machine) -> Vec<MachineId> {
    if machine.node().is_none() || machine.disk.copied_files().is_none() {
        return Vec::new();
    }
    machine.crash(Loss::None);
    machine.disk.restore_copy();
    vec![machine.machine_id]
}

/// Whether the node on `victim` can be restored now.
pub(super) fn is_due(world: &World, victim: MachineId) -> bool {
    let Some(machine) = world.machines.iter().find(|machine| machine.machine_id == victim) else { return false };
    let (Some(copy), Some(node)) = (machine.disk.copied_files(), machine.node()) else { return false };
    let terms = leaderships(machine);
    world.machines.iter().filter(|peer| peer.machine_id != victim).all(|peer| {
        let is_deposed = |(group, own): (GroupId, Leadership)| {
            own.is_self && terms.get(&group).is_some_and(|known| known.term > own.term)
        };
        // No node is replaced in a run with restores, so a machine's number is its node's id.
        let remembered = counter(&peer.disk.sim_files(), "seen", node.id().get());
        remembered > counter(&copy, "own", peer.machine_id.0.into()) && !leaderships(peer).into_iter().any(is_deposed)
    })
}

fn leaderships(machine: &Machine) -> BTreeMap<GroupId, Leadership> {
    let Some(node) = machine.node() else { return BTreeMap::new() };
    let broker = node.broker();
    let mut all = BTreeMap::from([(GroupId::CATALOG, broker.catalog().group().leadership())]);
    all.extend(broker.partitions().iter().map(|replica| (replica.group_id(), replica.group().leadership())));
    all.extend(broker.shards().iter().map(|shard| (shard.group().id(), shard.group().leadership())));
    all
}

/// A node's stored counter of this kind for `peer`.
fn counter(files: &SimVfs, kind: &str, peer: u64) -> u64 {
    let read = |path: &str| {
        let text = String::from_utf8(files.content(Path::new(path))?).ok()?;
        serde_json::from_str::<Value>(text.split_once(' ')?.1).ok()?["state"][kind][peer.to_string()].as_u64()
    };
    ["/data/log/counters-0", "/data/log/counters-1"].into_iter().filter_map(read).max().unwrap_or(0)
}

//! Faults that confuse nodes with each other: changed addresses, and a first node that comes back empty.

use busbar_broker::config::HostPort;

use super::{Fault, Kind, Victim};
use crate::{machine::Machine, net::MachineId, rng::SimRng, world::World};

/// The share of kills after which the victims have other addresses, and the share of those that hit all nodes.
const NEW_ADDRESSES_PERCENT: u64 = 30;
const ALL_NODES_PERCENT: u64 = 30;
/// The share of lost disks after which the node bootstraps a cluster alone.
const FIRST_NODE_PERCENT: u64 = 50;
/// The probability that several victims take each other's addresses.
const SWAP_PERCENT: u64 = 50;

/// Turns some of a plan's kills and lost disks into these faults.
pub(super) fn vary(plan: &mut [Fault], rng: &mut SimRng) {
    for fault in plan {
        fault.kind = match fault.kind {
            Kind::Kill(victim) if rng.percent(NEW_ADDRESSES_PERCENT) => {
                Kind::NewAddresses(if rng.percent(ALL_NODES_PERCENT) { Victim::All } else { victim })
            }
            Kind::LostDisk(machine_id) if rng.percent(FIRST_NODE_PERCENT) => Kind::WipedFirstNode(machine_id),
            kind => kind,
        };
    }
}

/// Gives stopped nodes other addresses. Every configuration is updated, which a running node reads at its next start.
pub(super) fn change_addresses(world: &mut World, stopped: &[MachineId], rng: &mut SimRng) {
    // A pod keeps its name.
    if world.machines.iter_mut().any(|machine| !machine.config_mut().cluster.seeds.is_empty()) {
        return;
    }
    // An empty node at an address that no peer knows is a new cluster by any measure.
    let moved: Vec<MachineId> = stopped.iter().copied().filter(|id| !world.machine(*id).has_lost_data()).collect();
    let old: Vec<String> = moved.iter().map(|id| world.machine(*id).address().host().to_owned()).collect();
    let mut new = old.clone();
    if new.len() > 1 && rng.percent(SWAP_PERCENT) {
        new.rotate_left(1);
    } else {
        new.fill_with(|| format!("moved-{:x}", rng.draw()));
    }
    let rename = |address: &mut HostPort| {
        if let Some(at) = old.iter().position(|host| host == address.host()) {
            *address = HostPort::new(&new[at], address.port());
        }
    };
    moved.iter().for_each(|id| world.machine(*id).has_moved = true);
    for config in world.machines.iter_mut().map(Machine::config_mut) {
        let initial = config.cluster.initial_nodes.iter_mut();
        let initial = initial.flat_map(|node| [&mut node.address, &mut node.peer_address]);
        let own = [&mut config.listen.address, &mut config.listen.peer_address];
        initial.chain(own).chain(&mut config.cluster.join).for_each(&rename);
    }
}

/// Empties the disk of a stopped node, and configures it like the first node of a cluster that grew by joins: with no
/// peer. Only its peers can then tell it of their cluster, so a node that has moved keeps them: they may not know its
/// address yet.
pub(super) fn wipe_first_node(machine: &mut Machine) {
    machine.lose_disk();
    if !machine.has_moved {
        machine.config_mut().cluster.initial_nodes.clear();
    }
}

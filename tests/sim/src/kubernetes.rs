//! Nodes that run as the Helm chart runs them: with one configuration, fixed addresses, replacement and safe stops.
//!
//! Such a run gets three more phases. It founds the cluster under faults, stops all nodes at once, and in the end wipes
//! all but one. Invariants: there is never a second cluster, and no two disks run under one node id.

use std::{collections::BTreeMap, time::Duration};

use busbar_broker::config::Millis;
use busbar_proto::NodeId;
use busbar_storage::sim::Loss;

use crate::{
    machine::Machine,
    net::{LinkConditions, MachineId},
    outcome::Failure,
    replicas,
    rng::SimRng,
    timeline::Timeline,
    world::World,
};

const SEEDS: usize = 3;
/// Longer than a roll of all nodes takes.
const STOP_WAIT: Millis = Millis::new(60_000);
/// The ranges, in milliseconds, of the time with faults, and of the time between two of them.
const FAULTS_MS: std::ops::Range<u64> = 1_000..8_000;
const BETWEEN_FAULTS_MS: std::ops::Range<u64> = 1..500;
/// Founders that have voted for a lost one wait for a minute.
const FOUNDING_LIMIT: Duration = Duration::from_secs(150);
/// How long the wiped nodes get to found a second cluster.
const WIPED_FOR: Duration = Duration::from_secs(8);
const CHECK_INTERVAL: Duration = Duration::from_millis(10);

/// What the nodes have shown so far.
#[derive(Default)]
struct OneCluster {
    cluster_id: Option<String>,
    /// The machine of each node, and how often that was wiped before.
    disks: BTreeMap<NodeId, (MachineId, u32)>,
    wipes: BTreeMap<MachineId, u32>,
}

/// Gives all machines the same configuration, but for their addresses.
pub fn configure(machines: &mut [Machine]) {
    let seeds: Vec<_> = machines.iter().take(SEEDS).map(|machine| machine.peer_address().clone()).collect();
    for config in machines.iter_mut().map(Machine::config_mut) {
        config.node.id = None;
        config.node.stop_wait_ms = STOP_WAIT;
        config.cluster.initial_nodes.clear();
        config.cluster.seeds = seeds.clone();
        config.cluster.replace_dead_node = true;
    }
}

/// Starts the empty nodes under crashes and cut links, and wipes one of them now and then. All must end up in one cluster.
pub fn found(world: &mut World, rng: &mut SimRng, timeline: &mut Timeline) -> Result<(), Failure> {
    let mut seen = OneCluster::default();
    let weak = any_machine(world, rng);
    let until = world.now() + rng.ms(FAULTS_MS);
    while world.now() < until {
        let one = any_machine(world, rng);
        let other = any_machine(world, rng);
        let what = match rng.within(0..10) {
            0 => {
                world.machine(one).crash(Loss::Some(rng.draw()));
                format!("machine {} crashes", one.0)
            }
            1 | 2 => {
                seen.wipe(world, weak);
                world.machine(weak).start();
                format!("machine {} is wiped", weak.0)
            }
            3 if one != other => {
                world.network.set_conditions(one, other, LinkConditions::cut());
                format!("the link from {} to {} is cut", one.0, other.0)
            }
            4 => {
                world.network.heal();
                "all links work".to_owned()
            }
            _ => {
                world.machines.iter_mut().filter(|_| rng.percent(70)).for_each(start_if_off);
                continue;
            }
        };
        timeline.note(what);
        seen.run_for(world, rng.ms(BETWEEN_FAULTS_MS))?;
    }
    world.network.heal();
    let limit = world.now() + FOUNDING_LIMIT;
    while !is_complete(&world.machines) {
        if world.now() > limit {
            return Err(Failure::Liveness(format!(
                "the seeds found no cluster{}",
                replicas::describe(&world.machines)
            )));
        }
        for machine in &mut world.machines {
            machine.ended().inspect(|reason| timeline.note(format!("a node has exited: {reason}")));
            start_if_off(machine);
        }
        seen.run_for(world, CHECK_INTERVAL)?;
    }
    timeline.note(format!("the seeds have founded a cluster of the nodes {:?}", ids(&world.machines)));
    Ok(())
}

/// Wipes all machines but one, which must keep them from founding another cluster. A seed does that even while it is
/// down. Any other node must reach them.
pub fn wipe_all_but_one(world: &mut World, rng: &mut SimRng, timeline: &mut Timeline) -> Result<(), Failure> {
    let mut seen = OneCluster::default();
    let survivor = any_machine(world, rng);
    seen.check(&world.machines)?;
    let is_down = usize::from(survivor.0) <= SEEDS && rng.percent(70);
    timeline.note(format!(
        "all machines are wiped but {}, which is {}",
        survivor.0,
        if is_down { "down" } else { "up" }
    ));
    let wiped: Vec<_> = world.machines.iter().map(|machine| machine.machine_id).filter(|id| *id != survivor).collect();
    wiped.iter().for_each(|machine_id| seen.wipe(world, *machine_id));
    if is_down {
        world.machine(survivor).crash(Loss::None);
    }
    seen.run_for(world, rng.ms(BETWEEN_FAULTS_MS))?;
    wiped.iter().for_each(|machine_id| world.machine(*machine_id).start());
    seen.run_for(world, WIPED_FOR / 2)?;
    start_if_off(world.machine(survivor));
    seen.run_for(world, WIPED_FOR / 2)
}

/// Checks, while all nodes have been told to stop, that each Raft group has a quorum of running voters.
pub fn check_quorums(machines: &[Machine]) -> Result<(), String> {
    let running = ids(machines);
    let Some(node) = machines.iter().find_map(Machine::node) else { return Err("no node runs".to_owned()) };
    let catalog = node.broker().catalog();
    let mut groups: Vec<Vec<NodeId>> = vec![catalog.group().members().0.into_iter().collect()];
    catalog.read(|catalog| groups.extend(catalog.placement().sets().map(|set| set.replicas.clone())));
    let has_quorum = |voters: &&Vec<NodeId>| voters.iter().filter(|id| running.contains(id)).count() * 2 > voters.len();
    match groups.iter().filter(|voters| voters.len() > 2).find(|voters| !has_quorum(voters)) {
        Some(voters) => Err(format!("safe stops have left the nodes {running:?}, which are no quorum of {voters:?}")),
        None => Ok(()),
    }
}

/// Whether all nodes are ready, and each lists exactly them, with the largest odd number of them as the voters.
pub fn is_complete(machines: &[Machine]) -> bool {
    let ids = ids(machines);
    let lists_all = |machine: &Machine| {
        machine.node().is_some_and(|node| {
            let catalog = node.broker().catalog();
            let (voters, _) = node.broker().catalog().group().members();
            catalog.read(|catalog| catalog.nodes().ids().eq(ids.iter().copied()))
                && catalog.read(|catalog| catalog.placement().sets().all(|set| set.moving_to.is_none()))
                && voters.iter().filter(|voter| ids.contains(voter)).count() == ((ids.len() - 1) | 1)
        })
    };
    machines.iter().all(|machine| machine.is_ready() && !machine.is_stopping() && lists_all(machine))
}

impl OneCluster {
    fn wipe(&mut self, world: &mut World, machine_id: MachineId) {
        world.machine(machine_id).crash(Loss::All);
        world.machine(machine_id).lose_disk();
        *self.wipes.entry(machine_id).or_default() += 1;
    }

    fn run_for(&mut self, world: &mut World, time: Duration) -> Result<(), Failure> {
        let end = world.now() + time;
        while world.now() < end {
            world.step(end);
            self.check(&world.machines)?;
        }
        Ok(())
    }

    /// A node counts from when it has applied a cluster id. Until then no quorum may have known it.
    fn check(&mut self, machines: &[Machine]) -> Result<(), Failure> {
        for machine in machines {
            let Some(node) = machine.node() else { continue };
            let Some(found) = node.broker().catalog().read(|it| it.incarnation().map(str::to_owned)) else { continue };
            let first = self.cluster_id.get_or_insert_with(|| found.clone());
            if *first != found {
                return Err(Failure::Invariant(format!("two clusters: {first}, and {found} on node {}", node.id())));
            }
            let disk = (machine.machine_id, self.wipes.get(&machine.machine_id).copied().unwrap_or(0));
            if *self.disks.entry(node.id()).or_insert(disk) != disk {
                return Err(Failure::Invariant(format!("two disks have run as node {}", node.id())));
            }
        }
        Ok(())
    }
}

fn any_machine(world: &World, rng: &mut SimRng) -> MachineId {
    rng.pick(&world.machines).machine_id
}

fn start_if_off(machine: &mut Machine) {
    if machine.ended().is_some() {
        machine.crash(Loss::None);
    }
    if !machine.is_on() {
        machine.start();
    }
}

/// The ids of the running nodes, ascending.
fn ids(machines: &[Machine]) -> Vec<NodeId> {
    let mut ids: Vec<NodeId> = machines.iter().filter_map(Machine::node).map(|node| node.id()).collect();
    ids.sort_unstable();
    ids
}

//! Carries out a plan: strikes, and mends what is over.

use std::{collections::BTreeMap, time::Duration};

use busbar_storage::sim::Loss;

use super::{
    Fault, Kind, Victim, blocks,
    rot::{ends, rot, tear},
};
use crate::{
    dice::Dice,
    net::{CLIENTS, Place, Weather},
    workload::Bench,
    world::World,
};

/// See the module.
#[derive(Debug, Default)]
pub struct Trouble {
    /// What ends when: the order of two that end at once is that of their beginnings.
    ends: BTreeMap<(Duration, usize), (Kind, Vec<Place>)>,
    begun: usize,
}

impl Trouble {
    /// Begins a fault; whom it met, nobody when it could not be.
    pub fn begin(&mut self, world: &mut World, bench: &Bench, dice: &mut Dice, fault: Fault) -> Vec<Place> {
        let met = strike(world, bench, dice, fault);
        if !met.is_empty() {
            self.begun += 1;
            self.ends.insert((world.now() + fault.lasts, self.begun), (fault.kind, met.clone()));
        }
        met
    }

    /// When something ends next.
    pub fn next_end(&self) -> Option<Duration> {
        self.ends.first_key_value().map(|((at, _), _)| *at)
    }

    /// Ends what is due by `now`; what ended.
    pub fn end_due(&mut self, world: &mut World, now: Duration) -> Vec<(Kind, Vec<Place>)> {
        let mut ended = Vec::new();
        while self.next_end().is_some_and(|at| at <= now) {
            let Some((_, (kind, places))) = self.ends.pop_first() else { break };
            repair(world, kind, &places);
            ended.push((kind, places));
        }
        ended
    }
}

fn strike(world: &mut World, bench: &Bench, dice: &mut Dice, fault: Fault) -> Vec<Place> {
    match fault.kind {
        Kind::Kill(victim) => crash(world, victim, || Loss::None),
        Kind::PowerLoss(victim) => lose_power(world, victim, || any_loss(dice)),
        Kind::Wreck(victim) => {
            let machines = world.machines.len();
            let written = on(world, victim).into_iter().map(|place| (place, ends(world.machine(place))));
            let written: Vec<_> = written.collect();
            let met = lose_power(world, victim, || any_loss(dice));
            written.iter().for_each(|(place, ends)| tear(world.machine(*place), machines, ends, dice));
            met
        }
        Kind::AtCheckpoint(place) => lose_power(world, Victim::Node(place), || Loss::All),
        Kind::Freeze(victim) => {
            let victims = on(world, victim);
            victims.iter().for_each(|place| world.machine(*place).freeze(fault.lasts));
            victims
        }
        Kind::Clock(place, ahead_ms) => {
            world.machine(place).set_clock(ahead_ms);
            vec![place]
        }
        Kind::LostState(place) => {
            let met = crash(world, Victim::Node(place), || Loss::None);
            met.iter().for_each(|place| world.machine(*place).disk.lose_state());
            met
        }
        Kind::LostDisk(place) => {
            let met = crash(world, Victim::Node(place), || Loss::All);
            met.iter().for_each(|place| world.machine(*place).lose_disk());
            met
        }
        Kind::Rot(place) => {
            let machines = world.machines.len();
            if rot(world.machine(place), machines, dice) { vec![place] } else { Vec::new() }
        }
        Kind::Block(place, corruption) => {
            let is_met = blocks::spoil(&world.machine(place).disk.sim_files(), corruption, dice);
            if is_met { vec![place] } else { Vec::new() }
        }
        Kind::Restart(place) => {
            let met = on(world, Victim::Node(place));
            met.iter().for_each(|place| world.machine(*place).stop());
            met
        }
        Kind::Move(partition) => {
            world.clients.spawn(bench.clone().move_partition(partition, dice.split()));
            vec![CLIENTS]
        }
        disturbance => disturb(world, disturbance),
    }
}

/// The network, or a disk, gets worse. Everybody goes on.
fn disturb(world: &mut World, kind: Kind) -> Vec<Place> {
    match kind {
        Kind::Cut(from, to, both) => {
            world.network.set_weather(from, to, Weather::cut());
            if both {
                world.network.set_weather(to, from, Weather::cut());
            }
            vec![from, to]
        }
        Kind::Isolate(place) => {
            let others = world.machines.iter().map(|machine| machine.place).filter(|other| *other != place);
            for other in others {
                world.network.set_weather(place, other, Weather::cut());
                world.network.set_weather(other, place, Weather::cut());
            }
            vec![place]
        }
        Kind::Storm(a, b) => {
            let storm = Weather { delay_ms: (1, 400), lost_percent: 10, ..Weather::default() };
            world.network.set_weather(a, b, storm);
            world.network.set_weather(b, a, storm);
            vec![a, b]
        }
        Kind::Drip(from, to) => {
            world.network.set_weather(from, to, Weather { bytes_per_ms: Some(2), ..Weather::default() });
            vec![from, to]
        }
        Kind::Reset(a, b) => {
            world.network.reset(a, b);
            vec![a, b]
        }
        Kind::SlowDisk(place) => {
            world.machine(place).disk.set_sync_ms((20, 1_000));
            vec![place]
        }
        Kind::SyncError(place) => {
            let files = world.machine(place).disk.sim_files();
            files.fail_syncs(Some("journal"));
            files.fail_writes(Some("journal"));
            vec![place]
        }
        Kind::ReadErrors(place) => {
            world.machine(place).disk.sim_files().fail_reads(Some("/"));
            vec![place]
        }
        Kind::FullDisk(place, room) => {
            world.machine(place).disk.set_room(Some(room));
            vec![place]
        }
        // All others strike machines or what they run.
        _ => Vec::new(),
    }
}

fn repair(world: &mut World, kind: Kind, places: &[Place]) {
    match (kind, places) {
        (kind, _) if kind.is_crash() => {
            for place in places {
                world.network.restore_power(*place);
                if !world.machine(*place).is_on() {
                    world.machine(*place).start();
                }
            }
        }
        (Kind::Cut(..) | Kind::Storm(..) | Kind::Drip(..), [a, b]) => {
            world.network.set_weather(*a, *b, Weather::default());
            world.network.set_weather(*b, *a, Weather::default());
        }
        (Kind::Isolate(place), _) => {
            for other in 1..=world.machines.len() as u8 {
                world.network.set_weather(place, Place(other), Weather::default());
                world.network.set_weather(Place(other), place, Weather::default());
            }
        }
        (Kind::SlowDisk(place), _) => world.machine(place).disk.set_sync_ms((0, 2)),
        (Kind::SyncError(place), _) => {
            let files = world.machine(place).disk.sim_files();
            files.fail_syncs(None);
            files.fail_writes(None);
        }
        (Kind::ReadErrors(place), _) => world.machine(place).disk.sim_files().fail_reads(None),
        (Kind::Block(place, _), _) => blocks::repair(&world.machine(place).disk.sim_files()),
        (Kind::FullDisk(place, _), _) => world.machine(place).disk.set_room(None),
        (Kind::Clock(place, _), _) => world.machine(place).set_clock(0),
        _ => {}
    }
}

/// The victims that run.
fn on(world: &mut World, victim: Victim) -> Vec<Place> {
    let running = world.machines.iter().filter(|machine| machine.node().is_some());
    match victim {
        Victim::All => running.map(|machine| machine.place).collect(),
        Victim::Node(place) => running.map(|machine| machine.place).filter(|running| *running == place).collect(),
        Victim::Leader => {
            running.max_by_key(|machine| machine.led().len()).map(|machine| machine.place).into_iter().collect()
        }
    }
}

/// What was not synced may be gone, or there, or there in part.
fn any_loss(dice: &mut Dice) -> Loss {
    match dice.within(0..4) {
        0 => Loss::All,
        1 => Loss::TornSector(dice.within(0..5000) as usize),
        _ => Loss::Some(dice.draw()),
    }
}

/// Nobody hears that the victims are gone.
fn lose_power(world: &mut World, victim: Victim, loss: impl FnMut() -> Loss) -> Vec<Place> {
    let victims = on(world, victim);
    victims.iter().for_each(|place| world.network.cut_power(*place));
    crash(world, victim, loss)
}

fn crash(world: &mut World, victim: Victim, mut loss: impl FnMut() -> Loss) -> Vec<Place> {
    let victims = on(world, victim);
    victims.iter().for_each(|place| world.machine(*place).crash(loss()));
    victims
}

//! Bit rot: a flipped bit or a destroyed part of a sector, either at rest or caused by a power loss.
//!
//! An entry's index selects the one machine on which it may rot. Every node can therefore be damaged while each entry
//! keeps an intact copy to repair from. Entries whose damage would look like a torn write are left alone, because
//! recovery cannot know that they were acknowledged.

use std::{
    collections::BTreeMap,
    ops::Range,
    path::{Path, PathBuf},
};

use busbar_node::Node;
use busbar_storage::{
    GroupId, GroupLog,
    sim::{Loss, SimVfs, entries::entries},
};

use crate::{machine::Machine, replicas, rng::SimRng};

/// The most entries that one fault damages.
const ENTRIES: u64 = 5;
/// This many entries at the end of a log count as recently written.
const LATEST: u64 = 12;
/// A shorter payload cannot be distinguished from other equal bytes.
const PAYLOAD_MIN: u64 = 40;
/// The number of frame header bytes, just before the payload, that may be damaged.
const HEADER_BYTES: u64 = 60;
/// The longest damaged range.
const TORN_BYTES: u64 = 512;

/// The locations of an entry's payload. There are several while it moves between files.
type Locations = Vec<(PathBuf, Range<u64>)>;

/// Damages some entries on one of `machines` machines. Returns false if it has no eligible entry.
pub(super) fn rot(machine: &Machine, machines: usize, rng: &mut SimRng) -> bool {
    let Some(node) = machine.node() else { return false };
    let files = machine.disk.sim_files();
    let own = own_entries(machine, machines);
    let held = |log: GroupLog| {
        let state = log.state();
        let held = (log.id(), state.first?)..=(log.id(), state.last?.index);
        Some(own.range(held).map(|(_, locations)| locations).collect::<Vec<_>>()).filter(|held| !held.is_empty())
    };
    let logs: Vec<Vec<&Locations>> = logs(&node).into_iter().filter_map(held).collect();
    if logs.is_empty() {
        return false;
    }
    let log = rng.pick(&logs);
    let from = rng.within(0..log.len() as u64) as usize;
    let count = rng.within(1..ENTRIES + 1) as usize;
    log.iter().skip(from).take(count).for_each(|locations| corrupt(&files, locations, rng));
    true
}

/// Damages all entries with records that may rot on one of `machines` machines.
pub fn rot_partitions(machine: &Machine, machines: usize, rng: &mut SimRng) {
    let Some(node) = machine.node() else { return };
    let files = machine.disk.sim_files();
    let own = own_entries(machine, machines);
    let partitions = node.broker().partitions();
    for set in replicas::sets(&partitions) {
        let log = set.group().log().id();
        own.range((log, 0)..=(log, u64::MAX)).for_each(|(_, locations)| corrupt(&files, locations, rng));
    }
}

/// The last index of each of a node's logs.
pub(super) fn ends(machine: &Machine) -> Vec<(GroupId, u64)> {
    let logs = machine.node().map(|node| logs(&node)).unwrap_or_default();
    logs.iter().filter_map(|log| Some((log.id(), log.state().last?.index))).collect()
}

/// After a power loss, damages some of the synced entries just before `ends`.
pub(super) fn tear(machine: &Machine, machines: usize, ends: &[(GroupId, u64)], rng: &mut SimRng) {
    let files = machine.disk.sim_files();
    let own = own_entries(machine, machines);
    let latest = |(log, last): &(GroupId, u64)| own.range((*log, last.saturating_sub(LATEST))..=(*log, *last));
    let latest: Vec<&Locations> = ends.iter().flat_map(latest).map(|(_, locations)| locations).collect();
    if latest.is_empty() {
        return;
    }
    for _ in 0..rng.within(1..ENTRIES + 1) {
        rng.pick(&latest).iter().for_each(|(path, payload)| tear_out(&files, path, payload, rng));
    }
}

/// All logs of a node.
fn logs(node: &Node) -> Vec<GroupLog> {
    let broker = node.broker();
    let catalog = broker.catalog().group().log().clone();
    let partitions = replicas::sets(&broker.partitions()).into_iter().map(|set| set.group().log().clone());
    let shards = broker.shards().into_iter().map(|shard| shard.group().log().clone());
    partitions.chain(shards).chain([catalog]).collect()
}

/// The durable entries that may rot on this machine and on no other.
fn own_entries(machine: &Machine, machines: usize) -> BTreeMap<(GroupId, u64), Locations> {
    let files = machine.disk.sim_files();
    let found = files.crashed_at(files.trace_len(), Loss::All);
    let machines = machines as u64;
    let here = u64::from(machine.machine_id.0) % machines;
    let mut own: BTreeMap<_, Locations> = BTreeMap::new();
    for path in found.paths() {
        let stored = found.content(&path).map(|content| entries(&path, &content)).unwrap_or_default();
        let len = |payload: &Range<u64>| payload.end - payload.start;
        for entry in stored.into_iter().filter(|entry| entry.is_known_durable && len(&entry.payload) >= PAYLOAD_MIN) {
            if entry.index % machines == here {
                own.entry((entry.group, entry.index)).or_default().push((path.clone(), entry.payload));
            }
        }
    }
    own
}

/// Damages all locations of an entry in the same way.
fn corrupt(files: &SimVfs, locations: &Locations, rng: &mut SimRng) {
    let how = rng.within(0..4);
    for (path, payload) in locations {
        match how {
            0 | 1 => files.flip_bit(path, rng.within(payload.clone()), rng.within(0..8) as u8),
            2 => files.flip_bit(path, payload.start - rng.within(1..HEADER_BYTES), rng.within(0..8) as u8),
            _ => tear_out(files, path, payload, rng),
        }
    }
}

/// Overwrites part of a payload with garbage.
fn tear_out(files: &SimVfs, path: &Path, payload: &Range<u64>, rng: &mut SimRng) {
    let from = rng.within(payload.start..payload.end - 1);
    let len = (payload.end - from).min(TORN_BYTES);
    files.damage(path, from, (0..len).map(|_| rng.draw() as u8).collect::<Vec<u8>>());
}

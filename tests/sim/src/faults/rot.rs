//! Bytes that are not what was written: a bit that has flipped, or a piece of a sector that is gone. They rot while nobody
//! looks, or a power loss takes them with it.
//!
//! An entry rots at one place only (its index tells where), so that there is an intact copy elsewhere, though every node may
//! be damaged: what has to be mended from the others can be. And what could as well be a write that never ended stays as it
//! is: nobody can tell that it was acknowledged.

use std::{
    collections::BTreeMap,
    ops::Range,
    path::{Path, PathBuf},
};

use busbar_broker::node::Node;
use busbar_storage::{
    GroupId, GroupLog,
    sim::{Loss, SimVfs, entries::entries},
};

use crate::{dice::Dice, machine::Machine};

/// Entries that rot at one time, at most.
const ENTRIES: u64 = 5;
/// Of a log's last entries, so many may have been written a moment before.
const LATEST: u64 = 12;
/// Less can't be told from other bytes that look the same.
const PAYLOAD_MIN: u64 = 40;
/// Of a frame's header, the bytes next to the payload.
const HEADER_BYTES: u64 = 60;
/// Bytes that are lost together, at most.
const TORN_BYTES: u64 = 512;

/// Where an entry's payload stands: in several files while it moves from one to another.
type Places = Vec<(PathBuf, Range<u64>)>;

/// Damages some of what a node has stored, as one of `machines`; false when it has nothing that could rot.
pub(super) fn rot(machine: &Machine, machines: usize, dice: &mut Dice) -> bool {
    let Some(node) = machine.node() else { return false };
    let (files, own) = (machine.disk.sim_files(), own_entries(machine, machines));
    let held = |log: GroupLog| {
        let state = log.state();
        let held = (log.id(), state.first?)..=(log.id(), state.last?.index);
        Some(own.range(held).map(|(_, places)| places).collect::<Vec<_>>()).filter(|held| !held.is_empty())
    };
    let logs: Vec<Vec<&Places>> = logs(&node).into_iter().filter_map(held).collect();
    if logs.is_empty() {
        return false;
    }
    let log = dice.pick(&logs);
    let (from, count) = (dice.within(0..log.len() as u64) as usize, dice.within(1..ENTRIES + 1) as usize);
    log.iter().skip(from).take(count).for_each(|places| spoil(&files, places, dice));
    true
}

/// The last entry of each log that a node has: what was written a moment ago.
pub(super) fn ends(machine: &Machine) -> Vec<(GroupId, u64)> {
    let logs = machine.node().map(|node| logs(&node)).unwrap_or_default();
    logs.iter().filter_map(|log| Some((log.id(), log.state().last?.index))).collect()
}

/// The power has failed, and has taken pieces of what was written last before these `ends`, though it was synced.
pub(super) fn tear(machine: &Machine, machines: usize, ends: &[(GroupId, u64)], dice: &mut Dice) {
    let (files, own) = (machine.disk.sim_files(), own_entries(machine, machines));
    let latest = |(log, last): &(GroupId, u64)| own.range((*log, last.saturating_sub(LATEST))..=(*log, *last));
    let latest: Vec<&Places> = ends.iter().flat_map(latest).map(|(_, places)| places).collect();
    if latest.is_empty() {
        return;
    }
    for _ in 0..dice.within(1..ENTRIES + 1) {
        dice.pick(&latest).iter().for_each(|(path, payload)| tear_out(&files, path, payload, dice));
    }
}

/// Everything that is stored on a node.
fn logs(node: &Node) -> Vec<GroupLog> {
    let broker = node.broker();
    let catalog = broker.catalog().group().log().clone();
    let partitions = broker.partitions().into_iter().map(|replica| replica.group().log().clone());
    let shards = broker.shards().into_iter().map(|shard| shard.group().log().clone());
    partitions.chain(shards).chain([catalog]).collect()
}

/// The entries that may rot on this machine and on no other, as far as they are durable.
fn own_entries(machine: &Machine, machines: usize) -> BTreeMap<(GroupId, u64), Places> {
    let files = machine.disk.sim_files();
    let found = files.crashed_at(files.trace_len(), Loss::All);
    let (machines, here) = (machines as u64, u64::from(machine.place.0) % machines as u64);
    let mut own: BTreeMap<_, Places> = BTreeMap::new();
    for path in found.paths() {
        let standing = found.content(&path).map(|content| entries(&path, &content)).unwrap_or_default();
        let len = |payload: &Range<u64>| payload.end - payload.start;
        for entry in standing.into_iter().filter(|entry| entry.is_proved && len(&entry.payload) >= PAYLOAD_MIN) {
            if entry.index % machines == here {
                own.entry((entry.group, entry.index)).or_default().push((path.clone(), entry.payload));
            }
        }
    }
    own
}

/// Spoils an entry wherever it stands, in one way.
fn spoil(files: &SimVfs, places: &Places, dice: &mut Dice) {
    let how = dice.within(0..4);
    for (path, payload) in places {
        match how {
            0 | 1 => files.flip_bit(path, dice.within(payload.clone()), dice.within(0..8) as u8),
            2 => files.flip_bit(path, payload.start - dice.within(1..HEADER_BYTES), dice.within(0..8) as u8),
            _ => tear_out(files, path, payload, dice),
        }
    }
}

/// Puts garbage in the place of a piece of a payload.
fn tear_out(files: &SimVfs, path: &Path, payload: &Range<u64>, dice: &mut Dice) {
    let from = dice.within(payload.start..payload.end - 1);
    let len = (payload.end - from).min(TORN_BYTES);
    files.damage(path, from, (0..len).map(|_| dice.draw() as u8).collect::<Vec<u8>>());
}

//! Compares the engine with a naive model, under random calls and a power loss at any point.
//!
//! The journal keeps each group's order, so its state after a crash must equal the model's state after some number of
//! steps: at least the acknowledged ones, at most the requested ones. An append of n entries is n steps.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use parking_lot::Mutex;
use proptest::prelude::*;

use super::basic::{DIR, block, entry, is_mistaken_for_bit_rot, read_all};
use super::calls::{Call, calls, small};
use super::parts::assert_parts_match;
use crate::sim::{Loss, SimVfs};
use crate::*;

/// The expected state of a group.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct ModelGroup {
    /// Index, term, payload length.
    pub(super) entries: Vec<(u64, u64, usize)>,
    purged: Option<Position>,
    pub(super) vote: Option<Vote>,
    /// The last position before the group left, until the log reaches it again.
    replica_tombstone: Option<Position>,
}

impl ModelGroup {
    fn last(&self) -> Option<Position> {
        self.entries.last().map(|last| Position { term: last.1, index: last.0 }).or(self.purged)
    }

    /// This state with a later purge applied early.
    fn purged_up_to(&self, purged: Option<Position>) -> ModelGroup {
        let entries = self.entries.iter().filter(|entry| purged.is_none_or(|purged| entry.0 > purged.index));
        ModelGroup { entries: entries.copied().collect(), purged: purged.or(self.purged), ..self.clone() }
    }

    fn clear_reached_tombstone(&mut self) {
        self.replica_tombstone = self.replica_tombstone.filter(|tombstone| Some(*tombstone) > self.last());
    }

    fn leave(&mut self) {
        let vote = self.vote.map(|vote| Vote { committed: false, ..vote });
        *self =
            ModelGroup { replica_tombstone: self.last().max(self.replica_tombstone), vote, ..ModelGroup::default() };
    }
}

pub(super) type Model = BTreeMap<u64, ModelGroup>;

/// The trace length at an acknowledgement, the step, and its group.
type Ack = (usize, usize, Option<u64>);

/// The model, its past states, and the engine under test.
pub(super) struct World {
    pub(super) vfs: SimVfs,
    pub(super) engine: Option<LogEngine>,
    /// The state after each step, and the trace length when the step was requested.
    steps: Vec<(Model, usize)>,
    acks: Arc<Mutex<Vec<Ack>>>,
    pub(super) model: Model,
    next: BTreeMap<u64, (u64, u64)>,
    pub(super) committed: BTreeMap<u64, Position>,
    generation: BTreeMap<u64, u64>,
    options: LogOptions,
    /// Engines are opened with a simulated high fill rate.
    pub(super) is_busy: bool,
    /// An earlier engine stalled on a full ring.
    was_stuck: bool,
}

impl World {
    pub(super) fn new(options: LogOptions) -> World {
        let vfs = SimVfs::new();
        vfs.record();
        let mut world = World {
            vfs,
            engine: None,
            steps: vec![(Model::new(), 0)],
            acks: Arc::default(),
            model: Model::new(),
            next: BTreeMap::new(),
            committed: BTreeMap::new(),
            generation: BTreeMap::new(),
            options,
            is_busy: false,
            was_stuck: false,
        };
        world.reopen();
        world
    }

    /// Reopens the engine with or without a simulated high fill rate.
    fn busy(mut self, is_busy: bool) -> World {
        self.is_busy = is_busy;
        self.reopen();
        self
    }

    fn has_been_stuck(&self) -> bool {
        self.was_stuck || self.engine.as_ref().is_some_and(|engine| engine.stats().stalls > 0)
    }

    fn reopen(&mut self) {
        self.was_stuck = self.has_been_stuck();
        self.engine = None;
        let opened = LogEngine::open(Arc::new(self.vfs.clone()), Path::new(DIR), self.options.clone());
        let (engine, _) = opened.unwrap();
        if self.is_busy {
            engine.core().ring.simulate_load();
        }
        self.engine = Some(engine);
        self.check(&self.model, self.engine.as_ref().unwrap());
    }

    fn engine(&self) -> &LogEngine {
        self.engine.as_ref().unwrap()
    }

    /// A group's current id. The id is reused if its removal completed immediately, and replaced otherwise.
    fn id(&self, group: u64) -> u64 {
        group + 100 * self.generation.get(&group).copied().unwrap_or(0)
    }

    fn log(&self, id: u64) -> GroupLog {
        let log = self.engine().group(GroupId(id)).unwrap();
        if id % 2 == 1 {
            log.index_every_entry();
        }
        log
    }

    fn step(&mut self) {
        self.steps.push((self.model.clone(), self.vfs.trace_len()));
    }

    fn ack(&self, id: u64) -> FlushCallback {
        let acks = Arc::clone(&self.acks);
        let vfs = self.vfs.clone();
        let step = self.steps.len() - 1;
        Box::new(move |result| {
            // Fails only when the engine is closed while it is stuck.
            if result.is_ok() {
                acks.lock().push((vfs.trace_len(), step, Some(id)));
            }
        })
    }

    pub(super) fn call(&mut self, call: &Call) {
        match call {
            Call::Append { group, sizes, lazy } => self.append(self.id(*group), sizes, *lazy),
            Call::Truncate { group, keep } => self.truncate(self.id(*group), *keep),
            Call::Vote { group } => {
                let id = self.id(*group);
                let vote =
                    Vote { term: self.steps.len() as u64, node: id, committed: self.steps.len().is_multiple_of(2) };
                self.model.entry(id).or_default().vote = Some(vote);
                self.step();
                self.log(id).save_vote(vote, self.ack(id)).unwrap();
            }
            Call::Commit { group, part } => self.commit(self.id(*group), *part),
            Call::Purge { group, part } => self.purge(self.id(*group), *part),
            Call::Install { group, beyond } => {
                let id = self.id(*group);
                let (next, term) = self.next.get(&id).copied().unwrap_or((1, 1));
                let upto = Position { term, index: next + beyond };
                self.log(id).purge(upto);
                self.next.insert(id, (upto.index + 1, term));
                self.committed.insert(id, upto);
                let model = self.model.entry(id).or_default();
                model.entries = Vec::new();
                model.purged = Some(upto);
                model.clear_reached_tombstone();
                self.step();
            }
            Call::Remove { group } => self.remove(*group, false),
            Call::Leave { group } => self.remove(*group, true),
            Call::SetSizeFactor { times } => drop(self.engine().core().ring.set_size_factor(*times, 0, |_| true)),
            Call::Drive => {
                self.engine().drive();
                if !self.is_stuck() {
                    self.acks.lock().push((self.vfs.trace_len(), self.steps.len() - 1, None));
                }
            }
            Call::Reopen if self.is_stuck() => {} // closing would fail the queued operations
            Call::Reopen => self.reopen(),
        }
        if matches!(call, Call::Drive | Call::Reopen) {
            self.check(&self.model, self.engine());
        }
    }

    /// Whether uncommitted entries fill the ring, so that queued operations cannot be written.
    pub(super) fn is_stuck(&self) -> bool {
        self.engine().drive();
        self.engine().stats().queue_bytes > 0
    }

    fn remove(&mut self, group: u64, keep_tombstone: bool) {
        let id = self.id(group);
        match self.model.get_mut(&id) {
            Some(known) if keep_tombstone => known.leave(),
            _ => drop(self.model.remove(&id)),
        }
        let known =
            self.engine().groups().contains(&GroupId(id)) || self.engine().replica_tombstone_of(GroupId(id)).is_some();
        self.step();
        let engine = self.engine();
        let removed = if keep_tombstone { engine.leave_group(GroupId(id)) } else { engine.remove_group(GroupId(id)) };
        if let Err(error) = removed {
            assert_eq!(error.kind(), std::io::ErrorKind::WouldBlock);
        }
        match self.engine().group(GroupId(id)) {
            // The group's files are not deleted yet, so continue with a new id.
            Err(OpenError::Removed(_)) if known => *self.generation.entry(group).or_default() += 1,
            again => assert_eq!(again.unwrap().state(), LogState::default()),
        }
        self.next.remove(&id);
        self.committed.remove(&id);
    }

    fn append(&mut self, id: u64, sizes: &[usize], lazy: bool) {
        let (mut next, term) = self.next.get(&id).copied().unwrap_or((1, 1));
        let mut entries = Vec::new();
        for size in sizes {
            entries.push(entry(next, term, *size));
            let model = self.model.entry(id).or_default();
            model.entries.push((next, term, *size));
            model.clear_reached_tombstone();
            self.step();
            next += 1;
        }
        self.next.insert(id, (next, term));
        let log = self.log(id);
        if lazy {
            log.append_lazy(entries, Box::new(|result| result.unwrap())).unwrap();
        } else {
            log.append(entries, self.ack(id)).unwrap();
        }
    }

    fn truncate(&mut self, id: u64, keep: u8) {
        let Some(model) = self.model.get_mut(&id) else { return };
        let committed = self.committed.get(&id).map_or(0, |at| at.index);
        let open = model.entries.iter().filter(|e| e.0 > committed).count();
        let drop = open - open * keep as usize / 256;
        if drop == 0 {
            return;
        }
        model.entries.truncate(model.entries.len() - drop);
        let (next, term) = self.next[&id];
        let after = (next - drop as u64).checked_sub(1);
        self.next.insert(id, (next - drop as u64, term + 1));
        self.step();
        self.log(id).truncate_after(after).unwrap();
    }

    fn commit(&mut self, id: u64, part: u8) {
        let Some(model) = self.model.get(&id) else { return };
        let committed = self.committed.get(&id).map_or(0, |at| at.index);
        let open: Vec<_> = model.entries.iter().filter(|e| e.0 > committed).collect();
        let Some(last) = open.get(open.len() * part as usize / 256) else { return };
        let at = Position { term: last.1, index: last.0 };
        self.log(id).save_committed(Some(at));
        self.committed.insert(id, at);
    }

    fn purge(&mut self, id: u64, part: u8) {
        let (Some(model), Some(committed)) = (self.model.get_mut(&id), self.committed.get(&id)) else { return };
        let below: Vec<_> = model.entries.iter().filter(|e| e.0 <= committed.index).copied().collect();
        let Some(upto) = below.get(below.len() * part as usize / 256) else { return };
        model.entries.retain(|e| e.0 > upto.0);
        let upto = Position { term: upto.1, index: upto.0 };
        model.purged = Some(upto);
        self.step();
        self.log(id).purge(upto);
    }

    /// Asserts that the engine holds exactly `want`.
    fn check(&self, want: &Model, engine: &LogEngine) {
        assert_eq!(observe(engine), normal(want));
    }

    /// Simulates a power loss after the first `changes` changes, checks the recovered state and returns the file
    /// system.
    pub(super) fn crash(&self, changes: usize, loss: Loss) -> SimVfs {
        let vfs = self.vfs.crashed_at(changes, loss);
        let what = format!("after {changes} changes, {loss:?}");
        let opened = LogEngine::open(Arc::new(vfs.clone()), Path::new(DIR), self.options.clone());
        let (engine, report) = opened.unwrap_or_else(|error| panic!("{what}: {error}"));
        if report.damaged.iter().any(|damaged| is_mistaken_for_bit_rot(&vfs, damaged)) {
            return vfs; // one in thousands of torn entries
        }
        assert!(report.damaged.is_empty(), "{what}: {:?}", report.damaged);
        let found = observe(&engine);
        let acks = self.acks.lock();
        let least_of = |id: Option<u64>| {
            let acknowledged =
                acks.iter().filter(|ack| ack.0 <= changes && (id.is_none() || ack.2.is_none() || ack.2 == id));
            acknowledged.map(|ack| ack.1).max().unwrap_or(0)
        };
        let least = least_of(None);
        let most = self.steps.iter().rposition(|step| step.1 <= changes).unwrap_or(0);
        let steps = |least: usize| self.steps[least..=most].iter().map(|step| normal(&step.0));
        // In a full ring, a purge may pass its own group's votes and later entries.
        let is_legal_of = |id: &u64| {
            let found = found.get(id);
            let purged = found.and_then(|found| found.purged);
            let is_asked =
                self.has_been_stuck() && steps(0).any(|step| step.get(id).is_some_and(|group| group.purged == purged));
            steps(least_of(Some(*id))).any(|step| {
                let early = step.get(id).filter(|group| is_asked && group.last() >= purged);
                step.get(id) == found || early.is_some_and(|group| Some(&group.purged_up_to(purged)) == found)
            })
        };
        let legal =
            steps(least).any(|step| step == found) || self.steps[most].0.keys().chain(found.keys()).all(is_legal_of);
        assert!(
            legal,
            "{what}: no state from step {least} to {most}\nfound {found:?}\nleast {:?}",
            self.steps[least].0
        );
        for (id, _) in found {
            let Some(log) = engine.find(GroupId(id)) else { continue };
            let state = log.state();
            let committed = log.read_committed();
            assert!(committed <= state.last || committed.map(|c| c.index) <= state.last.map(|l| l.index), "{what}");
            assert!(committed.map(|c| c.index) >= state.purged.map(|p| p.index), "{what}");
        }
        vfs
    }

    pub(super) fn crash_everywhere(&self, seeds: u64) {
        for changes in 0..=self.vfs.trace_len() {
            let losses = [Loss::All, Loss::None, Loss::TornSector(changes * 37 % 1400)];
            for loss in losses.into_iter().chain((0..seeds).map(|n| Loss::Some(changes as u64 * 31 + n))) {
                self.crash(changes, loss);
            }
        }
    }
}

/// Drops empty groups, which are equivalent to unknown ones.
fn normal(model: &Model) -> Model {
    model.iter().filter(|(_, g)| **g != ModelGroup::default()).map(|(id, g)| (*id, g.clone())).collect()
}

/// Reads the engine's state and checks every entry's contents.
pub(super) fn observe(engine: &LogEngine) -> Model {
    let mut found = Model::new();
    for id in engine.groups() {
        let log = engine.group(id).unwrap();
        let mut entries = Vec::new();
        let whole = read_all(&log);
        assert_parts_match(&log, &whole);
        for read in whole {
            assert_eq!(read, entry(read.index, read.term, read.payload.len()));
            entries.push((read.index, read.term, read.payload.len()));
        }
        if let Some(last) = entries.last() {
            assert_eq!(log.state().last.map(|at| (at.index, at.term)), Some((last.0, last.1)));
            assert_eq!(block(log.find_mark(last.0 * 10 - 1)).unwrap(), Some(last.0));
            let first = entries[0].0;
            assert_eq!(block(log.find_time(first as i64 * 100)).unwrap(), Some(first));
            let heads = block(log.read(first, first + 1, 1, ReadMode::HeadOnly)).unwrap();
            assert_eq!(heads[0].payload.len(), entries[0].2.min(8));
        }
        let state = log.state();
        let vote = log.read_vote();
        let replica_tombstone = log.replica_tombstone();
        found.insert(id.0, ModelGroup { entries, purged: state.purged, vote, replica_tombstone });
    }
    for id in engine.left_groups() {
        let ReplicaTombstone { last, vote } = engine.replica_tombstone_of(id).unwrap();
        found.insert(id.0, ModelGroup { vote, replica_tombstone: last, ..ModelGroup::default() });
    }
    normal(&found)
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn any_calls_with_a_crash_anywhere(
        calls in proptest::collection::vec(calls(4, 9000), 1..120),
        crashes in proptest::collection::vec((any::<u16>(), any::<u64>()), 12),
        (direct_io, promote_files, is_busy) in any::<(bool, bool, bool)>(),
    ) {
        let mut world = World::new(LogOptions { direct_io, promote_files, ..small() }).busy(is_busy);
        calls.iter().for_each(|call| world.call(call));
        for (at, seed) in crashes {
            let changes = at as usize % (world.vfs.trace_len() + 1);
            let loss = match seed % 4 {
                0 => Loss::All,
                1 => Loss::None,
                2 => Loss::TornSector((seed >> 8) as usize % 9000),
                _ => Loss::Some(seed),
            };
            world.crash(changes, loss);
        }
        world.call(&Call::Drive);
        world.call(&Call::Reopen);
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, failure_persistence: None, ..ProptestConfig::default() })]

    /// Entries of which a file holds barely more than one, or for which it must be enlarged.
    #[test]
    fn the_largest_entries_with_a_crash_anywhere(
        calls in prop_oneof![
            proptest::collection::vec(calls(3, small().max_payload_bytes() + 1), 1..60),
            proptest::collection::vec(calls(3, 7 * small().max_payload_bytes()), 1..20),
        ],
        crashes in proptest::collection::vec((any::<u16>(), any::<u64>()), 6),
        (direct_io, promote_files, is_busy) in any::<(bool, bool, bool)>(),
    ) {
        let mut world = World::new(LogOptions { direct_io, promote_files, ..small() }).busy(is_busy);
        calls.iter().for_each(|call| world.call(call));
        for (at, seed) in crashes {
            world.crash(at as usize % (world.vfs.trace_len() + 1), Loss::Some(seed));
        }
        world.call(&Call::Reopen);
    }
}

/// Crashes after every file operation of a run that appends, votes, truncates, purges, rolls, retires, relocates and
/// removes.
#[test]
fn a_crash_after_every_single_change() {
    [false, true].into_iter().for_each(crash_after_every_single_change);
}

fn crash_after_every_single_change(direct_io: bool) {
    let mut world = World::new(LogOptions { direct_io, ..small() });
    for round in 0..90u64 {
        let group = round % 3;
        world.call(&Call::Append { group, sizes: vec![3000, 500, 1], lazy: round % 5 == 0 });
        if round % 7 == 3 {
            world.call(&Call::Truncate { group, keep: 100 });
        }
        if group != 2 {
            world.call(&Call::Commit { group, part: 200 });
        }
        if round % 11 == 5 {
            world.call(&Call::Vote { group });
        }
        if round % 13 == 6 {
            world.call(&Call::Purge { group, part: 120 });
        }
        if round == 40 {
            world.call(&Call::Install { group: 1, beyond: 5 });
        }
        if round == 60 {
            world.call(&Call::Remove { group: 0 });
        }
        if round == 20 {
            world.call(&Call::Leave { group: 1 });
        }
        if round % 2 == 0 {
            world.call(&Call::Drive);
        }
        if round == 50 {
            world.call(&Call::Reopen);
        }
    }
    let stats = world.engine().stats();
    assert!(stats.retired_bytes > 0, "{stats:?}");
    assert!(stats.relocated_bytes > 0, "{stats:?}");
    assert_eq!(stats.direct_writes > 0, direct_io, "{stats:?}");
    world.crash_everywhere(2);
}

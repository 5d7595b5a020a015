//! Tests of the state machine's checkpoints, without an openraft core.

use std::{collections::BTreeSet, ops::RangeInclusive};

use busbar_env::{
    StateError,
    state::{MemoryState, Pair},
};
use busbar_machine::partition::SetMachine;
use busbar_proto::{LogIndex, LogPosition};
use busbar_storage::{Entry, LogEngine, LogOptions, Position, vfs::real::RealVfs};
use futures::stream;
use openraft::{Membership, entry::RaftEntry as _, impls::EmptyNode};

use super::*;
use crate::{
    adapter::applied_machine::AppliedMachine,
    machine::{Machine, MachineError},
    types::RaftEntry,
};

/// The cost of a check grows with the length of the history.
#[test]
fn the_log_size_is_checked_rarely_but_in_time() {
    const MIB: u64 = 1 << 20;
    for (entry_bytes, due_bytes, checks_max) in [(1_000, 64 * MIB, 110), (MIB, 64 * MIB, 40), (8 * MIB, 64 * MIB, 20)] {
        let mut size_check = SizeCheck::default();
        let mut checks = 0;
        let entries = (1..).take_while(|index| index * entry_bytes < due_bytes && *index < 6_400);
        let mut last = 0;
        for index in entries {
            if index >= size_check.next_at {
                size_check = size_check.next(index, index * entry_bytes, due_bytes - index * entry_bytes);
                checks += 1;
            }
            last = index;
        }
        assert!(checks <= checks_max, "{checks} checks for entries of {entry_bytes} bytes");
        assert!((size_check.next_at - last) * entry_bytes <= MIB.max(8 * entry_bytes), "{size_check:?} after {last}");
    }
}

struct Fixture {
    dir: tempfile::TempDir,
    engine: LogEngine,
    store: Arc<MemoryState>,
}

impl Fixture {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let options = LogOptions { file_bytes: 1 << 20, ..LogOptions::default() };
        let (engine, _) = LogEngine::open(Arc::new(RealVfs::default()), dir.path(), options).unwrap();
        Self { dir, engine, store: Arc::default() }
    }

    async fn open(&self) -> io::Result<StateMachine> {
        self.open_with(Arc::new(AppliedMachine::new(SetMachine::new()))).await
    }

    async fn open_with(&self, applier: Arc<dyn Applier>) -> io::Result<StateMachine> {
        let parts = StateMachineParts {
            group: GroupId::new(1),
            store: self.store.clone(),
            log: self.log(),
            tasks: Tasks::new(),
            applier,
        };
        StateMachine::open(parts, Arc::default()).await
    }

    fn log(&self) -> GroupLog {
        self.engine.group(busbar_storage::GroupId(1)).unwrap()
    }

    /// Appends entries 0 to 9 and waits until they are durable.
    async fn fill_log(&self) {
        self.fill_log_of([1; 10]).await;
    }

    /// Like `fill_log`, with these terms.
    async fn fill_log_of(&self, terms: [u64; 10]) {
        let entry =
            |(index, term)| Entry { term, index, kind: 0, mark: 0, time_ms: 0, head_len: 0, payload: Bytes::new() };
        self.log().append((0..).zip(terms).map(entry).collect(), Box::new(drop)).unwrap();
        self.log().wait_durable(9).await.unwrap();
    }
}

impl Drop for Fixture {
    fn drop(&mut self) {
        self.engine.close();
        assert!(self.dir.path().exists());
    }
}

async fn apply(machine: &mut StateMachine, index: u64, voters: Option<[u64; 2]>) {
    let payload = voters.map_or(EntryPayload::Blank, |voters| {
        let nodes = voters.map(|id| (id, EmptyNode {})).into_iter().collect::<std::collections::BTreeMap<_, _>>();
        EntryPayload::Membership(Membership::<u64, EmptyNode>::new(vec![BTreeSet::from(voters)], nodes).unwrap().into())
    });
    let entry = RaftEntry::new(convert::log_id(1, index), payload);
    machine.apply(stream::iter([Ok((entry, None))])).await.unwrap();
}

#[tokio::test]
async fn a_group_among_many_takes_checkpoints_sooner() {
    for (logs, want) in [(100, 0), (500, 4_000)] {
        let fixture = Fixture::new();
        let mut machine = fixture.open().await.unwrap();
        for id in 1..=logs {
            fixture.engine.group(busbar_storage::GroupId(id)).unwrap();
        }
        for index in [1, 3_999, 4_000] {
            apply(&mut machine, index, None).await;
        }
        assert_eq!(machine.checkpointed, want, "{logs} logs");
    }
    assert_eq!([100, 1 << 20].map(|bytes| checkpoint_entries(10_000, bytes)), [400, 20_000]);
}

fn voters(meta: &SnapshotMeta) -> Vec<u64> {
    meta.last_membership.voter_ids().collect()
}

/// openraft requires a snapshot to carry the membership at the snapshot's position, not the current one.
#[tokio::test]
async fn a_checkpoint_carries_the_membership_of_its_own_position() {
    let fixture = Fixture::new();
    fixture.fill_log().await;
    let mut machine = fixture.open().await.unwrap();
    apply(&mut machine, 0, Some([1, 2])).await;
    apply(&mut machine, 1, None).await;
    let mut builder = machine.try_create_snapshot_builder(true).await.unwrap();
    assert_eq!(builder.build_snapshot().await.unwrap().meta.last_log_id, Some(convert::log_id(1, 1)));
    apply(&mut machine, 2, Some([3, 4])).await;
    apply(&mut machine, 3, None).await;

    machine.checkpoints().allow_purge_to(3);
    let mut builder = machine.try_create_snapshot_builder(false).await.unwrap();
    let meta = builder.build_snapshot().await.unwrap().meta;
    assert_eq!((meta.last_log_id, voters(&meta)), (Some(convert::log_id(1, 1)), vec![1, 2]));
    let current = machine.get_current_snapshot().await.unwrap().unwrap().meta;
    assert_eq!((current.last_log_id, voters(&current)), (Some(convert::log_id(1, 1)), vec![1, 2]));
    // The same holds after a restart, which resumes from that checkpoint.
    let (applied, membership) = fixture.open().await.unwrap().applied_state().await.unwrap();
    assert_eq!(applied, Some(convert::log_id(1, 1)));
    assert_eq!(membership.voter_ids().collect::<Vec<_>>(), [1, 2]);
}

#[tokio::test]
async fn a_log_without_its_checkpoint_is_refused_with_advice() {
    let fixture = Fixture::new();
    fixture.fill_log().await;
    fixture.log().purge(Position { term: 1, index: 4 });
    let error = fixture.open().await.map(drop).unwrap_err().to_string();
    assert!(error.contains("after entry 4"), "{error}");
    assert!(error.contains("busbar log export"), "{error}");
}

fn save_row(fixture: &Fixture, term: u64, index: u64, installed: bool) {
    let state = AppliedMachine::new(SetMachine::new()).encode();
    let row =
        Checkpoint { at: convert::log_id(term, index), membership: StoredMembership::default(), state, installed };
    checkpoint::save(&*fixture.store, GroupId::new(1), &row).unwrap();
}

#[tokio::test]
async fn a_checkpoint_before_the_log_start_does_not_replace_the_missing_one() {
    let fixture = Fixture::new();
    fixture.fill_log().await;
    save_row(&fixture, 1, 2, false);
    fixture.log().purge(Position { term: 1, index: 4 });
    let error = fixture.open().await.map(drop).unwrap_err().to_string();
    assert!(error.contains("after entry 4"), "{error}");
    save_row(&fixture, 1, 4, false);
    assert!(fixture.open().await.is_ok());
}

/// Simulates a crash after an installed checkpoint was stored and before its truncation and purge were.
#[tokio::test]
async fn a_log_that_an_installed_checkpoint_had_replaced_does_not_come_back() {
    let old = [1; 10];
    let mixed = [1, 1, 1, 1, 1, 2, 2, 4, 4, 4];
    let newer = [1, 1, 1, 1, 1, 1, 1, 1, 1, 4];
    for (terms, term, index, is_replaced, why) in [
        (old, 3, 5, true, "the whole log is older"),
        (mixed, 3, 5, true, "the entry differs, although newer terms follow"),
        (mixed, 3, 9, true, "the entry has a newer term"),
        (newer, 3, 12, true, "the log ends earlier, with a newer term"),
        (mixed, 2, 5, false, "the entry matches, and later ones may be valid"),
        (mixed, 4, 9, false, "the log ends with the matching entry"),
    ] {
        let fixture = Fixture::new();
        fixture.fill_log_of(terms).await;
        save_row(&fixture, term, index, true);
        let (applied, _) = fixture.open().await.unwrap().applied_state().await.unwrap();
        assert_eq!(applied, Some(convert::log_id(term, index)), "{why}");
        let state = fixture.log().state();
        let at = Some(Position { term, index });
        let last = if is_replaced { at } else { Some(Position { term: terms[9], index: 9 }) };
        assert_eq!((state.purged, state.last), (at, last), "{why}");
    }
}

async fn current(machine: &mut StateMachine) -> Option<LogId> {
    machine.get_current_snapshot().await.unwrap().and_then(|snapshot| snapshot.meta.last_log_id)
}

/// openraft delays a purge while a follower reads there, but already offers only the new log start. A new replica that
/// got an older checkpoint would need another one, and would get the same one again.
#[tokio::test]
async fn a_new_replica_gets_the_checkpoint_of_a_pending_purge() {
    let fixture = Fixture::new();
    fixture.fill_log().await;
    save_row(&fixture, 1, 2, false);
    save_row(&fixture, 1, 5, false);
    let mut machine = fixture.open().await.unwrap();
    assert_eq!(current(&mut machine).await, Some(convert::log_id(1, 2)));
    assert!(machine.checkpoints().allow_purge_to(6));
    let mut builder = machine.try_create_snapshot_builder(false).await.unwrap();
    assert_eq!(builder.build_snapshot().await.unwrap().meta.last_log_id, Some(convert::log_id(1, 5)));
    assert_eq!(current(&mut machine).await, Some(convert::log_id(1, 5)));
}

/// openraft stops a leader that has no checkpoint for a follower that needs one.
#[tokio::test]
async fn the_next_checkpoint_is_used_if_the_current_one_was_just_deleted() {
    let fixture = Fixture::new();
    fixture.fill_log().await;
    save_row(&fixture, 1, 2, false);
    save_row(&fixture, 1, 5, false);
    let mut machine = fixture.open().await.unwrap();
    checkpoint::delete_below(&*fixture.store, GroupId::new(1), 3).unwrap();
    assert_eq!(current(&mut machine).await, Some(convert::log_id(1, 5)));
}

/// A peer's checkpoint can replace a lost one here, but a new replica that started from it would lack all earlier
/// records.
#[tokio::test]
async fn no_replica_is_seeded_with_a_checkpoint_that_skips_retained_records() {
    let fixture = Fixture::new();
    let entry = |index| Entry {
        term: 1,
        index,
        kind: 0,
        mark: index + 1,
        time_ms: 0,
        head_len: 0,
        payload: Bytes::from_static(b"x"),
    };
    fixture.log().append((0..=9).map(entry).collect(), Box::new(drop)).unwrap();
    fixture.log().wait_durable(9).await.unwrap();
    fixture.log().purge(Position { term: 1, index: 2 });
    save_row(&fixture, 1, 5, false);
    let checkpoints = fixture.open().await.unwrap().checkpoints();
    assert!(!checkpoints.take_checkpoint_miss());
    assert!(checkpoints.can_seed_replica(2));
    assert!(!checkpoints.take_checkpoint_miss());
    assert!(!checkpoints.can_seed_replica(5), "entries 3 to 5 are retained");
    assert!(checkpoints.take_checkpoint_miss());
    assert!(!checkpoints.take_checkpoint_miss());
    checkpoints.allow_purge_to(5);
    assert!(checkpoints.can_seed_replica(5), "retention has released them");
}

/// An empty state store that refuses all writes.
#[derive(Debug)]
struct FullStore;

impl StateStore for FullStore {
    fn get(&self, _: &[u8]) -> Result<Option<Vec<u8>>, StateError> {
        Ok(None)
    }

    fn put(&self, _: &[u8], _: &[u8]) -> Result<(), StateError> {
        self.write(&[], &[])
    }

    fn delete_range(&self, _: RangeInclusive<Vec<u8>>) -> Result<(), StateError> {
        Ok(())
    }

    fn write(&self, _: &[Pair], _: &[RangeInclusive<Vec<u8>>]) -> Result<(), StateError> {
        Err(StateError("the disk is full".to_owned()))
    }

    fn scan(&self, _: RangeInclusive<Vec<u8>>) -> Result<Vec<Pair>, StateError> {
        Ok(Vec::new())
    }
}

#[tokio::test]
async fn a_peers_checkpoint_replaces_the_live_state_only_after_it_is_stored() {
    let fixture = Fixture::new();
    let live = Arc::new(AppliedMachine::new(SetMachine::new()));
    let parts = StateMachineParts {
        group: GroupId::new(1),
        store: Arc::new(FullStore),
        log: fixture.log(),
        tasks: Tasks::new(),
        applier: live.clone(),
    };
    let mut machine = StateMachine::open(parts, Arc::default()).await.unwrap();

    let at = convert::log_id(1, 7);
    let meta = SnapshotMeta { last_log_id: Some(at), last_membership: StoredMembership::default() };
    let mut peer = SetMachine::new();
    peer.advance(convert::log_position(&at));

    let error = machine.install_snapshot(&meta, peer.encode()).await.unwrap_err();
    assert!(error.to_string().contains("the disk is full"), "{error}");
    assert_eq!(live.read().applied(), None);

    let mut machine = fixture.open_with(live.clone()).await.unwrap();
    machine.install_snapshot(&meta, peer.encode()).await.unwrap();
    assert_eq!(live.read().applied(), Some(convert::log_position(&at)));
}

/// A machine with records whose state has a fixed size.
#[derive(Default)]
struct FixedState(usize);

impl Machine for FixedState {
    fn apply(&mut self, _: LogPosition, _: &[u8]) -> Result<Applied, MachineError> {
        Ok(Applied::NoChange)
    }

    fn advance(&mut self, _: LogPosition) {}

    fn mark(&self) -> u64 {
        1
    }

    fn encode(&self) -> Bytes {
        vec![0; self.0].into()
    }

    fn restore(&mut self, _: &[u8], _: bool) -> Result<(), MachineError> {
        Ok(())
    }

    fn forget_below(&mut self, _: LogIndex) {}
}

#[tokio::test]
async fn a_large_checkpoint_is_followed_by_sixteen_times_as_much_log() {
    const ENTRY_BYTES: usize = 600 << 10;
    for (state_bytes, entries_needed) in [(LARGE_STATE_BYTES, 0), (LARGE_STATE_BYTES + 1, 28)] {
        let fixture = Fixture::new();
        let mut machine =
            fixture.open_with(Arc::new(AppliedMachine::new(FixedState(state_bytes as usize)))).await.unwrap();
        apply(&mut machine, CHECKPOINT_ENTRIES, None).await;
        let mut entries = 0;
        loop {
            apply(&mut machine, 2 * CHECKPOINT_ENTRIES + entries * SIZE_CHECK_ENTRIES_MAX, None).await;
            if machine.checkpointed > CHECKPOINT_ENTRIES {
                break;
            }
            let payload = vec![0; ENTRY_BYTES].into();
            let entry = Entry { term: 1, index: entries, kind: 0, mark: 0, time_ms: 0, head_len: 0, payload };
            fixture.log().append(vec![entry], Box::new(drop)).unwrap();
            fixture.log().save_committed(Some(Position { term: 1, index: entries }));
            fixture.log().wait_durable(entries).await.unwrap();
            entries += 1;
        }
        assert_eq!(entries, entries_needed, "for {state_bytes} bytes");
    }
}

#[test]
fn a_large_checkpoint_without_records_is_followed_by_a_quarter_as_much_log() {
    assert_eq!([1 << 20, 48 << 20].map(|bytes| growth_min(&vec![0; bytes], 0)), [0, 12 << 20]);
}

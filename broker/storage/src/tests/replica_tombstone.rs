//! Tests of replica tombstones: they survive recycling and damage, and go when the group is removed permanently.

use super::basic::{DIR, entry, open, read_all};
use crate::sim::SimVfs;
use crate::*;

const GONE: GroupId = GroupId(7);
const OTHER: GroupId = GroupId(8);
const LAST: Position = Position { term: 3, index: 5 };
const VOTE: Vote = Vote { term: 4, node: 2, committed: true };
const TOMBSTONE: ReplicaTombstone =
    ReplicaTombstone { last: Some(LAST), vote: Some(Vote { committed: false, ..VOTE }) };

/// An engine from which a group has left, after reaching [`LAST`] and voting in term 4.
fn left(vfs: &SimVfs) -> LogEngine {
    let (engine, _) = open(vfs);
    let log = engine.group(GONE).unwrap();
    log.append((1..=5).map(|index| entry(index, 3, 100)).collect(), Box::new(|_| ())).unwrap();
    log.save_vote(VOTE, Box::new(|_| ())).unwrap();
    engine.leave_group(GONE).unwrap();
    engine.drive();
    engine
}

/// Writes until every journal file has been recycled.
fn recycle(engine: &LogEngine) {
    let log = engine.group(OTHER).unwrap();
    let next = log.state().last.map_or(1, |last| last.index + 1);
    for index in next..next + 600 {
        log.append(vec![entry(index, 1, 1000)], Box::new(|_| ())).unwrap();
        log.save_committed(Some(Position { term: 1, index }));
        engine.drive();
    }
}

#[test]
fn a_tombstone_survives_journal_recycling() {
    let vfs = SimVfs::new();
    let engine = left(&vfs);
    for _ in 0..2 {
        recycle(&engine);
        assert_eq!(open(&vfs.fork()).0.replica_tombstone_of(GONE), Some(TOMBSTONE), "after a crash");
    }
    assert_eq!((engine.left_groups(), engine.groups()), (vec![GONE], vec![OTHER]));
    engine.close();

    let (engine, _) = open(&vfs);
    let log = engine.group(GONE).unwrap();
    assert_eq!(
        (log.state(), log.read_vote(), log.replica_tombstone()),
        (LogState::default(), TOMBSTONE.vote, Some(LAST))
    );
    assert!(engine.left_groups().is_empty(), "the group has returned");
    // The group returns without writing, leaves, and returns again. A shorter log does not change the tombstone.
    engine.leave_group(GONE).unwrap();
    engine.drive();
    let log = engine.group(GONE).unwrap();
    log.append((1..=4).map(|index| entry(index, 3, 10)).collect(), Box::new(|_| ())).unwrap();
    engine.leave_group(GONE).unwrap();
    engine.drive();
    assert_eq!(engine.replica_tombstone_of(GONE), Some(TOMBSTONE));
    recycle(&engine);
    engine.close();

    let (engine, _) = open(&vfs);
    let log = engine.group(GONE).unwrap();
    log.append((1..=4).map(|index| entry(index, 3, 10)).collect(), Box::new(|_| ())).unwrap();
    assert_eq!(log.replica_tombstone(), Some(LAST));
    log.append(vec![entry(5, 3, 10)], Box::new(|_| ())).unwrap();
    assert_eq!(log.replica_tombstone(), None, "the log has reached the tombstone");
    // From here on, a later leader may truncate the log as usual.
    log.truncate_after(Some(2)).unwrap();
    engine.close();
    let (engine, _) = open(&vfs);
    let log = engine.group(GONE).unwrap();
    assert_eq!((log.replica_tombstone(), log.read_vote(), read_all(&log).len()), (None, TOMBSTONE.vote, 2));
}

/// The Remove frame is lost with its neighbours. The next snapshot restores the tombstone, as it does a vote.
#[test]
fn a_tombstone_survives_damage() {
    let vfs = SimVfs::new();
    let engine = left(&vfs);
    engine.close(); // writes a superblock
    let journal = std::path::Path::new(DIR).join("journal");
    for path in vfs.paths().into_iter().filter(|path| path.starts_with(&journal)) {
        if path.extension().is_none_or(|kind| kind != "journal") {
            continue;
        }
        let vfs = vfs.fork();
        let mut bytes = vfs.content(&path).unwrap();
        let Some(used) = bytes.iter().rposition(|byte| *byte != 0).filter(|used| *used > 12_288) else { continue };
        bytes[12_288..used].fill(0xA5);
        vfs.set_content(&path, bytes);
        let (engine, _) = open(&vfs);
        assert_eq!(engine.replica_tombstone_of(GONE), Some(TOMBSTONE), "{}", path.display());
    }
}

#[test]
fn a_permanent_removal_deletes_the_tombstone() {
    for is_back in [false, true] {
        let vfs = SimVfs::new();
        let engine = left(&vfs);
        if is_back {
            engine.group(GONE).unwrap().save_vote(VOTE, Box::new(|_| ())).unwrap();
        }
        engine.remove_group(GONE).unwrap();
        engine.drive();
        for engine in [&engine, &open(&vfs.fork()).0] {
            assert!(engine.left_groups().is_empty(), "{is_back}");
            assert!(engine.groups().is_empty(), "{is_back}");
        }
        let log = engine.group(GONE).unwrap();
        assert_eq!((log.read_vote(), log.replica_tombstone()), (None, None));
    }
}

//! Tests of the state after a restart: after a power loss, and after a kill followed by a power loss.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use super::basic::{DIR, entry, open, options, read_all};
use crate::sim::{Loss, SimVfs};
use crate::*;

/// A follower receives new entries and their commit in one message, and drops its conflicting entries. After a power
/// loss at any point, the dropped entries never count as committed.
#[test]
fn replaced_entries_never_count_as_committed() {
    for installs in [false, true] {
        let vfs = SimVfs::new();
        let (engine, _) = open(&vfs);
        let log = engine.group(GroupId(1)).unwrap();
        log.append((1..=4).map(|i| entry(i, 1, 20)).collect(), Box::new(|_| ())).unwrap();
        engine.drive();
        vfs.record();
        let next = if installs {
            log.purge(Position { term: 2, index: 20 });
            21
        } else {
            log.truncate_after(Some(1)).unwrap();
            2
        };
        log.append((next..next + 3).map(|i| entry(i, 2, 20)).collect(), Box::new(|_| ())).unwrap();
        log.save_committed(Some(Position { term: 2, index: next + 1 }));
        engine.drive();
        for changes in 0..=vfs.trace_len() {
            for kept in (0..600).step_by(24) {
                let (after, _) = open(&vfs.crashed_at(changes, Loss::TornLast(kept)));
                let log = after.group(GroupId(1)).unwrap();
                let committed = log.read_committed().map_or(0, |at| at.index);
                let replaced = read_all(&log).into_iter().filter(|e| e.term == 1 && e.index > 1);
                let wrong: Vec<u64> = replaced.map(|e| e.index).filter(|index| *index <= committed).collect();
                assert!(wrong.is_empty(), "{wrong:?} after {changes} changes and {kept} bytes, installs: {installs}");
            }
        }
        engine.close();
        let (engine, _) = open(&vfs);
        let committed = engine.group(GroupId(1)).unwrap().read_committed();
        assert_eq!(committed, Some(Position { term: 2, index: next + 1 }), "a clean shutdown records the commit");
    }
}

/// A killed process leaves its writes in the page cache. The next process reports them as durable and appends after
/// them, so all of that must survive a power loss.
#[test]
fn data_recovered_after_a_kill_survives_a_power_loss() {
    let vfs = SimVfs::new();
    vfs.record();
    let (engine, _) = open(&vfs);
    let log = engine.group(GroupId(1)).unwrap();
    for first in (1..=150).step_by(3) {
        log.append((first..first + 3).map(|i| entry(i, 1, 900)).collect(), Box::new(|_| ())).unwrap();
        log.save_committed(Some(Position { term: 1, index: first + 2 }));
        engine.drive();
    }
    assert!(engine.stats().promoted_bytes > 0);
    for changes in 0..=vfs.trace_len() {
        let killed = vfs.killed_at(changes);
        let (engine, _) = open(&killed);
        let log = engine.group(GroupId(1)).unwrap();
        let mut want = read_all(&log);
        let added = entry(want.last().map_or(1, |last| last.index + 1), 2, 50);
        want.push(added.clone());
        let acknowledged = Arc::new(AtomicUsize::new(0));
        let at = Arc::clone(&acknowledged);
        let files = killed.clone();
        let done = move |result: std::io::Result<()>| {
            result.unwrap();
            at.store(files.trace_len(), Ordering::Relaxed);
        };
        log.append(vec![added], Box::new(done)).unwrap();
        (0..3).for_each(|_| engine.drive()); // the ring may have to retire a file first
        let lost = killed.crashed_at(acknowledged.load(Ordering::Relaxed), Loss::All);
        let opened = LogEngine::open(Arc::new(lost), Path::new(DIR), options());
        let (engine, _) = opened.unwrap_or_else(|error| panic!("killed after {changes} changes: {error}"));
        let found = read_all(&engine.group(GroupId(1)).unwrap());
        assert!(found == want, "killed after {changes} changes: {} of {} entries", found.len(), want.len());
    }
}

/// If a log is acknowledged from memory, a quorum can lose committed entries, and this replica must be able to drop
/// them.
#[test]
fn movable_entries_can_be_truncated_until_they_are_retired() {
    let vfs = SimVfs::new();
    let (engine, _) = open(&vfs);
    let log = engine.group(GroupId(1)).unwrap();
    for index in 1..=150 {
        log.append(vec![entry(index, 1, 900)], Box::new(|_| ())).unwrap();
        log.allow_retire_to(index);
        engine.drive();
    }
    let moved = log.read_committed().map_or(0, |at| at.index);
    assert!((1..150).contains(&moved), "{moved}: some entries are in segments");
    assert!(matches!(log.truncate_after(Some(moved - 1)), Err(AppendError::BelowCommitted { .. })));
    log.truncate_after(Some(moved)).unwrap();
    log.append(vec![entry(moved + 1, 2, 900)], Box::new(|_| ())).unwrap();
    engine.drive();
    let want = read_all(&log);
    assert_eq!((want.len() as u64, want.last().map(|last| last.term)), (moved + 1, Some(2)));
    drop((engine, log));

    let (engine, _) = open(&vfs);
    let log = engine.group(GroupId(1)).unwrap();
    assert!(read_all(&log) == want);
    assert_eq!(log.read_committed().map(|at| at.index), Some(moved));
}

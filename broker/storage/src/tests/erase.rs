//! Tests of erasure: deleted payloads leave every file, and live entries survive a power loss at any point.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;

use super::basic::{entry, open, read_all};
use super::promote::{append, at_power_losses, promoted, want};
use super::repair::driven;
use crate::sim::{Loss, SimVfs};
use crate::*;

const QUIET: GroupId = GroupId(7);
const BUSY: GroupId = GroupId(8);

fn secret(index: u64) -> Entry {
    Entry { payload: Bytes::from(format!("a head, secret {index}.")), ..entry(index, 1, 8) }
}

fn store(engine: &LogEngine, indexes: std::ops::RangeInclusive<u64>) -> GroupLog {
    let log = engine.group(QUIET).unwrap();
    log.append(indexes.clone().map(secret).collect(), Box::new(|_| ())).unwrap();
    log.save_committed(Some(Position { term: 1, index: *indexes.end() }));
    engine.drive();
    log
}

/// The secrets that some file holds.
fn on_disk(vfs: &SimVfs) -> Vec<u64> {
    let files = vfs.paths().into_iter().filter_map(|path| vfs.content(&path));
    let all = String::from_utf8_lossy(&files.collect::<Vec<_>>().concat()).into_owned();
    (1..=9).filter(|index| all.contains(&format!("secret {index}."))).collect()
}

fn erase(engine: &LogEngine, eraser: &mut Eraser, removal: Removal) {
    driven(engine, eraser.erase_journal()).unwrap();
    driven(engine, eraser.erase_segments(&BTreeMap::from([(QUIET, removal), (BUSY, Removal::Purges)]))).unwrap();
}

#[test]
fn maintenance_in_haste_pauses_only_beside_appends() {
    let (engine, _) = open(&SimVfs::new());
    let delay = || engine.core().delay_after(Duration::from_millis(3), 1 << 20);
    let usual = delay();

    let haste = Haste::new(&engine);
    store(&engine, 1..=2);
    let beside_appends = delay();
    let duty_percent = engine.core().options.retire_duty_percent;
    assert_eq!(beside_appends, Duration::from_millis(3) * (100 - duty_percent) / duty_percent);
    assert_eq!(delay(), Duration::ZERO);

    drop(haste);
    assert!(usual > beside_appends);
    assert!(delay() > beside_appends);
}

#[test]
fn purged_entries_leave_the_journal_and_a_segment_with_newer_entries() {
    let vfs = SimVfs::new();
    let (engine, _) = open(&vfs);
    let log = store(&engine, 1..=6);
    let mut eraser = Eraser::new(&engine);
    for purged in [2, 4, 5] {
        log.purge(Position { term: 1, index: purged });
        engine.drive();
        assert!(on_disk(&vfs).contains(&purged), "a purge alone leaves the bytes");
        erase(&engine, &mut eraser, Removal::Purges);
        assert_eq!(on_disk(&vfs), (purged + 1..=6).collect::<Vec<_>>());
    }
    // The log continues after its closed segment, also after a restart.
    store(&engine, 7..=8);
    drop((eraser, log, engine));
    let (engine, report) = open(&vfs);
    let log = store(&engine, 9..=9);
    erase(&engine, &mut Eraser::new(&engine), Removal::Purges);
    assert_eq!((read_all(&log), report.damaged), ((6..=9).map(secret).collect(), Vec::new()));
}

#[test]
fn a_second_run_without_changes_writes_nothing() {
    let vfs = SimVfs::new();
    let (engine, _) = open(&vfs);
    let log = store(&engine, 1..=3);
    let mut eraser = Eraser::new(&engine);
    for purged in [1, 2] {
        log.purge(Position { term: 1, index: purged });
        engine.drive();
        erase(&engine, &mut eraser, Removal::Purges);
    }
    vfs.record();
    erase(&engine, &mut eraser, Removal::Purges);
    assert_eq!(vfs.trace_len(), 0);
}

#[test]
fn a_run_for_other_groups_does_not_make_the_next_repeat_its_work() {
    let vfs = SimVfs::new();
    let (engine, _) = open(&vfs);
    let log = store(&engine, 1..=3);
    let mut eraser = Eraser::new(&engine);
    for purged in [1, 2] {
        log.purge(Position { term: 1, index: purged });
        engine.drive();
        erase(&engine, &mut eraser, Removal::Purges);
    }
    driven(&engine, eraser.erase_segments(&BTreeMap::from([(BUSY, Removal::Rewrites)]))).unwrap();
    vfs.count_reads();
    erase(&engine, &mut eraser, Removal::Purges);
    assert_eq!(vfs.bytes_read(), 0);
}

#[test]
fn a_saved_torn_tail_outlasts_erasures_of_the_journal() {
    let vfs = SimVfs::new();
    vfs.record();
    let (engine, _) = open(&vfs);
    let log = engine.group(QUIET).unwrap();
    log.append(vec![entry(1, 1, 100)], Box::new(|_| ())).unwrap();
    engine.drive();
    let before = vfs.trace_len();
    log.append(vec![entry(2, 1, 100)], Box::new(|_| ())).unwrap();
    engine.drive();
    let torn = vfs.crashed_at(before + 1, Loss::TornLast(120));
    let (engine, report) = open(&torn);
    let saved = report.torn.unwrap().saved_as.unwrap();
    let mut eraser = Eraser::new(&engine);
    for _ in 0..2 {
        erase(&engine, &mut eraser, Removal::Rewrites);
        assert!(torn.content(&saved).is_some());
        driven(&engine, eraser.erase_torn_tails()).unwrap();
    }
    assert!(torn.content(&saved).is_none());
}

#[test]
fn deleted_entries_leave_the_promoted_files_of_other_groups() {
    for is_removed in [false, true] {
        let vfs = SimVfs::new();
        let (engine, _) = open(&vfs);
        let log = store(&engine, 1..=2);
        let busy = engine.group(BUSY).unwrap();
        append(&engine, &busy, 1, 200);
        let mut eraser = Eraser::new(&engine);
        erase(&engine, &mut eraser, Removal::Purges);
        let before = promoted(&vfs);
        let holds_secret =
            |path: &&std::path::PathBuf| String::from_utf8_lossy(&vfs.content(path).unwrap()).contains("secret");
        assert_eq!(before.iter().filter(holds_secret).count(), 1, "a file of live entries stays");
        if is_removed {
            engine.remove_group(QUIET).unwrap();
        } else {
            log.purge(Position { term: 1, index: 2 });
        }
        engine.drive();
        erase(&engine, &mut eraser, Removal::Purges);
        assert_eq!((on_disk(&vfs), promoted(&vfs).len()), (Vec::new(), before.len() - 1));
        assert!(read_all(&busy) == want(200));
    }
}

#[test]
fn after_a_run_a_rewrite_removes_the_only_copy() {
    let vfs = SimVfs::new();
    let (engine, _) = open(&vfs);
    let log = store(&engine, 1..=2);
    append(&engine, &engine.group(BUSY).unwrap(), 1, 100);
    store(&engine, 3..=4);
    erase(&engine, &mut Eraser::new(&engine), Removal::Rewrites);
    for segment in log.oldest_segments() {
        let odd = |entry: &Entry| (entry.index % 2 == 1).then(|| NewPayload { head_len: 0, payload: Bytes::new() });
        assert!(segment.sealed);
        driven(&engine, log.rewrite_segment(segment.first_index, Box::new(odd))).unwrap();
    }
    assert_eq!(on_disk(&vfs), [2, 4]);
}

#[test]
fn rewrites_up_to_an_index_leave_later_files_alone() {
    let vfs = SimVfs::new();
    let (engine, _) = open(&vfs);
    let log = store(&engine, 1..=2);
    let busy = engine.group(BUSY).unwrap();
    append(&engine, &busy, 1, 100);
    store(&engine, 3..=4);
    append(&engine, &busy, 101, 100);
    let mut eraser = Eraser::new(&engine);
    erase(&engine, &mut eraser, Removal::Purges);
    let before = promoted(&vfs).len();
    erase(&engine, &mut eraser, Removal::RewritesTo(2));
    assert_eq!(promoted(&vfs).len(), before - 1, "the file with entries 3 and 4 stays");
    let first = |entry: &Entry| (entry.index == 1).then(|| NewPayload { head_len: 0, payload: Bytes::new() });
    driven(&engine, log.rewrite_segment(1, Box::new(first))).unwrap();
    assert_eq!(on_disk(&vfs), [2, 3, 4]);
}

/// A follower learns of a commit up to a second after it has written the entry.
#[test]
fn an_entry_that_is_committed_after_a_run_leaves_the_journal_in_the_next() {
    let vfs = SimVfs::new();
    let (engine, _) = open(&vfs);
    let log = store(&engine, 1..=1);
    let mut eraser = Eraser::new(&engine);
    log.append(vec![secret(2)], Box::new(|_| ())).unwrap();
    engine.drive();
    erase(&engine, &mut eraser, Removal::Rewrites);
    log.save_committed(Some(Position { term: 1, index: 2 }));
    erase(&engine, &mut eraser, Removal::Rewrites);
    for segment in log.oldest_segments() {
        let remove = |_: &Entry| Some(NewPayload { head_len: 0, payload: Bytes::new() });
        driven(&engine, log.rewrite_segment(segment.first_index, Box::new(remove))).unwrap();
    }
    assert_eq!(on_disk(&vfs), Vec::<u64>::new());
}

#[test]
fn a_power_loss_during_a_run_loses_nothing() {
    let vfs = SimVfs::new();
    let (engine, _) = open(&vfs);
    let log = store(&engine, 1..=4);
    append(&engine, &engine.group(BUSY).unwrap(), 1, 70);
    log.append(vec![secret(5)], Box::new(|_| ())).unwrap(); // durable, but not committed
    log.purge(Position { term: 1, index: 2 });
    engine.drive();
    vfs.record();
    erase(&engine, &mut Eraser::new(&engine), Removal::Purges);
    assert_eq!(on_disk(&vfs), [3, 4, 5]);
    at_power_losses(&vfs, 1, |found, at| {
        let (engine, report) = open(found);
        assert_eq!(report.damaged, [], "{at}");
        let log = store(&engine, 6..=6);
        erase(&engine, &mut Eraser::new(&engine), Removal::Purges);
        assert_eq!(read_all(&log), (3..=6).map(secret).collect::<Vec<_>>(), "{at}");
        assert!(read_all(&engine.group(BUSY).unwrap()) == want(70), "{at}");
        assert_eq!(on_disk(found), [3, 4, 5, 6], "{at}");
    });
}

//! Tests of promoted journal files that several groups share.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;

use super::basic::{DIR, block, entry, open, options, read_all};
use super::promote::{SIZE, append, at_power_losses, promoted, want};
use super::repair::{Peer, driven};
use crate::segment::file::Segment;
use crate::sim::SimVfs;
use crate::vfs::Vfs as _;
use crate::*;

const GROUPS: std::ops::RangeInclusive<u64> = 1..=4;

fn logs(engine: &LogEngine) -> Vec<GroupLog> {
    GROUPS.map(|id| engine.group(GroupId(id)).unwrap()).collect()
}

/// Appends entries `from..=to` to all groups in turn, `run` entries at a time.
fn fill(engine: &LogEngine, logs: &[GroupLog], from: u64, to: u64, run: u64) {
    for index in (from..=to).step_by(run as usize) {
        logs.iter().for_each(|log| append(engine, log, index, run.min(to + 1 - index)));
    }
}

fn filled(vfs: &SimVfs, count: u64) -> (LogEngine, Vec<GroupLog>) {
    let (engine, _) = open(vfs);
    let logs = logs(&engine);
    fill(&engine, &logs, 1, count, 2);
    (engine, logs)
}

/// The number of distinct journal files behind the promoted segments.
fn files(vfs: &SimVfs) -> usize {
    let name =
        |path: std::path::PathBuf| path.file_stem()?.to_str()?.split_once('.').map(|(_, origin)| origin.to_owned());
    let use_of = |origin: String| origin.split('-').take(2).collect::<Vec<_>>().join("-");
    promoted(vfs).into_iter().filter_map(name).map(use_of).collect::<BTreeSet<_>>().len()
}

#[test]
fn entries_of_several_groups_are_written_once() {
    let vfs = SimVfs::new();
    let (engine, logs) = filled(&vfs, 80);
    let stats = engine.stats();
    assert!(stats.promoted_bytes > 5 * stats.retired_bytes, "{stats:?}");
    assert!(files(&vfs) >= 6);
    assert!(promoted(&vfs).len() >= 4 * files(&vfs) - 4);
    for log in &logs {
        assert!(read_all(log) == want(80));
        let size = log.size_bytes() as usize;
        assert!((80 * SIZE..90 * SIZE).contains(&size), "each group counts only its share: {size}");
        for (mark, found) in [(0, 1), (405, 41), (799, 80)] {
            assert_eq!(block(log.find_mark(mark)).unwrap(), Some(found));
            assert_eq!(block(log.find_time(found as i64 * 100)).unwrap(), Some(found));
        }
    }
}

/// The file is larger than configured, because of an earlier setting or because many groups wrote.
#[test]
fn a_larger_file_than_usual_is_shared_too() {
    let vfs = SimVfs::new();
    let usual = options();
    let large = LogOptions { file_bytes: 4 * usual.file_bytes, ..options() };
    drop(LogEngine::open(Arc::new(vfs.clone()), Path::new(DIR), large).unwrap());
    let (engine, logs) = filled(&vfs, 80);
    let had = 80 * GROUPS.count() * SIZE;
    let stats = engine.stats();
    assert!(had as u64 > 4 * usual.file_bytes, "{stats:?}");
    assert!(stats.promoted_bytes > 5 * stats.retired_bytes, "{stats:?}");
    let longest = promoted(&vfs).iter().map(|path| vfs.file_len(path).unwrap()).max();
    assert_eq!(longest, Some(4 * usual.file_bytes));
    assert!(logs.iter().all(|log| read_all(log) == want(80)));

    // The groups purge one by one. The last group copies its share out, even if that is large for a normal file.
    for log in &logs[1..] {
        log.purge(Position { term: 1, index: 79 });
        engine.drive();
    }
    (0..10).for_each(|_| engine.drive());
    assert!(promoted(&vfs).iter().all(|path| vfs.file_len(path).unwrap() == usual.file_bytes));
    assert!(read_all(&logs[0]) == want(80));
}

#[test]
fn a_removed_group_has_no_size_although_its_segments_were_never_listed() {
    let vfs = SimVfs::new();
    let (engine, _) = open(&vfs);
    let log = engine.group(GroupId(1)).unwrap();
    log.group.inner.lock().removed = true;

    assert_eq!(log.size_bytes(), 0);
}

/// Entries that are being retired count only in the journal. Otherwise retention would count them twice.
#[test]
fn nothing_counts_twice_while_it_moves() {
    let vfs = SimVfs::new();
    let (_engine, logs) = filled(&vfs, 20);
    let log = &logs[0];
    let size = logs[0].size_bytes();
    let segment = Segment::new(&log.group.segments.dir, log.id(), 1000, None);
    vfs.set_content(&segment.path, vec![0; 5000]);
    log.group.segments.add(Arc::new(segment));
    assert_eq!(log.size_bytes(), size);
}

/// Entries recovered after a power loss survive further rotation of the ring.
#[test]
fn no_group_loses_entries_in_a_power_loss() {
    let vfs = SimVfs::new();
    vfs.record();
    let (engine, logs) = filled(&vfs, 16);
    assert!(engine.stats().promoted_bytes > 0);
    drop((engine, logs));
    at_power_losses(&vfs, 1, |found, place| {
        let (engine, _) = open(found);
        let logs = self::logs(&engine);
        let had: Vec<u64> = logs.iter().map(|log| read_all(log).len() as u64).collect();
        logs.iter().zip(&had).for_each(|(log, had)| append(&engine, log, had + 1, 20));
        let is_whole = |logs: &[GroupLog]| logs.iter().zip(&had).all(|(log, had)| read_all(log) == want(had + 20));
        assert!(is_whole(&logs), "{place}");
        drop((engine, logs));
        let (engine, _) = open(found);
        assert!(is_whole(&self::logs(&engine)), "{place}, opened again");
    });
}

/// The disk fills up at each point of a promotion, when only some groups are linked.
#[test]
fn no_group_loses_entries_on_a_full_disk() {
    for free_bytes in (0..12_000).step_by(500) {
        let vfs = SimVfs::new();
        let (engine, logs) = filled(&vfs, 10);
        vfs.set_capacity(Some(vfs.used_bytes() + free_bytes));
        for (index, log) in (11..=30).flat_map(|index| logs.iter().map(move |log| (index, log))) {
            append(&engine, log, index, 1);
            if log.durable_index() != Some(index) {
                break;
            }
        }
        vfs.set_capacity(None);
        (0..5).for_each(|_| engine.drive());
        for log in &logs {
            let next = log.state().last.map_or(1, |last| last.index + 1);
            append(&engine, log, next, 61 - next);
        }
        let is_whole = |logs: &[GroupLog]| logs.iter().all(|log| read_all(log) == want(60));
        assert!(engine.stats().promoted_bytes > 0, "{free_bytes}");
        assert!(is_whole(&logs), "{free_bytes}");
        drop((engine, logs));
        let (engine, _) = open(&vfs);
        assert!(is_whole(&self::logs(&engine)), "{free_bytes}, opened again");
    }
}

/// A larger `file_bytes` must not cause existing shared files to be rewritten.
#[test]
fn a_larger_file_size_rewrites_no_shared_file() {
    let vfs = SimVfs::new();
    filled(&vfs, 80).0.close();
    let before = files(&vfs);
    let larger = LogOptions { file_bytes: 1 << 20, ..options() };
    let engine = LogEngine::open(Arc::new(vfs.clone()), Path::new(DIR), larger).unwrap();
    let engine = engine.0;
    assert!(logs(&engine).iter().all(|log| log.size_bytes() > 0));
    (0..20).for_each(|_| engine.drive());
    assert_eq!((engine.stats().rewritten_bytes, files(&vfs)), (0, before));
}

/// One bad byte or a lost range fails only the damaged entries of the affected groups, and is repaired.
#[test]
fn damage_affects_only_its_group_and_is_repaired() {
    const COUNT: u64 = 40;
    let whole = SimVfs::new();
    filled(&whole, COUNT).0.close();
    let path = &promoted(&whole)[1];
    let right = whole.content(path).unwrap();
    for (at, len) in (300..right.len() - 512).step_by(1201).flat_map(|at| [(at, 1), (at, 512)]) {
        let vfs = whole.fork();
        let mut bytes = right.clone();
        bytes[at..at + len].iter_mut().for_each(|byte| *byte ^= 0x55);
        vfs.set_content(path, bytes);
        let (engine, _) = open(&vfs);
        let logs = logs(&engine);
        let read = |log: &GroupLog, index| {
            driven(&engine, log.read(index, index + 1, 1, ReadMode::Full)).map(|mut e| e.remove(0))
        };
        let refused = |log: &GroupLog| (1..=COUNT).filter(|index| read(log, *index).is_err()).count();
        assert!(logs.iter().map(refused).sum::<usize>() <= 2, "{len} at {at}");
        engine.set_repair_source(Arc::new(Peer { entries: want(COUNT), committed: COUNT }));
        for log in &logs {
            let is_right = |index| read(log, index).is_ok_and(|found| found == entry(index, 1, SIZE));
            assert!((1..=COUNT).all(is_right), "{log:?}, {len} at {at}");
        }
    }
}

/// Three groups purge their entries or are removed. The fourth must not pin whole files for its share.
#[test]
fn the_last_share_is_copied_out() {
    for removes in [false, true] {
        let vfs = SimVfs::new();
        let (engine, mut logs) = filled(&vfs, 80);
        let before = vfs.used_bytes();
        let last = logs.remove(2);
        vfs.record();
        for log in &logs {
            if removes {
                engine.remove_group(log.id()).unwrap();
            } else {
                log.purge(Position { term: 1, index: 80 });
            }
            engine.drive();
        }
        (0..20).for_each(|_| engine.drive());
        assert!(read_all(&last) == want(80));
        assert_eq!(files(&vfs), 0, "{:?}", vfs.paths());
        assert!(vfs.used_bytes() < before / 2, "{before} {}", vfs.used_bytes());
        append(&engine, &last, 81, 60);
        assert!(read_all(&last) == want(140));
        at_power_losses(&vfs, 3, |found, place| {
            let (engine, _) = open(found);
            let last = engine.group(last.id()).unwrap();
            let had = read_all(&last).len() as u64;
            assert!(had >= 80);
            append(&engine, &last, had + 1, 30);
            assert!(read_all(&last) == want(had + 30), "{place}");
            drop((engine, last));
            let (engine, _) = open(found);
            assert!(read_all(&engine.group(GroupId(3)).unwrap()) == want(had + 30), "{place}, opened again");
        });
    }
}

/// After a restart the last share is still found, in whatever order the directories are listed.
#[test]
fn the_last_share_is_copied_out_after_a_restart() {
    let vfs = SimVfs::new();
    let (engine, logs) = filled(&vfs, 80);
    let paths = promoted(&vfs);
    engine.close();
    drop(logs);
    // Simulate the other groups' removal without the last share being copied out.
    for path in paths.iter().filter(|path| !path.to_string_lossy().contains("0000000000000003/")) {
        vfs.remove_file(path).unwrap();
    }
    let (engine, _) = open(&vfs);
    let last = engine.group(GroupId(3)).unwrap();
    assert!(last.size_bytes() > 0);
    (0..20).for_each(|_| engine.drive());
    assert_eq!(files(&vfs), 0);
    assert!(read_all(&last) == want(80));
}

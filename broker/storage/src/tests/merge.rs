//! Tests of merges: their result, crashes at every point, and other work between any two of their steps.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use bytes::Bytes;

use super::basic::{DIR, block, entry, open, read_all};
use super::parts::assert_parts_match;
use super::promote::{append, at_power_losses, promoted};
use super::repair::{GROUP, Peer, driven, segments};
use crate::maintenance::Maintenance;
use crate::segment::directory;
use crate::segment::reader::{ReadRange, read};
use crate::segment::view::segment_view;
use crate::sim::{Loss, SimVfs};
use crate::vfs::Vfs as _;
use crate::*;

const SEPARATE: [u64; 5] = [1, 5, 9, 13, 17];
const MERGED: [u64; 2] = [1, 17];

fn entries(from: u64, last: u64) -> Vec<Entry> {
    (from..=last).map(|index| entry(index, 1, 600)).collect()
}

fn erase(engine: &LogEngine) {
    let mut eraser = Eraser::new(engine);
    driven(engine, eraser.erase_journal()).unwrap();
    driven(engine, eraser.erase_segments(&BTreeMap::from([(GROUP, Removal::Rewrites)]))).unwrap();
}

/// Adds four entries in a segment that an erasure closes.
fn add_segment(engine: &LogEngine, log: &GroupLog, first: u64) {
    log.append(entries(first, first + 3), Box::new(|_| ())).unwrap();
    log.save_committed(Some(Position { term: 1, index: first + 3 }));
    engine.drive();
    erase(engine);
}

fn start(vfs: &SimVfs) -> (LogEngine, GroupLog) {
    let (engine, _) = open(vfs);
    let log = engine.group(GROUP).unwrap();
    log.index_every_entry();
    engine.drive();
    (engine, log)
}

/// A closed engine with the segments [`SEPARATE`].
fn filled() -> SimVfs {
    let vfs = SimVfs::new();
    let (engine, log) = start(&vfs);
    SEPARATE.into_iter().for_each(|first| add_segment(&engine, &log, first));
    assert_eq!(firsts(&log), SEPARATE);
    engine.close();
    vfs
}

/// A disk whose trace is one merge.
fn recorded() -> SimVfs {
    let vfs = filled();
    let (engine, log) = start(&vfs);
    vfs.record();
    assert_eq!(merge(&engine, &log), 3);
    vfs
}

fn merge(engine: &LogEngine, log: &GroupLog) -> usize {
    driven(engine, log.merge_segments()).unwrap()
}

/// Calls `between` after `steps` steps of a merge. `None` if the merge is over by then.
fn merge_around(log: &GroupLog, steps: usize, between: impl FnOnce()) -> Option<io::Result<usize>> {
    let mut maintenance = Maintenance::new(Arc::clone(&log.core));
    let mut merging = std::pin::pin!(log.merge_segments());
    let mut between = Some(between);
    for step in 0..100 {
        if let Poll::Ready(result) = merging.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
            return between.is_none().then_some(result);
        }
        if let Some(between) = between.take_if(|_| step == steps) {
            between();
        }
        maintenance.step(None);
    }
    panic!("the merge does not end");
}

fn firsts(log: &GroupLog) -> Vec<u64> {
    log.oldest_segments().iter().map(|segment| segment.first_index).collect()
}

fn files(vfs: &SimVfs) -> Vec<PathBuf> {
    vfs.paths().into_iter().filter(|path| path.starts_with(Path::new(DIR).join("groups"))).collect()
}

fn assert_holds(log: &GroupLog, want: &[Entry], at: &str) {
    assert!(read_all(log) == want, "{at}");
    assert_parts_match(log, want);
    for entry in want {
        assert_eq!(block(log.find_mark(entry.mark - 1)).unwrap(), Some(entry.index), "{at}");
        assert_eq!(block(log.find_time(entry.time_ms)).unwrap(), Some(entry.index), "{at}");
    }
    let mut next = Some(None);
    while let Some(cursor) = next {
        let found = block(log.scrub(cursor, 1 << 20)).unwrap();
        assert_eq!(found.damaged, [0; 0], "{at}");
        next = found.next.map(Some);
    }
}

fn assert_no_leftovers(vfs: &SimVfs, log: &GroupLog, at: &str) {
    let listed = directory::list(&log.core, &log.group).unwrap();
    let known: Vec<_> = listed.iter().flat_map(|it| [it.path.clone(), it.index_path(), it.positions_path()]).collect();
    assert_eq!(files(vfs).iter().find(|path| !known.contains(path)), None, "{at}");
}

#[test]
fn readers_share_one_list_and_a_listing_can_end_early() {
    let (engine, log) = start(&filled());
    let views = [(); 3].map(|()| segment_view(&log.core, &log.group).unwrap());
    for view in &views {
        assert_eq!(view.segments.len(), SEPARATE.len());
        assert_eq!(view.segments.as_ptr(), views[0].segments.as_ptr());
    }

    let oldest = driven(&engine, log.segments_until(|segment| segment.first_index >= 5));
    assert_eq!(oldest.iter().map(|segment| segment.first_index).collect::<Vec<_>>(), [1, 5]);
}

#[test]
fn small_segments_become_one_and_their_readers_continue() {
    let vfs = filled();
    let (engine, log) = start(&vfs);
    let old = directory::list(&log.core, &log.group).unwrap();
    let bytes = log.size_bytes();
    assert_eq!((merge(&engine, &log), merge(&engine, &log)), (3, 0));
    assert_eq!((firsts(&log), files(&vfs).len()), (MERGED.to_vec(), 6));
    assert_eq!(log.size_bytes(), bytes - 3 * 200, "three headers and footers fewer");
    assert_holds(&log, &entries(1, 20), "merged");
    for segment in old.iter() {
        segment.close();
        let range = ReadRange::new(segment.first..99, 1 << 20, ReadMode::Full);
        assert!(read(&log.core, segment, range).unwrap() == entries(segment.first, segment.first + 3));
    }
}

#[test]
fn promoted_files_are_merged_only_after_a_rewrite_has_emptied_them() {
    let vfs = SimVfs::new();
    let (engine, log) = start(&vfs);
    append(&engine, &log, 1, 200);
    assert!(promoted(&vfs).len() >= 4);
    assert_eq!(merge(&engine, &log), 0);
    for segment in log.oldest_segments().iter().filter(|segment| segment.sealed) {
        let empty = |_: &Entry| Some(NewPayload { head_len: 0, payload: Bytes::new() });
        driven(&engine, log.rewrite_segment(segment.first_index, Box::new(empty))).unwrap();
    }
    let want = read_all(&log);
    merge(&engine, &log);
    assert_eq!(segments(&vfs).len(), 2);
    engine.close();
    let (_engine, log) = start(&vfs);
    assert_holds(&log, &want, "restarted");
}

#[test]
fn a_power_loss_at_any_moment_leaves_the_inputs_or_the_merged_segment() {
    at_power_losses(&recorded(), 1, |found, at| {
        let inspected = Inspection::open(Arc::new(found.clone()), Path::new(DIR)).unwrap().groups();
        assert!(inspected[0].corruptions().is_empty(), "{at}");
        let (engine, log) = start(found);
        assert!(firsts(&log) == SEPARATE || firsts(&log) == MERGED, "{at}");
        assert_holds(&log, &entries(1, 20), at);
        assert_no_leftovers(found, &log, at);
        merge(&engine, &log);
        add_segment(&engine, &log, 21);
        assert_eq!(firsts(&log), [1, 17, 21], "{at}");
        assert!(read_all(&log) == entries(1, 24), "{at}");
    });
}

#[test]
fn a_power_loss_during_the_recovery_from_a_kill_loses_nothing() {
    let vfs = recorded();
    for killed_at in 0..=vfs.trace_len() {
        let killed = vfs.killed_at(killed_at);
        let (engine, _) = open(&killed);
        let from = killed.trace_len();
        firsts(&engine.group(GROUP).unwrap());
        for (changes, seed) in (from..=killed.trace_len()).flat_map(|changes| (0..4).map(move |seed| (changes, seed))) {
            let (_engine, log) = start(&killed.crashed_at(changes, Loss::Some(changes as u64 * 4 + seed)));
            assert!(read_all(&log) == entries(1, 20), "{killed_at} {changes} {seed}");
        }
    }
}

/// The releases ignore the marker, and otherwise list a directory as this version does.
#[test]
fn every_state_can_be_read_and_purged_without_the_marker() {
    let vfs = recorded();
    let mut overlaps = 0;
    for (changes, seed) in (0..=vfs.trace_len()).flat_map(|changes| (0..4).map(move |seed| (changes, seed))) {
        let found = vfs.crashed_at(changes, Loss::Some(changes as u64 * 4 + seed));
        let at = format!("{changes} {seed}");
        for marker in files(&found).iter().filter(|path| path.extension().is_some_and(|it| it == "merge")) {
            found.remove_file(marker).unwrap();
        }
        let (engine, log) = start(&found);
        overlaps += log.oldest_segments().windows(2).filter(|pair| pair[0].last_index >= pair[1].first_index).count();
        assert_holds(&log, &entries(1, 20), &at);
        log.purge(Position { term: 1, index: 10 });
        engine.drive();
        assert_holds(&log, &entries(11, 20), &at);
    }
    assert!(overlaps > 0);
}

#[test]
fn inputs_stay_if_the_merged_file_has_lost_their_entries() {
    let vfs = recorded();
    let states = (0..).map(|changes| vfs.crashed_at(changes, Loss::None));
    let merged_len = vfs.file_len(&segments(&vfs)[0]).unwrap();
    let found = states.take(200).find(|found| found.file_len(&segments(found)[0]).unwrap() == merged_len).unwrap();
    let path = segments(&found).remove(0);
    found.set_content(&path, found.content(&path).unwrap()[..64 + 10 * 672].to_vec());
    let (_engine, log) = start(&found);
    assert_eq!(firsts(&log), [1, 9, 13, 17]);
    assert!(read_all(&log) == entries(1, 20));
}

#[test]
fn reads_appends_purges_and_removals_may_come_between_any_two_steps() {
    let whole = filled();
    for (purged, is_removed) in [(0, false), (2, false), (10, false), (20, false), (0, true)] {
        for steps in 1..100 {
            let vfs = whole.fork();
            let at = format!("purged {purged} after {steps} steps");
            let (engine, log) = start(&vfs);
            let between = || {
                assert!(read_all(&log) == entries(1, 20), "{at}");
                log.append(entries(21, 21), Box::new(|_| ())).unwrap();
                log.purge(Position { term: 1, index: purged });
                if is_removed {
                    engine.remove_group(GROUP).unwrap();
                }
                engine.drive();
            };
            let Some(result) = merge_around(&log, steps, between) else {
                assert!(steps > 4, "{at}");
                break;
            };
            assert_eq!(result.unwrap(), if purged == 0 && !is_removed { 3 } else { 0 }, "{at}");
            assert_no_leftovers(&vfs, &log, &at);
            if !is_removed {
                assert_holds(&log, &entries(purged + 1, 21), &at);
            }
        }
    }
}

#[test]
fn purged_entries_are_erased_from_a_merged_segment() {
    let vfs = filled();
    let (engine, log) = start(&vfs);
    merge(&engine, &log);
    log.purge(Position { term: 1, index: 10 });
    engine.drive();
    erase(&engine);
    let bytes: Vec<u8> = vfs.paths().iter().flat_map(|path| vfs.content(path).unwrap()).collect();
    let is_stored = |entry: &Entry| bytes.windows(entry.payload.len()).any(|found| *found == entry.payload[..]);
    assert!(entries(1, 20).into_iter().filter(is_stored).eq(entries(11, 20)));
}

#[test]
fn a_pause_and_a_repair_exclude_a_merge() {
    let (engine, log) = start(&filled());
    let pause = block(log.pause_merges());
    assert_eq!(merge(&engine, &log), 0);
    drop(pause);
    let repair = log.group.repair_backoff.try_lock().unwrap();
    assert_eq!(merge(&engine, &log), 0);
    drop(repair);
    let mut pause = std::pin::pin!(log.pause_merges());
    let mut is_paused = || pause.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_ready();
    assert_eq!(merge_around(&log, 2, || assert!(!is_paused())).unwrap().unwrap(), 3);
    assert!(is_paused());
}

#[test]
fn damaged_and_missing_segments_are_merged_only_after_their_repair() {
    for is_missing in [false, true] {
        let vfs = filled();
        let path = segments(&vfs).remove(2);
        if is_missing {
            vfs.remove_file(&path).unwrap();
        } else {
            vfs.flip_bit(&path, 300, 0);
        }
        let (engine, log) = start(&vfs);
        let before = files(&vfs);
        assert_eq!(driven(&engine, log.merge_segments()).ok(), is_missing.then_some(0));
        assert_eq!(files(&vfs), before);
        engine.set_repair_source(Arc::new(Peer { entries: entries(1, 20), committed: 20 }));
        assert!(driven(&engine, log.repair(9)).unwrap().missing.is_empty());
        assert_eq!(merge(&engine, &log), 3);
        assert_holds(&log, &entries(1, 20), "repaired");
    }
}

#[test]
fn a_search_by_time_does_not_skip_a_missing_last_segment() {
    let vfs = filled();
    vfs.remove_file(&segments(&vfs).pop().unwrap()).unwrap();
    let (engine, log) = start(&vfs);

    let found = driven(&engine, log.find_time(entry(18, 1, 600).time_ms));
    assert!(found.is_err(), "{found:?}");
}

#[test]
fn a_full_disk_keeps_the_inputs() {
    let vfs = filled();
    let (engine, log) = start(&vfs);
    let before = files(&vfs);
    for free_bytes in [0, 100, 6_000, 10_900] {
        vfs.set_capacity(Some(vfs.used_bytes() + free_bytes));
        assert!(driven(&engine, log.merge_segments()).is_err(), "{free_bytes}");
        assert_eq!(files(&vfs), before);
    }
    vfs.set_capacity(None);
    assert_eq!(merge(&engine, &log), 3);
    assert_holds(&log, &entries(1, 20), "with space");
}

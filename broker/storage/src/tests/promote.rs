//! Tests of promotion: no entry is lost, wherever the power fails and however the ring rotates afterwards.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;

use super::basic::{DIR, block, entry, open, options, read_all};
use super::repair::{Peer, driven, segments};
use crate::frame::HEADER;
use crate::journal::file::file_name;
use crate::segment::origin::Origin;
use crate::sim::{Loss, SimVfs};
use crate::vfs::Vfs as _;
use crate::*;

const GROUP: GroupId = GroupId(1);
/// The payload size. A journal file holds twenty such entries.
pub(super) const SIZE: usize = 2400;

pub(super) fn append(engine: &LogEngine, log: &GroupLog, from: u64, count: u64) {
    for index in from..from + count {
        log.append(vec![entry(index, 1, SIZE)], Box::new(|_| ())).unwrap();
        log.save_committed(Some(Position { term: 1, index }));
        engine.drive();
    }
}

/// Fills a few files with one group's entries, interleaved with small writes of another group.
fn filled(vfs: &SimVfs, count: u64) -> (LogEngine, GroupLog) {
    let (engine, _) = open(vfs);
    let log = engine.group(GROUP).unwrap();
    let other = engine.group(GroupId(2)).unwrap();
    for index in (1..=count).step_by(5) {
        other.append(vec![entry(index / 5 + 1, 1, 50)], Box::new(|_| ())).unwrap();
        other.save_vote(Vote { term: index, node: 1, committed: false }, Box::new(|_| ())).unwrap();
        append(&engine, &log, index, 5);
    }
    (engine, log)
}

pub(super) fn promoted(vfs: &SimVfs) -> Vec<PathBuf> {
    let promoted = |path: &PathBuf| {
        let name = path.file_name().and_then(|name| name.to_str());
        name.and_then(Origin::parse).is_some_and(|(_, origin)| origin != Origin::Written)
    };
    segments(vfs).into_iter().filter(promoted).collect()
}

/// Simulates power losses after every `step`th change, and calls `check` with each disk and a label.
pub(super) fn at_power_losses(vfs: &SimVfs, step: usize, check: impl Fn(&SimVfs, &str)) {
    for changes in (0..=vfs.trace_len()).step_by(step) {
        for loss in [Loss::All, Loss::None, Loss::Some(changes as u64)] {
            check(&vfs.crashed_at(changes, loss), &format!("{changes} {loss:?}"));
        }
    }
}

pub(super) fn want(count: u64) -> Vec<Entry> {
    (1..=count).map(|index| entry(index, 1, SIZE)).collect()
}

#[test]
fn a_file_of_one_group_is_written_once() {
    let vfs = SimVfs::new();
    let (engine, log) = filled(&vfs, 200);
    let stats = engine.stats();
    // A file in which the group's share is just below the threshold is copied instead.
    assert!(stats.promoted_bytes > 2 * stats.retired_bytes, "{stats:?}");
    assert!(stats.retired_bytes > 0, "{stats:?}");
    assert!(promoted(&vfs).len() >= 4);
    assert!(read_all(&log) == want(200));
    assert_eq!(log.oldest_segments()[0].first_index, 1);
    for (mark, found) in [(0, 1), (405, 41), (1999, 200)] {
        assert_eq!(block(log.find_mark(mark)).unwrap(), Some(found));
        assert_eq!(block(log.find_time(found as i64 * 100)).unwrap(), Some(found));
    }
    // A purge deletes the promoted files.
    let before = vfs.used_bytes();
    log.purge(Position { term: 1, index: 150 });
    engine.drive();
    assert!(vfs.used_bytes() < before - 4 * (64 << 10), "{before} {}", vfs.used_bytes());
    engine.remove_group(GROUP).unwrap();
    engine.drive();
    assert_eq!(promoted(&vfs), Vec::<PathBuf>::new());
}

/// Entries recovered after a power loss survive although the ring overwrites all of its files.
#[test]
fn a_segment_is_never_written_to_by_the_ring() {
    let vfs = SimVfs::new();
    vfs.record();
    let (engine, log) = filled(&vfs, 65);
    assert!(engine.stats().promoted_bytes > 0);
    drop((engine, log));
    at_power_losses(&vfs, 1, |found, place| {
        let (engine, _) = open(found);
        let log = engine.group(GROUP).unwrap();
        let had = read_all(&log).len() as u64;
        append(&engine, &log, had + 1, 70);
        assert!(read_all(&log) == want(had + 70), "{place}");
        drop((engine, log));
        let (engine, _) = open(found);
        assert!(read_all(&engine.group(GROUP).unwrap()) == want(had + 70), "{place}, opened again");
    });
}

/// The power failed before a promoted file's journal name was unlinked. The file must not become a spare.
#[test]
fn a_promoted_file_still_linked_in_the_journal_is_not_reused() {
    let vfs = SimVfs::new();
    filled(&vfs, 100).0.close();
    for path in promoted(&vfs) {
        let Some((_, Origin::Journal { slot, .. })) = path.file_name().and_then(|name| Origin::parse(name.to_str()?))
        else {
            panic!("{}", path.display())
        };
        vfs.link(&path, &Path::new(DIR).join("journal").join(file_name(slot))).unwrap();
    }
    let (engine, _) = open(&vfs);
    let log = engine.group(GROUP).unwrap();
    append(&engine, &log, 101, 150);
    assert!(read_all(&log) == want(250));
}

/// A file with truncated entries between the live ones is copied, not promoted.
#[test]
fn a_file_with_a_truncation_is_not_promoted() {
    let vfs = SimVfs::new();
    let (engine, _) = open(&vfs);
    let log = engine.group(GROUP).unwrap();
    for index in 1..=100 {
        log.append(vec![entry(index, 1, SIZE)], Box::new(|_| ())).unwrap();
        if index % 10 == 0 {
            log.truncate_after(Some(index - 1)).unwrap();
            log.append(vec![entry(index, 1, SIZE)], Box::new(|_| ())).unwrap();
        }
        log.save_committed(Some(Position { term: 1, index }));
        engine.drive();
    }
    assert_eq!(engine.stats().promoted_bytes, 0);
    assert!(engine.stats().retired_bytes > 0);
    assert!(read_all(&log) == want(100));
}

/// The Truncate frame is lost, but the truncated entries still lie between the live ones.
#[test]
fn a_file_with_lost_frames_is_not_promoted() {
    let vfs = SimVfs::new();
    let (engine, _) = open(&vfs);
    let log = engine.group(GROUP).unwrap();
    let append = |engine: &LogEngine, log: &GroupLog, range: std::ops::RangeInclusive<u64>, term| {
        for index in range {
            log.append(vec![entry(index, term, SIZE)], Box::new(|_| ())).unwrap();
            engine.drive();
        }
    };
    append(&engine, &log, 1..=4, 1);
    log.save_committed(Some(Position { term: 1, index: 4 }));
    log.append(vec![entry(5, 1, 100)], Box::new(|_| ())).unwrap();
    engine.drive();
    log.truncate_after(Some(4)).unwrap();
    append(&engine, &log, 5..=26, 2);
    assert_eq!(engine.stats().promoted_bytes + engine.stats().retired_bytes, 0);
    drop((engine, log));

    let path = Path::new(DIR).join("journal").join(file_name(0));
    let mut bytes = vfs.content(&path).unwrap();
    let find = |payload: &[u8]| bytes.windows(payload.len()).position(|window| window == payload).unwrap();
    let old = find(&entry(5, 1, 100).payload) + 100;
    let new = find(&entry(5, 2, SIZE).payload) - HEADER;
    bytes[old..new].fill(0);
    vfs.set_content(&path, bytes);

    let (engine, _) = open(&vfs);
    let log = engine.group(GROUP).unwrap();
    for index in 27..=120 {
        append(&engine, &log, index..=index, 2);
        log.save_committed(Some(Position { term: 2, index }));
    }
    let want: Vec<Entry> = (1..=120).map(|index| entry(index, if index < 5 { 1 } else { 2 }, SIZE)).collect();
    assert!(read_all(&log) == want);
    assert!(engine.stats().promoted_bytes > 0);
    assert!(engine.stats().retired_bytes > 0);
}

/// The `.end` and `.index` files are only optimizations.
#[test]
fn a_segment_without_its_end_and_index_is_still_readable() {
    let vfs = SimVfs::new();
    filled(&vfs, 150).0.close();
    for extension in ["end", "index"] {
        let lost = vfs.fork();
        for path in lost.paths().into_iter().filter(|path| path.extension().is_some_and(|found| found == extension)) {
            lost.set_content(&path, Vec::new());
        }
        let (engine, _) = open(&lost);
        let log = engine.group(GROUP).unwrap();
        assert!(read_all(&log) == want(150), "{extension}");
        assert_eq!(block(log.find_mark(405)).unwrap(), Some(41));
    }
}

/// One bad byte or a lost range fails only the damaged entries, which are repaired from another replica.
#[test]
fn damage_is_found_and_repaired() {
    const COUNT: u64 = 120;
    let whole = SimVfs::new();
    filled(&whole, COUNT).0.close();
    let path = &promoted(&whole)[1];
    let right = whole.content(path).unwrap();
    let bytes = (0..right.len()).step_by(397).chain(12_000..12_400).map(|at| (at, 1));
    for (at, len) in bytes.chain([(0, 512), (13_000, 512), (20_480, 9000), (40_000, 5)]) {
        let vfs = whole.fork();
        let mut bytes = right.clone();
        bytes[at..at + len].iter_mut().for_each(|byte| *byte ^= 0x55);
        vfs.set_content(path, bytes);
        let (engine, _) = open(&vfs);
        let log = engine.group(GROUP).unwrap();
        let read =
            |index| driven(&engine, log.read(index, index + 1, 1, ReadMode::Full)).map(|mut found| found.remove(0));
        let refused = (1..=COUNT).filter(|index| read(*index).map_or(true, |found| found != entry(*index, 1, SIZE)));
        assert!(refused.count() <= len / SIZE + 2, "{len} at {at}");
        engine.set_repair_source(Arc::new(Peer { entries: want(COUNT), committed: COUNT }));
        for index in 1..=COUNT {
            assert!(read(index).is_ok_and(|found| found == entry(index, 1, SIZE)), "entry {index}, {len} at {at}");
        }
    }
}

/// The newest segment is not rewritten. Its damaged payloads are restored in place, byte for byte.
#[test]
fn a_damaged_payload_is_repaired_in_the_newest_segment_too() {
    const COUNT: u64 = 120;
    let whole = SimVfs::new();
    filled(&whole, COUNT).0.close();
    let path = promoted(&whole).pop().unwrap();
    let right = whole.content(&path).unwrap();
    let mut bytes = right.clone();
    for found in crate::sim::entries::entries(&path, &right).iter().filter(|found| found.group == GROUP) {
        bytes[found.payload.start as usize + 100] ^= 0x55;
    }
    whole.set_content(&path, bytes);
    let (engine, _) = open(&whole);
    let log = engine.group(GROUP).unwrap();
    engine.set_repair_source(Arc::new(Peer { entries: want(COUNT), committed: COUNT }));
    for index in 1..=COUNT {
        let read = driven(&engine, log.read(index, index + 1, 1, ReadMode::Full));
        assert_eq!(read.unwrap(), [entry(index, 1, SIZE)]);
    }
    assert!(whole.content(&path).unwrap() == right);
}

/// Compaction rewrites a promoted file as a normal segment and deletes the old file. A power loss leaves one of the
/// two.
#[test]
fn a_promoted_segment_can_be_rewritten() {
    let vfs = SimVfs::new();
    let (engine, log) = filled(&vfs, 120);
    let first = log.oldest_segments()[1];
    let compact = |entry: &Entry| {
        entry.index.is_multiple_of(2).then(|| NewPayload { head_len: 1, payload: Bytes::from_static(b"x") })
    };
    let after = |entry: Entry| match compact(&entry) {
        Some(NewPayload { head_len, payload }) => Entry { head_len, payload, ..entry },
        None => entry,
    };
    let new = |index| (first.first_index..=first.last_index).contains(&index);
    let rewritten: Vec<Entry> = want(120).into_iter().map(|e| if new(e.index) { after(e) } else { e }).collect();
    let before = promoted(&vfs).len();
    vfs.record();
    let done = driven(&engine, log.rewrite_segment(first.first_index, Box::new(compact))).unwrap();
    assert!(done.entries > 5);
    assert!(read_all(&log) == rewritten);
    assert_eq!(promoted(&vfs).len(), before - 1);
    for changes in 0..=vfs.trace_len() {
        for loss in [Loss::All, Loss::None, Loss::Some(changes as u64)] {
            let found = vfs.crashed_at(changes, loss);
            let (engine, _) = open(&found);
            let got = read_all(&engine.group(GROUP).unwrap());
            assert!(got == rewritten || got == want(120), "{changes} {loss:?}");
        }
    }
}

/// On a real disk, with the engine's own threads.
#[test]
fn promotion_works_on_a_real_file_system() {
    let dir = tempfile::tempdir().unwrap();
    let options = LogOptions { file_bytes: 1 << 20, files_max: 6, ..LogOptions::default() };
    let open = || LogEngine::open(Arc::new(vfs::real::RealVfs::default()), dir.path(), options.clone()).unwrap().0;
    let engine = open();
    let log = engine.group(GROUP).unwrap();
    let entry = |index| entry(index, 1, 100_000);
    for index in 1..=60 {
        log.append(vec![entry(index)], Box::new(|_| ())).unwrap();
        log.save_committed(Some(Position { term: 1, index }));
    }
    block(log.wait_durable(60)).unwrap();
    let all = |log: &GroupLog| (1..=60).all(|i| block(log.read(i, i + 1, 1, ReadMode::Full)).unwrap() == [entry(i)]);
    assert!(all(&log));
    // The ring may have grown enough for all entries, so that none has waited for a promotion.
    let deadline = Instant::now() + Duration::from_secs(120);
    while engine.stats().promoted_bytes == 0 {
        assert!(Instant::now() < deadline, "nothing is promoted: {:?}", engine.stats());
        std::thread::sleep(Duration::from_millis(5));
    }
    assert!(all(&log));
    drop(log);
    engine.close();
    let engine = open();
    assert!(all(&engine.group(GROUP).unwrap()));
    engine.close();
}

/// Syncs are slower in a preallocated file, so spares are zero-filled when the journal is quiet.
#[test]
fn spares_are_zero_filled_when_the_journal_is_quiet() {
    let vfs = SimVfs::new();
    let (engine, log) = filled(&vfs, 100);
    assert!(engine.stats().promoted_bytes > 0);
    (0..20).for_each(|_| engine.drive());
    assert!(engine.core().ring.take_unfilled(options().file_bytes).is_none());
    append(&engine, &log, 101, 50);
    assert!(read_all(&log) == want(150));
}

/// The disk fills up at each point of a promotion and is then freed. No entry is lost, and none is in two segments.
#[test]
fn a_full_disk_leaves_no_stray_hard_link() {
    for free_bytes in (0..6000).step_by(250) {
        let vfs = SimVfs::new();
        let (engine, log) = filled(&vfs, 30);
        vfs.set_capacity(Some(vfs.used_bytes() + free_bytes));
        let had = (31..=60).take_while(|index| {
            log.append(vec![entry(*index, 1, SIZE)], Box::new(|_| ())).unwrap();
            log.save_committed(Some(Position { term: 1, index: *index }));
            engine.drive();
            log.durable_index() == Some(*index)
        });
        let had = 30 + had.count() as u64;
        vfs.set_capacity(None);
        (0..5).for_each(|_| engine.drive());
        let next = log.state().last.map_or(1, |last| last.index + 1);
        append(&engine, &log, next, 120);
        assert!(had >= 30, "{free_bytes}");
        assert!(read_all(&log) == want(next + 119), "{free_bytes}");
        drop((engine, log));
        let (engine, _) = open(&vfs);
        assert!(read_all(&engine.group(GROUP).unwrap()) == want(next + 119), "{free_bytes}, opened again");
    }
}

/// A full disk left an empty segment file with the same first index as a promoted one. Listing the directory must not
/// delete the promoted file.
#[test]
fn an_empty_leftover_segment_replaces_nothing() {
    let vfs = SimVfs::new();
    filled(&vfs, 150).0.close();
    for (number, path) in promoted(&vfs).into_iter().enumerate() {
        let (first, _) = Origin::parse(path.file_name().unwrap().to_str().unwrap()).unwrap();
        let begun = vfs.open(&path.with_file_name(Origin::Written.name(first)), vfs::Open::Fresh).unwrap();
        begun.set_len(number as u64 % 2 * 64).unwrap();
    }
    let (engine, _) = open(&vfs);
    assert!(read_all(&engine.group(GROUP).unwrap()) == want(150));
}

//! Tests with segments that are missing, truncated or without a footer.

use std::path::Path;
use std::pin::Pin;
use std::sync::Arc;

use super::basic::{block, open, read_all};
use super::repair::{COUNT, GROUP, Peer, driven, filled, intact, peer, read_driven, segments};
use crate::sim::SimVfs;
use crate::*;

/// Copies of the file system, each with a different kind of damage to the segment at `path`.
fn ways(vfs: &SimVfs, path: &Path) -> Vec<(&'static str, SimVfs)> {
    let bytes = vfs.content(path).unwrap();
    let changed = |bytes: &[u8]| {
        let vfs = vfs.fork();
        vfs.set_content(path, bytes.to_vec());
        vfs
    };
    let gone = vfs.fork();
    vfs::Vfs::remove_file(&gone, path).unwrap();
    let mut no_footer = bytes.clone();
    let end = no_footer.len() - 136;
    no_footer[end..].fill(7);
    let mut longer = bytes.clone();
    longer.extend([9; 5000]);
    vec![
        ("gone", gone),
        ("empty", changed(&[])),
        ("only a header", changed(&bytes[..64])),
        ("cut in the middle", changed(&bytes[..bytes.len() / 2])),
        ("cut after a frame", changed(&bytes[..64 + 976 * 20])),
        ("without its footer", changed(&no_footer)),
        ("cut by a byte", changed(&bytes[..bytes.len() - 1])),
        ("longer", changed(&longer)),
        ("zeros", changed(&vec![0; bytes.len()])),
    ]
}

#[test]
fn any_damage_to_a_segment_is_found_and_repaired() {
    let whole = filled();
    let paths = segments(&whole);
    for path in &paths {
        for (why, vfs) in ways(&whole, path) {
            let why = format!("{} {why}", path.display());
            let (engine, _) = open(&vfs);
            let log = engine.group(GROUP).unwrap();
            let alone = read_driven(&engine, &log);
            for (want, got) in intact().into_iter().zip(&alone) {
                assert!(got.as_ref().map_or_else(|at| *at == want.index, |got| *got == want), "{why}: {}", want.index);
            }
            // A search must not skip missing entries.
            for (want, got) in intact().iter().zip(&alone).filter(|(_, got)| got.is_err()) {
                let found = driven(&engine, log.find_mark(want.mark - 1));
                assert!(found.is_err() || found.unwrap() == Some(want.index), "{why}: {got:?} was skipped");
            }
            engine.set_repair_source(peer());
            assert!(read_driven(&engine, &log).into_iter().map(|got| got.unwrap()).eq(intact()), "{why}");
            // Damage that affects no entry is left for the scrub to find.
            for index in scrubbed(&engine, &log) {
                driven(&engine, log.repair(index)).unwrap();
            }
            assert_eq!(scrubbed(&engine, &log), [0; 0], "{why}");
            engine.close();
            let (engine, _) = open(&vfs);
            let log = engine.group(GROUP).unwrap();
            assert!(read_all(&log) == intact(), "{why}: the repair is durable");
            for want in intact().iter().step_by(7) {
                assert_eq!(block(log.find_mark(want.mark - 1)).unwrap(), Some(want.index), "{why}");
            }
            // The log still grows afterwards.
            for index in COUNT + 1..=2 * COUNT {
                log.append(vec![super::basic::entry(index, 9, 904)], Box::new(|_| ())).unwrap();
                log.save_committed(Some(Position { term: 9, index }));
                engine.drive();
            }
            assert!(read_all(&log)[..COUNT as usize] == intact(), "{why}: after more");
        }
    }
}

/// Scrubs the whole log and returns the first entry of each damaged range.
pub(super) fn scrubbed(engine: &LogEngine, log: &GroupLog) -> Vec<u64> {
    let mut at = None;
    let mut damaged = Vec::new();
    loop {
        let found = driven(engine, log.scrub(at, 10_000)).unwrap();
        damaged.extend(found.damaged);
        at = match found.next {
            None => return damaged,
            next => next,
        };
    }
}

/// Without any reads, a scrub finds each kind of damage and reports an entry to repair.
#[test]
fn a_scrub_finds_damage_in_unread_segments() {
    let whole = filled();
    for path in segments(&whole) {
        for (why, vfs) in ways(&whole, &path) {
            let (engine, _) = open(&vfs);
            engine.set_repair_source(peer());
            let log = engine.group(GROUP).unwrap();
            let found = scrubbed(&engine, &log);
            // The journal records the newest segment's end, so bytes after it do not matter.
            let newest = segments(&whole).last() == Some(&path);
            assert!(!found.is_empty() || newest, "{} {why}", path.display());
            for index in found {
                driven(&engine, log.repair(index)).unwrap();
            }
            assert_eq!(scrubbed(&engine, &log), [0; 0], "{} {why}", path.display());
            assert!(read_all(&log) == intact(), "{} {why}", path.display());
        }
    }
}

/// A repair source that removes the local group before it responds.
struct RemovingPeer(LogEngine);

impl RepairSource for RemovingPeer {
    fn fetch(&self, wanted: RepairRequest) -> Pin<Box<dyn Future<Output = Vec<RepairData>> + Send>> {
        self.0.remove_group(wanted.group).unwrap();
        self.0.drive();
        peer().fetch(wanted)
    }
}

/// A failed repair leaves no files. They would waste space on a full disk, and a removed directory must not reappear.
#[test]
fn a_failed_gap_repair_leaves_no_files() {
    let whole = filled();
    vfs::Vfs::remove_file(&whole, &segments(&whole)[1]).unwrap();
    let lost =
        |engine: &LogEngine, log: &GroupLog| read_driven(engine, log).into_iter().find_map(Result::err).expect("a gap");

    let vfs = whole.fork();
    let (engine, _) = open(&vfs);
    let log = engine.group(GROUP).unwrap();
    let first = lost(&engine, &log);
    engine.set_repair_source(peer());
    for free_bytes in [0, 50, 20_000] {
        vfs.set_capacity(Some(vfs.used_bytes() + free_bytes));
        assert!(matches!(driven(&engine, log.repair(first)), Err(RepairError::Io { .. })), "{free_bytes}");
        assert!(vfs.paths().iter().all(|path| !path.to_string_lossy().ends_with(".new")), "{free_bytes}");
    }
    vfs.set_capacity(None);
    assert!(read_driven(&engine, &log).into_iter().map(|got| got.unwrap()).eq(intact()));

    let vfs = whole.fork();
    let (engine, _) = open(&vfs);
    let log = engine.group(GROUP).unwrap();
    let first = lost(&engine, &log);
    engine.set_repair_source(Arc::new(RemovingPeer(engine.clone())));
    assert!(driven(&engine, log.repair(first)).is_err());
    let dirs = vfs::Vfs::list(&vfs, &Path::new(super::basic::DIR).join("groups")).unwrap();
    assert_eq!(dirs, [""; 0]);
}

/// The entries that other replicas have are repaired. The rest are reported as missing.
#[test]
fn a_gap_is_closed_as_far_as_there_are_copies() {
    let vfs = filled();
    let path = &segments(&vfs)[1];
    vfs::Vfs::remove_file(&vfs, path).unwrap();
    let (engine, _) = open(&vfs);
    let log = engine.group(GROUP).unwrap();
    let lost: Vec<u64> = read_driven(&engine, &log).into_iter().filter_map(Result::err).collect();
    let first = lost[0];
    let last = lost[lost.len() - 1];
    let entries = intact().into_iter().filter(|entry| entry.index != first + 20).collect();
    engine.set_repair_source(Arc::new(Peer { entries, committed: last - 3 }));
    let repaired = driven(&engine, log.repair(first)).unwrap();
    let rest = first + 20..last + 1;
    assert_eq!((repaired.entries, &repaired.missing[..]), (20, std::slice::from_ref(&rest)));
    assert_eq!(log.missing(), [rest]);
    assert_eq!(read_driven(&engine, &log).into_iter().filter_map(Result::err).next(), Some(first + 20));
    assert!(vfs.paths().iter().all(|path| !path.to_string_lossy().ends_with(".new")), "no temporary file is left");
}

/// Other replicas have deleted the entries before the log's start, so a damaged range that begins there cannot be
/// filled. The log is still repaired from its start on, and a range that ends before the start loses nothing.
#[test]
fn damage_before_the_logs_start_does_not_block_repair() {
    for last_purged in [11, 20] {
        let vfs = filled();
        let path = &segments(&vfs)[0];
        let mut bytes = vfs.content(path).unwrap();
        bytes[64 + 976 * 9..64 + 976 * 14].fill(0); // entries 10 to 14
        vfs.set_content(path, bytes);
        let (engine, _) = open(&vfs);
        let log = engine.group(GROUP).unwrap();
        log.purge(Position { term: 1, index: last_purged });
        engine.drive();
        let want = intact().split_off(last_purged as usize);
        for entry in &want {
            let read = driven(&engine, log.read(entry.index, entry.index + 1, 1, ReadMode::Full));
            assert_eq!(read.is_err(), entry.index <= 14, "entry {}", entry.index);
        }
        engine.set_repair_source(Arc::new(Peer { entries: want.clone(), committed: COUNT }));
        assert_eq!(driven(&engine, log.find_mark(last_purged * 10)).unwrap(), Some(last_purged + 1));
        assert_eq!((read_all(&log) == want, log.missing()), (true, vec![]));
        engine.close();
        let (engine, _) = open(&vfs);
        assert!(read_all(&engine.group(GROUP).unwrap()) == want);
    }
}

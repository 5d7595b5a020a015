//! Tests with bad blocks. The disk returns an I/O error for them, which the log treats as ordinary damage.

use std::path::Path;
use std::sync::Arc;

use super::basic::{DIR, entry, open, open_with_promotion, options, read_all};
use super::gaps::scrubbed;
use super::lost::{journals, used};
use super::repair::{COUNT, GROUP, Peer, driven, filled, intact, peer, read_driven, segments};
use crate::segment::file::log_name;
use crate::sim::SimVfs;
use crate::*;

const BLOCK: u64 = 4096;

/// For any journal block except the last one written, the engine opens, repairs every entry and later overwrites the
/// block.
#[test]
fn a_bad_block_in_the_journal_is_repaired_and_overwritten() {
    let whole = filled();
    for path in journals(&whole) {
        for block in (0..(used(&whole, &path) as u64).div_ceil(BLOCK)).step_by(3) {
            let vfs = whole.fork();
            let place = format!("block {block} of {}", path.display());
            vfs.lose_block(&path, block);
            let engine = match LogEngine::open(Arc::new(vfs.clone()), Path::new(DIR), options()) {
                Ok((engine, _)) => engine,
                // The contents of the journal's last block cannot be reconstructed.
                Err(error) => {
                    assert!((block + 1) * BLOCK + 72 > used(&whole, &path) as u64, "{place}: {error}");
                    continue;
                }
            };
            engine.set_repair_source(peer());
            let log = engine.group(GROUP).unwrap();
            assert!(read_driven(&engine, &log).into_iter().map(|got| got.unwrap()).eq(intact()), "{place}");
            for index in COUNT + 1..=2 * COUNT {
                log.append(vec![entry(index, 9, 904)], Box::new(|_| ())).unwrap();
                log.save_committed(Some(Position { term: 9, index }));
                engine.drive();
            }
            assert_eq!(log.durable_index(), Some(2 * COUNT), "{place}");
            engine.close();
            let (engine, _) = open(&vfs);
            assert!(read_all(&engine.group(GROUP).unwrap())[..COUNT as usize] == intact(), "{place}");
        }
    }
}

/// Retirement hits the bad block before any repair was attempted.
#[test]
fn a_journal_file_with_a_bad_block_is_retired() {
    let vfs = SimVfs::new();
    let (engine, _) = open(&vfs);
    let log = engine.group(GROUP).unwrap();
    let other = engine.group(GroupId(2)).unwrap();
    let entries: Vec<Entry> = (1..=9).map(|index| entry(index, 1, 900)).collect();
    log.append(entries.clone(), Box::new(|_| ())).unwrap();
    log.save_committed(Some(Position { term: 1, index: 9 }));
    engine.drive();
    vfs.lose_block(&journals(&vfs)[0], 4); // several entries as a whole, and parts of two
    for index in 1..=300 {
        other.append(vec![entry(index, 1, 900)], Box::new(|_| ())).unwrap();
        other.save_committed(Some(Position { term: 1, index }));
        engine.drive();
    }
    assert_eq!(other.durable_index(), Some(300));
    engine.set_repair_source(Arc::new(Peer { entries: entries.clone(), committed: 9 }));
    for (index, want) in (1..).zip(entries) {
        assert_eq!(driven(&engine, log.read(index, index + 1, 1, ReadMode::Full)).unwrap(), [want]);
    }
}

/// The other superblock file is used until the damaged one is written again.
#[test]
fn a_bad_block_in_a_superblock_is_overwritten() {
    let whole = filled();
    let paths = whole.paths().into_iter().filter(|path| path.to_string_lossy().contains("witness-"));
    for path in paths {
        let vfs = whole.fork();
        vfs.lose_block(&path, 0);
        let (engine, _) = open(&vfs);
        assert!(read_all(&engine.group(GROUP).unwrap()) == intact());
        engine.close();
        let file = vfs::Vfs::open(&vfs, &path, vfs::Open::Existing).unwrap();
        assert!(file.read_at(&mut [0], 0).is_ok(), "{}", path.display());
    }
}

/// For any block of any segment, including header and footer, only the affected entries fail. Repair restores them
/// durably.
#[test]
fn a_bad_block_in_a_segment_is_repaired() {
    let whole = filled();
    let mut lost = 0;
    for path in segments(&whole) {
        for block in 0..(whole.content(&path).unwrap().len() as u64).div_ceil(BLOCK) {
            let vfs = whole.fork();
            let place = format!("block {block} of {}", path.display());
            vfs.lose_block(&path, block);
            let (engine, _) = open(&vfs);
            let log = engine.group(GROUP).unwrap();
            let alone = read_driven(&engine, &log);
            for (want, got) in intact().into_iter().zip(&alone) {
                let is_right = got.as_ref().map_or_else(|at| *at == want.index, |got| *got == want);
                assert!(is_right, "{place}: {}", want.index);
            }
            lost += alone.iter().filter(|got| got.is_err()).count();
            engine.set_repair_source(peer());
            assert!(read_driven(&engine, &log).into_iter().map(|got| got.unwrap()).eq(intact()), "{place}");
            for index in scrubbed(&engine, &log) {
                driven(&engine, log.repair(index)).unwrap();
            }
            assert_eq!(scrubbed(&engine, &log), [0; 0], "{place}");
            engine.close();
            let (engine, _) = open(&vfs);
            assert!(read_all(&engine.group(GROUP).unwrap()) == intact(), "{place}: the repair is durable");
        }
    }
    assert!(lost > 100, "{lost}");
}

/// The whole disk is briefly unreadable. For a one-block file that looks like a bad block, but it must not be repaired.
#[test]
fn an_unavailable_disk_triggers_no_repair() {
    let vfs = SimVfs::new();
    let (engine, _) = open_with_promotion(&vfs, false);
    let log = engine.group(GROUP).unwrap();
    let other = engine.group(GroupId(2)).unwrap();
    let entries: Vec<Entry> = (1..=9).map(|index| entry(index, 1, 90)).collect();
    log.append(entries.clone(), Box::new(|_| ())).unwrap();
    log.save_committed(Some(Position { term: 1, index: 9 }));
    for index in 1..=300 {
        other.append(vec![entry(index, 1, 900)], Box::new(|_| ())).unwrap();
        other.save_committed(Some(Position { term: 1, index }));
        engine.drive();
    }
    let path = Path::new(DIR).join("groups").join(GROUP.to_string()).join(log_name(1));
    assert!(vfs.content(&path).is_some_and(|file| (file.len() as u64) < BLOCK), "the entries were retired");
    engine.set_repair_source(Arc::new(Peer { entries: entries.clone(), committed: 9 }));

    vfs.fail_reads(Some(DIR));
    assert!(driven(&engine, log.read(1, 10, 9_000, ReadMode::Full)).is_err());
    assert!(matches!(driven(&engine, log.repair(1)), Err(RepairError::Read(ReadError::Io { .. }))));
    vfs.fail_reads(None);
    assert_eq!((read_all(&log), engine.stats().repaired), (entries.clone(), 0));

    vfs.lose_block(&path, 0);
    assert_eq!(driven(&engine, log.read(1, 10, 9_000, ReadMode::Full)).unwrap(), entries);
    assert_eq!(engine.stats().repaired, 9, "that block alone is lost");
}

/// A segment that ends in a bad block takes no appends, so a new segment starts. A bad block in its index is
/// overwritten.
#[test]
fn a_log_keeps_growing_after_a_bad_block() {
    let whole = filled();
    let newest = segments(&whole).pop().unwrap();
    for path in [newest.with_extension("index"), newest] {
        let vfs = whole.fork();
        let place = path.display();
        vfs.lose_block(&path, (vfs.content(&path).unwrap().len() as u64).saturating_sub(1) / BLOCK);
        let (engine, _) = open(&vfs);
        engine.set_repair_source(peer());
        let log = engine.group(GROUP).unwrap();
        let mut all = intact();
        for index in COUNT + 1..=3 * COUNT {
            all.push(entry(index, 9, 904));
            log.append(vec![entry(index, 9, 904)], Box::new(|_| ())).unwrap();
            log.save_committed(Some(Position { term: 9, index }));
            engine.drive();
            assert_eq!(log.durable_index(), Some(index), "{place}");
        }
        assert!(read_driven(&engine, &log).into_iter().map(|got| got.unwrap()).eq(intact()), "{place}");
        assert!(read_all(&log) == all, "{place}");
        assert!(driven(&engine, log.repair(1)).unwrap().missing.is_empty(), "{place}");
    }
}

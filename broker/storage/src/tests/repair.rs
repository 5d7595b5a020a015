//! Repair tests: every kind and location of damage, with matching and mismatching copies.

use std::path::PathBuf;
use std::pin::Pin;
use std::sync::Arc;

use bytes::Bytes;

use super::basic::{block, entry, open, read_all};
use crate::sim::entries::closed;
use crate::sim::{Loss, SimVfs};
use crate::*;

pub(super) const GROUP: GroupId = GroupId(1);
pub(super) const COUNT: u64 = 250;

/// A fake replica that responds to repair requests.
#[derive(Clone, Default)]
pub(super) struct Peer {
    pub(super) entries: Vec<Entry>,
    pub(super) committed: u64,
}

impl RepairSource for Peer {
    fn fetch(&self, wanted: RepairRequest) -> Pin<Box<dyn Future<Output = Vec<RepairData>> + Send>> {
        // A few at a time, as on a network with a limit.
        let has = self.entries.iter().filter(|entry| wanted.indexes.contains(&entry.index)).take(7);
        let offer = RepairData { entries: has.cloned().collect(), committed: self.committed };
        Box::pin(std::future::ready(vec![RepairData::default(), offer]))
    }
}

pub(super) fn intact() -> Vec<Entry> {
    (1..=COUNT).map(|i| entry(i, 1 + i / 100, 904)).collect()
}

pub(super) fn peer() -> Arc<Peer> {
    Arc::new(Peer { entries: intact(), committed: COUNT })
}

/// A closed engine with several segments and a journal. Entries have about 900 bytes.
pub(super) fn filled() -> SimVfs {
    filled_with(intact())
}

pub(super) fn filled_with(entries: Vec<Entry>) -> SimVfs {
    let vfs = SimVfs::new();
    let (engine, _) = open(&vfs);
    let log = engine.group(GROUP).unwrap();
    for entry in entries {
        let at = entry.position();
        log.append(vec![entry], Box::new(|_| ())).unwrap();
        log.save_committed(Some(at));
        engine.drive();
    }
    let segments = log.oldest_segments();
    assert!(segments.len() >= 3);
    assert!(segments.last().unwrap().last_index < COUNT);
    engine.close();
    vfs
}

/// Runs `work` while driving the engine.
pub(super) fn driven<T>(engine: &LogEngine, work: impl Future<Output = T>) -> T {
    block(async {
        tokio::pin!(work);
        loop {
            tokio::select! {
                biased;
                done = &mut work => return done,
                () = tokio::task::yield_now() => engine.drive(),
            }
        }
    })
}

pub(super) fn read_driven(engine: &LogEngine, log: &GroupLog) -> Vec<Result<Entry, u64>> {
    let one = |i| match driven(engine, log.read(i, i + 1, 1, ReadMode::Full)) {
        Ok(mut entries) => Ok(entries.remove(0)),
        Err(ReadError::Corrupt { index, .. }) => Err(index),
        Err(other) => panic!("{other}"),
    };
    (1..=COUNT).map(one).collect()
}

pub(super) fn segments(vfs: &SimVfs) -> Vec<PathBuf> {
    vfs.paths().into_iter().filter(|path| path.extension().is_some_and(|e| e == "log")).collect()
}

/// A read repairs one bad byte anywhere in a segment and returns the original entries.
#[test]
fn a_bad_byte_in_a_segment_is_repaired_on_read() {
    let whole = filled();
    for path in segments(&whole) {
        let right = whole.content(&path).unwrap();
        for byte in (0..right.len() as u64).step_by(797).chain(0..200) {
            let vfs = whole.fork();
            vfs.flip_bit(&path, byte, (byte % 8) as u8);
            let (engine, _) = open(&vfs);
            engine.set_repair_source(peer());
            let log = engine.group(GROUP).unwrap();
            let got: Vec<_> = read_driven(&engine, &log).into_iter().map(|got| got.unwrap()).collect();
            assert!(got == intact(), "byte {byte} of {}", path.display());
        }
    }
}

/// Sectors of zeros: headers and payloads of several entries at once.
#[test]
fn a_lost_range_is_restored_byte_for_byte() {
    let whole = filled();
    for path in segments(&whole) {
        let right = whole.content(&path).unwrap();
        for (start, len) in [(0, 512), (4096, 512), (8192, 4096), (20_480, 16_384), (40_960, 5)] {
            let vfs = whole.fork();
            let mut bytes = right.clone();
            let end = (start + len).min(bytes.len() - 200);
            bytes[start.min(end)..end].fill(0);
            vfs.set_content(&path, bytes);
            let (engine, _) = open(&vfs);
            let log = engine.group(GROUP).unwrap();
            let alone = read_driven(&engine, &log);
            for (index, got) in (1..).zip(&alone) {
                match got {
                    Ok(got) => assert_eq!(*got, intact()[index as usize - 1]),
                    Err(at) => assert_eq!(*at, index, "only damaged entries fail"),
                }
            }
            let bad = alone.iter().filter(|got| got.is_err()).count();
            assert!(bad <= len / 900 + 2, "{bad} of {len} bytes");
            assert!(bad > 0 || start == 0, "{bad} of {len} bytes");
            engine.set_repair_source(peer());
            assert!(read_driven(&engine, &log).into_iter().map(|got| got.unwrap()).eq(intact()));
            engine.close();
            assert!(vfs.content(&path).unwrap() == right, "{start}+{len} of {}", path.display());
        }
    }
}

/// The first repair in a segment fixes all of its damaged ranges.
#[test]
fn all_damage_of_a_segment_is_repaired_at_once() {
    let vfs = filled();
    let path = &segments(&vfs)[0];
    let right = vfs.content(path).unwrap();
    let mut bytes = right.clone();
    (500..60_000).step_by(1952).for_each(|at| bytes[at] ^= 9);
    vfs.set_content(path, bytes);
    let (engine, _) = open(&vfs);
    let log = engine.group(GROUP).unwrap();
    assert_eq!(block(log.term_of(1)).unwrap(), 1, "a header is enough");
    engine.set_repair_source(peer());
    let repaired = driven(&engine, log.repair(1)).unwrap();
    assert!(repaired.entries > 20, "{repaired:?}");
    assert!(repaired.missing.is_empty(), "{repaired:?}");
    assert!(vfs.content(path).unwrap() == right);
}

#[test]
fn only_the_same_entry_is_taken() {
    let vfs = filled();
    let path = &segments(&vfs)[0];
    let mut bytes = vfs.content(path).unwrap();
    bytes[4096..8192].fill(0xA5);
    vfs.set_content(path, bytes);
    let (engine, _) = open(&vfs);
    let log = engine.group(GROUP).unwrap();
    let bad: Vec<u64> = read_driven(&engine, &log).into_iter().filter_map(Result::err).collect();
    assert!(bad.len() >= 4);
    let others = |change: fn(&mut Entry)| {
        intact().into_iter().map(move |mut entry| {
            change(&mut entry);
            entry
        })
    };
    let wrong: [(&str, Peer); 3] = [
        ("not committed", Peer { entries: intact(), committed: bad[0] - 1 }),
        ("another term", Peer { entries: others(|e| e.term += 1).collect(), committed: COUNT }),
        (
            "one missing",
            Peer { entries: intact().into_iter().filter(|e| e.index != bad[2]).collect(), committed: COUNT },
        ),
    ];
    for (why, peer) in wrong {
        let (engine, _) = open(&vfs.fork());
        engine.set_repair_source(Arc::new(peer));
        let log = engine.group(GROUP).unwrap();
        // The first entry's header is intact, so its term and checksum verify a copy even if it is uncommitted.
        let repaired = u64::from(matches!(why, "not committed" | "one missing"));
        let missing = std::iter::once(bad[0] + repaired..bad[bad.len() - 1] + 1).collect();
        assert_eq!(
            driven(&engine, log.repair(bad[0])).unwrap(),
            RepairReport { entries: repaired, missing, replaced: None },
            "{why}"
        );
        let left: Vec<u64> = read_driven(&engine, &log).into_iter().filter_map(Result::err).collect();
        assert_eq!(left, bad[repaired as usize..], "{why}");
    }
}

/// The other replica has compacted its copy. It is still the same entry, so the segment is rewritten with it.
#[test]
fn a_compacted_copy_is_accepted() {
    repair_with_compacted_copies(|all| &all[0], 6000..9000);
}

#[test]
fn the_open_segment_is_closed_for_a_compacted_copy() {
    repair_with_compacted_copies(|all| &all[all.len() - 1], 300..700);
}

fn repair_with_compacted_copies(choose: fn(&[PathBuf]) -> &PathBuf, damaged: std::ops::Range<usize>) {
    let vfs = filled();
    let all = segments(&vfs);
    let path = choose(&all);
    let mut bytes = vfs.content(path).unwrap();
    bytes[damaged].fill(0);
    vfs.set_content(path, bytes);
    let (engine, _) = open(&vfs);
    let log = engine.group(GROUP).unwrap();
    let bad: Vec<u64> = read_driven(&engine, &log).into_iter().filter_map(Result::err).collect();
    let compact = |entry: Entry| {
        if bad.contains(&entry.index) {
            Entry { head_len: 3, payload: Bytes::from_static(b"abc"), ..entry }
        } else {
            entry
        }
    };
    let entries: Vec<Entry> = intact().into_iter().map(compact).collect();
    engine.set_repair_source(Arc::new(Peer { entries: entries.clone(), committed: COUNT }));
    assert_eq!(log.copied(), 0);
    let repaired = driven(&engine, log.repair(bad[0])).unwrap();
    assert_eq!((repaired.entries, repaired.missing, log.copied()), (bad.len() as u64, vec![], 1));
    assert!(read_driven(&engine, &log).into_iter().map(|got| got.unwrap()).eq(entries.clone()));
    engine.close();
    let (engine, _) = open(&vfs);
    assert!(read_all(&engine.group(GROUP).unwrap()) == entries);
}

/// Damage in the journal is reported at startup, and its repair is durable.
#[test]
fn entries_in_the_journal_are_repaired_durably() {
    let vfs = filled();
    let (at, name) = find(&vfs, &intact()[COUNT as usize - 3].payload);
    vfs.flip_bit(&name, at + 450, 3);
    vfs.flip_bit(&name, at + 451, 3);
    let (engine, report) = open(&vfs);
    let bad = Position { term: 3, index: COUNT - 2 };
    assert_eq!(report.damaged.iter().map(|d| d.index).collect::<Vec<_>>(), [bad.index]);
    let log = engine.group(GROUP).unwrap();
    let marks = bad.index * 10 - 10..bad.index * 10;
    assert_eq!(log.damaged(), [Damaged { at: bad, marks, is_term_unknown: false }]);
    let alone = driven(&engine, log.repair(bad.index)).unwrap();
    assert_eq!(alone.missing, std::slice::from_ref(&(bad.index..bad.index + 1)));
    engine.set_repair_source(peer());
    assert_eq!(driven(&engine, log.repair(bad.index)).unwrap(), RepairReport { entries: 1, ..RepairReport::default() });
    assert_eq!((log.damaged(), read_all(&log) == intact()), (vec![], true));
    drop((engine, log));
    let (engine, report) = open(&vfs);
    assert_eq!(report.damaged, []);
    let log = engine.group(GROUP).unwrap();
    assert!(read_all(&log) == intact());
    // The ring rotates, and the repaired entry is retired like any other.
    for i in COUNT + 1..=3 * COUNT {
        log.append(vec![entry(i, 9, 904)], Box::new(|_| ())).unwrap();
        log.save_committed(Some(Position { term: 9, index: i }));
        engine.drive();
    }
    assert!(read_all(&log)[..COUNT as usize] == intact());
}

/// A transient misread must not leave the entry marked as damaged. Later entries could not leave the journal, and the
/// ring would fill up.
#[test]
fn a_transient_misread_does_not_block_retirement() {
    let vfs = filled();
    let (engine, _) = open(&vfs);
    let log = engine.group(GROUP).unwrap();
    let (at, name) = find(&vfs, &intact()[COUNT as usize - 3].payload);
    vfs.misread_block(&name, at / 4096, vec![0u8; 4096]);
    assert!(driven(&engine, log.read(COUNT - 2, COUNT - 1, 1, ReadMode::Full)).is_err());
    assert_eq!(log.damaged().iter().map(|damaged| damaged.at.index).collect::<Vec<_>>(), [COUNT - 2]);
    vfs.clear_misreads();
    assert_eq!(driven(&engine, log.repair(COUNT - 2)).unwrap(), RepairReport::default());
    assert_eq!(log.damaged(), []);
    for index in COUNT + 1..=5 * COUNT {
        log.append(vec![entry(index, 9, 904)], Box::new(|_| ())).unwrap();
        log.save_committed(Some(Position { term: 9, index }));
        engine.drive();
        assert_eq!(log.durable_index(), Some(index), "the journal is full");
    }
}

/// No other replica has reached the damaged entry, but a new leader's term starts before it. So it was never committed,
/// and the caller need not wait for a copy.
#[test]
fn damage_after_a_divergence_is_reported_as_replaced() {
    let vfs = SimVfs::new();
    let (engine, _) = open(&vfs);
    let log = engine.group(GROUP).unwrap();
    log.append((1..=6).map(|index| entry(index, 1, 904)).collect(), Box::new(|_| ())).unwrap();
    log.save_committed(Some(Position { term: 1, index: 3 }));
    engine.close();
    let (at, name) = find(&vfs, &entry(6, 1, 904).payload);
    vfs.damage(&name, at + 100, vec![0xEEu8; 9]);
    for (committed, replaced) in [(3, None), (4, Some(4))] {
        let (engine, report) = open(&vfs.fork());
        assert_eq!(report.damaged.iter().map(|damaged| damaged.index).collect::<Vec<_>>(), [6]);
        let entries = (1..=4).map(|index| entry(index, 1 + index / 4, 904)).collect();
        engine.set_repair_source(Arc::new(Peer { entries, committed }));
        let log = engine.group(GROUP).unwrap();
        let missing = std::iter::once(6..7).collect();
        assert_eq!(driven(&engine, log.repair(6)).unwrap(), RepairReport { entries: 0, missing, replaced });
    }
}

/// The offset and the journal file of a payload.
fn find(vfs: &SimVfs, payload: &[u8]) -> (u64, PathBuf) {
    let journals = vfs.paths().into_iter().filter(|path| path.extension().is_some_and(|e| e == "journal"));
    let at = |path: PathBuf| {
        let bytes = vfs.content(&path)?;
        let at = bytes.windows(payload.len()).position(|window| window == payload)?;
        Some((at as u64, path))
    };
    journals.into_iter().find_map(at).expect("in the journal")
}

/// A power loss after each write of a repair leaves every entry intact or damaged, never wrong, and still repairable.
#[test]
fn a_power_loss_during_a_repair_is_harmless() {
    let vfs = filled();
    let path = &segments(&vfs)[0];
    let mut bytes = vfs.content(path).unwrap();
    bytes[6000..9000].fill(0);
    vfs.set_content(path, bytes);
    let (at, name) = find(&vfs, &intact()[COUNT as usize - 3].payload);
    (0..9).for_each(|byte| vfs.flip_bit(&name, at + 100 * byte, 3));
    vfs.record();
    let (engine, _) = open(&vfs);
    engine.set_repair_source(peer());
    let log = engine.group(GROUP).unwrap();
    assert!(read_driven(&engine, &log).into_iter().map(|got| got.unwrap()).eq(intact()));
    let changes = vfs.trace_len();
    assert!(changes > 4);
    for done in 0..=changes {
        for loss in [Loss::None, Loss::All, Loss::Some(done as u64), Loss::TornLast(700)] {
            let (engine, _) = open(&vfs.crashed_at(done, loss));
            let log = engine.group(GROUP).unwrap();
            for (want, got) in intact().into_iter().zip(read_driven(&engine, &log)) {
                assert!(got.as_ref().map_or_else(|at| *at == want.index, |got| *got == want), "{done} {loss:?}");
            }
            engine.set_repair_source(peer());
            assert!(read_driven(&engine, &log).into_iter().map(|got| got.unwrap()).eq(intact()), "{done} {loss:?}");
        }
    }
}

/// The simulator damages exactly these files, and expects no loss.
#[test]
fn damage_to_any_closed_file_is_repaired() {
    let whole = filled();
    let closed = closed(&whole);
    for kind in ["log", "journal"] {
        assert!(closed.iter().any(|path| path.extension().is_some_and(|it| it == kind)), "{kind}: {closed:?}");
    }

    for path in closed {
        let vfs = whole.fork();
        vfs.flip_bit(&path, whole.content(&path).unwrap().len() as u64 / 2, 0);
        let (engine, _) = open(&vfs);
        engine.set_repair_source(peer());
        let log = engine.group(GROUP).unwrap();
        assert!(read_driven(&engine, &log).into_iter().eq(intact().into_iter().map(Ok)), "{}", path.display());
    }
}

//! Tests of the ring's policy: when it grows, which spare it hands out, and which files it deletes.

use std::path::Path;

use super::fill_rate::FillRate;
use super::*;
use crate::journal::file::Spare;
use crate::sim::SimVfs;
use crate::vfs::{Open, Vfs, VfsFile};

fn journal_file(file: &Arc<dyn VfsFile>, slot: u32, generation: u64, bytes: u64) -> Arc<JournalFile> {
    let file = Arc::clone(file);
    let filled_to = bytes.into();
    let (groups, fragmented, is_shared) = Default::default();
    Arc::new(JournalFile { slot, generation, bytes, start: 0, file, groups, fragmented, is_shared, filled_to })
}

fn file(vfs: &SimVfs, slot: u32, generation: u64, bytes: u64) -> Arc<JournalFile> {
    let file = vfs.open(Path::new(&format!("/j/{slot}")), Open::Fresh).unwrap();
    journal_file(&file, slot, generation, bytes)
}

/// A small ring that fills slowly grows early and at a slow pace.
#[test]
fn a_small_ring_grows_early_and_slowly() {
    let vfs = SimVfs::new();
    vfs.create_dir_all(Path::new("/j")).unwrap();
    let bytes = 32 << 20;
    let options = LogOptions::default();
    let spare = file(&vfs, 1, 0, bytes);
    let spare = Spare { slot: 1, bytes, file: Arc::clone(&spare.file), filled_to: bytes };
    let ring = Ring::new(VecDeque::new(), [spare].into(), 2);
    ring.set_active(file(&vfs, 0, 1, bytes), 0);
    ring.note_zeroed(bytes, Duration::from_millis(100));
    ring.state.lock().fill_rate = FillRate::of(4 << 20);
    assert!(matches!(ring.need(&options), Need::Nothing));
    ring.fill.store(bytes / GROW_AT_PART, Ordering::Relaxed);
    assert!(matches!(ring.need(&options), Need::File));
    assert!(!ring.is_urgent());
    // The next roll is four seconds away, and freeing a file takes 0.2 seconds.
    ring.fill.store(bytes / 2 + 1, Ordering::Relaxed);
    assert!(ring.is_under_pressure());
    assert!(!ring.is_urgent());
    ring.fill.store(bytes / 16 * 15, Ordering::Relaxed);
    assert!(ring.is_urgent());
}

/// When hundreds of groups write, each group's share of a file must be large enough for a segment.
#[test]
fn a_busy_ring_gets_files_that_suit_many_groups() {
    let vfs = SimVfs::new();
    vfs.create_dir_all(Path::new("/j")).unwrap();
    let usual = 32 << 20;
    let options = LogOptions::default();
    let spare = |slot, bytes| Spare { slot, bytes, file: Arc::clone(&file(&vfs, slot, 0, bytes).file), filled_to: 0 };
    let sealed = (0..3).map(|slot| file(&vfs, slot, slot.into(), usual)).collect();
    let ring = Ring::new(sealed, [spare(5, usual)].into(), 6);
    ring.set_active(file(&vfs, 4, 4, usual), 0);
    assert_eq!(
        ring.set_size_factor(4, usual, |_| true),
        usual,
        "quiet rings fill files with zeros, and read them at each start"
    );
    ring.simulate_load();
    assert_eq!(ring.set_size_factor(4, usual, |bytes| bytes < 4 * usual), usual, "the disk has no space");
    assert_eq!(ring.set_size_factor(4, usual, |_| true), 4 * usual);
    assert!(ring.defers_zero_fill());
    assert_eq!(ring.file_bytes(usual), 4 * usual);
    assert!(matches!(ring.need(&options), Need::File));
    ring.added(spare(6, 4 * usual));

    // Files of the usual size are deleted, unless there is no other spare.
    ring.freed(0, usual);
    assert_eq!(ring.shrink(&options).map(|spare| spare.slot), Some(0));
    while ring.take_spare(true).is_some() {}
    ring.freed(1, usual);
    assert_eq!(ring.take_spare(true).map(|spare| spare.slot), Some(1));

    ring.set_size_factor(1, usual, |_| true);
    assert_eq!(ring.file_bytes(usual), usual);
}

/// Every startup reads the whole ring. So a quiet ring deletes its enlarged files, and does not keep creating and
/// deleting files afterwards.
#[test]
fn a_quiet_ring_deletes_enlarged_files() {
    let vfs = SimVfs::new();
    vfs.create_dir_all(Path::new("/j")).unwrap();
    let usual = 32 << 20;
    let options = LogOptions { files_max: 8, ..LogOptions::default() };
    let spare = |slot, bytes| Spare { slot, bytes, file: Arc::clone(&file(&vfs, slot, 0, bytes).file), filled_to: 0 };
    let sealed = (0..3).map(|slot| file(&vfs, slot, slot.into(), 4 * usual)).collect();
    let ring = Ring::new(sealed, [spare(4, 4 * usual), spare(5, 4 * usual)].into(), 6);
    ring.set_active(file(&vfs, 3, 3, 4 * usual), 0);
    ring.state.lock().files_wanted = 7; // the writer once waited
    let mut steps = 0;
    loop {
        steps += 1;
        assert!(steps < 20, "the ring never settles");
        match ring.need(&options) {
            Need::Retire(oldest) => ring.freed(oldest.generation, usual),
            Need::File => ring.added(Spare { filled_to: usual, ..spare(ring.new_slot(), usual) }),
            Need::Nothing => match ring.take_unfilled(usual) {
                Some(spare) => ring.return_spare(Spare { bytes: usual, filled_to: usual, ..spare }),
                None if ring.shrink(&options).is_some() => {}
                None => break,
            },
        }
    }
    let state = ring.state.lock();
    let spares: Vec<u64> = state.spares.iter().map(|spare| spare.bytes / usual).collect();
    assert_eq!((state.sealed.len(), spares), (0, vec![4, 1]), "the whole active file may need relocation");
}

/// Under load the zero-filled spare is saved. Once the journal is quiet, the writer rolls to it early.
#[test]
fn a_filled_file_is_kept_for_quiet_times() {
    let vfs = SimVfs::new();
    vfs.create_dir_all(Path::new("/j")).unwrap();
    let bytes = 32 << 20;
    let spare = |slot, filled_to| Spare { slot, bytes, file: Arc::clone(&file(&vfs, slot, 0, bytes).file), filled_to };
    let ring = Ring::new(VecDeque::new(), [spare(1, bytes), spare(2, 0)].into(), 3);
    let unfilled = file(&vfs, 0, 1, bytes);
    unfilled.filled_to.store(0, Ordering::Relaxed);
    ring.set_active(unfilled, bytes / 2);
    ring.state.lock().fill_rate = FillRate::of(100 << 20);
    assert!(!ring.should_roll_early());
    let taken = ring.take_spare(false).expect("there are two spares");
    assert_eq!((taken.slot, taken.is_filled()), (2, false));
    ring.added(taken);

    ring.state.lock().fill_rate = FillRate::of(1 << 20);
    assert!(ring.should_roll_early());
    let taken = ring.take_spare(false).expect("there are two spares");
    assert_eq!((taken.slot, taken.is_filled()), (1, true));
    ring.rolled(file(&vfs, 1, 2, bytes));
    assert!(!ring.should_roll_early());
    ring.freed(1, bytes);

    // The other spares are zero-filled, and count as part of the ring throughout.
    for filled_to in [0, bytes / 2] {
        let spare = ring.take_unfilled(bytes).expect("one is left");
        assert_eq!((spare.filled_to, ring.len()), (filled_to, 3));
        ring.return_spare(Spare { filled_to: bytes, ..spare });
    }
    assert!(ring.take_unfilled(bytes).is_none());
}

/// A ring that grew beyond `files_max` retires files to shrink, even though it has enough spares.
#[test]
fn an_oversized_ring_shrinks() {
    let vfs = SimVfs::new();
    vfs.create_dir_all(Path::new("/j")).unwrap();
    let bytes = 32 << 20;
    let options = LogOptions { files_max: 6, ..LogOptions::default() };
    let sealed = (0..5).map(|slot| file(&vfs, slot, slot.into(), bytes)).collect();
    let spare = |slot| Spare { slot, bytes, file: Arc::clone(&file(&vfs, slot, 0, bytes).file), filled_to: bytes };
    let ring = Ring::new(sealed, [spare(6), spare(7)].into(), 8);
    ring.set_active(file(&vfs, 5, 5, bytes), 0);
    let mut emptied = 0;
    while ring.len() > 6 {
        match ring.need(&options) {
            Need::Retire(oldest) => ring.freed(oldest.generation, bytes),
            Need::Nothing => assert!(ring.shrink(&options).is_some(), "{} files", ring.len()),
            Need::File => panic!("there are {} files", ring.len()),
        }
        emptied += 1;
    }
    assert!(emptied < 8);
    assert!(matches!(ring.need(&options), Need::Nothing));
    // A retirement that relocates its entries does not shrink the ring.
    let ring =
        Ring::new((0..7).map(|slot| file(&vfs, slot, slot.into(), bytes)).collect(), [spare(8), spare(9)].into(), 10);
    assert!(matches!(ring.need(&options), Need::Retire(_)));
    ring.note_retired(false);
    assert!(matches!(ring.need(&options), Need::Nothing));
}

/// A full disk can abort the wait for a queued Freed frame. The next attempt then queues a second one.
#[test]
fn freeing_a_file_twice_frees_no_other() {
    let vfs = SimVfs::new();
    vfs.create_dir_all(Path::new("/j")).unwrap();
    let file = vfs.open(Path::new("/j/0000.journal"), Open::Fresh).unwrap();
    let of = |slot, generation| journal_file(&file, slot, generation, 1 << 16);
    let ring = Ring::new([of(0, 7), of(1, 8)].into(), VecDeque::new(), 2);
    ring.freed(7, 1 << 16);
    ring.freed(7, 1 << 16);
    assert!(!ring.is_sealed(7));
    assert!(ring.is_sealed(8));
    assert_eq!(ring.len(), 2);
    ring.freed(8, 1 << 16);
    ring.freed(8, 1 << 16);
    assert!(!ring.is_sealed(8));
    assert_eq!(ring.len(), 2);
}

/// The writer syncs between taking a spare and making it active. An erasure that began then would skip that file, and
/// the entries of its earlier use.
#[test]
fn a_file_is_listed_while_the_writer_rolls_to_it() {
    let vfs = SimVfs::new();
    vfs.create_dir_all(Path::new("/j")).unwrap();
    let bytes = 1 << 20;
    let next = file(&vfs, 1, 2, 1 << 20);
    let spare = Spare { slot: 1, bytes, file: Arc::clone(&next.file), filled_to: bytes };
    let ring = Ring::new(VecDeque::new(), [spare].into(), 2);
    ring.set_active(file(&vfs, 0, 1, bytes), 0);
    assert!(ring.take_spare(true).is_some());
    assert_eq!(ring.slots(), [(0, Role::Active), (1, Role::Active)]);
    assert_eq!(ring.len(), 2, "or the ring would grow past its limit during a roll");
    ring.rolled(next);
    assert_eq!(ring.slots(), [(0, Role::Sealed), (1, Role::Active)]);
}

/// Otherwise each new spare would go to an early roll, and none to the large entry that waits for it.
#[test]
fn the_spare_that_is_kept_causes_no_early_roll() {
    let vfs = SimVfs::new();
    vfs.create_dir_all(Path::new("/j")).unwrap();
    let file = vfs.open(Path::new("/j/0"), Open::Fresh).unwrap();
    let spare = |bytes, filled_to| Spare { slot: 0, bytes, file: Arc::clone(&file), filled_to };
    for (filled_bytes, rolls) in [(100, true), (500, false)] {
        let ring = Ring::new(VecDeque::new(), [spare(100, 0), spare(filled_bytes, filled_bytes)].into(), 2);
        let active = journal_file(&file, 1, 1, 100);
        active.filled_to.store(0, Ordering::Relaxed);
        ring.set_active(active, 0);
        assert_eq!(ring.should_roll_early(), rolls);
    }
}

#[test]
fn a_ring_that_promotes_throttles_the_writer_only_near_a_roll() {
    let vfs = SimVfs::new();
    vfs.create_dir_all(Path::new("/j")).unwrap();
    for (is_promoted, fill, throttles) in [(false, 10, true), (true, 10, false), (true, 90, true)] {
        let sealed = file(&vfs, 0, 1, 100);
        sealed.is_shared.store(is_promoted, Ordering::Relaxed);
        let replacement =
            is_promoted.then(|| Spare { slot: 2, bytes: 100, file: Arc::clone(&sealed.file), filled_to: 0 });
        let ring = Ring::new([sealed].into(), replacement.into_iter().collect(), 3);
        ring.set_active(file(&vfs, 1, 2, 100), fill);
        ring.note_emptied(100, Duration::from_secs(1));
        ring.freed(1, 100);
        assert_eq!(!ring.throttle_time(1).is_zero(), throttles, "{is_promoted} at {fill}");
    }
}

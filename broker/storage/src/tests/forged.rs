//! Tests with log directories whose checksums are valid but whose contents are not. libFuzzer runs the same test for
//! longer (`tests/fuzz/fuzz_targets/recovery.rs`); its findings become tests here.

use std::path::{Path, PathBuf};
use std::sync::{Arc, LazyLock};

use proptest::prelude::*;

use super::basic::{DIR, entry, options};
use super::repair::{GROUP, driven, filled};
use crate::frame::{ALIGN, HEADER, Kind, u32_at, u64_at};
use crate::hard_state::SEGMENT_HEADER_BYTES;
use crate::journal::header::{FileHeader, SNAPSHOT_AT};
use crate::sim::{SimVfs, forge};
use crate::*;

static LOG_DIR: LazyLock<SimVfs> = LazyLock::new(filled);

/// An overwrite of a few bytes in the used part of one file.
#[derive(Clone, Debug)]
struct Patch {
    file: prop::sample::Index,
    place: prop::sample::Index,
    bytes: Vec<u8>,
}

fn patches() -> impl Strategy<Value = Vec<Patch>> {
    let extreme =
        prop_oneof![Just(0u64), Just(1), Just(u64::MAX), Just(u64::MAX - 1), Just(u64::MAX / 2), any::<u64>()];
    let number = extreme.prop_map(|number| number.to_le_bytes().to_vec());
    let bytes = prop_oneof![number, proptest::collection::vec(any::<u8>(), 1..12)];
    let patch = (any::<prop::sample::Index>(), any::<prop::sample::Index>(), bytes);
    proptest::collection::vec(patch.prop_map(|(file, place, bytes)| Patch { file, place, bytes }), 1..4)
}

fn forged(patches: &[Patch]) -> SimVfs {
    let vfs = LOG_DIR.fork();
    let content = |path: &PathBuf| vfs.content(path).filter(|bytes| bytes.iter().any(|byte| *byte != 0));
    let paths: Vec<PathBuf> = vfs.paths().into_iter().filter(|path| content(path).is_some()).collect();
    for Patch { file, place, bytes } in patches {
        let path = &paths[file.index(paths.len())];
        let mut all = vfs.content(path).unwrap();
        let used = all.iter().rposition(|byte| *byte != 0).map_or(1, |last| last + 1);
        let at = place.index(used) / 8 * 8; // where fields begin
        let end = (at + bytes.len()).min(all.len());
        all[at..end].copy_from_slice(&bytes[..end - at]);
        forge::seal(path, &mut all);
        vfs.set_content(path, all);
    }
    vfs
}

/// Opens the log if possible and exercises each kind of call.
fn work(vfs: &SimVfs) -> bool {
    let Ok((engine, _)) = LogEngine::open(Arc::new(vfs.clone()), Path::new(DIR), options()) else { return false };
    for id in engine.groups().into_iter().take(5) {
        let log = engine.group(id).unwrap();
        let state = log.state();
        let last = state.last.map_or(0, |at| at.index);
        for index in (state.first.unwrap_or(0)..=last).take(300) {
            let _ = driven(&engine, log.read(index, index + 1, 1, ReadMode::Full));
        }
        let _ = driven(&engine, log.find_mark(state.last_mark.unwrap_or(0) / 2));
        let _ = driven(&engine, log.scrub(None, 1 << 20));
        let next = Entry { index: last.saturating_add(1), mark: u64::MAX, ..entry(0, 99, 700) };
        if log.append(vec![next], Box::new(|_| ())).is_ok() {
            log.save_committed(log.state().last);
        }
        engine.drive();
    }
    engine.close();
    true
}

#[test]
fn sealing_leaves_valid_files_unchanged() {
    for path in LOG_DIR.paths() {
        let right = LOG_DIR.content(&path).unwrap();
        let mut sealed = right.clone();
        forge::seal(&path, &mut sealed);
        assert!(sealed == right, "{}", path.display());
    }
}

/// A hard state that has entries but claims not to have started must be rejected, or the next append panics the writer.
#[test]
fn forged_hard_state_flags_cause_no_panic() {
    let dir = SimVfs::new();
    let (engine, _) = LogEngine::open(Arc::new(dir.clone()), Path::new(DIR), options()).unwrap();
    // The second group fills a file, so the next file starts with a state of the first group that no frame changes.
    for (group, count) in [(1, 5), (2, options().file_bytes / 700)] {
        for index in 1..=count {
            engine.group(GroupId(group)).unwrap().append(vec![entry(index, 1, 700)], Box::new(|_| ())).unwrap();
            engine.drive();
        }
    }
    engine.close();
    let flags = SNAPSHOT_AT as usize + 24; // after the counts and the first group's id
    for path in dir.paths().iter().filter(|path| path.extension().is_some_and(|kind| kind == "journal")) {
        for bit in 0..8 {
            let vfs = dir.fork();
            let mut bytes = dir.content(path).unwrap();
            bytes[flags] ^= 1 << bit;
            forge::seal(path, &mut bytes);
            vfs.set_content(path, bytes);
            work(&vfs);
        }
    }
}

/// After an inconsistent frame no hard state bounds the indexes. The largest index must not cause an overflow.
#[test]
fn a_forged_index_causes_no_overflow() {
    for path in LOG_DIR.paths() {
        let vfs = LOG_DIR.fork();
        let mut bytes = LOG_DIR.content(&path).unwrap();
        for at in (0..bytes.len().saturating_sub(HEADER)).step_by(ALIGN) {
            if u64_at(&bytes, at + 32) == GROUP.0
                && bytes[at + 24] == Kind::Entry as u8
                && at >= SEGMENT_HEADER_BYTES as usize
            {
                bytes[at + 48..at + 56].fill(0xff);
            }
        }
        forge::seal(&path, &mut bytes);
        vfs.set_content(&path, bytes);
        work(&vfs);
    }
}

/// The superblock's position must be checked against the journal file's own header, not only against its copy of it.
#[test]
fn a_superblock_beyond_the_end_of_its_file_is_rejected() {
    let is_journal = |path: &PathBuf| path.extension().is_some_and(|kind| kind == "journal");
    let generation = |path: &PathBuf| u64_at(&LOG_DIR.content(path).unwrap(), 16);
    let newest = LOG_DIR.paths().into_iter().filter(is_journal).max_by_key(generation).unwrap();
    let vfs = LOG_DIR.fork();
    let mut bytes = LOG_DIR.content(&newest).unwrap();
    let first_frame = FileHeader::data_start(u32_at(&bytes, 48).into());
    bytes[24..32].copy_from_slice(&first_frame.to_le_bytes()); // the file's size
    forge::seal(&newest, &mut bytes);
    vfs.set_content(&newest, bytes);
    let opened = LogEngine::open(Arc::new(vfs), Path::new(DIR), options());
    assert!(matches!(opened, Err(OpenError::Corrupt { .. })), "acknowledged frames would be cut off");
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 512, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn forged_content_with_valid_checksums_causes_no_panic(patches in patches()) {
        let vfs = forged(&patches);
        if work(&vfs) {
            work(&vfs);
        }
    }
}

//! Tests of a log that lies on several file systems, or on one whose sync as a whole is not reliable.

use std::path::Path;
use std::sync::Arc;

use super::basic::{DIR, entry, open, options, read_all};
use crate::sim::{Loss, SimVfs};
use crate::*;

const GROUPS: u64 = 12;
const ENTRIES: u64 = 60;

/// Writes to many groups until journal files have been recycled, and checks what a power loss leaves.
fn check_power_loss(vfs: &SimVfs, what: &str) {
    vfs.record();
    // With large steps, one sync covers the segments of all groups.
    let large_steps = LogOptions { promote_files: false, retire_step_bytes: 1 << 20, ..options() };
    let (engine, _) = LogEngine::open(Arc::new(vfs.clone()), Path::new(DIR), large_steps).unwrap();
    for index in 1..=ENTRIES {
        for id in 1..=GROUPS {
            let log = engine.group(GroupId(id)).unwrap();
            log.append(vec![entry(index, 1, 500)], Box::new(|_| ())).unwrap();
            log.save_committed(Some(Position { term: 1, index }));
        }
        engine.drive();
    }
    assert!(engine.stats().retired_bytes > 2 * options().file_bytes, "{what}");
    let (engine, _) = open(&vfs.crashed_at(vfs.trace_len(), Loss::All));
    let want: Vec<Entry> = (1..=ENTRIES).map(|index| entry(index, 1, 500)).collect();
    for id in 1..=GROUPS {
        assert!(read_all(&engine.group(GroupId(id)).unwrap()) == want, "{what}: group {id}");
    }
}

#[test]
fn segments_on_another_file_system_are_synced_before_the_journal_drops_them() {
    for dir in ["groups", "groups/0000000000000003", "journal"] {
        let vfs = SimVfs::new();
        vfs.mount(&Path::new(DIR).join(dir), u64::MAX);
        check_power_loss(&vfs, dir);
    }
}

#[test]
fn each_segment_is_synced_where_a_sync_of_the_file_system_is_not_reliable() {
    let vfs = SimVfs::new();
    vfs.ignore_sync_all();
    check_power_loss(&vfs, "an old kernel");
}

#[test]
fn the_fullest_file_system_decides_whether_the_disk_is_low() {
    for (dir, is_used) in [("/node/groups", true), ("/node/journal", true), ("/state", true), ("/other", false)] {
        let vfs = SimVfs::new();
        vfs.mount(Path::new(dir), 1 << 20);
        let options = LogOptions { other_dirs: vec!["/state".into()], ..options() };
        let (engine, _) = LogEngine::open(Arc::new(vfs), Path::new(DIR), options).unwrap();
        assert_eq!(engine.is_disk_low(), is_used, "{dir}");
    }
}

//! Tests of which bytes are pinned, and that they stay as they were verified.

use std::path::Path;
use std::sync::Arc;

use super::basic::{DIR, options, read_all};
use super::parts::{fill, indexed};
use super::repair::{GROUP, filled, intact, peer, read_driven, segments};
use crate::pinned::is_immutable;
use crate::segment::file::Segment;
use crate::segment::origin::Origin;
use crate::sim::SimVfs;
use crate::*;

fn open(vfs: &SimVfs, options: LogOptions) -> LogEngine {
    indexed(Arc::new(vfs.clone()), Path::new(DIR), options)
}

/// Pins an entry's payload from byte 13 on.
fn pin(log: &GroupLog, index: u64) -> Option<Pinned> {
    let pinner = log.pinner(index)?;
    let (_, payload) = pinner.entry(index)?;
    Some(pinner.pin(&payload, 13..payload.bytes())?.finish())
}

#[test]
fn entries_and_parts_of_sealed_segments_are_pinned() {
    for (promote_files, groups) in [(false, 1), (true, 1), (true, 2)] {
        let engine = open(&SimVfs::new(), LogOptions { promote_files, ..options() });
        let log = fill(&engine, groups, 1..=100, 3_000);

        let mut parts = log.pinner(1).unwrap();
        let mut want = Vec::new();
        for Entry { index, payload, .. } in &read_all(&log)[..30] {
            assert!(pin(&log, *index).unwrap().into_bytes().unwrap() == payload[13..]);
            let part = parts.part(&Part { index: *index, range: 7..2_900 }, crc32fast::hash(&payload[7..2_900]));
            parts = parts.pin(&part.unwrap(), 3..2_800).unwrap();
            want.extend(&payload[10..2_807]);
        }
        assert!(parts.finish().into_bytes().unwrap() == want);
        assert!(pin(&log, 100).is_none(), "the last entry is in the journal");
    }
}

#[test]
fn pipes_are_limited_and_return_with_their_bytes() {
    let engine = open(&SimVfs::new(), LogOptions { pipes_max: 2, ..options() });
    let log = fill(&engine, 1, 1..=100, 3_000);

    let stalled = [pin(&log, 1).unwrap(), pin(&log, 2).unwrap()];
    assert!(pin(&log, 3).is_none());
    drop(stalled);
    assert!(pin(&log, 3).is_some());
}

#[test]
fn a_pipe_that_the_system_refuses_pins_nothing_and_is_not_counted() {
    let vfs = SimVfs::new();
    let engine = open(&vfs, options());
    let log = fill(&engine, 1, 1..=100, 3_000);
    assert!(pin(&log, 1).is_some());

    vfs.refuse_pipes();
    assert!(pin(&log, 1).is_none());
    assert!(engine.core().was_pipe_refused.load(std::sync::atomic::Ordering::Relaxed));
    assert_eq!(engine.core().pipes.available_permits(), options().pipes_max);
}

#[test]
fn an_unreadable_block_pins_nothing_and_keeps_no_pipe() {
    let vfs = SimVfs::new();
    let engine = open(&vfs, LogOptions { promote_files: false, ..options() });
    let log = fill(&engine, 1, 1..=30, 12_000);
    let pinner = log.pinner(1).unwrap();
    let (_, payload) = pinner.entry(1).unwrap();

    vfs.lose_block(&log.group.segments.get(1).unwrap().path, 2);
    assert!(pinner.pin(&payload, 13..payload.bytes()).is_none());
    assert_eq!(engine.core().pipes.available_permits(), options().pipes_max);
}

#[test]
fn a_promoted_file_is_not_pinned_while_it_can_be_recycled() {
    let engine = open(&SimVfs::new(), options());
    let log = fill(&engine, 1, 1..=100, 3_000);
    let core = engine.core();
    let in_ring = (0..100).find_map(|tag| core.ring.find(tag)).unwrap().generation;
    for (generation, is_listed, is_pinned) in [(in_ring, true, false), (0, false, false), (0, true, true)] {
        let origin = Origin::Journal { slot: 0, generation, start: 0, bytes: 0 };
        let segment = Arc::new(Segment::of(origin, Path::new(DIR), GROUP, 1_000, None));
        if is_listed {
            log.group.segments.add(Arc::clone(&segment));
        }
        assert_eq!(is_immutable(core, &log.group, &segment), is_pinned);
    }
}

#[test]
fn damage_is_not_pinned_and_its_repair_is() {
    let payload = &intact()[3].payload;
    // Before the pinned range, and at both of its ends.
    for byte in [5, 13, payload.len() - 1] {
        let vfs = filled();
        let engine = open(&vfs, options());
        engine.set_repair_source(peer());
        let log = engine.group(GROUP).unwrap();
        read_all(&log);
        assert!(pin(&log, 4).is_some());

        let path = &segments(&vfs)[0];
        let pos = vfs.content(path).unwrap().windows(payload.len()).position(|bytes| bytes == payload).unwrap();
        vfs.flip_bit(path, (pos + byte) as u64, 0);
        assert!(pin(&log, 4).is_none(), "an earlier check does not count");

        read_driven(&engine, &log);
        assert!(pin(&log, 4).unwrap().into_bytes().unwrap() == payload[13..]);
    }
}

#[cfg(target_os = "linux")]
mod real {
    use std::io::{IoSlice, Read as _};
    use std::os::fd::AsFd as _;
    use std::os::unix::fs::chown;
    use std::os::unix::net::UnixStream;
    use std::os::unix::process::CommandExt as _;
    use std::process::Command;

    use rustix::process::{Resource, Rlimit, geteuid, setrlimit};

    use super::*;
    use crate::tests::basic::block;
    use crate::vfs::{Open, Vfs, real::RealVfs};

    /// The user and the group `nobody`.
    const NOBODY: u32 = 65_534;
    /// Set in a process that [`run_unprivileged`] has started, to a directory that the process may write.
    const CHILD_DIR: &str = "BUSBAR_TEST_UNPRIVILEGED_DIR";

    /// Runs one test of this program in a process of its own, which is not root.
    fn run_unprivileged(test: &str) {
        // Another user may have no access to the checkout, and /tmp is often a tmpfs, which lacks `RWF_NOWAIT`.
        let dir = tempfile::tempdir_in("/var/tmp").unwrap();
        let program = dir.path().join("tests");
        std::fs::copy(std::env::current_exe().unwrap(), &program).unwrap();

        let mut command = Command::new(&program);
        command.args(["--exact", test]).env(CHILD_DIR, dir.path()).current_dir(dir.path());
        if geteuid().is_root() {
            chown(dir.path(), Some(NOBODY), Some(NOBODY)).unwrap();
            chown(&program, Some(NOBODY), Some(NOBODY)).unwrap();
            command.uid(NOBODY).gid(NOBODY);
        }

        let output = command.output().unwrap();
        let report = String::from_utf8_lossy(&output.stdout);
        assert!(report.contains(" 1 passed;"), "{report}{}", String::from_utf8_lossy(&output.stderr));
    }

    fn received(mut pinned: Pinned) -> Vec<u8> {
        let (socket, mut client) = UnixStream::pair().unwrap();
        let mut bytes = vec![0; pinned.len()];
        while !pinned.is_empty() {
            pinned.send(socket.as_fd()).unwrap();
        }
        client.read_exact(&mut bytes).unwrap();
        bytes
    }

    #[test]
    fn verified_pages_outlast_an_eviction_and_damage_on_the_disk() {
        let dir = tempfile::tempdir_in(env!("CARGO_MANIFEST_DIR")).unwrap();
        let vfs = Arc::new(RealVfs::default());
        let engine = indexed(vfs.clone(), dir.path(), LogOptions { promote_files: false, ..options() });
        let log = fill(&engine, 1, 1..=30, 12_000);
        let payload = read_all(&log).remove(0).payload;
        let pinned = pin(&log, 1).expect("the checkout's file system supports RWF_NOWAIT");

        let path = &log.group.segments.get(1).unwrap().path;
        let file = vfs.open(path, Open::Existing).unwrap();
        file.drop_page_cache(0..file.len().unwrap());
        assert_eq!(file.residency(4096..8192), Residency::Cached);

        // A direct write changes the block on the disk, and not the page in the pipe.
        let memory = vec![0xEE_u8; 8192];
        let block = &memory[memory.as_ptr().align_offset(4096)..][..4096];
        vfs.open_direct(path, true).unwrap().write_at(&[IoSlice::new(block)], 4096).unwrap();

        assert!(received(pinned) == payload[13..]);
        assert!(std::fs::read(path).unwrap()[4096..8192] == *block);
        assert!(pin(&log, 1).is_none(), "the next read finds the damage");
    }

    /// Root is exempt from the system's limits on pipes.
    #[test]
    fn an_unprivileged_user_splices_until_the_system_refuses_a_pipe() {
        let Some(dir) = std::env::var_os(CHILD_DIR) else {
            run_unprivileged("tests::pinned::real::an_unprivileged_user_splices_until_the_system_refuses_a_pipe");
            return;
        };
        assert!(!geteuid().is_root());

        let vfs = Arc::new(RealVfs::default());
        let dir = Path::new(&dir).join("node");
        let engine = indexed(vfs.clone(), &dir, LogOptions { promote_files: false, ..options() });
        let log = fill(&engine, 1, 1..=30, 12_000);
        let payload = read_all(&log).remove(0).payload;
        assert!(received(pin(&log, 1).expect("/var/tmp supports RWF_NOWAIT")) == payload[13..]);

        // All processes of a user share `fs.pipe-user-pages-soft`. Only `nobody` may use that up, because the other
        // tests of any other user need pipes too. Such a user runs out of descriptors first.
        let descriptors = Some(if geteuid().as_raw() == NOBODY { 1_024 } else { 48 });
        setrlimit(Resource::Nofile, Rlimit { current: descriptors, maximum: descriptors }).unwrap();
        let pipes: Vec<_> = std::iter::from_fn(|| vfs.pipe().ok()).collect();
        assert!(pin(&log, 1).is_none());
        assert_eq!(engine.core().pipes.available_permits(), options().pipes_max);
        assert!(block(log.read(1, 2, 1, ReadMode::Full)).unwrap()[0].payload == payload, "a copy needs no pipe");

        drop(pipes);
        assert!(received(pin(&log, 1).unwrap()) == payload[13..]);
    }

    #[test]
    fn pages_keep_their_bytes_while_the_log_is_purged_and_the_journal_recycled() {
        let dir = tempfile::tempdir_in(env!("CARGO_MANIFEST_DIR")).unwrap();
        let engine = indexed(Arc::new(RealVfs::default()), dir.path(), options());
        let log = fill(&engine, 1, 1..=30, 12_000);
        let entries = read_all(&log).into_iter().step_by(3);
        let waiting: Vec<_> = entries.filter_map(|entry| Some((pin(&log, entry.index)?, entry.payload))).collect();
        assert!(waiting.len() > 3);

        log.purge(Position { term: 1, index: 30 });
        fill(&engine, 1, 31..=70, 12_000);
        for (pinned, payload) in waiting {
            assert!(received(pinned) == payload[13..]);
        }
    }
}

//! Tests of which bytes may be sent from their files, and that those files have the same bytes.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::basic::{DIR, block, options, read_all};
use super::parts::{fill, indexed};
use super::repair::{GROUP, filled, intact, peer, read_driven, segments};
use crate::file_ranges::note_if_sealed;
use crate::segment::file::Segment;
use crate::segment::origin::Origin;
use crate::sim::SimVfs;
use crate::vfs::read_vec;
use crate::*;

struct Sender {
    engine: LogEngine,
    /// Before all reads, so that none is too old.
    now: Instant,
}

impl Sender {
    fn open(vfs: &SimVfs, options: LogOptions) -> Sender {
        let options = LogOptions { file_range_bytes_min: 100, ..options };
        Sender { engine: indexed(Arc::new(vfs.clone()), Path::new(DIR), options), now: Instant::now() }
    }

    /// The range that would be sent for `bytes`, which must have them.
    fn range(&self, bytes: &[u8]) -> Option<FileRange> {
        let range = self.engine.core().file_ranges.find(bytes, || self.now).filter(FileRange::is_cached)?;
        assert!(content(&range) == bytes);
        Some(range)
    }
}

fn content(range: &FileRange) -> Vec<u8> {
    read_vec(&*range.file, range.bytes.start, (range.bytes.end - range.bytes.start) as usize).unwrap()
}

#[test]
fn ranges_keep_their_bytes_while_the_journal_is_recycled_and_the_log_purged() {
    for (promote_files, groups) in [(false, 1), (true, 1), (true, 2)] {
        let sender = Sender::open(&SimVfs::new(), LogOptions { promote_files, ..options() });
        let log = fill(&sender.engine, groups, 1..=100, 3_000);
        let parts = (1..=100).map(|index| Part { index, range: 7..2_900 }).collect();
        let whole = read_all(&log).into_iter().map(|entry| entry.payload.slice(13..)).collect();
        let mut in_socket = Vec::new();
        for pieces in [block(log.read_parts(parts)).unwrap(), whole] {
            let count = pieces.iter().filter_map(|piece| sender.range(piece)).count() as u64;
            assert!(count > 20, "{count}");
            assert!(count <= log.oldest_segments().last().unwrap().last_index, "{count}");
            in_socket.extend(pieces.into_iter().filter_map(|piece| Some((sender.range(&piece)?, piece))));
        }
        log.purge(Position { term: 1, index: 100 });
        fill(&sender.engine, groups, 101..=250, 3_000);
        assert!(in_socket.iter().all(|(range, piece)| content(range) == *piece));
    }
}

#[test]
fn short_copied_and_old_bytes_have_no_range_and_none_keep_a_file_open() {
    let sender = Sender::open(&SimVfs::new(), options());
    let log = fill(&sender.engine, 1, 1..=100, 3_000);
    let payload = read_all(&log).remove(0).payload;
    let file = Arc::downgrade(&sender.range(&payload).unwrap().file);
    assert!(sender.range(&payload[..99]).is_none());
    assert!(sender.range(&bytes::Bytes::copy_from_slice(&payload)).is_none());
    assert!(sender.engine.core().file_ranges.find(&payload, || Instant::now() + Duration::from_secs(2)).is_none());
    log.purge(Position { term: 1, index: 100 });
    fill(&sender.engine, 1, 101..=110, 3_000);
    assert!(file.upgrade().is_none());
    assert!(sender.range(&payload).is_none());
}

#[test]
fn a_promoted_file_is_not_sent_while_it_can_be_recycled() {
    let sender = Sender::open(&SimVfs::new(), options());
    let log = fill(&sender.engine, 1, 1..=100, 3_000);
    let core = sender.engine.core();
    let in_ring = (0..100).find_map(|tag| core.ring.find(tag)).unwrap().generation;
    for (generation, is_listed, is_sent) in [(in_ring, true, false), (0, false, false), (0, true, true)] {
        let origin = Origin::Journal { slot: 0, generation, start: 0, bytes: 0 };
        let segment = Arc::new(Segment::of(origin, Path::new(DIR), GROUP, 1_000, None));
        if is_listed {
            log.group.segments.add(Arc::clone(&segment));
        }
        note_if_sealed(core, &log.group, &segment);
        assert_eq!(segment.is_immutable.load(std::sync::atomic::Ordering::Relaxed), is_sent);
    }
}

#[test]
fn damage_is_not_sent_and_its_repair_is() {
    let vfs = filled();
    let sender = Sender::open(&vfs, options());
    sender.engine.set_repair_source(peer());
    let log = sender.engine.group(GROUP).unwrap();
    let before = read_all(&log).remove(3).payload;
    let pos = sender.range(&before).unwrap().bytes.start;
    vfs.flip_bit(&segments(&vfs)[0], pos + 5, 0);
    assert!(sender.range(&before).is_none(), "the verified bytes are copied");
    let after = read_driven(&sender.engine, &log).remove(3).unwrap();
    assert_eq!(after, intact()[3]);
    assert!(sender.range(&after.payload).is_some());
}

//! A search by mark or by time must not pass over damaged entries, because its reader would skip their records.

use std::sync::Arc;

use bytes::Bytes;

use super::basic::{entry, open};
use super::promote::{SIZE, append, promoted};
use super::repair::{COUNT, GROUP, Peer, driven, filled, filled_with, intact, peer, segments};
use crate::frame::HEADER;
use crate::segment::file::FOOTER;
use crate::sim::SimVfs;
use crate::vfs::Vfs as _;
use crate::*;

/// Later than the time of any other entry. Producers set the times, so they are in no order.
const LATE_MS: i64 = 1_000_000;
const LATE_PAYLOAD: [u8; 4] = *b"late";

/// The usual entries, of which the one at `index` has [`LATE_MS`].
fn with_late_entry(index: u64) -> Vec<Entry> {
    let mut entries = intact();
    let late = entries.iter_mut().find(|entry| entry.index == index).unwrap();
    late.time_ms = LATE_MS;
    late.payload = Bytes::from(LATE_PAYLOAD.repeat(late.payload.len() / LATE_PAYLOAD.len()));
    entries
}

fn wipe_header_of_late_entry(vfs: &SimVfs) {
    for path in vfs.paths() {
        let mut bytes = vfs.content(&path).unwrap();
        if let Some(payload_at) = bytes.windows(LATE_PAYLOAD.len()).position(|found| found == LATE_PAYLOAD) {
            bytes[payload_at - HEADER..payload_at].fill(0);
            vfs.set_content(&path, bytes);
        }
    }
}

/// Searches for [`LATE_MS`] beside a replica that has `entries`.
fn find_late_entry(vfs: &SimVfs, entries: Vec<Entry>) -> Option<u64> {
    let (engine, _) = open(vfs);
    engine.set_repair_source(Arc::new(Peer { entries, committed: COUNT }));
    driven(&engine, engine.group(GROUP).unwrap().find_time(LATE_MS)).unwrap()
}

#[test]
fn a_search_finds_entries_that_were_unreadable_when_the_index_was_rebuilt() {
    let whole = filled();
    let path = &segments(&whole)[0];
    let len = whole.content(path).unwrap().len() as u64;
    for at in (0..len - 10_000).step_by(4096) {
        for by_time in [false, true] {
            let vfs = whole.fork();
            vfs.damage(path, at, vec![0; 9000]);
            vfs.remove_file(&path.with_extension("index")).unwrap();
            let (engine, _) = open(&vfs);
            engine.set_repair_source(peer());
            let log = engine.group(GROUP).unwrap();

            for entry in intact() {
                let found = if by_time {
                    driven(&engine, log.find_time(entry.time_ms))
                } else {
                    driven(&engine, log.find_mark(entry.mark - 1))
                };
                assert_eq!(found.unwrap(), Some(entry.index), "damage at byte {at}, by time: {by_time}");
            }
        }
    }
}

#[test]
fn a_search_by_time_stops_at_a_lost_entry_of_the_journal() {
    let late = COUNT - 5;
    let vfs = filled_with(with_late_entry(late));
    wipe_header_of_late_entry(&vfs);

    assert_eq!(find_late_entry(&vfs, with_late_entry(late)), Some(late));
}

#[test]
fn a_search_by_time_finds_an_unreadable_entry_of_a_segment_without_a_footer() {
    let late = 20;
    let vfs = filled_with(with_late_entry(late));
    wipe_header_of_late_entry(&vfs);
    let path = &segments(&vfs)[0];
    let mut bytes = vfs.content(path).unwrap();
    bytes.truncate(bytes.len() - FOOTER as usize);
    vfs.set_content(path, bytes);
    vfs.remove_file(&path.with_extension("index")).unwrap();

    assert_eq!(find_late_entry(&vfs, with_late_entry(late)), Some(late));
}

/// A repair finds no copy while the other replicas are down, but their records come back.
#[test]
fn a_search_by_time_stops_at_a_lost_entry_of_the_journal_that_a_repair_has_not_found() {
    let late = COUNT - 5;
    let vfs = filled_with(with_late_entry(late));
    wipe_header_of_late_entry(&vfs);
    let (engine, _) = open(&vfs);
    engine.set_repair_source(Arc::new(Peer::default()));
    let log = engine.group(GROUP).unwrap();
    assert!(!driven(&engine, log.repair(late)).unwrap().missing.is_empty());

    assert_eq!(driven(&engine, log.find_time(LATE_MS)).unwrap(), Some(late));

    // More entries make the journal move the lost one to a segment.
    for index in COUNT + 1..2 * COUNT {
        let entry = entry(index, 1 + index / 100, 904);
        let position = entry.position();
        log.append(vec![entry], Box::new(|_| ())).unwrap();
        log.save_committed(Some(position));
        engine.drive();
    }
    assert!(log.oldest_segments().iter().any(|segment| segment.last_index >= late));
    assert_eq!(driven(&engine, log.find_time(LATE_MS)).unwrap(), Some(late));
}

#[test]
fn searches_after_a_segment_without_a_valid_frame_succeed() {
    let vfs = filled();
    let path = &segments(&vfs)[0];
    vfs.set_content(path, Vec::new());
    let (engine, _) = open(&vfs);
    engine.set_repair_source(Arc::new(Peer::default()));
    let log = engine.group(GROUP).unwrap();
    assert!(driven(&engine, log.find_time(0)).is_err());

    let next = intact().into_iter().find(|entry| entry.index == log.missing()[0].end).unwrap();
    assert_eq!(driven(&engine, log.find_time_from(next.index, 0)).unwrap(), Some(next.index));
    assert_eq!(driven(&engine, log.find_mark_past_damage(next.mark - 1)).unwrap(), Some(next.index));
}

#[test]
fn a_search_by_time_fails_at_a_missing_segment_until_it_is_repaired_or_purged() {
    for (number, late) in [(0, 20), (1, 80)] {
        let vfs = filled_with(with_late_entry(late));
        vfs.remove_file(&segments(&vfs)[number]).unwrap();
        assert_eq!(find_late_entry(&vfs.fork(), with_late_entry(late)), Some(late));

        let (engine, _) = open(&vfs);
        engine.set_repair_source(Arc::new(Peer::default()));
        let log = engine.group(GROUP).unwrap();
        let last = intact().pop().unwrap();
        for search in 1..=2 {
            let found = driven(&engine, log.find_time(last.time_ms));
            assert!(matches!(found, Err(ReadError::Corrupt { .. })), "search {search}: {found:?}");
        }

        let missing_end = log.missing()[0].end;
        assert_eq!(driven(&engine, log.find_time_from(missing_end, last.time_ms)).unwrap(), Some(last.index));

        let last_missing = intact().into_iter().find(|entry| entry.index + 1 == missing_end).unwrap();
        log.purge(last_missing.position());
        assert_eq!(driven(&engine, log.find_time(last.time_ms)).unwrap(), Some(last.index));
    }
}

/// The file still has the entries that followed the committed ones, and that a new leader has replaced.
#[test]
fn a_promoted_file_without_its_end_gains_no_truncated_entries() {
    const COMMITTED: u64 = 16;
    let vfs = SimVfs::new();
    let (engine, _) = open(&vfs);
    let log = engine.group(GROUP).unwrap();
    append(&engine, &log, 1, COMMITTED);
    let stale = |index| Entry { mark: COMMITTED * 10 + index - COMMITTED, ..entry(index, 1, 100) };
    log.append((COMMITTED + 1..=COMMITTED + 3).map(stale).collect(), Box::new(|_| ())).unwrap();
    append(&engine, &engine.group(GroupId(2)).unwrap(), 1, 200);
    assert!(promoted(&vfs).iter().any(|path| path.parent().unwrap().ends_with(GROUP.to_string())));

    log.truncate_after(Some(COMMITTED)).unwrap();
    for index in COMMITTED + 1..=100 {
        log.append(vec![entry(index, 2, SIZE)], Box::new(|_| ())).unwrap();
        log.save_committed(Some(Position { term: 2, index }));
        engine.drive();
    }
    engine.close();
    for path in promoted(&vfs) {
        vfs.set_content(&path.with_extension("end"), Vec::new());
    }

    let (engine, _) = open(&vfs);
    let log = engine.group(GROUP).unwrap();
    assert_eq!(driven(&engine, log.find_mark(COMMITTED * 10 + 2)).unwrap(), Some(COMMITTED + 1));
}

//! Case-by-case tests of compaction: removed batches, tombstone reports and rewritten bodies.

use busbar_machine::partition::{
    BatchSummary, EntryHead, TombstoneHorizon,
    compaction::{CompactionFilter, Findings, KeyedEntry, NewestKeys},
};
use busbar_proto::{Offset, Term, compaction::KeyDigestBuilder, limits};

use crate::support::Sent;

/// Builds an entry from batches like `"a b- c"`: one record per key, where a minus marks a tombstone. Each batch has
/// four bytes and a two-byte digest.
fn entry(base: &mut u64, batches: &[&str]) -> (EntryHead, Vec<u8>) {
    let mut summaries = Vec::new();
    let mut parts = [Vec::new(), Vec::new(), Vec::new()];
    for batch in batches {
        let mut keys = KeyDigestBuilder::new();
        batch.split(' ').for_each(|key| keys.push(key.trim_end_matches('-').as_bytes(), key.ends_with('-')));
        let summary = Sent::anonymous(keys.len() as u32).at(*base);
        let id = *base as u8;
        let keys = keys.build();
        summaries.push(BatchSummary { bytes: 4, digest_bytes: 2, key_bytes: keys.len() as u32, ..summary });
        parts[0].extend([id; 4]);
        parts[1].extend([id.wrapping_add(100); 2]);
        parts[2].extend_from_slice(&keys);
        *base += u64::from(summary.record_count);
    }
    (EntryHead::Batches { epoch: Term::new(1), stamped_ms: 0, batches: summaries }, parts.concat())
}

fn batches(head: &EntryHead) -> &[BatchSummary] {
    let EntryHead::Batches { batches, .. } = head else { panic!("a head of batches") };
    batches
}

fn log(entries: &[&[&str]]) -> Vec<(EntryHead, Vec<u8>)> {
    let mut base = 0;
    entries.iter().map(|batches| entry(&mut base, batches)).collect()
}

fn filter_for(log: &[(EntryHead, Vec<u8>)], horizon: TombstoneHorizon, retention_passed: bool) -> CompactionFilter {
    let mut keys = NewestKeys::default();
    log.iter().for_each(|(head, body)| keys.insert(&KeyedEntry::new(batches(head), body).unwrap()));
    CompactionFilter::new(keys, horizon, retention_passed, Findings::default()).thinning(false)
}

fn horizon(offset: u64, blocked: &[u64]) -> TombstoneHorizon {
    let blocked = blocked.iter().copied().map(Offset::new).collect();
    TombstoneHorizon { offset: Offset::new(offset), stamped_ms: 0, blocked }
}

/// The base offsets of the batches that are left.
fn left(log: &[(EntryHead, Vec<u8>)], filter: &mut CompactionFilter) -> Vec<u64> {
    let mut left = Vec::new();
    for (head, body) in log {
        let new = filter.compact(head, body);
        let head = new.as_ref().map_or(head, |(head, _)| head);
        left.extend(batches(head).iter().filter(|batch| !batch.is_compacted()).map(|batch| batch.base_offset.get()));
    }
    left
}

#[test]
fn removal_rules() {
    // (log, horizon, blocked, retention passed, batches left, reported as blocked, first uncovered, pending)
    type Case<'a> = (&'a [&'a [&'a str]], u64, &'a [u64], bool, &'a [u64], &'a [u64], Option<u64>, bool);
    let cases: &[Case<'_>] = &[
        (&[&["a"], &["b"], &["a"]], 0, &[], true, &[1, 2], &[], None, false),
        (&[&["a", "b", "a"]], 0, &[], true, &[1, 2], &[], None, false),
        // A batch is removed only as a whole.
        (&[&["a b"], &["a"], &["c"]], 0, &[], true, &[0, 2, 3], &[], None, false),
        (&[&["a b"], &["a"], &["b"]], 0, &[], true, &[2, 3], &[], None, false),
        (&[&["a a"]], 0, &[], true, &[0], &[], None, false),
        // A tombstone stays until the horizon covers it and the delete retention time has passed.
        (&[&["a"], &["a-"]], 0, &[], true, &[1], &[], Some(1), false),
        (&[&["a"], &["a-"]], 2, &[], false, &[1], &[], None, true),
        (&[&["a"], &["a-"]], 2, &[], true, &[], &[], None, false),
        (&[&["a"], &["a-"]], 1, &[], true, &[1], &[], Some(1), false),
        (&[&["a"], &["a-"]], 2, &[1], true, &[1], &[], Some(1), false),
        // A later value supersedes a tombstone like any other record.
        (&[&["a"], &["a-"], &["a"]], 0, &[], true, &[2], &[], None, false),
        // An old value in a surviving batch blocks a tombstone. An old value in its own batch is removed with it.
        (&[&["a b"], &["a-"]], 0, &[], true, &[0, 2], &[2], None, false),
        (&[&["a a-"]], 0, &[], true, &[0], &[], Some(1), false),
        (&[&["a a-"]], 2, &[], true, &[], &[], None, false),
        (&[&["a a- b"]], 2, &[], true, &[0], &[], None, false),
    ];
    for (nr, (entries, below, blocked, retention_passed, want, want_blocked, uncovered, pending)) in
        cases.iter().enumerate()
    {
        let log = log(entries);
        let mut filter = filter_for(&log, horizon(*below, blocked), *retention_passed);
        assert_eq!(left(&log, &mut filter), *want, "case {nr}");
        let findings = filter.into_findings();
        assert_eq!(findings.report(Offset::new(100)), Some(horizon(100, want_blocked)), "case {nr}");
        assert_eq!((findings.uncovered(), findings.is_pending()), (uncovered.map(Offset::new), *pending), "case {nr}");
    }
}

#[test]
fn only_the_bytes_of_removed_batches_leave_the_body() {
    let log = log(&[&["a", "b", "c"], &["b", "d"]]);
    let mut filter = filter_for(&log, TombstoneHorizon::default(), false);
    let (head, body) = filter.compact(&log[0].0, &log[0].1).unwrap();
    let compacted: Vec<bool> = batches(&head).iter().map(BatchSummary::is_compacted).collect();
    assert_eq!(compacted, [false, true, false]);
    let whole = &log[0].1;
    let keys = whole.len() - 3 * 20;
    let want = [&[0; 4][..], &[2; 4], &[100; 2], &[102; 2], &whole[keys..keys + 20], &whole[keys + 40..]].concat();
    assert_eq!((&body[..], head.body_bytes()), (&want[..], want.len() as u64));
    assert_eq!(EntryHead::decode(&head.encode()), Ok(head.clone()));
    // A second pass ignores compacted placeholders.
    assert_eq!(filter.compact(&head, &body), None);
    assert!(filter.compact(&log[1].0, &log[1].1).is_none());
}

#[test]
fn unknown_keys_keep_their_batch_and_every_tombstone() {
    let mut mismatched = log(&[&["a"], &["a-"], &["a"]]);
    let EntryHead::Batches { batches, .. } = &mut mismatched[0].0 else { panic!("a head of batches") };
    // A key digest with the wrong record count, as from an incompatible producer.
    batches[0].record_count = 2;
    let mut filter = filter_for(&mismatched, TombstoneHorizon::default(), true);
    assert_eq!(left(&mismatched, &mut filter), [0, 2]);
    assert_eq!(filter.into_findings().report(Offset::new(3)), None);
    let mut filter = filter_for(&[], TombstoneHorizon::default(), false);
    filter.mark_unknown();
    assert_eq!(filter.into_findings().report(Offset::new(3)), None);
    assert!(KeyedEntry::new(&[], b"more than there should be").is_none());
}

#[test]
fn too_many_blocked_tombstones_truncate_the_report() {
    let most = limits::BLOCKED_TOMBSTONES_MAX as u64;
    let mut base = 0;
    let names: Vec<String> = (0..most + 9).map(|key| key.to_string()).collect();
    let mut log = Vec::new();
    for name in &names {
        // The second key is never overwritten, so the first record stays too.
        log.push(entry(&mut base, &[&format!("{name} live-{name}")]));
    }
    for name in &names {
        log.push(entry(&mut base, &[&format!("{name}-")]));
    }
    let mut filter = filter_for(&log, TombstoneHorizon::default(), true);
    let _ = left(&log, &mut filter);
    let report = filter.into_findings().report(Offset::new(base)).unwrap();
    let first = 2 * names.len() as u64;
    assert_eq!((report.offset.get(), report.blocked.len() as u64), (first + most, most));
    assert_eq!(report.blocked.first(), Some(&Offset::new(first)));
    assert!(!report.covers(Offset::new(first)));
    assert!(!report.covers(report.offset));
    assert!(report.covers(Offset::new(1)));
}

#[test]
fn the_merged_horizon_holds_for_every_report() {
    assert_eq!(TombstoneHorizon::merge([], 5), None);
    let agreed = TombstoneHorizon::merge([&horizon(10, &[3, 7]), &horizon(8, &[2, 3]), &horizon(20, &[15])], 5);
    assert_eq!(agreed, Some(TombstoneHorizon { stamped_ms: 5, ..horizon(8, &[2, 3, 7]) }));
    let retention_passed = |now_ms, keep_ms| agreed.as_ref().unwrap().retention_passed(now_ms, keep_ms);
    assert!(retention_passed(15, 10));
    assert!(!retention_passed(14, 10));
    assert!(retention_passed(5, 0));
    assert!(!retention_passed(i64::MAX, u64::MAX));
}

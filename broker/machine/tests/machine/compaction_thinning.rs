//! Compaction of single records: what a thinned batch keeps, in every codec, and its dense form for old consumers.

use std::{fs, path::Path};

use busbar_machine::partition::{
    BatchSummary, EntryHead, TombstoneHorizon,
    compaction::{CompactionFilter, Findings, KeyedEntry, NewestKeys},
    records::{OpenBatch, OpenError, is_thinned},
};
use busbar_proto::{
    Offset, ProducerEpoch, ProducerId, Sequence, Term,
    batch::{self, BatchBuilder, BatchHeader, BatchOptions, HEADER_BYTES, NO_HEADERS, ProducerState, RecordView},
    compaction::KeyDigestBuilder,
};
use bytes::Bytes;
use proptest::{collection::vec, prelude::*};

const LIMIT: usize = 1 << 20;
/// Batches that kafka-python wrote.
const GOLDEN: [&str; 8] =
    ["plain", "idempotent", "gzip", "snappy-raw", "snappy-xerial", "lz4", "zstd", "zstd-level-22"];

fn golden(name: &str) -> Bytes {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/golden/batches").join(name);
    let digits: Vec<u32> =
        fs::read_to_string(path.with_extension("hex")).unwrap().chars().filter_map(|c| c.to_digit(16)).collect();
    stamped(digits.chunks(2).map(|pair| (pair[0] * 16 + pair[1]) as u8).collect(), 100)
}

fn stamped(mut batch: Vec<u8>, base: u64) -> Bytes {
    batch::stamp(&mut batch, Offset::new(base), 3);
    batch.into()
}

fn read(batch: &Bytes) -> Vec<RecordView> {
    batch::verify_stored(batch).unwrap();
    batch::records(batch.clone()).unwrap().map(Result::unwrap).collect()
}

/// A batch from a text like `"a b- ?"`: a record for each key. A minus marks a tombstone, and `?` is a null key.
fn batch_of(text: &str) -> Bytes {
    let mut builder = BatchBuilder::new(BatchOptions::default());
    for (time_ms, word) in (1_000..).zip(text.split(' ')) {
        let key = (word != "?").then(|| word.trim_end_matches('-').as_bytes());
        builder.push(time_ms, key, (!word.ends_with('-')).then_some(b"v"), NO_HEADERS).unwrap();
    }
    let producer = ProducerState { id: ProducerId::new(7), epoch: ProducerEpoch::new(1), sequence: Sequence::new(40) };
    stamped(builder.build(producer).to_vec(), 0)
}

/// An entry of one batch, with a header digest of two bytes and the key digest of `claimed`.
fn entry_of(batch: &Bytes, claimed: Option<&str>) -> (EntryHead, Vec<u8>) {
    let keys = claimed.map_or_else(Bytes::new, |text| {
        let mut keys = KeyDigestBuilder::new();
        text.split(' ').for_each(|key| keys.push(key.trim_end_matches('-').as_bytes(), key.ends_with('-')));
        keys.build()
    });
    let summary = BatchSummary::of(&BatchHeader::parse(batch).unwrap(), Offset::ZERO);
    let batches = vec![BatchSummary { digest_bytes: 2, key_bytes: keys.len() as u32, ..summary }];
    (EntryHead::Batches { epoch: Term::new(3), stamped_ms: 2_000, batches }, [&batch[..], b"hd", &keys].concat())
}

/// Compacts a log of one entry, with a horizon at `covered`.
fn compact(
    entry: &(EntryHead, Vec<u8>),
    covered: u64,
    retention_passed: bool,
) -> (Option<(EntryHead, Bytes)>, Findings) {
    let (head @ EntryHead::Batches { batches, .. }, body) = entry else { panic!("a head of batches") };
    let mut keys = NewestKeys::default();
    keys.insert(&KeyedEntry::new(batches, body).unwrap());
    let horizon = TombstoneHorizon { offset: Offset::new(covered), ..TombstoneHorizon::default() };
    let mut filter = CompactionFilter::new(keys, horizon, retention_passed, Findings::default());
    (filter.compact(head, body), filter.into_findings())
}

#[test]
fn single_records_are_removed() {
    // (batch, horizon, retention passed, offsets left if any was removed, first uncovered, pending)
    type Case<'a> = (&'a str, u64, bool, Option<&'a [u64]>, Option<u64>, bool);
    let cases: &[Case<'_>] = &[
        ("a b c", 0, true, None, None, false),
        ("a b a c b", 0, true, Some(&[2, 3, 4]), None, false),
        ("a b a-", 0, true, Some(&[1, 2]), Some(2), false),
        ("a b a-", 3, false, Some(&[1, 2]), None, true),
        ("a b a-", 3, true, Some(&[1]), None, false),
        ("a- b", 2, false, None, None, true),
        ("a a-", 2, true, Some(&[]), None, false),
        ("a a- a", 3, true, Some(&[2]), None, false),
        // Written before the topic was compacted.
        ("? a ? a-", 4, true, Some(&[0, 2]), None, false),
    ];
    for &(text, covered, retention_passed, want, uncovered, pending) in cases {
        for claimed in [None, Some(text).filter(|text| !text.contains('?'))] {
            let (new, findings) = compact(&entry_of(&batch_of(text), claimed), covered, retention_passed);
            let left = new.map(|(_, body)| {
                let batches = batch::split(body).map(|found| found.unwrap().1);
                batches.flat_map(|batch| read(&batch)).map(|record| record.offset.get()).collect::<Vec<_>>()
            });
            assert_eq!(left.as_deref(), want, "{text}");
            assert_eq!((findings.uncovered(), findings.is_pending()), (uncovered.map(Offset::new), pending), "{text}");
            assert_eq!(findings.report(Offset::new(9)).unwrap().blocked, [], "{text}");
        }
    }
}

/// The filter does not open a long batch in which the scan has found nothing to remove.
#[test]
fn a_long_batch_is_skipped_only_if_all_its_records_stay() {
    let entry = |text: &str, base| {
        let batch = stamped(batch_of(text).to_vec(), base);
        (vec![BatchSummary::of(&BatchHeader::parse(&batch).unwrap(), Offset::new(base))], batch)
    };
    let long = |last: &str| entry(&format!("a b c d e f g h i j k l m n o p {last}"), 0);
    // (its last record in the scan, that in the rewrite, the next batch, the removed offset)
    let cases = [
        ("q", "q", "z", None),
        ("q", "q", "a", Some(0)),
        ("q", "q", "q-", Some(16)),
        ("a", "a", "z", Some(0)),
        ("q-", "q-", "z", Some(16)),
        // A repair has replaced the batch.
        ("q", "z", "z-", Some(16)),
    ];
    for (scanned, rewritten, next, removed) in cases {
        let mut keys = NewestKeys::default();
        for (batches, body) in [long(scanned), entry(next, 17)] {
            keys.insert(&KeyedEntry::new(&batches, &body).unwrap());
        }
        let horizon = TombstoneHorizon { offset: Offset::new(18), ..TombstoneHorizon::default() };
        let mut filter = CompactionFilter::new(keys, horizon, true, Findings::default());
        let (batches, body) = long(rewritten);
        let new = filter.compact(&EntryHead::Batches { epoch: Term::new(3), stamped_ms: 2_000, batches }, &body);
        let left = new.map(|(_, body)| read(&body).iter().map(|record| record.offset.get()).collect::<Vec<u64>>());
        let want = removed.map(|removed: u64| (0..17).filter(|offset| *offset != removed).collect::<Vec<u64>>());
        assert_eq!(left, want, "{scanned} {rewritten} {next}");
    }
}

/// Another replica may have thinned its copy, and must not remove the tombstone while the value is still here.
#[test]
fn a_batch_that_contradicts_its_digest_stays_whole_and_blocks_its_tombstone() {
    let (new, findings) = compact(&entry_of(&batch_of("x b a-"), Some("a b a-")), 0, true);
    assert_eq!(new, None);
    assert_eq!(findings.report(Offset::new(9)).unwrap().blocked, [Offset::new(2)]);
}

/// These bytes are stored data. They have no digest, because a header digest has values of the removed records.
#[test]
fn a_thinned_entry_has_these_bytes() {
    let (head, body) = compact(&entry_of(&batch_of("a b a c-"), Some("a b a c-")), 4, true).0.unwrap();
    let hex = |bytes: &[u8]| bytes.iter().map(|byte| format!("{byte:02x}")).collect::<String>();
    assert_eq!(hex(&head.encode()), "010103a01f0100040e0250c90f4f");
    let header = concat!(
        "0000000000000000000000430000000302cfd8441c",
        "00000000000300000000000003e800000000000003eb000000000000000700010000002800000002"
    );
    assert_eq!(hex(&body), [header, "100002020262027600", "100004040261027600"].concat());
}

#[test]
fn a_thinned_batch_keeps_its_header_its_codec_and_the_other_records() {
    for name in GOLDEN {
        let whole = golden(name);
        let header = BatchHeader::parse(&whole).unwrap();
        let all = read(&whole);
        let open = OpenBatch::new(whole, LIMIT).unwrap();
        for (raw, view) in open.records().zip(&all) {
            let want = (view.offset, view.timestamp_ms, view.key.as_deref(), view.value.is_none());
            assert_eq!((raw.offset, raw.timestamp_ms, raw.key, raw.is_tombstone), want, "{name}");
        }
        // The first and the last record go too.
        let keep = |offset: Offset| matches!(offset.get() % 4, 1 | 2);
        let thinned = open.thinned(|record| keep(record.offset)).unwrap();
        let want: Vec<_> = all.into_iter().filter(|record| keep(record.offset)).collect();
        assert_eq!(read(&thinned), want, "{name}");
        let found = BatchHeader::parse(&thinned).unwrap();
        let BatchHeader { batch_length, crc, .. } = found;
        assert_eq!(found, BatchHeader { batch_length, crc, record_count: want.len() as u32, ..header }, "{name}");
        assert!(is_thinned(&found));
        assert!(!is_thinned(&header));
    }
}

#[test]
fn decompression_stops_at_the_limit() {
    for name in GOLDEN {
        assert!(OpenBatch::new(golden(name), 20).is_err_and(|error| error.is_too_large()), "{name}");
    }
}

/// `batch` with another records section, and a valid length and checksum.
fn with_section(batch: &Bytes, section: &[u8]) -> Bytes {
    let mut header = BatchHeader::parse(batch).unwrap();
    header.batch_length = (HEADER_BYTES - 12 + section.len()) as u32;
    header.crc = crc32c::crc32c(&[&header.encode()[21..], section].concat());
    [&header.encode()[..], section].concat().into()
}

#[test]
fn a_malformed_record_is_named() {
    let two = batch_of("a b");
    let first = [12, 0, 0, 0, 1, 1, 0];
    for (second, field) in [
        ([14, 0, 0, 2, 1, 1, 0], "length"),
        ([12, 0, 0, 0, 1, 1, 0], "offset delta"),
        ([12, 0, 0, 4, 1, 1, 0], "offset delta"),
        ([12, 0, 0, 2, 6, 1, 0], "key length"),
        ([12, 0, 0, 2, 1, 3, 0], "value length"),
    ] {
        let opened = OpenBatch::new(with_section(&two, &[first, second].concat()), LIMIT);
        assert_eq!(opened.unwrap_err(), OpenError::Record { index: 1, field });
    }
}

proptest! {
    #![proptest_config(crate::support::seeded(128))]

    /// Dense batches pass the check of release 0.1.0, which is the one for publishes.
    #[test]
    fn dense_batches_have_the_remaining_records(
        name in prop::sample::select(&GOLDEN[..]),
        kept in vec(prop::bool::weighted(0.8), 300),
        skipped in 0..4_u64,
        bytes_max in prop_oneof![Just(LIMIT), 1..5_000_usize],
    ) {
        let whole = OpenBatch::new(golden(name), LIMIT).unwrap();
        let original = *whole.header();
        let thinned = whole.thinned(|record| kept[record.offset.get() as usize - 100]).unwrap();
        let from = Offset::new(100 + skipped);
        let want: Vec<_> = read(&thinned).into_iter().filter(|record| record.offset >= from).collect();
        let open = OpenBatch::new(thinned, LIMIT).unwrap();
        let mut next = Some(from);
        let mut found = Vec::new();
        while let Some(from) = next {
            let dense = open.dense(from, bytes_max).unwrap();
            prop_assert!(dense.rest.is_none_or(|rest| rest > from));
            for piece in &dense.batches {
                let header = batch::verify(&piece.batch, LIMIT).unwrap();
                prop_assert_eq!(&piece.offsets, &(header.base_offset..header.next_offset()));
                if original.is_idempotent() {
                    let sequence = original.base_sequence.advance(header.base_offset.get() as u32 - 100);
                    prop_assert_eq!(header.base_sequence, sequence);
                }
                found.extend(read(&piece.batch));
            }
            next = dense.rest;
        }
        prop_assert_eq!(found, want);
    }

    #[test]
    fn any_section_is_opened_or_refused(section in vec(prop_oneof![0..20_u8, any::<u8>()], 0..40)) {
        if let Ok(open) = OpenBatch::new(with_section(&batch_of("a"), &section), LIMIT) {
            prop_assert_eq!(&open.thinned(|_| true).unwrap()[HEADER_BYTES..], &section[..]);
        }
    }
}

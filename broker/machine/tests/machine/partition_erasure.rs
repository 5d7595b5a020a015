//! What an erasure's rule matches, and what it leaves of a batch.

use std::{collections::BTreeSet, ops::Range, sync::Arc};

use busbar_machine::{
    partition::{
        BatchKind, BatchSummary, EntryHead,
        erasure::{ErasureError, KeyTag, PartitionRule, Rule, Salt, Unwanted, erase_in_batch, erase_in_entry},
    },
    transaction::{Outcome, TransactionRef, TransactionSerial},
};
use busbar_proto::{
    Offset, PartitionId, ProducerEpoch, ProducerId, Term,
    batch::{self, BatchBuilder, BatchOptions, Compression, NO_HEADERS, ProducerState},
    compaction::KeyHash,
};
use bytes::Bytes;
use proptest::{collection::vec, prelude::*};

use crate::support::seeded;

const KEYS: u8 = 4;
const END: u64 = 24;
const SPARE_BYTES: usize = 1 << 20;

/// A rule in plain numbers. A key is one byte.
#[derive(Clone, Debug, Default)]
struct Model {
    ranges: Vec<Range<u64>>,
    keys: Vec<u8>,
    keys_below: u64,
    superseded: Vec<(u8, u64)>,
}

impl Model {
    fn has(&self, offset: u64, key: Option<u8>) -> bool {
        let is_below = |key: u8| {
            let is_superseded = self.superseded.iter().any(|(other, below)| *other == key && offset < *below);
            is_superseded || (self.keys.contains(&key) && offset < self.keys_below)
        };
        self.ranges.iter().any(|range| range.contains(&offset)) || key.is_some_and(is_below)
    }

    fn rule(&self, salt: Salt) -> Rule {
        let tag = |key: u8| KeyTag::of(salt, hash(key));
        let offsets = self.ranges.iter().map(|range| (Offset::new(range.start), Offset::new(range.end))).collect();
        let mut partition = PartitionRule { keys_below: Offset::new(self.keys_below), ..PartitionRule::default() };
        partition.merge(PartitionRule { offsets, ..PartitionRule::default() });
        for &(key, below) in &self.superseded {
            partition
                .merge(PartitionRule { superseded: [(tag(key), Offset::new(below))].into(), ..Default::default() });
        }
        Rule { salt, keys: Arc::new(self.keys.iter().copied().map(tag).collect()), partition }
    }
}

fn hash(key: u8) -> KeyHash {
    KeyHash::of(&[key])
}

fn unwanted_of(log_start: u64, models: &[Model]) -> Unwanted {
    let rules = (1..).zip(models).map(|(number, model)| model.rule(Salt([number; 16]))).collect();
    Unwanted { log_start: Offset::new(log_start), rules }
}

fn range_of(start: u64, end: u64) -> Model {
    Model { ranges: Vec::from_iter(Some(start..end)), ..Model::default() }
}

fn models() -> impl Strategy<Value = Vec<Model>> {
    let ranges = vec((0..END, 0..6_u64).prop_map(|(start, length)| start..start + length), 0..4);
    let parts = (ranges, vec(0..KEYS, 0..3), 0..END, vec((0..KEYS, 0..END), 0..3));
    vec(parts.prop_map(|(ranges, keys, keys_below, superseded)| Model { ranges, keys, keys_below, superseded }), 0..3)
}

/// A stored batch with these keys. Each value repeats its offset.
fn stored(base_offset: u64, keys: &[Option<u8>], compression: Compression) -> (BatchSummary, Vec<u8>) {
    let mut builder = BatchBuilder::new(BatchOptions { compression, max_bytes: 1 << 20 });
    for (offset, key) in (base_offset..).zip(keys) {
        let key = key.as_ref().map(std::slice::from_ref);
        builder.push(1, key, Some(&[offset as u8; 300]), NO_HEADERS).unwrap();
    }
    let mut bytes = builder.build(ProducerState::NONE).to_vec();
    batch::stamp(&mut bytes, Offset::new(base_offset), 1);
    (BatchSummary::of(&batch::verify_stored(&bytes).unwrap(), Offset::new(base_offset)), bytes)
}

fn entry_of(batches: Vec<(BatchSummary, Vec<u8>)>) -> (EntryHead, Bytes) {
    let (batches, bodies): (Vec<BatchSummary>, Vec<Vec<u8>>) = batches.into_iter().unzip();
    (EntryHead::Batches { epoch: Term::new(1), stamped_ms: 0, batches }, bodies.concat().into())
}

fn offsets_in(body: Bytes) -> Vec<u64> {
    let mut offsets = Vec::new();
    for record in batch::split(body).flat_map(|found| batch::records(found.unwrap().1).unwrap()) {
        let record = record.unwrap();
        assert_eq!(record.value.as_deref(), Some(&[record.offset.get() as u8; 300][..]));
        offsets.push(record.offset.get());
    }
    offsets
}

proptest! {
    #![proptest_config(seeded(64))]

    #[test]
    fn every_question_about_the_rules_agrees_with_a_model(log_start in 0..6_u64, models in models()) {
        let unwanted = unwanted_of(log_start, &models);
        let has = |offset: u64, key: Option<u8>| offset < log_start || models.iter().any(|it| it.has(offset, key));
        let all_keys = || (0..KEYS).map(Some).chain([None]);

        for offset in 0..END + 8 {
            for key in all_keys() {
                prop_assert_eq!(unwanted.has(Offset::new(offset), key.map(hash)), has(offset, key));
                prop_assert!(offset < unwanted.end().get() || !has(offset, key));
            }
            for end in offset + 1..offset + 8 {
                let range = Offset::new(offset)..Offset::new(end);
                let is_touched = (offset..end).any(|at| all_keys().any(|key| has(at, key)));
                prop_assert!(unwanted.may_touch(range.clone()) || !is_touched);
                prop_assert!(offset < unwanted.end().get() || !unwanted.may_touch(range.clone()));
                prop_assert_eq!(unwanted.covers(range), (offset..end).all(|at| has(at, None)));
            }
        }
        for key in 0..KEYS {
            let start = unwanted.key_start(hash(key)).get();
            prop_assert!((0..start).all(|offset| has(offset, Some(key))));
            prop_assert!(has(start, None) || !has(start, Some(key)));
        }
    }

    #[test]
    fn exactly_the_matching_records_leave_an_entry_and_only_once(
        log_start in 0..6_u64,
        models in models(),
        keys in vec(proptest::option::of(0..KEYS), END as usize),
        batch_records in 1..9_usize,
    ) {
        let codecs = [Compression::None, Compression::Lz4, Compression::Zstd].into_iter().cycle();
        let chunks = (0..).step_by(batch_records).zip(keys.chunks(batch_records)).zip(codecs);
        let (head, body) = entry_of(chunks.map(|((base, keys), codec)| stored(base, keys, codec)).collect());
        let stays = |offset: &u64| !models.iter().any(|model| model.has(*offset, keys[*offset as usize]));
        let kept: Vec<u64> = (log_start..END).filter(stays).collect();

        let unwanted = unwanted_of(log_start, &models);
        let mut spare_bytes = SPARE_BYTES;
        let erased = erase_in_entry(&head, &body, &unwanted, &mut spare_bytes);
        prop_assert_eq!(erased.error, None);
        prop_assert_eq!(erased.removed, END - kept.len() as u64);

        let (new_head, new_body) = erased.replacement.unwrap_or_else(|| (head.clone(), body));
        prop_assert_eq!(new_head.end_offset(), head.end_offset());
        prop_assert_eq!(offsets_in(new_body.clone()), kept);
        prop_assert_eq!(erase_in_entry(&new_head, &new_body, &unwanted, &mut spare_bytes).replacement, None);
    }
}

#[test]
fn a_range_touches_no_batch_beside_it() {
    let unwanted = unwanted_of(0, &[range_of(4, 6), range_of(10, 11)]);
    let touched = |start: &u64| unwanted.may_touch(Offset::new(*start)..Offset::new(start + 2));
    assert_eq!((0..14).filter(touched).collect::<Vec<_>>(), [3, 4, 5, 9, 10]);
}

#[test]
fn only_the_log_start_removes_a_marker() {
    let mut marker = batch::marker(ProducerId::new(1), ProducerEpoch::new(0), true, 1).to_vec();
    batch::stamp(&mut marker, Offset::new(5), 1);
    let transaction = TransactionRef { shard: PartitionId::new(0), serial: TransactionSerial::new(1) };
    let plain = BatchSummary::of(&batch::verify_stored(&marker).unwrap(), Offset::new(5));
    let summary = BatchSummary { kind: BatchKind::Marker(transaction, Outcome::Commit), ..plain };

    assert_eq!(erase_in_batch(&summary, &marker, &unwanted_of(5, &[range_of(0, 9)]), 0), Ok(None));
    let trimmed = erase_in_batch(&summary, &marker, &unwanted_of(6, &[]), 0).unwrap().unwrap();
    assert!(trimmed.batch.is_empty());
}

#[test]
fn an_undecodable_batch_is_named_and_goes_with_its_whole_range() {
    let keys = [Some(1), Some(2), Some(1)];
    let mut batches = Vec::from([0, 3, 6].map(|base| stored(base, &keys, Compression::Zstd)));
    *batches[1].1.last_mut().unwrap() ^= 1;
    let (head, body) = entry_of(batches);
    let by_key = Model { keys: vec![1], keys_below: 9, ..Model::default() };
    let mut spare_bytes = SPARE_BYTES;

    let erased = erase_in_entry(&head, &body, &unwanted_of(0, std::slice::from_ref(&by_key)), &mut spare_bytes);
    assert!(matches!(erased.error, Some(ErasureError::Undecodable(_))), "{erased:?}");
    assert_eq!(erased.stuck, [(Offset::new(3), Offset::new(6))]);
    assert_eq!(erased.removed, 4);

    let (head, body) = erased.replacement.unwrap();
    let erased = erase_in_entry(&head, &body, &unwanted_of(0, &[by_key, range_of(3, 6)]), &mut spare_bytes);
    assert_eq!(erased.error, None);
    assert_eq!(erased.removed, 3);
    assert_eq!(offsets_in(erased.replacement.unwrap().1), [1, 7]);
}

#[test]
fn a_malformed_entry_names_the_batches_that_may_match() {
    let (head, body) = entry_of(Vec::from([0, 2].map(|base| stored(base, &[None, None], Compression::None))));
    let erased = erase_in_entry(&head, &body[1..], &unwanted_of(0, &[range_of(3, 4)]), &mut 0);
    assert_eq!(erased.error, Some(ErasureError::MalformedEntry));
    assert_eq!(erased.stuck, [(Offset::new(2), Offset::new(4))]);
}

#[test]
fn a_thinned_batch_counts_only_the_records_that_it_still_has() {
    let (summary, batch) = stored(0, &[None; 5], Compression::Lz4);
    let first = erase_in_batch(&summary, &batch, &unwanted_of(0, &[range_of(1, 3)]), SPARE_BYTES).unwrap().unwrap();
    let summary = summary.thinned(first.batch.len() as u32);
    let second = erase_in_batch(&summary, &first.batch, &unwanted_of(0, &[range_of(0, 5)]), 0).unwrap().unwrap();
    assert_eq!([first.removed, second.removed], [2, 3]);
}

#[test]
fn a_tag_is_another_in_each_erasure_and_is_never_printed() {
    let tags: BTreeSet<KeyTag> = (0..50).map(|salt| KeyTag::of(Salt([salt; 16]), hash(1))).collect();
    assert_eq!(tags.len(), 50);
    assert_eq!(format!("{:?} {:?}", tags.first().unwrap(), Salt([7; 16])), "KeyTag Salt");
}

/// The catalog stores tags, so another computation would let erased records stay.
#[test]
fn a_tag_keeps_its_stored_form() {
    let salt = Salt(std::array::from_fn(|index| index as u8));
    let stored = serde_json::to_string(&KeyTag::of(salt, KeyHash::of(b""))).unwrap();
    assert_eq!(stored, "\"cbfe567fc80beaf6362701c5e16732d9\"");
    assert!(serde_json::from_str::<KeyTag>("\"0f\"").is_err());
}

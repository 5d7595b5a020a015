//! Tests of how records become batches.

use proptest::prelude::*;

use super::*;

const LINGER: Duration = Duration::from_millis(5);

fn batcher(linger: Duration) -> Batcher {
    Batcher::new(BatcherOptions {
        batch_bytes: 1000,
        batch_bytes_max: 2000,
        compression: Compression::None,
        compresses_to_fit: false,
        linger,
        eager_batches: 1,
        delivery_timeout: Duration::from_secs(30),
        digest: DigestNames::default(),
        compacted: false,
    })
}

fn push(batcher: &mut Batcher, bytes: usize, now: Instant) -> Result<Appended, TooLarge> {
    push_before(batcher, bytes, now, None)
}

fn push_before(
    batcher: &mut Batcher,
    bytes: usize,
    now: Instant,
    send_before: Option<Instant>,
) -> Result<Appended, TooLarge> {
    batcher.push(&Record::new(vec![7; bytes]), Times { timestamp_ms: 0, send_before }, bytes, || now)
}

#[test]
fn records_with_similar_deadlines_share_a_batch_and_the_earliest_deadline() {
    let now = Instant::now();
    let at = |ms| Some(now + Duration::from_millis(ms));
    let mut batcher = batcher(LINGER);
    for (deadline, wake_at) in [(at(1000), at(5)), (at(995), at(5)), (None, at(5)), (at(3), at(3)), (at(50), at(3))] {
        push_before(&mut batcher, 10, now, deadline).expect("fits");
        assert_eq!(batcher.linger_end(0).min(batcher.first_deadline()), wake_at);
    }
    let counts =
        |batches: Vec<PendingBatch>| batches.iter().map(|batch| batch.builder.record_count()).collect::<Vec<_>>();
    assert_eq!(counts(batcher.expired(now + Duration::from_millis(3))), [1]);
    assert_eq!(counts(batcher.expired(now + Duration::from_millis(995))), [2, 1]);
    assert_eq!(batcher.take().map(|rest| rest.send_before), Some(None));
    assert!(batcher.is_empty());
}

#[test]
fn an_extended_linger_holds_for_one_batch() {
    let now = Instant::now();
    let mut eager = batcher(Duration::ZERO);
    push(&mut eager, 10, now).expect("fits");
    eager.extend_linger(Duration::from_millis(10));
    assert!(!eager.is_ready(0, || now));
    assert_eq!(eager.linger_end(0), Some(now + Duration::from_millis(10)));
    eager.take();
    push(&mut eager, 10, now).expect("fits");
    assert!(eager.is_ready(0, || now));
}

#[test]
fn the_open_batch_waits_for_an_idle_window_and_the_linger_time() {
    let now = Instant::now();
    let mut lingering = batcher(LINGER);
    push(&mut lingering, 10, now).expect("fits");
    assert!(!lingering.is_ready(0, || now));
    assert_eq!(lingering.linger_end(0), Some(now + LINGER));
    assert!(lingering.is_ready(0, || now + LINGER));
    assert!(!lingering.is_ready(1, || now + LINGER), "it keeps batching while one is in flight");
    lingering.expedite();
    assert!(lingering.is_ready(1, || now), "a flush does not wait");
    assert_eq!(lingering.take().map(|batch| batch.builder.record_count()), Some(1));
    assert!(lingering.is_empty());
    assert!(lingering.linger_end(0).or(lingering.first_deadline()).is_none());
}

#[test]
fn a_full_batch_is_ready_at_once() {
    let now = Instant::now();
    let mut batcher = batcher(LINGER);
    for _ in 0..4 {
        push(&mut batcher, 400, now).expect("fits");
    }
    assert!(batcher.is_ready(4, || now));
    assert_eq!(batcher.take().map(|batch| batch.builder.record_count()), Some(2));
    assert!(!batcher.is_ready(4, || now), "the other two are not full yet");
}

#[test]
fn batches_of_a_compacted_topic_have_a_record_limit_and_a_key_digest() {
    let now = Instant::now();
    let mut batcher = batcher(LINGER);
    batcher.options.compacted = true;
    let most = limits::COMPACTED_BATCH_RECORDS_MAX as usize;
    for nr in 0..most + 1 {
        let record = match nr {
            0 => Record::tombstone("gone"),
            _ => Record::new("v").key(nr.to_string()),
        };
        batcher.push(&record, Times { timestamp_ms: 0, send_before: None }, 1, || now).expect("fits");
        assert_eq!(batcher.is_ready(4, || now), nr >= most - 1, "the {nr}-th");
    }
    let sizes: Vec<_> = std::iter::from_fn(|| batcher.take()).collect();
    let counts: Vec<_> = sizes.iter().map(|batch| batch.builder.record_count() as usize).collect();
    assert_eq!(counts, [most, 1]);
    let encoded = sizes[0].keys.as_ref().map(KeyDigestBuilder::build).expect("keys");
    let digest = busbar_proto::compaction::KeyDigest::decode(&encoded).expect("valid");
    let tombstones: Vec<bool> = digest.iter().map(|record| record.tombstone).collect();
    assert_eq!((tombstones.len(), tombstones.iter().position(|is| *is)), (most, Some(0)));
}

#[test]
fn one_record_may_be_as_large_as_the_topic_allows() {
    let now = Instant::now();
    let mut batcher = batcher(Duration::ZERO);
    push(&mut batcher, 10, now).expect("fits");
    push(&mut batcher, 1800, now).expect("a batch of its own");
    let too_large = push(&mut batcher, 2000, now).map(|_| ()).expect_err("over the topic's limit");
    assert_eq!(too_large.limit, 2000);
    let counts: Vec<_> = std::iter::from_fn(|| batcher.take().map(|batch| batch.builder.record_count())).collect();
    assert_eq!(counts, [1, 1]);
}

proptest! {
    #![proptest_config(crate::test_support::cases(256))]

    #[test]
    fn order_is_kept_and_batches_fit(sizes in prop::collection::vec(0_usize..1500, 1..100)) {
        let start = Instant::now();
        let mut batcher = batcher(Duration::ZERO);
        let mut appended = Vec::new();
        for (&size, step) in sizes.iter().zip(0..) {
            appended.push(push(&mut batcher, size, start + Duration::from_millis(step)).expect("fits"));
        }
        let mut appended = appended.into_iter();
        prop_assert_eq!(batcher.held_bytes(), sizes.iter().sum::<usize>());
        let mut held = 0;
        let mut deadline = start;
        while let Some(batch) = batcher.take() {
            let count = batch.builder.record_count();
            let limit = if count > 1 { 1000 } else { 2000 };
            prop_assert!(batch.builder.estimated_bytes() <= limit);
            prop_assert!(batch.deadline >= deadline);
            deadline = batch.deadline;
            held += batch.held_bytes;
            for (index, record) in (0..count).zip(appended.by_ref()) {
                prop_assert_eq!(record.index, index);
                prop_assert!(Arc::ptr_eq(&record.completion, &batch.completion));
            }
        }
        prop_assert!(appended.next().is_none());
        prop_assert_eq!(batcher.held_bytes(), 0);
        prop_assert_eq!(held, sizes.iter().sum::<usize>());
    }
}

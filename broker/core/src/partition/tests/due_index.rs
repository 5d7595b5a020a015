//! Tests the due index in both layouts: what it finds and counts, which offsets it covers, and what it deletes.

use std::ops::Range;

use busbar_delivery::{
    ranges::Ranges,
    times::{DELIVER_AT, EXPIRES_AT, KEY_EXPIRES_AT},
};
use busbar_machine::{
    catalog::{Cleanup, TopicConfig},
    partition::Verified,
    transaction::Outcome,
};
use busbar_proto::{
    Offset, ProducerEpoch, ProducerId, Sequence,
    batch::{self, BatchBuilder, BatchHeader, BatchOptions, Compression, ProducerState},
    compaction::KeyHash,
};
use bytes::Bytes;
use futures::FutureExt as _;
use tokio::sync::oneshot;

use super::{
    World, compaction, erasure, isolation,
    key_index::{key, put_to, restart_with, start, when_available},
};
use crate::partition::{
    PublishBatch,
    due_index::{DuePage, DuePosition, DueQuery, DueRange},
};

test_both_layouts!(
    pages_follow_the_due_times_and_say_what_remains,
    a_record_is_read_alone_with_its_producer,
    the_records_before_a_malformed_one_are_found,
    an_index_begins_where_it_is_needed_and_grows_backwards,
    counts_are_exact_on_both_sides_of_the_clock,
    only_committed_records_are_covered_and_found,
    a_later_record_replaces_a_timer_and_an_expiry,
    a_lost_index_or_one_of_another_log_is_built_again,
    a_trim_deletes_all_rows_of_its_records,
    compaction_deletes_rows_and_moves_places,
    an_erased_record_is_hidden_at_its_place_and_loses_its_rows,
    a_topic_without_scheduled_records_gets_no_index,
);

/// Far in the future, so that the node's clock is before it.
const LATER_MS: i64 = 4_000_000_000_000;

fn at(offset: u64) -> Offset {
    Offset::new(offset)
}

/// A record for each time. One with a negative time is not scheduled.
fn builder_of(times: &[i64], compression: Compression) -> BatchBuilder {
    let mut builder = BatchBuilder::new(BatchOptions { compression, max_bytes: 1 << 20 });
    for due_ms in times {
        let headers = Vec::from_iter((*due_ms >= 0).then(|| (DELIVER_AT, due_ms.to_string())));
        builder.push(1, None, Some(due_ms.to_string().as_bytes()), &headers).unwrap();
    }
    builder
}

async fn schedule(world: &World, times: &[i64]) {
    put_to(world, &world.replica, builder_of(times, Compression::None).build(ProducerState::NONE)).await;
}

/// Stores a record of the letter's key, or a tombstone for a capital.
async fn put(world: &World, letter: u8, headers: &[(&str, i64)]) {
    let headers: Vec<(&str, String)> = headers.iter().map(|(name, time_ms)| (*name, time_ms.to_string())).collect();
    let value = letter.is_ascii_lowercase().then_some(&b"value"[..]);
    let mut builder = BatchBuilder::new(BatchOptions::default());
    builder.push(1, Some(&key(&world.replica, letter)), value, &headers).unwrap();
    put_to(world, &world.replica, builder.build(ProducerState::NONE)).await;
}

fn range(offsets: Range<u64>, due_ms: i64) -> DueRange {
    DueRange { start: at(offsets.start), end: at(offsets.end), due_ms }
}

/// A page of an index that covers all stable records.
async fn page(world: &World, ranges: &[DueRange], until_ms: i64, limit: usize) -> DuePage {
    let index = world.replica.due_index();
    when_available(world, async || index.sweep().await).await;
    let query = DueQuery { ranges: ranges.to_vec(), until_ms, limit, wants_counts: true };
    when_available(world, async || index.due(query.clone()).await).await
}

fn offsets(page: &DuePage) -> Vec<u64> {
    page.rows.iter().map(|row| row.record.offset.get()).collect()
}

fn remaining(page: &DuePage) -> Vec<(u64, Option<u64>)> {
    page.remaining.iter().map(|it| (it.start.get(), it.count)).collect()
}

async fn all_waiting(world: &World) -> Vec<u64> {
    offsets(&page(world, &[range(0..1 << 40, 0)], i64::MAX, 1000).await)
}

async fn pages_follow_the_due_times_and_say_what_remains(partitions: u32) {
    let world = World::among(partitions).await;
    schedule(&world, &[30, -1, 20, 20, 10]).await;
    schedule(&world, &[20, 50]).await;
    // No consumer waits for a record that expires before it is due.
    put(&world, b'a', &[(DELIVER_AT, 20), (EXPIRES_AT, 15)]).await;
    for other in &world.replica.set().replicas()[1..] {
        put_to(&world, other, builder_of(&[5], Compression::None).build(ProducerState::NONE)).await;
    }

    let first = page(&world, &[range(0..8, 0)], 30, 2).await;
    assert_eq!(offsets(&first), [4, 2]);
    assert_eq!(first.next, Some(DuePosition { due_ms: 20, offset: at(3) }));
    assert_eq!(remaining(&first), [(0, Some(4))]);

    // The cursor is within one due time, so the range is split.
    let second = page(&world, &[range(0..3, 21), range(3..8, 20)], 30, 10).await;
    assert_eq!(offsets(&second), [3, 5, 0]);
    assert_eq!(second.next, Some(DuePosition { due_ms: 50, offset: at(6) }));
    assert_eq!(remaining(&second), [(3, Some(0)), (6, Some(1))]);

    let last = page(&world, &[range(6..8, 50)], 50, 10).await;
    assert_eq!((offsets(&last), last.next, last.covered_end), (vec![6], None, at(8)));
    assert_eq!(remaining(&last), [(8, Some(0))]);
    world.stop().await;
}

async fn a_record_is_read_alone_with_its_producer(partitions: u32) {
    let world = World::with_small_cache(partitions).await;
    let producer = |sequence| ProducerState {
        id: ProducerId::new(7),
        epoch: ProducerEpoch::new(0),
        sequence: Sequence::new(sequence),
    };
    put_to(&world, &world.replica, builder_of(&[-1, 40, 10], Compression::None).build(producer(0))).await;
    put_to(&world, &world.replica, builder_of(&[30, -1, 20], Compression::Zstd).build(producer(3))).await;
    let rows = page(&world, &[range(0..6, 0)], 99, 10).await.rows;
    compaction::seal(&world).await;

    let places = rows.iter().filter_map(|row| Some((row.record.offset, row.record.place?))).collect();
    let at_places = world.driven(crate::partition::key_index::read_places(world.replica.group().log(), places)).await;
    assert_eq!(Vec::from_iter(at_places.iter().map(|(offset, _)| offset.get())), [1, 2]);

    let index = world.replica.due_index();
    let mut read = Vec::new();
    for record in world.driven(index.read(&rows, usize::MAX)).await.unwrap() {
        let batch = record.unwrap().batch;
        let header = batch::verify_stored(&batch).unwrap();
        assert_eq!((header.record_count, header.producer_id), (1, ProducerId::new(7)));
        assert_eq!(u64::try_from(header.base_sequence.get()), Ok(header.base_offset.get()));
        read.extend(batch::records(batch).unwrap().map(|record| record.unwrap().value.unwrap()));
    }
    assert_eq!(read, ["10", "20", "30", "40"]);
    assert_eq!(world.driven(index.read(&rows, 1)).await.unwrap().len(), 1);

    world.driven(world.replica.trim(at(3))).await.unwrap();
    let after_trim = world.driven(index.read(&rows, usize::MAX)).await.unwrap();
    assert_eq!(Vec::from_iter(after_trim.iter().map(Option::is_some)), [false, true, true, false]);
    world.stop().await;
}

async fn the_records_before_a_malformed_one_are_found(partitions: u32) {
    let world = World::among(partitions).await;
    // The header declares a third record, which the batch lacks.
    let mut stored = builder_of(&[20, 10], Compression::Zstd).build(ProducerState::NONE).to_vec();
    let header = BatchHeader { record_count: 3, last_offset_delta: 2, ..BatchHeader::parse(&stored).unwrap() };
    stored[..batch::HEADER_BYTES].copy_from_slice(&header.encode());
    // A change of the attributes computes the checksum again.
    batch::set_transactional(&mut stored, true);
    batch::set_transactional(&mut stored, false);
    put_to(&world, &world.replica, stored.into()).await;

    let found = page(&world, &[range(0..3, 0)], 99, 10).await;
    assert_eq!(offsets(&found), [1, 0]);
    let records = world.driven(world.replica.due_index().read(&found.rows, usize::MAX)).await.unwrap();
    assert!(records.iter().all(Option::is_some));
    world.stop().await;
}

async fn an_index_begins_where_it_is_needed_and_grows_backwards(partitions: u32) {
    let world = World::among(partitions).await;
    let times: Vec<i64> = (0..30).collect();
    for chunk in times.chunks(7) {
        schedule(&world, chunk).await;
    }

    let rows_by_offset =
        || world.keys.pairs().iter().filter(|(key, _)| key[0] == b't' && key.get(13) == Some(&b'o')).count();
    for start in [25, 9, 0] {
        let found = page(&world, &[range(start..30, 0)], 99, 100).await;
        assert_eq!(offsets(&found), Vec::from_iter(start..30));
        assert_eq!(remaining(&page(&world, &[range(start..30, 0)], 0, 0).await), [(start, Some(30 - start))]);
        assert_eq!(rows_by_offset() as u64, 30 - start);
    }
    world.stop().await;
}

async fn counts_are_exact_on_both_sides_of_the_clock(partitions: u32) {
    let mut world = World::among(partitions).await;
    // Every seventh record is scheduled, and half of those are due.
    let time_of = |offset: i64| if offset % 7 == 0 { offset * 31 % 1000 + offset % 2 * LATER_MS } else { -1 };
    let times: Vec<i64> = (0..13_000).map(time_of).collect();
    for chunk in times.chunks(1000) {
        schedule(&world, chunk).await;
    }

    for _ in 0..2 {
        for (offsets, due_ms) in
            [(0..13_000, 0), (100..12_500, 500), (4096..8192, LATER_MS), (5..9000, LATER_MS + 500), (10..99, 300)]
        {
            let want = times[offsets.start as usize..offsets.end as usize].iter().filter(|it| **it >= due_ms).count();
            let found = page(&world, &[range(offsets.clone(), due_ms)], 0, 0).await;
            assert_eq!(found.remaining[0].count, Some(want as u64), "{offsets:?} from {due_ms}");
        }
        // The second round counts an index that was built before the restart.
        world.restart().await;
    }

    let parts: Ranges = [(at(7), at(13_000))].into_iter().collect();
    let index = world.replica.due_index();
    when_available(&world, async || index.sweep().await).await;
    let survey = when_available(&world, async || index.survey(&[range(0..7, 0)], &parts, LATER_MS - 1).await).await;
    assert_eq!((survey.waiting, survey.delayed, survey.due_since_ms), (vec![Some(1)], vec![Some(0)], Some(0)));
    assert_eq!(survey.delayed_in_parts, times.iter().filter(|it| **it >= LATER_MS).count() as u64);
    assert_eq!(survey.oldest, Some(at(8)));
    world.stop().await;
}

async fn schedule_in(world: &World, number: u64, due_ms: i64) {
    let request = PublishBatch {
        scan: None,
        batch: builder_of(&[due_ms], Compression::None).build_transactional(isolation::producer(number)).into(),
        digest: Bytes::new(),
        keys: Bytes::new(),
        deadline_unix_ms: None,
        blocks_other_partitions: false,
        precondition: None,
        transaction: None,
    };
    let verified = Verified { transaction: isolation::transaction(number), asked_at: world.replica.bounds().1 };
    let (respond, response) = oneshot::channel();
    world.replica.publish_in(verified, request, Box::new(move |result| drop(respond.send(result)))).await;
    world.driven(response).await.unwrap().unwrap();
}

async fn only_committed_records_are_covered_and_found(partitions: u32) {
    let world = World::among(partitions).await;
    schedule(&world, &[40]).await;
    schedule_in(&world, 1, 30).await;
    schedule_in(&world, 2, 20).await;
    schedule(&world, &[10]).await;

    // Without `covered_end`, this page would say that nothing else waits.
    let open = page(&world, &[range(0..4, 0)], 99, 10).await;
    assert_eq!((offsets(&open), open.next, open.covered_end), (vec![0], None, at(1)));
    assert_eq!(remaining(&open), [(1, None)]);

    isolation::end(&world, 1..2, Outcome::Abort).await;
    isolation::end(&world, 2..3, Outcome::Commit).await;
    assert_eq!(all_waiting(&world).await, [3, 2, 0]);
    assert_eq!(remaining(&page(&world, &[range(1..4, 0)], 0, 0).await), [(2, Some(2))]);
    world.stop().await;
}

async fn expired(world: &World, until_ms: i64) -> Vec<u64> {
    let index = world.replica.due_index();
    when_available(world, async || index.sweep().await).await;
    let found = when_available(world, async || index.expired_keys(DuePosition::FIRST, until_ms, 10).await).await;
    found.rows.iter().map(|row| row.record.offset.get()).collect()
}

async fn a_later_record_replaces_a_timer_and_an_expiry(partitions: u32) {
    let world = start(Cleanup::Compact, partitions).await;
    for letter in *b"abc" {
        put(&world, letter, &[(DELIVER_AT, LATER_MS)]).await;
    }
    put(&world, b'd', &[(KEY_EXPIRES_AT, LATER_MS + 2)]).await;
    put(&world, b'e', &[(KEY_EXPIRES_AT, LATER_MS + 1)]).await;
    world.driven(world.replica.due_index().wait_until_needed()).await;
    assert_eq!(all_waiting(&world).await, [0, 1, 2]);
    assert_eq!(expired(&world, LATER_MS + 1).await, [4]);
    assert_eq!(expired(&world, LATER_MS + 2).await, [4, 3]);

    put(&world, b'A', &[]).await;
    put(&world, b'b', &[(DELIVER_AT, LATER_MS - 1)]).await;
    put(&world, b'e', &[]).await;
    assert_eq!(all_waiting(&world).await, [6, 2]);
    assert_eq!(remaining(&page(&world, &[range(0..3, 0)], 0, 0).await), [(2, Some(1))]);
    assert_eq!(expired(&world, i64::MAX).await, [3]);

    // Without compaction there are no timers, and no record is ever skipped.
    world.replica.set().reconfigure(TopicConfig { cleanup: Cleanup::Delete, ..world.replica.config() });
    assert_eq!(all_waiting(&world).await, [6, 0, 1, 2]);
    world.stop().await;
}

async fn a_lost_index_or_one_of_another_log_is_built_again(partitions: u32) {
    let mut world = World::among(partitions).await;
    schedule(&world, &[20, 10]).await;
    assert_eq!(all_waiting(&world).await, [1, 0]);
    let stored = world.keys.pairs();
    schedule(&world, &[15]).await;

    for pairs in [&stored[..], &[]] {
        restart_with(&mut world, pairs).await;
        assert_eq!(all_waiting(&world).await, [1, 2, 0]);
    }
    let of_later_term = world.keys.pairs();
    world.stop().await;

    // This log has other records at the same offsets, as after a loss of records that were not synced.
    let mut world = World::among(partitions).await;
    for due_ms in [1, 2, 3, 4, 5, 6, 7, 8] {
        schedule(&world, &[due_ms]).await;
    }
    restart_with(&mut world, &of_later_term).await;
    assert_eq!(all_waiting(&world).await, [0, 1, 2, 3, 4, 5, 6, 7]);
    world.stop().await;
}

async fn a_trim_deletes_all_rows_of_its_records(partitions: u32) {
    let world = start(Cleanup::Both, partitions).await;
    put(&world, b'a', &[(DELIVER_AT, LATER_MS), (KEY_EXPIRES_AT, LATER_MS + 1)]).await;
    put(&world, b'b', &[(DELIVER_AT, LATER_MS)]).await;
    assert_eq!(all_waiting(&world).await, [0, 1]);

    let due_rows = || Vec::from_iter(world.keys.pairs().into_iter().filter(|(key, _)| key[0] == b't'));
    let hash = KeyHash::of(&key(&world.replica, b'a')).get().to_be_bytes();
    let has_hash = || due_rows().iter().any(|(_, value)| value.ends_with(&hash));
    assert!(has_hash());

    world.driven(world.replica.trim(at(1))).await.unwrap();
    let trimmed = page(&world, &[range(0..2, 0)], i64::MAX, 10).await;
    assert_eq!((offsets(&trimmed), trimmed.log_start), (vec![1], at(1)));
    assert!(!has_hash());
    assert_eq!(due_rows().len(), 4, "the manifest, and three rows of the other timer");

    let set = world.replica.set();
    world.driven(set.stop(false)).await;
    world.keys.store.delete(set.group_id()).await.unwrap();
    assert!(due_rows().is_empty());
    world.stop().await;
}

async fn an_erased_record_is_hidden_at_its_place_and_loses_its_rows(partitions: u32) {
    let world = World::among(partitions).await;
    for letter in *b"aba" {
        put(&world, letter, &[(DELIVER_AT, 10)]).await;
    }
    let found = page(&world, &[range(0..3, 0)], 99, 10).await;
    assert_eq!(offsets(&found), [0, 1, 2]);

    let of_key = erasure::by_keys(&world, &[&key(&world.replica, b'a')]);
    erasure::hide(&world, &[&of_key]);
    let records = world.driven(world.replica.due_index().read(&found.rows, usize::MAX)).await.unwrap();
    assert_eq!(Vec::from_iter(records.iter().map(Option::is_some)), [false, true, false]);

    erasure::remove(&world, &[&of_key]).await;
    erasure::hide(&world, &[]);
    assert_eq!(all_waiting(&world).await, [1]);
    world.stop().await;
}

async fn compaction_deletes_rows_and_moves_places(partitions: u32) {
    let world = compaction::start(partitions).await;
    let mut builder = BatchBuilder::new(BatchOptions::default());
    for name in [b"a", b"b"] {
        builder.push(1, Some(name), Some(&[7; 1 << 10]), &[(DELIVER_AT, "10")]).unwrap();
    }
    put_to(&world, &world.replica, builder.build(ProducerState::NONE)).await;
    compaction::store(&world, &["a"]).await;
    // Without a key index, a later record replaces nothing until compaction.
    assert_eq!(all_waiting(&world).await, [0, 1]);

    compaction::settle(&world, &compaction::OPTIONS).await;
    let index = world.replica.due_index();
    let mut changes = index.changes();
    index.note_compaction();
    world.driven(changes.changed()).await.unwrap();

    let found = page(&world, &[range(0..3, 0)], 99, 10).await;
    assert_eq!(offsets(&found), [1]);
    let places = [(at(1), found.rows[0].record.place.unwrap())].into();
    let at_places = world.driven(crate::partition::key_index::read_places(world.replica.group().log(), places)).await;
    assert_eq!(at_places.len(), 1);
    world.stop().await;
}

async fn a_topic_without_scheduled_records_gets_no_index(partitions: u32) {
    let world = start(Cleanup::Compact, partitions).await;
    put(&world, b'a', &[]).await;
    let keys = world.replica.key_index().unwrap();
    when_available(&world, async || keys.lookup(&[]).await).await;

    let index = world.replica.due_index();
    let all: Ranges = [(at(0), at(100))].into_iter().collect();
    let finds_record = async || {
        let mut bytes_left = usize::MAX;
        let probe = async {
            world.replica.reader(at(world.replica.bounds().1.get() - 1)).unwrap().readable().await.unwrap();
            index.probe(&all, 0, &mut bytes_left).await.unwrap()
        };
        world.driven(probe).await
    };
    assert!(!finds_record().await);
    assert!(index.wait_until_needed().now_or_never().is_none());
    assert!(!index.is_started());
    assert!(world.keys.store.groups_with_due_index().await.unwrap().is_empty());

    put(&world, b'b', &[(DELIVER_AT, LATER_MS)]).await;
    assert!(finds_record().await);
    world.stop().await;
}

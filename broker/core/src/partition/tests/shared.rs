//! Tests the partitions of a shared group, and its section index.

use std::path::PathBuf;

use busbar_machine::partition::{self, BatchSummary, EntryHead, SetHead};
use busbar_proto::{Offset, PartitionId, Reason, Refusal, batch};
use busbar_storage::sim::entries::entries;
use bytes::{BufMut as _, Bytes};

use super::{World, batch_of, compaction::OPTIONS};
use crate::{
    env::StateStore as _,
    partition::log::OnMissing,
    raft::{Applied, Proposal},
};

/// The value of the record at `offset`. Retries while the index is being built.
async fn value_at(world: &World, partition: u32, offset: u64) -> Result<Bytes, Refusal> {
    let replica = world.replica.set().replica(PartitionId::new(partition)).unwrap();
    let read = async {
        loop {
            match replica.reader(Offset::new(offset))?.next(1).await {
                Err(refusal) if refusal.reason == Reason::Internal => tokio::task::yield_now().await,
                read => return read,
            }
        }
    };
    let read = tokio::time::timeout(std::time::Duration::from_secs(60), world.driven(read)).await;
    let run = read.expect("the index is built")?.remove(0);
    assert_eq!((run.first_offset, run.next_offset), (Offset::new(offset), Offset::new(offset + 1)));
    Ok(batch::records(run.batches).unwrap().next().unwrap().unwrap().value.unwrap())
}

fn delete_index(world: &World) {
    world.state.delete_range(b"ix".to_vec()..=b"iy".to_vec()).unwrap();
}

fn first_segment(world: &World) -> PathBuf {
    let is_segment = |path: &PathBuf| path.extension().is_some_and(|it| it == "log") && path.starts_with("/log/groups");
    world.files.paths().into_iter().find(is_segment).expect("segments are sealed")
}

/// The rejected section has the offset that its partition gives out next but one.
#[tokio::test]
async fn a_rejected_section_is_never_read_and_its_neighbour_is_stored() {
    let world = World::among(2).await;
    let group = world.replica.group();
    let batches = [(1, batch_of(b"rejected")), (0, batch_of(b"neighbour"))];
    let heads = (0..).map(PartitionId::new).zip(batches.iter().map(|(offset, bytes)| {
        let batches = vec![BatchSummary::of(&batch::verify(bytes, bytes.len()).unwrap(), Offset::new(*offset))];
        EntryHead::Batches { epoch: group.leadership().term, stamped_ms: 0, batches }
    }));
    let entry = SetHead::new(2, heads).assemble(|at, out| out.put_slice(&batches[at].1));
    let proposal = Proposal { mark: 2, time_ms: 1_000, head_len: entry.head_len, payload: entry.bytes };
    let Applied::Partition(applied) = world.driven(group.propose(proposal)).await.unwrap() else { panic!() };
    assert!(matches!(applied.sections[..], [partition::Applied::Rejected(_), partition::Applied::Stored { .. }]));

    for value in ["first", "second"] {
        world.store(1_000, value.as_bytes()).await;
    }
    for index in ["in memory", "stored", "built again"] {
        for (partition, offset, want) in [(0, 0, "first"), (0, 1, "second"), (1, 0, "neighbour")] {
            assert_eq!(value_at(&world, partition, offset).await.unwrap(), want, "the index is {index}");
        }
        match index {
            "in memory" => world.fill_segments(1_000, 2).await,
            _ => delete_index(&world),
        }
    }
    world.stop().await;
}

#[tokio::test]
async fn an_entry_without_an_intact_copy_costs_only_its_own_records_when_the_index_is_built_again() {
    const LOST: u64 = 2;
    let world = World::among(2).await;
    let mut indexes = Vec::new();
    for number in 0..5_u8 {
        world.store(1_000, &[number; 100]).await;
        indexes.push(world.replica.group().machine().applied().at.index.get());
    }
    world.fill_segments(1_000, 2).await;
    let segment = first_segment(&world);
    let stored = entries(&segment, &world.files.content(&segment).unwrap());
    let lost = stored.iter().find(|entry| entry.index == indexes[LOST as usize]).unwrap();
    world.files.damage(&segment, lost.payload.start, vec![0xFF; (lost.payload.end - lost.payload.start) as usize]);
    delete_index(&world);

    for offset in 0..5 {
        let want = if offset == LOST { Err(Reason::StorageCorrupt) } else { Ok(vec![offset as u8; 100].into()) };
        assert_eq!(value_at(&world, 0, offset).await.map_err(|refusal| refusal.reason), want, "offset {offset}");
    }
    let newest = world.store(1_000, b"new").await.base_offset;
    assert_eq!(value_at(&world, 0, newest.get()).await.unwrap(), "new");
    world.stop().await;
}

#[tokio::test]
async fn a_segment_with_lasting_read_errors_does_not_hold_up_the_index() {
    let world = World::among(2).await;
    world.store(1_000, b"old").await;
    world.fill_segments(1_000, 2).await;
    world.files.fail_reads(first_segment(&world).to_str());
    delete_index(&world);
    let starts_rebuild = world.driven(world.replica.reader(Offset::ZERO).unwrap().next(1)).await;
    assert!(starts_rebuild.is_err());

    let newest = world.store(1_000, b"new").await.base_offset;
    assert_eq!(value_at(&world, 0, newest.get()).await.unwrap(), "new");
    world.files.fail_reads(None);
    assert_eq!(value_at(&world, 0, 0).await.unwrap(), "old");
    world.stop().await;
}

#[tokio::test]
async fn a_leader_reads_past_placeholders_whose_trim_it_never_got() {
    let world = World::among(2).await;
    let group = world.replica.group();
    let bytes = batch_of(b"deleted");
    let batches = vec![BatchSummary::of(&batch::verify(&bytes, bytes.len()).unwrap(), Offset::ZERO)];
    let head = EntryHead::Batches { epoch: group.leadership().term, stamped_ms: 0, batches };
    let whole = SetHead::new(2, [(PartitionId::new(0), head)]).assemble(|_, out| out.put_slice(&bytes));
    let (head, body) = whole.bytes.split_at(whole.head_len as usize);
    let entry = SetHead::decode(head).unwrap().without(body, |_| true).unwrap();
    let proposal = Proposal { mark: 1, time_ms: 1_000, head_len: entry.head_len, payload: entry.bytes };
    world.driven(group.propose(proposal)).await.unwrap();

    let mut reader = world.replica.reader(Offset::ZERO).unwrap();
    assert!(world.driven(reader.next(1)).await.unwrap().is_empty());
    assert_eq!(reader.next_offset(), Offset::new(1));
    world.stop().await;
}

/// One lookup in the section index returns at most 1,024 locations.
#[tokio::test]
async fn a_search_by_time_skips_the_locations_before_its_time() {
    let world = World::among(2).await;
    for _ in 0..2_200 {
        world.store(1_000, b"early").await;
    }
    let late = world.store(5_000, b"late").await.base_offset;
    world.store(1_000, b"out of order").await;

    let mut span = world.replica.log().committed();
    assert!(world.driven(span.read_by_time(5_000, OnMissing::Fail, 1)).await.unwrap().is_empty());
    assert_eq!(world.driven(span.read_by_time(5_000, OnMissing::Fail, 1)).await.unwrap().len(), 1);
    let found = world.driven(world.replica.first_record_at(1_001)).await.unwrap();
    assert_eq!(found.unwrap().offset, late);

    let mut span = world.replica.log().committed();
    assert!(world.driven(span.read_by_time(5_001, OnMissing::Fail, 1)).await.unwrap().is_empty());
    assert!(span.is_empty());
    world.stop().await;
}

#[tokio::test]
async fn idle_checks_do_not_list_the_segments() {
    let world = World::among(2).await;
    let set = world.replica.set();
    let log = world.replica.group().log();
    assert!(!set.compactor().needs_compaction(&OPTIONS, 0).await);
    world.fill_segments(1_000, 4).await;
    world.driven(world.replica.trim(Offset::new(2))).await.unwrap();

    let check = async || {
        assert!(set.reclaimer().observe().await);
        assert!(set.compactor().needs_compaction(&OPTIONS, 0).await);
    };
    check().await;
    let listings = log.segment_listings();
    check().await;
    assert_eq!(log.segment_listings(), listings);
    world.stop().await;
}

//! Tests of the way that markers take through a replica.

use busbar_machine::transaction::{Marker, Outcome, TransactionRef, TransactionSerial};
use busbar_proto::{Offset, PartitionId, ProducerEpoch, ProducerId, Reason, batch};

use super::World;

test_both_layouts!(markers_share_an_entry_and_pass_a_full_disk);

async fn markers_share_an_entry_and_pass_a_full_disk(partitions: u32) {
    let world = World::among(partitions).await;
    let set = world.replica.set();
    set.set_quorum_disk_low(true);
    let refusal = world.publish(b"x").await.await.unwrap().unwrap_err();
    assert_eq!(refusal.reason, busbar_proto::Reason::DiskFull);
    assert_eq!(refusal.error_code(), Some(busbar_proto::ErrorCode::QuorumDiskFull));
    let transaction = TransactionRef { shard: PartitionId::new(0), serial: TransactionSerial::new(1) };
    let marker =
        Marker { transaction, producer: ProducerId::new(7), epoch: ProducerEpoch::new(2), outcome: Outcome::Commit };
    let before = set.group().machine().applied().at.index;
    for _ in 0..2 {
        let markers = set.partitions().iter().rev().map(|partition| (*partition, marker)).collect();
        world.driven(set.write_markers(markers)).await.unwrap();
        assert_eq!(set.group().machine().applied().at.index, before.next());
    }
    for replica in set.replicas() {
        let mut reader = replica.reader(Offset::ZERO).unwrap();
        world.driven(reader.readable()).await.unwrap();
        let stored = world.driven(reader.next(1 << 20)).await.unwrap().remove(0).batches;
        let header = batch::verify_stored(&stored).unwrap();
        assert_eq!(
            (header.attributes.bits(), header.producer_id, header.producer_epoch),
            (0x30, marker.producer, marker.epoch)
        );
        assert_eq!(stored[batch::HEADER_BYTES..], [32, 0, 0, 0, 8, 0, 0, 0, 1, 12, 0, 0, 0, 0, 0, 0, 0]);
        assert!(batch::verify_transactional(&stored, stored.len()).is_err(), "no client may publish one");
    }
    let elsewhere = set.write_markers(vec![(PartitionId::new(partitions), marker)]).await;
    assert_eq!(elsewhere.unwrap_err().reason, Reason::InvalidArgument);
    world.stop().await;
}

//! A producer's room: records of a stuck partition wait for its share, and each gets in once others are done.

use std::{pin::pin, sync::Arc};

use busbar_proto::PartitionId;
use shuttle::future::{block_on, spawn};

use crate::{Mutex, buffer_pool::BufferPool};

const PARTITION: PartitionId = PartitionId::new(0);
const RECORD_BYTES: u32 = 3;

/// A partition's share of the state of a producer.
#[derive(Default)]
struct Shard {
    counted_bytes: u64,
    records: u64,
}

/// As the producer takes a record for a stuck partition.
async fn take(room: &BufferPool, shard: &Mutex<Shard>) {
    let place = room.line(Some(PARTITION)).join();
    let _turn = place.first().await;
    loop {
        let mut change = pin!(room.change());
        change.as_mut().enable();
        if room.seems_open(Some(PARTITION), RECORD_BYTES as usize) {
            let Ok(space) = room.space.acquire_many(RECORD_BYTES).await else { panic!("nobody closes it") };
            let mut shard = shard.lock();
            if room.reserve(RECORD_BYTES as usize) {
                shard.counted_bytes += u64::from(RECORD_BYTES);
                shard.records += 1;
                space.forget();
                return;
            }
        }
        change.await;
    }
}

/// As the producer finishes one: the partition is stuck with less.
fn finish(room: &BufferPool, shard: &Mutex<Shard>) -> bool {
    let mut shard = shard.lock();
    if shard.records == 0 {
        return false;
    }
    shard.records -= 1;
    let left = shard.records * u64::from(RECORD_BYTES);
    room.recount(PARTITION, &mut shard.counted_bytes, Some(left));
    drop(shard);
    room.space.add_permits(RECORD_BYTES as usize);
    true
}

/// Room for two records, a share for one, and four that want in.
pub fn records_of_a_stuck_partition_get_in_one_after_the_other() {
    const RECORDS: u32 = 4;
    let room = Arc::new(BufferPool::new(2, 2 * RECORD_BYTES as usize, RECORD_BYTES as usize));
    let shard = Arc::new(Mutex::new(Shard::default()));
    room.recount(PARTITION, &mut shard.lock().counted_bytes, Some(0));
    let taking: Vec<_> = (0..RECORDS)
        .map(|_| {
            let (room, shard) = (room.clone(), shard.clone());
            spawn(async move { take(&room, &shard).await })
        })
        .collect();
    let finishing = spawn(async move {
        let mut done = 0;
        while done < RECORDS {
            done += u32::from(finish(&room, &shard));
            shuttle::future::yield_now().await;
        }
        assert_eq!((room.used(), room.parked()), (0, 0));
    });
    block_on(async {
        for task in taking.into_iter().chain([finishing]) {
            assert!(task.await.is_ok());
        }
    });
}

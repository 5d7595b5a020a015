//! A producer's buffer pool: records of a stalled partition wait for its share, and each is admitted as others
//! complete.

use std::{pin::pin, sync::Arc};

use busbar_proto::PartitionId;
use shuttle::future::{block_on, spawn};

use crate::{Mutex, buffer_pool::BufferPool};

const PARTITION: PartitionId = PartitionId::new(0);
const RECORD_BYTES: u32 = 3;

/// The producer's counters for one partition.
#[derive(Default)]
struct PartitionState {
    counted_bytes: u64,
    records: u64,
}

/// Mirrors how the producer enqueues a record for a stalled partition.
async fn take(pool: &BufferPool, partition: &Mutex<PartitionState>) {
    let waiter = pool.wait_queue(Some(PARTITION)).join();
    let _front = waiter.wait_for_front().await;
    loop {
        let mut change = pin!(pool.change());
        change.as_mut().enable();
        if pool.may_have_capacity(Some(PARTITION), RECORD_BYTES as usize) {
            let Ok(space) = pool.space.acquire_many(RECORD_BYTES).await else {
                panic!("the semaphore is never closed")
            };
            let mut partition = partition.lock();
            if pool.reserve(RECORD_BYTES as usize) {
                partition.counted_bytes += u64::from(RECORD_BYTES);
                partition.records += 1;
                space.forget();
                return;
            }
        }
        change.await;
    }
}

/// Mirrors how the producer completes a record, which lowers the stalled partition's usage.
fn finish(pool: &BufferPool, partition: &Mutex<PartitionState>) -> bool {
    let mut partition = partition.lock();
    if partition.records == 0 {
        return false;
    }
    partition.records -= 1;
    let left = partition.records * u64::from(RECORD_BYTES);
    pool.recount(PARTITION, &mut partition.counted_bytes, Some(left));
    drop(partition);
    pool.space.add_permits(RECORD_BYTES as usize);
    true
}

/// The pool holds two records, the partition's share is one record, and four records wait.
pub fn records_of_a_stalled_partition_are_admitted_in_order() {
    const RECORDS: u32 = 4;
    let pool = Arc::new(BufferPool::new(2, 2 * RECORD_BYTES as usize, RECORD_BYTES as usize));
    let partition = Arc::new(Mutex::new(PartitionState::default()));
    pool.recount(PARTITION, &mut partition.lock().counted_bytes, Some(0));
    let taking: Vec<_> = (0..RECORDS)
        .map(|_| {
            let pool = pool.clone();
            let partition = partition.clone();
            spawn(async move { take(&pool, &partition).await })
        })
        .collect();
    let finishing = spawn(async move {
        let mut done = 0;
        while done < RECORDS {
            done += u32::from(finish(&pool, &partition));
            shuttle::future::yield_now().await;
        }
        assert_eq!((pool.used(), pool.parked()), (0, 0));
    });
    block_on(async {
        for task in taking.into_iter().chain([finishing]) {
            assert!(task.await.is_ok());
        }
    });
}

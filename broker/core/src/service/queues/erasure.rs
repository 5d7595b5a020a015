//! Finishes a queue's jobs whose records an erasure hides, with no dead letter and no count of a loss.
//!
//! A job has no key to compare with a rule, so the records are read again. Meanwhile no erased record is delivered,
//! because each lease reads its records too.

use std::time::Duration;

use busbar_proto::{Offset, Refusal};

use super::leader::Leader;
use crate::partition::reader::Isolation;

const READ_RECORDS: usize = 500;
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Checks the jobs against the partition's current erasures, and has the result committed. Cancel safe.
pub(super) async fn check(leader: &Leader) {
    let handle = &leader.handle;
    let erasure_version = handle.batches.erasure_version();
    let mut from = Offset::ZERO;
    while let Err(refusal) = finish_erased(leader, &mut from).await {
        tracing::debug!(group = %leader.queue.name, topic = %leader.topic, %from, %refusal, "a queue can't read; retrying");
        tokio::time::sleep(RETRY_DELAY).await;
    }

    let version = leader.queue.state.lock().partition(handle).map(|partition| partition.backlog.end_erasure());
    let Some(version) = version else { return };
    handle.wake.notify_one();
    if handle.committed(version).await.is_ok()
        && let Some(slot) = leader.queue.state.lock().slot(handle)
    {
        slot.checked_erasures = Some(erasure_version);
    }
}

/// Reads the records of the jobs from `from` on that may be erased, and advances `from`.
async fn finish_erased(leader: &Leader, from: &mut Offset) -> Result<(), Refusal> {
    let handle = &leader.handle;
    let replica = &handle.batches.replica;
    let unwanted = replica.set().unwanted(handle.key.partition);
    let may_be_erased = |offset: Offset| unwanted.may_touch(offset..offset.advance(1));

    loop {
        // The records below the log start can't be read, and are a loss to retention.
        leader.truncate();
        let offsets = replica.bounds().0.max(*from)..unwanted.end();
        let first =
            leader.queue.state.lock().partition(handle).and_then(|it| it.backlog.first_job(offsets, may_be_erased));
        let Some(first) = first else { return Ok(()) };

        replica.reader(first)?.readable().await?;
        let chunk = handle.batches.scan(first, READ_RECORDS, Isolation::Uncommitted).await?;
        if let Some(partition) = leader.queue.state.lock().partition(handle) {
            partition.finish_erased(&chunk, may_be_erased);
        }
        handle.wake.notify_one();
        *from = chunk.end();
        // A read from memory does not yield.
        tokio::task::yield_now().await;
    }
}

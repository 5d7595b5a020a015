//! Node-wide limits on reads: how many run at once, and how fast consumers may read old records.

use std::{sync::Arc, time::Duration};

use busbar_proto::Refusal;
use tokio::{sync::Semaphore, time::Instant};

use super::large::may_be_large;
use crate::{
    cluster::LocalNode,
    env::clock::deadline_after,
    partition::{
        catch_up::CatchUpThrottle,
        reader::{Reader, Run},
    },
};

/// Concurrent reads on a node.
const READS_MAX: usize = 16;

/// A read that takes longer, because of damage or a busy disk, releases its permit and its slot.
const READ_WAIT: Duration = Duration::from_millis(20);

/// The same two limits for topics that allow large batches, where any read may take 64 MiB.
const LARGE_READS_MAX: usize = 4;
const LARGE_READ_WAIT: Duration = Duration::from_secs(1);

/// The result of one read.
pub(super) struct ReadResult<S> {
    pub(super) runs: Vec<Run>,
    /// The slot that the read was for, unless a slow read released it.
    pub(super) slot: Option<S>,
    /// The subscription must not read more old records before this time.
    pub(super) resume_at: Option<Instant>,
}

/// Runs the reads of all subscriptions on this node.
pub(super) struct ReadThrottle {
    node: Arc<LocalNode>,
    reads: Semaphore,
    large_reads: Semaphore,
    history: CatchUpThrottle,
}

impl ReadThrottle {
    pub(super) fn new(node: Arc<LocalNode>) -> Self {
        Self {
            node,
            reads: Semaphore::new(READS_MAX),
            large_reads: Semaphore::new(LARGE_READS_MAX),
            history: CatchUpThrottle::default(),
        }
    }

    /// Reads up to `bytes` for a queue slot.
    pub(super) async fn read<S>(&self, reader: &mut Reader, bytes: usize, slot: S) -> Result<ReadResult<S>, Refusal> {
        let (reads, wait) = match may_be_large(reader.replica()) {
            true => (&self.large_reads, LARGE_READ_WAIT),
            false => (&self.reads, READ_WAIT),
        };
        let permit = reads.acquire().await;
        let started = self.node.clock.now();
        let (runs, slot) = {
            let reading = reader.next(bytes);
            tokio::pin!(reading);
            tokio::select! {
                biased;
                runs = &mut reading => (runs?, Some(slot)),
                () = tokio::time::sleep(wait) => {
                    drop((permit, slot));
                    (reading.await?, None)
                }
            }
        };
        let history = Some(reader.history_bytes()).filter(|bytes| *bytes > 0);
        let resume_at = history.map(|bytes| self.catch_up_deadline(started, bytes));
        Ok(ReadResult { runs, slot, resume_at })
    }

    /// The time until which a subscription must pause after reading `bytes` of old records since `started`.
    fn catch_up_deadline(&self, started: std::time::Instant, bytes: u64) -> Instant {
        let (now, written) = (self.node.clock.now(), self.node.engine.stats().entry_bytes);
        deadline_after(self.history.delay_after_read(now, now.saturating_duration_since(started), bytes, written))
    }
}

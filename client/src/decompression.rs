//! Limits the memory of decompressed batches. A consumer's credit counts only the stored size of a batch, and 2 KB can
//! decompress to 64 MiB.
//!
//! A batch counts until the last slice of its records is dropped. So a budget suits only a program that drops records
//! without waiting for later ones, and it applies only within its scope.
//!
//! The HTTP gateway sets a budget, because it reads for many callers in one process.

use std::{sync::Arc, time::Duration};

use busbar_proto::{
    Reason, Refusal,
    batch::{self, BatchError, BatchHeader},
    limits::{BATCH_BYTES_DEFAULT, RECORDS_BYTES_MAX},
};
use bytes::Bytes;
use tokio::{
    sync::{
        OwnedSemaphorePermit, Semaphore,
        oneshot::{self, error::TryRecvError},
    },
    time::Instant,
};

use crate::record::BatchRecords;

/// How long a batch waits for room before that is reported.
const ROOM_TIMEOUT: Duration = Duration::from_secs(40);

tokio::task_local! {
    static CURRENT: DecompressionBudget;
}

/// The memory that any number of clients share for large decompressed batches. Cheap to clone.
#[derive(Clone, Debug)]
pub struct DecompressionBudget(Arc<Semaphore>);

/// Decompressed records that hold their share of the budget until they are dropped.
struct Charged {
    records: Bytes,
    _permit: Option<OwnedSemaphorePermit>,
}

impl DecompressionBudget {
    /// A budget that lets another batch be decompressed while the earlier batches hold at most `bytes`.
    pub fn new(bytes: usize) -> Self {
        Self(Arc::new(Semaphore::new(bytes + RECORDS_BYTES_MAX)))
    }

    /// Applies the budget to the consumers that `work` reads from.
    pub fn scope<F: Future>(&self, work: F) -> impl Future<Output = F::Output> + use<F> {
        CURRENT.scope(self.clone(), work)
    }

    fn current() -> Option<Self> {
        CURRENT.try_with(Self::clone).ok()
    }

    /// Checks that a large batch could be opened now.
    ///
    /// # Errors
    /// `OVERLOADED`.
    pub fn require_room(&self) -> Result<(), Refusal> {
        if self.0.available_permits() >= RECORDS_BYTES_MAX {
            return Ok(());
        }
        let message = "other reads hold all the memory for batches that decompress to more than 1 MiB";
        Err(Refusal::new(Reason::Overloaded, message).retry_after(Duration::from_secs(1)))
    }
}

/// Opens, or decompresses, one reader's batches. Within a budget, a large batch waits for room, and is opened on a
/// blocking thread.
#[derive(Debug, Default)]
pub(crate) enum BatchOpener {
    #[default]
    Idle,
    WaitingSince(Instant),
    Running(oneshot::Receiver<BatchRecords>),
}

impl BatchOpener {
    /// Returns the batch's records, or `None` while the batch waits for room or is being decompressed. After `None`,
    /// call `open` again with the same batch, or replace the opener.
    pub(crate) fn open(&mut self, header: BatchHeader, batch: Bytes, now: Instant) -> Option<BatchRecords> {
        if let Self::Running(opened) = self {
            let records = match opened.try_recv() {
                Ok(records) => Some(records),
                Err(TryRecvError::Empty) => return None,
                // The thread has ended without a result, so the next call starts again.
                Err(TryRecvError::Closed) => None,
            };
            *self = Self::Idle;
            return records;
        }

        // A control batch has no records for the application, and so needs no budget.
        let budget = if header.attributes.is_control() { None } else { DecompressionBudget::current() };
        let Some(budget) = budget else {
            *self = Self::Idle;
            return Some(BatchRecords::new(header, batch));
        };
        if matches!(self, Self::Idle) {
            // A small result is not charged to the budget, because the consumer's credit allows for that much memory
            // anyway.
            let uncharged_bytes_max = batch.len().max(BATCH_BYTES_DEFAULT as usize);
            match batch::records_within(batch.clone(), uncharged_bytes_max) {
                Err(BatchError::UnfoldsTooLarge { .. }) => *self = Self::WaitingSince(now),
                opened => return Some(BatchRecords::of(header, opened.map(Some))),
            }
        }

        self.start_if_room(budget, header, batch);
        None
    }

    /// Starts to decompress a large batch on a blocking thread. Does nothing while the budget has no room.
    fn start_if_room(&mut self, budget: DecompressionBudget, header: BatchHeader, batch: Bytes) {
        // The decompressed size is not known in advance. So reserve the largest possible size, and release the excess
        // afterwards.
        let Ok(mut largest) = budget.0.try_acquire_many_owned(RECORDS_BYTES_MAX as u32) else { return };
        let (done, opened) = oneshot::channel();
        tokio::task::spawn_blocking(move || {
            let charge = |records: Bytes| Charged { _permit: largest.split(records.len()), records };
            let records = batch::records(batch).map(|records| Some(records.owned_by(charge)));
            let records = BatchRecords::of(header, records).parse_ahead();
            drop(largest);
            drop(done.send(records));
        });
        *self = Self::Running(opened);
    }

    pub(crate) fn is_running(&self) -> bool {
        matches!(self, Self::Running(_))
    }

    /// When to call [`Self::open`] again.
    pub(crate) fn retry_after(&self) -> Duration {
        Duration::from_millis(if self.is_running() { 2 } else { 25 })
    }

    /// Fails each time that a batch has waited long for room.
    pub(crate) fn check_wait(&mut self, now: Instant) -> Result<(), Refusal> {
        if !matches!(self, Self::WaitingSince(since) if now >= *since + ROOM_TIMEOUT) {
            return Ok(());
        }
        *self = Self::WaitingSince(now);
        DecompressionBudget::current().map_or(Ok(()), |budget| budget.require_room())
    }
}

impl AsRef<[u8]> for Charged {
    fn as_ref(&self) -> &[u8] {
        &self.records
    }
}

#[cfg(test)]
mod tests {
    use busbar_proto::batch::{BatchBuilder, BatchOptions, Compression, NO_HEADERS, ProducerState};

    use super::*;

    /// The value of a batch's record.
    async fn open(compression: Compression, bytes: usize) -> Result<Bytes, Refusal> {
        let mut builder = BatchBuilder::new(BatchOptions { compression, max_bytes: usize::MAX });
        builder.push(0, None, Some(&vec![0; bytes]), NO_HEADERS).unwrap();
        let batch = builder.build(ProducerState::NONE);
        let mut opener = BatchOpener::default();
        loop {
            if let Some(mut records) = opener.open(BatchHeader::parse(&batch).unwrap(), batch.clone(), Instant::now()) {
                return Ok(records.next().unwrap().unwrap().value.unwrap());
            }
            opener.check_wait(Instant::now())?;
            tokio::time::sleep(opener.retry_after()).await;
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_batch_that_grows_large_counts_until_its_last_record_is_dropped() {
        let budget = DecompressionBudget::new(3 << 20);
        let large = || budget.scope(open(Compression::Zstd, 2 << 20));
        let first = large().await.unwrap();
        let _second = large().await.unwrap();
        assert_eq!(large().await.unwrap_err().reason, Reason::Overloaded);
        for (compression, bytes) in [(Compression::Zstd, 1000), (Compression::None, 2 << 20)] {
            assert_eq!(budget.scope(open(compression, bytes)).await.unwrap().len(), bytes);
        }
        drop(first);
        assert!(large().await.is_ok());
    }
}

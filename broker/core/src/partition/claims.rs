//! Named producers on a partition's leader: fencing older instances, and reporting the last stored record to a producer
//! that restarts.
//!
//! There are two guards. [`Claims`] is checked for every batch and reflects this node's view of the catalog, so an
//! older instance is refused everywhere soon after a claim. The partition's own producer table and fences
//! ([`busbar_machine::partition`]) are replicated with the records, and hold even if a node's view is stale.

use busbar_machine::partition::EntryHead;
use busbar_proto::{Offset, ProducerEpoch, ProducerId, Reason, Refusal, Sequence};

use super::{
    Replica,
    sequencer::{not_leader, refusal},
};

/// This node's view of the cluster's producer names.
pub trait Claims: Send + Sync {
    /// If this producer id and epoch belong to a replaced instance, returns the epoch that replaced it.
    fn replaced_by(&self, id: ProducerId, epoch: ProducerEpoch) -> Option<ProducerEpoch>;
}

/// A producer's newest record in a partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LastStored {
    /// The producer epoch under which the record was written.
    pub epoch: ProducerEpoch,
    /// The record's sequence.
    pub sequence: Sequence,
    /// The record's offset.
    pub offset: Offset,
}

impl Replica {
    /// Fences all epochs of a producer below `epoch` on every replica, and returns the producer's last stored record.
    /// No leader stores a batch of those epochs afterwards.
    ///
    /// # Errors
    /// [`Reason::NotLeader`], [`Reason::NoLeader`]; [`Reason::ProducerFenced`] if a newer epoch came first;
    /// [`Reason::DiskFull`]; [`Reason::OutcomeUnknown`], which can be retried.
    pub async fn fence(
        &self,
        producer: ProducerId,
        epoch: ProducerEpoch,
        now_ms: i64,
    ) -> Result<Option<LastStored>, Refusal> {
        let leadership = self.group().leadership();
        if !leadership.is_self {
            return Err(not_leader(leadership));
        }

        self.set().check_disk()?;
        let head = EntryHead::Fence { producer, epoch, stamped_ms: now_ms };
        let proposed = self.set().propose(vec![(self.partition(), head)]).await;
        proposed.map_err(|error| refusal(&error, self.group().leadership()))?;

        let set = self.group().machine().read();
        let machine = set.partition(self.slot());
        if let Some(newer) = machine.oldest_epoch(producer).filter(|&oldest| oldest > epoch) {
            let message =
                format!("epoch {epoch} of producer {producer} is fenced by epoch {newer}: close the producer");
            return Err(Refusal::new(Reason::ProducerFenced, message));
        }

        Ok(machine.producer(producer).map(|known| {
            let last_batch = known.last();
            let last_record = last_batch.record_count.saturating_sub(1);
            let sequence = last_batch.base_sequence.advance(last_record);
            let offset = last_batch.base_offset.advance(last_record.into());
            LastStored { epoch: known.epoch(), sequence, offset }
        }))
    }
}

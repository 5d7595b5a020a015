//! How a batch ends: its result for the application, and the reasons for which a producer aborts unfinished batches.

use std::{sync::Arc, time::Duration};

use busbar_proto::{PartitionId, Reason, Refusal};

use super::completion::{Completion, Outcome};
use crate::{error::DeliveryError, report::DeliveryReport};

/// A batch whose outcome is known.
#[derive(Debug)]
pub(crate) struct FinishedBatch {
    pub(crate) partition: PartitionId,
    /// How long the node took to acknowledge the batch.
    pub(crate) latency: Option<Duration>,
    /// The batch was acknowledged on a retry at the same node, so the retry budget is refunded.
    pub(crate) retried: bool,
    pub(crate) completion: Arc<Completion>,
    pub(crate) outcome: Outcome,
    pub(crate) held_bytes: usize,
    pub(crate) records: u32,
}

/// Why a producer aborts its unfinished batches.
#[derive(Clone, Debug)]
pub(crate) enum AbortReason {
    /// The application dropped the producer.
    Dropped,
    /// The topic was deleted.
    TopicGone,
    /// Another instance has the producer's name.
    Fenced(Refusal),
    /// The principal's credentials or rights do not allow publishing, or the batches' transaction has failed.
    Denied(Refusal),
}

impl AbortReason {
    pub(super) fn error(&self, uncertain: bool, report: DeliveryReport) -> DeliveryError {
        match self {
            Self::Dropped if uncertain => DeliveryError::Unknown { last: dropped(), report },
            Self::Dropped => DeliveryError::Closed { report },
            // If the batch was stored, it went with the topic.
            Self::TopicGone => DeliveryError::TopicGone { perhaps_read: uncertain, report },
            Self::Fenced(refusal) | Self::Denied(refusal) if uncertain => {
                DeliveryError::Unknown { last: refusal.clone(), report }
            }
            Self::Denied(refusal) => DeliveryError::Rejected { refusal: refusal.clone(), report },
            Self::Fenced(refusal) => DeliveryError::Fenced { refusal: refusal.clone(), report },
        }
    }
}

fn dropped() -> Refusal {
    Refusal::new(Reason::OutcomeUnknown, "the producer was dropped before the response arrived; call close() first")
}

//! How a batch ends: its result for the application, and the reasons for which a producer aborts unfinished batches.

use std::{sync::Arc, time::Duration};

use busbar_proto::{PartitionId, Reason, Refusal};

use super::completion::{Completion, Outcome};
use crate::{error::DeliveryError, report::DeliveryReport};

/// A batch whose fate is known.
#[derive(Debug)]
pub(crate) struct FinishedBatch {
    pub(crate) partition: PartitionId,
    /// How long the acknowledging node took.
    pub(crate) latency: Option<Duration>,
    /// It took another attempt at the same node, which did no harm.
    pub(crate) retried: bool,
    pub(crate) completion: Arc<Completion>,
    pub(crate) outcome: Outcome,
    pub(crate) held_bytes: usize,
    pub(crate) records: u32,
}

/// Why a producer gives up what it holds.
#[derive(Clone, Debug)]
pub(crate) enum AbortReason {
    /// The application dropped it.
    Dropped,
    /// Its topic is gone.
    TopicGone,
    /// Another instance has its name.
    Fenced(Refusal),
}

impl AbortReason {
    pub(super) fn error(&self, uncertain: bool, report: DeliveryReport) -> DeliveryError {
        match self {
            Self::Dropped if uncertain => DeliveryError::Unknown { last: dropped(), report },
            Self::Dropped => DeliveryError::Closed { report },
            // Wherever it was stored is gone too.
            Self::TopicGone => DeliveryError::TopicGone { perhaps_read: uncertain, report },
            Self::Fenced(refusal) if uncertain => DeliveryError::Unknown { last: refusal.clone(), report },
            Self::Fenced(refusal) => DeliveryError::Fenced { refusal: refusal.clone(), report },
        }
    }
}

fn dropped() -> Refusal {
    Refusal::new(Reason::OutcomeUnknown, "the producer was dropped before the answer came; call close() first")
}

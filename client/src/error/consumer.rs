//! Errors of consuming.

use std::ops::Range;

use busbar_proto::{Offset, PartitionId, Refusal, batch::BatchError};

use crate::runtime::task::RUNTIME_ENDED;

/// A consumer cannot read a partition. Calling `next()` again retries.
///
/// ```no_run
/// # async fn example(mut consumer: busbar_client::Consumer) {
/// use busbar_client::ConsumeError;
///
/// match consumer.next().await {
///     Err(ConsumeError::Refused { partition, refusal, .. }) => println!("partition {partition}: {refusal}"),
///     Err(error) => println!("{error}"),
///     Ok(record) => println!("{record:?}"),
/// }
/// # }
/// ```
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ConsumeError {
    /// A broker closed the subscription permanently.
    #[error("partition {partition} of {topic:?}, at offset {position}: {}", .refusal.labeled())]
    Refused {
        /// The topic.
        topic: String,
        /// The partition.
        partition: u32,
        /// The next offset wanted.
        position: String,
        /// The cause.
        refusal: Refusal,
    },
    /// The consumer repeatedly received bytes that are not a valid batch.
    #[error(
        "partition {partition} of {topic:?}, at offset {offset}: {fault}; `busbar topic describe {topic}` names its replicas: check the disks"
    )]
    Corrupt {
        /// The topic.
        topic: String,
        /// The partition.
        partition: u32,
        /// The offset that could not be read.
        offset: u64,
        /// What is wrong.
        fault: String,
    },
    /// A batch is stored as its producer sent it, but cannot be decoded. The partition stays at `offset`, and the error
    /// is repeated every few seconds.
    #[error(
        "partition {partition} of {topic:?} stops at offset {offset}: its producer sent a batch that cannot be decoded: {fault}; the next batch starts at offset {next_offset}. A group with a dead-letter topic that can hold the batch stores it there and continues"
    )]
    #[non_exhaustive]
    Undecodable {
        /// The topic.
        topic: String,
        /// The partition.
        partition: u32,
        /// The first offset that could not be read.
        offset: u64,
        /// The offset after the batch.
        next_offset: u64,
        /// What is wrong.
        fault: String,
    },
    /// The tokio runtime that created the client has ended, and the consumer's tasks with it.
    #[error("{RUNTIME_ENDED}")]
    RuntimeEnded,
}

impl ConsumeError {
    pub(crate) fn partition(&self) -> Option<u32> {
        match self {
            Self::Refused { partition, .. } | Self::Corrupt { partition, .. } | Self::Undecodable { partition, .. } => {
                Some(*partition)
            }
            Self::RuntimeEnded => None,
        }
    }

    pub(crate) fn undecodable(topic: &str, partition: PartitionId, offsets: Range<Offset>, fault: &BatchError) -> Self {
        let offset = offsets.start.get();
        let next_offset = offsets.end.get();
        let fault = fault.to_string();
        Self::Undecodable { topic: topic.to_owned(), partition: partition.get(), offset, next_offset, fault }
    }

    /// Whether calling `next()` again may succeed without intervention.
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::Refused { refusal, .. } => refusal.reason.is_retryable(),
            Self::Corrupt { .. } => true,
            Self::Undecodable { .. } | Self::RuntimeEnded => false,
        }
    }

    /// The exact cause, such as `PERMISSION_DENIED`, if the refusal has one.
    pub fn error_code(&self) -> Option<crate::ErrorCode> {
        match self {
            Self::Refused { refusal, .. } => refusal.error_code(),
            _ => None,
        }
    }

    /// Always `true`: reading changes nothing.
    pub fn has_no_side_effects(&self) -> bool {
        true
    }
}

//! Errors of consuming.

use busbar_proto::Refusal;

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
    #[error("partition {partition} of {topic:?}, at offset {position}: {}: {}", .refusal.reason.as_str(), .refusal.message)]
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
}

impl ConsumeError {
    /// Whether calling `next()` again may succeed without intervention.
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::Refused { refusal, .. } => refusal.reason.is_retryable(),
            Self::Corrupt { .. } => true,
        }
    }

    /// Always `true`: reading changes nothing.
    pub fn has_no_side_effects(&self) -> bool {
        true
    }
}

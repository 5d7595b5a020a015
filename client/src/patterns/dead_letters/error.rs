//! The errors of reading and replaying dead letters.

use super::ReplayReport;
use crate::error::{ClientError, ConsumeError, DeliveryError, SendError};

/// Dead letters could not be read or replayed. The next replay resumes where a failed one stopped.
///
/// ```no_run
/// # async fn example(client: busbar_client::Client) -> Result<(), busbar_client::DeadLetterError> {
/// use busbar_client::{DeadLetterError, DeadLetterFilter};
///
/// match client.dead_letters("orders.dlq").replay(DeadLetterFilter::pending(), None).await {
///     Err(DeadLetterError::Fenced { topic }) => eprintln!("another replay of {topic} has started"),
///     other => println!("{} replayed", other?.replayed()),
/// }
/// # Ok(()) }
/// ```
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum DeadLetterError {
    /// A call to the cluster failed.
    #[error(transparent)]
    Client(#[from] ClientError),
    /// A topic cannot be read.
    #[error(transparent)]
    Consume(#[from] ConsumeError),
    /// The replay has left selected dead letters out, which stay pending. It has replayed the others.
    #[error("not all dead letters can be replayed: {}", .0.omissions("").join("; "))]
    Incomplete(Box<ReplayReport>),
    /// Another replay of this topic has started and fenced this one.
    #[error("another replay of {topic:?} has taken over")]
    Fenced {
        /// The dead-letter topic.
        topic: String,
    },
    /// The producer did not accept a dead letter, so it was not stored.
    #[error("dead letter {letter} cannot be replayed to {to:?}: {source}")]
    Refused {
        /// The dead letter's location: `TOPIC/PARTITION/OFFSET`.
        letter: String,
        /// The target topic.
        to: String,
        /// The producer's error.
        source: SendError,
    },
    /// A replayed record was not acknowledged. The next replay finds out whether it was stored.
    #[error("dead letter {letter} was not replayed to {to:?}: {source}; replay again to resume")]
    Undelivered {
        /// The dead letter's location: `TOPIC/PARTITION/OFFSET`.
        letter: String,
        /// The target topic.
        to: String,
        /// The delivery error.
        source: Box<DeliveryError>,
    },
    /// The journal has an unfinished replay that this one did not ask for. Anyone who may replay can write the journal.
    #[error(
        "an interrupted replay to {to:?} is unfinished: if that is intended, finish it with a replay to that topic"
    )]
    Unfinished {
        /// The target topic of the unfinished replay.
        to: String,
    },
    /// Records arrived in a compacted topic just before replayed ones of their keys, and could not be put back.
    #[error(
        "the replay has overwritten {} and can't put that back ({cause}): replay again, or first publish it again",
        .records.join(", ")
    )]
    Overwritten {
        /// The records' locations: `TOPIC/PARTITION/OFFSET`.
        records: Vec<String>,
        /// Why no copy of them is the value of their keys.
        cause: String,
    },
    /// The replay journal contains a record that no replay wrote.
    #[error("offset {offset} of {journal:?}: {fault}; cannot determine which dead letters were already replayed")]
    Journal {
        /// The journal: `<topic>.replays`.
        journal: String,
        /// The record's offset.
        offset: u64,
        /// What is wrong with the record.
        fault: String,
    },
}

impl DeadLetterError {
    /// The exact cause, such as `PERMISSION_DENIED`, if the refusal has one.
    pub fn error_code(&self) -> Option<crate::ErrorCode> {
        match self {
            Self::Client(error) => error.error_code(),
            Self::Consume(error) => error.error_code(),
            Self::Undelivered { source, .. } => source.error_code(),
            _ => None,
        }
    }

    /// Whether a retry may succeed without intervention.
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::Client(error) => error.is_retryable(),
            Self::Consume(error) => error.is_retryable(),
            Self::Undelivered { source, .. } => source.is_retryable(),
            Self::Incomplete(_)
            | Self::Fenced { .. }
            | Self::Refused { .. }
            | Self::Unfinished { .. }
            | Self::Overwritten { .. }
            | Self::Journal { .. } => false,
        }
    }
}

//! Errors of publishing: a record was not accepted, or was accepted and not acknowledged.

use busbar_proto::{Reason, Refusal};

use crate::{record::Record, report::DeliveryReport};

/// A record was not taken: it will never be stored.
///
/// ```no_run
/// # async fn example(producer: busbar_client::Producer) {
/// use busbar_client::SendError;
///
/// match producer.send("paid").await {
///     Ok(delivery) => println!("{:?}", delivery.await),
///     Err(SendError::TooLarge { bytes, limit, .. }) => println!("{bytes} bytes, {limit} are allowed"),
///     Err(error) => println!("{error}"),
/// }
/// # }
/// ```
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum SendError {
    /// The producer is closed.
    #[error("the producer is closed")]
    Closed,
    /// Another instance of this producer's name took over: this one is over.
    #[error("this producer is fenced: {}", .refusal.message)]
    Fenced {
        /// How a broker said so.
        refusal: Refusal,
    },
    /// The record fits no batch of the topic.
    #[error(
        "a record of {bytes} bytes is over the {limit} bytes (max_batch_bytes) that topic {topic:?} allows a batch: send less, or raise the limit with `busbar topic set`"
    )]
    TooLarge {
        /// The topic.
        topic: String,
        /// Bytes of the batch it would make alone.
        bytes: usize,
        /// The topic's limit.
        limit: usize,
    },
    /// The topic has no such partition.
    #[error("topic {topic:?} has partitions 0 to {}, not {partition}", .partitions - 1)]
    UnknownPartition {
        /// The topic.
        topic: String,
        /// The one named by the record.
        partition: u32,
        /// How many there are.
        partitions: u32,
    },
    /// The topic is compacted, and the record has no key.
    #[error("topic {topic:?} is compacted (the newest record of each key stays), so each record needs a key")]
    KeyRequired {
        /// The topic.
        topic: String,
    },
    /// The topic was deleted, whether or not there is another of its name by now.
    #[error("topic {topic:?} was deleted: build another producer once there is a topic of that name")]
    TopicGone {
        /// The topic.
        topic: String,
    },
}

/// `try_send` did not take the record.
///
/// ```no_run
/// # fn example(producer: busbar_client::Producer) {
/// match producer.try_send("paid") {
///     Ok(delivery) => drop(delivery),
///     Err(error) => match error.into_record() {
///         Some(record) => println!("no room now for {record:?}"),
///         None => println!("it would never be taken"),
///     },
/// }
/// # }
/// ```
#[derive(Clone, Debug, thiserror::Error)]
pub enum TrySendError {
    /// No buffer space now; here is the record back.
    #[error("the producer's buffer is full: await a delivery, or use send(), which waits")]
    Full(Box<Record>),
    /// It would never be taken.
    #[error(transparent)]
    Refused(#[from] SendError),
}

impl TrySendError {
    /// The record, where the buffer was full.
    pub fn into_record(self) -> Option<Record> {
        match self {
            Self::Full(record) => Some(*record),
            Self::Refused(_) => None,
        }
    }
}

/// A record was taken but no acknowledgement was received.
///
/// ```no_run
/// # async fn example(producer: busbar_client::Producer) -> Result<(), busbar_client::SendError> {
/// if let Err(error) = producer.send("paid").await?.await {
///     println!("stored for certain: no; perhaps: {}", !error.has_no_side_effects());
///     println!("{}", error.report());
/// }
/// # Ok(()) }
/// ```
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum DeliveryError {
    /// It is certain: not stored, and it never will be.
    #[error("not stored: {refusal}")]
    Rejected {
        /// Why.
        refusal: Refusal,
        /// What was tried.
        report: DeliveryReport,
    },
    /// It may or may not be stored: it was sent, and no answer was received in time.
    #[error("may or may not be stored after {} attempts: {last}", .report.attempt_count())]
    Unknown {
        /// What the last attempt met.
        last: Refusal,
        /// What was tried.
        report: DeliveryReport,
    },
    /// Another instance of this producer's name took over before the record was stored: it is not stored, and this
    /// producer is over.
    #[error("not stored, as this producer is fenced: {}", .refusal.message)]
    Fenced {
        /// How a broker said so.
        refusal: Refusal,
        /// What was tried.
        report: DeliveryReport,
    },
    /// The topic was deleted, whether or not there is another of its name by now. If an attempt had stored the
    /// record, it went with the topic, and may have been read before.
    #[error(
        "not stored: topic {:?} was deleted; build another producer once there is a topic of that name",
        .report.topic()
    )]
    TopicGone {
        /// Whether it may have been stored, and read.
        perhaps_read: bool,
        /// What was tried.
        report: DeliveryReport,
    },
    /// The producer was closed or dropped before the record was sent: not stored.
    #[error("not stored: the producer was dropped before it was sent; call close() to deliver what is queued")]
    Closed {
        /// What was tried.
        report: DeliveryReport,
    },
}

impl SendError {
    /// One word for what went wrong, for labels.
    pub fn kind(&self) -> &'static str {
        match self {
            Self::Closed => "closed",
            Self::Fenced { refusal } => refusal.reason.as_str(),
            Self::TooLarge { .. } => Reason::BatchTooLarge.as_str(),
            Self::UnknownPartition { .. } => Reason::UnknownPartition.as_str(),
            Self::KeyRequired { .. } => Reason::InvalidArgument.as_str(),
            Self::TopicGone { .. } => Reason::UnknownTopic.as_str(),
        }
    }
}

impl DeliveryError {
    /// One word for what went wrong, for labels: the reason, `closed`.
    pub fn kind(&self) -> &'static str {
        match self {
            Self::Rejected { refusal, .. } | Self::Fenced { refusal, .. } => refusal.reason.as_str(),
            Self::Unknown { last, .. } => last.reason.as_str(),
            Self::TopicGone { .. } => Reason::UnknownTopic.as_str(),
            Self::Closed { .. } => "closed",
        }
    }

    /// Whether sending the record again makes sense. After [`Self::Unknown`] that may store it twice.
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::Rejected { refusal, .. } => {
                refusal.reason.is_retryable() || refusal.reason == Reason::DeadlineExceeded
            }
            Self::TopicGone { .. } | Self::Fenced { .. } => false,
            Self::Unknown { .. } | Self::Closed { .. } => true,
        }
    }

    /// Whether it is certain that the record is not stored and never will be, and that nobody has read it.
    pub fn has_no_side_effects(&self) -> bool {
        !matches!(self, Self::Unknown { .. } | Self::TopicGone { perhaps_read: true, .. })
    }

    /// Every attempt, what came of it and what was done next.
    pub fn report(&self) -> &DeliveryReport {
        match self {
            Self::Rejected { report, .. }
            | Self::Unknown { report, .. }
            | Self::Fenced { report, .. }
            | Self::TopicGone { report, .. }
            | Self::Closed { report } => report,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::report::ReportInner;

    #[test]
    fn certainty_follows_the_reason() {
        let report = DeliveryReport::new(ReportInner::default());
        let refusal = Refusal::new(Reason::CorruptBatch, "x");
        let rejected = DeliveryError::Rejected { refusal, report: report.clone() };
        assert!(rejected.has_no_side_effects() && !rejected.is_retryable());
        let unknown = DeliveryError::Unknown { last: Refusal::new(Reason::OutcomeUnknown, "x"), report };
        assert!(!unknown.has_no_side_effects() && unknown.is_retryable());
    }
}

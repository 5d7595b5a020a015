//! Errors of publishing: a record was not accepted, or was accepted and not acknowledged.

use busbar_proto::{ErrorCode, Reason, Refusal, policy::PolicyRef};

use crate::{record::Record, report::DeliveryReport, runtime::task::RUNTIME_ENDED};

/// The producer did not accept a record. It will never be stored.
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
    /// Another instance has taken this producer's name, so this instance has stopped.
    #[error("this producer is fenced: {}", .refusal.message)]
    Fenced {
        /// The broker's refusal.
        refusal: Refusal,
    },
    /// The record exceeds the topic's batch limit.
    #[error(
        "a record of {bytes} bytes exceeds the batch limit of topic {topic:?}, {limit} bytes (max_batch_bytes): send less, or raise the limit, to at most 64 MiB, with `busbar topic set`"
    )]
    TooLarge {
        /// The topic.
        topic: String,
        /// The size of a batch with only this record.
        bytes: usize,
        /// The topic's limit.
        limit: usize,
    },
    /// The topic has no such partition.
    #[error("topic {topic:?} has partitions 0 to {}, not {partition}", .partitions - 1)]
    UnknownPartition {
        /// The topic.
        topic: String,
        /// The partition that the record names.
        partition: u32,
        /// The topic's number of partitions.
        partitions: u32,
    },
    /// The topic is compacted or has a key index, and the record has no key.
    #[error("topic {topic:?} is compacted or has a key index, so each record needs a key")]
    KeyRequired {
        /// The topic.
        topic: String,
    },
    /// The topic has a key index, and the record names another partition than that of its key.
    #[error(
        "topic {topic:?} has a key index, and the record's key is in partition {key_partition}, not {partition}: name no partition"
    )]
    WrongPartition {
        /// The topic.
        topic: String,
        /// The partition that the record names.
        partition: u32,
        /// The partition of the record's key.
        key_partition: u32,
    },
    /// No group or queue could deliver the record as scheduled: its delay is not shorter than the topic's retention
    /// time or its own TTL, or its delivery or expiry time is not in Unix milliseconds.
    #[error("topic {topic:?} can't deliver the record as scheduled, because {cause}")]
    Undeliverable {
        /// The topic.
        topic: String,
        /// What is wrong, and what to do.
        cause: String,
    },
    /// The record [makes its key expire](crate::Record::key_expires_after), and the topic lacks the key index or
    /// compaction.
    #[error(
        "a key can't expire in topic {topic:?}, because that needs a key index and compaction; `busbar topic create \
         --store` gives both, and `busbar topic config TOPIC --set cleanup.policy=compact` compacts an indexed topic"
    )]
    NoKeyExpiry {
        /// The topic.
        topic: String,
    },
    /// The topic was deleted or renamed, even if another topic now has its name.
    #[error("topic {topic:?} was deleted or renamed: build another producer once there is a topic of that name")]
    TopicGone {
        /// The topic.
        topic: String,
    },
    /// A policy's split selects the record for a topic that can't be used: it does not exist, the principal may not
    /// use it, or no broker responded in time. The producer still accepts other records.
    #[error("{policy} splits the record to topic {topic:?}, which can't be used: {refusal}")]
    SplitTarget {
        /// The split's target.
        topic: String,
        /// The policy.
        policy: PolicyRef,
        /// The cause.
        refusal: Refusal,
    },
    /// The tokio runtime that created the client has ended, and the producer's tasks with it.
    #[error("{RUNTIME_ENDED}")]
    RuntimeEnded,
    /// A producer that was built without its topic can't look it up: it does not exist, the principal may not use it,
    /// or no broker responded within the delivery timeout.
    #[error("topic {topic:?} can't be used: {refusal}")]
    Topic {
        /// The topic.
        topic: String,
        /// The cause.
        refusal: Refusal,
    },
}

/// `try_send` did not accept the record.
#[derive(Clone, Debug, thiserror::Error)]
pub enum TrySendError {
    /// The buffer is full. The record is returned.
    #[error("the producer's buffer is full: await a delivery, or use send(), which waits")]
    Full(Box<Record>),
    /// The record would never be accepted.
    #[error(transparent)]
    Refused(#[from] SendError),
}

/// A record was accepted but not acknowledged.
///
/// ```no_run
/// # async fn example(producer: busbar_client::Producer) -> Result<(), busbar_client::SendError> {
/// if let Err(error) = producer.send("paid").await?.await {
///     println!("not acknowledged; possibly stored: {}", !error.has_no_side_effects());
///     println!("{}", error.report());
/// }
/// # Ok(()) }
/// ```
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum DeliveryError {
    /// The record is not stored and never will be.
    #[error("not stored: {refusal}")]
    Rejected {
        /// The cause.
        refusal: Refusal,
        /// The attempts that were made.
        report: DeliveryReport,
    },
    /// The record may or may not be stored: it was sent, and no response arrived in time.
    #[error("may or may not be stored after {} attempts: {last}", .report.attempt_count())]
    Unknown {
        /// The error of the last attempt.
        last: Refusal,
        /// The attempts that were made.
        report: DeliveryReport,
    },
    /// Another instance took this producer's name before the record was stored. The record is not stored, and this
    /// instance has stopped.
    #[error("not stored, as this producer is fenced: {}", .refusal.message)]
    Fenced {
        /// The broker's refusal.
        refusal: Refusal,
        /// The attempts that were made.
        report: DeliveryReport,
    },
    /// The topic was deleted or renamed, even if another topic now has its name. If an attempt had stored the record,
    /// it went with the topic.
    #[error(
        "{}: topic {:?} was deleted or renamed; build another producer once there is a topic of that name",
        if *.perhaps_read { "perhaps stored" } else { "not stored" },
        .report.topic()
    )]
    TopicGone {
        /// Whether the record may have been stored and read.
        perhaps_read: bool,
        /// The attempts that were made.
        report: DeliveryReport,
    },
    /// The producer was closed or dropped before the record was sent: not stored.
    #[error("not stored: the producer was dropped before it was sent; call close() to deliver what is queued")]
    Closed {
        /// The attempts that were made.
        report: DeliveryReport,
    },
}

/// [`Producer::send_and_wait`](crate::Producer::send_and_wait) has no acknowledgement for its record.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum PublishError {
    /// The producer did not accept the record.
    #[error(transparent)]
    Send(#[from] SendError),
    /// The record was accepted but not acknowledged.
    #[error(transparent)]
    Delivery(#[from] DeliveryError),
}

impl PublishError {
    /// A short name for the error, for metric labels.
    pub fn kind(&self) -> &'static str {
        match self {
            Self::Send(error) => error.kind(),
            Self::Delivery(error) => error.kind(),
        }
    }

    /// The exact cause, if a broker gave one, such as [`ErrorCode::PermissionDenied`].
    pub fn error_code(&self) -> Option<ErrorCode> {
        match self {
            Self::Send(error) => error.error_code(),
            Self::Delivery(error) => error.error_code(),
        }
    }

    /// Whether sending the record again may succeed. That may store it twice, unless [`Self::has_no_side_effects`].
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::Send(SendError::SplitTarget { refusal, .. } | SendError::Topic { refusal, .. }) => {
                is_temporary(refusal)
            }
            Self::Send(_) => false,
            Self::Delivery(error) => error.is_retryable(),
        }
    }

    /// Whether it is certain that the record is not stored, never will be, and was never read.
    pub fn has_no_side_effects(&self) -> bool {
        match self {
            Self::Send(_) => true,
            Self::Delivery(error) => error.has_no_side_effects(),
        }
    }
}

impl SendError {
    /// A short name for the error, for metric labels.
    pub fn kind(&self) -> &'static str {
        match self {
            Self::Closed | Self::RuntimeEnded => "closed",
            Self::Fenced { refusal } | Self::SplitTarget { refusal, .. } | Self::Topic { refusal, .. } => {
                refusal.label()
            }
            Self::TooLarge { .. } => Reason::BatchTooLarge.as_str(),
            Self::UnknownPartition { .. } => Reason::UnknownPartition.as_str(),
            Self::KeyRequired { .. }
            | Self::WrongPartition { .. }
            | Self::Undeliverable { .. }
            | Self::NoKeyExpiry { .. } => Reason::InvalidArgument.as_str(),
            Self::TopicGone { .. } => Reason::UnknownTopic.as_str(),
        }
    }

    /// The exact cause, if a broker gave one, such as [`ErrorCode::PermissionDenied`].
    pub fn error_code(&self) -> Option<ErrorCode> {
        match self {
            Self::Fenced { refusal } | Self::SplitTarget { refusal, .. } | Self::Topic { refusal, .. } => {
                refusal.error_code()
            }
            _ => None,
        }
    }
}

impl DeliveryError {
    /// For a flush whose caller may not have sent the record, and would otherwise send its stored records again.
    pub(crate) fn of_any_sender(mut self) -> Self {
        if let Self::Rejected { refusal, .. } | Self::Unknown { last: refusal, .. } = &mut self {
            refusal.message.push_str(" (the record may be another task's: check your deliveries before you resend)");
        }
        self
    }

    /// A short name for the error, for metric labels: the error code, or `closed`.
    pub fn kind(&self) -> &'static str {
        match self {
            Self::Rejected { refusal, .. } | Self::Fenced { refusal, .. } => refusal.label(),
            Self::Unknown { last, .. } => last.label(),
            Self::TopicGone { .. } => Reason::UnknownTopic.as_str(),
            Self::Closed { .. } => "closed",
        }
    }

    /// The exact cause, if the reason does not tell it, such as [`ErrorCode::PermissionDenied`]. After a timeout, the
    /// code comes from the last failure before the timeout, such as [`ErrorCode::FaultInjected`].
    pub fn error_code(&self) -> Option<ErrorCode> {
        let refusal = self.refusal()?;
        refusal
            .error_code()
            .or_else(|| self.report().last_code().filter(|_| refusal.reason == Reason::DeadlineExceeded))
    }

    fn refusal(&self) -> Option<&Refusal> {
        match self {
            Self::Rejected { refusal, .. } | Self::Fenced { refusal, .. } => Some(refusal),
            Self::Unknown { last, .. } => Some(last),
            Self::TopicGone { .. } | Self::Closed { .. } => None,
        }
    }

    pub(crate) fn refusal_mut(&mut self) -> Option<&mut Refusal> {
        match self {
            Self::Rejected { refusal, .. } | Self::Fenced { refusal, .. } => Some(refusal),
            Self::Unknown { last, .. } => Some(last),
            Self::TopicGone { .. } | Self::Closed { .. } => None,
        }
    }

    /// Whether sending the record again may succeed. After [`Self::Unknown`], that may store it twice.
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::Rejected { refusal, .. } => is_temporary(refusal),
            Self::TopicGone { .. } | Self::Fenced { .. } => false,
            Self::Unknown { last, .. } => !last.denies_access(),
            Self::Closed { .. } => true,
        }
    }

    /// Whether it is certain that the record is not stored, never will be, and was never read.
    pub fn has_no_side_effects(&self) -> bool {
        !matches!(self, Self::Unknown { .. } | Self::TopicGone { perhaps_read: true, .. })
    }

    /// Every attempt, its outcome, and what the producer did next.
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

/// A record that is sent again has a new deadline, so a missed deadline is temporary too.
fn is_temporary(refusal: &Refusal) -> bool {
    refusal.reason.is_retryable() || refusal.reason == Reason::DeadlineExceeded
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
        assert!(rejected.has_no_side_effects());
        assert!(!rejected.is_retryable());
        let unknown = DeliveryError::Unknown { last: Refusal::new(Reason::OutcomeUnknown, "x"), report };
        assert!(!unknown.has_no_side_effects());
        assert!(unknown.is_retryable());
    }
}

//! Error codes and error responses. A [`Reason`] is a stable text on the wire. Two properties tell the caller what to
//! do: whether the request may be retried, and whether it is certain that nothing was stored.

use std::time::Duration;

use tonic::{Code, Status};
use tonic_types::{ErrorDetails, StatusExt};

use crate::{ErrorCode, ids::NodeId, v1};

/// Domain of Busbar's `google.rpc.ErrorInfo`.
pub const ERROR_DOMAIN: &str = "busbar";

macro_rules! reasons {
    ($($(#[$doc:meta])* $name:ident = $text:literal, $code:ident, retry: $retry:literal, unstored: $unstored:literal;)*) => {
        /// Why a request was refused; `docs/reference/ERRORS.md` lists them.
        ///
        /// ```
        /// use busbar_proto::Reason;
        ///
        /// assert_eq!(Reason::from_text("NOT_LEADER"), Some(Reason::NotLeader));
        /// assert!(Reason::NotLeader.is_retryable());
        /// ```
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
        pub enum Reason {
            $($(#[$doc])* $name,)*
        }

        impl Reason {
            /// Every reason, for documentation checks.
            pub const ALL: &[Reason] = &[$(Reason::$name,)*];

            /// The stable text on the wire.
            pub const fn as_str(self) -> &'static str {
                match self { $(Reason::$name => $text,)* }
            }

            /// Parses a wire text; `None` for an unknown one, such as from a newer broker.
            pub fn from_text(text: &str) -> Option<Self> {
                match text { $($text => Some(Reason::$name),)* _ => None }
            }

            /// The gRPC code of a call that fails for this reason.
            pub const fn code(self) -> Code {
                match self { $(Reason::$name => Code::$code,)* }
            }

            /// Whether the same request may succeed later, possibly on another node.
            pub const fn is_retryable(self) -> bool {
                match self { $(Reason::$name => $retry,)* }
            }

            /// Whether it is certain that nothing was stored and nothing will be.
            pub const fn has_no_side_effects(self) -> bool {
                match self { $(Reason::$name => $unstored,)* }
            }
        }
    };
}

// `make manual` copies these comments into `docs/reference/ERRORS.md`.
reasons! {
    /// This node does not lead the partition (or the catalog). Ask the leader that the error names, or read the
    /// metadata again.
    NotLeader = "NOT_LEADER", Unavailable, retry: true, unstored: true;
    /// No leader is known now: an election is in progress, the replicas have no quorum, or the topic is being restored.
    /// Wait, then check `busbar cluster status`.
    NoLeader = "NO_LEADER", Unavailable, retry: true, unstored: true;
    /// Leadership was lost, or a deadline passed, after the request was proposed. Send the same batch with the same
    /// sequence again: if it was stored, the response has its offset.
    OutcomeUnknown = "OUTCOME_UNKNOWN", Unavailable, retry: true, unstored: false;
    /// A byte budget of the partition or the node is exhausted. Wait for the error's retry delay, and publish less at
    /// once. In a read, the records are only in the bucket, which is unavailable.
    Overloaded = "OVERLOADED", ResourceExhausted, retry: true, unstored: true;
    /// A disk that the partition needs is nearly full. Reads continue. Free some space, or move partitions to other
    /// nodes.
    DiskFull = "DISK_FULL", ResourceExhausted, retry: true, unstored: true;
    /// The request's own deadline passed before it was proposed. Send it with a later one.
    DeadlineExceeded = "DEADLINE_EXCEEDED", DeadlineExceeded, retry: false, unstored: true;
    /// There is no topic of that name or id. The message names the closest one; create the topic, or correct the name.
    UnknownTopic = "UNKNOWN_TOPIC", NotFound, retry: false, unstored: true;
    /// The topic has no partition of that number. Read the metadata again.
    UnknownPartition = "UNKNOWN_PARTITION", NotFound, retry: false, unstored: true;
    /// The cluster has no node of that id. `busbar cluster status` lists them.
    UnknownNode = "UNKNOWN_NODE", NotFound, retry: false, unstored: true;
    /// A topic of that name exists. Use it, or choose another name.
    TopicExists = "TOPIC_EXISTS", AlreadyExists, retry: false, unstored: true;
    /// The name is reserved, or breaks the rule that the message gives. A topic's name has 1 to 249 characters from
    /// `a-z A-Z 0-9 . _ -`, and is neither `.` nor `..`.
    InvalidName = "INVALID_NAME", InvalidArgument, retry: false, unstored: true;
    /// Another argument is out of range or is inconsistent with the rest. The message names it and what is allowed.
    InvalidArgument = "INVALID_ARGUMENT", InvalidArgument, retry: false, unstored: true;
    /// The state of the cluster does not allow the request: too few nodes, replicas left on a node, a move in progress,
    /// or a feature level or a broker that is too old. Change that first.
    FailedPrecondition = "FAILED_PRECONDITION", FailedPrecondition, retry: false, unstored: true;
    /// The record batch is invalid: length, checksum, record count or magic. Rebuild the batch from its records.
    CorruptBatch = "CORRUPT_BATCH", InvalidArgument, retry: false, unstored: true;
    /// The batch is over the topic's limit, which the message names. Publish smaller batches, or raise the limit:
    /// `busbar topic set NAME --max-batch-bytes N`. In a subscription, a record is too large for this client.
    BatchTooLarge = "BATCH_TOO_LARGE", InvalidArgument, retry: false, unstored: true;
    /// The sequence does not follow the last stored one: batches between are missing. Publish those first.
    SequenceGap = "SEQUENCE_GAP", FailedPrecondition, retry: false, unstored: true;
    /// The batch is a duplicate so old that the broker has forgotten its offset: treat it as acknowledged. The error
    /// also occurs when some of its records were stored in a batch with other boundaries, so always resend a batch
    /// unchanged.
    SequenceTooOld = "SEQUENCE_TOO_OLD", FailedPrecondition, retry: false, unstored: false;
    /// A newer epoch of this producer is active: another instance took over its name or transactional id. Stop this
    /// one, or give each instance a name of its own.
    ProducerFenced = "PRODUCER_FENCED", FailedPrecondition, retry: false, unstored: true;
    /// The offset is below the log start or beyond the high watermark. Start from `earliest`, `latest` or an offset
    /// between.
    OffsetOutOfRange = "OFFSET_OUT_OF_RANGE", OutOfRange, retry: false, unstored: true;
    /// The stored bytes fail their checksum on this replica, and no other replica has supplied an intact copy yet.
    /// Retry while the node tries to repair them; its log names the records. With remote storage, the message may
    /// instead name an object that is damaged or missing in the bucket.
    StorageCorrupt = "STORAGE_CORRUPT", DataLoss, retry: true, unstored: true;
    /// The peer, or the node that a client reached, belongs to another cluster: its name or its cluster id differs.
    /// Check the addresses.
    WrongCluster = "WRONG_CLUSTER", FailedPrecondition, retry: false, unstored: true;
    /// The node is stopping, or does not serve clients yet, for the reason in the message. Use another node.
    ShuttingDown = "SHUTTING_DOWN", Unavailable, retry: true, unstored: true;
    /// A limit on streams, subscriptions, topics, producer names, transactions or consumer group state is reached.
    /// Close some or delete some.
    LimitReached = "LIMIT_REACHED", ResourceExhausted, retry: false, unstored: true;
    /// There is no consumer group or queue of that name. `busbar group list` shows them.
    UnknownGroup = "UNKNOWN_GROUP", NotFound, retry: false, unstored: true;
    /// The member's session has timed out, or it never joined. Drop its partitions and join again.
    UnknownMember = "UNKNOWN_MEMBER", FailedPrecondition, retry: false, unstored: true;
    /// Another instance has joined under this member's name and replaced it. Stop this one.
    FencedMember = "FENCED_MEMBER", FailedPrecondition, retry: false, unstored: true;
    /// The partition was reassigned after this claim was granted. Drop its local state; nothing was committed.
    StaleClaim = "STALE_CLAIM", FailedPrecondition, retry: false, unstored: true;
    /// The consumer group has members. Stop them first, or force a reset. A queue's worker can't join such a group.
    GroupActive = "GROUP_ACTIVE", FailedPrecondition, retry: false, unstored: true;
    /// A condition of a conditional publish does not hold: the key has another version. Read the key again, and decide
    /// on its current record.
    ConditionFailed = "CONDITION_FAILED", FailedPrecondition, retry: false, unstored: true;
    /// Conditions and reads by key need a topic with a key index. Make one: `busbar topic copy FROM TO --key-index`.
    NoKeyIndex = "NO_KEY_INDEX", FailedPrecondition, retry: false, unstored: true;
    /// The leader's key index is behind its log, for example while it is rebuilt. Retry.
    KeyIndexUnavailable = "KEY_INDEX_UNAVAILABLE", Unavailable, retry: true, unstored: true;
    /// A bug, or a failure without a more specific reason. See the message and the node's log, and please report it.
    Internal = "INTERNAL", Internal, retry: false, unstored: false;
}

/// An error response: a stable reason and a message for people.
///
/// ```
/// use busbar_proto::{Reason, Refusal};
///
/// let refusal = Refusal::new(Reason::DiskFull, "97 % of the disk is used");
/// assert_eq!(Refusal::from_wire(refusal.to_wire()), refusal);
/// ```
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct Refusal {
    /// The stable reason.
    pub reason: Reason,
    /// Says what failed, where, and what to do.
    pub message: String,
    /// Wait at least this long before another attempt.
    pub retry_after: Option<Duration>,
    /// With [`Reason::NotLeader`]: the leader, if known.
    pub leader: Option<NodeId>,
}

impl Refusal {
    /// A refusal without a retry delay.
    pub fn new(reason: Reason, message: impl Into<String>) -> Self {
        Self { reason, message: message.into(), retry_after: None, leader: None }
    }

    /// Sets the minimum delay before a retry.
    #[must_use]
    pub fn retry_after(mut self, wait: Duration) -> Self {
        self.retry_after = Some(wait);
        self
    }

    /// Sets the leader hint.
    #[must_use]
    pub fn led_by(mut self, leader: Option<NodeId>) -> Self {
        self.leader = leader;
        self
    }

    /// The exact cause, if the reason does not tell it.
    pub fn error_code(&self) -> Option<ErrorCode> {
        ErrorCode::of(self)
    }

    /// Whether the caller lacks credentials or a right: see [`ErrorCode::denies_access`].
    pub fn denies_access(&self) -> bool {
        self.error_code().is_some_and(ErrorCode::denies_access)
    }

    /// The most exact stable text: the error code if there is one, otherwise the reason.
    pub fn label(&self) -> &'static str {
        self.error_code().map_or(self.reason.as_str(), ErrorCode::as_str)
    }

    /// The message with its [label](Self::label) in front, once: `DISK_FULL: ...`, `PERMISSION_DENIED: ...`.
    pub fn labeled(&self) -> String {
        match self.error_code() {
            Some(_) => self.message.clone(),
            None => format!("{}: {}", self.reason.as_str(), self.message),
        }
    }

    /// Converts to the error of one element on a stream that stays open.
    pub fn to_wire(&self) -> v1::Error {
        v1::Error {
            reason: self.reason.as_str().to_owned(),
            message: self.message.clone(),
            retry_after_ms: self.retry_after.map_or(0, |wait| wait.as_millis().try_into().unwrap_or(u64::MAX)),
            leader: self.leader.map_or(0, NodeId::get),
        }
    }

    /// Converts from the error of one stream element. An unknown reason becomes [`Reason::Internal`].
    pub fn from_wire(error: v1::Error) -> Self {
        let known = Reason::from_text(&error.reason);
        Self {
            reason: known.unwrap_or(Reason::Internal),
            message: if known.is_some() { error.message } else { format!("{}: {}", error.reason, error.message) },
            retry_after: (error.retry_after_ms > 0).then(|| Duration::from_millis(error.retry_after_ms)),
            leader: (error.leader > 0).then(|| NodeId::new(error.leader)),
        }
    }

    /// Converts to the status of a failed call, with `ErrorInfo` and, if there is a retry delay, `RetryInfo`.
    pub fn to_status(&self) -> Status {
        let mut details = ErrorDetails::new();
        let error_code = self.error_code();
        let leader = self.leader.map(|leader| ("leader".to_owned(), leader.to_string()));
        let metadata = leader.into_iter().chain(error_code.map(|code| ("code".to_owned(), code.as_str().to_owned())));
        details.set_error_info(
            self.reason.as_str(),
            ERROR_DOMAIN,
            metadata.collect::<std::collections::HashMap<_, _>>(),
        );
        if let Some(wait) = self.retry_after {
            details.set_retry_info(Some(wait));
        }

        let code = error_code.map_or(self.reason.code(), ErrorCode::grpc_code);
        Status::with_error_details(code, self.message.clone(), details)
    }

    /// Converts from the status of a failed call; `None` if it has no Busbar reason (a transport failure).
    pub fn from_status(status: &Status) -> Option<Self> {
        // tonic refuses a large request before any handler can give a reason.
        if status.code() == Code::ResourceExhausted
            && let Some((_, sizes)) = status.message().split_once("decoded message length too large: ")
        {
            return Some(Self::new(Reason::InvalidArgument, format!("the request is too large: {sizes}")));
        }

        let info = status.get_details_error_info().filter(|info| info.domain == ERROR_DOMAIN)?;
        Some(Self {
            reason: Reason::from_text(&info.reason).unwrap_or(Reason::Internal),
            message: status.message().to_owned(),
            retry_after: status.get_details_retry_info().and_then(|retry| retry.retry_delay),
            leader: info.metadata.get("leader").and_then(|raw| raw.parse().ok()).map(NodeId::new),
        })
    }
}

impl From<Refusal> for Status {
    fn from(refusal: Refusal) -> Self {
        refusal.to_status()
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn refusals_survive_both_wire_forms() {
        for &reason in Reason::ALL {
            let refusal =
                Refusal::new(reason, "why").retry_after(Duration::from_millis(7)).led_by(Some(NodeId::new(3)));
            assert_eq!(Refusal::from_wire(refusal.to_wire()), refusal);
            assert_eq!(Refusal::from_status(&refusal.to_status()).unwrap(), refusal);
        }
    }

    #[test]
    fn the_label_is_shown_once() {
        assert_eq!(Refusal::new(Reason::DiskFull, "why").labeled(), "DISK_FULL: why");
        let denied = ErrorCode::PermissionDenied.refusal("why");
        assert_eq!((denied.label(), denied.labeled().as_str()), ("PERMISSION_DENIED", "PERMISSION_DENIED: why"));
        assert!(denied.denies_access());
        assert!(!ErrorCode::NotFound.refusal("why").denies_access());
    }

    #[test]
    fn unknown_reason_keeps_its_text() {
        let wire = v1::Error { reason: "FROM_2030".into(), message: "x".into(), ..Default::default() };
        let refusal = Refusal::from_wire(wire);
        assert_eq!((refusal.reason, refusal.message.as_str()), (Reason::Internal, "FROM_2030: x"));
    }
}

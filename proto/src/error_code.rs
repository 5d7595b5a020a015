//! Error codes that refine a [`Reason`], which can't gain variants.
//!
//! A [`Refusal`] carries its code at the start of its message (`PERMISSION_DENIED: ...`). So the code survives every
//! wire form, and a client that does not know it still shows it and acts on the reason.

use std::fmt;

use tonic::Code;

use crate::{Reason, Refusal};

macro_rules! error_codes {
    ($($(#[$doc:meta])* $name:ident = $text:literal, $reason:ident, $code:ident;)*) => {
        /// The exact cause of a refusal; `docs/reference/ERRORS.md` lists them.
        ///
        /// ```
        /// use busbar_proto::{ErrorCode, Reason};
        ///
        /// let refusal = ErrorCode::PermissionDenied.refusal("shop may not publish to orders");
        /// assert_eq!(refusal.error_code(), Some(ErrorCode::PermissionDenied));
        /// assert_eq!(refusal.reason, Reason::FailedPrecondition);
        /// ```
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
        #[non_exhaustive]
        pub enum ErrorCode {
            $($(#[$doc])* $name,)*
        }

        impl ErrorCode {
            /// Every code.
            pub const ALL: &[ErrorCode] = &[$(ErrorCode::$name,)*];

            /// The stable text on the wire.
            pub const fn as_str(self) -> &'static str {
                match self { $(Self::$name => $text,)* }
            }

            /// The reason that this code refines.
            pub const fn reason(self) -> Reason {
                match self { $(Self::$name => Reason::$reason,)* }
            }

            /// The gRPC code of a call that fails with this code.
            pub const fn grpc_code(self) -> Code {
                match self { $(Self::$name => Code::$code,)* }
            }
        }
    };
}

// `make manual` copies these comments into `docs/reference/ERRORS.md`.
error_codes! {
    /// The request has neither a token nor a client certificate. Set `BUSBAR_TOKEN`, or `BUSBAR_TLS_CERT` and
    /// `BUSBAR_TLS_KEY`. The client also reports it for a token that it can't get, or won't send without TLS.
    NoCredentials = "NO_CREDENTIALS", FailedPrecondition, Unauthenticated;
    /// The token is malformed or wrong, was rotated, or its user was deleted; or a JWT fails the check that the message
    /// names. Get a new token.
    BadCredentials = "BAD_CREDENTIALS", FailedPrecondition, Unauthenticated;
    /// The JWT or the client certificate has expired, by the node's clock. Get a new one, or give the client a token
    /// source.
    ExpiredCredentials = "EXPIRED_CREDENTIALS", FailedPrecondition, Unauthenticated;
    /// The ACLs do not allow the principal what the message names. `busbar acl check` shows the rule that decides.
    PermissionDenied = "PERMISSION_DENIED", FailedPrecondition, PermissionDenied;
    /// There is no user, ACL rule or policy of that name. List them, and correct the name. In a restore, the URL has no
    /// backup of that cluster.
    NotFound = "NOT_FOUND", FailedPrecondition, NotFound;
    /// A user of that name exists. Choose another name, or rotate its token.
    AlreadyExists = "ALREADY_EXISTS", FailedPrecondition, AlreadyExists;
    /// Another request has changed the policy or the user meanwhile. Look at it again, and repeat the change if it is
    /// still wanted.
    VersionConflict = "VERSION_CONFLICT", FailedPrecondition, Aborted;
    /// A policy's rate limit is reached, or its storage quota is full; the broker is healthy. Wait for the error's
    /// retry delay.
    Throttled = "THROTTLED", Overloaded, ResourceExhausted;
    /// A policy injected this failure in the client, and nothing was sent. The message names the policy.
    FaultInjected = "FAULT_INJECTED", Overloaded, Unavailable;
    /// A batch for a compacted topic has a record without a key, or records whose keys can't be read; or a record has
    /// a key's expiry that is malformed or that the topic does not support. Nothing of the batch is stored.
    InvalidRecord = "INVALID_RECORD", InvalidArgument, InvalidArgument;
    /// A record's timestamp is outside the topic's bounds. Nothing of the batch is stored. Check the clocks, and that
    /// the timestamp is in milliseconds.
    InvalidTimestamp = "INVALID_TIMESTAMP", InvalidArgument, InvalidArgument;
    /// The transaction was aborted: its timeout passed, or an operator or the application asked for it. Do its work
    /// again in a new one.
    TransactionAborted = "TRANSACTION_ABORTED", FailedPrecondition, Aborted;
    /// The request does not fit the state of its transaction, such as an abort after the commit. Resolve the
    /// transaction.
    InvalidTransactionState = "INVALID_TRANSACTION_STATE", FailedPrecondition, FailedPrecondition;
    /// The transactional id is unknown or has expired, or the producer id is not its own. Initialise it again.
    UnknownTransactionalId = "UNKNOWN_TRANSACTIONAL_ID", FailedPrecondition, NotFound;
    /// The timeout is 0 or above `transactions.timeout_max_ms`. Choose another.
    InvalidTransactionTimeout = "INVALID_TRANSACTION_TIMEOUT", InvalidArgument, InvalidArgument;
    /// A participant does not have the outcome of the id's previous transaction yet; the broker is healthy. Retry.
    ConcurrentTransactions = "CONCURRENT_TRANSACTIONS", Overloaded, Unavailable;
    /// `busbar group evict` keeps this member out. Join again at the time that the message names.
    Evicted = "EVICTED", FailedPrecondition, FailedPrecondition;
    /// The member's filter differs from its group's. Use the group's filter or another group, or change the filter with
    /// `busbar group set --filter`.
    FilterMismatch = "FILTER_MISMATCH", InvalidArgument, InvalidArgument;
    /// A side effect of the change would lose what the message names. Avoid that, or repeat the change with
    /// `--allow-data-loss`.
    WouldLoseData = "WOULD_LOSE_DATA", FailedPrecondition, FailedPrecondition;
    /// The leader has space, but the replicas that it needs for a quorum have nearly full disks. Free some space on the
    /// nodes that `busbar cluster status` shows as full.
    QuorumDiskFull = "QUORUM_DISK_FULL", DiskFull, ResourceExhausted;
    /// The partition has reached the size limit of a topic that keeps its records until groups have finished them; the
    /// broker is healthy. Run those groups, lower the minimum age, or raise the limit.
    TopicFull = "TOPIC_FULL", DiskFull, ResourceExhausted;
}

impl ErrorCode {
    /// A refusal with this code and its reason.
    pub fn refusal(self, message: impl fmt::Display) -> Refusal {
        Refusal::new(self.reason(), format!("{}: {message}", self.as_str()))
    }

    /// Whether the caller lacks credentials or a right. A retry with the same credentials fails again.
    pub const fn denies_access(self) -> bool {
        matches!(self, Self::NoCredentials | Self::BadCredentials | Self::ExpiredCredentials | Self::PermissionDenied)
    }

    pub(crate) fn of(refusal: &Refusal) -> Option<Self> {
        let (text, _) = refusal.message.split_once(": ")?;
        Self::ALL.iter().copied().find(|code| code.as_str() == text && code.reason() == refusal.reason)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn codes_survive_both_wire_forms() {
        for &code in ErrorCode::ALL {
            let refusal = code.refusal("why");
            let status = refusal.to_status();
            assert_eq!(status.code(), code.grpc_code());
            assert_eq!(Refusal::from_status(&status).and_then(|refusal| refusal.error_code()), Some(code));
            assert_eq!(Refusal::from_wire(refusal.to_wire()).error_code(), Some(code));
            assert!(refusal.reason.has_no_side_effects());
        }
    }

    #[test]
    fn a_code_counts_only_with_its_reason() {
        assert_eq!(Refusal::new(Reason::InvalidName, "PERMISSION_DENIED: is no name").error_code(), None);
    }
}

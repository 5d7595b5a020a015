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

error_codes! {
    /// The cluster requires a token or a client certificate, and the request has neither.
    NoCredentials = "NO_CREDENTIALS", FailedPrecondition, Unauthenticated;
    /// The token is wrong, or was revoked.
    BadCredentials = "BAD_CREDENTIALS", FailedPrecondition, Unauthenticated;
    /// The token or the client certificate has expired.
    ExpiredCredentials = "EXPIRED_CREDENTIALS", FailedPrecondition, Unauthenticated;
    /// The ACLs do not allow the principal to do this.
    PermissionDenied = "PERMISSION_DENIED", FailedPrecondition, PermissionDenied;
    /// No user, ACL rule or policy of that name.
    NotFound = "NOT_FOUND", FailedPrecondition, NotFound;
    /// A user of that name exists.
    AlreadyExists = "ALREADY_EXISTS", FailedPrecondition, AlreadyExists;
    /// The policy was changed since the caller read it.
    VersionConflict = "VERSION_CONFLICT", FailedPrecondition, Aborted;
    /// A policy's limit is reached. It says nothing about the broker's health.
    Throttled = "THROTTLED", Overloaded, ResourceExhausted;
    /// A policy injected this failure in the client; nothing was sent.
    FaultInjected = "FAULT_INJECTED", Overloaded, Unavailable;
    /// A batch for a compacted topic has a record without a key, or records whose keys can't be read.
    InvalidRecord = "INVALID_RECORD", InvalidArgument, InvalidArgument;
    /// A batch has a record whose timestamp is outside the topic's bounds.
    InvalidTimestamp = "INVALID_TIMESTAMP", InvalidArgument, InvalidArgument;
    /// The coordinator has aborted the transaction: its timeout has passed, or an operator asked for it.
    TransactionAborted = "TRANSACTION_ABORTED", FailedPrecondition, Aborted;
    /// The request does not fit the state of its transaction, such as a batch after its end.
    InvalidTransactionState = "INVALID_TRANSACTION_STATE", FailedPrecondition, FailedPrecondition;
    /// The transactional id is unknown or has expired, or it has another producer id.
    UnknownTransactionalId = "UNKNOWN_TRANSACTIONAL_ID", FailedPrecondition, NotFound;
    /// The timeout for transactions is outside the cluster's bounds.
    InvalidTransactionTimeout = "INVALID_TRANSACTION_TIMEOUT", InvalidArgument, InvalidArgument;
    /// The id's previous transaction is still ending. It says nothing about the broker's health.
    ConcurrentTransactions = "CONCURRENT_TRANSACTIONS", Overloaded, Unavailable;
    /// An operator has evicted the member, and its ban has not ended.
    Evicted = "EVICTED", FailedPrecondition, FailedPrecondition;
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

//! Errors of reads by key and conditional publishes.

use busbar_proto::{Reason, Refusal, keys::Version};
use bytes::Bytes;

use crate::cluster::error::ClientError;

/// A call of [`Keys`](crate::Keys) failed.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum KeyError {
    /// A condition does not hold. Nothing was stored, and nothing will be.
    #[error("CONDITION_FAILED: {}", mismatch_text(.key, .current.as_ref()))]
    Mismatch {
        /// The key of the condition.
        key: Bytes,
        /// The key's version; `None` if the key is absent.
        current: Option<Version>,
    },
    /// The records may have been stored, or may still be. Read the key to learn more.
    #[error(transparent)]
    Unknown(ClientError),
    /// Nothing was stored, or a read failed.
    #[error(transparent)]
    Failed(ClientError),
    /// A record does not have the type that was asked for.
    #[error("the record at version {version}: {reason}")]
    Decode {
        /// The record's version.
        version: Version,
        /// What is wrong with the record.
        reason: String,
    },
    /// The keys of a list or a watch have outgrown [its limit](crate::KeyList::memory_bytes).
    #[error(
        "{keys} matching keys take more than {limit} bytes; use a longer prefix, list in pages, or raise memory_bytes"
    )]
    TooLarge {
        /// The keys that had matched so far.
        keys: usize,
        /// The limit, in bytes.
        limit: usize,
    },
}

impl KeyError {
    /// Whether the same call may succeed later.
    pub fn is_retryable(&self) -> bool {
        matches!(self, Self::Unknown(error) | Self::Failed(error) if error.is_retryable())
    }

    /// Whether it is certain that nothing was stored.
    pub fn has_no_side_effects(&self) -> bool {
        !matches!(self, Self::Unknown(_))
    }

    /// The error's code, if it has one.
    pub fn reason(&self) -> Option<Reason> {
        match self {
            Self::Mismatch { .. } => Some(Reason::ConditionFailed),
            Self::Unknown(error) | Self::Failed(error) => error.reason(),
            Self::Decode { .. } | Self::TooLarge { .. } => None,
        }
    }

    /// The error for spans and metrics, which must not show a key.
    pub(crate) fn to_refusal(&self) -> Refusal {
        match self {
            Self::Mismatch { .. } => Refusal::new(Reason::ConditionFailed, "a condition does not hold"),
            Self::Unknown(error) | Self::Failed(error) => error.clone().into_refusal(),
            Self::Decode { .. } | Self::TooLarge { .. } => Refusal::new(Reason::InvalidArgument, self.to_string()),
        }
    }
}

fn mismatch_text(key: &[u8], current: Option<&Version>) -> String {
    let key = String::from_utf8_lossy(key);
    match current {
        Some(version) => format!("key {key:?} is at version {version}; nothing was stored"),
        None => format!("key {key:?} is absent; nothing was stored"),
    }
}

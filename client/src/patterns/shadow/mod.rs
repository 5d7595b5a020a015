//! A follower of one topic's log that copies a share of its records to another topic, once each.
//!
//! ```text
//!   source ──▶ sample ──▶ one batch per partition ──▶ target       each copy names its original
//!                                  └─ every few seconds ──▶ journal      a checkpoint: positions in source and target
//!   start: fence ▸ read the last checkpoint ▸ read the target from there ▸ continue behind the newest copies
//! ```
//! | module | job |
//! |---|---|
//! | `builder` | options; finds out where to continue |
//! | `follower` | the loop |
//! | `copy` | which records are copied, and how (pure) |
//! | `scope` | the records of `busbar topic copy`, in place of a sample (pure) |
//! | `rerouting` | copies that go to the partitions of their keys |
//! | `checkpoint` | the journal's records (pure) |
//! | `former_journals` | the checkpoints from before a rename of either topic |
//! | `baselines` | where to go back to if a restore has lost copies (pure) |
//!
//! Invariants: the copies of a source partition are stored in order and without gaps, so the newest identifies the
//! others. Every copy that a checkpoint does not cover lies behind its positions in the target.

mod baselines;
mod builder;
mod checkpoint;
mod copy;
mod follower;
mod former_journals;
mod rerouting;
mod scope;

pub use self::{
    builder::ShadowBuilder,
    follower::{ShadowFollower, ShadowStats},
    scope::CopyScope,
};
use super::resumable::Undelivered;
use crate::error::{ClientError, ConsumeError};

/// Why a [`ShadowFollower`] did not start, or has stopped. The next follower continues from the same place.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ShadowError {
    /// A call to the cluster failed.
    #[error(transparent)]
    Client(#[from] ClientError),
    /// A topic can't be read.
    #[error(transparent)]
    Read(#[from] ConsumeError),
    /// Another follower copies between the same topics now.
    #[error("another follower of these two topics has taken over")]
    Fenced,
    /// A copy or a checkpoint was not stored.
    #[error("{what} was not stored: {source}")]
    Store {
        /// The copy or checkpoint that was not stored.
        what: String,
        /// The producer's error.
        source: Box<dyn std::error::Error + Send + Sync>,
    },
    /// Something else writes to the topic that has the journal's name.
    #[error("the last record of topic {0:?} is no checkpoint of a shadow follower")]
    Journal(String),
}

impl ShadowError {
    fn undelivered(what: String, error: Undelivered) -> Self {
        match error {
            _ if error.is_fenced() => Self::Fenced,
            Undelivered::Refused(error) => Self::Store { what, source: Box::new(error) },
            Undelivered::Failed(error) => Self::Store { what, source: error },
        }
    }
}

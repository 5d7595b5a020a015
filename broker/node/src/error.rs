//! The errors that keep a node from starting.

use std::io;

use busbar_broker::tls::LoadError;
use busbar_env::{StateError, descriptors::LimitTooLow};
use busbar_raft::GroupError;
use busbar_storage::OpenError;

/// Why a node did not start. Each message says what failed, where, and what to do.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// A file or socket operation failed.
    #[error("{0}")]
    Io(#[from] io::Error),
    /// A certificate file can't be used.
    #[error(transparent)]
    Tls(#[from] LoadError),
    /// The log engine did not open.
    #[error("{0}")]
    Log(#[from] OpenError),
    /// The state store did not open.
    #[error(
        "{0}; keep the `state` directory, because partitions with retention can't be read without it. Check the disk and \
         its free space, and give this user read and write access to the whole data directory"
    )]
    State(#[from] StateError),
    /// The catalog's Raft group did not start.
    #[error("{0}")]
    Group(#[from] GroupError),
    /// The data directory belongs to another node or cluster.
    #[error(
        "the data directory {dir} belongs to {found}, but this is {configured}: correct node.id and cluster.name, or \
         set node.data_dir to this node's own directory"
    )]
    WrongDataDir {
        /// The directory's path.
        dir: String,
        /// The node and cluster that own it.
        found: String,
        /// The configured node and cluster.
        configured: String,
    },
    /// The process's limit of open files is too low.
    #[error(transparent)]
    Descriptors(#[from] LimitTooLow),
    /// The cluster did not accept this node.
    #[error("can't join the cluster through {addresses}: {message}")]
    Join {
        /// The addresses that were tried.
        addresses: String,
        /// The last error.
        message: String,
    },
}

//! The engine's errors, one enum per operation.
//!
//! A torn tail, corruption and an I/O failure are handled differently. A torn tail is not an error (see
//! [`crate::RecoveryReport`]). Corruption is never resolved by dropping data. A failed write or sync of appended
//! entries is fatal for the process. A failed read, repair or rewrite is returned to the caller.

use std::io;
use std::path::PathBuf;

use crate::types::GroupId;

/// Why a log directory could not be opened.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// Another process, or another engine in this process, has locked the directory.
    #[error("{} is in use by another process: stop it, or use another data directory", .0.display())]
    Locked(PathBuf),
    /// Data that was durable is damaged. Nothing on disk was changed.
    #[error(
        "{location} is damaged: {detail}; keep the directory, which may hold the only copy of some records. If its \
         partitions have replicas on other nodes, replace this node with a new one"
    )]
    Corrupt {
        /// File and position.
        location: String,
        /// What was expected there.
        detail: String,
    },
    /// A file has an unknown format version.
    #[error(
        "{location} has format version {found}, this binary reads {known}: use the binary that wrote it, or a newer one"
    )]
    Version {
        /// File.
        location: String,
        /// Version found.
        found: u32,
        /// Version that this binary supports.
        known: u32,
    },
    /// Options are out of bounds. The text lists every violation.
    #[error("log options: {0}")]
    Options(String),
    /// The group was removed and its files are not deleted yet. Try again later.
    #[error("group {0} was removed from this node, and its files are not deleted yet")]
    Removed(GroupId),
    /// The snapshot at the start of a journal file has no space for another group.
    #[error("{groups} groups do not fit into one journal file: raise the journal's file size")]
    TooManyGroups {
        /// Number of groups.
        groups: usize,
    },
    /// The engine failed earlier, or was closed.
    #[error("the log engine is stopped: {0}")]
    Stopped(String),
    /// An I/O error.
    #[error("cannot {action} {}: {source}{}", path.display(), advice(source))]
    Io {
        /// The operation that failed, as a verb.
        action: &'static str,
        /// File or directory.
        path: PathBuf,
        /// Cause.
        source: io::Error,
    },
}

impl OpenError {
    pub(crate) fn io(action: &'static str, path: impl Into<PathBuf>) -> impl FnOnce(io::Error) -> OpenError {
        let path = path.into();
        move |source| OpenError::Io { action, path, source }
    }
}

/// Whether a file's owner, its mode or its mount forbids an access.
pub(crate) fn is_forbidden(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::PermissionDenied | io::ErrorKind::ReadOnlyFilesystem)
}

/// What an operator can do about an I/O error, as the end of its message.
pub(crate) fn advice(error: &io::Error) -> &'static str {
    if is_forbidden(error) { "; give this user read and write access to the whole data directory" } else { "" }
}

/// Whether a file, or a directory above it, is gone.
pub(crate) fn is_missing(error: &io::Error) -> bool {
    use io::ErrorKind::{NotADirectory, NotFound, StaleNetworkFileHandle};
    matches!(error.kind(), NotFound | NotADirectory | StaleNetworkFileHandle)
}

/// Like [`advice`], for an error that stops a running engine. A write may miss a file before the file watch does.
pub(crate) fn advice_after_stop(error: &io::Error) -> &'static str {
    if !is_missing(error) {
        return advice(error);
    }
    "; a file was removed, replaced or truncated while the node ran. Put back what was moved or unmounted, and start \
     the node again: it repairs the loss from other replicas, or says what to do"
}

/// Why a write was rejected. Nothing was changed, and the callback will not be called.
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
pub enum AppendError {
    /// The entries are not contiguous with the log's end or with each other, or an index is 2^63 or more.
    #[error("group {group}: entry {found} does not follow the log, which continues at {expected}")]
    NotContiguous {
        /// Group.
        group: GroupId,
        /// Index expected.
        expected: u64,
        /// Index given.
        found: u64,
    },
    /// An entry's mark is below the previous entry's mark.
    #[error("group {group}: the mark of entry {index} decreases from {before} to {found}")]
    MarkDecreased {
        /// Group.
        group: GroupId,
        /// Entry.
        index: u64,
        /// The previous entry's mark.
        before: u64,
        /// The mark of the rejected entry.
        found: u64,
    },
    /// A truncation would remove committed entries.
    #[error("group {group}: cannot truncate after {after:?}: entries up to {committed} are committed")]
    BelowCommitted {
        /// Group.
        group: GroupId,
        /// Last index to keep.
        after: Option<u64>,
        /// Committed index.
        committed: u64,
    },
    /// An entry is too large for the journal, or its head is longer than its payload.
    #[error("group {group}: entry {index} has {bytes} bytes; the limit is {limit}")]
    TooLarge {
        /// Group.
        group: GroupId,
        /// Entry.
        index: u64,
        /// The size of the entry's payload.
        bytes: usize,
        /// The largest payload size allowed.
        limit: usize,
    },
    /// The journal's queue stayed at its hard cap for `append_wait`.
    #[error("the journal queue is full ({queued} bytes): the disk is too slow or has no free space")]
    Overloaded {
        /// Bytes queued.
        queued: usize,
    },
    /// The group was removed.
    #[error("group {0} was removed from this node")]
    Removed(GroupId),
    /// The engine failed earlier, or was closed.
    #[error("the log engine is stopped: {0}")]
    Stopped(String),
}

impl From<AppendError> for io::Error {
    fn from(error: AppendError) -> io::Error {
        let kind = match error {
            AppendError::Overloaded { .. } => io::ErrorKind::WouldBlock,
            AppendError::Stopped(_) | AppendError::Removed(_) => io::ErrorKind::BrokenPipe,
            _ => io::ErrorKind::InvalidInput,
        };
        io::Error::new(kind, error)
    }
}

/// Why entries could not be read.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    /// The index is below the log's start.
    #[error("the log begins at {first}")]
    Purged {
        /// First readable index.
        first: u64,
    },
    /// The index is at or beyond the log's end.
    #[error("the log ends before {next}")]
    BeyondEnd {
        /// Index the next entry will get.
        next: u64,
    },
    /// Stored bytes fail their checksum. The entry is never served; it must come from a peer.
    #[error("group {group}: entry {index} is damaged at {location}; it must be repaired from another replica")]
    Corrupt {
        /// Group.
        group: GroupId,
        /// First index that cannot be read.
        index: u64,
        /// File and position.
        location: String,
    },
    /// The group was removed, or the engine was stopped.
    #[error("the log of group {group} is unavailable: {why}")]
    Gone {
        /// Group.
        group: GroupId,
        /// Cause.
        why: String,
    },
    /// An I/O error.
    #[error("cannot read the log of group {group}: {source}")]
    Io {
        /// Group.
        group: GroupId,
        /// Cause.
        source: io::Error,
    },
}

/// Why a repair failed.
#[derive(Debug, thiserror::Error)]
pub enum RepairError {
    /// A recent attempt failed, and its backoff has not expired.
    #[error("group {0}: the last repair attempt found no intact copy on another replica; retrying after a delay")]
    BackingOff(GroupId),
    /// The file could not be read.
    #[error(transparent)]
    Read(#[from] ReadError),
    /// The segment could not be rewritten.
    #[error(transparent)]
    Rewrite(#[from] RewriteError),
    /// The intact copy could not be written.
    #[error("cannot repair the log of group {group}: {source}")]
    Io {
        /// Group.
        group: GroupId,
        /// Cause.
        source: io::Error,
    },
    /// The group was removed, or the engine was stopped.
    #[error("the log of group {0} was removed or closed")]
    Gone(GroupId),
}

/// Why a segment was not rewritten. The segment is unchanged and still readable.
#[derive(Debug, thiserror::Error)]
pub enum RewriteError {
    /// No sealed segment starts at that index, or the segment was deleted during the rewrite.
    #[error("group {group}: no sealed segment begins at entry {first}")]
    Missing {
        /// Group.
        group: GroupId,
        /// First index requested.
        first: u64,
    },
    /// Stored bytes fail their checksum, so they are not copied.
    #[error("group {group}: the segment is damaged at {location} and was not rewritten")]
    Damaged {
        /// Group.
        group: GroupId,
        /// File and position.
        location: String,
    },
    /// An entry's new payload is too large for the journal, or its head is longer than the payload.
    #[error("group {group}: the new payload of entry {index} ({bytes} bytes) is too large, or shorter than its head")]
    BadPayload {
        /// Group.
        group: GroupId,
        /// Entry.
        index: u64,
        /// The size of the new payload.
        bytes: usize,
    },
    /// An I/O error, usually a full disk.
    #[error("cannot rewrite a segment of group {group}: {source}")]
    Io {
        /// Group.
        group: GroupId,
        /// Cause.
        source: io::Error,
    },
    /// The group was removed, or the engine was stopped.
    #[error("the log of group {0} was removed or closed")]
    Gone(GroupId),
}

impl From<ReadError> for io::Error {
    fn from(error: ReadError) -> io::Error {
        match error {
            ReadError::Io { source, .. } => source,
            ReadError::Corrupt { .. } => io::Error::new(io::ErrorKind::InvalidData, error),
            ReadError::Gone { .. } => io::Error::new(io::ErrorKind::BrokenPipe, error),
            ReadError::Purged { .. } | ReadError::BeyondEnd { .. } => io::Error::new(io::ErrorKind::NotFound, error),
        }
    }
}

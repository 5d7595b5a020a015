//! The log engine's basic types: group, position, entry, vote, and the values that its API exchanges.
//!
//! These types do not depend on files, Raft or topics. A group is a number, and an entry is bytes at a position in that
//! group's log.

use std::future::Future;
use std::ops::Range;
use std::pin::Pin;

use bytes::Bytes;

/// Entry indexes and file generations are below this limit. No log reaches it, so a larger value on disk is damage.
/// Incrementing a value that was read from disk therefore never overflows.
pub(crate) const INDEX_LIMIT: u64 = 1 << 63;

/// One replicated log on this node. Ids are chosen by the caller.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct GroupId(pub u64);

impl std::fmt::Display for GroupId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

/// The term and index of an entry. Ordered by term, then index.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Position {
    /// Term of the leader that created the entry.
    pub term: u64,
    /// Index in the group's log.
    pub index: u64,
}

/// One log entry. The engine never looks into `payload`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// Term of the leader that created the entry.
    pub term: u64,
    /// Index in the group's log.
    pub index: u64,
    /// The caller's own tag; stored and returned, never interpreted.
    pub kind: u8,
    /// A number the log can be searched by; never decreases along a group's log.
    pub mark: u64,
    /// Milliseconds since the Unix epoch, by the caller's clock; the log can be searched by it.
    pub time_ms: i64,
    /// How many leading bytes of `payload` a [`ReadMode::HeadOnly`] read returns.
    pub head_len: u32,
    /// The head, then the body.
    pub payload: Bytes,
}

impl Entry {
    /// Term and index together.
    pub fn position(&self) -> Position {
        Position { term: self.term, index: self.index }
    }

    /// Memory charged for holding this entry: the payload plus a flat amount for the bookkeeping around it.
    pub(crate) fn cost(&self) -> usize {
        self.payload.len() + 160
    }

    /// The same entry with the body dropped and the head copied out, so that a large buffer is not kept alive by it.
    pub(crate) fn head_only(&self) -> Entry {
        let head = self.payload.get(..self.head_len as usize).unwrap_or(&self.payload);
        Entry { payload: Bytes::copy_from_slice(head), ..self.clone() }
    }
}

/// A stored Raft vote: the highest term seen, the node voted for, and whether a quorum confirmed that leader.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Vote {
    /// Term voted in.
    pub term: u64,
    /// Node voted for.
    pub node: u64,
    /// True once a quorum granted the vote.
    pub committed: bool,
}

/// What a log holds at one moment.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LogState {
    /// First readable index; `None` when the log holds no entry.
    pub first: Option<u64>,
    /// Last entry; when the log holds none, the same as `purged`.
    pub last: Option<Position>,
    /// Everything up to here was purged.
    pub purged: Option<Position>,
    /// Mark of the last entry; `None` when the log holds no entry.
    pub last_mark: Option<u64>,
}

/// How much of each entry a read returns.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReadMode {
    /// The whole payload.
    Full,
    /// Only the first `head_len` bytes of the payload.
    HeadOnly,
}

/// A range of bytes in one entry's payload.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Part {
    /// The entry's index.
    pub index: u64,
    /// Offsets in the payload, which starts with the head.
    pub range: Range<u32>,
}

/// One segment of a group's log, for retention decisions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SegmentInfo {
    /// The index of the segment's first entry.
    pub first_index: u64,
    /// The index of the segment's last entry.
    pub last_index: u64,
    /// The term of the segment's last entry.
    pub last_term: u64,
    /// The mark of the segment's first entry.
    pub first_mark: u64,
    /// The mark of the segment's last entry.
    pub last_mark: u64,
    /// Bytes on disk.
    pub bytes: u64,
    /// The largest `time_ms` of the segment's entries; `i64::MAX` if damage has made it unknown.
    pub last_time_ms: i64,
    /// True when no more entries will be added to the segment.
    pub sealed: bool,
}

/// An entry's replacement payload in a segment rewrite. The entry's other fields are kept.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NewPayload {
    /// How many leading bytes make the head.
    pub head_len: u32,
    /// The head, then the body.
    pub payload: Bytes,
}

/// Chooses the new payload of each entry of a segment, once and in order; `None` keeps the entry unchanged. Runs on the
/// maintenance thread and must not block.
pub type RewriteFn = Box<dyn FnMut(&Entry) -> Option<NewPayload> + Send>;

/// The result of a segment rewrite.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RewriteReport {
    /// Number of entries with a new payload. If zero, the segment was not changed.
    pub entries: u64,
    /// Bytes on disk before.
    pub bytes_before: u64,
    /// Bytes on disk now.
    pub bytes_after: u64,
}

/// A callback that is called exactly once, on the journal thread, when its operation is durable or has failed
/// permanently. The callback must be short and must not block, because every group's next write waits for it.
pub type FlushCallback = Box<dyn FnOnce(Result<(), std::io::Error>) + Send>;

/// Counters of one engine since it was opened. Bytes and counts, times in microseconds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct EngineStats {
    /// Durable flushes of the journal.
    pub syncs: u64,
    /// The flushes that used direct I/O: one disk operation instead of a write and a sync.
    pub direct_writes: u64,
    /// Bytes of parts that were read with direct I/O.
    pub direct_read_bytes: u64,
    /// Bytes written to the journal.
    pub journal_bytes: u64,
    /// The part of `journal_bytes` that holds new entries.
    pub entry_bytes: u64,
    /// Frames written to the journal.
    pub frames: u64,
    /// Journal files in the ring, spares included.
    pub files: u64,
    /// Bytes moved from the journal into segments.
    pub retired_bytes: u64,
    /// Bytes written by segment rewrites.
    pub rewritten_bytes: u64,
    /// Bytes of entries in journal files that were promoted to segments.
    pub promoted_bytes: u64,
    /// Bytes of entries appended to the journal again, to recycle an old file or to repair them.
    pub relocated_bytes: u64,
    /// Bytes held by the tail cache.
    pub cache_bytes: u64,
    /// Bytes waiting for the journal's writer.
    pub queue_bytes: u64,
    /// Longest flush, in microseconds.
    pub sync_us_max: u64,
    /// All flushes together, in microseconds; divide by `syncs` for the mean.
    pub sync_us_total: u64,
    /// Element `n` counts the flushes of at most 2^n microseconds that no earlier element counts.
    pub syncs_by_duration: [u64; 32],
    /// Times the writer had to wait for a free journal file.
    pub stalls: u64,
    /// Batches that ended early, so that light groups wait less.
    pub short_batches: u64,
    /// Damaged entries that were repaired.
    pub repaired: u64,
}

/// A request for copies of damaged entries.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RepairRequest {
    /// The group.
    pub group: GroupId,
    /// The indexes of the damaged entries.
    pub indexes: Range<u64>,
    /// The term of the damaged entries, or `None` if the term is lost too. In that case only committed entries are
    /// accepted.
    pub term: Option<u64>,
}

/// One replica's response to a [`RepairRequest`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RepairData {
    /// Contiguous entries from the first requested index. May be fewer than requested.
    pub entries: Vec<Entry>,
    /// The last index that the replica knows to be committed.
    pub committed: u64,
}

/// Fetches copies of entries from the other replicas.
pub trait RepairSource: Send + Sync + 'static {
    /// Sends the request to all other replicas. Resolves within a few seconds, with the responses received by then.
    fn fetch(&self, wanted: RepairRequest) -> Pin<Box<dyn Future<Output = Vec<RepairData>> + Send>>;
}

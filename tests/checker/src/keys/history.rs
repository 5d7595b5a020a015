//! What the clients of one partition with a key index have observed. Times only order events, and no two are equal.

use std::ops::Range;

/// The calls on one partition, and what it stores after them. Neither retention nor a trim has removed a record.
#[derive(Clone, Debug, Default)]
pub struct History {
    /// Whether compaction may have removed records.
    pub is_compacted: bool,
    /// In any order.
    pub calls: Vec<Call>,
    /// The clients' records that a consumer has read after the last call, with their offsets.
    pub log: Vec<(u64, Record)>,
    /// The leader's tombstones that any consumer has seen, in any order and perhaps several times.
    pub expiries: Vec<Expiry>,
    /// The offset at which that consumer has stopped.
    pub end: u64,
}

/// A value or a tombstone.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Record {
    /// No two records that were sent have the same id.
    pub id: u64,
    /// The number of its key.
    pub key: u32,
    /// Whether the record makes its key absent.
    pub is_tombstone: bool,
    /// Whether the leader ends the value.
    pub lifetime: Lifetime,
}

/// When a value's key expires. The nodes' clocks differ and jump, so only what holds by every clock is checked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lifetime {
    /// Not during the run.
    Unlimited,
    /// At any time.
    Limited,
    /// Long before the run, so no response may name the value.
    Over,
}

/// A tombstone with which a leader has ended an expired key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Expiry {
    /// The tombstone's offset.
    pub offset: u64,
    /// The number of its key.
    pub key: u32,
    /// The offset of the value that it names as expired.
    pub version: u64,
}

/// A statement about a key: a condition, or a response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeyState {
    /// The number of the key.
    pub key: u32,
    /// The offset of the key's last record, or `None` if the key is absent.
    pub version: Option<u64>,
}

/// A call with its result. A read that has failed is left out.
#[derive(Clone, Debug)]
pub struct Call {
    /// From before the request until after the response.
    pub time: Range<u64>,
    /// The request and the response.
    pub op: Op,
}

/// The kinds of calls.
#[derive(Clone, Debug)]
pub enum Op {
    /// A plain or a conditional publish.
    Write(Write),
    /// A read of a version.
    Version(KeyState),
    /// A read of a key, which has returned this record at this offset, or none.
    Get(u32, Option<(u64, Record)>),
    /// A read of one page of a key's history.
    Page(Page),
}

/// A publish of one batch.
#[derive(Clone, Debug)]
pub struct Write {
    /// At least one.
    pub records: Vec<Record>,
    /// What must hold directly before the first record.
    pub conditions: Vec<KeyState>,
    /// What the client has reported.
    pub outcome: Outcome,
}

/// How a publish has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The last record is at this offset.
    Stored(u64),
    /// Nothing was stored, because a key was in this state.
    Mismatch(KeyState),
    /// Nothing was stored, for another reason.
    Refused,
    /// The records may be stored at any time after the call's start.
    Unknown,
}

/// A page of a key's history.
#[derive(Clone, Debug)]
pub struct Page {
    /// The key, and the version that came with the page.
    pub current: KeyState,
    /// The offsets that were asked for. In a compacted topic, these must be all.
    pub offsets: Range<u64>,
    /// The order that was asked for.
    pub newest_first: bool,
    /// The records with their offsets, as they were returned.
    pub records: Vec<(u64, Record)>,
    /// Whether the page has announced another.
    pub has_more: bool,
}

/// A time in which a client that was not frozen has believed that it holds a lock.
#[derive(Clone, Debug)]
pub struct Hold {
    /// From the acquisition until the signal of a loss, or until the holder gives the lock up.
    pub time: Range<u64>,
    /// The fencing token.
    pub token: u64,
}

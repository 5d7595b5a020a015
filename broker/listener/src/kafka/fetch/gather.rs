//! The reads of one Fetch request.
//!
//! ```text
//!   check each partition ──▶ read those with records ──▶ enough, an error, or out of time ──▶ respond
//!            ▲                                              └─ otherwise: wait for any of them ─┐
//!            └──────────────────────────────────────────────────────────────────────────────────┘
//! ```
//! Rights and leadership are checked again after each wait. The first batch of a response is sent even if it exceeds
//! the client's limits, so that a consumer always advances (KIP-74).
//!
//! A *slot* is what the connection remembers about a partition between requests, and a [`Part`] is that partition's
//! share of this response. Holding a large batch in memory takes a turn; few are granted at a time.

use std::{collections::HashSet, sync::Arc, time::Duration};

use busbar_broker::service::{
    fetch::{Allowance, CONTACT_CHECK_INTERVAL, Cursor, FOLLOWER_LAG_WAIT, Isolation, Read, guarded, may_be_large},
    topic_lookup::{AllowedTopic, Confirmations, TopicKey},
};
use busbar_env::net::Pinned;
use busbar_kafka::{
    ErrorCode, Records,
    messages::{FetchRequest, fetch::AbortedTransaction},
};
use busbar_machine::catalog::Access;
use busbar_proto::{Offset, Reason, Refusal, batch::HEADER_BYTES};
use futures::{FutureExt as _, StreamExt as _, stream::FuturesUnordered};
use tokio::sync::Semaphore;

use super::{
    READ_COMMITTED, hidden,
    racks::{self, ClientRack, Redirects},
    session::FetchSlot,
};
use crate::{
    connection::tracker::{PoolKind, Reservation, TrackedConnection, Turn},
    kafka::{Call, throttle_time, topics},
};

/// The most bytes in a response, whatever the client allows.
const RESPONSE_BYTES_MAX: usize = 16 << 20;
/// A response takes at most this fraction (1/n) of the node's spare memory for responses, or else the minimum. Consumers
/// leave a response unread while they work on the one before, and would be evicted for that if they filled the memory.
const SPARE_MEMORY_DIVISOR: usize = 4;
const RESPONSE_BYTES_MIN: usize = 256 << 10;
/// The most partitions of one request that are read at a time.
const READS_MAX: usize = 8;
/// The reads of one request use at most half of the cores, or every thread that a publish wakes would queue behind
/// them. Reads that take longer than this probably wait for the disk, and the others then start too.
const CORE_WAIT: Duration = Duration::from_millis(10);
/// Other tasks run after a read of this size from memory, which was verified on the runtime's thread.
const YIELD_BYTES: usize = 128 << 10;
/// How long a request with many elements waits for records while others wait for its memory. Without this, such
/// consumers would poll in a busy loop.
pub(in crate::kafka) const CONTENDED_WAIT: Duration = Duration::from_millis(250);

/// The bytes that the next response of a connection may have.
pub(in crate::kafka) fn response_bytes_max(tracked: &TrackedConnection) -> usize {
    (tracked.spare_response_bytes() / SPARE_MEMORY_DIVISOR).clamp(RESPONSE_BYTES_MIN, RESPONSE_BYTES_MAX)
}

/// What one partition contributes to the response.
pub(super) struct Part<'a> {
    /// The position of the slot.
    pub(super) at: usize,
    pub(super) slot: &'a mut FetchSlot,
    pub(super) error: Option<ErrorCode>,
    /// The node that the client should read from instead.
    pub(super) read_replica: Option<i32>,
    /// The log start, the last stable offset and the high watermark.
    pub(super) bounds: Option<(Offset, Offset, Offset)>,
    pub(super) records: Records,
    /// The bytes of each hole in `records`.
    pub(super) pinned: Vec<Pinned>,
    pub(super) aborted: Vec<AbortedTransaction>,
    /// The offset after the records. A negative offset of the client's becomes one that is out of range.
    position: Offset,
    /// The bytes that are worth reading now.
    readable: Option<usize>,
    /// Whether a size limit has ended this partition's reads.
    is_full: bool,
}

impl<'a> Part<'a> {
    pub(super) fn new(at: usize, slot: &'a mut FetchSlot) -> Self {
        Self {
            at,
            position: Offset::new(slot.wanted.fetch_offset.cast_unsigned()),
            slot,
            error: None,
            read_replica: None,
            bounds: None,
            records: Records::new(),
            pinned: Vec::new(),
            aborted: Vec::new(),
            readable: None,
            is_full: false,
        }
    }

    /// Whether the partition had records to read, and the response has none of them.
    pub(super) fn is_passed_over(&self) -> bool {
        self.readable.is_some() && self.records.is_empty()
    }

    fn room(&self) -> usize {
        non_negative(self.slot.wanted.partition_max_bytes).saturating_sub(self.records.len())
    }

    /// Whether the client must act before it can get more.
    fn is_final(&self) -> bool {
        self.error.is_some() || self.read_replica.is_some()
    }

    fn is_on_follower(&self) -> bool {
        self.slot.cursor.as_ref().is_some_and(|cursor| cursor.is_follower())
    }

    fn fail(&mut self, code: ErrorCode) {
        self.error = Some(code);
        self.readable = None;
        self.records = Records::new();
        self.pinned.clear();
        self.aborted.clear();
    }

    /// Whether the reads have passed only offsets whose batches are aborted or removed.
    fn has_gap(&self) -> bool {
        let has_advanced = self.position.get() > self.slot.wanted.fetch_offset.cast_unsigned();
        has_advanced && self.records.is_empty() && !self.is_final()
    }

    /// Whether a gap is worth a response. A client that ignores an empty batch would poll in a busy loop.
    fn has_new_gap(&self) -> bool {
        self.has_gap() && self.slot.empty_at != Some(self.slot.wanted.fetch_offset)
    }

    /// Adds a placeholder batch that moves the client past a gap. The client would otherwise fetch the same offset
    /// forever.
    fn fill_gap(&mut self) {
        let Some(cursor) = self.slot.cursor.as_ref().filter(|_| self.has_gap()) else { return };
        // Send a transaction marker only in a partition that has markers anyway: a client that knows no transactions
        // takes one for a record.
        if cursor.replica().read_state(|state| state.last_marker().is_some()) {
            self.records.extend([hidden::marker_before(self.position)]);
        } else {
            let from = self.slot.wanted.fetch_offset;
            self.records.extend([hidden::empty_batch(Offset::new(from.cast_unsigned())..self.position)]);
            self.slot.empty_at = Some(from);
        }
    }
}

/// The state of one request.
pub(super) struct Gather<'a> {
    call: &'a Call,
    tracked: &'a Arc<TrackedConnection>,
    parts: Vec<Part<'a>>,
    isolation: Isolation,
    rack: ClientRack<'a>,
    redirects: &'a mut Redirects,
    /// Whether the connection can send pinned pages.
    splices: bool,
    min_bytes: usize,
    max_bytes: usize,
    max_wait: Duration,
    /// The bytes of the records in the response so far.
    bytes: usize,
    /// The memory that the records keep allocated, which can be more than their bytes.
    held_bytes: usize,
    reservation: Reservation,
    /// The size of a large batch that was read without a turn, and dropped.
    needs_turn: Option<usize>,
    /// The turn for reading that large batch again.
    turn: Option<Arc<Turn>>,
    /// Whether the response can take no more records.
    is_full: bool,
    /// Whether records of every topic wait for a rate limit now. Only that time is reported, because a client pauses its
    /// whole connection for it.
    is_throttled: bool,
    throttled: Duration,
}

impl<'a> Gather<'a> {
    /// The parts are read in their order.
    pub(super) fn new(
        call: &'a Call,
        tracked: &'a Arc<TrackedConnection>,
        request: &'a FetchRequest,
        parts: Vec<Part<'a>>,
        redirects: &'a mut Redirects,
        splices: bool,
    ) -> Self {
        Self {
            call,
            tracked,
            parts,
            isolation: match request.isolation_level {
                READ_COMMITTED => Isolation::CommittedWithMarkers,
                _ => Isolation::Uncommitted,
            },
            rack: ClientRack::new(call, &request.rack_id),
            redirects,
            splices,
            min_bytes: non_negative(request.min_bytes),
            max_bytes: non_negative(request.max_bytes).min(response_bytes_max(tracked)),
            max_wait: Duration::from_millis(request.max_wait_ms.try_into().unwrap_or(0)),
            bytes: 0,
            held_bytes: 0,
            reservation: tracked.reserve(PoolKind::Untaken, 0),
            needs_turn: None,
            turn: None,
            is_full: false,
            is_throttled: false,
            throttled: Duration::ZERO,
        }
    }

    /// Returns the parts, and the time that was spent waiting for rate limits. A request that `is_wide` (has very many
    /// elements) responds early if another one needs its memory.
    pub(super) async fn run(mut self, is_wide: bool) -> (Vec<Part<'a>>, Duration) {
        let clock = self.call.broker.clock();
        let started = clock.now();
        let tracked = self.tracked;
        let mut deadline = started + self.max_wait;
        let contended_deadline = started + CONTENDED_WAIT;

        loop {
            self.check().await;
            self.read().await;

            // A turn is kept for one pass only. If a large batch was dropped for lack of a turn and there is nothing
            // else to send, wait for a turn and read the batch again.
            self.turn = None;
            let dropped_batch_bytes = self.needs_turn.take();
            if let Some(bytes) = dropped_batch_bytes
                && self.bytes == 0
            {
                self.turn = Some(tracked.take_turn(PoolKind::Untaken, bytes).await);
                continue;
            }

            let now = clock.now();
            if self.has_enough() || now >= deadline || self.parts.iter().any(Part::is_final) {
                // Only a client in this node's rack is served by a follower here (KIP-392).
                if self.rack == ClientRack::Same {
                    self.name_leaders().await;
                }
                self.parts.iter_mut().for_each(Part::fill_gap);
                return (self.parts, self.throttled);
            }

            // Each wait is short, so that `check` notices a replica that no longer receives new records.
            let may_end_early = is_wide && contended_deadline < deadline;
            tokio::select! {
                biased;
                () = tracked.spare_request_memory_wanted(), if may_end_early => deadline = contended_deadline,
                _timed_out = tokio::time::timeout((deadline - now).min(CONTACT_CHECK_INTERVAL), self.wait()) => {}
            }
            if self.is_throttled {
                self.throttled = throttle_time::add(self.throttled, clock.now().saturating_duration_since(now));
            }
        }
    }

    /// Whether the response is worth sending before the client's wait is over.
    fn has_enough(&self) -> bool {
        // Each gap will be filled with a placeholder batch.
        let gap_bytes = HEADER_BYTES * self.parts.iter().filter(|part| part.has_new_gap()).count();
        // Waiting for quiet partitions would limit a partition with a backlog to one share in each `max_wait`.
        let has_backlog = self.is_full || self.parts.iter().any(|part| part.is_full);
        self.bytes + gap_bytes >= self.min_bytes || has_backlog || self.parts.is_empty()
    }

    /// Finds out which partitions can be read now.
    async fn check(&mut self) {
        let call = self.call;
        let isolation = self.isolation;
        let rack = self.rack;
        let mut lookup = call.broker.metadata.lookup(&call.context, |name| Access::Subscribe(name));
        let mut last: Option<(TopicKey, Result<AllowedTopic<'_>, Refusal>)> = None;
        let mut throttled = HashSet::new();
        let mut out_of_range = Vec::new();
        for part in self.parts.iter_mut().filter(|part| !part.is_final()) {
            // Consecutive partitions of one topic share the lookup of that topic.
            let (_, topic) = match last.take().filter(|(key, _)| *key == part.slot.topic) {
                Some(same) => last.insert(same),
                None => last.insert((part.slot.topic.clone(), lookup.find(&part.slot.topic).await)),
            };

            part.readable = None;
            let topic = topic.as_ref().map_err(Refusal::clone);
            match topic.and_then(|topic| prepare(call, topic, part, isolation, rack, self.redirects)) {
                Ok(Allowance::Bytes(bytes)) => part.readable = Some(bytes),
                Ok(Allowance::Throttled) => _ = throttled.insert(part.slot.topic.clone()),
                Ok(Allowance::Nothing) => {}
                Err(refusal) if refusal.reason == Reason::OffsetOutOfRange && part.slot.cursor.is_some() => {
                    out_of_range.push(part);
                }
                Err(refusal) => {
                    // Clients fetch again at once after an error, unless they are told to wait.
                    if refusal.reason == Reason::Overloaded {
                        self.throttled = self.throttled.max(refusal.retry_after.unwrap_or_default());
                    }
                    refuse(call, part, &refusal);
                }
            }
        }

        // An offset may only seem out of range, because this replica is a replaced leader or a lagging follower.
        let (followed, led): (Vec<_>, Vec<_>) = out_of_range.into_iter().partition(|part| part.is_on_follower());
        if !led.is_empty() {
            seek_confirmed(call, led).await;
        }
        if !followed.is_empty() {
            seek_caught_up(call, followed).await;
        }

        self.is_throttled = self.parts.iter().all(|part| throttled.contains(&part.slot.topic));
    }

    /// Tells a client where to go with the partitions that this node has refused as a follower.
    async fn name_leaders(&mut self) {
        let call = self.call;
        let mut lookup = call.broker.metadata.lookup(&call.context, |name| Access::Subscribe(name));
        for part in self.parts.iter_mut().filter(|part| part.error == Some(ErrorCode::NOT_LEADER_OR_FOLLOWER)) {
            let topic = lookup.find(&part.slot.topic).await;
            part.read_replica = topic.ok().and_then(|topic| racks::leader(call, &topic, part.slot.wanted.partition));
        }
    }

    /// Reads the partitions that have records, in rounds, until all are read or the response is full.
    async fn read(&mut self) {
        let cores = Semaphore::new(self.call.broker.tasks().cores().div_ceil(2));
        let mut first_unread = 0;
        while !self.is_full
            && self.needs_turn.is_none()
            && self.parts[first_unread..].iter().any(|part| part.readable.is_some())
        {
            // If the node lacks memory, an empty response waits. A response with records is sent as it is.
            if self.bytes == 0 {
                self.tracked.wait_for_memory().await;
            } else if self.tracked.wait_for_memory().now_or_never().is_none() {
                self.is_full = true;
                break;
            }

            first_unread = self.read_round(&cores, first_unread).await;
        }
    }

    /// Reads the first readable part from index `start` on, and concurrently as many more as are sure to fit in the
    /// response. Returns the index at which the next round starts.
    async fn read_round(&mut self, cores: &Semaphore, start: usize) -> usize {
        let mut first_unread = start;
        let mut room = self.max_bytes.saturating_sub(self.bytes);
        let mut indexes = Vec::new();
        let mut reads = Vec::new();
        for (at, part) in self.parts.iter_mut().enumerate().skip(start) {
            let Some(readable) = part.readable else { continue };
            let wanted = readable.min(part.room());
            if reads.len() == READS_MAX || (wanted > room && !reads.is_empty()) {
                break;
            }

            let bytes = wanted.min(room);
            first_unread = at + 1;
            room -= bytes;
            let cursor = part.slot.cursor.as_mut().expect("a readable partition has a cursor");
            // A large batch can far exceed `bytes`, so a round has at most one read that may return one.
            let ends_round = may_be_large(cursor.replica());
            indexes.push(at);
            reads.push((&mut **cursor, bytes));
            if ends_round {
                break;
            }
        }

        for (at, read) in indexes.into_iter().zip(read_all(cores, reads, self.splices).await) {
            match read {
                Ok(read) => self.add(at, read),
                Err(refusal) => refuse(self.call, &mut self.parts[at], &refusal),
            }
        }
        first_unread
    }

    /// Adds as much of `read` to the part at index `at` as the partition's and the response's limits allow. A large
    /// batch for which no turn is free is dropped; [`Self::run`] then waits for a turn and reads the batch again.
    fn add(&mut self, at: usize, mut read: Read) {
        let is_response_empty = self.bytes == 0;
        // After other records, a large batch does not fit anyway.
        if let Some(batch) = read.large_batch()
            && is_response_empty
        {
            let at_once = || self.tracked.take_turn(PoolKind::Untaken, batch.len()).now_or_never();
            let Some(turn) = self.turn.take().or_else(at_once) else {
                self.needs_turn = Some(batch.len());
                if let Some(cursor) = &mut self.parts[at].slot.cursor {
                    cursor.undo(&read);
                }
                return;
            };
            // The batch holds the turn until its bytes are dropped.
            *batch = guarded(batch.clone(), turn);
        }

        let part = &mut self.parts[at];
        let partition_room = part.room();
        let response_room = self.max_bytes.saturating_sub(self.bytes);
        let bytes_before = part.records.len();
        let held_bytes = read.held_bytes;
        let cursor = part.slot.cursor.as_mut().expect("a partition that was read has a cursor");
        let taken = cursor.take(read, partition_room.min(response_room), is_response_empty);

        if self.isolation != Isolation::Uncommitted {
            part.aborted.extend(hidden::aborted_transactions(&taken.batches));
        }
        part.records.extend(taken.batches);
        if let Some(pinned) = taken.pinned {
            part.records.push_hole(pinned.len());
            part.pinned.push(pinned);
        }
        part.bounds = Some(cursor.replica().log().stable_bounds());
        part.position = cursor.position();
        part.is_full = taken.is_full || (!part.records.is_empty() && part.room() == 0);

        let added_bytes = part.records.len() - bytes_before;
        self.count_added(added_bytes, held_bytes);

        // If a batch did not fit and the response's limit was the tighter one, the whole response is full.
        if taken.is_full && response_room <= partition_room {
            self.is_full = true;
        }
    }

    /// Counts `bytes` of new records against the response's limits, and reserves the memory that their read holds.
    fn count_added(&mut self, bytes: usize, held_by_read: usize) {
        let held_bytes = if bytes > 0 { held_by_read.max(bytes) } else { 0 };
        self.reservation.grow(held_bytes);
        self.bytes += bytes;
        self.held_bytes += held_bytes;
        if bytes > 0 && (self.bytes >= self.max_bytes || self.held_bytes >= RESPONSE_BYTES_MAX) {
            self.is_full = true;
        }
    }

    /// Waits until a partition may have changed. Cancel safe.
    async fn wait(&mut self) {
        let waiting = self.parts.iter_mut().enumerate();
        let cursors = waiting.filter_map(|(at, part)| Some((at, part.slot.cursor.as_mut()?)));
        let mut changes = FuturesUnordered::new();
        for (at, cursor) in cursors {
            changes.push(async move { (at, cursor.changed().await) });
        }
        let changed = changes.next().await;
        drop(changes);
        if let Some((at, Err(refusal))) = changed {
            refuse(self.call, &mut self.parts[at], &refusal);
        }
    }
}

/// Reads up to the given bytes from each cursor. What can't be pinned is copied.
async fn read_all(
    cores: &Semaphore,
    mut reads: Vec<(&mut Cursor, usize)>,
    may_pin: bool,
) -> Vec<Result<Read, Refusal>> {
    let pinned = if may_pin { Cursor::pin_all(&mut reads).await } else { Vec::new() };
    let mut pinned = pinned.into_iter();

    let mut results = Vec::with_capacity(reads.len());
    for (cursor, bytes) in reads {
        let pinned = pinned.next().flatten();
        results
            .push(async move { if let Some(read) = pinned { Ok(read) } else { read_on(cores, cursor, bytes).await } });
    }
    futures::future::join_all(results).await
}

/// Reads when one of the request's `cores` is free.
async fn read_on(cores: &Semaphore, cursor: &mut Cursor, bytes: usize) -> Result<Read, Refusal> {
    let _core = match cores.try_acquire().ok() {
        None => tokio::time::timeout(CORE_WAIT, cores.acquire()).await.ok().and_then(Result::ok),
        free => free,
    };
    let read = cursor.read(bytes).await?;
    if read.held_bytes == 0 && read.bytes() >= YIELD_BYTES {
        tokio::task::yield_now().await;
    }
    Ok(read)
}

/// Opens the partition's cursor if it has none that is still valid, and moves it to the part's position.
fn prepare(
    call: &Call,
    topic: &AllowedTopic<'_>,
    part: &mut Part<'_>,
    isolation: Isolation,
    rack: ClientRack<'_>,
    redirects: &mut Redirects,
) -> Result<Allowance, Refusal> {
    // Clients fetch by id but commit by name, and would not look at the metadata for minutes. This error has them do
    // that now, so that they do not go on with records whose offsets they can't commit.
    let is_renamed = part.slot.name_mark.replace(topic.name_mark()).is_some_and(|mark| mark != topic.name_mark());
    if is_renamed {
        return Err(Refusal::new(Reason::UnknownTopic, "the topic was renamed"));
    }

    let FetchSlot { wanted, cursor, .. } = &mut *part.slot;
    let may_follow = rack == ClientRack::Same;
    cursor.take_if(|cursor| {
        let is_other = cursor.replica().topic() != topic.id() || cursor.isolation() != isolation;
        is_other || (cursor.is_follower() && !may_follow) || !cursor.is_valid()
    });
    let open = || call.broker.fetch.cursor(&call.context, topic, wanted.partition, isolation, may_follow);
    let cursor = match cursor {
        Some(cursor) => cursor,
        None => cursor.insert(Box::new(open()?)),
    };

    // The epoch comes first: a leader that the client knows to be replaced can't tell what is out of range.
    if let Err(code) = topics::check_epoch(cursor.replica(), wanted.current_leader_epoch) {
        // On this code, Java would stay with a follower that has missed an election.
        let is_behind = cursor.is_follower() && code == ErrorCode::UNKNOWN_LEADER_EPOCH;
        part.fail(if is_behind { ErrorCode::NOT_LEADER_OR_FOLLOWER } else { code });
        return Ok(Allowance::Nothing);
    }
    part.bounds = Some(cursor.seek(part.position)?);

    // The offset is valid by now. Clients drop records that come with a redirect.
    if let ClientRack::Other(rack) = rack
        && part.records.is_empty()
    {
        part.read_replica = redirects.follower(call, cursor.replica(), rack, part.position);
        if part.read_replica.is_some() {
            return Ok(Allowance::Nothing);
        }
    }

    let allowance = cursor.allowance()?;
    // An operator may inject delays and failures to test clients. Such faults are drawn once for each response,
    // however many reads the response takes.
    let is_first_read = matches!(allowance, Allowance::Bytes(_)) && part.records.is_empty();
    Ok(if is_first_read && cursor.is_delayed(&call.context)? { Allowance::Nothing } else { allowance })
}

/// Seeks again in partitions whose offset seemed out of range. A consumer resets its position on that error, so only a
/// confirmed leader may send it.
///
/// A leader that is cut off may be replaced before it notices, and then has an old high watermark. `Confirmations`
/// rules that out with Raft's read index.
async fn seek_confirmed(call: &Call, parts: Vec<&mut Part<'_>>) {
    let mut confirmations = Confirmations::default();
    parts.iter().filter_map(|part| part.slot.cursor.as_ref()).for_each(|cursor| confirmations.add(cursor.replica()));
    let confirmed = confirmations.run().await;
    for part in parts {
        let Some(cursor) = &mut part.slot.cursor else { continue };
        match confirmed.require(cursor.replica()).and_then(|()| cursor.seek(part.position)) {
            Ok(bounds) => part.bounds = Some(bounds),
            Err(refusal) => refuse(call, part, &refusal),
        }
    }
}

/// Seeks again in partitions whose follower lacks the offset. The follower may not have learned of the last commit yet.
async fn seek_caught_up(call: &Call, parts: Vec<&mut Part<'_>>) {
    let deadline = call.broker.clock().now() + FOLLOWER_LAG_WAIT;
    for part in parts {
        let Some(cursor) = &mut part.slot.cursor else { continue };
        let left = deadline.saturating_duration_since(call.broker.clock().now());
        cursor.replica().wait_for_offset(part.position, left).await;
        match cursor.seek(part.position) {
            Ok(bounds) => part.bounds = Some(bounds),
            Err(refusal) => refuse(call, part, &refusal),
        }
    }
}

fn refuse(call: &Call, part: &mut Part<'_>, refusal: &Refusal) {
    let is_on_follower = part.is_on_follower();
    if let Some(cursor) = part.slot.cursor.take() {
        call.broker.fetch.count_refusal(cursor.replica().topic(), refusal.reason);
    }

    // Java's consumer fails on any code that it does not expect here.
    let code = match refusal.reason {
        _ if refusal.denies_access() => ErrorCode::TOPIC_AUTHORIZATION_FAILED,
        Reason::Overloaded => ErrorCode::REPLICA_NOT_AVAILABLE,
        // Only the leader may make a consumer reset its position, or fail.
        _ if is_on_follower => ErrorCode::NOT_LEADER_OR_FOLLOWER,
        _ => topics::code(refusal, &part.slot.topic),
    };
    part.fail(code);
}

fn non_negative(bytes: i32) -> usize {
    bytes.try_into().unwrap_or(0)
}

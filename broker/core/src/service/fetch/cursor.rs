//! Reads for a client that polls with an offset in each request. A cursor is kept between requests, so that the next
//! one neither searches the log nor loses its place in the queue of a rate limit.
//!
//! ```text
//!   seek ──▶ allowance ──▶ read ──▶ take ──▶ the response
//!               └─ none: wait for `changed`
//! ```

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use busbar_proto::{Offset, Reason, Refusal, batch};
use busbar_storage::Pinned;
use bytes::Bytes;
use futures::FutureExt as _;

use super::{
    followers::require_following,
    large::large_batch,
    pacer::FetchPacer,
    throttle::{ReadResult, ReadThrottle},
};
use crate::{
    cluster::LocalNode,
    env::clock::timer_now,
    partition::{
        Replica,
        reader::{Isolation, PinnedRun, Reader, Run, out_of_range},
    },
    raft::LeadershipWatch,
    service::{RequestContext, policies::faults::ReadFaults, topic_lookup::require_undisputed},
    telemetry::metrics::ReadMeter,
};

/// How often a reader checks that its replica still receives new records.
pub const CONTACT_CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// How often a cursor checks a follower. The interval is shorter, because the client can switch to the leader.
const FOLLOWER_CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// The longest search for the next batch after a gap that compaction has left. Some clients can't pass a gap unless the
/// response has a batch, but no client waits indefinitely for a response.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(5);
/// The least bytes of each further read in that search.
const SEARCH_BYTES: usize = 256 << 10;
/// After pinning little or nothing, a cursor tries again this many reads later. Such attempts cost a change of threads,
/// and shorten the responses.
const PIN_BACKOFF_READS: u8 = 8;

/// A position in a partition that this node leads, or follows.
pub struct Cursor {
    node: Arc<LocalNode>,
    throttle: Arc<ReadThrottle>,
    replica: Arc<Replica>,
    /// The role in which the replica serves. A cursor does not outlast it.
    is_follower: bool,
    reader: Reader,
    leadership: LeadershipWatch,
    pacer: FetchPacer,
    faults: ReadFaults,
    counters: ReadMeter,
    contact_checked_at: Instant,
    /// No more old records may be read before this time.
    resume_at: Option<tokio::time::Instant>,
    /// The reads until the next attempt to pin.
    pin_backoff: u8,
}

/// Whether a cursor may read now.
pub enum Allowance {
    /// Up to this many bytes are worth reading.
    Bytes(usize),
    /// There are no records, or old records must wait for live publishes or for the bucket.
    Nothing,
    /// There are records, and they wait for a rate limit.
    Throttled,
}

/// The result of a read, which must be passed to [`Cursor::take`].
pub struct Read {
    from: Offset,
    runs: Vec<Run>,
    /// The batches of a read that has no `runs`, because it has copied nothing.
    pinned: Option<PinnedRun>,
    /// Bytes from the disk that stay in memory as long as any of the batches.
    pub held_bytes: usize,
}

impl Read {
    /// The size of the copied batches.
    pub fn bytes(&self) -> usize {
        self.runs.iter().map(|run| run.batches.len()).sum()
    }

    /// The batch that exceeds an ordinary message, if there is one. The caller needs a turn (a permit from the
    /// listener) to keep such a batch in memory.
    pub fn large_batch(&mut self) -> Option<&mut Bytes> {
        large_batch(&mut self.runs)
    }
}

/// What goes into a response.
#[derive(Default)]
pub struct Taken {
    /// Whole batches, as they are stored.
    pub batches: Vec<Bytes>,
    /// Whole batches in pipes, in place of `batches`.
    pub pinned: Option<Pinned>,
    /// Whether the next batch did not fit.
    pub is_full: bool,
}

impl Cursor {
    pub(super) fn new(
        node: Arc<LocalNode>,
        throttle: Arc<ReadThrottle>,
        context: &RequestContext,
        replica: Arc<Replica>,
        is_follower: bool,
        isolation: Isolation,
    ) -> Result<Self, Refusal> {
        Ok(Self {
            reader: replica.reader(replica.bounds().1)?.isolated(isolation),
            leadership: replica.group().watch_leadership(),
            pacer: FetchPacer::new(node.clone(), context, &replica, None)?,
            counters: node.metrics.reader(replica.topic(), context.caller.principal()),
            contact_checked_at: node.clock.now(),
            resume_at: None,
            pin_backoff: 0,
            faults: ReadFaults::default(),
            node,
            throttle,
            replica,
            is_follower,
        })
    }

    pub fn replica(&self) -> &Replica {
        &self.replica
    }

    pub fn is_follower(&self) -> bool {
        self.is_follower
    }

    pub fn isolation(&self) -> Isolation {
        self.reader.isolation()
    }

    /// The offset of the next record.
    pub fn position(&self) -> Offset {
        self.reader.next_offset()
    }

    /// Whether the replica still serves in its role. If not, open another cursor to learn why.
    pub fn is_valid(&mut self) -> bool {
        let now = self.node.clock.now();
        let interval = if self.is_follower { FOLLOWER_CHECK_INTERVAL } else { CONTACT_CHECK_INTERVAL };
        if now < self.contact_checked_at + interval {
            // Between the full checks, only a change of role counts.
            let is_leading = self.replica.require_leading().is_ok();
            return if self.is_follower { !is_leading } else { is_leading };
        }

        self.contact_checked_at = now;
        self.require_role().is_ok()
    }

    /// A follower must be in sync with a leader that responds. A leader must be *undisputed*: it hears from a quorum,
    /// and no node reports a later term. Otherwise the replica's end may be stale, and a valid offset would look out of
    /// range.
    fn require_role(&self) -> Result<(), Refusal> {
        if self.is_follower {
            require_following(&self.node, &self.replica)
        } else {
            require_undisputed(&self.node, &self.replica)
        }
    }

    /// Moves to `offset`, and returns the log start, the last stable offset and the high watermark.
    ///
    /// # Errors
    /// `OFFSET_OUT_OF_RANGE`, which is certain only after [`crate::service::topic_lookup::Confirmations`], and never on
    /// a follower.
    pub fn seek(&mut self, offset: Offset) -> Result<(Offset, Offset, Offset), Refusal> {
        let (log_start, last_stable, high_watermark) = self.replica.log().stable_bounds();
        if offset < log_start || offset > high_watermark {
            self.require_role()?;
            return Err(out_of_range(offset, log_start, high_watermark));
        }

        if offset != self.position() {
            self.reader.rewind(offset);
        }
        Ok((log_start, last_stable, high_watermark))
    }

    /// Whether the cursor may read now.
    ///
    /// # Errors
    /// `THROTTLED` if the connection exceeds a limit on connections.
    pub fn allowance(&mut self) -> Result<Allowance, Refusal> {
        let paid = self.pacer.ready().now_or_never().transpose()?;
        if self.position() >= self.reader.end() || self.is_resting() || !self.reader.is_downloaded() {
            return Ok(Allowance::Nothing);
        }
        Ok(paid.map_or(Allowance::Throttled, Allowance::Bytes))
    }

    /// Whether an injected delay holds the next read back.
    ///
    /// # Errors
    /// `NOT_LEADER` for an injected abort.
    pub fn is_delayed(&mut self, context: &RequestContext) -> Result<bool, Refusal> {
        self.faults.holds(&self.node, context, self.replica.topic())
    }

    fn is_resting(&self) -> bool {
        self.resume_at.is_some_and(|at| at > timer_now())
    }

    /// Reads about `bytes`, but at least one batch. After a cancellation, seek again.
    pub async fn read(&mut self, mut bytes: usize) -> Result<Read, Refusal> {
        let mut read = Read { from: self.position(), runs: Vec::new(), pinned: None, held_bytes: 0 };
        let mut deadline = None;
        loop {
            let ReadResult { runs, resume_at, .. } = self.throttle.read(&mut self.reader, bytes, ()).await?;
            read.runs = runs;
            self.resume_at = resume_at;
            read.held_bytes = usize::try_from(self.reader.history_bytes()).unwrap_or(usize::MAX);
            if !read.runs.is_empty() || self.position() >= self.reader.end() || !self.reader.is_downloaded() {
                break;
            }

            // The read found only a gap. Search on for the next batch, for a limited time from the first empty read.
            let now = self.node.clock.now();
            let search_end = *deadline.get_or_insert(now + SEARCH_TIMEOUT);
            if now >= search_end {
                break;
            }
            bytes = bytes.max(SEARCH_BYTES);
        }
        Ok(read)
    }

    /// Pins up to the given bytes for each cursor, with one change of threads for all. A cursor without a result needs
    /// [`Self::read`]. Cancel safe.
    pub async fn pin_all(cursors: &mut [(&mut Self, usize)]) -> Vec<Option<Read>> {
        let mut planned = Vec::new();
        let mut plans = Vec::new();
        for (at, (cursor, bytes)) in cursors.iter_mut().enumerate() {
            cursor.pin_backoff = cursor.pin_backoff.saturating_sub(1);
            // A rate limit cuts a read between any two batches, which a pipe does not allow.
            if cursor.pin_backoff == 0
                && !cursor.pacer.has_rates()
                && let Some(plan) = cursor.reader.plan_pinning(*bytes).await
            {
                planned.push(at);
                plans.push(plan);
            }
        }
        if plans.is_empty() {
            return Vec::new();
        }

        let runs = cursors[0].0.throttle.pin(plans).await;
        let mut reads: Vec<Option<Read>> = cursors.iter().map(|_| None).collect();
        for (at, run) in planned.into_iter().zip(runs) {
            let (cursor, bytes) = &mut cursors[at];
            reads[at] = cursor.pinned_read(run, *bytes);
        }
        reads
    }

    /// The read for what an attempt to pin `wanted_bytes` has returned.
    fn pinned_read(&mut self, run: Option<PinnedRun>, wanted_bytes: usize) -> Option<Read> {
        let held_bytes = run.as_ref().map_or(0, |run| run.batches.len());
        if held_bytes <= wanted_bytes / 8 {
            self.pin_backoff = PIN_BACKOFF_READS;
        }

        let run = run?;
        self.resume_at = self.throttle.count_history(held_bytes as u64);
        Some(Read { from: self.position(), runs: Vec::new(), pinned: Some(run), held_bytes })
    }

    /// Moves back before a read, which may then be repeated at once.
    pub fn undo(&mut self, read: &Read) {
        self.reader.rewind(read.from);
        self.resume_at = None;
    }

    /// Takes the batches that fit into `bytes` and that the rate limits allow, and rewinds the cursor to the first
    /// batch that is not taken. With `at_least_one`, the first batch always fits.
    pub fn take(&mut self, Read { from, mut runs, pinned, .. }: Read, bytes: usize, at_least_one: bool) -> Taken {
        if let Some(run) = pinned {
            return self.take_pinned(run, bytes);
        }
        if runs.is_empty() {
            return Taken::default();
        }

        let first_unfit = truncate(&mut runs, bytes, at_least_one);
        // The rate limits see only the batches that fit, so their cut is the earlier one.
        let first_unpaid = self.pacer.admit(&mut runs);
        if let Some(first_left_out) = first_unpaid.or(first_unfit) {
            // The first batch may begin before the offset that was asked for.
            self.reader.rewind(first_left_out.max(from));
        }

        for run in &runs {
            self.note_taken(run.next_offset.distance_from(run.first_offset.max(from)), run.batches.len());
        }
        Taken {
            batches: runs.into_iter().map(|run| run.batches).collect(),
            pinned: None,
            is_full: first_unfit.is_some(),
        }
    }

    /// Takes all of `run` or nothing. Another partition's oversized batch may have used the room that the run was for.
    fn take_pinned(&mut self, run: PinnedRun, bytes: usize) -> Taken {
        if run.batches.len() > bytes {
            return Taken { is_full: true, ..Taken::default() };
        }

        self.reader.advance_past(&run);
        self.note_taken(run.records, run.batches.len());
        Taken { pinned: Some(run.batches), ..Taken::default() }
    }

    fn note_taken(&mut self, records: u64, bytes: usize) {
        self.faults = ReadFaults::default();
        self.counters.add_read(records, bytes, self.is_follower);
        self.replica.set().add_traffic(bytes);
    }

    /// Waits until a read may return records, or the leadership has changed. Cancel safe.
    pub async fn changed(&mut self) -> Result<(), Refusal> {
        let Self { reader, pacer, leadership, resume_at, faults, .. } = self;
        let readable = async {
            faults.released().await;
            if let Some(at) = *resume_at {
                tokio::time::sleep_until(at).await;
            }
            pacer.ready().await?;
            reader.readable().await?;
            reader.downloaded().await;
            Ok(())
        };
        tokio::select! {
            biased;
            readable = readable => readable,
            alive = leadership.changed() => if alive {
                Ok(())
            } else {
                Err(Refusal::new(Reason::NotLeader, "the partition left this node: look it up again"))
            },
        }
    }
}

/// Removes the batches beyond `bytes`, and returns the offset of the first removed batch. A run is a buffer of
/// consecutive batches. With `at_least_one`, the very first batch stays whatever its size.
fn truncate(runs: &mut Vec<Run>, mut bytes: usize, at_least_one: bool) -> Option<Offset> {
    for at in 0..runs.len() {
        let run = &mut runs[at];
        if let Some(left) = bytes.checked_sub(run.batches.len()) {
            bytes = left;
            continue;
        }

        // The limit falls within this run.
        let mut kept_bytes = 0;
        for (header, batch) in batch::split(run.batches.clone()).map_while(Result::ok) {
            let must_keep = at_least_one && at == 0 && kept_bytes == 0;
            if kept_bytes + batch.len() > bytes && !must_keep {
                run.batches.truncate(kept_bytes);
                run.next_offset = header.base_offset;
                let kept_runs = if kept_bytes > 0 { at + 1 } else { at };
                runs.truncate(kept_runs);
                return Some(header.base_offset);
            }
            kept_bytes += batch.len();
        }
        // The run's only batch had to stay, and has used up all the room.
        bytes = 0;
    }
    None
}

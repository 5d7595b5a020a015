//! What a queue stores for a partition beside its committed offset: version 5 of [`State`].
//!
//! A queue's partition leader leases records to workers. The state lets the next leader continue each job's lease,
//! backoff and count of attempts.
//!
//! ```text
//!  version 5:  u8 = 5 | frame+
//!  frame:      saved_ms | done | jobs | has_tables(1) [ delayed | removed | inexact_end ]
//!  done, removed: count, (gap, length)*
//!  jobs:       count, (gap, flags, attempts, losses, age of the first delivery + 1 or 0, holder?, stage)*
//!  stage:      due: nothing | backoff: wait_ms | leased: wait_ms, deliveries_max | given up: length, reason
//! ```
//! The first frame has the whole state. Each further one has what a commit has changed, so a commit costs no more with
//! 100,000 records in a backoff than with ten. Numbers are LEB128, gaps count from offset 0 or from the end of the
//! previous item, and times count from `saved_ms`.
//!
//! Invariants: decoding never panics and never allocates by a declared length. No offset is both done and a job.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use busbar_proto::{Offset, v1::describe_group_response::Loss, varint::put_unsigned};
use bytes::Bytes;

use crate::{
    dead_letter::REASON_BYTES_MAX,
    delayed_ranges::DelayedRange,
    ranges::Ranges,
    state::{
        DeliveryHistory, LeaseRun, STATE_BYTES_MAX, State, StateError, VERSION_WITH_LEASES, WAIT_MAX, checked_advance,
        get, get_delayed, get_id, put_delayed,
    },
};

/// The first byte of a queue's state.
pub const VERSION: u8 = 5;
/// The most records of a partition that a queue has read and not finished, apart from delayed ones.
pub const JOBS_MAX: usize = 250_000;
/// The reasons of one frame share this much.
const REASONS_BYTES_MAX: usize = 64 << 10;
const REMOVED_RANGES_MAX: usize = 256;

const STAGE_MASK: u64 = 0b11;
const IS_SUSPECT: u64 = 1 << 2;
const HAS_HOLDER: u64 = 1 << 3;
/// For a backoff, the flag means `is_postponed`. For a lease, the flag means `is_alone`.
const IS_SPECIAL: u64 = 1 << 4;

/// What a record waits for. Times are milliseconds since the Unix epoch.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum SavedStage {
    /// The record waits for a worker.
    #[default]
    Due,
    Backoff {
        until_ms: i64,
        is_postponed: bool,
    },
    Leased {
        until_ms: i64,
        is_alone: bool,
        /// The limit under the worker's policies, which a leader without workers can't know. 0 if it was not saved.
        deliveries_max: u32,
    },
    /// The record waits until its dead letter is stored.
    GivenUp {
        reason: Arc<str>,
    },
}

/// A record that is not done. The default has no history, and stands for any such record that a state does not list.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SavedJob {
    /// The deliveries that count towards the limit, including a running delivery.
    pub attempts: u32,
    /// Deliveries that ended without an ack or nack from their worker.
    pub losses: u8,
    pub is_suspect: bool,
    /// When the record was first delivered; 0 if that is not known.
    pub first_ms: i64,
    /// The id of the record's last lease, if that lease may still be settled.
    pub holder: Option<u64>,
    pub stage: SavedStage,
}

/// The records that retention has removed before a queue or a group finished them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Removed {
    pub exact: Ranges,
    /// Below this offset, more records were removed than `exact` lists.
    pub inexact_end: Offset,
}

impl Removed {
    /// The loss in a group's description.
    pub fn of_group(loss: &Loss) -> Self {
        let exact = loss.ranges.iter().map(|range| (Offset::new(range.start), Offset::new(range.end))).collect();
        Self { exact, inexact_end: Offset::new(loss.inexact_end) }
    }

    /// Whether a record of `start..end` may be among them.
    pub fn may_overlap(&self, start: Offset, end: Offset) -> bool {
        start < self.inexact_end || self.exact.within(start, end).next().is_some()
    }

    pub fn insert(&mut self, start: Offset, end: Offset) {
        self.exact.insert(start, end);
        if self.exact.count() > REMOVED_RANGES_MAX {
            let oldest = self.exact.iter().map(|(start, _)| start).next().unwrap_or_default();
            self.inexact_end = self.inexact_end.max(self.exact.absorb(oldest));
        }
    }
}

/// A partition's state in a queue, or the part of it that has changed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SavedQueue {
    /// The leader's time, in milliseconds since the Unix epoch.
    pub saved_ms: i64,
    /// The records that are done, and the records that wait in `delayed`.
    pub done: Ranges,
    pub jobs: BTreeMap<Offset, SavedJob>,
    pub delayed: Vec<DelayedRange>,
    pub removed: Removed,
}

impl SavedQueue {
    pub fn is_version_5(bytes: &[u8]) -> bool {
        bytes.first() == Some(&VERSION)
    }

    /// The whole state, in version 5.
    pub fn encode(&self) -> Bytes {
        self.encode_with(self.jobs.iter().map(|(offset, job)| (*offset, job.clone())))
    }

    /// The whole state, with these jobs in place of its own. They are in offset order. A leader saves each job at least
    /// once, and building a map of them would cost more than encoding them.
    pub fn encode_with(&self, jobs: impl IntoIterator<Item = (Offset, SavedJob)>) -> Bytes {
        let mut out = vec![VERSION];
        let has_tables = true;
        self.put_frame(&mut out, &runs_of(jobs), has_tables);
        out.into()
    }

    /// A frame to append, with `jobs` as in [`Self::encode_with`]. Without `has_tables`, `delayed` and `removed` stay as
    /// they are.
    pub fn encode_changes(&self, jobs: impl IntoIterator<Item = (Offset, SavedJob)>, has_tables: bool) -> Bytes {
        let mut out = Vec::new();
        self.put_frame(&mut out, &runs_of(jobs), has_tables);
        out.into()
    }

    /// Decodes a state of any version. Versions below 5 store no time, so their waits count from `assumed_ms`.
    pub fn decode(offset: Offset, bytes: &[u8], assumed_ms: i64) -> Result<Self, StateError> {
        let Some((&VERSION, mut frames)) = bytes.split_first() else {
            return Ok(Self::from_state(State::decode(offset, bytes)?, assumed_ms));
        };

        let mut saved = Self::default();
        saved.apply_frame(&mut frames, |_, _, _| {})?;
        while !frames.is_empty() {
            saved.apply_frame(&mut frames, |_, _, _| {})?;
        }

        saved.retain(offset, Offset::new(u64::MAX));
        Ok(saved)
    }

    /// Forgets all about the offsets outside `start..end`, except that retention removed them.
    ///
    /// A restore from a bucket cuts the state to the restored offsets. Otherwise new records beyond `end` could count
    /// as done.
    pub fn retain(&mut self, start: Offset, end: Offset) {
        self.delayed = self.delayed.iter().filter_map(|range| range.within(start, end)).collect();

        let mut unknown = Ranges::default();
        unknown.insert(Offset::ZERO, start);
        unknown.insert(end, Offset::new(u64::MAX));

        self.done = self.done.without(&unknown);
        self.jobs.retain(|offset, _| (start..end).contains(offset));
    }

    fn put_frame(&self, out: &mut Vec<u8>, runs: &[JobRun], has_tables: bool) {
        let saved_ms = self.saved_ms.max(0);
        put_unsigned(out, saved_ms as u64);
        put_ranges(out, &self.done);

        put_unsigned(out, runs.iter().map(|run| run.count as u64).sum());
        let given_up = runs.iter().filter(|run| matches!(run.job.stage, SavedStage::GivenUp { .. }));
        let given_up: usize = given_up.map(|run| run.count).sum();
        let reason_bytes = (REASONS_BYTES_MAX / given_up.max(1)).min(REASON_BYTES_MAX);
        let mut at = Offset::ZERO;
        for run in runs {
            put_unsigned(out, run.first.distance_from(at));
            let job_start = out.len();
            put_job(out, &run.job, saved_ms, reason_bytes);
            let job_bytes = job_start..out.len();
            for _ in 1..run.count {
                put_unsigned(out, 1);
                out.extend_from_within(job_bytes.clone());
            }
            at = run.last();
        }

        out.push(has_tables.into());
        if has_tables {
            put_delayed(out, Offset::ZERO, &self.delayed);
            put_ranges(out, &self.removed.exact);
            put_unsigned(out, self.removed.inexact_end.get());
        }
    }

    /// `on_reason` gets each job that is given up: its offset, its reason, and the number of bytes after the reason.
    fn apply_frame(
        &mut self,
        from: &mut &[u8],
        mut on_reason: impl FnMut(Offset, &str, usize),
    ) -> Result<(), StateError> {
        self.saved_ms = get_as(from)?;
        for (start, end) in get_ranges(from)?.iter() {
            self.done.insert(start, end);
            while let Some((&offset, _)) = self.jobs.range(start..end).next() {
                self.jobs.remove(&offset);
            }
        }

        let mut offset = Offset::ZERO;
        for _ in 0..get(from)? {
            offset = checked_advance(offset, get(from)?)?;
            let job = get_job(from, self.saved_ms)?;
            if let SavedStage::GivenUp { reason } = &job.stage {
                on_reason(offset, reason, from.len());
            }
            // A delayed record counts as done until it is due.
            self.done.remove(offset);
            if job == SavedJob::default() {
                self.jobs.remove(&offset);
            } else {
                self.jobs.insert(offset, job);
            }
        }

        if get(from)? != 0 {
            self.delayed = get_delayed(from, Offset::ZERO)?;
            self.removed.exact = get_ranges(from)?;
            self.removed.inexact_end = checked_advance(Offset::ZERO, get(from)?)?;
        }
        Ok(())
    }

    /// Converts a state of a version below 5, with one job for each record that has a history or a lease, or is given
    /// up.
    fn from_state(state: State, saved_ms: i64) -> Self {
        let State { done, history, runs, delayed, leases, given_up, .. } = state;
        let until_ms = |wait: Duration| saved_ms.saturating_add(wait.as_millis() as i64);
        let mut jobs = BTreeMap::new();

        // `room` counts insertions and not jobs, or thousands of runs over the same offsets would take minutes.
        let mut room = JOBS_MAX;
        for (start, DeliveryHistory { deliveries, first_ms, wait, .. }) in history {
            // A history belongs to one record, or to all unfinished records of the *run* that starts there.
            let run_end = runs.get(&start).copied();
            let stage = SavedStage::Backoff { until_ms: until_ms(wait), is_postponed: run_end.is_some() };
            let job = SavedJob { attempts: deliveries, first_ms, stage, ..SavedJob::default() };
            // A run may be longer than memory allows. The rest of it is then delivered early.
            for offset in done.missing(start, run_end.unwrap_or(start.advance(1))).take(room) {
                jobs.insert(offset, job.clone());
                room -= 1;
            }
        }

        let leased = leases.iter().flat_map(|run| done.missing(run.start, run.end).map(move |offset| (offset, run)));
        for (offset, run) in leased.take(JOBS_MAX) {
            let job: &mut SavedJob = jobs.entry(offset).or_default();
            job.attempts = job.attempts.saturating_add(1);
            job.holder = Some(run.holder);
            job.stage = SavedStage::Leased { until_ms: until_ms(run.wait), is_alone: false, deliveries_max: 0 };
        }

        for (offset, reason) in given_up.into_iter().filter(|(offset, _)| !done.contains(*offset)) {
            jobs.entry(offset).or_default().stage = SavedStage::GivenUp { reason };
        }

        Self { saved_ms, done, jobs, delayed, removed: Removed::default() }
    }

    /// Converts the state to a version below 5. If the result would exceed [`STATE_BYTES_MAX`], the histories of the
    /// waiting records are left out, so these records are delivered earlier and more often.
    ///
    /// `State::decode` converts, so that code for consumer groups can read a queue's progress.
    pub fn to_state(&self, offset: Offset) -> State {
        let mut state = State { done: self.done.clone(), delayed: self.delayed.clone(), ..State::fresh(offset) };
        let last = self.jobs.keys().next_back();
        state.delivered_up_to = last.map_or(offset, |last| last.advance(1));

        let mut waiting = Vec::new();
        for (&at, job) in &self.jobs {
            let mut history =
                DeliveryHistory { deliveries: job.attempts, first_ms: job.first_ms, ..DeliveryHistory::NONE };
            match &job.stage {
                SavedStage::Due => waiting.push((at, history)),
                SavedStage::Backoff { until_ms, .. } => {
                    history.wait = wait(self.saved_ms, *until_ms);
                    waiting.push((at, history));
                }
                SavedStage::Leased { until_ms, .. } => {
                    // `from_state` adds the running delivery again.
                    history.deliveries = job.attempts.saturating_sub(1);
                    if history.deliveries > 0 {
                        state.history.insert(at, history);
                    }
                    add_lease(&mut state.leases, at, job.holder.unwrap_or_default(), wait(self.saved_ms, *until_ms));
                }
                SavedStage::GivenUp { reason } => {
                    state.history.insert(at, history);
                    state.given_up.push((at, reason.clone()));
                }
            }
        }

        let mut whole = state.clone();
        add_runs(&mut whole, waiting);
        if whole.encode(offset).len() <= STATE_BYTES_MAX { whole } else { state }
    }
}

/// The state with asterisks in place of the reasons of the `selected` offsets, because a reason may quote its record.
/// That includes the reasons in earlier frames, whose jobs are done by now. `None` if nothing changes.
///
/// The length stays the same, so the partition's leader can go on appending to the state. The offsets in version 4
/// count from `committed`.
pub fn mask_reasons(committed: Offset, state: &[u8], selected: impl Fn(Offset) -> bool) -> Option<Bytes> {
    let (&version @ (VERSION | VERSION_WITH_LEASES), mut frames) = state.split_first()? else { return None };
    let mut masked = state.to_vec();
    let mut mask = |offset, reason: &str, bytes_after: usize| {
        let end = state.len() - bytes_after;
        // A reason that is not UTF-8 was decoded to another length.
        let stored =
            masked.get_mut(end.saturating_sub(reason.len())..end).filter(|stored| **stored == *reason.as_bytes());
        if let Some(stored) = stored.filter(|_| selected(offset)) {
            stored.fill(b'*');
        }
    };
    if version == VERSION {
        while !frames.is_empty() && SavedQueue::default().apply_frame(&mut frames, &mut mask).is_ok() {}
    } else {
        // A damaged state still loses the reasons before the damage.
        let _ = State::decode_with(committed, state, &mut mask);
    }
    (masked != state).then(|| masked.into())
}

/// Equal jobs at consecutive offsets, such as those of one lease. They have the same bytes.
struct JobRun {
    first: Offset,
    count: usize,
    job: SavedJob,
}

impl JobRun {
    fn last(&self) -> Offset {
        self.first.advance(self.count as u64 - 1)
    }
}

fn runs_of(jobs: impl IntoIterator<Item = (Offset, SavedJob)>) -> Vec<JobRun> {
    let mut runs: Vec<JobRun> = Vec::new();
    // `for_each` is much faster than a loop over nested iterators.
    jobs.into_iter().for_each(|(offset, job)| match runs.last_mut() {
        Some(run) if offset.distance_from(run.last()) == 1 && run.job == job => run.count += 1,
        _ => runs.push(JobRun { first: offset, count: 1, job }),
    });
    runs
}

fn add_lease(leases: &mut Vec<LeaseRun>, start: Offset, holder: u64, wait: Duration) {
    let end = start.advance(1);
    match leases.last_mut() {
        Some(run) if run.end == start && run.holder == holder && run.wait == wait => run.end = end,
        _ => leases.push(LeaseRun { start, end, holder, wait }),
    }
}

/// Adds the histories of waiting records. To save space, neighbours with equal delivery counts share one history, a
/// *run*, which has the longest of their waits. A run makes no record late by more than a second or a 32nd of its wait,
/// whichever is longer.
fn add_runs(state: &mut State, waiting: Vec<(Offset, DeliveryHistory)>) {
    let mut waiting = waiting.into_iter().peekable();
    while let Some((start, mut run)) = waiting.next() {
        let mut end = start.advance(1);
        let mut shortest = run.wait;
        while let Some(&(offset, history)) = waiting.peek() {
            // Only done records may lie between the records of a run.
            let is_neighbour = state.done.first_missing(end) == offset;
            if !is_neighbour || history.deliveries != run.deliveries {
                break;
            }

            shortest = shortest.min(history.wait);
            let longest = run.wait.max(history.wait);
            let lateness_max = (shortest / 32).max(Duration::from_secs(1));
            if longest - shortest > lateness_max {
                break;
            }

            waiting.next();
            end = offset.advance(1);
            run.wait = longest;
        }

        state.history.insert(start, run);
        if end > start.advance(1) {
            state.runs.insert(start, end);
        }
    }
}

/// The time from one moment to another, or zero.
pub fn wait(from_ms: i64, until_ms: i64) -> Duration {
    Duration::from_millis(until_ms.saturating_sub(from_ms).try_into().unwrap_or(0)).min(WAIT_MAX)
}

fn put_job(out: &mut Vec<u8>, job: &SavedJob, saved_ms: i64, reason_bytes: usize) {
    let flag = |flag: u64, is_set: bool| if is_set { flag } else { 0 };
    let stage = match job.stage {
        SavedStage::Due => 0,
        SavedStage::Backoff { is_postponed, .. } => 1 | flag(IS_SPECIAL, is_postponed),
        SavedStage::Leased { is_alone, .. } => 2 | flag(IS_SPECIAL, is_alone),
        SavedStage::GivenUp { .. } => 3,
    };

    put_unsigned(out, stage | flag(IS_SUSPECT, job.is_suspect) | flag(HAS_HOLDER, job.holder.is_some()));
    put_unsigned(out, job.attempts.into());
    put_unsigned(out, job.losses.into());
    let age_plus_one = if job.first_ms > 0 { (saved_ms - job.first_ms).max(0) as u64 + 1 } else { 0 };
    put_unsigned(out, age_plus_one);
    if let Some(holder) = job.holder {
        out.extend_from_slice(&holder.to_le_bytes());
    }

    match &job.stage {
        SavedStage::Due => {}
        SavedStage::Backoff { until_ms, .. } => put_unsigned(out, wait(saved_ms, *until_ms).as_millis() as u64),
        SavedStage::Leased { until_ms, deliveries_max, .. } => {
            put_unsigned(out, wait(saved_ms, *until_ms).as_millis() as u64);
            put_unsigned(out, (*deliveries_max).into());
        }
        SavedStage::GivenUp { reason } => {
            let reason = &reason[..reason.floor_char_boundary(reason_bytes)];
            put_unsigned(out, reason.len() as u64);
            out.extend_from_slice(reason.as_bytes());
        }
    }
}

fn get_job(from: &mut &[u8], saved_ms: i64) -> Result<SavedJob, StateError> {
    let flags = get(from)?;
    let attempts = get_as(from)?;
    let losses = get_as(from)?;
    let first_ms = match get_as::<i64>(from)? {
        0 => 0,
        age_ms => (saved_ms - (age_ms - 1)).max(0),
    };
    let holder = if flags & HAS_HOLDER == 0 { None } else { Some(get_id(from)?) };

    let is_special = flags & IS_SPECIAL != 0;
    let stage = match flags & STAGE_MASK {
        0 => SavedStage::Due,
        1 => SavedStage::Backoff { until_ms: saved_ms.saturating_add(get_as(from)?), is_postponed: is_special },
        2 => {
            let until_ms = saved_ms.saturating_add(get_as(from)?);
            SavedStage::Leased { until_ms, is_alone: is_special, deliveries_max: get_as(from)? }
        }
        _ => {
            let bytes: usize = get_as(from)?;
            let reason = from.split_off(..bytes).ok_or(StateError::Length)?;
            SavedStage::GivenUp { reason: String::from_utf8_lossy(reason).into() }
        }
    };

    Ok(SavedJob { attempts, losses, is_suspect: flags & IS_SUSPECT != 0, first_ms, holder, stage })
}

fn put_ranges(out: &mut Vec<u8>, ranges: &Ranges) {
    crate::state::put_ranges(out, Offset::ZERO, ranges);
}

fn get_ranges(from: &mut &[u8]) -> Result<Ranges, StateError> {
    crate::state::get_ranges(from, Offset::ZERO)
}

fn get_as<T: TryFrom<u64>>(from: &mut &[u8]) -> Result<T, StateError> {
    T::try_from(get(from)?).map_err(|_| StateError::Range)
}

#[cfg(test)]
mod tests;

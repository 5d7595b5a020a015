//! The ring of journal files: which is written, which are full, which are free, and who may take the next one.
//!
//! ```text
//!   spares ──take──▶ active ──full──▶ sealed (oldest first) ──retired──▶ spares
//! ```
//!
//! Invariants:
//! - the writer's normal lane never takes the last spare while anything is sealed, and does not write while there is
//!   none: so emptying the oldest sealed file (whose uncommitted entries must be written again) always finds room;
//! - generations grow by one with each use; sealed files are consecutive and end right below the active one.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};

use self::fill_rate::rate;
use self::state::State;
use super::file::{JournalFile, Spare};
use super::file_size::scaled_size;
use crate::options::LogOptions;

mod fill_rate;
mod state;

/// Longest a single write is stretched.
const THROTTLE_MAX: Duration = Duration::from_millis(50);

/// The writer takes one, and one must remain.
const SPARES_TO_ROLL: usize = 2;
/// How much more time than emptying one file takes there should be until the next turn; less is pressing.
const ROLL_SLACK: u64 = 8;
/// Bytes of a file emptied per second, as long as neither that nor zero-filling was ever measured.
const DEFAULT_RETIRE_RATE: u64 = 32 << 20;
/// A ring of few files gets another one once this part of the active file is full: early enough to make it slowly.
const GROW_AT_PART: u64 = 8;
/// How long after the writer was held back there is no resting.
const URGENT_AFTER_THROTTLE: Duration = Duration::from_secs(1);
/// One is written, one is emptied, two wait: with fewer files the ring stops at each turn.
const FILES_TO_ROLL: usize = 4;

/// What the ring needs next.
#[derive(Clone, Debug)]
pub(crate) enum Need {
    Nothing,
    /// A new file.
    File,
    /// The oldest sealed file emptied.
    Retire(Arc<JournalFile>),
}

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct Ring {
    state: Mutex<State>,
    /// Signalled when the background has something to do.
    pub(crate) wanted: Condvar,
    /// How far the active file is filled.
    fill: AtomicU64,
    /// Bytes of journal files emptied per second of work, the last time; 0 when it never was done.
    emptied_per_second: AtomicU64,
    /// Bytes of zeros written per second into the last new file; 0 when there was none.
    zeroed_per_second: AtomicU64,
}

impl Ring {
    pub(crate) fn new(sealed: VecDeque<Arc<JournalFile>>, spares: VecDeque<Spare>, next_slot: u32) -> Ring {
        let state = State { sealed, spares, next_slot, ..State::default() };
        Ring { state: Mutex::new(state), ..Ring::default() }
    }

    /// Goes on with a file that an earlier run has filled up to `fill`, which is no traffic of this one.
    pub(crate) fn set_active(&self, file: Arc<JournalFile>, fill: u64) {
        self.state.lock().active = Some(file);
        self.fill.store(fill, Ordering::Relaxed);
    }

    /// A file for the next generation, or `None` when this lane has to wait for one.
    pub(crate) fn take_spare(&self, urgent: bool) -> Option<Spare> {
        let mut state = self.state.lock();
        let reserved = if urgent || (state.sealed.is_empty() && state.active.is_none()) { 0 } else { 1 };
        if state.spares.len() > reserved {
            return state.take(reserved == 0);
        }
        state.wait();
        state.urgent_lane_waiting |= urgent;
        self.wanted.notify_all();
        None
    }

    /// True when the normal lane may write into the active file.
    pub(crate) fn is_open(&self) -> bool {
        let mut state = self.state.lock();
        let open = !state.spares.is_empty() || state.sealed.is_empty();
        if !open {
            state.wait();
            self.wanted.notify_all();
        }
        open
    }

    /// Whether the active file should be left before it is full: single records wait for their syncs, and in a file that is
    /// there those take less time.
    pub(crate) fn should_roll_early(&self) -> bool {
        let state = self.state.lock();
        let is_unfilled = state.active.as_ref().is_some_and(|file| !file.is_filled());
        is_unfilled && state.fill_rate.is_quiet() && state.spares.len() > 1 && state.spares.iter().any(Spare::is_filled)
    }

    /// Nothing more comes into the active file; `next` takes its place.
    pub(crate) fn rolled(&self, next: Arc<JournalFile>) {
        let mut state = self.state.lock();
        let fill = self.fill.swap(0, Ordering::Relaxed);
        let left = state.active.replace(next);
        if let Some(left) = &left {
            left.filled_to.fetch_max(fill, Ordering::Relaxed);
        }
        state.sealed.extend(left);
        self.wanted.notify_all();
    }

    /// How far the active file is filled, in bytes. Without a time the ring takes itself for quiet.
    pub(crate) fn set_fill(&self, bytes: u64, now: Option<Instant>) {
        let before = self.fill.swap(bytes, Ordering::Relaxed);
        let mut state = self.state.lock();
        if let Some(now) = now {
            state.fill_rate.note(now, bytes.saturating_sub(before));
        }
        if let Some(active) = &state.active {
            let marks = [active.bytes / GROW_AT_PART, active.bytes / 2];
            if marks.iter().any(|mark| before < *mark && bytes >= *mark) {
                self.wanted.notify_all();
            }
        }
    }

    /// The file of a generation, by its low half.
    pub(crate) fn find(&self, tag: u32) -> Option<Arc<JournalFile>> {
        let state = self.state.lock();
        state.active.iter().chain(&state.sealed).find(|file| file.generation as u32 == tag).cloned()
    }

    /// The next file to be emptied.
    pub(crate) fn oldest_sealed(&self) -> Option<Arc<JournalFile>> {
        self.state.lock().sealed.front().cloned()
    }

    /// Generation of the oldest file in use.
    pub(crate) fn oldest(&self) -> Option<u64> {
        let state = self.state.lock();
        state.sealed.front().or(state.active.as_ref()).map(|file| file.generation)
    }

    /// The oldest sealed file is empty: it becomes a spare, if it is of the size that files should have now. Better another one
    /// than none; but in one below the `usual` size, from before a change of that, the largest entry may have no room. Heard
    /// twice when emptying it was tried again while the first word of it still waited for room.
    pub(crate) fn freed(&self, generation: u64, usual: u64) {
        let mut state = self.state.lock();
        if state.sealed.front().is_none_or(|oldest| oldest.generation != generation) {
            return;
        }
        let Some(file) = state.sealed.pop_front() else { return };
        let filled_to = file.filled_to.load(Ordering::Relaxed);
        let spare = Spare { slot: file.slot, bytes: file.bytes, file: Arc::clone(&file.file), filled_to };
        let is_shared = file.is_shared.load(Ordering::Relaxed);
        let wanted = state.file_bytes(usual);
        let suits = spare.bytes == wanted || (spare.bytes >= usual && state.must_keep(spare.bytes, wanted));
        if !suits || is_shared {
            state.replacements_due += usize::from(is_shared || !state.fill_rate.is_quiet());
            state.to_delete.push(spare);
            return;
        }
        state.put(spare);
    }

    /// New files should be so many times as large as usual, if the disk `has_room` for them; returns their size. The first two
    /// come before others are emptied, if there may be more files, or the ring would go on with what it has.
    pub(crate) fn set_size_factor(&self, size_factor: u64, usual: u64, has_space: impl Fn(u64) -> bool) -> u64 {
        let mut state = self.state.lock();
        if size_factor > state.size_factor.max(1) {
            state.replacements_due = state.replacements_due.max(SPARES_TO_ROLL);
        }
        (state.size_factor, state.is_disk_tight) = (size_factor, !has_space(scaled_size(usual, size_factor)));
        state.file_bytes(usual)
    }

    /// Bytes of the next new file.
    pub(crate) fn file_bytes(&self, usual: u64) -> u64 {
        self.state.lock().file_bytes(usual)
    }

    /// No larger files can be had: those of the usual size go on being used. For now, or for good.
    pub(crate) fn disable_large_files(&self, permanently: bool) {
        let mut state = self.state.lock();
        state.is_disk_tight = true;
        state.cannot_preallocate |= permanently;
    }

    /// Whether a new file may be one that the disk has only set aside: the first time it is written, a sync costs more. But to fill
    /// it with zeros costs as much as what a segment has saved, or as there is time for.
    pub(crate) fn defers_zero_fill(&self) -> bool {
        let owes_files =
            |state: &State| (state.replacements_due > 0 || state.size_factor > 1) && !state.fill_rate.is_quiet();
        owes_files(&self.state.lock()) || self.is_urgent()
    }

    /// A free file that is to be filled, as there is time: single records would wait for it. It comes back with
    /// [`Ring::filled`], soon if the ring gets in a hurry.
    pub(crate) fn take_unfilled(&self, usual: u64) -> Option<Spare> {
        let mut state = self.state.lock();
        let unfilled = state.unfilled(usual);
        let taken = unfilled.filter(|_| state.fill_rate.is_quiet()).and_then(|at| state.spares.remove(at));
        state.being_filled += usize::from(taken.is_some());
        taken
    }

    /// What [`Ring::take_unfilled`] gave, filled or not.
    pub(crate) fn return_spare(&self, spare: Spare) {
        let mut state = self.state.lock();
        state.being_filled -= 1;
        state.put(spare);
    }

    /// A new file is ready.
    pub(crate) fn added(&self, spare: Spare) {
        let mut state = self.state.lock();
        state.replacements_due = state.replacements_due.saturating_sub(1);
        // The next turn is to show whether yet another one is needed.
        state.futile_retirements = state.futile_retirements.min(state.sealed.len());
        state.put(spare);
    }

    /// The number of a file that is about to be created.
    pub(crate) fn new_slot(&self) -> u32 {
        let mut state = self.state.lock();
        state.next_slot += 1;
        state.next_slot - 1
    }

    /// Files in all.
    pub(crate) fn len(&self) -> usize {
        self.state.lock().files()
    }

    /// True when the writer waits, or the next turn would leave the ring without a spare.
    pub(crate) fn is_under_pressure(&self) -> bool {
        let state = self.state.lock();
        let filling = state.active.as_ref().is_some_and(|f| self.fill.load(Ordering::Relaxed) > f.bytes / 2);
        state.waiting || (filling && state.spares.len() + state.being_filled < SPARES_TO_ROLL)
    }

    /// True when the next turn would leave the ring without a spare, however far off that is.
    pub(crate) fn is_short_of_spares(&self) -> bool {
        let state = self.state.lock();
        state.spares.len() + state.being_filled < SPARES_TO_ROLL
    }

    /// True when it is pressed and has no time to lose: no resting then. At the rate it goes there is not much more
    /// time until the next turn than making room for it takes, or the writer is held back already.
    pub(crate) fn is_urgent(&self) -> bool {
        if !self.is_under_pressure() {
            return false;
        }
        let state = self.state.lock();
        let Some(active) = state.active.as_ref().filter(|_| !state.waiting) else { return true };
        if state.throttled_at.is_some_and(|at| at.elapsed() < URGENT_AFTER_THROTTLE) {
            return true;
        }
        let left = active.bytes.saturating_sub(self.fill.load(Ordering::Relaxed));
        let known = |rate: &AtomicU64| Some(rate.load(Ordering::Relaxed)).filter(|rate| *rate > 0);
        let zeroed = known(&self.zeroed_per_second).map(|rate| rate / 2);
        let emptied = known(&self.emptied_per_second).or(zeroed).unwrap_or(DEFAULT_RETIRE_RATE);
        // left / fill_rate < TURN_SLACK * bytes / emptied
        u128::from(left) * u128::from(emptied)
            < u128::from(ROLL_SLACK) * u128::from(active.bytes) * u128::from(state.fill_rate.get())
    }

    /// The writer was made to write more slowly than it could: see [`Ring::fair_time`].
    pub(crate) fn note_throttled(&self) {
        self.state.lock().throttled_at = Some(Instant::now());
    }

    /// True when a new file should be made before anything else.
    pub(crate) fn needs_file_now(&self, options: &LogOptions) -> bool {
        self.is_under_pressure() && matches!(self.need(options), Need::File)
    }

    /// See [`Need`]. Emptying a file and zero-filling a new one cost about the same disk time, so a ring that is short of
    /// files rather empties, unless that is much slower (many groups, or nothing committed); what it lacked it gets
    /// when there is time.
    pub(crate) fn need(&self, options: &LogOptions) -> Need {
        let under_pressure = self.is_under_pressure();
        let emptied = self.emptied_per_second.load(Ordering::Relaxed);
        let slow = emptied > 0 && emptied < self.zeroed_per_second.load(Ordering::Relaxed) / 2;
        let state = self.state.lock();
        let files = state.files();
        let fill = self.fill.load(Ordering::Relaxed);
        let grows = state.active.as_ref().is_some_and(|file| fill >= file.bytes / GROW_AT_PART);
        let few = files < FILES_TO_ROLL && (grows || under_pressure) && state.spares.len() < SPARES_TO_ROLL;
        let missed = !under_pressure && files < state.files_wanted;
        if state.urgent_lane_waiting
            || (under_pressure && state.is_stuck())
            || files < options.files_min
            || (files < options.files_max && (few || missed))
        {
            return Need::File;
        }
        if state.spares.len() >= state.spares_wanted(options) + usize::from(state.should_shrink(options)) {
            return Need::Nothing;
        }
        if state.replacements_due > 0 && files < options.files_max {
            return Need::File;
        }
        match state.sealed.front() {
            Some(_) if under_pressure && slow && files < options.files_max => Need::File,
            Some(oldest) => Need::Retire(Arc::clone(oldest)),
            None => Need::Nothing,
        }
    }

    /// Whether the normal lane has written a part of an append, and has no room for the rest.
    pub(crate) fn set_partial_append(&self, has_partial_append: bool) {
        self.state.lock().has_partial_append = has_partial_append;
    }

    /// A file was emptied: whether that gave room, or most of what was in it had to be written again.
    pub(crate) fn note_retired(&self, freed_space: bool) {
        let mut state = self.state.lock();
        state.futile_retirements = if freed_space { 0 } else { state.futile_retirements + 1 };
        if !freed_space {
            state.last_futile_retirement = Some(Instant::now());
        }
    }

    /// So many bytes of a file were emptied, in so much time of work. What was emptied before counts half as much each time: one
    /// file may take others along.
    pub(crate) fn note_emptied(&self, bytes: u64, took: Duration) {
        let (all, time) = &mut self.state.lock().emptied;
        (*all, *time) = (*all / 2 + bytes, *time / 2 + took);
        self.emptied_per_second.store(rate(*all, *time), Ordering::Relaxed);
    }

    /// A new file was zero-filled.
    pub(crate) fn note_zeroed(&self, bytes: u64, took: Duration) {
        self.zeroed_per_second.store(rate(bytes, took), Ordering::Relaxed);
    }

    /// How long writing `bytes` should take so that the ring does not run dry: nothing while the next turn is safe,
    /// then as long as emptying them takes. A writer that slows down in time never has to stop.
    pub(crate) fn throttle_time(&self, bytes: u64) -> Duration {
        let rate = self.emptied_per_second.load(Ordering::Relaxed);
        let spares = self.state.lock().spares.len();
        if rate == 0 || spares >= SPARES_TO_ROLL {
            return Duration::ZERO;
        }
        let share = (spares + 1) as f64 / SPARES_TO_ROLL as f64;
        Duration::from_secs_f64(bytes as f64 / (rate as f64 * share)).min(THROTTLE_MAX)
    }

    /// Bytes per second that go into the journal.
    pub(crate) fn fill_rate(&self) -> u64 {
        self.state.lock().fill_rate.get()
    }

    /// Sleeps for `rest`, or until the ring is hurried or stops.
    pub(crate) fn sleep(&self, duration: Duration) {
        let until = Instant::now() + duration;
        loop {
            let mut state = self.state.lock();
            if state.stopping || state.waiting || self.wanted.wait_until(&mut state, until).timed_out() {
                return;
            }
        }
    }

    /// Sleeps until something may be needed, at most `wait`.
    pub(crate) fn wait(&self, wait: Duration) {
        let mut state = self.state.lock();
        self.wanted.wait_for(&mut state, wait);
    }

    /// Wakes whoever sleeps in [`Ring::wait`].
    pub(crate) fn wake(&self) {
        let _held = self.state.lock();
        self.wanted.notify_all();
    }

    /// The background is to end.
    pub(crate) fn stop(&self) {
        self.state.lock().stopping = true;
        self.wanted.notify_all();
    }

    pub(crate) fn is_stopping(&self) -> bool {
        self.state.lock().stopping
    }

    /// True when the normal lane waits for a file.
    pub(crate) fn is_waiting(&self) -> bool {
        self.state.lock().waiting
    }

    /// A file to be removed: one of another size, or a spare when there are more files than there should be.
    pub(crate) fn shrink(&self, options: &LogOptions) -> Option<Spare> {
        let mut state = self.state.lock();
        if let Some(to_delete) = state.to_delete.pop() {
            return Some(to_delete);
        }
        if state.is_oversized(options) && state.spares.len() > state.spares_wanted(options) {
            state.files_wanted = 0; // or the next step would make it again
            return state.spares.pop_back();
        }
        None
    }

    /// True when the urgent lane waits for a file.
    pub(crate) fn is_urgent_lane_waiting(&self) -> bool {
        self.state.lock().urgent_lane_waiting
    }

    /// Whether the file at `tag` is one of the `count` oldest that are sealed.
    pub(crate) fn is_old(&self, tag: u32, count: usize) -> bool {
        self.state.lock().sealed.iter().take(count).any(|file| file.generation as u32 == tag)
    }

    /// True when every entry of the file at `tag` is out of the writer's reach: it is sealed.
    pub(crate) fn is_sealed(&self, tag: u32) -> bool {
        self.state.lock().sealed.iter().any(|file| file.generation as u32 == tag)
    }
}

#[cfg(test)]
impl Ring {
    /// As if much had been written lately: without a clock nothing else says so.
    pub(crate) fn simulate_load(&self) {
        self.state.lock().fill_rate = fill_rate::FillRate::of(100 << 20);
    }
}

#[cfg(test)]
mod tests;

//! The ring of journal files: the active file, the sealed files, the spares, and the policy for growing and recycling.
//!
//! ```text
//!   spares ──take──▶ active ──full──▶ sealed (oldest first) ──retired──▶ spares
//! ```
//!
//! To **roll** is to seal the active file and continue in a spare. **Retirement** moves a sealed file's live entries
//! out, or **promotes** the file to a segment, which takes it out of the ring. The writer's **normal lane** carries
//! callers' writes, and its **urgent lane** the writes that retirement needs.
//!
//! Invariants:
//! - The normal lane never takes the last spare while a file is sealed, and does not write while there is no spare. So
//!   retiring the oldest file always finds space to relocate its uncommitted entries.
//! - The generation grows by one with each use of a file. Sealed files are consecutive and end just below the active
//!   one.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};

use self::fill_rate::rate;
use self::state::State;
use super::file::{JournalFile, Spare};
use super::file_size::scaled_size;
use super::queue::Lane;
use crate::options::LogOptions;
use crate::vfs::VfsFile;

mod fill_rate;
mod state;

/// The longest time to which throttling stretches one write.
const THROTTLE_MAX: Duration = Duration::from_millis(50);

/// Spares needed for a roll: the writer takes one, and one must remain.
const SPARES_TO_ROLL: usize = 2;
/// Retirement is urgent when the next roll is less than this many retirement durations away.
const ROLL_SLACK: u64 = 8;
/// The assumed retirement rate in bytes per second, until retirement or zero-filling has been measured.
const DEFAULT_RETIRE_RATE: u64 = 32 << 20;
/// A small ring gets another file once `1 / GROW_AT_PART` of the active file is full, early enough to create it slowly.
const GROW_AT_PART: u64 = 8;
/// How long maintenance stays unpaced after the writer was throttled.
const URGENT_AFTER_THROTTLE: Duration = Duration::from_secs(1);
/// One active file, one being retired and two spares. With fewer files the writer stalls at each roll.
const FILES_TO_ROLL: usize = 4;

/// What the ring needs next.
#[derive(Clone, Debug)]
pub(crate) enum Need {
    Nothing,
    /// A new file.
    File,
    /// Retirement of the oldest sealed file.
    Retire(Arc<JournalFile>),
}

/// What a file of the ring is used for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Role {
    /// The file is about to be deleted.
    Obsolete,
    Spare,
    Sealed,
    Active,
}

/// The journal's files, shared by the writer and maintenance.
#[derive(Debug, Default)]
pub(crate) struct Ring {
    state: Mutex<State>,
    /// Notified when maintenance has work.
    pub(crate) wanted: Condvar,
    /// How far the active file is filled.
    fill: AtomicU64,
    /// The recent retirement rate, in bytes of journal per second of work; 0 until measured.
    emptied_per_second: AtomicU64,
    /// The zero-filling rate of the last new file, in bytes per second; 0 until measured.
    zeroed_per_second: AtomicU64,
}

impl Ring {
    pub(crate) fn new(sealed: VecDeque<Arc<JournalFile>>, spares: VecDeque<Spare>, next_slot: u32) -> Ring {
        let state = State { sealed, spares, next_slot, ..State::default() };
        Ring { state: Mutex::new(state), ..Ring::default() }
    }

    /// Continues in a file that an earlier run filled up to `fill`. Those bytes do not count towards the fill rate.
    pub(crate) fn set_active(&self, file: Arc<JournalFile>, fill: u64) {
        self.state.lock().active = Some(file);
        self.fill.store(fill, Ordering::Relaxed);
    }

    /// A file for the next generation, or `None` when this lane has to wait for one.
    pub(crate) fn take_spare(&self, urgent: bool) -> Option<Spare> {
        let mut state = self.state.lock();
        let may_take_last = urgent || (state.sealed.is_empty() && state.active.is_none());
        let reserved = if may_take_last { 0 } else { 1 };
        if state.spares.len() > reserved {
            return state.take(may_take_last);
        }

        state.wait();
        state.urgent_lane_waiting |= urgent;
        self.wanted.notify_all();
        None
    }

    /// Undoes [`Ring::take_spare`], if the disk has no space to enlarge the spare.
    pub(crate) fn put_back(&self, spare: Spare, lane: Lane) {
        let mut state = self.state.lock();
        state.next_active = None;
        state.spares.push_front(spare);
        state.lacks_space[usize::from(lane == Lane::Urgent)] = true;
    }

    /// Whether this lane has put a spare back for lack of disk space since the last call. Maintenance must not wait for
    /// the lane then.
    pub(crate) fn take_lack_of_space(&self, lane: Lane) -> bool {
        std::mem::take(&mut self.state.lock().lacks_space[usize::from(lane == Lane::Urgent)])
    }

    /// Whether the normal lane may write to the active file.
    pub(crate) fn is_open(&self) -> bool {
        let mut state = self.state.lock();
        let open = !state.spares.is_empty() || state.sealed.is_empty();
        if !open {
            state.wait();
            self.wanted.notify_all();
        }
        open
    }

    /// Whether to roll before the active file is full. In a quiet journal sync latency matters, and syncs are faster in
    /// a zero-filled spare than in a preallocated file.
    pub(crate) fn should_roll_early(&self) -> bool {
        let state = self.state.lock();
        let is_unfilled = state.active.as_ref().is_some_and(|file| !file.is_filled());
        let is_faster = is_unfilled && state.fill_rate.is_quiet() && state.offers_filled();
        (is_faster || state.is_roll_requested) && state.spares.len() > 1
    }

    /// Makes the writer roll with its next write, however empty the active file is.
    pub(crate) fn request_roll(&self) {
        self.state.lock().is_roll_requested = true;
    }

    /// Seals the active file and makes `next` active.
    pub(crate) fn rolled(&self, next: Arc<JournalFile>) {
        let mut state = self.state.lock();
        let fill = self.fill.swap(0, Ordering::Relaxed);
        let left = state.active.replace(next);
        if let Some(left) = &left {
            left.filled_to.fetch_max(fill, Ordering::Relaxed);
        }

        state.sealed.extend(left);
        state.is_roll_requested = false;
        state.next_active = None;
        self.wanted.notify_all();
    }

    /// Records how far the active file is filled. Without `now`, no rate is measured and the ring counts as quiet.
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

    /// The active or sealed file whose generation has `tag` as its low 32 bits.
    pub(crate) fn find(&self, tag: u32) -> Option<Arc<JournalFile>> {
        let state = self.state.lock();
        state.active.iter().chain(&state.sealed).find(|file| file.generation as u32 == tag).cloned()
    }

    /// The next file to retire.
    pub(crate) fn oldest_sealed(&self) -> Option<Arc<JournalFile>> {
        self.state.lock().sealed.front().cloned()
    }

    /// Generation of the oldest file in use.
    pub(crate) fn oldest(&self) -> Option<u64> {
        let state = self.state.lock();
        state.sealed.front().or(state.active.as_ref()).map(|file| file.generation)
    }

    /// Turns the retired oldest file into a spare if the file has the size that is now wanted. A file of another size
    /// is kept only if the ring needs it. A file smaller than `usual` (from an earlier configuration) is never kept,
    /// because the largest entry might not fit.
    ///
    /// Idempotent: a retirement may be retried while its first Freed frame still waits for space.
    pub(crate) fn freed(&self, generation: u64, usual: u64) {
        let mut state = self.state.lock();
        if state.sealed.front().is_none_or(|oldest| oldest.generation != generation) {
            return;
        }
        let Some(file) = state.sealed.pop_front() else { return };

        let filled_to = file.filled_to.load(Ordering::Relaxed);
        let spare = Spare { slot: file.slot, bytes: file.bytes, file: Arc::clone(&file.file), filled_to };
        let is_shared = file.is_shared.load(Ordering::Relaxed);
        state.promotes = is_shared;

        let wanted = state.file_bytes(usual);
        let suits = spare.bytes == wanted || (spare.bytes >= usual && state.must_keep(spare.bytes, wanted));
        if !suits || is_shared {
            if is_shared || !state.fill_rate.is_quiet() {
                state.replacements_due += 1;
            }
            state.to_delete.push(spare);
            return;
        }
        state.put(spare);
    }

    /// Sets the size of new files to `size_factor` times `usual`, if the disk `has_space`, and returns the resulting
    /// size. After an increase, two new files are created before more are retired (if `files_max` allows). Otherwise
    /// the ring would keep recycling its small files.
    pub(crate) fn set_size_factor(&self, size_factor: u64, usual: u64, has_space: impl Fn(u64) -> bool) -> u64 {
        let mut state = self.state.lock();
        if size_factor > state.size_factor.max(1) {
            state.replacements_due = state.replacements_due.max(SPARES_TO_ROLL);
        }

        state.size_factor = size_factor;
        state.is_disk_tight = !has_space(scaled_size(usual, size_factor));
        state.file_bytes(usual)
    }

    /// The size of the next new file.
    pub(crate) fn file_bytes(&self, usual: u64) -> u64 {
        self.state.lock().file_bytes(usual)
    }

    /// Falls back to files of the usual size, for now or permanently.
    pub(crate) fn disable_large_files(&self, permanently: bool) {
        let mut state = self.state.lock();
        state.is_disk_tight = true;
        state.cannot_preallocate |= permanently;
    }

    /// Whether a new file should only be preallocated, and zero-filled later. The first syncs of such a file cost more.
    /// But zero-filling now would write as many bytes as promotion saved, or take more time than the ring has.
    pub(crate) fn defers_zero_fill(&self) -> bool {
        let owes_files =
            |state: &State| (state.replacements_due > 0 || state.size_factor > 1) && !state.fill_rate.is_quiet();
        owes_files(&self.state.lock()) || self.is_urgent()
    }

    /// Takes a preallocated spare for zero-filling while the journal is quiet, to lower later sync latency. Return it
    /// with [`Ring::return_spare`], promptly if the ring becomes urgent.
    pub(crate) fn take_unfilled(&self, usual: u64) -> Option<Spare> {
        let mut state = self.state.lock();
        let at = state.unfilled(usual).filter(|_| state.fill_rate.is_quiet())?;
        let spare = state.spares.remove(at)?;
        state.being_filled += 1;
        Some(spare)
    }

    /// Takes the spare in `slot`, if another remains for the writer. Return it with [`Ring::return_spare`].
    pub(crate) fn take_slot(&self, slot: u32) -> Option<Spare> {
        let mut state = self.state.lock();
        let at = state.spares.iter().position(|spare| spare.slot == slot).filter(|_| state.spares.len() > 1)?;
        state.being_filled += 1;
        state.spares.remove(at)
    }

    /// The slot and role of each file, in the order of the roles.
    pub(crate) fn slots(&self) -> Vec<(u32, Role)> {
        let state = self.state.lock();
        let obsolete = state.to_delete.iter().map(|spare| (spare.slot, Role::Obsolete));
        let spares = state.spares.iter().map(|spare| (spare.slot, Role::Spare));
        let sealed = state.sealed.iter().map(|file| (file.slot, Role::Sealed));
        let active = state.active.iter().map(|file| file.slot).chain(state.next_active);
        obsolete.chain(spares).chain(sealed).chain(active.map(|slot| (slot, Role::Active))).collect()
    }

    /// The slot, the size and the handle of each file in use, and of each spare that is not taken.
    pub(crate) fn files(&self) -> Vec<(u32, u64, Arc<dyn VfsFile>)> {
        let state = self.state.lock();
        let used = state.active.iter().chain(&state.sealed).map(|it| (it.slot, it.bytes, Arc::clone(&it.file)));
        used.chain(state.spares.iter().map(|it| (it.slot, it.bytes, Arc::clone(&it.file)))).collect()
    }

    /// Returns a spare that was taken for zero-filling, filled or not.
    pub(crate) fn return_spare(&self, spare: Spare) {
        let mut state = self.state.lock();
        state.being_filled -= 1;
        state.put(spare);
    }

    /// Adds a newly created file.
    pub(crate) fn added(&self, spare: Spare) {
        let mut state = self.state.lock();
        state.replacements_due = state.replacements_due.saturating_sub(1);
        // Let the next retirement show whether yet another file is needed.
        state.futile_retirements = state.futile_retirements.min(state.sealed.len());
        state.put(spare);
    }

    /// Allocates the slot number of a new file.
    pub(crate) fn new_slot(&self) -> u32 {
        let mut state = self.state.lock();
        state.next_slot += 1;
        state.next_slot - 1
    }

    /// The total number of files.
    pub(crate) fn len(&self) -> usize {
        self.state.lock().files()
    }

    /// Whether the writer is waiting, or the active file is half full and the next roll would leave no spare.
    pub(crate) fn is_under_pressure(&self) -> bool {
        let state = self.state.lock();
        let filling = state.active.as_ref().is_some_and(|f| self.fill.load(Ordering::Relaxed) > f.bytes / 2);
        state.waiting || (filling && state.spares.len() + state.being_filled < SPARES_TO_ROLL)
    }

    /// Whether the next roll, however distant, would leave no spare.
    pub(crate) fn is_short_of_spares(&self) -> bool {
        let state = self.state.lock();
        state.spares.len() + state.being_filled < SPARES_TO_ROLL
    }

    /// Whether maintenance must run unpaced. That is so when the ring is under pressure, and either the writer is
    /// already throttled or the next roll is due in little more time than freeing a file takes.
    pub(crate) fn is_urgent(&self) -> bool {
        if !self.is_under_pressure() {
            return false;
        }

        let state = self.state.lock();
        if state.waiting {
            return true;
        }
        let Some(active) = &state.active else { return true };
        if state.throttled_at.is_some_and(|at| at.elapsed() < URGENT_AFTER_THROTTLE) {
            return true;
        }

        let bytes_left = active.bytes.saturating_sub(self.fill.load(Ordering::Relaxed));
        // This is `bytes_left / fill_rate < ROLL_SLACK * active.bytes / retire_rate`, without the divisions.
        u128::from(bytes_left) * u128::from(self.retire_rate())
            < u128::from(ROLL_SLACK) * u128::from(active.bytes) * u128::from(state.fill_rate.get())
    }

    /// The bytes per second that retirement frees: as measured, or else estimated.
    fn retire_rate(&self) -> u64 {
        let zeroed = self.zeroed_per_second.load(Ordering::Relaxed);
        let emptied = self.emptied_per_second.load(Ordering::Relaxed);
        if emptied > 0 {
            return emptied;
        }
        if zeroed > 0 { zeroed / 2 } else { DEFAULT_RETIRE_RATE }
    }

    /// Records that the writer was throttled. See [`Ring::throttle_time`].
    pub(crate) fn note_throttled(&self) {
        self.state.lock().throttled_at = Some(Instant::now());
    }

    /// Whether a new file should be created before any other work.
    pub(crate) fn needs_file_now(&self, options: &LogOptions) -> bool {
        self.is_under_pressure() && matches!(self.need(options), Need::File)
    }

    /// Decides the next maintenance task for the ring. Retiring a file and zero-filling a new file cost about the same
    /// disk time, so a ring that is short of files prefers to retire, unless retiring is much slower (many groups, or
    /// nothing committed). Once the pressure is over, the ring adds the files that it lacked.
    pub(crate) fn need(&self, options: &LogOptions) -> Need {
        let under_pressure = self.is_under_pressure();
        let emptied = self.emptied_per_second.load(Ordering::Relaxed);
        let is_retirement_slow = emptied > 0 && emptied < self.zeroed_per_second.load(Ordering::Relaxed) / 2;

        let state = self.state.lock();
        let may_grow = state.files() < options.files_max;
        // Retirement can't free a file in these cases, so the ring grows even beyond `files_max`.
        let is_retirement_blocked = state.urgent_lane_waiting || (under_pressure && state.is_stuck());
        if is_retirement_blocked || state.files() < options.files_min {
            return Need::File;
        }
        if may_grow && self.is_too_small(&state, under_pressure) {
            return Need::File;
        }

        // A ring shrinks by retiring one file more than it needs, and then deleting that spare.
        let spares_to_delete = usize::from(state.should_shrink(options));
        if state.spares.len() >= state.spares_wanted(options) + spares_to_delete {
            return Need::Nothing;
        }

        // A spare is needed. Files that have left the ring are replaced before any other is retired.
        if may_grow && state.replacements_due > 0 {
            return Need::File;
        }
        let Some(oldest) = state.sealed.front() else { return Need::Nothing };
        if may_grow && under_pressure && is_retirement_slow {
            return Need::File;
        }
        Need::Retire(Arc::clone(oldest))
    }

    /// Whether the ring has too few files for the coming roll, or fewer than would have avoided the last stall.
    fn is_too_small(&self, state: &State, under_pressure: bool) -> bool {
        let files = state.files();
        let fill = self.fill.load(Ordering::Relaxed);
        let is_filling = state.active.as_ref().is_some_and(|file| fill >= file.bytes / GROW_AT_PART);
        let expects_roll = is_filling || under_pressure;
        let lacks_files_to_roll = expects_roll && files < FILES_TO_ROLL && state.spares.len() < SPARES_TO_ROLL;
        let lacked_files_in_stall = !under_pressure && files < state.files_wanted;
        lacks_files_to_roll || lacked_files_in_stall
    }

    /// Records whether the normal lane has written part of an append and has no space for the rest.
    pub(crate) fn set_partial_append(&self, has_partial_append: bool) {
        self.state.lock().has_partial_append = has_partial_append;
    }

    /// Records whether a retirement freed space or had to relocate most of the file.
    pub(crate) fn note_retired(&self, freed_space: bool) {
        let mut state = self.state.lock();
        state.futile_retirements = if freed_space { 0 } else { state.futile_retirements + 1 };
        if !freed_space {
            state.last_futile_retirement = Some(Instant::now());
        }
    }

    /// Records that retiring `bytes` took `took` of work. Earlier samples decay by half each time, which smooths
    /// retirements that also cover later files.
    pub(crate) fn note_emptied(&self, bytes: u64, took: Duration) {
        let (all, time) = &mut self.state.lock().emptied;
        *all = *all / 2 + bytes;
        *time = *time / 2 + took;
        self.emptied_per_second.store(rate(*all, *time), Ordering::Relaxed);
    }

    /// Records the time taken to zero-fill a new file.
    pub(crate) fn note_zeroed(&self, bytes: u64, took: Duration) {
        self.zeroed_per_second.store(rate(bytes, took), Ordering::Relaxed);
    }

    /// How long writing `bytes` should take so that the ring does not run out of spares: zero while the next roll is
    /// safe, otherwise about the time to retire those bytes. A writer that slows down early never has to stall.
    pub(crate) fn throttle_time(&self, bytes: u64) -> Duration {
        let rate = self.emptied_per_second.load(Ordering::Relaxed);
        let state = self.state.lock();
        let spares = state.spares.len();
        if rate == 0 || spares >= SPARES_TO_ROLL || state.has_time_to_promote(self.fill.load(Ordering::Relaxed)) {
            return Duration::ZERO;
        }

        let share = (spares + 1) as f64 / SPARES_TO_ROLL as f64;
        Duration::from_secs_f64(bytes as f64 / (rate as f64 * share)).min(THROTTLE_MAX)
    }

    /// Bytes per second written to the journal.
    pub(crate) fn fill_rate(&self) -> u64 {
        self.state.lock().fill_rate.get()
    }

    /// Sleeps for `duration`, or until the writer waits for a file or the ring is stopped.
    pub(crate) fn sleep(&self, duration: Duration) {
        let until = Instant::now() + duration;
        loop {
            let mut state = self.state.lock();
            if state.stopping || state.waiting || self.wanted.wait_until(&mut state, until).timed_out() {
                return;
            }
        }
    }

    /// Sleeps until maintenance may have work, at most for `wait`.
    pub(crate) fn wait(&self, wait: Duration) {
        let mut state = self.state.lock();
        self.wanted.wait_for(&mut state, wait);
    }

    /// Wakes the thread that sleeps in [`Ring::wait`].
    pub(crate) fn wake(&self) {
        let _held = self.state.lock();
        self.wanted.notify_all();
    }

    /// Tells the maintenance thread to exit.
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

    /// Takes a file to delete: one that cannot be reused, or a spare if the ring is too large.
    pub(crate) fn shrink(&self, options: &LogOptions) -> Option<Spare> {
        let mut state = self.state.lock();
        if let Some(to_delete) = state.to_delete.pop() {
            return Some(to_delete);
        }
        if state.is_oversized(options) && state.spares.len() > state.spares_wanted(options) {
            state.files_wanted = 0; // or the next step would create it again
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

    /// Whether the file `tag` is sealed, so that the writer adds nothing to it.
    pub(crate) fn is_sealed(&self, tag: u32) -> bool {
        self.state.lock().sealed.iter().any(|file| file.generation as u32 == tag)
    }
}

#[cfg(test)]
impl Ring {
    /// Sets a high fill rate, which tests cannot otherwise get without a clock.
    pub(crate) fn simulate_load(&self) {
        self.state.lock().fill_rate = fill_rate::FillRate::of(100 << 20);
    }
}

#[cfg(test)]
mod tests;

//! The ring's state under its lock: the files, and the recent events that guide its policy.
//!
//! One file is active, full ones are sealed, and empty ones are spares. Retiring a sealed file moves its entries to
//! segments, or relocates them to the journal's end. A quiet journal has few writes.

use std::cmp::Reverse;
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::fill_rate::FillRate;
use crate::journal::file::{JournalFile, Spare};
use crate::journal::file_size::scaled_size;
use crate::options::LogOptions;

/// After a retirement that freed no space, the ring does not retire just to shrink for this long.
const FUTILE_RETIREMENT_DELAY: Duration = Duration::from_secs(60);

#[derive(Debug, Default)]
pub(super) struct State {
    pub(super) active: Option<Arc<JournalFile>>,
    pub(super) sealed: VecDeque<Arc<JournalFile>>,
    pub(super) spares: VecDeque<Spare>,
    /// The slot of the spare that the writer has taken, until it is active.
    pub(super) next_active: Option<u32>,
    /// Number of spares taken for zero-filling.
    pub(super) being_filled: usize,
    /// Retired files to unlink, because they have an outdated size or were promoted.
    pub(super) to_delete: Vec<Spare>,
    /// Number of promoted or outdated files that have not been replaced yet.
    pub(super) replacements_due: usize,
    /// The last file that was freed had been promoted.
    pub(super) promotes: bool,
    /// The size of new files, as a multiple of the configured size.
    pub(super) size_factor: u64,
    /// The disk has no space for enlarged files.
    pub(super) is_disk_tight: bool,
    /// The file system cannot preallocate. Enlarged files are then not used, since they are never zero-filled.
    pub(super) cannot_preallocate: bool,
    pub(super) next_slot: u32,
    /// The normal lane is waiting for a file.
    pub(super) waiting: bool,
    /// The urgent lane is waiting, so an extra file is needed.
    pub(super) urgent_lane_waiting: bool,
    /// Whether the normal lane (index 0) or the urgent lane (index 1) found no disk space to enlarge a spare.
    pub(super) lacks_space: [bool; 2],
    /// The writer must roll although the active file is not full.
    pub(super) is_roll_requested: bool,
    /// The maintenance thread must exit.
    pub(super) stopping: bool,
    /// The number of files that would have avoided the writer's last stall.
    pub(super) files_wanted: usize,
    pub(super) fill_rate: FillRate,
    /// Decayed sums of retired bytes and of the time taken. See [`super::Ring::note_emptied`].
    pub(super) emptied: (u64, Duration),
    /// When the writer last stalled or was throttled.
    pub(super) throttled_at: Option<Instant>,
    /// When a retirement last had to relocate most of its file.
    pub(super) last_futile_retirement: Option<Instant>,
    /// The number of retirements that relocated most of their file, since the last retirement that freed space. A new
    /// file caps the count at the number of sealed files.
    pub(super) futile_retirements: usize,
    /// The normal lane has no space for the rest of an append.
    pub(super) has_partial_append: bool,
}

impl State {
    pub(super) fn files(&self) -> usize {
        let with_writer = usize::from(self.active.is_some()) + usize::from(self.next_active.is_some());
        self.spares.len() + self.being_filled + self.sealed.len() + with_writer
    }

    /// Whether the ring should shrink. In a quiet journal enlarged files count by their size, because every startup
    /// reads them.
    pub(super) fn is_oversized(&self, options: &LogOptions) -> bool {
        let used = self.sealed.iter().chain(&self.active).map(|file| file.bytes);
        let bytes: u64 = used.chain(self.spares.iter().map(|spare| spare.bytes)).sum();
        let is_large = self.fill_rate.is_quiet() && bytes > options.file_bytes.saturating_mul(options.files_max as u64);
        is_large || self.files() > options.files_max
    }

    /// The size of the largest file whose entries may need relocation.
    pub(super) fn largest_used(&self) -> u64 {
        self.sealed.iter().chain(&self.active).map(|file| file.bytes).max().unwrap_or(0)
    }

    /// Whether a freed file of `bytes` must be kept despite its size, because the other spares are too few or too
    /// small.
    pub(super) fn must_keep(&self, bytes: u64, wanted: u64) -> bool {
        let largest = self.spares.iter().map(|spare| spare.bytes).max().unwrap_or(0);
        largest == 0 || (largest < bytes && bytes <= self.largest_used()) || (self.waiting && bytes > wanted)
    }

    /// The position in `spares` of a spare to zero-fill. Zero-filling may shrink an enlarged spare to `usual`, so such
    /// a spare is chosen only if a spare remains that is as large as the largest file in use.
    pub(super) fn unfilled(&self, usual: u64) -> Option<usize> {
        let largest_used = self.largest_used();
        let large_spares = self.spares.iter().filter(|spare| spare.bytes >= largest_used).count();
        self.spares.iter().position(|spare| {
            let other_large_spares = large_spares - usize::from(spare.bytes >= largest_used);
            let is_size_needed = spare.bytes > usual && largest_used > usual && other_large_spares == 0;
            !spare.is_filled() && !is_size_needed
        })
    }

    /// Whether `spare` is larger than every other spare. That spare is taken last, because all entries of a large file
    /// may need relocation.
    fn is_kept(&self, spare: &Spare) -> bool {
        self.spares.iter().filter(|other| other.bytes >= spare.bytes).count() == 1
    }

    /// Whether the normal lane can get a zero-filled spare.
    pub(super) fn offers_filled(&self) -> bool {
        self.spares.iter().any(|spare| spare.is_filled() && !self.is_kept(spare))
    }

    /// Takes the spare that best suits the current load. The spare that `is_kept` is a candidate only if `may_be_last`.
    pub(super) fn take(&mut self, may_be_last: bool) -> Option<Spare> {
        let candidates = self.spares.iter().enumerate().filter(|(_, spare)| may_be_last || !self.is_kept(spare));
        // Among equals, `min_by_key` takes the first, which has been a spare for the longest.
        let (at, _) = if self.fill_rate.is_quiet() {
            // Sync latency matters now, so a zero-filled file comes first.
            candidates.min_by_key(|(_, spare)| !spare.is_filled())?
        } else {
            // The largest file comes first. Within one size, zero-filled files are saved for quiet periods.
            candidates.min_by_key(|(_, spare)| (Reverse(spare.bytes), spare.is_filled()))?
        };

        let spare = self.spares.remove(at)?;
        self.next_active = Some(spare.slot);
        Some(spare)
    }

    /// The target number of spares, limited by the ring's size.
    pub(super) fn spares_wanted(&self, options: &LogOptions) -> usize {
        options.spares_wanted().min(self.files() / 2).max(2)
    }

    /// Whether a file should be retired just to shrink the ring.
    pub(super) fn should_shrink(&self, options: &LogOptions) -> bool {
        let was_futile = self.last_futile_retirement.is_some_and(|at| at.elapsed() < FUTILE_RETIREMENT_DELAY);
        self.is_oversized(options) && !was_futile
    }

    /// Whether the whole ring was relocated without freeing space while an append is partly written. That append may
    /// fill the ring by itself, and none of its entries commits until all of them are durable, so only a new file
    /// helps.
    pub(super) fn is_stuck(&self) -> bool {
        self.has_partial_append && self.futile_retirements > self.sealed.len()
    }

    /// The size wanted for new files. A quiet ring uses the usual size: such files are zero-filled and faster to
    /// recover.
    pub(super) fn file_bytes(&self, usual: u64) -> u64 {
        let is_usual = self.is_disk_tight || self.cannot_preallocate || self.fill_rate.is_quiet();
        if is_usual { usual } else { scaled_size(usual, self.size_factor) }
    }

    /// Whether the writer need not slow down for retirement yet, with the active file filled to `fill`. A promotion
    /// mostly waits for the writer's own syncs, so throttling would only delay the promotion.
    pub(super) fn has_time_to_promote(&self, fill: u64) -> bool {
        self.promotes && !self.spares.is_empty() && self.active.as_ref().is_some_and(|file| fill <= file.bytes / 4 * 3)
    }

    pub(super) fn put(&mut self, spare: Spare) {
        self.spares.push_back(spare);
        self.waiting = false;
        self.urgent_lane_waiting = false;
    }

    pub(super) fn wait(&mut self) {
        self.throttled_at = Some(Instant::now());
        if !self.waiting {
            self.waiting = true;
            self.files_wanted = self.files() + 1;
        }
    }
}

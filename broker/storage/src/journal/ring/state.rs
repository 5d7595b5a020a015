//! What the ring has, and what it remembers of how it went.

use std::cmp::Reverse;
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::fill_rate::FillRate;
use crate::journal::file::{JournalFile, Spare};
use crate::journal::file_size::scaled_size;
use crate::options::LogOptions;

/// How long nothing is emptied only to give a file back, once that was in vain.
const FUTILE_RETIREMENT_DELAY: Duration = Duration::from_secs(60);

#[derive(Debug, Default)]
pub(super) struct State {
    pub(super) active: Option<Arc<JournalFile>>,
    pub(super) sealed: VecDeque<Arc<JournalFile>>,
    pub(super) spares: VecDeque<Spare>,
    /// Free, and being filled.
    pub(super) being_filled: usize,
    /// Emptied, and of a size that files do not have any more, or a segment's: their names are to be removed.
    pub(super) to_delete: Vec<Spare>,
    /// Files that became segments, or are too small by now, and were not made up for yet.
    pub(super) replacements_due: usize,
    /// How many times as large as usual new files should be.
    pub(super) size_factor: u64,
    /// There is no room for larger files.
    pub(super) is_disk_tight: bool,
    /// The file system can't set blocks aside, and large files are never filled with zeros.
    pub(super) cannot_preallocate: bool,
    pub(super) next_slot: u32,
    /// The normal lane found no room.
    pub(super) waiting: bool,
    /// The urgent lane found no room: an extra file is due.
    pub(super) urgent_lane_waiting: bool,
    /// The background is to end.
    pub(super) stopping: bool,
    /// Files with which the writer would not have had to wait.
    pub(super) files_wanted: usize,
    pub(super) fill_rate: FillRate,
    /// Bytes emptied, and in how much time: see [`super::Ring::note_emptied`].
    pub(super) emptied: (u64, Duration),
    /// When the writer last had to wait, or to slow down.
    pub(super) throttled_at: Option<Instant>,
    /// When a file was emptied last only to be written again.
    pub(super) last_futile_retirement: Option<Instant>,
    /// Files of which that is so since the last one that gave room, or since the last new one.
    pub(super) futile_retirements: usize,
    /// The normal lane has no room for the rest of an append.
    pub(super) has_partial_append: bool,
}

impl State {
    pub(super) fn files(&self) -> usize {
        self.spares.len() + self.being_filled + self.sealed.len() + usize::from(self.active.is_some())
    }

    /// Whether there are more files than there should be. Once it is quiet large ones count as what they are: each start reads
    /// them.
    pub(super) fn is_oversized(&self, options: &LogOptions) -> bool {
        let used = self.sealed.iter().chain(&self.active).map(|file| file.bytes);
        let bytes: u64 = used.chain(self.spares.iter().map(|spare| spare.bytes)).sum();
        let is_large = self.fill_rate.is_quiet() && bytes > options.file_bytes.saturating_mul(options.files_max as u64);
        is_large || self.files() > options.files_max
    }

    /// The largest file whose entries may have to be written again.
    pub(super) fn largest_used(&self) -> u64 {
        self.sealed.iter().chain(&self.active).map(|file| file.bytes).max().unwrap_or(0)
    }

    /// Whether a file of so many bytes that is free now has to stay, whatever size is wanted: the others are too few or too small.
    pub(super) fn must_keep(&self, bytes: u64, wanted: u64) -> bool {
        let largest = self.spares.iter().map(|spare| spare.bytes).max().unwrap_or(0);
        largest == 0 || (largest < bytes && bytes <= self.largest_used()) || (self.waiting && bytes > wanted)
    }

    /// The place of a free file that is to be filled. If it is cut to the `usual` size for that, another one is large enough.
    pub(super) fn unfilled(&self, usual: u64) -> Option<usize> {
        let used = self.largest_used();
        let is_large_enough = |spare: &Spare| spare.bytes >= used;
        let large = self.spares.iter().filter(|spare| is_large_enough(spare)).count();
        let may_go =
            |spare: &Spare| spare.bytes <= usual || used <= usual || large > usize::from(is_large_enough(spare));
        self.spares.iter().position(|spare| !spare.is_filled() && may_go(spare))
    }

    /// Takes a spare. The last one to stay is the largest, as all that is in a large file may have to be written again.
    pub(super) fn take(&mut self, may_be_last: bool) -> Option<Spare> {
        let largest = self.spares.iter().map(|spare| spare.bytes).max()?;
        let is_only = self.spares.iter().filter(|spare| spare.bytes == largest).count() == 1;
        let stays = |spare: &Spare| !may_be_last && is_only && spare.bytes == largest;
        // A filled one is kept for when single records wait for their syncs.
        let worth = |spare: &Spare| match self.fill_rate.is_quiet() {
            true => (u64::from(spare.is_filled()), true),
            false => (spare.bytes, !spare.is_filled()),
        };
        let spares = self.spares.iter().enumerate().filter(|(_, spare)| !stays(spare));
        let (taken, _) = spares.max_by_key(|(at, spare)| (worth(spare), Reverse(*at)))?;
        self.spares.remove(taken)
    }

    /// The cushion to strive for; a small ring cannot have a large one.
    pub(super) fn spares_wanted(&self, options: &LogOptions) -> usize {
        options.spares_wanted().min(self.files() / 2).max(2)
    }

    /// Whether a file should be emptied to be given back: there are more than there should be.
    pub(super) fn should_shrink(&self, options: &LogOptions) -> bool {
        let was_futile = self.last_futile_retirement.is_some_and(|at| at.elapsed() < FUTILE_RETIREMENT_DELAY);
        self.is_oversized(options) && !was_futile
    }

    /// Whether all of the ring was written again and gave no room, with an append half written. What fills the ring may be that
    /// very append, of which nothing is committed before all of it is durable.
    pub(super) fn is_stuck(&self) -> bool {
        self.has_partial_append && self.futile_retirements > self.sealed.len()
    }

    /// What a file should have. A quiet ring has files of the usual size: those are filled with zeros, and read sooner.
    pub(super) fn file_bytes(&self, usual: u64) -> u64 {
        let is_usual = self.is_disk_tight || self.cannot_preallocate || self.fill_rate.is_quiet();
        if is_usual { usual } else { scaled_size(usual, self.size_factor) }
    }

    pub(super) fn put(&mut self, spare: Spare) {
        self.spares.push_back(spare);
        (self.waiting, self.urgent_lane_waiting) = (false, false);
    }

    pub(super) fn wait(&mut self) {
        self.throttled_at = Some(Instant::now());
        if !std::mem::replace(&mut self.waiting, true) {
            self.files_wanted = self.files() + 1;
        }
    }
}

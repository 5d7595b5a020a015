//! The place of records that an update's function sees before they are stored.

use std::sync::{
    OnceLock,
    atomic::{AtomicBool, Ordering},
};

/// Shared by the records of one publish. Only the leader assigns their offsets, and perhaps their timestamps, so a
/// decision that has asked for either must be made again once the records are stored.
#[derive(Debug, Default)]
pub(crate) struct Unstored {
    was_asked: AtomicBool,
    /// Set once the records are stored, for a copy that a function has returned to its caller.
    base_offset: OnceLock<u64>,
}

impl Unstored {
    /// The offset of the publish's record at `index`.
    pub(super) fn offset_at(&self, index: u64) -> u64 {
        self.note_question();
        self.base_offset.get().map_or(index, |base| base + index)
    }

    pub(super) fn note_question(&self) {
        self.was_asked.store(true, Ordering::Relaxed);
    }

    pub(crate) fn was_asked(&self) -> bool {
        self.was_asked.load(Ordering::Relaxed)
    }

    pub(crate) fn note_stored(&self, base_offset: u64) {
        self.base_offset.get_or_init(|| base_offset);
    }
}

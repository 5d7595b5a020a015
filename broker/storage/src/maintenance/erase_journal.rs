//! Erases the journal's old contents, which a quiet node would otherwise keep indefinitely: each file of the ring is
//! sealed, retired and overwritten with zeros.
//!
//! Invariants: only spares are overwritten, so a crash leaves what a crash during their reuse would. The writer always
//! has a spare left. Steps run only while the ring needs nothing else.
//!
//! A slot is a file's number. A retired file is a spare or obsolete.

use std::collections::BTreeSet;
use std::io;

use tokio::sync::oneshot;

use super::retire::{Pump, Retirer};
use super::spares::{add_file, erase, shrink};
use crate::journal::ring::Role;
use crate::shared::Core;

/// An erasure in progress.
pub(super) struct JournalErasure {
    /// The files that may still hold bytes from before the request.
    slots: BTreeSet<u32>,
    done: Option<oneshot::Sender<()>>,
}

impl JournalErasure {
    pub(super) fn new(core: &Core, done: oneshot::Sender<()>) -> JournalErasure {
        JournalErasure { slots: core.ring.slots().into_iter().map(|(slot, _)| slot).collect(), done: Some(done) }
    }

    /// Whether the erasure is complete, or its caller has stopped waiting.
    pub(super) fn is_over(&self) -> bool {
        self.done.as_ref().is_none_or(oneshot::Sender::is_closed)
    }

    /// Advances one file by one step: seals, retires, overwrites or deletes it. Returns false if no step is possible
    /// now.
    ///
    /// `Ring::slots` lists obsolete files first, then spares, sealed files from the oldest, and the active file. So the
    /// file that is nearest to being erased advances first, and a sealed file that is chosen is the oldest.
    pub(super) fn step(&mut self, core: &Core, retirer: &mut Retirer, pump: Pump<'_>) -> io::Result<bool> {
        let Some((slot, role)) = core.ring.slots().into_iter().find(|(slot, _)| self.slots.contains(slot)) else {
            if let Some(done) = self.done.take() {
                let _ = done.send(());
            }
            return Ok(true);
        };

        if role == Role::Obsolete {
            return shrink(core);
        }

        // Overwriting a spare and sealing the active file each take a spare, so a ring that is short gets one first.
        let is_short = core.ring.is_short_of_spares();
        let should_retire = role == Role::Sealed || is_short;
        if should_retire && let Some(oldest) = core.ring.oldest_sealed() {
            retirer.retire(&oldest, pump)?;
        } else if is_short {
            add_file(core)?;
        } else if role == Role::Spare {
            return self.erase_spare(core, slot);
        } else {
            retirer.roll(pump)?; // seals the active file
        }
        Ok(true)
    }

    fn erase_spare(&mut self, core: &Core, slot: u32) -> io::Result<bool> {
        let Some(spare) = core.ring.take_slot(slot) else { return Ok(false) };
        let erased = erase(core, &spare);
        core.ring.return_spare(spare);
        core.queue.wake();
        Ok(erased? && self.slots.remove(&slot))
    }
}

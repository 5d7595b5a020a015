//! One vectored journal write. Frame headers and small payloads are copied into an arena; large payloads are
//! referenced.

use std::sync::Arc;

use bytes::Bytes;

use crate::frame::{HEADER, padding};
use crate::group::Group;
use crate::group::slots::Slot;
use crate::hard_state::SegmentEnd;
use crate::types::FlushCallback;

/// Payloads shorter than this are copied next to their header, which is cheaper than writing two more slices.
const GATHER_BELOW: usize = 4096;

enum Piece {
    /// A range of the arena.
    Gathered(usize, usize),
    Payload(Bytes),
}

/// The entries of one operation that this batch writes, with their slots.
pub(crate) struct Placed {
    pub(crate) group: Arc<Group>,
    pub(crate) epoch: u64,
    pub(crate) from: u64,
    pub(crate) slots: Vec<Slot>,
    pub(crate) cost: usize,
}

/// An entry that this batch relocates.
pub(crate) struct Moved {
    pub(crate) group: Arc<Group>,
    pub(crate) index: u64,
    /// The tag (the low 32 bits of the generation) of the file that the entry leaves.
    pub(crate) from: u32,
    pub(crate) slot: Slot,
    /// The entry was damaged, and this copy is intact.
    pub(crate) repaired: bool,
}

/// The state change to apply once an operation is durable.
pub(crate) enum Effect {
    /// The entries below this index are durable.
    Entries(u64),
    Truncation,
    /// The entries below this index are purged.
    Purge(u64),
    Retired(SegmentEnd),
    Remove,
    Freed(u64),
    /// A removed group's files are deleted.
    Forgotten,
    Nothing,
}

/// An operation that is completely written.
pub(crate) struct Finished {
    pub(crate) group: Arc<Group>,
    pub(crate) epoch: u64,
    pub(crate) effect: Effect,
    pub(crate) done: Option<FlushCallback>,
}

/// The frames of the next write, and the state changes that follow it.
#[derive(Default)]
pub(crate) struct Batch {
    /// The file offset of the batch.
    pub(crate) start: u64,
    pieces: Vec<Piece>,
    arena: Vec<u8>,
    pub(crate) bytes: usize,
    pub(crate) frames: u64,
    pub(crate) placed: Vec<Placed>,
    pub(crate) moved: Vec<Moved>,
    pub(crate) finished: Vec<Finished>,
    /// Queue budget to release once the batch is written.
    pub(crate) released: usize,
    /// A caller waits for the batch to be durable.
    pub(crate) sync: bool,
}

impl Batch {
    pub(crate) fn push(&mut self, header: &[u8; HEADER], payload: &Bytes) {
        self.gather(header);
        if payload.len() < GATHER_BELOW {
            self.gather(payload);
        } else {
            self.bytes += payload.len();
            self.pieces.push(Piece::Payload(payload.clone()));
        }
        self.gather(padding(payload.len()));
        self.frames += 1;
    }

    /// Appends bytes to the arena.
    pub(crate) fn gather(&mut self, bytes: &[u8]) {
        let from = self.arena.len();
        self.arena.extend_from_slice(bytes);
        self.bytes += bytes.len();
        match self.pieces.last_mut() {
            Some(Piece::Gathered(_, end)) if *end == from => *end = self.arena.len(),
            _ => self.pieces.push(Piece::Gathered(from, self.arena.len())),
        }
    }

    pub(crate) fn slices(&self) -> impl Iterator<Item = &[u8]> {
        self.pieces.iter().map(|piece| match piece {
            Piece::Gathered(from, to) => &self.arena[*from..*to],
            Piece::Payload(bytes) => &bytes[..],
        })
    }

    /// Clears the batch. Keeps its memory, unless the arena grew unusually large.
    pub(crate) fn restart(&mut self, start: u64) {
        let Batch { mut pieces, mut arena, mut placed, mut finished, .. } = std::mem::take(self);
        pieces.clear();
        placed.clear();
        finished.clear();
        arena.clear();
        if arena.capacity() > 4 << 20 {
            arena.shrink_to(1 << 20);
        }
        *self = Batch { start, pieces, arena, placed, finished, ..Batch::default() };
    }
}

//! One direction of a connection: unread data and waiting tasks.

use std::{cmp::Ordering, collections::VecDeque, task::Waker, time::Duration};

use bytes::Bytes;

use super::MachineId;

pub(super) type WireId = u64;

/// The most bytes that can be written but unread. Further writes block.
pub(super) const WINDOW_BYTES: usize = 1 << 20;

/// What a wire carries.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Packet {
    Data(Bytes),
    /// The writer has closed its side.
    End,
}

impl Packet {
    pub(super) fn bytes(&self) -> usize {
        match self {
            Self::Data(bytes) => bytes.len(),
            Self::End => 0,
        }
    }
}

/// A packet in flight. Events are ordered by arrival time, then by send order.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Event {
    pub(super) due: Duration,
    pub(super) order: u64,
    pub(super) wire: WireId,
    pub(super) packet: Packet,
}

impl Ord for Event {
    fn cmp(&self, other: &Self) -> Ordering {
        (self.due, self.order).cmp(&(other.due, other.order))
    }
}

impl PartialOrd for Event {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

/// The state of one direction of a connection.
#[derive(Debug)]
pub(super) struct Wire {
    pub(super) from: MachineId,
    pub(super) to: MachineId,
    /// The other direction.
    pub(super) back: WireId,
    pub(super) arrived: VecDeque<Bytes>,
    /// Written and not read yet.
    pub(super) bytes: usize,
    pub(super) last_due: Duration,
    pub(super) is_ended: bool,
    pub(super) is_broken: bool,
    /// The reading end was dropped.
    pub(super) is_reader_dropped: bool,
    /// One of the machines has lost power and so does not know this connection.
    pub(super) is_forgotten: bool,
    pub(super) reader: Option<Waker>,
    pub(super) writer: Option<Waker>,
}

impl Wire {
    pub(super) fn new(from: MachineId, to: MachineId, back: WireId) -> Self {
        Self {
            from,
            to,
            back,
            arrived: VecDeque::new(),
            bytes: 0,
            last_due: Duration::ZERO,
            is_ended: false,
            is_broken: false,
            is_reader_dropped: false,
            is_forgotten: false,
            reader: None,
            writer: None,
        }
    }

    /// Receives a packet. Returns false if the receiver is gone.
    pub(super) fn take(&mut self, packet: Packet) -> bool {
        match packet {
            _ if self.is_forgotten => return false,
            Packet::Data(_) if self.is_reader_dropped => return false,
            Packet::Data(bytes) => self.arrived.push_back(bytes),
            Packet::End => self.is_ended = true,
        }
        self.reader.take().into_iter().for_each(Waker::wake);
        true
    }

    pub(super) fn break_connection(&mut self) {
        self.is_broken = true;
        self.reader.take().into_iter().for_each(Waker::wake);
        self.writer.take().into_iter().for_each(Waker::wake);
    }
}

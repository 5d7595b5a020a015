//! One direction of a connection: what has arrived and was not read, and who waits for what.

use std::{cmp::Ordering, collections::VecDeque, task::Waker, time::Duration};

use bytes::Bytes;

use super::Place;

pub(super) type WireId = u64;

/// Bytes that were written and not read: more wait at the writer.
pub(super) const WINDOW_BYTES: usize = 1 << 20;

/// What travels.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum FailoverEvents {
    Data(Bytes),
    /// The writer has said all it had to say.
    End,
}

impl FailoverEvents {
    pub(super) fn bytes(&self) -> usize {
        match self {
            Self::Data(bytes) => bytes.len(),
            Self::End => 0,
        }
    }
}

/// News on their way; the earliest first, those of one moment in the order in which they were sent.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Event {
    pub(super) due: Duration,
    pub(super) order: u64,
    pub(super) wire: WireId,
    pub(super) news: FailoverEvents,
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

/// See the module.
#[derive(Debug)]
pub(super) struct Wire {
    pub(super) from: Place,
    pub(super) to: Place,
    /// The other direction.
    pub(super) back: WireId,
    pub(super) arrived: VecDeque<Bytes>,
    /// Written and not read yet.
    pub(super) bytes: usize,
    pub(super) last_due: Duration,
    pub(super) is_ended: bool,
    pub(super) is_broken: bool,
    /// The reading end was dropped.
    pub(super) is_deserted: bool,
    /// One of the machines has lost its power meanwhile and knows of no such connection.
    pub(super) is_forgotten: bool,
    pub(super) reader: Option<Waker>,
    pub(super) writer: Option<Waker>,
}

impl Wire {
    pub(super) fn new(from: Place, to: Place, back: WireId) -> Self {
        Self {
            from,
            to,
            back,
            arrived: VecDeque::new(),
            bytes: 0,
            last_due: Duration::ZERO,
            is_ended: false,
            is_broken: false,
            is_deserted: false,
            is_forgotten: false,
            reader: None,
            writer: None,
        }
    }

    /// False when nobody is there for it.
    pub(super) fn take(&mut self, news: FailoverEvents) -> bool {
        match news {
            _ if self.is_forgotten => return false,
            FailoverEvents::Data(_) if self.is_deserted => return false,
            FailoverEvents::Data(bytes) => self.arrived.push_back(bytes),
            FailoverEvents::End => self.is_ended = true,
        }
        self.reader.take().into_iter().for_each(Waker::wake);
        true
    }

    pub(super) fn break_off(&mut self) {
        self.is_broken = true;
        self.reader.take().into_iter().for_each(Waker::wake);
        self.writer.take().into_iter().for_each(Waker::wake);
    }
}

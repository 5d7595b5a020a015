//! Where a replica's log and its committed part end, as the core has told its log store.
//!
//! Invariant: these positions only decide when a task runs. No message contains them, because they may be a later
//! leader's.

use parking_lot::Mutex;

use crate::types::LogId;

#[derive(Default)]
pub(crate) struct LogEnds(Mutex<Ends>);

#[derive(Clone, Copy, Default)]
pub(crate) struct Ends {
    /// The last appended entry. Set before replication learns of the entry.
    pub(crate) appended: Option<LogId>,
    pub(crate) committed: Option<LogId>,
}

impl LogEnds {
    pub(crate) fn get(&self) -> Ends {
        *self.0.lock()
    }

    pub(crate) fn set_appended(&self, last: Option<LogId>) {
        self.0.lock().appended = last;
    }

    pub(crate) fn set_committed(&self, last: Option<LogId>) {
        self.0.lock().committed = last;
    }
}

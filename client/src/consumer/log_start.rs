//! A partition's log start, as far as its subscription has learned it.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering},
};

use busbar_proto::Offset;

/// The highest log start that a broker has reported. Clones share the value. It does not travel through the inbox,
/// because it must overtake the batches there, and reach the dead-letter task while the application reads nothing.
#[derive(Clone, Debug, Default)]
pub(crate) struct LogStart(Arc<AtomicU64>);

impl LogStart {
    pub(crate) fn get(&self) -> Offset {
        Offset::new(self.0.load(Ordering::Acquire))
    }

    pub(crate) fn raise(&self, to: Offset) {
        self.0.fetch_max(to.get(), Ordering::AcqRel);
    }
}

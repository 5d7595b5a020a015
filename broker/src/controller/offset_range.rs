//! The offsets of the records in unreadable log entries, for messages to the operator.

use std::fmt;

use busbar_machine::partition::EntryHead;
use busbar_storage::Entry;

/// A range of offsets: inclusive start, exclusive end. `None` is an unknown bound.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Offsets(pub Option<u64>, pub Option<u64>);

impl Offsets {
    /// The offsets between two entries. `before` is `None` at the start of the log, or if it is unreadable too.
    pub(crate) fn between(before: Option<&Entry>, after: Option<&Entry>) -> Self {
        let first = |entry: &Entry| match EntryHead::decode(entry.payload.get(..entry.head_len as usize)?) {
            Ok(EntryHead::Batches { batches, .. }) => batches.first().map(|batch| batch.base_offset.get()),
            _ => Some(entry.mark),
        };
        Self(before.map(|entry| entry.mark), after.and_then(first))
    }
}

impl fmt::Display for Offsets {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let text = |offset: Option<u64>| offset.map_or_else(|| "?".to_owned(), |offset| offset.to_string());
        write!(f, "offsets {} to {} (exclusive)", text(self.0), text(self.1))
    }
}

//! *Stored offsets*: offsets that the application keeps in its own database, in the transaction that has a record's
//! effect. See [`GroupBuilder::offsets_from`](crate::GroupBuilder::offsets_from).
//!
//! ```text
//!  assigned --ask the hook--> resume --> deliver --ack--> deliver the next record
//!     ^                                     | failure
//!     '---- another offset ---- ask the hook again ---- the expected offset ----> retry, or dead letter
//! ```
//! One number can stand for a partition's progress only if no record overtakes another, so the member delivers each
//! partition in order. The member still commits, for the counts of deliveries and crashes, and for the lag.
//!
//! Invariant: after a failed delivery, the partition delivers nothing and makes no dead letter until the hook has
//! confirmed the offset. So neither a database that is down nor a refused update makes a partition pass its records.

mod lookup;
mod resume;
mod tracker;

pub(super) use self::{lookup::Lookup, tracker::Tracker};
use super::worker::handler::{FromJob, HandlerError, Job};

/// The change of a partition's stored offset that belongs to one delivery; see
/// [`GroupBuilder::offsets_from`](crate::GroupBuilder::offsets_from). A handler can take it as an argument.
///
/// In the transaction that has the record's effect, store `next` if the database still has `previous` and `claim`.
/// Otherwise roll back and fail the delivery. The numbers are signed, like those of SQL, and never negative.
///
/// ```sql
/// UPDATE offsets SET next = $next WHERE key = $key AND claim = $claim AND next IS NOT DISTINCT FROM $previous
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct OffsetUpdate {
    /// The [`PartitionClaim::key`](crate::PartitionClaim::key) of the partition that the record was read from.
    pub key: String,
    /// The [`PartitionClaim::claim`](crate::PartitionClaim::claim) of this member. Comparing it refuses a former owner.
    pub claim: i64,
    /// The offset that the database should have now. Comparing it refuses a repeat, and detects a restored database.
    pub previous: Option<i64>,
    /// The offset after the record.
    pub next: i64,
}

impl FromJob for OffsetUpdate {
    fn from_job(job: &Job) -> Result<Self, HandlerError> {
        let missing = || HandlerError::retry("the handler takes an OffsetUpdate, but the group has no offsets_from");
        job.offset_update().cloned().ok_or_else(missing)
    }
}

//! Explains why a reader of committed records gets an offset or not.

use busbar_machine::transaction::Outcome;
use busbar_proto::{Offset, Refusal};

use super::{
    Replica,
    log::{Cursor, Listing, Outcomes, Selection},
    remote::RemoteReader,
};

/// What transactions mean for one offset. Compaction may have removed its record in any case.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Visibility {
    /// Committed or in no transaction, and below the last stable offset.
    Visible,
    /// In an aborted transaction.
    Aborted,
    /// The offset holds a transaction's outcome, not a record.
    Marker,
    /// In or after an open transaction.
    Unstable,
}

/// Implements [`Replica::visibility`] by reading the batch at `offset`. `None` if the offset is outside the log, or its
/// transaction's outcome is not found.
pub(super) async fn of(replica: &Replica, offset: Offset) -> Result<Option<Visibility>, Refusal> {
    let log = replica.log();
    let (log_start, last_stable, high_watermark) = log.stable_bounds();
    if !(log_start..last_stable).contains(&offset) {
        let is_unstable = (last_stable..high_watermark).contains(&offset);
        return Ok(is_unstable.then_some(Visibility::Unstable));
    }

    log.watch().wait_for(offset).await?;
    let selection = Selection {
        filter: None,
        end: offset.advance(1),
        max_bytes: 1,
        has_gaps: true,
        listing: Listing::RunsAndRemoved,
    };

    if replica.is_remote(offset) {
        let read = RemoteReader::default().read(replica, offset, selection).await?;
        let is_stored = read.runs.first().is_some_and(|run| run.first_offset <= offset);
        if is_stored && read.transactional.first().is_some_and(|batch| batch.is_marker()) {
            return Ok(Some(Visibility::Marker));
        }
        // The bucket has no aborted batch. So a gap means an abort, unless compaction may have left the gap.
        if !is_stored && !replica.config().may_have_gaps() {
            return Ok(Some(Visibility::Aborted));
        }
        return Ok(Some(Visibility::Visible));
    }

    let read = log.read(&mut Cursor::at(offset), selection).await?;
    let Some(batch) = read.transactional.first() else { return Ok(Some(Visibility::Visible)) };
    if batch.is_marker() {
        return Ok(Some(Visibility::Marker));
    }

    let outcome = Outcomes::default().of(log, batch).await?;
    Ok(outcome.map(|outcome| if outcome == Outcome::Commit { Visibility::Visible } else { Visibility::Aborted }))
}

//! Finds the offset after the last record that a reader of committed records gets. Only markers, aborted records,
//! erased records and open transactions follow it, so a group that has reached it has no lag.
//!
//! The state machine does not know that offset. The log is searched backwards, and no part of it twice.

use std::{ops::Range, sync::Arc, time::Duration};

use busbar_machine::partition::records::OpenBatch;
use busbar_proto::{Offset, Refusal, batch};
use parking_lot::Mutex;

use super::{Replica, reader::Isolation};

/// Usually a record and its marker end the log. Each further step is twice as long.
const STEP_OFFSETS_MIN: u64 = 2;
const READ_BYTES: usize = 64 << 10;
const RETRY_DELAY: Duration = Duration::from_secs(30);

/// The result of a partition's last search.
#[derive(Default)]
pub(super) struct ReadableEnd {
    /// The topic's count of erasures, and the offsets from the readable end to the last stable offset of that time.
    hidden: Mutex<(u64, Range<Offset>)>,
    /// Held during a search.
    turn: Arc<tokio::sync::Mutex<()>>,
}

/// The offsets of a partition from which lag is computed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LagBounds {
    pub(crate) log_start: Offset,
    /// No record from here to the high watermark can be read.
    pub(crate) readable_end: Offset,
    pub(crate) last_stable: Offset,
    pub(crate) high_watermark: Offset,
}

/// The bounds, and whether they are exact. Otherwise the readable end may be too high, and a search has begun.
pub(crate) fn bounds(replica: &Arc<Replica>) -> (LagBounds, bool) {
    let (bounds, is_exact) = known(replica);
    if !is_exact && let Ok(turn) = replica.log().readable_end.turn.clone().try_lock_owned() {
        let searched = replica.clone();
        replica.set().tasks().spawn("readable end", async move {
            if let Err(refusal) = search(&searched).await {
                tracing::debug!(group = %searched.group_id(), %refusal, "can't find the last readable record");
                tokio::time::sleep(RETRY_DELAY).await;
            }
            drop(turn);
        });
    }
    (bounds, is_exact)
}

/// Waits for the search, if one is needed. Cancel safe.
pub(crate) async fn refresh(replica: &Arc<Replica>) {
    if !bounds(replica).1 {
        drop(replica.log().readable_end.turn.lock().await);
    }
}

/// The topic's count of erasures, and the result of the last search unless an erasure has outdated it.
fn last_result(replica: &Replica) -> (u64, Range<Offset>) {
    let erasure_count = replica.set().erasure_count();
    let (searched_at, hidden) = replica.log().readable_end.hidden.lock().clone();
    (erasure_count, if searched_at == erasure_count { hidden } else { Range::default() })
}

/// The bounds without a new search, and whether they are exact.
fn known(replica: &Replica) -> (LagBounds, bool) {
    let (erasure_count, hidden) = last_result(replica);
    // A restored topic has the gaps of its source's erasures, but not their count.
    let config = replica.config();
    let may_be_erased = erasure_count > 0 || (config.was_compacted && !config.cleanup.compacts());
    replica.read_state(|state| {
        let last_stable = state.last_stable_offset();
        let is_marker_at_end = state.last_marker().is_some_and(|marker| marker.advance(1) >= last_stable);
        let exact = if !is_marker_at_end && !may_be_erased {
            // The last stable record has no marker after it, so it is in no transaction, and is readable.
            Some(last_stable)
        } else if hidden.end == last_stable {
            // The last search is still current. Without a marker, a trimmed last record must still count as a loss.
            Some(if is_marker_at_end { hidden.start } else { hidden.start.max(state.log_start()).min(last_stable) })
        } else {
            None
        };

        let readable_end = exact.unwrap_or(last_stable);
        let bounds = LagBounds {
            log_start: state.log_start(),
            readable_end,
            last_stable,
            high_watermark: state.high_watermark(),
        };
        (bounds, exact.is_some())
    })
}

/// Searches backwards from the last stable offset to where the previous search began. If no record there is readable,
/// the previous result still holds.
async fn search(replica: &Arc<Replica>) -> Result<(), Refusal> {
    let (erasure_count, Range { start: previous_result, end: searched_below }) = last_result(replica);
    let (_, last_stable, _) = replica.log().stable_bounds();
    let mut to = last_stable;
    let end = loop {
        // Each step is as long as all earlier steps together.
        let length = last_stable.distance_from(to).max(STEP_OFFSETS_MIN);
        let (log_start, _) = replica.bounds();
        let from = Offset::new(to.get().saturating_sub(length)).max(searched_below).max(log_start);
        if from >= to {
            break previous_result;
        }
        if let Some(end) = end_within(replica, from..to).await? {
            break end;
        }
        to = from;
    };

    *replica.log().readable_end.hidden.lock() = (erasure_count, end..last_stable);
    Ok(())
}

/// The offset after the last readable record among stable `offsets`.
async fn end_within(replica: &Arc<Replica>, offsets: Range<Offset>) -> Result<Option<Offset>, Refusal> {
    let mut reader = replica.reader(offsets.start)?.isolated(Isolation::Committed);
    let mut end = None;
    while reader.next_offset() < offsets.end {
        // A read from memory does not yield.
        tokio::task::yield_now().await;
        reader.readable().await?;
        let runs = reader.next(READ_BYTES).await?;
        let mut last = None;
        for found in runs.into_iter().flat_map(|run| batch::split(run.batches)) {
            last = Some(found?).filter(|(header, _)| header.base_offset < offsets.end).or(last);
        }
        let Some((header, stored)) = last else { continue };

        let mut batch_end = header.next_offset();
        // A thinned batch keeps the offsets of its removed records.
        if u64::from(header.record_count) < batch_end.distance_from(header.base_offset) {
            let last_offset = |open: &OpenBatch| open.records().map(|record| record.offset).max();
            let opened = replica.set().opener().open(stored, last_offset).await?;
            batch_end = opened.ok().flatten().map_or(batch_end, |offset| offset.advance(1));
        }
        end = Some(batch_end.min(offsets.end));
    }
    Ok(end)
}

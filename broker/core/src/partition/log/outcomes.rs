//! Finds out whether a transactional batch below the last stable offset was aborted. The state machine knows that for
//! recent batches. For an older one, the log is read ahead to its marker, once for all readers.
//!
//! Invariant: an outcome is never guessed. If an entry before the marker can't be read, the lookup fails.

use busbar_machine::{
    partition::{BatchStatus, BatchSummary},
    transaction::Outcome,
};
use busbar_planted::{Bug, bound, planted};
use busbar_proto::{Offset, Reason, Refusal};

use super::{Cursor, Listing, MarkerScan, PartitionLog, Selection, marker_searches::Search};

/// After this many aborts, a scan only finishes its open transactions, and later batches start another.
const ABORTS_MAX: usize = 1024;
/// A scan goes on over this many offsets to reach a batch. For more, searching the log is cheaper.
const GAP_MAX: u64 = 1024;
/// Most markers are near, so a scan starts with a short read, and each further one doubles its length.
const STEP_OFFSETS_MIN: u64 = 32;
const STEP_BYTES_PER_OFFSET: u64 = 1 << 10;
const STEP_BYTES_MAX: u64 = 1 << 20;

/// The lookups of one reader of one partition. They are cheapest in offset order.
#[derive(Default)]
pub(in crate::partition) struct Outcomes {
    scan: Option<Box<Scan>>,
}

/// A reader's scan of the log for markers, and where it goes on.
struct Scan {
    markers: MarkerScan,
    cursor: Cursor,
}

impl Scan {
    /// Whether a new scan is the better way to the batch's marker. Some reader has already `searched_to` an offset.
    fn is_useless_for(&self, batch: &BatchSummary, log_start: Offset, searched_to: Option<Offset>) -> bool {
        let position = self.cursor.offset;
        let is_far_from_batch = position.advance(GAP_MAX) < batch.base_offset;
        let is_overtaken = searched_to.is_some_and(|searched_to| position < searched_to);
        !self.markers.follows(batch) || position < log_start || is_far_from_batch || is_overtaken
    }
}

impl Outcomes {
    /// The outcome of a transactional batch; `None` if the log start has passed it. Cancel safe.
    pub(in crate::partition) async fn of(
        &mut self,
        log: &PartitionLog,
        batch: &BatchSummary,
    ) -> Result<Option<Outcome>, Refusal> {
        // Each round without an outcome reads further, so the loop ends at the marker or at the high watermark.
        loop {
            // Under one lock, because the machine need not remember the aborts below its log start.
            let (log_start, high_watermark, status) =
                log.read_state(|it| (it.local_start(), it.high_watermark(), it.batch_status(batch)));
            if batch.next_offset() <= log_start {
                return Ok(None);
            }

            let known = match status {
                BatchStatus::Committed => Some(Outcome::Commit),
                BatchStatus::Aborted => Some(Outcome::Abort),
                BatchStatus::Open => return Err(no_marker(batch)),
                // `ForgetOldAborts` is a deliberate bug for the simulator's self-test.
                BatchStatus::Forgotten if planted(Bug::ForgetOldAborts) => Some(Outcome::Commit),
                BatchStatus::Forgotten => None,
            };

            if known.is_some() {
                self.scan = None;
                return Ok(known);
            }

            // The state machine has forgotten the outcome. Try this reader's scan, and then the searches of all
            // readers.
            if let Some(outcome) = self.scan.as_ref().and_then(|scan| scan.markers.outcome(batch)) {
                return Ok(Some(outcome));
            }

            let searched_to = match log.marker_searches.find(batch) {
                Some(Search { outcome: Some(outcome), .. }) => return Ok(Some(outcome)),
                unfinished => unfinished.map(|search| search.offsets.end),
            };

            // Read on towards the marker, with a new scan if the current one can't reach the batch cheaply.
            if self.scan.as_ref().is_some_and(|scan| scan.is_useless_for(batch, log_start, searched_to)) {
                self.scan = None;
            }
            let scan: &mut Scan = self.scan.get_or_insert_with(|| {
                let from = searched_to.unwrap_or(batch.base_offset);
                // `bound` lets the simulator use a small limit.
                let markers = MarkerScan::new(from, bound(ABORTS_MAX, 2));
                Box::new(Scan { markers, cursor: Cursor::at(from.max(log_start)) })
            });
            if scan.cursor.offset >= high_watermark {
                return Err(no_marker(batch));
            }

            let read_result = Box::pin(step(log, batch, &mut scan.markers, &mut scan.cursor)).await;
            // A failure is ignored if retention has passed the cursor meanwhile. The next round sees the new log start.
            let (new_log_start, _) = log.bounds();
            if scan.cursor.offset >= new_log_start {
                read_result?;
            }
        }
    }
}

/// Extends the scan by one read, in search of the marker of `batch`. Cancel safe.
async fn step(
    log: &PartitionLog,
    batch: &BatchSummary,
    scan: &mut MarkerScan,
    cursor: &mut Cursor,
) -> Result<(), Refusal> {
    // Reads from memory never yield, and a long transaction can take many.
    tokio::task::coop::consume_budget().await;
    let length = cursor.offset.distance_from(scan.start().min(batch.base_offset)).max(STEP_OFFSETS_MIN);
    let max_bytes = length.saturating_mul(STEP_BYTES_PER_OFFSET).min(STEP_BYTES_MAX) as usize;
    let end = cursor.offset.advance(length);
    let read = log
        .read(cursor, Selection { filter: None, end, max_bytes, has_gaps: true, listing: Listing::RunsAndRemoved })
        .await?;
    read.transactional.iter().for_each(|batch| scan.add(batch));
    log.marker_searches.record(Search::after(batch, &read.transactional, read.next.offset));
    *cursor = read.next;
    Ok(())
}

fn no_marker(batch: &BatchSummary) -> Refusal {
    let message =
        format!("the transaction at offset {} is below the last stable offset but has no marker", batch.base_offset);
    Refusal::new(Reason::Internal, message)
}

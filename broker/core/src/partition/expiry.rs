//! Retention by record time: finds the first batch that has to stay.
//!
//! Invariant: a producer's maximum timestamp can be too low, so no batch expires earlier than by its append time unless
//! its records were read. A record without a timestamp, or one that can't be read, goes by its append time.

use std::sync::Arc;

use busbar_machine::partition::records::OpenBatch;
use busbar_proto::{Offset, Reason, Refusal, batch};

use super::{Replica, log::OnMissing, record_times::NO_TIMESTAMP};

/// The first read takes one entry, because usually that one stays. Later ones take this much.
const READ_BYTES: usize = 1 << 20;

/// The log start that removes only records with a timestamp before `before_ms`, or `None` if there is nothing to
/// remove. `by_append_time` is the start that their append times give. Once `has_time` is false, it returns what it has
/// confirmed so far. Cancel safe.
///
/// The *append time* is the leader's clock when it stored a batch. The search finds the first batch whose maximum
/// timestamp is not before the given time, without decompressing any batch.
pub(crate) async fn start_by_record_time(
    replica: &Arc<Replica>,
    before_ms: i64,
    by_append_time: Option<Offset>,
    has_time: impl Fn() -> bool,
) -> Result<Option<Offset>, Refusal> {
    let (log_start, end) = replica.bounds();

    // Batches that are old by both their append time and their maximum timestamp need not be read. Lost batches go
    // by their append time, or they would stop retention for good.
    let mut start = match by_append_time {
        Some(offset) => replica.first_batch_at(before_ms, OnMissing::Pass).await?.min(offset).max(log_start),
        None => log_start,
    };

    // Move `start` past each further batch whose records have all expired.
    let mut reader = replica.reader(start)?;
    let mut read_bytes = 1;
    'reads: while start < end && has_time() {
        let runs = match reader.next(read_bytes).await {
            // What is confirmed can go. The next pass begins at the failure, and reports it.
            Err(_) if start > log_start => break,
            read => read?,
        };
        for run in runs {
            for found in batch::split(run.batches) {
                let (header, batch) = found.map_err(|error| Refusal::new(Reason::StorageCorrupt, error.to_string()))?;
                if header.attributes.is_control() {
                    start = start.max(header.next_offset()); // a marker expires with the records before it
                    continue;
                }
                if !has_time() {
                    break 'reads;
                }

                let is_append_recent = by_append_time.is_none_or(|expired_end| header.next_offset() > expired_end);
                let check = move |open: &OpenBatch| has_recent_record(open, log_start, before_ms, is_append_recent);
                let checked = replica.set().opener().open(batch, check).await?;
                // A batch that can't be decoded goes by its append time.
                let must_stay = checked.unwrap_or(is_append_recent);
                if must_stay {
                    break 'reads;
                }
                start = start.max(header.next_offset());
            }
        }

        // All that was read has expired. The reader may also have passed offsets without records.
        start = reader.next_offset();
        read_bytes = READ_BYTES;
        if start < end {
            reader.readable().await?;
        }
    }
    Ok((start > log_start).then_some(start))
}

/// Whether a retained record of the batch is not older than `before_ms`.
fn has_recent_record(batch: &OpenBatch, log_start: Offset, before_ms: i64, is_append_recent: bool) -> bool {
    batch.records().filter(|record| record.offset >= log_start).any(|record| match record.timestamp_ms {
        NO_TIMESTAMP => is_append_recent,
        time_ms => time_ms >= before_ms,
    })
}

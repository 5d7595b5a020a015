//! Serves thinned and transactional batches, and those with an append time, to a subscriber that does not say that it
//! reads them. That subscriber gets plain batches without gaps, and learns of gaps as it does of removed batches. Large
//! batches are split in the same way. The protocol promises this to every gRPC client.

use busbar_machine::partition::records::{DenseBatch, OpenBatch, is_thinned};
use busbar_proto::{
    Offset, Reason, Refusal,
    batch::{self, BatchHeader},
    limits::{BATCH_BYTES_MAX, MESSAGE_BYTES_MAX},
};

use super::{opener::BatchOpener, reader::Run};

/// The dense batches of one read have about this size at most, however well their records were compressed.
const DENSE_BYTES_MAX: usize = 1 << 20;
/// A larger batch is split into pieces of this size, which every client reads. Each costs a read of the batch.
const PIECE_BYTES_MAX: usize = BATCH_BYTES_MAX as usize;
/// A piece with a single record may fill a message, except for the other fields.
const SINGLE_RECORD_BYTES_MAX: usize = MESSAGE_BYTES_MAX - 64;

/// The batches that a subscriber reads as they are stored.
#[derive(Clone, Copy, Debug)]
pub struct BatchSupport {
    /// Batches from which compaction has removed records, transactional batches, and batches with an append time.
    pub thinned: bool,
    /// Batches above 8 MiB.
    pub large: bool,
}

impl BatchSupport {
    /// Whether the run has a batch that the subscriber can't read as stored.
    pub(super) fn needs_conversion(self, run: &Run) -> bool {
        (!self.thinned || self.must_split(&run.batches))
            && batch::split(run.batches.clone()).flatten().any(|(header, batch)| !self.reads(&header, &batch))
    }

    fn reads(self, header: &BatchHeader, batch: &[u8]) -> bool {
        (self.thinned || is_plain(header)) && !self.must_split(batch)
    }

    fn must_split(self, batch: &[u8]) -> bool {
        !self.large && batch.len() > PIECE_BYTES_MAX
    }
}

fn is_plain(header: &BatchHeader) -> bool {
    !is_thinned(header) && header.append_time_ms().is_none() && !header.attributes.is_transactional()
}

/// Replaces with dense batches what the subscriber can't read in `runs`, which were read from offset `from`. If the
/// result ends early, also returns the offset to go on from. Cancel safe.
pub(super) async fn convert(
    opener: &BatchOpener,
    runs: Vec<Run>,
    from: Offset,
    support: BatchSupport,
) -> Result<(Vec<Run>, Option<Offset>), Refusal> {
    let mut dense_runs = Vec::new();
    let mut bytes_left = DENSE_BYTES_MAX;
    for found in runs.into_iter().flat_map(|run| batch::split(run.batches)) {
        let (header, batch) = found.map_err(|error| Refusal::new(Reason::StorageCorrupt, error.to_string()))?;
        let first_offset = header.base_offset;
        let next_offset = header.next_offset();
        if support.reads(&header, &batch) {
            dense_runs.push(Run { first_offset, next_offset, batches: batch });
            continue;
        }

        // A piece of a large batch may fail the read as too large. So the read ends before that batch, and the earlier
        // records still arrive.
        let must_split = support.must_split(&batch);
        let has_earlier_records = first_offset > from && !dense_runs.is_empty();
        if bytes_left == 0 || (must_split && has_earlier_records) {
            return Ok((dense_runs, Some(first_offset)));
        }

        // Each gap costs flow-control credit too, and a subscriber allows only so much excess. So a thinned batch gets
        // the lower limit.
        let bytes_max = if must_split && !is_thinned(&header) { PIECE_BYTES_MAX } else { DENSE_BYTES_MAX };
        // Rebuild the batch's records from `from` on as dense batches. If they exceed `bytes_max`, `rest` is the offset
        // to go on from.
        let decoded = opener.open(batch, move |open: &OpenBatch| open.dense(from, bytes_max)).await?;
        let dense = decoded.ok().flatten().ok_or_else(|| {
            Refusal::new(Reason::StorageCorrupt, format!("the batch at offset {first_offset} can't be decoded"))
        })?;
        for DenseBatch { offsets, batch } in dense.batches {
            if !support.large && batch.len() > SINGLE_RECORD_BYTES_MAX {
                return Err(too_large(offsets.start, batch.len()));
            }
            bytes_left = bytes_left.saturating_sub(batch.len());
            dense_runs.push(Run { first_offset: offsets.start, next_offset: offsets.end, batches: batch });
        }

        if dense.rest.is_some() {
            return Ok((dense_runs, dense.rest));
        }
    }
    Ok((dense_runs, None))
}

fn too_large(offset: Offset, bytes: usize) -> Refusal {
    let message = format!(
        "the record at offset {offset} takes {bytes} bytes, and this client reads at most 16 MiB: upgrade it, or \
         start after that offset"
    );
    Refusal::new(Reason::BatchTooLarge, message)
}

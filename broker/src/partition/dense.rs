//! Serves thinned batches and those with an append time to a subscriber that can't read them, such as one of release
//! 0.1.0. It gets the records in plain batches without gaps, and learns of gaps as it does of removed batches.

use busbar_machine::partition::records::{DenseBatch, OpenBatch, is_thinned};
use busbar_proto::{
    Offset, Reason, Refusal,
    batch::{self, BatchHeader},
};

use super::{opener::BatchOpener, reader::Run};

/// The dense batches of one read have about this size at most, however well their records were compressed.
const DENSE_BYTES_MAX: usize = 1 << 20;

/// Whether the run has such a batch.
pub(super) fn needs_conversion(run: &Run) -> bool {
    batch::split(run.batches.clone()).flatten().any(|(header, _)| !is_plain(&header))
}

fn is_plain(header: &BatchHeader) -> bool {
    !is_thinned(header) && header.append_time_ms().is_none()
}

/// Replaces those batches in `runs`, which were read from offset `from`. If the result ends early, also returns
/// the offset to go on from. Cancel safe.
pub(super) async fn convert(
    opener: &BatchOpener,
    runs: Vec<Run>,
    from: Offset,
) -> Result<(Vec<Run>, Option<Offset>), Refusal> {
    let (mut dense_runs, mut bytes_left) = (Vec::new(), DENSE_BYTES_MAX);
    for found in runs.into_iter().flat_map(|run| batch::split(run.batches)) {
        let (header, batch) = found.map_err(|error| Refusal::new(Reason::StorageCorrupt, error.to_string()))?;
        let (first_offset, next_offset) = (header.base_offset, header.next_offset());
        if is_plain(&header) {
            dense_runs.push(Run { first_offset, next_offset, batches: batch });
            continue;
        }
        if bytes_left == 0 {
            return Ok((dense_runs, Some(first_offset)));
        }
        let dense = opener.open(batch, move |open: &OpenBatch| open.dense(from, DENSE_BYTES_MAX)).await?;
        let dense = dense.ok().flatten().ok_or_else(|| {
            Refusal::new(Reason::StorageCorrupt, format!("the batch at offset {first_offset} can't be decoded"))
        })?;
        for DenseBatch { offsets, batch } in dense.batches {
            bytes_left = bytes_left.saturating_sub(batch.len());
            dense_runs.push(Run { first_offset: offsets.start, next_offset: offsets.end, batches: batch });
        }
        if dense.rest.is_some() {
            return Ok((dense_runs, dense.rest));
        }
    }
    Ok((dense_runs, None))
}

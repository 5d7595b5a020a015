//! Takes the records of open erasures out of a read, until they have left the log and the bucket.
//!
//! A batch is thinned as by compaction, so all other records keep their offsets. Markers always stay. So does a batch
//! that can't be decompressed, because the broker can't tell whose records it has.

use busbar_machine::partition::{
    erasure::Unwanted,
    records::{OpenBatch, RawRecord},
};
use busbar_proto::{Reason, Refusal, batch, compaction::KeyHash};
use bytes::Bytes;

use super::{opener::BatchOpener, reader::Run};

/// What is left of a batch.
enum Shown {
    Whole,
    /// `None` if the compressor has failed.
    Thinned(Option<Bytes>),
    Nothing,
}

/// The runs without the `unwanted` records. Cancel safe.
pub(super) async fn hide(opener: &BatchOpener, runs: Vec<Run>, unwanted: Unwanted) -> Result<Vec<Run>, Refusal> {
    let mut shown = Vec::with_capacity(runs.len());
    for run in runs {
        if unwanted.may_touch(run.first_offset..run.next_offset) {
            shown.extend(hide_in_run(opener, run, &unwanted).await?);
        } else {
            shown.push(run);
        }
    }
    Ok(shown)
}

/// Returns the run itself if it loses nothing, and otherwise a run for each batch that is left.
async fn hide_in_run(opener: &BatchOpener, run: Run, unwanted: &Unwanted) -> Result<Vec<Run>, Refusal> {
    let mut left = Vec::new();
    let mut is_whole = true;
    for found in batch::split(run.batches.clone()) {
        let (header, batch) = found.map_err(|error| Refusal::new(Reason::StorageCorrupt, error.to_string()))?;
        let first_offset = header.base_offset;
        let next_offset = header.next_offset();

        let shown = if header.attributes.is_control() || !unwanted.may_touch(first_offset..next_offset) {
            Shown::Whole
        } else if unwanted.covers(first_offset..next_offset) {
            Shown::Nothing
        } else {
            let unwanted = unwanted.clone();
            let thin = move |open: &OpenBatch| thin(open, &unwanted);
            // A consumer reads the records before a malformed one too.
            opener.open_with(OpenBatch::up_to_fault, batch.clone(), thin).await?.unwrap_or(Shown::Whole)
        };

        is_whole &= matches!(shown, Shown::Whole);
        let failed = || Refusal::new(Reason::Internal, format!("the batch at offset {first_offset} can't be thinned"));
        let batches = match shown {
            Shown::Whole => batch,
            Shown::Thinned(thinned) => thinned.ok_or_else(failed)?,
            Shown::Nothing => continue,
        };
        left.push(Run { first_offset, next_offset, batches });
    }
    Ok(if is_whole { vec![run] } else { left })
}

fn thin(open: &OpenBatch, unwanted: &Unwanted) -> Shown {
    let is_hidden = |record: &RawRecord<'_>| unwanted.has(record.offset, record.key.map(KeyHash::of));
    if !open.records().any(|record| is_hidden(&record)) {
        Shown::Whole
    } else if open.records().all(|record| is_hidden(&record)) {
        Shown::Nothing
    } else {
        Shown::Thinned(open.thinned(|record| !is_hidden(record)))
    }
}

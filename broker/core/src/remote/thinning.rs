//! Keeps deleted records out of the bucket when a log start lies inside a batch.

use std::sync::atomic::Ordering::Relaxed;

use busbar_machine::{
    partition::{
        compaction::growth_max,
        erasure::{Thinned, Unwanted, erase_in_batch, may_have_deleted},
    },
    remote::LoggedBatch,
};
use busbar_proto::Offset;
use bytes::Bytes;

use super::RemoteStore;
use crate::admission::unpacker::{Unpacker, limit_for};

/// The batch without the records below `log_start`; `None` if no record is left. A batch that can't be thinned is
/// returned whole, with a warning, because the retained records must still reach the bucket. Cancel safe.
///
/// Uploads and rewrites of objects pass each batch through here. `growth_max` limits the result, because fewer records
/// can compress to more bytes. The optional `digest` and `keys` summarize the headers and keys of the original records,
/// including the deleted ones, and so are dropped.
pub(crate) async fn without_deleted(
    store: &RemoteStore,
    unpacker: &Unpacker,
    logged: LoggedBatch,
    log_start: Offset,
) -> Option<LoggedBatch> {
    let summary = logged.summary;
    let unwanted = Unwanted::below(log_start);
    if !may_have_deleted(&summary, &unwanted) {
        return Some(logged);
    }

    let batch = logged.batch.clone();
    let thin = move || erase_in_batch(&summary, &batch, &unwanted, growth_max(batch.len()));
    let error = match unpacker.run(limit_for(&logged.batch), thin).await {
        // The batch needs no change.
        Ok(Ok(None)) => return Some(logged),
        Ok(Ok(Some(Thinned { batch, .. }))) if batch.is_empty() => return None,
        Ok(Ok(Some(Thinned { batch, .. }))) => {
            let summary = summary.thinned(batch.len() as u32);
            return Some(LoggedBatch { summary, batch, digest: Bytes::new(), keys: Bytes::new(), ..logged });
        }
        Ok(Err(error)) => error.to_string(),
        Err(error) => error.to_string(),
    };

    tracing::warn!(%log_start, error, "some deleted records stay in the bucket until their whole batch is deleted");
    store.thinning_failures.fetch_add(1, Relaxed);
    Some(logged)
}

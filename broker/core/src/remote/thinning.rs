//! Keeps deleted and erased records out of the bucket when their batch also has retained ones.

use std::{
    collections::BTreeMap,
    sync::{Arc, atomic::Ordering::Relaxed},
};

use busbar_machine::{
    catalog::{Catalog, Erasure},
    partition::{
        compaction::growth_max,
        erasure::{Rule, Thinned, Unwanted, erase_in_batch, may_have_deleted},
    },
    remote::LoggedBatch,
};
use busbar_proto::{Offset, PartitionId, TopicId};
use bytes::Bytes;

use super::RemoteStore;
use crate::admission::unpacker::{Unpacker, limit_for};

/// What some erasures remove from some partitions of a topic.
#[derive(Clone, Default)]
pub(crate) struct ErasureRules(BTreeMap<PartitionId, Arc<[Rule]>>);

impl ErasureRules {
    pub(crate) fn of<'a>(
        erasures: impl IntoIterator<Item = &'a Erasure>,
        topic: TopicId,
        partitions: &[PartitionId],
    ) -> Self {
        let mut rules = BTreeMap::<PartitionId, Vec<Rule>>::new();
        for erasure in erasures.into_iter().filter(|erasure| erasure.targets.contains_key(&topic)) {
            for &partition in partitions {
                rules.entry(partition).or_default().extend(erasure.rule(topic, partition));
            }
        }
        Self(rules.into_iter().map(|(partition, rules)| (partition, rules.into())).collect())
    }

    /// The rules of the erasures that are open in `catalog`.
    pub(crate) fn open(catalog: &Catalog, topic: TopicId, partitions: &[PartitionId]) -> Self {
        Self::of(catalog.erasures().iter().filter(|erasure| erasure.is_open()), topic, partitions)
    }

    /// A partition's erased records. The result's log start is 0.
    pub(crate) fn unwanted(&self, partition: PartitionId) -> Unwanted {
        Unwanted { log_start: Offset::ZERO, rules: self.0.get(&partition).cloned().unwrap_or_default() }
    }
}

/// The batch without its `unwanted` records; `None` if no record is left. A batch that can't be thinned is returned
/// whole, with a warning, because the retained records must still reach the bucket. Cancel safe.
///
/// Uploads, rewrites of objects and downloads pass each batch through here. The optional `digest` and `keys` summarize
/// the headers and keys of the original records, including the deleted ones, and so are dropped.
pub(crate) async fn without_deleted(
    store: &RemoteStore,
    unpacker: &Unpacker,
    logged: LoggedBatch,
    unwanted: &Unwanted,
) -> Option<LoggedBatch> {
    match thin(unpacker, &logged, unwanted).await {
        Ok(None) => Some(logged),
        Ok(Some(Thinned { batch, .. })) if batch.is_empty() => None,
        Ok(Some(Thinned { batch, .. })) => {
            let summary = logged.summary.thinned(batch.len() as u32);
            Some(LoggedBatch { summary, batch, digest: Bytes::new(), keys: Bytes::new(), ..logged })
        }
        Err(error) => {
            let offset = logged.summary.base_offset;
            tracing::warn!(%offset, error, "some deleted records are kept until their whole batch is deleted");
            store.thinning_failures.fetch_add(1, Relaxed);
            Some(logged)
        }
    }
}

/// The rest of the batch; `None` if it has no unwanted record. The error says why the batch has to stay whole.
/// `growth_max` limits the result, because fewer records can compress to more bytes.
pub(super) async fn thin(
    unpacker: &Unpacker,
    logged: &LoggedBatch,
    unwanted: &Unwanted,
) -> Result<Option<Thinned>, String> {
    let summary = logged.summary;
    if !may_have_deleted(&summary, unwanted) {
        return Ok(None);
    }

    let batch = logged.batch.clone();
    let unwanted = unwanted.clone();
    let thin = move || erase_in_batch(&summary, &batch, &unwanted, growth_max(batch.len()));
    let thinned = unpacker.run(limit_for(&logged.batch), thin).await.map_err(|error| error.to_string())?;
    thinned.map_err(|error| error.to_string())
}

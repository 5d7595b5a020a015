//! The application's options that a partition's reader follows.

use std::sync::Arc;

use busbar_proto::batch::RecordView;

use super::{AssignedPartition, dedup::Dedup, keyless_warning::KeylessWarning};
use crate::{consumer::ConsumedRecord, group::callback::StopCondition};

/// How a partition's records are read.
#[derive(Debug)]
pub(in crate::group) struct ReadOptions {
    pub(in crate::group) group: String,
    pub(in crate::group) dedup: Option<Dedup>,
    pub(in crate::group) keyless_warning: Arc<KeylessWarning>,
    pub(in crate::group) stop: Option<StopCondition>,
    /// See [`GroupBuilder::partition_order`](crate::GroupBuilder::partition_order).
    pub(in crate::group) in_order: bool,
    /// The largest batch that fits into a dead letter; 0 if dead letters are off.
    pub(in crate::group) dead_batch_bytes_max: usize,
}

impl ReadOptions {
    /// Whether the application's stop condition holds for a record.
    pub(super) fn stops_before(&self, owned: &AssignedPartition, view: &RecordView) -> bool {
        let record = || {
            ConsumedRecord::new(owned.topic.clone(), owned.claim.partition, view.clone())
                .shown_in(owned.origin.as_ref())
        };
        self.stop.as_ref().is_some_and(|stop| stop.call(&record()))
    }
}

//! Counts *unsplit* records: those that a split selects, and that are stored in their producer's topic nevertheless.
//!
//! Busbar's client states their number in each batch's envelope. For a Kafka producer, the node applies the split to
//! the records' keys and headers. Only a batch that is stored counts, and a retry does not count again.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering},
};

use busbar_proto::{
    TopicId, ops,
    policy::{ActivePolicy, Scope},
};

use super::faults::is_in_force;
use crate::{cluster::LocalNode, service::RequestContext};

/// The unsplit records of a batch that is not stored yet.
#[derive(Debug)]
pub struct UnsplitCount {
    total: Arc<AtomicU64>,
    records: u32,
}

impl UnsplitCount {
    pub(crate) fn new(node: &LocalNode, split: &ActivePolicy, is_kafka: bool, records: u32) -> Self {
        let key = (split.id.clone(), is_kafka);
        let mut totals = node.metrics.unsplit_records.lock();
        if !totals.contains_key(&key) {
            totals.retain(|(policy, _), _| is_in_force(node, policy));
        }
        Self { total: totals.entry(key).or_default().clone(), records }
    }

    /// Counts the records of the stored batch. A client can't claim more than the batch has.
    pub(crate) fn add(&self, batch_records: u32) {
        self.total.fetch_add(self.records.min(batch_records).into(), Ordering::Relaxed);
    }
}

/// The policy whose split applies to this caller's records for `topic`.
pub(crate) fn split_of(node: &LocalNode, context: &RequestContext, topic: TopicId) -> Option<Arc<ActivePolicy>> {
    node.catalog.read(|catalog| {
        let name = catalog.topics().by_id(topic)?.name.as_str();
        catalog.policies().active().split(Scope::new(name, context.caller.principal(), None)).cloned()
    })
}

/// What this node has counted under the policies in force.
pub(super) fn counted(node: &LocalNode) -> Vec<ops::UnsplitRecords> {
    let totals = node.metrics.unsplit_records.lock().clone();
    let mut counted = Vec::new();
    for ((policy, is_kafka), total) in totals {
        let mut id = ops::PolicyId::default();
        id.name = policy.name.to_string();
        id.version = policy.version;

        let mut records = ops::UnsplitRecords::default();
        records.policy = Some(id);
        records.kafka = is_kafka;
        records.count = total.load(Ordering::Relaxed);
        if records.count > 0 && is_in_force(node, &policy) {
            counted.push(records);
        }
    }
    counted
}

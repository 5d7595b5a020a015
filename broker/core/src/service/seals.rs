//! Seals records for their dead letters, and checks those seals. [`busbar_delivery::seal`] says what a seal covers.
//!
//! Invariant: a seal is made only of a record that this node has read from its own log, so no reader can get one for
//! a record of its own making.

use std::sync::Arc;

use busbar_delivery::{dead_letter::restore_original_position, seal::Sealed};
use busbar_machine::catalog::{Access, Catalog, SealKey, TopicConfig};
use busbar_macros::boxed;
use busbar_proto::{
    Offset, PartitionId, Reason, Refusal, TopicId,
    batch::{self, RecordView},
    derived::ReplayTopic,
};
use bytes::Bytes;
use ring::hmac;
use subtle::ConstantTimeEq as _;

use super::{RequestContext, authorization::Authorizer};
use crate::{
    admission::{budget::stopping, unpacker::limit_for},
    cluster::LocalNode,
    partition::{Replica, reader::Isolation},
};

/// A read returns at least one batch, whatever its size.
const READ_BYTES: usize = 1 << 10;

/// Gives a topic whose retention follows groups a key, unless it has one.
pub(super) fn with_key(mut config: TopicConfig) -> TopicConfig {
    if config.follows_groups() {
        config.seal_key.get_or_insert_with(|| SealKey(rand::random()));
    }
    config
}

/// Seals the records of one topic.
#[derive(Clone, Copy)]
pub(super) struct Sealer {
    topic: TopicId,
    key: SealKey,
}

impl Sealer {
    /// `None` if the topic has no key.
    pub(super) fn of(catalog: &Catalog, topic: TopicId) -> Option<Self> {
        Some(Self { topic, key: catalog.topics().by_id(topic)?.config.seal_key? })
    }

    /// The seal of a record. A replay must have the position of its original.
    pub(super) fn seal(self, partition: PartitionId, record: &RecordView) -> String {
        let sealed = Sealed {
            topic: self.topic,
            partition: partition.get(),
            offset: record.offset.get(),
            key: record.key.as_deref(),
            value: record.value.as_deref(),
        };
        self.sign(&sealed.digest(record.header_slices().map(|(name, value)| (name, value.unwrap_or_default()))))
    }

    /// The first half of the HMAC-SHA256, as hexadecimal digits.
    fn sign(self, digest: &[u8]) -> String {
        let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &self.key.0), digest);
        let half = tag.as_ref().iter().take(16).fold(0_u128, |number, byte| (number << 8) | u128::from(*byte));
        format!("{half:032x}")
    }
}

/// Serves the members that write dead letters, and the replays that check them.
pub struct SealHandler {
    node: Arc<LocalNode>,
    authorizer: Arc<Authorizer>,
}

impl SealHandler {
    pub(crate) fn new(node: Arc<LocalNode>, authorizer: Arc<Authorizer>) -> Self {
        Self { node, authorizer }
    }

    /// The seal of a committed record; `None` if there is none at `offset`, or the topic has no key. Cancel safe.
    #[boxed]
    pub async fn seal(
        &self,
        context: &RequestContext,
        topic: TopicId,
        partition: PartitionId,
        offset: Offset,
    ) -> Result<Option<String>, Refusal> {
        let name = self.authorizer.require_topic(context, topic, |name| Access::Subscribe(name)).await?;
        let replica = self.node.replica(topic, partition)?;
        replica.require_leading()?;

        // Only those who may publish to a topic can write its replay topics, so a replay stands for its original.
        let origin = ReplayTopic::of(name.as_str()).map(|replays| replays.origin);
        let find_sealer = |catalog: &Catalog| {
            let source = origin.map_or(Some(topic), |origin| Some(catalog.topics().by_name(origin)?.id))?;
            Sealer::of(catalog, source)
        };
        let Some(sealer) = self.with_current_catalog(find_sealer).await? else { return Ok(None) };
        let Some(batch) = committed_batch(&replica, offset).await? else { return Ok(None) };

        let is_replay = origin.is_some();
        let limit = limit_for(&batch);
        let seal = move || {
            let mut records = batch::records(batch).ok()?.packed().map_while(Result::ok);
            let mut record = records.find(|record| record.offset == offset)?;
            if is_replay {
                restore_original_position(&mut record);
            }
            Some(sealer.seal(partition, &record))
        };
        self.node.admission.unpacker.run(limit, seal).await.map_err(|_| stopping())
    }

    /// Whether the topic, or one that it was restored from, has sealed the record with this digest. Cancel safe.
    #[boxed]
    pub async fn check(
        &self,
        context: &RequestContext,
        topic: TopicId,
        digest: &[u8],
        seal: &str,
    ) -> Result<bool, Refusal> {
        self.authorizer.require_topic(context, topic, |name| Access::Publish(name)).await?;
        let sealer = self.with_current_catalog(|catalog| Sealer::of(catalog, topic)).await?;
        Ok(sealer.is_some_and(|sealer| sealer.sign(digest).as_bytes().ct_eq(seal.as_bytes()).into()))
    }

    /// The caller may have learned of a topic's new retention before this node.
    async fn with_current_catalog(&self, find: impl Fn(&Catalog) -> Option<Sealer>) -> Result<Option<Sealer>, Refusal> {
        if self.node.catalog.read(&find).is_none() {
            self.authorizer.catch_up().await?;
        }
        Ok(self.node.catalog.read(&find))
    }
}

/// The batch with the record at `offset`. An aborted record has none, or a replay could publish it after all.
async fn committed_batch(replica: &Arc<Replica>, offset: Offset) -> Result<Option<Bytes>, Refusal> {
    let (log_start, last_stable, _) = replica.log().stable_bounds();
    if !(log_start..last_stable).contains(&offset) {
        return Ok(None);
    }

    let mut reader = replica.reader(offset)?.isolated(Isolation::Committed);
    let runs = reader.next(READ_BYTES).await?;
    if reader.next_offset() <= offset {
        return Err(Refusal::new(Reason::NoLeader, format!("offset {offset} can't be read on this node now")));
    }
    for found in runs.into_iter().flat_map(|run| batch::split(run.batches)) {
        let (header, bytes) = found.map_err(|error| Refusal::new(Reason::StorageCorrupt, error.to_string()))?;
        if (header.base_offset..header.next_offset()).contains(&offset) && !header.attributes.is_control() {
            return Ok(Some(bytes));
        }
    }
    Ok(None)
}

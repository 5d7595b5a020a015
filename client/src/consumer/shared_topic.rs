//! What many short-lived consumers of one topic share: the topic's watch and, for small reads, the Subscribe streams.
//! Opening those costs several times as much as reading a few records. The HTTP gateway has such a consumer for each
//! request.
//!
//! No record and no decision is shared: a broker authorizes each subscription, and serves it from its log.

use std::{
    ops::{Deref, DerefMut},
    sync::Arc,
};

use busbar_proto::{TopicId, limits::BATCH_BYTES_DEFAULT};
use futures::future::BoxFuture;
use parking_lot::Mutex;

use super::{Consumer, ConsumerBuilder, Streams, subscription::Subscription};
use crate::{cluster::watch::TopicWatch, error::ClientError, runtime::task::Tasks};

/// The credit for each wanted record. Larger records take further round trips.
const RECORD_BYTES_ESTIMATE: u64 = 512;

/// Builds the consumers of one client for one topic name.
#[derive(Debug, Default)]
pub struct SharedTopic(Mutex<Option<Arc<Shared>>>);

#[derive(Debug)]
struct Shared {
    watch: Arc<TopicWatch>,
    streams: Arc<Streams>,
    /// The tasks of `streams`.
    tasks: Tasks,
}

/// A consumer from [`SharedTopic::consumer`].
#[derive(Debug)]
pub struct SharedConsumer {
    consumer: Consumer,
    shared: Arc<Shared>,
}

impl SharedTopic {
    /// Like [`ConsumerBuilder::build`], for a caller that has just found the topic under `id`.
    ///
    /// The caller reads at most `records` of each partition. If they are few, the brokers send little else.
    pub fn consumer(
        &self,
        mut builder: ConsumerBuilder,
        id: TopicId,
        records: u64,
    ) -> BoxFuture<'_, Result<SharedConsumer, ClientError>> {
        Box::pin(async move {
            let wanted_bytes = records.saturating_mul(RECORD_BYTES_ESTIMATE);
            let is_small = wanted_bytes < u64::from(BATCH_BYTES_DEFAULT);
            if is_small {
                builder.window_bytes = Some(wanted_bytes.max(1));
                builder.selection.limit = records as u32;
            }
            let builder = builder.complete()?;
            let shared = self.find_or_open(&builder, id).await?;

            // A stream keeps the memory of its largest message, so one that outlives its consumer gets only small ones.
            let has_small_batches = shared.watch.view().batch_bytes_max <= BATCH_BYTES_DEFAULT as usize;
            let streams = (is_small && has_small_batches).then(|| shared.streams.clone());
            builder.confirm_partitions(&shared.watch).await;
            let consumer = builder.subscribe(shared.watch.clone(), streams)?;

            let consumer = SharedConsumer { consumer, shared };
            consumer.consumer.wait_for_ends().await?;
            Ok(consumer)
        })
    }

    async fn find_or_open(&self, builder: &ConsumerBuilder, id: TopicId) -> Result<Arc<Shared>, ClientError> {
        let known = self.0.lock().clone();
        if let Some(shared) = known.filter(|shared| shared.follows(id)) {
            return Ok(shared);
        }

        let cluster = &builder.cluster;
        let watch = TopicWatch::open(cluster, &builder.topic).await?;
        let tasks = cluster.tasks.child();
        let shared = Arc::new(Shared { watch, streams: Streams::new(cluster.clone(), tasks.clone()), tasks });
        *self.0.lock() = Some(shared.clone());
        Ok(shared)
    }
}

impl Shared {
    fn follows(&self, id: TopicId) -> bool {
        let view = self.watch.view();
        view.id == id && !view.gone
    }
}

impl Drop for Shared {
    fn drop(&mut self) {
        self.tasks.stop();
    }
}

impl SharedConsumer {
    /// Whether the consumer reads the topic with this id, and not a later one of its name.
    pub fn follows(&self, id: TopicId) -> bool {
        self.shared.follows(id)
    }

    /// Waits, without a time limit, until a broker has opened one of the subscriptions. Cancel safe.
    ///
    /// # Errors
    /// The client lacks credentials or a right.
    pub fn opened(&self) -> BoxFuture<'static, Result<(), ClientError>> {
        let core = self.consumer.core.clone();
        Box::pin(async move {
            loop {
                let changed = core.changed.notified();
                if let Some(denial) = core.inbox.denial() {
                    return Err(denial.into());
                }
                if core.read(Subscription::has_position).into_iter().any(|(_, has_position)| has_position) {
                    return Ok(());
                }
                changed.await;
            }
        })
    }
}

impl Deref for SharedConsumer {
    type Target = Consumer;

    fn deref(&self) -> &Consumer {
        &self.consumer
    }
}

impl DerefMut for SharedConsumer {
    fn deref_mut(&mut self) -> &mut Consumer {
        &mut self.consumer
    }
}

impl Drop for SharedConsumer {
    fn drop(&mut self) {
        // The streams may go on, so each subscription must be closed.
        self.consumer.core.stop();
    }
}

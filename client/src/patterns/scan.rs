//! Reads the records that a topic holds now. The end offsets are fixed first, so a scan finishes even while more
//! records arrive.

use std::{collections::VecDeque, marker::PhantomData, sync::Arc, time::Duration};

use busbar_proto::{TopicId, v1};

pub(super) use crate::consumer::bounds::Span;
use crate::{
    cluster::{Cluster, staleness::Staleness},
    consumer::{
        ConsumedRecord, ConsumerBuilder, SpanReader,
        bounds::{self, SpanEnd},
    },
    error::{ClientError, ConsumeError},
};

/// Returns each partition's offsets as its leader reports them, and the topic's description.
pub(super) async fn bounds(
    cluster: &Arc<Cluster>,
    topic: &str,
) -> Result<(Vec<Span>, v1::DescribeTopicResponse), ClientError> {
    Staleness::allow(bounds::find(cluster, topic, None, SpanEnd::HighWatermark)).await
}

/// Like [`bounds`], but each span ends before the partition's oldest open transaction.
pub(super) async fn stable_bounds(
    cluster: &Arc<Cluster>,
    topic: &str,
) -> Result<(Vec<Span>, v1::DescribeTopicResponse), ClientError> {
    Staleness::allow(bounds::find(cluster, topic, None, SpanEnd::LastStableOffset)).await
}

/// The topic's id.
pub(super) fn id_of(topic: &v1::DescribeTopicResponse) -> Result<TopicId, ClientError> {
    let no_id = || ClientError::Protocol(format!("the description of topic {:?} lacks its id", topic.name));
    TopicId::from_slice(&topic.id).ok_or_else(no_id)
}

/// Reads spans of a topic one after the other. `E` is the error type of its user.
#[derive(Debug)]
pub(super) struct Scan<E> {
    builder: ConsumerBuilder,
    patience: Duration,
    spans: VecDeque<Span>,
    reader: Option<SpanReader>,
    error: PhantomData<fn() -> E>,
}

impl<E: From<ClientError> + From<ConsumeError>> Scan<E> {
    pub(super) fn new(cluster: &Arc<Cluster>, topic: &str, spans: impl IntoIterator<Item = Span>) -> Self {
        let builder = ConsumerBuilder::new(cluster.clone(), topic.to_owned());
        Self {
            builder,
            patience: cluster.request_timeout,
            spans: spans.into_iter().collect(),
            reader: None,
            error: PhantomData,
        }
    }

    /// Returns the next record, or `None` after the last one. Cancel safe.
    pub(super) async fn next(&mut self) -> Result<Option<ConsumedRecord>, E> {
        loop {
            if let Some(reader) = &mut self.reader
                && let Some(record) = reader.next::<E>().await?
            {
                return Ok(Some(record));
            }

            self.reader = None;
            let Some(Span { partition, from, to }) = self.spans.pop_front() else { return Ok(None) };
            self.reader = Some(self.builder.clone().span(partition, from..to, self.patience));
        }
    }
}

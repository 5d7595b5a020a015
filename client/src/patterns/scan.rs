//! Reads the records that a topic holds now. The end offsets are fixed first, so a scan finishes even while more
//! records arrive.

use std::{collections::VecDeque, marker::PhantomData, sync::Arc};

use busbar_proto::{TopicId, v1};

pub(super) use crate::consumer::bounds::Span;
use crate::{
    cluster::{Cluster, staleness::Staleness},
    consumer::{
        ConsumedRecord, Consumer, ConsumerBuilder, StartAt,
        bounds::{self, SpanEnd},
    },
    error::{ClientError, ConsumeError},
};

/// Why a read below the high watermark has timed out.
const NOTHING_SENT: &str = "its leader sent nothing, or an open transaction holds its readers back";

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
    cluster: Arc<Cluster>,
    topic: String,
    spans: VecDeque<Span>,
    consumer: Option<Consumer>,
    error: PhantomData<fn() -> E>,
}

impl<E: From<ClientError> + From<ConsumeError>> Scan<E> {
    pub(super) fn new(cluster: &Arc<Cluster>, topic: &str, spans: impl IntoIterator<Item = Span>) -> Self {
        let spans = spans.into_iter().filter(|span| span.from < span.to).collect();
        Self { cluster: cluster.clone(), topic: topic.to_owned(), spans, consumer: None, error: PhantomData }
    }

    /// Returns the next record, or `None` after the last one. Cancel safe.
    pub(super) async fn next(&mut self) -> Result<Option<ConsumedRecord>, E> {
        while let Some(span) = self.spans.front_mut() {
            let consumer = match &mut self.consumer {
                Some(consumer) => consumer,
                None => {
                    let builder = ConsumerBuilder::new(self.cluster.clone(), self.topic.clone());
                    let builder = builder.partitions([span.partition]).from(StartAt::Offset(span.from));
                    self.consumer.insert(builder.build().await?)
                }
            };

            let waited = self.cluster.request_timeout;
            let record = match crate::time::timeout(waited, consumer.next_until(span.partition, span.to)).await {
                Ok(Ok(Some(record))) => record,
                Ok(Err(error)) => return Err(error.into()),
                // The consumer has reached the span's end without another record.
                Ok(Ok(None)) => {
                    self.end_span();
                    continue;
                }
                Err(_) => {
                    let what = format!("read partition {} of {:?} from {}", span.partition, self.topic, span.from);
                    let last = NOTHING_SENT.to_owned();
                    return Err(ClientError::Timeout { what, waited, last }.into());
                }
            };

            // If the span's last records were removed, the next record may lie beyond the span.
            let is_selected = record.offset() < span.to;
            span.from = record.offset() + 1;
            if span.from >= span.to {
                self.end_span();
            }
            if is_selected {
                return Ok(Some(record));
            }
        }
        Ok(None)
    }

    fn end_span(&mut self) {
        self.spans.pop_front();
        self.consumer = None;
    }
}

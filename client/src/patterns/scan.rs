//! Reads the records that a topic holds now. The end offsets are fixed first, so a scan finishes even while more
//! records arrive.

use std::{
    collections::{BTreeMap, VecDeque},
    marker::PhantomData,
    sync::Arc,
    time::Duration,
};

use busbar_proto::{TopicId, backoff::Backoff, v1};

use crate::{
    admin::{Admin, transactions::Transactions},
    cluster::{Cluster, staleness::Staleness},
    consumer::{ConsumedRecord, Consumer, ConsumerBuilder, StartAt},
    error::{ClientError, ConsumeError},
};

/// Why a read below the high watermark has timed out.
const NOTHING_SENT: &str = "its leader sent nothing, or an open transaction holds its readers back";

/// The offsets `from..to` of a partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Span {
    pub(super) partition: u32,
    pub(super) from: u64,
    pub(super) to: u64,
}

/// Where the span of a partition ends.
#[derive(Clone, Copy, PartialEq, Eq)]
enum SpanEnd {
    HighWatermark,
    LastStableOffset,
}

/// Returns each partition's offsets as its leader reports them, and the topic's description.
pub(super) async fn bounds(
    cluster: &Arc<Cluster>,
    topic: &str,
) -> Result<(Vec<Span>, v1::DescribeTopicResponse), ClientError> {
    find_bounds(cluster, topic, SpanEnd::HighWatermark).await
}

/// Like [`bounds`], but each span ends before the partition's oldest open transaction.
pub(super) async fn stable_bounds(
    cluster: &Arc<Cluster>,
    topic: &str,
) -> Result<(Vec<Span>, v1::DescribeTopicResponse), ClientError> {
    find_bounds(cluster, topic, SpanEnd::LastStableOffset).await
}

/// Describes the topic until every partition has a leader to report its offsets, or the request timeout has passed.
async fn find_bounds(
    cluster: &Arc<Cluster>,
    topic: &str,
    end: SpanEnd,
) -> Result<(Vec<Span>, v1::DescribeTopicResponse), ClientError> {
    let deadline = cluster.env.now() + cluster.request_timeout;
    let mut backoff = Backoff::new(cluster.request_timeout / 100, Duration::from_secs(1));
    loop {
        let described = Staleness::allow(Admin::new(cluster.clone()).describe_topic(topic)).await?;
        let (described, stable) = if end == SpanEnd::LastStableOffset {
            Transactions::new(cluster.clone()).with_stable_offsets(described).await
        } else {
            (described, BTreeMap::new())
        };

        // Node 0 means no leader. `with_stable_offsets` also sets 0 where a leader has reported no stable offset.
        let Some(leaderless) = described.partitions.iter().find(|state| state.leader == 0) else {
            let span = |state: &v1::PartitionState| Span {
                partition: state.partition,
                from: state.log_start,
                to: stable.get(&state.partition).copied().unwrap_or(state.high_watermark),
            };
            return Ok((described.partitions.iter().map(span).collect(), described));
        };

        if cluster.env.now() >= deadline {
            let what = format!("find the end of partition {} of {topic:?}", leaderless.partition);
            let last = "it has no leader; `busbar cluster status` shows leaders".to_owned();
            return Err(ClientError::Timeout { what, waited: cluster.request_timeout, last });
        }
        crate::time::sleep(backoff.next_jittered(cluster.env.random(), None)).await;
    }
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

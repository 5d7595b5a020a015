//! One Subscribe stream to one node, which carries all partitions that the consumer reads from that node. A broken
//! stream is never reused: the consumer opens another.

use std::sync::Arc;

use busbar_proto::{
    Refusal, headers,
    v1::{
        SubscribeRequest,
        subscribe_request::{Action, Close, Open, open::From},
    },
};
use bytes::Bytes;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Status, metadata::MetadataValue};

use crate::{
    cluster::pool,
    consumer::{
        core::Core,
        fetch_budget,
        opening::{Opening, StreamId, SubscriptionId},
        selection::Selection,
        start::StartAt,
    },
    error::TransportError,
    runtime::task::Kind,
};

/// The consumer's end of a stream.
#[derive(Debug)]
pub(crate) struct SubscribeStream {
    pub(crate) id: StreamId,
    requests: mpsc::Sender<SubscribeRequest>,
}

impl SubscribeStream {
    /// Starts connecting; requests may be queued at once.
    pub(crate) fn open(core: &Arc<Core>, id: StreamId, capacity: usize) -> Arc<Self> {
        let (requests, queue) = mpsc::channel(capacity);
        let core = core.clone();
        core.tasks.clone().spawn(Kind::SubscribeStream, async move {
            let cause = run(&core, id, queue).await;
            tracing::debug!(node = %id.node, cause, "subscribe stream ended");
            core.stream_lost(id);
        });
        Arc::new(Self { id, requests })
    }

    pub(crate) fn is_open(&self) -> bool {
        !self.requests.is_closed()
    }

    /// Opens a subscription. Returns `false` if the stream is broken or its queue is full.
    pub(crate) fn subscribe(
        &self,
        topic_id: Bytes,
        opening: Opening,
        selection: &Selection,
        any_replica: bool,
    ) -> bool {
        let Opening { id, from, credit } = opening;
        let from = match from {
            StartAt::Earliest => From::Earliest(true),
            StartAt::Latest => From::Latest(true),
            StartAt::Offset(offset) => From::Offset(offset),
            StartAt::Time(time) => From::AtTimeMs(time),
        };

        let partition = id.partition().get();
        let filter = selection.filter.as_ref().map(|filter| filter.as_str().to_owned()).unwrap_or_default();
        let open = Open { topic_id, partition, from: Some(from), credit, any_replica, filter };
        self.put(id, Action::Open(open))
    }

    /// Grants more bytes; `false` when the request queue is full or the stream is broken.
    pub(crate) fn grant(&self, id: SubscriptionId, credit: u64) -> bool {
        self.put(id, Action::Credit(credit))
    }

    /// Closes a subscription. If the request is lost, the subscription's messages are ignored by their stale id.
    pub(crate) fn close(&self, id: SubscriptionId) {
        self.put(id, Action::Close(Close {}));
    }

    fn put(&self, id: SubscriptionId, action: Action) -> bool {
        self.requests.try_send(SubscribeRequest { subscription: id.get(), action: Some(action) }).is_ok()
    }
}

/// Runs the stream until it closes, and returns the cause.
async fn run(core: &Arc<Core>, id: StreamId, queue: mpsc::Receiver<SubscribeRequest>) -> String {
    let Some(address) = core.cluster.address_of(id.node) else { return "the node's address is unknown".to_owned() };
    let (channel, _permit) = match core.cluster.pool.stream(&address) {
        Ok(stream) => stream,
        Err(error) => return error.to_string(),
    };

    let mut request = Request::new(ReceiverStream::new(queue));
    // Tell the broker that this client reads batches with gaps from compaction, and batches above 8 MiB.
    request.metadata_mut().insert(headers::THINNED_BATCHES, MetadataValue::from_static("true"));
    request.metadata_mut().insert(headers::LARGE_BATCHES, MetadataValue::from_static("true"));
    request.metadata_mut().insert(headers::LOG_STARTS, MetadataValue::from_static("true"));
    let mut events = match pool::broker(channel.only(id.node)).subscribe(request).await {
        Ok(events) => events.into_inner(),
        Err(status) => return failed(core, id, &status),
    };

    loop {
        match events.message().await {
            // A very large batch counts against a memory budget, if the consumer has one. Ending the stream loses
            // nothing, because each subscription reopens at its position.
            Ok(Some(event)) if fetch_budget::counts(core, &event) => {
                fetch_budget::receive(core, id, event);
                // The decoder keeps the memory of its largest message for as long as the stream lasts.
                return "it has received a large batch".to_owned();
            }
            Ok(Some(event)) => core.handle_response(id, event),
            Ok(None) => return "the node closed it".to_owned(),
            Err(status) => return failed(core, id, &status),
        }
    }
}

/// Passes a denial on to the subscriptions, which would otherwise reopen for ever. Returns the cause.
fn failed(core: &Arc<Core>, id: StreamId, status: &Status) -> String {
    if let Some(refusal) = Refusal::from_status(status).filter(Refusal::denies_access) {
        core.stream_denied(id, &refusal);
    }
    TransportError::of(status).to_string()
}

//! A subscribe stream. It carries any number of subscriptions, each a task that runs the read loop of
//! [`busbar_broker::service::fetch`] with its own credit. They share the stream's [`Queue`].

use std::{collections::HashMap, sync::Arc};

use busbar_broker::service::{
    Broker, RequestContext,
    fetch::{ClientSupport, Credit, FetchEvent, FetchSink},
};
use busbar_proto::{
    Offset, Reason, Refusal,
    v1::{
        SubscribeRequest, SubscribeResponse,
        subscribe_request::{Action, Open},
        subscribe_response::Event,
    },
};
use bytes::Bytes;
use futures::{Stream, StreamExt as _};
use tokio::sync::{OwnedSemaphorePermit, oneshot};
use tokio_util::sync::CancellationToken;
use tonic::{Status, Streaming};

use super::{
    convert,
    transport::{
        queue::{Demand, EventPermit, Events, Queue},
        too_large,
    },
};
use crate::connection::tracker::{PoolKind, Reservation, TrackedConnection, Turn};

/// An open subscription; closed when dropped.
struct Subscription {
    credit: Arc<Credit>,
    closed: CancellationToken,
}

impl Drop for Subscription {
    fn drop(&mut self) {
        self.closed.cancel();
    }
}

/// One subscription's side of the stream's queue.
struct QueueSink {
    id: u32,
    queue: Queue,
    connection: Arc<TrackedConnection>,
}

impl FetchSink for QueueSink {
    type EventSlot = EventPermit;
    type Reservation = Arc<Reservation>;
    type Turn = Arc<Turn>;

    fn take_turn(&self, bytes: usize) -> impl Future<Output = Arc<Turn>> + Send {
        Box::pin(self.connection.take_turn(PoolKind::Untaken, bytes))
    }

    fn wait_for_memory(&self) -> impl Future<Output = ()> + Send {
        self.connection.wait_for_memory()
    }

    fn slot(&self) -> impl Future<Output = EventPermit> + Send {
        self.queue.slot()
    }

    fn reserve(&self, bytes: usize) -> Arc<Reservation> {
        Arc::new(self.connection.reserve(PoolKind::Untaken, bytes))
    }

    fn put(
        &self,
        slot: EventPermit,
        event: FetchEvent,
        caught_up: Option<Offset>,
        bytes: usize,
        reservation: &Arc<Reservation>,
    ) -> bool {
        let trailer = caught_up.map(|high_watermark| convert::fetch_event(FetchEvent::CaughtUp { high_watermark }));
        let events = Events { subscription: self.id, event: convert::fetch_event(event), trailer };
        self.queue.put(slot, events, bytes, Some(reservation.clone()))
    }

    fn send(&self, event: FetchEvent) -> impl Future<Output = bool> + Send {
        self.queue.send(self.id, convert::fetch_event(event))
    }

    fn closed(&self) -> impl Future<Output = ()> + Send {
        self.queue.closed()
    }
}

/// Serves a stream. The connection uses the returned [`Demand`] to signal that it can send more.
pub(super) fn run(
    broker: Arc<Broker>,
    context: RequestContext,
    connection: Arc<TrackedConnection>,
    requests: Streaming<SubscribeRequest>,
    support: ClientSupport,
) -> (impl Stream<Item = Result<SubscribeResponse, Status>> + Send, Demand) {
    let (queue, stream) = Queue::new();
    let demand = queue.demand();
    let (fail, failure) = oneshot::channel();
    broker.tasks().clone().spawn("subscribe stream", async move {
        let served = tokio::select! {
            biased;
            // With an empty list of rights, this waits only for the caller's credentials to expire or be revoked.
            refusal = broker.authorizer.reader_revoked(&context, &[]) => Err(refusal.to_status()),
            served = serve(&broker, &context, &connection, requests, &queue, support) => served,
        };
        if let Err(status) = served {
            drop(fail.send(too_large::correct_status(status)));
        }
    });

    let status = futures::stream::once(failure).filter_map(|failure| std::future::ready(failure.ok().map(Err)));
    (stream.chain(status), demand)
}

/// Handles the requests. Returns once no subscription is left to serve; an error closes all of them.
async fn serve(
    broker: &Arc<Broker>,
    context: &RequestContext,
    connection: &Arc<TrackedConnection>,
    mut requests: Streaming<SubscribeRequest>,
    queue: &Queue,
    support: ClientSupport,
) -> Result<(), Status> {
    let mut open: HashMap<u32, Subscription> = HashMap::new();
    while let Some(request) = requests.message().await? {
        let id = request.subscription;
        match request.action {
            Some(Action::Open(wanted)) => match admit(broker, context, id, &mut open) {
                Ok(permit) => {
                    let sink = QueueSink { id, queue: queue.clone(), connection: connection.clone() };
                    drop(open.insert(id, start(broker.clone(), context.clone(), wanted, support, sink, permit)));
                }
                Err(refusal) => drop(queue.send(id, Event::Ended(refusal.to_wire())).await),
            },
            Some(Action::Credit(bytes)) => {
                if let Some(subscription) = open.get(&id) {
                    subscription.credit.add(bytes);
                }
            }
            Some(Action::Close(_)) => drop(open.remove(&id)),
            None => {
                let refusal = Refusal::new(Reason::InvalidArgument, "a subscribe request without an action");
                queue.send(id, Event::Ended(refusal.to_wire())).await;
            }
        }
    }

    // A half-close: the subscriptions go on with the credit that they have.
    open.values().for_each(|subscription| subscription.credit.close());
    for subscription in open.values() {
        tokio::select! {
            () = subscription.closed.cancelled() => {}
            () = queue.closed() => break,
        }
    }
    Ok(())
}

/// Admits a new subscription. Closed ones are removed from `open` only at the limit: a scan on every request would cost
/// more than serving them.
fn admit(
    broker: &Broker,
    context: &RequestContext,
    id: u32,
    open: &mut HashMap<u32, Subscription>,
) -> Result<OwnedSemaphorePermit, Refusal> {
    let limit = broker.config().limits.subscriptions_per_stream_max as usize;
    if open.len() >= limit {
        open.retain(|_, subscription| !subscription.closed.is_cancelled());
    }
    if open.get(&id).is_some_and(|subscription| !subscription.closed.is_cancelled()) {
        return Err(Refusal::new(Reason::InvalidArgument, format!("subscription {id} is open already")));
    }
    if open.len() >= limit {
        // The Rust client looks for the last three words.
        let message = format!("a stream has at most {limit} subscriptions: open another stream");
        return Err(Refusal::new(Reason::LimitReached, message));
    }
    broker.fetch.admit(context)
}

/// Spawns the task of a new subscription.
fn start(
    broker: Arc<Broker>,
    context: RequestContext,
    open: Open,
    support: ClientSupport,
    sink: QueueSink,
    permit: OwnedSemaphorePermit,
) -> Subscription {
    let subscription = Subscription { credit: Arc::default(), closed: CancellationToken::new() };
    subscription.credit.add(open.credit);

    let credit = subscription.credit.clone();
    let closed = subscription.closed.clone();
    // Copy the id: a slice would keep the whole message in memory for the life of the subscription.
    let open = Open { topic_id: Bytes::copy_from_slice(&open.topic_id), ..open };
    broker.tasks().clone().spawn("subscription", async move {
        let serve =
            async { broker.fetch.subscribe(&context, convert::fetch_request(&open, support)?, &credit, &sink).await };
        let served = closed.run_until_cancelled(serve).await;

        // Close the subscription first: the client may reuse the id as soon as it receives the error.
        closed.cancel();
        if let Some(Err(refusal)) = served {
            sink.queue.send(sink.id, Event::Ended(refusal.to_wire())).await;
        }
        drop(permit);
    });
    subscription
}

//! A subscribe stream: any number of subscriptions, each a task with its own reader and its own credit.
//!
//! The broker sends while credit is positive; a batch is never cut, so the last one may overdraw, and credit must then
//! grow above zero again. A slow consumer costs its own credit, what fits into the [`queue`](super::transport::queue) of its stream, and a
//! part of the [`shelf`](super::shelf): nothing is read for a connection that takes nothing.

use std::{
    collections::HashMap,
    sync::{
        Arc,
        atomic::{AtomicI64, Ordering},
    },
    time::Duration,
};

use busbar_proto::{
    Offset, PartitionId, Reason, Refusal,
    filter::FilterError,
    limits,
    v1::{
        SubscribeRequest, SubscribeResponse,
        subscribe_request::{Action, Open, open::From},
        subscribe_response::{Batches, CaughtUp, Event, Opened, Passed},
    },
};
use bytes::Bytes;
use futures::Stream;
use tokio::{
    sync::{Notify, OwnedSemaphorePermit, Semaphore},
    time::Instant,
};
use tokio_util::sync::CancellationToken;
use tonic::{Status, Streaming};

use super::{
    data::topic_id,
    shelf::Shelf,
    transport::queue::{Demand, Queue, Slot},
};
use crate::{
    listener::connection::tracker::{TrackedConnection, Wait},
    partition::{
        Replica,
        reader::{Reader, Run},
        sequencer::{no_leader, not_leader},
    },
    raft::group::LeadershipWatch,
    service::{Broker, broker::StartAt},
};

/// Bytes read at once for one subscription.
const READ_BYTES: usize = 1 << 20;
/// Reads of a node at one time.
const READS_MAX: usize = 16;
/// A read that takes longer, of damaged records or from a busy disk, lets others go first.
const READ_WAIT: Duration = Duration::from_millis(20);
/// Of the memory for what clients do not take, so much is for what was read for slow ones.
const SHELF_PART: usize = 4;
/// How long that waits for a client to take more.
const SHELF_PATIENCE: Duration = Duration::from_secs(10);
/// Subscriptions of a node, all streams together.
const SUBSCRIPTIONS_MAX: usize = 1 << 17;
/// How long a replica that does not lead may take to get to where a reader comes from. What is committed it hears within a second,
/// and a little.
const LAG_PATIENCE: Duration = Duration::from_secs(2);
/// How often a reader is told whether its replica still hears of new records.
const FOLLOWER_PATIENCE: Duration = Duration::from_secs(2);
/// Credit does not grow beyond this; more means nothing.
const CREDIT_MAX: i64 = 1 << 40;

/// Bytes that may still be sent.
#[derive(Default)]
struct Credit {
    bytes: AtomicI64,
    grown: Notify,
}

impl Credit {
    fn add(&self, bytes: u64) {
        let bytes = i64::try_from(bytes).unwrap_or(CREDIT_MAX).min(CREDIT_MAX);
        let grow = |now: i64| Some(now.saturating_add(bytes).min(CREDIT_MAX));
        // The closure always returns a value, so the update can't fail.
        let _ = self.bytes.fetch_update(Ordering::AcqRel, Ordering::Acquire, grow);
        self.grown.notify_one();
    }

    fn spend(&self, bytes: usize) {
        self.bytes.fetch_sub(i64::try_from(bytes).unwrap_or(CREDIT_MAX), Ordering::AcqRel);
    }

    /// Waits until there is credit. Cancel safe.
    async fn available(&self) -> usize {
        loop {
            let now = self.bytes.load(Ordering::Acquire);
            if now > 0 {
                return usize::try_from(now).unwrap_or(usize::MAX);
            }
            self.grown.notified().await;
        }
    }
}

/// An open subscription; closed when dropped.
struct Subscription {
    credit: Arc<Credit>,
    closed: CancellationToken,
}

/// What all subscriptions of a node share.
pub(super) struct Subscriptions {
    broker: Arc<Broker>,
    places: Arc<Semaphore>,
    reads: Semaphore,
    shelf: Shelf,
}

/// What a subscription is served with.
struct Server {
    shared: Arc<Subscriptions>,
    tracked: Arc<TrackedConnection>,
    queue: Queue,
    id: u32,
    credit: Arc<Credit>,
}

/// What was read at once.
struct Read {
    runs: Vec<Run>,
    /// The place that it was read for, unless that was given up meanwhile.
    slot: Option<Slot>,
    /// No more history before.
    rest: Option<Instant>,
}

/// An event to be sent, what it costs, and where to go on if it is not.
struct Step {
    event: Event,
    bytes: usize,
    from: Offset,
}

impl Drop for Subscription {
    fn drop(&mut self) {
        self.closed.cancel();
    }
}

impl Subscriptions {
    pub(super) fn new(broker: Arc<Broker>) -> Arc<Self> {
        let places = Arc::new(Semaphore::new(SUBSCRIPTIONS_MAX));
        let shelf = Shelf::new(broker.config().limits.untaken_bytes.as_usize() / SHELF_PART, SHELF_PATIENCE);
        Arc::new(Self { broker, places, reads: Semaphore::new(READS_MAX), shelf })
    }

    /// Serves a stream; its connection asks for more with the `Demand`.
    pub(super) fn run(
        self: Arc<Self>,
        tracked: Arc<TrackedConnection>,
        mut requests: Streaming<SubscribeRequest>,
    ) -> (impl Stream<Item = Result<SubscribeResponse, Status>> + Send, Demand) {
        let (queue, stream) = Queue::new();
        let demand = queue.demand();
        self.broker.tasks().clone().spawn("subscribe stream", async move {
            let mut open: HashMap<u32, Subscription> = HashMap::new();
            while let Ok(Some(request)) = requests.message().await {
                let id = request.subscription;
                match request.action {
                    Some(Action::Open(wanted)) => match self.place(id, &mut open) {
                        Ok(place) => {
                            let (shared, tracked, queue) = (self.clone(), tracked.clone(), queue.clone());
                            let server = Server { shared, tracked, queue, id, credit: Arc::default() };
                            drop(open.insert(id, server.start(wanted, place)));
                        }
                        Err(refusal) => drop(queue.tell(id, Event::Ended(refusal.to_wire())).await),
                    },
                    Some(Action::Credit(bytes)) => {
                        if let Some(subscription) = open.get(&id) {
                            subscription.credit.add(bytes);
                        }
                    }
                    Some(Action::Close(_)) => drop(open.remove(&id)),
                    None => {
                        let refusal = Refusal::new(Reason::InvalidArgument, "a subscribe request without an action");
                        queue.tell(id, Event::Ended(refusal.to_wire())).await;
                    }
                }
            }
        });
        (stream, demand)
    }

    /// A place for a new subscription of a stream. Those that have ended are forgotten only when there are too many: to look at
    /// each of them whenever the client says something would cost more than to serve them.
    fn place(&self, id: u32, open: &mut HashMap<u32, Subscription>) -> Result<OwnedSemaphorePermit, Refusal> {
        let limit = self.broker.config().limits.subscriptions_per_stream_max as usize;
        if open.len() >= limit {
            open.retain(|_, subscription| !subscription.closed.is_cancelled());
        }
        if open.get(&id).is_some_and(|subscription| !subscription.closed.is_cancelled()) {
            return Err(Refusal::new(Reason::InvalidArgument, format!("subscription {id} is open already")));
        }
        if open.len() >= limit {
            let message = format!("a stream has at most {limit} subscriptions: open another stream");
            return Err(Refusal::new(Reason::LimitReached, message));
        }
        self.places.clone().try_acquire_owned().map_err(|_| {
            let message = format!("this node has {SUBSCRIPTIONS_MAX} subscriptions and takes no more");
            Refusal::new(Reason::LimitReached, message)
        })
    }

    /// Reads for a place in a queue.
    async fn read(&self, reader: &mut Reader, bytes: usize, slot: Slot) -> Result<Read, Refusal> {
        let turn = self.reads.acquire().await;
        let began = self.broker.clock().now();
        let (runs, slot) = {
            let reading = reader.next(bytes);
            tokio::pin!(reading);
            tokio::select! {
                biased;
                runs = &mut reading => (runs?, Some(slot)),
                () = tokio::time::sleep(READ_WAIT) => {
                    drop((turn, slot));
                    (reading.await?, None)
                }
            }
        };
        let history = Some(reader.history_bytes()).filter(|bytes| *bytes > 0);
        let rest = history.map(|bytes| self.broker.catch_up_pause(began, bytes));
        Ok(Read { runs, slot, rest })
    }
}

impl Server {
    fn start(self, wanted: Open, place: OwnedSemaphorePermit) -> Subscription {
        let subscription = Subscription { credit: self.credit.clone(), closed: CancellationToken::new() };
        subscription.credit.add(wanted.credit);
        let closed = subscription.closed.clone();
        // Copied: else the whole message would stay for as long as the subscription.
        let wanted = Open { topic_id: Bytes::copy_from_slice(&wanted.topic_id), ..wanted };
        self.shared.broker.tasks().clone().spawn("subscription", async move {
            let served = closed.run_until_cancelled(self.serve(&wanted)).await;
            // First: the client may open it again as soon as it hears of this.
            closed.cancel();
            if let Some(Err(refusal)) = served {
                self.tell(Event::Ended(refusal.to_wire())).await;
            }
            drop(place);
        });
        subscription
    }

    /// False when the client is gone.
    async fn tell(&self, event: Event) -> bool {
        self.queue.tell(self.id, event).await
    }

    async fn serve(&self, wanted: &Open) -> Result<(), Refusal> {
        let broker = &self.shared.broker;
        let (mut reader, replica) = open(broker, wanted).await?;
        let (log_start, high_watermark) = replica.bounds();
        let opened = Opened {
            start_offset: reader.next_offset().get(),
            log_start: log_start.get(),
            high_watermark: high_watermark.get(),
        };
        if !self.tell(Event::Opened(opened)).await {
            return Ok(());
        }
        let mut leadership = replica.group().watch_leadership();
        let mut caught_up = false;
        loop {
            let now = leadership.current();
            if !wanted.any_replica && !now.is_self {
                return Err(not_leader(now));
            }
            let (bytes, slot) = tokio::select! {
                ready = self.ready() => ready,
                alive = leadership.changed() => if alive { continue } else { return Err(gone()) },
                () = self.queue.closed() => return Ok(()),
            };
            let before = reader.next_offset();
            let Read { runs, slot, rest } = self.shared.read(&mut reader, bytes.min(READ_BYTES), slot).await?;
            if reader.next_offset() > before {
                caught_up = false;
                if !self.deliver(&mut reader, before, runs, slot).await {
                    return Ok(());
                }
                if let Some(until) = rest {
                    tokio::time::sleep_until(until).await;
                }
                continue;
            }
            drop(slot);
            let high_watermark = reader.high_watermark().get();
            if !caught_up && !self.tell(Event::CaughtUp(CaughtUp { high_watermark })).await {
                return Ok(());
            }
            caught_up = true;
            tokio::select! {
                readable = reader.readable() => readable?,
                alive = leadership.changed() => if !alive { return Err(gone()) },
                () = self.queue.closed() => return Ok(()),
                () = tokio::time::sleep(FOLLOWER_PATIENCE) => require_contact(broker, &leadership)?,
            }
        }
    }

    /// Waits until there is credit, and room in the node and in the stream's queue. Cancel safe.
    async fn ready(&self) -> (usize, Slot) {
        let bytes = self.credit.available().await;
        self.tracked.room().await;
        (bytes, self.queue.slot().await)
    }

    /// Sends what was read from `position` on, and says what was passed over. What finds no place in time is given up, and
    /// the reader goes back to it. False when the client is gone.
    async fn deliver(&self, reader: &mut Reader, position: Offset, runs: Vec<Run>, mut slot: Option<Slot>) -> bool {
        let read_bytes: usize = runs.iter().map(|run| run.batches.len()).sum();
        let held = Arc::new(self.tracked.hold(Wait::Untaken, read_bytes));
        let mut load = self.shared.shelf.load(read_bytes);
        for Step { event, bytes, from } in steps(reader, position, runs) {
            let slot = match slot.take() {
                Some(slot) => slot,
                None => match load.place(&self.queue).await {
                    Some(slot) => slot,
                    None => {
                        reader.rewind(from);
                        return true;
                    }
                },
            };
            self.credit.spend(bytes);
            if !self.queue.put(slot, (self.id, event), bytes, Some(held.clone())) {
                return false;
            }
        }
        true
    }
}

/// What tells a client of what was read from `position` on.
fn steps(reader: &Reader, mut position: Offset, runs: Vec<Run>) -> Vec<Step> {
    let high_watermark = reader.high_watermark().get();
    let passed = |from: Offset, next: Offset| Step {
        event: Event::Passed(Passed { next_offset: next.get(), high_watermark }),
        bytes: limits::PASSED_CREDIT_BYTES,
        from,
    };
    let mut steps = Vec::with_capacity(runs.len() + 1);
    for Run { first_offset, next_offset, batches } in runs {
        if first_offset > position {
            steps.push(passed(position, first_offset));
            position = first_offset;
        }
        let bytes = batches.len();
        steps.push(Step { event: Event::Batches(Batches { batches, high_watermark }), bytes, from: position });
        position = next_offset;
    }
    if reader.next_offset() > position {
        steps.push(passed(position, reader.next_offset()));
    }
    steps
}

async fn open(broker: &Broker, wanted: &Open) -> Result<(Reader, Arc<Replica>), Refusal> {
    let from = match wanted.from {
        Some(From::Offset(offset)) => StartAt::Offset(Offset::new(offset)),
        Some(From::Latest(_)) => StartAt::Latest,
        Some(From::AtTimeMs(time_ms)) => StartAt::Time(time_ms),
        Some(From::Earliest(_)) | None => StartAt::Earliest,
    };
    let filter = match wanted.filter.as_str() {
        "" => None,
        text => {
            Some(text.parse().map_err(|fault: FilterError| Refusal::new(Reason::InvalidArgument, fault.to_string()))?)
        }
    };
    let topic = topic_id(&wanted.topic_id)?;
    let partition = PartitionId::new(wanted.partition);
    if let (true, StartAt::Offset(offset)) = (wanted.any_replica, from) {
        let replica = broker.replica(topic, partition)?;
        if !replica.group().leadership().is_self {
            replica.reaches(offset, LAG_PATIENCE).await;
        }
    }
    let (reader, replica) = broker.reader(topic, partition, from, wanted.any_replica).await?;
    Ok((reader.filtered(filter), replica))
}

/// A replica that hears of no leader does not hear of new records either, nor does a leader without a majority: its readers
/// are better served elsewhere.
fn require_contact(broker: &Broker, leadership: &LeadershipWatch) -> Result<(), Refusal> {
    let is_alive = |node| broker.leaders().is_alive(node, broker.clock().now());
    if leadership.receives_records(is_alive) { Ok(()) } else { Err(no_leader()) }
}

fn gone() -> Refusal {
    Refusal::new(Reason::NotLeader, "the partition left this node: look it up again")
}

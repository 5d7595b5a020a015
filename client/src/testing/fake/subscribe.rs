//! A node's subscribe stream. Each subscription is a task that sends while it has credit.
//!
//! A `Passed` event moves the reader past offsets without sending their records. The faults are those that a test has
//! scripted for the partition.

use std::{collections::HashMap, sync::Arc};

use busbar_proto::{
    NodeId, Reason, Refusal, limits,
    v1::{
        SubscribeRequest, SubscribeResponse,
        subscribe_request::{Action, Open, open::From},
        subscribe_response::{Batches, CaughtUp, Event, Opened, Passed},
    },
};
use bytes::{Bytes, BytesMut};
use parking_lot::Mutex;
use tokio::{sync::mpsc, task::AbortHandle};
use tonic::{Status, Streaming};

use super::{Partition, Shared, State, SubscribeFault};

type Events = mpsc::Sender<Result<SubscribeResponse, Status>>;

struct Subscription {
    node: u64,
    id: u32,
    open: Open,
    credit: Arc<Mutex<i64>>,
    shared: Arc<Shared>,
    events: Events,
}

/// A subscription's next action.
enum Next {
    Send { batch: Bytes, end: u64, fault: SubscribeFault, high_watermark: u64 },
    Pass(Passed),
    CaughtUp { high_watermark: u64 },
    LogStart(Opened),
    End(Refusal),
}

pub(crate) async fn serve(node: u64, shared: Arc<Shared>, mut requests: Streaming<SubscribeRequest>, events: Events) {
    let mut open: HashMap<u32, (Arc<Mutex<i64>>, AbortHandle)> = HashMap::new();
    while let Ok(Some(request)) = requests.message().await {
        let id = request.subscription;
        let Some(action) = request.action else { continue };
        match action {
            Action::Open(wanted) => {
                let credit = Arc::new(Mutex::new(wanted.credit as i64));
                let shared = shared.clone();
                let events = events.clone();
                let subscription = Subscription { node, id, open: wanted, credit: credit.clone(), shared, events };
                open.insert(id, (credit, tokio::spawn(subscription.run()).abort_handle()));
            }
            Action::Credit(bytes) => {
                if let Some((credit, _)) = open.get(&id) {
                    *credit.lock() += bytes as i64;
                    shared.changed();
                }
            }
            Action::Close(_) => {
                if let Some((_, task)) = open.remove(&id) {
                    task.abort();
                }
            }
        }
    }

    open.into_values().for_each(|(_, task)| task.abort());
}

impl Subscription {
    async fn run(self) {
        let mut opened = match self.begin() {
            Ok(opened) => opened,
            Err(refusal) => return self.send(Event::Ended(refusal.to_wire())).await,
        };
        self.send(Event::Opened(opened)).await;

        let mut next = opened.start_offset;
        let mut last_sent = None;
        let mut sent_records = 0;
        loop {
            let step = tokio::select! {
                step = self.shared.until(|state| self.look(state, opened, next, last_sent)) => step,
                () = self.events.closed() => return,
            };

            match step {
                Next::CaughtUp { high_watermark } => {
                    last_sent = Some(high_watermark);
                    self.send(Event::CaughtUp(CaughtUp { high_watermark })).await;
                }
                Next::Pass(passed) => {
                    next = passed.next_offset;
                    *self.credit.lock() -= limits::PASSED_CREDIT_BYTES as i64;
                    self.send(Event::Passed(passed)).await;
                }
                Next::LogStart(moved) => {
                    opened = moved;
                    self.send(Event::Opened(moved)).await;
                }
                Next::End(refusal) => return self.send(Event::Ended(refusal.to_wire())).await,
                Next::Send { batch, end, fault, high_watermark } => {
                    if !self.deliver(batch, fault, high_watermark).await {
                        return;
                    }
                    sent_records += end - next;
                    if self.open.limit > 0 && sent_records >= u64::from(self.open.limit) {
                        return;
                    }
                    next = end;
                }
            }
        }
    }

    fn begin(&self) -> Result<Opened, Refusal> {
        let mut state = self.shared.state.lock();
        let partition = state.by_id(&self.open.topic_id, self.open.partition)?;
        let log_start = partition.log.start;
        let high_watermark = self.end(partition)?;

        // An offset in an open transaction is valid, and its reader waits.
        let last = if partition.leader == self.node { partition.log.end() } else { high_watermark };
        let start_offset = match self.open.from {
            Some(From::Offset(offset)) if offset < log_start || offset > last => {
                let text = format!("offset {offset} is not within {log_start} to {last}");
                return Err(Refusal::new(Reason::OffsetOutOfRange, text));
            }
            Some(From::Offset(offset)) => offset,
            Some(From::Latest(_)) => high_watermark,
            Some(From::AtTimeMs(time_ms)) => partition.log.at_time(time_ms).unwrap_or(high_watermark),
            Some(From::Earliest(_)) | None => log_start,
        };
        Ok(Opened { start_offset, log_start, high_watermark, erasure_count: partition.log.erasure_count })
    }

    /// Returns the offset up to which this node may serve the partition.
    fn end(&self, partition: &Partition) -> Result<u64, Refusal> {
        let reached = if partition.leader == self.node {
            Some(partition.log.stable_end())
        } else {
            partition.followers_end.filter(|_| self.open.any_replica)
        };

        reached.ok_or_else(|| {
            let leader = Some(NodeId::new(partition.leader)).filter(|leader| leader.get() > 0);
            Refusal::new(Reason::NotLeader, "not here").led_by(leader)
        })
    }

    /// The step for a reader at offset `next`; `None` to wait for records or credit. `last_sent` is the high watermark
    /// of the last `CaughtUp`, which is sent only once for each watermark.
    fn look(&self, state: &mut State, opened: Opened, next: u64, last_sent: Option<u64>) -> Option<Next> {
        let partition = match state.by_id(&self.open.topic_id, self.open.partition) {
            Ok(partition) => partition,
            Err(refusal) => return Some(Next::End(refusal)),
        };

        let high_watermark = match self.end(partition) {
            Ok(end) => end,
            Err(refusal) => return Some(Next::End(refusal)),
        };

        let log_start = partition.log.start;
        let erasure_count = partition.log.erasure_count;
        if opened.log_start < log_start || opened.erasure_count != erasure_count {
            return Some(Next::LogStart(Opened { log_start, high_watermark, erasure_count, ..opened }));
        }
        if next < partition.log.start {
            return Some(Next::End(Refusal::new(Reason::OffsetOutOfRange, "retention moved the log start")));
        }

        let readable = if next < high_watermark { partition.log.batch_at(next) } else { None };
        let Some((header, batch)) = readable else {
            return (last_sent != Some(high_watermark)).then_some(Next::CaughtUp { high_watermark });
        };
        if *self.credit.lock() <= 0 {
            return None;
        }

        let end = header.next_offset().get();
        if partition.log.is_aborted(&header) || partition.log.compacted.contains(&header.base_offset.get()) {
            return Some(Next::Pass(Passed { next_offset: end, high_watermark }));
        }

        let mut fault = partition.subscribe_faults.pop_front().unwrap_or(SubscribeFault::None);
        if fault == SubscribeFault::Gap && end == high_watermark {
            // A gap is only detectable if another batch follows.
            fault = SubscribeFault::None;
        }

        if fault == SubscribeFault::NotLeader {
            // Leadership alternates between nodes 1 and 2.
            partition.leader = partition.leader % 2 + 1;
            partition.epoch += 1;
        }

        partition.sent_bytes += batch.len();
        Some(Next::Send { batch, end, fault, high_watermark })
    }

    /// Sends a batch. Returns false when the subscription has ended.
    async fn deliver(&self, batch: Bytes, fault: SubscribeFault, high_watermark: u64) -> bool {
        *self.credit.lock() -= batch.len() as i64;
        let send = |batches| self.send(Event::Batches(Batches { batches, high_watermark }));
        let end = |reason| self.send(Event::Ended(Refusal::new(reason, "scripted").to_wire()));
        match fault {
            SubscribeFault::None => send(batch).await,
            SubscribeFault::Gap => {}
            SubscribeFault::Twice => {
                send(batch.clone()).await;
                *self.credit.lock() -= batch.len() as i64;
                send(batch).await;
            }
            SubscribeFault::Corrupt => {
                let mut flipped = BytesMut::from(&batch[..]);
                let last = flipped.len() - 1;
                flipped[last] ^= 1;
                send(flipped.freeze()).await;
            }
            SubscribeFault::NotLeader => {
                end(Reason::NotLeader).await;
                self.shared.changed();
                return false;
            }
            SubscribeFault::End(reason) => {
                end(reason).await;
                return false;
            }
            SubscribeFault::Drop => {
                self.events.send(Err(Status::unavailable("scripted"))).await.ok();
                return false;
            }
            SubscribeFault::Disconnect => {
                self.shared.disconnect.send_modify(|times| *times += 1);
                return false;
            }
        }

        true
    }

    async fn send(&self, event: Event) {
        self.events.send(Ok(SubscribeResponse { subscription: self.id, event: Some(event) })).await.ok();
    }
}

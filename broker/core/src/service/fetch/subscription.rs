//! The read loop of one subscription.
//!
//! A read needs credit and a slot (a place in the send queue, the sink). The read returns runs. Holding an oversized
//! batch also needs a node-wide turn. Whatever can't be sent is dropped, and the reader rewinds to read it again.

use std::{ops::Range, sync::Arc, time::Duration};

use busbar_proto::{Offset, Reason, Refusal, limits};
use futures::FutureExt as _;

use super::{
    contact::{ContactMonitor, require_contact},
    credit::Credit,
    cursor::CONTACT_CHECK_INTERVAL,
    followers::require_not_lagging,
    large::{guarded, large_batch},
    pacer::FetchPacer,
    read_ahead::ReadAheadBuffer,
    sink::{FetchEvent, FetchSink},
    throttle::{ReadResult, ReadThrottle},
};
use crate::{
    cluster::LocalNode,
    partition::{
        Replica,
        reader::{Reader, Run},
        sequencer::not_leader,
    },
    raft::LeadershipWatch,
    service::RequestContext,
    telemetry::metrics::ReadMeter,
    util::when_woken::WhenWoken,
};

/// The maximum bytes of one read.
const READ_BYTES: usize = 1 << 20;
/// A client is told about a download from the bucket that takes longer than this.
const SLOW_DOWNLOAD: Duration = Duration::from_millis(250);

/// One open subscription and the node-wide resources that it reads with.
pub(super) struct Subscription<'a, S> {
    pub(super) node: &'a Arc<LocalNode>,
    pub(super) context: &'a RequestContext,
    pub(super) throttle: &'a ReadThrottle,
    pub(super) read_ahead: &'a ReadAheadBuffer,
    pub(super) contacts: &'a ContactMonitor,
    pub(super) credit: &'a Credit,
    pub(super) sink: &'a S,
    pub(super) counters: &'a ReadMeter,
    /// Whether a follower may serve the subscription.
    pub(super) any_replica: bool,
}

/// An event to send, its cost in credit, and the offset to rewind to if it is not sent.
struct Step {
    event: FetchEvent,
    bytes: usize,
    from: Offset,
    /// The number of records in the event from that offset on.
    records: u64,
}

/// The outcome of sending what one read returned.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Delivered {
    /// There is more to read.
    Behind,
    /// The reader has reached the last stable offset, and the client was told so.
    CaughtUp,
    ClientGone,
}

impl<S: FetchSink> Subscription<'_, S> {
    /// Sends records until the client is gone or the replica can't serve it.
    pub(super) async fn run(
        &self,
        mut reader: Reader,
        replica: &Replica,
        reports_log_starts: bool,
    ) -> Result<(), Refusal> {
        let mut pacer = FetchPacer::new(self.node.clone(), self.context, replica, self.context.group.as_deref())?;
        let (log_start, high_watermark) = replica.bounds();
        let start_offset = reader.next_offset();
        let erasure_count = replica.set().erasure_count();
        let opened = FetchEvent::Opened { start_offset, log_start, high_watermark, erasure_count };
        if !self.sink.send(opened).await {
            return Ok(());
        }

        // The waits for the leadership and for the sink's close join waiter lists that thousands of subscriptions
        // share. So they are created once, outside the read loop, and `WhenWoken` keeps each delivery from polling
        // them.
        let interrupted = WhenWoken::new(async {
            tokio::select! {
                biased;
                refusal = unable_to_serve(replica.group().watch_leadership(), self.any_replica) => Err(refusal),
                refusal = replica.set().wait_for_trash() => Err(refusal),
                () = self.sink.closed() => Ok(()),
                refusal = lagging(self.node, replica), if self.any_replica => Err(refusal),
                () = self.report_removals(replica, start_offset, (log_start, erasure_count)), if reports_log_starts => Ok(()),
            }
        });
        tokio::select! {
            biased;
            ended = interrupted => ended,
            ended = self.send_records(&mut reader, &mut pacer) => ended,
        }
    }

    /// Sends each log start and count of erasures after those `reported`, until the client is gone. That takes no
    /// credit, because a client without credit holds the most records that a trim or an erasure can remove.
    async fn report_removals(&self, replica: &Replica, start_offset: Offset, mut reported: (Offset, u64)) {
        let mut trims = replica.group().machine().watch_trims();
        let mut erasure_counts = replica.set().erasure_counts();
        loop {
            let (log_start, high_watermark) = replica.bounds();
            let erasure_count = *erasure_counts.borrow_and_update();
            if log_start > reported.0 || erasure_count != reported.1 {
                reported = (log_start, erasure_count);
                if !self.sink.send(FetchEvent::Opened { start_offset, log_start, high_watermark, erasure_count }).await
                {
                    return;
                }
            }

            let changed = tokio::select! {
                biased;
                changed = trims.changed() => changed.is_ok(),
                changed = erasure_counts.changed() => changed.is_ok(),
            };
            // The senders live as long as the replica.
            if !changed {
                return;
            }
        }
    }

    /// Reads and sends in a loop, and waits for new records at the end of the log. Cancel safe: the events that were
    /// queued have no gap.
    async fn send_records(&self, reader: &mut Reader, pacer: &mut FetchPacer) -> Result<(), Refusal> {
        // The client is told only once each time that it reaches the end.
        let mut has_reported_end = false;
        let mut awaited_turn: Option<S::Turn> = None;
        let contact = self.contacts.watch(reader.replica().group().watch_leadership());
        loop {
            if reader.has_reached_limit() {
                // The client closes the subscription, or its side of the stream. If the broker ended the subscription
                // first, the client would open it again.
                self.credit.closed().await;
                return Ok(());
            }

            let (bytes, slot) = self.ready(pacer).await?;
            // A download from the object store may take long, so the slot is given back meanwhile.
            let slot = if reader.is_downloaded() {
                slot
            } else {
                drop(slot);
                Box::pin(self.wait_for_download(reader)).await;
                self.sink.slot().await
            };

            let read_from = reader.next_offset();
            let ReadResult { mut runs, slot, resume_at } =
                self.throttle.read(reader, bytes.min(READ_BYTES), slot).await?;

            // Waiting for a turn while holding a large batch would leave memory unbounded. So without a free turn, drop
            // the batch, wait, and read again with `awaited_turn`.
            if let Some(batch) = large_batch(&mut runs) {
                let batch_bytes = batch.len();
                let free_turn = awaited_turn.take().or_else(|| self.sink.take_turn(batch_bytes).now_or_never());
                let Some(turn) = free_turn else {
                    drop((runs, slot));
                    reader.rewind(read_from);
                    awaited_turn = Some(self.sink.take_turn(batch_bytes).await);
                    continue;
                };
                *batch = guarded(batch.clone(), turn);
            } else {
                // Give back a turn that the repeated read does not need.
                awaited_turn = None;
            }

            let has_advanced = reader.next_offset() > read_from;
            if has_advanced {
                // The pacer removes the batches that the rate limits do not allow yet.
                if let Some(first_unpaid) = pacer.admit(&mut runs) {
                    reader.rewind(first_unpaid.max(read_from));
                }
                let delivered = self.deliver(reader, read_from, runs, slot).await;
                if delivered == Delivered::ClientGone {
                    return Ok(());
                }
                // The throttle asks for a pause after a read of old records.
                if let Some(until) = resume_at {
                    tokio::time::sleep_until(until).await;
                }
                if delivered == Delivered::Behind || reader.has_reached_limit() {
                    has_reported_end = false;
                    continue;
                }
            } else {
                drop(slot);
                let high_watermark = reader.high_watermark();
                if !has_reported_end {
                    let is_connected = self.sink.send(FetchEvent::CaughtUp { high_watermark }).await;
                    if !is_connected {
                        return Ok(());
                    }
                }
            }

            // At the end of the log, wait for new records. If none come, check that this replica can still get any.
            has_reported_end = true;
            tokio::select! {
                biased;
                readable = reader.readable() => readable?,
                Err(refusal) = self.credit.available() => return Err(refusal),
                () = contact.check_due() => require_contact(self.node, &contact.leadership)?,
            }
        }
    }

    /// Waits for the bucket. If that is slow, the client gets a skip of no offsets. A group's member can then leave its
    /// delayed records for later, and read new ones. Cancel safe.
    async fn wait_for_download(&self, reader: &mut Reader) {
        if tokio::time::timeout(SLOW_DOWNLOAD, reader.downloaded()).await.is_ok() {
            return;
        }

        self.credit.spend(limits::PASSED_CREDIT_BYTES);
        let notice = FetchEvent::Skipped { next_offset: reader.next_offset(), high_watermark: reader.high_watermark() };
        if self.sink.send(notice).await {
            reader.downloaded().await;
        }
    }

    /// Waits for credit, rate limits, node memory and a slot. Cancel safe.
    async fn ready(&self, pacer: &mut FetchPacer) -> Result<(usize, S::EventSlot), Refusal> {
        let bytes = self.credit.available().await?.min(pacer.ready().await?);
        self.sink.wait_for_memory().await;
        Ok((bytes, self.sink.slot().await))
    }

    /// Sends the runs that were read from `position`, and reports skipped offsets. If an event gets no slot in time,
    /// the rest is dropped and the reader rewinds.
    async fn deliver(
        &self,
        reader: &mut Reader,
        position: Offset,
        runs: Vec<Run>,
        mut slot: Option<S::EventSlot>,
    ) -> Delivered {
        let read_bytes: usize = runs.iter().map(|run| run.batches.len()).sum();
        let reservation = self.sink.reserve(read_bytes);
        let mut pending = self.read_ahead.pending(read_bytes);
        let (end, high_watermark) = reader.ends();
        let is_at_end = reader.next_offset() >= end;
        let is_follower = self.any_replica && !reader.replica().group().leadership().is_self;

        let erasure_changes = reader.replica().set().erasure_change_count();
        let mut steps = steps(position..reader.next_offset(), runs, high_watermark).into_iter();
        while let Some(Step { event, bytes, from, records }) = steps.next() {
            let slot = match slot.take() {
                Some(slot) => slot,
                None => match pending.wait_for_slot(self.sink.slot(), self.sink.closed()).await {
                    // An erasure that has begun during the wait may hide records of this read.
                    Some(slot) if reader.replica().set().erasure_change_count() == erasure_changes => slot,
                    _ => {
                        reader.rewind(from);
                        return Delivered::Behind;
                    }
                },
            };

            self.credit.spend(bytes);
            if records > 0 {
                self.counters.add_read(records, bytes, is_follower);
                reader.replica().set().add_traffic(bytes);
            }

            let caught_up = (is_at_end && steps.as_slice().is_empty()).then_some(high_watermark);
            if !self.sink.put(slot, event, caught_up, bytes, &reservation) {
                return Delivered::ClientGone;
            }
        }
        if is_at_end { Delivered::CaughtUp } else { Delivered::Behind }
    }
}

/// The events for the runs that a read found in `offsets`.
fn steps(offsets: Range<Offset>, runs: Vec<Run>, high_watermark: Offset) -> Vec<Step> {
    let mut position = offsets.start;
    let skipped = |from: Offset, next: Offset| Step {
        event: FetchEvent::Skipped { next_offset: next, high_watermark },
        bytes: limits::PASSED_CREDIT_BYTES,
        from,
        records: 0,
    };

    let mut steps = Vec::with_capacity(runs.len() + 1);
    for Run { first_offset, next_offset, batches } in runs {
        if first_offset > position {
            steps.push(skipped(position, first_offset));
            position = first_offset;
        }

        let bytes = batches.len();
        let records = next_offset.distance_from(position);
        steps.push(Step { event: FetchEvent::Batches { batches, high_watermark }, bytes, from: position, records });
        position = next_offset;
    }

    if offsets.end > position {
        steps.push(skipped(position, offsets.end));
    }
    steps
}

/// Resolves when the replica has stopped, or does not lead although it must. Cancel safe.
async fn unable_to_serve(mut leadership: LeadershipWatch, any_replica: bool) -> Refusal {
    loop {
        let now = leadership.current();
        if !any_replica && !now.is_self {
            return not_leader(now);
        }
        if !leadership.changed().await {
            return replica_stopped();
        }
    }
}

/// Resolves when a follower is not in sync at two checks in a row. One check proves little, because no follower is in
/// sync right after an election. Cancel safe.
async fn lagging(node: &LocalNode, replica: &Replica) -> Refusal {
    let mut has_lagged = false;
    loop {
        tokio::time::sleep(CONTACT_CHECK_INTERVAL).await;
        match require_not_lagging(node, replica) {
            Err(refusal) if has_lagged => return refusal,
            checked => has_lagged = checked.is_err(),
        }
    }
}

fn replica_stopped() -> Refusal {
    Refusal::new(Reason::NotLeader, "the partition left this node: look it up again")
}

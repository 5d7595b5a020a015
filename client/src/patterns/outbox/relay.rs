//! The relay's loop: fetch rows, dispatch them, mark them done, and wait for more.
//!
//! A crash can leave rows that are stored in their topic but not marked done. The dispatcher finds and skips those, and
//! sends the rest.
//!
//! Invariant: a row is marked done only when it and all earlier rows are stored. So each fetch starts at the outbox's
//! first row: a fetch after the last relayed sequence would miss the new rows of a restored database.

use std::{
    fmt,
    future::Future,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use super::{
    dispatcher::{Dispatcher, Relayed},
    error::RelayError,
    progress::ResumeCheck,
    store::{OutboxRow, OutboxStore},
    store_retry::{StoreRetry, erased},
    succession::StartClaim,
};
use crate::cluster::Cluster;

/// How often a relay takes its topics back without finishing a row. Some other producer that keeps claiming the same
/// names must not hold the relay in a loop.
const TAKEBACKS_MAX: u32 = 8;

/// A relay's configuration.
#[derive(Clone, Debug)]
pub(super) struct Options {
    pub(super) name: String,
    pub(super) poll_interval: Duration,
    pub(super) rows_max: usize,
    pub(super) stop_timeout: Duration,
    pub(super) store_timeout: Duration,
}

/// Publishes the rows of an outbox. Each row is stored once, and rows with the same key (and so the same partition) are
/// stored in order, despite crashes. One relay per name is active at a time: a newer one fences the older, which fails
/// with [`RelayError::Fenced`] at its next row for a topic that the newer one has taken.
///
/// The relay runs inside [`Relay::run`] and has no task of its own. The outbox provides the backpressure: at most one
/// fetch of rows is in memory, and the rest waits in the database.
///
/// ```no_run
/// # async fn example(client: busbar_client::Client) -> Result<(), Box<dyn std::error::Error>> {
/// use busbar_client::{MemoryOutbox, Record};
///
/// let outbox = MemoryOutbox::new();
/// let mut relay = client.outbox_relay("shop", outbox.clone()).build()?;
/// let handle = relay.handle();
/// let relaying = tokio::spawn(async move { relay.run().await });
///
/// outbox.push("orders", Record::new("paid").key("order-17"))?; // here: inside the transaction that marks it paid
/// handle.notify();
///
/// handle.stop();
/// relaying.await??;
/// # Ok(()) }
/// ```
pub struct Relay<S> {
    cluster: Arc<Cluster>,
    store: S,
    options: Options,
    shared: Arc<Shared>,
    /// Kept between runs, so that an old relay does not become the newest by retrying after a store error.
    claim: Option<StartClaim>,
}

/// The state that a relay shares with its handles.
#[derive(Debug, Default)]
struct Shared {
    new_rows: Notify,
    stop: CancellationToken,
    sent: AtomicU64,
    stored_before: AtomicU64,
    done_up_to: AtomicU64,
    unsplit: AtomicU64,
}

/// Notifies a relay of new rows, or stops it. Cheap to clone, and usable from any thread.
///
/// ```no_run
/// # fn example<S: busbar_client::OutboxStore>(relay: &busbar_client::Relay<S>) {
/// let handle = relay.handle();
/// handle.notify(); // after a transaction that added rows
/// println!("{:?}", handle.stats());
/// handle.stop();
/// # }
/// ```
#[derive(Clone, Debug)]
pub struct RelayHandle {
    shared: Arc<Shared>,
}

/// The counters of a relay.
///
/// ```no_run
/// # fn example(handle: busbar_client::RelayHandle) {
/// let busbar_client::RelayStats { sent, stored_before, done_up_to, .. } = handle.stats();
/// println!("{sent} rows sent, {stored_before} found stored, all up to {done_up_to} done");
/// # }
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct RelayStats {
    /// Rows sent and acknowledged.
    pub sent: u64,
    /// Rows that an earlier relay stored but did not mark done. They were not sent again.
    pub stored_before: u64,
    /// Every row up to this sequence is marked done.
    pub done_up_to: u64,
    /// Sent rows that a policy's split selects for another topic. A relay's rows are never split.
    pub unsplit: u64,
}

impl RelayHandle {
    /// Wakes the relay before its poll interval ends. Call it after the new rows are committed.
    pub fn notify(&self) {
        self.shared.new_rows.notify_one();
    }

    /// Stops the relay permanently. It finishes the rows in flight, then [`Relay::run`] returns `Ok`.
    pub fn stop(&self) {
        self.shared.stop.cancel();
    }

    /// Returns the relay's counters.
    pub fn stats(&self) -> RelayStats {
        let Shared { sent, stored_before, done_up_to, unsplit, .. } = &*self.shared;
        let read = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        RelayStats {
            sent: read(sent),
            stored_before: read(stored_before),
            done_up_to: read(done_up_to),
            unsplit: read(unsplit),
        }
    }
}

impl<S> fmt::Debug for Relay<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Relay").field("options", &self.options).field("shared", &self.shared).finish_non_exhaustive()
    }
}

impl<S: OutboxStore> Relay<S> {
    pub(super) fn new(cluster: Arc<Cluster>, store: S, options: Options) -> Self {
        Self { cluster, store, options, shared: Arc::default(), claim: None }
    }

    /// Returns a handle that notifies or stops the relay.
    pub fn handle(&self) -> RelayHandle {
        RelayHandle { shared: self.shared.clone() }
    }

    /// Relays rows until [`RelayHandle::stop`] is called. The relay waits for unavailable brokers, and retries store
    /// errors for the store timeout. A store that hangs also ends the relay.
    ///
    /// Dropping the future acts like a crash: rows in flight may be stored, and the next `run` of this relay or another
    /// finds out.
    ///
    /// # Errors
    /// [`RelayError`]. Every row that is not done remains for the next relay.
    pub fn run(&mut self) -> impl Future<Output = Result<(), RelayError>> + Send {
        let stop = self.shared.stop.clone();
        let stop_timeout = self.options.stop_timeout;
        async move {
            let stop_deadline = async {
                stop.cancelled().await;
                crate::time::sleep(stop_timeout).await;
            };
            tokio::select! {
                biased;
                ended = self.work() => ended,
                // The next relay resolves the rows in flight.
                () = stop_deadline => Ok(()),
            }
        }
    }

    /// Relays rows, and starts again if an older relay has fenced this relay.
    ///
    /// A relay claims a topic's producer name only at the topic's first row, so an old relay that is still running can
    /// fence its successor. The [`StartClaim`] tells which relay started last, and only that relay takes topics back.
    async fn work(&mut self) -> Result<(), RelayError> {
        if self.claim.is_none() {
            let claiming = StartClaim::acquire(&self.cluster, &self.options.name);
            self.claim = self.shared.stop.run_until_cancelled(claiming).await.flatten();
        }

        let mut takebacks = 0;
        loop {
            let done_before = self.shared.done_up_to.load(Ordering::Relaxed);
            let mut dispatcher = Dispatcher::new(self.cluster.clone(), self.options.name.clone());
            let ended = self.relay_rows(&mut dispatcher).await;
            let Err(RelayError::Fenced { relay, topic }) = &ended else { return ended };

            if self.shared.done_up_to.load(Ordering::Relaxed) > done_before {
                takebacks = 0;
            }
            // Without a claim, this relay can't tell whether it started last.
            let Some(claim) = &self.claim else { return ended };
            if takebacks == TAKEBACKS_MAX || !claim.is_newest(&self.cluster).await {
                // An application that runs a fenced relay again wants that relay to take over.
                self.claim = None;
                return ended;
            }

            // The next dispatcher finds out which rows are stored, as after a crash.
            tracing::warn!(relay, topic, "an older relay has taken a topic; this relay takes the topic back");
            takebacks += 1;
            dispatcher.flush_shadows().await;
        }
    }

    /// Fetches the outbox's first rows and relays them in batches, until a stop or an error. Each batch is marked done
    /// before the next is sent.
    async fn relay_rows(&mut self, dispatcher: &mut Dispatcher) -> Result<(), RelayError> {
        while !self.shared.stop.is_cancelled() {
            let rows = self.fetch(0, self.options.rows_max).await?;
            if rows.is_empty() {
                wait(&self.shared, self.options.poll_interval).await;
                continue;
            }

            check_order(0, &rows)?;
            dispatcher.check_not_relayed(&rows[0])?;

            let mut rest = &rows[..];
            while !rest.is_empty() && !self.shared.stop.is_cancelled() {
                let batch = dispatcher.next_batch(rest).await?;
                if dispatcher.take_opened_grown_topic() {
                    // Before it was fenced, the previous relay may have finished these rows and switched to the topic's
                    // new partition count. So fetch again.
                    break;
                }

                let (taken, later) = rest.split_at(batch.len());
                // The dispatcher skips rows that an earlier relay has stored, which is safe only for the same outbox.
                for check in dispatcher.resume_checks(&batch) {
                    self.verify(check).await?;
                }

                let relayed = dispatcher.deliver(batch).await?;
                self.shared.unsplit.store(dispatcher.unsplit(), Ordering::Relaxed);
                self.mark_done(taken, relayed).await?;
                rest = later;
            }
        }

        dispatcher.flush_shadows().await;
        Ok(())
    }

    /// Checks that a partition's last record is a row of this outbox.
    ///
    /// The dispatcher is about to skip rows from `check.first` up to that record's row, `check.last`. If the record
    /// came from another database, or from before a restore, the skipped rows would be lost.
    async fn verify(&mut self, check: ResumeCheck) -> Result<(), RelayError> {
        if check.matches(self.row(check.last.sequence).await?.as_ref()) {
            return Ok(());
        }

        // A relay that was just replaced may have marked the rows done. Then all of them are gone, because it marks a
        // whole prefix.
        if self.row(check.last.sequence).await?.is_none() && self.row(check.first).await?.is_none() {
            Ok(())
        } else {
            Err(check.last.another_outbox(&self.options.name))
        }
    }

    /// Fetches the row with this sequence, unless it is done.
    async fn row(&mut self, sequence: u64) -> Result<Option<OutboxRow>, RelayError> {
        let rows = self.fetch(sequence.saturating_sub(1), 1).await?;
        Ok(rows.into_iter().next().filter(|row| row.sequence == sequence))
    }

    async fn fetch(&mut self, after: u64, limit: usize) -> Result<Vec<OutboxRow>, RelayError> {
        let mut retry = StoreRetry::new(&self.cluster.env, "be read", self.options.store_timeout);
        loop {
            if let Some(rows) = retry.attempt(erased(self.store.pending(after, limit))).await? {
                return Ok(rows);
            }
        }
    }

    async fn mark_done(&mut self, rows: &[OutboxRow], relayed: Relayed) -> Result<(), RelayError> {
        let mut retry = StoreRetry::new(&self.cluster.env, "be marked as relayed", self.options.store_timeout);
        while retry.attempt(erased(self.store.done_rows(rows))).await?.is_none() {}

        let Shared { sent, stored_before, done_up_to, .. } = &*self.shared;
        sent.fetch_add(relayed.sent, Ordering::Relaxed);
        stored_before.fetch_add(relayed.stored_before, Ordering::Relaxed);
        done_up_to.fetch_max(relayed.up_to, Ordering::Relaxed);
        Ok(())
    }
}

/// Waits until there may be new rows. Not a method, because a store need not be `Sync`.
async fn wait(shared: &Shared, poll_interval: Duration) {
    tokio::select! {
        () = shared.new_rows.notified() => {}
        () = shared.stop.cancelled() => {}
        () = crate::time::sleep(poll_interval) => {}
    }
}

/// Checks the order of the rows, because they come from application code.
fn check_order(after: u64, rows: &[OutboxRow]) -> Result<(), RelayError> {
    let mut after = after;
    for row in rows {
        if row.sequence <= after {
            return Err(RelayError::Disorder { after, found: row.sequence });
        }
        after = row.sequence;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rows_out_of_order_are_refused() {
        let rows = |sequences: &[u64]| sequences.iter().map(|&row| OutboxRow::new(row, "t", "")).collect::<Vec<_>>();
        for (after, sequences, wrong) in [
            (0, &[1, 2, 7][..], None),
            (0, &[], None),
            (0, &[0], Some((0, 0))),
            (5, &[6, 6], Some((6, 6))),
            (5, &[7, 6], Some((7, 6))),
            (5, &[5], Some((5, 5))),
        ] {
            let found = match check_order(after, &rows(sequences)) {
                Err(RelayError::Disorder { after, found }) => Some((after, found)),
                _ => None,
            };
            assert_eq!(found, wrong, "{sequences:?} after {after}");
        }
    }
}

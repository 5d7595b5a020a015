//! What the worker of `sub --group` does with a record: prints it or runs its command, and settles it.
//!
//! Records are handled one at a time, except that several printed ones may wait in a [`Pipe`] for its reader.

use std::{
    io,
    pin::pin,
    sync::{
        Mutex, Once, OnceLock, PoisonError,
        atomic::{AtomicU64, AtomicUsize, Ordering},
    },
    time::{Duration, Instant},
};

use busbar_client::{
    ConsumeError, GroupHandle, LeaseEnd, Received,
    internal::{self, FailedRecords, Runner, Settlement},
};
use futures::{
    FutureExt as _,
    future::{Either, LocalBoxFuture},
};
use tokio::sync::Notify;

use super::{Args, decoder::Decoder, group::GroupArgs, pipe::Pipe};
use crate::{
    batching,
    exec::Exec,
    output::{self, diagnose},
    record::place_of,
    signals::ShutdownSignals,
};

/// How long the member gets to commit and leave after the second signal.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(3);
/// How long after a signal a pipe's reader may take before the wait is explained.
const READER_NOTICE_DELAY: Duration = Duration::from_secs(1);

pub(super) struct Handler<'a> {
    args: &'a Args,
    decoder: Decoder,
    exec: Option<Exec>,
    /// Stdout, if records are printed, and not on a terminal.
    pipe: Option<Pipe>,
    worker: GroupHandle,
    /// Kept only for `--idle` with `--exec`.
    failed: &'a FailedRecords,
    /// The records that count for `--count`.
    done: AtomicU64,
    started: Notify,
    /// The records that are taken and not settled.
    unsettled: AtomicUsize,
    last_settled: Mutex<Instant>,
    /// The record whose command is running.
    running: Mutex<Option<String>>,
    kill: Notify,
    count_notice: Once,
    /// The first error that has stopped the worker.
    failure: OnceLock<anyhow::Error>,
}

impl<'a> Handler<'a> {
    pub(super) fn new(
        args: &'a Args,
        decoder: Decoder,
        pipe: Option<Pipe>,
        worker: GroupHandle,
        failed: &'a FailedRecords,
    ) -> Self {
        if args.count == Some(0) {
            worker.stop();
        }
        let exec = args.group.exec.clone().map(Exec::new);
        Self {
            args,
            decoder,
            exec,
            pipe,
            worker,
            failed,
            done: AtomicU64::new(0),
            started: Notify::new(),
            unsettled: AtomicUsize::new(0),
            last_settled: Mutex::new(Instant::now()),
            running: Mutex::default(),
            kill: Notify::new(),
            count_notice: Once::new(),
            failure: OnceLock::new(),
        }
    }

    /// Runs the worker, and writes the printed records whenever it waits.
    pub(super) async fn flushing<T>(&self, working: LocalBoxFuture<'_, T>) -> T {
        match &self.pipe {
            Some(pipe) => batching::flushing(working, || pipe.gathered(), || pipe.flush()).await,
            None => working.await,
        }
    }

    /// Waits until a record is taken. Cancel safe.
    pub(super) async fn next_record(&self) {
        self.started.notified().await;
    }

    /// Since when the member has had no record; `None` while it has one.
    pub(super) fn idle_since(&self) -> Option<Instant> {
        let is_idle = self.unsettled.load(Ordering::Relaxed) == 0;
        is_idle.then(|| *self.last_settled.lock().unwrap_or_else(PoisonError::into_inner))
    }

    pub(super) fn stop(&self, result: anyhow::Result<()>) {
        if let Err(error) = result {
            self.failure.get_or_init(|| error);
        }
        self.worker.stop();
    }

    /// Stops the worker at the first signal, and at the second kills its command or gives up the pipe's reader. Returns
    /// the error to exit with if the worker has not ended soon after that.
    pub(super) async fn obey(&self, signals: &mut ShutdownSignals) -> anyhow::Error {
        signals.next().await;
        if self.worker.is_running() {
            self.stop(self.args.interrupted());
        }
        if let Some(place) = self.running.lock().unwrap_or_else(PoisonError::into_inner).as_ref() {
            diagnose(format_args!("notice: waiting for the command for {place}; a second signal kills it"));
        }

        tokio::select! {
            () = signals.next() => {}
            () = self.explain_slow_reader() => {}
        }
        self.kill.notify_one();
        if let Some(pipe) = &self.pipe {
            self.stop(Err(anyhow::anyhow!("stopped by a second signal; the unread records stay in their group")));
            pipe.abandon();
        }
        tokio::time::sleep(LEAVE_TIMEOUT).await;
        anyhow::anyhow!("stopped by a second signal before the last commit; some records may be delivered again")
    }

    /// Says why a signal has not ended the command yet. Never returns.
    async fn explain_slow_reader(&self) {
        tokio::time::sleep(READER_NOTICE_DELAY).await;
        if self.pipe.is_some() && self.idle_since().is_none() {
            diagnose("notice: waiting for the pipe's reader; after a second signal, its records stay in their group");
        }
        std::future::pending().await
    }

    /// The number of records that count for `--count`, or the error that stopped the worker.
    pub(super) fn into_result(self) -> anyhow::Result<u64> {
        let done = self.done.into_inner();
        self.failure.into_inner().map_or(Ok(done), Err)
    }

    /// Says once that a failure does not count, because with a command that always fails, `sub --count` seems to hang.
    fn explain_count(&self, record: &Received, reason: &str) {
        if self.args.count.is_none() {
            return;
        }

        self.count_notice.call_once(|| {
            let place = place_of(record);
            diagnose(format_args!(
                "notice: {place}: {reason}, and --count counts only successes; with --until end and --max-deliveries, a \
                 group's run ends despite failures"
            ));
        });
    }

    /// Settles a record by the outcome of its printing or its command. Returns whether the record counts for `--count`.
    ///
    /// A late settlement is not an error: the record is redelivered to this or another member. An error is a failure of
    /// `sub` itself, such as a closed stdout or a command that can't be started, and so uses up no delivery.
    fn settle(&self, record: Received, outcome: anyhow::Result<Outcome>) -> anyhow::Result<bool> {
        let outcome = match outcome {
            Ok(outcome) => outcome,
            Err(error) => {
                // The record is delivered again even if the release is too late.
                let _ = record.release(Duration::ZERO, format!("busbar sub has stopped: {error}"));
                return Err(error);
            }
        };

        if self.args.idle.is_some() && self.exec.is_some() {
            let failure = outcome.retry_reason().map(|reason| format!("{}: {reason}", place_of(&record)));
            self.failed.note(&record, failure);
        }

        let has_succeeded = matches!(outcome, Outcome::Succeeded);
        let settled = match outcome {
            Outcome::Succeeded => record.ack(),
            Outcome::Failed(reason) => {
                self.explain_count(&record, &reason);
                internal::settle(record, Settlement::Nack { after: None, reason: reason.into() })
            }
            Outcome::Unavailable(reason) => internal::settle(record, Settlement::Unavailable { reason: reason.into() }),
            Outcome::Rejected(reason) => record.reject(reason),
            Outcome::Lost => {
                // The loss is reported already, and the record is delivered again even if the release is too late.
                let _ = record.release(Duration::ZERO, "its command was killed, because its lease was lost");
                return Ok(false);
            }
        };

        if let Err(late) = &settled {
            diagnose(format_args!("{late}"));
        }
        if self.exec.is_none() {
            // A printed record counts even if its acknowledgement was late.
            return Ok(true);
        }
        Ok(has_succeeded && settled.is_ok())
    }

    /// Prints the record. The returned future waits until it has left any pipe.
    ///
    /// A failure stops the command, because a record that was not printed must not be acknowledged.
    async fn print(&self, record: &Received) -> anyhow::Result<Option<impl Future<Output = io::Result<()>> + use<>>> {
        let decoded = self.decoder.decode(record).await?;
        let bytes = self.args.printing.render(record, &decoded, self.args.output)?;
        let Some(pipe) = &self.pipe else {
            output::bytes(&bytes)?;
            return Ok(None);
        };

        let read = pipe.write(&bytes);
        // Otherwise the key's next record would wait for the reader, and other keys' records would overtake it.
        internal::pass_key(record);
        Ok(Some(read))
    }

    async fn run(&self, exec: &Exec, record: &Received) -> anyhow::Result<Outcome> {
        let place = place_of(record);
        self.set_running(Some(place.clone()));
        let ran = tokio::select! {
            biased;
            ran = run_command(exec, &self.args.group, record) => ran,
            () = self.kill.notified() => Err(anyhow::anyhow!("a second signal killed the command for {place}")),
        };
        self.set_running(None);

        // The command writes to this process's stdout and stderr. Without their reader, it fails for every record.
        let outcome = ran?;
        if !matches!(outcome, Outcome::Succeeded | Outcome::Lost) && output::has_lost_reader() {
            diagnose(format_args!("notice: stopping, because the output is closed; {place} stays in its group"));
            return Err(io::Error::from(io::ErrorKind::BrokenPipe).into());
        }
        Ok(outcome)
    }

    /// Whether a record is printed without waiting for a command.
    fn prints_at_once(&self) -> bool {
        self.exec.is_none() && !self.decoder.runs_command()
    }

    /// Counts a settled record, or stops the worker.
    fn finish(&self, processed: anyhow::Result<bool>) {
        self.unsettled.fetch_sub(1, Ordering::Relaxed);
        *self.last_settled.lock().unwrap_or_else(PoisonError::into_inner) = Instant::now();

        match processed {
            Ok(true) => {
                let done = self.done.fetch_add(1, Ordering::Relaxed) + 1;
                if self.args.count == Some(done) {
                    self.stop(Ok(()));
                }
            }
            Ok(false) => {}
            Err(error) => self.stop(Err(error)),
        }
    }

    fn set_running(&self, place: Option<String>) {
        *self.running.lock().unwrap_or_else(PoisonError::into_inner) = place;
    }
}

impl Runner for Handler<'_> {
    /// Takes the next record at once if there is room for it, and otherwise not yet.
    fn wait(&self, running: usize) -> Option<Duration> {
        let window = self.pipe.as_ref().filter(|_| self.prints_at_once()).map_or(1, Pipe::window);
        let is_wanted =
            self.args.count.is_none_or(|count| self.done.load(Ordering::Relaxed) + (running as u64) < count);
        (running < window && is_wanted).then_some(Duration::ZERO)
    }

    fn handle(&self, record: Received) -> impl Future<Output = ()> + Send {
        self.started.notify_one();
        self.unsettled.fetch_add(1, Ordering::Relaxed);
        // The worker may take the next record before it polls this future, so the printing can't wait for that.
        let printed = if self.prints_at_once() { self.print(&record).now_or_never() } else { None };
        if let Some(Err(_)) = printed {
            // No later record may be printed in this one's place.
            self.worker.stop();
        }

        async move {
            let outcome = match (&self.exec, printed) {
                (Some(exec), _) => Box::pin(self.run(exec, &record)).await,
                (None, Some(printed)) => wait_for_reader(&record, printed).await,
                (None, None) => wait_for_reader(&record, self.print(&record).await).await,
            };
            self.finish(self.settle(record, outcome));
        }
    }

    /// Every read error ends the command, because a script must not wait for a partition that needs an operator.
    fn is_fatal(&self, _: &ConsumeError) -> bool {
        true
    }
}

enum Outcome {
    Succeeded,
    Failed(String),
    Unavailable(String),
    Rejected(String),
    /// The lease was lost through no fault of the record, which another member may have by now.
    Lost,
}

impl Outcome {
    /// Why the record is to be tried again.
    fn retry_reason(&self) -> Option<&str> {
        match self {
            Self::Failed(reason) | Self::Unavailable(reason) => Some(reason),
            Self::Succeeded | Self::Rejected(_) | Self::Lost => None,
        }
    }
}

/// Renews the lease until a printed record has left the pipe, if it is in one. A record can't be taken out again, so
/// the wait goes on if the lease is lost.
async fn wait_for_reader(
    record: &Received,
    printed: anyhow::Result<Option<impl Future<Output = io::Result<()>>>>,
) -> anyhow::Result<Outcome> {
    if let Some(read) = printed? {
        match futures::future::select(pin!(read), pin!(internal::renew_until_settled(record))).await {
            Either::Left((read, _)) => read?,
            Either::Right((_, read)) => read.await?,
        }
    }
    Ok(Outcome::Succeeded)
}

/// Runs the command, and kills it when the record's lease ends. A command that went on would run beside the next
/// owner's commands for the same key.
///
/// `keep_leased` renews the lease without a limit, unless an operator's policy sets the lease as a timeout. Only then
/// can the result be `LeaseEnd::Limit`.
async fn run_command(exec: &Exec, args: &GroupArgs, record: &Received) -> anyhow::Result<Outcome> {
    let policy = record.settings().lease_policy.clone();
    match record.keep_leased(Duration::MAX, exec.run(record, Some(record.attempt()))).await {
        Ok(exited) => {
            let status = exited?.status;
            let reason = format!("its command ended with {status}");
            Ok(match status.code() {
                Some(0) => Outcome::Succeeded,
                Some(code) if args.unavailable_exit_code.contains(&code) => Outcome::Unavailable(reason),
                Some(code) if args.reject_exit_code.contains(&code) => Outcome::Rejected(reason),
                _ => Outcome::Failed(reason),
            })
        }
        Err(LeaseEnd::Limit(lease)) => {
            let lease = humantime::format_duration(lease);
            let origin = policy.map(|policy| format!(" ({policy})")).unwrap_or_default();
            let reason = format!("its command was killed when its lease of {lease} ran out{origin}");
            diagnose(format_args!("notice: {}: {reason}", place_of(record)));
            Ok(Outcome::Failed(reason))
        }
        Err(LeaseEnd::Lost(error)) => {
            diagnose(format_args!("notice: a command was killed, because its lease is lost: {error}"));
            Ok(Outcome::Lost)
        }
    }
}

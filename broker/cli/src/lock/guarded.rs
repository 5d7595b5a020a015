//! The command as `busbar lock` sees it: a [watchdog](super::watchdog) that takes orders, and reports the end.
//!
//! Invariant: if the watchdog dies without a report, this process kills what the watchdog has left.

use std::{
    io::{self, PipeWriter},
    os::fd::AsRawFd as _,
    time::Duration,
};

use anyhow::Context as _;
use rustix::{
    io::{FdFlags, fcntl_setfd, ioctl_fionbio},
    process::{Pid, Signal, kill_process},
};
use tokio::{
    net::unix::pipe,
    process::{Child, Command},
    time::Instant,
};

use super::{
    Args,
    messages::{self, Ending, Inbox, Order, Report},
    processes::{self, Process},
    watchdog,
};
use crate::output;

/// A command under its watchdog. Dropping it kills the command.
pub(super) struct Guarded {
    watchdog: Child,
    orders: Option<PipeWriter>,
    reports: Inbox,
    /// What the caller had started before it became `busbar lock`, such as the reader of `2> >(logger)`.
    inherited: Vec<Process>,
}

impl Guarded {
    /// Starts the watchdog with one more variable. The command starts at the first [`Self::run_until`].
    pub(super) fn start(args: &Args, (name, value): (&str, String)) -> anyhow::Result<Self> {
        let (their_orders, orders) = io::pipe().context("can't create a pipe")?;
        let (reports, their_reports) = io::pipe().context("can't create a pipe")?;
        fcntl_setfd(&their_orders, FdFlags::empty())?;
        fcntl_setfd(&their_reports, FdFlags::empty())?;
        // A watchdog that does not read must not hold up this process.
        ioctl_fionbio(&orders, true)?;
        let reports = Inbox::new(pipe::Receiver::from_owned_fd(reports.into())?);

        processes::adopt_orphans()?;
        let inherited = processes::descendants(|_| true);

        let millis = |time: Duration| format!("{}ms", time.as_millis());
        let pipes = [their_orders.as_raw_fd(), their_reports.as_raw_fd()].map(|fd| fd.to_string());
        let mut command = Command::new(watchdog::this_program()?);
        command.args(["lock", "watchdog", "--lease", &millis(args.lease), "--kill-after", &millis(args.kill_after)]);
        command.arg("--pipes").args(pipes).arg("--").args(&args.command);
        let watchdog = command.env(name, value).process_group(0).spawn().context("can't start the command")?;
        Ok(Self { watchdog, orders: Some(orders), reports, inherited })
    }

    /// Lets the command run until `time`. Unless a later call moves the time, the command is then stopped.
    pub(super) fn run_until(&self, time: Instant) {
        // The clocks are read in this order, so that a pause between the two can only make the result earlier.
        let system_now = messages::now();
        let now = Instant::now();
        let ahead = time.saturating_duration_since(now);
        let behind = now.saturating_duration_since(time);
        self.order(Order::RunUntil((system_now + ahead).saturating_sub(behind)));
    }

    pub(super) fn signal(&self, signal: Signal) {
        self.order(Order::Signal(signal.as_raw()));
    }

    /// Has all processes of the command killed at once.
    pub(super) fn kill(&mut self) {
        self.orders = None;
        self.wake_watchdog();
    }

    fn order(&self, order: Order) {
        if let Some(orders) = &self.orders {
            messages::send(orders, &order);
        }
        self.wake_watchdog();
    }

    /// Somebody may have stopped the watchdog, which could then end nothing.
    fn wake_watchdog(&self) {
        if let Some(id) = self.watchdog.id().and_then(|id| i32::try_from(id).ok()).and_then(Pid::from_raw) {
            let _ = kill_process(id, Signal::CONT);
        }
    }

    /// Waits for the watchdog's last report; `None` if it has died without one. Cancel safe.
    pub(super) async fn ending(&mut self) -> Option<Ending> {
        loop {
            match self.reports.next::<Report>().await? {
                Report::Notice(text) => output::diagnose(text),
                Report::Ended(ending) => return Some(ending),
            }
        }
    }

    /// Takes the result of [`Self::ending`], and returns once nothing of the command runs.
    pub(super) async fn finish(mut self, ending: Option<Ending>) -> Ending {
        let ending = match ending {
            Some(ending) => ending,
            None => {
                processes::kill(|child| self.inherited.iter().all(|known| known.id != child.id)).await;
                Ending::Failed("the command was killed, because its watchdog has died".to_owned())
            }
        };
        // The report has said all that the exit status could.
        let _ = self.watchdog.wait().await;
        ending
    }
}

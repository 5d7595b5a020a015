//! The watchdog: a child of `busbar lock` that runs the command for as long as it hears of renewals.
//!
//! ```text
//!  busbar lock --orders--> watchdog --> command --> its processes
//!              <-reports--
//!
//!  ----+------------- 0.8 leases -------------+-- 0.1 --+-- 0.1 --+---->
//!   last renewal sent                      SIGTERM   SIGKILL   earliest takeover
//! ```
//!
//! It is a process of its own, in its own process group, so that it acts when `busbar lock` is stopped or killed.
//!
//! Invariant: when the watchdog reports the end, the command's processes are gone. Only a daemon, which has its own
//! session and no parent, outlives a command that has exited by itself.

use std::{
    ffi::OsString,
    fs::File,
    io,
    os::{fd::RawFd, unix::process::CommandExt as _},
    path::PathBuf,
    process::{Command, ExitCode},
    time::Duration,
};

use anyhow::{Context as _, ensure};
use rustix::process::{
    Pid, Signal, WaitOptions, getpid, getppid, kill_process, kill_process_group, setsid, test_kill_process_group, wait,
};
use tokio::{
    net::unix::pipe,
    signal::unix::{self, SignalKind},
};

use super::{
    Args,
    messages::{self, Ending, Inbox, Order, Report, now},
    processes::{self, Process},
    relay::{Relay, STOPS},
};
use crate::{output, units::duration_text};

/// How often the processes that the command has left are looked for. The exit of a child is noticed at once.
const SCAN_INTERVAL: Duration = Duration::from_millis(200);
/// How long the watchdog waits for those processes before it says so.
const QUIET_WAIT: Duration = Duration::from_secs(1);

/// A running command, and what has happened to it.
struct Watchdog {
    /// The command's own process, which leads its session and a process group.
    leader: Pid,
    reports: File,
    /// From the last [`Order::RunUntil`].
    until: Duration,
    /// The time from SIGTERM to SIGKILL once the orders have run out.
    grace: Duration,
    kill_after: Duration,
    /// The leader's exit code, and when it was seen.
    exit: Option<(u8, Duration)>,
    /// The process groups that have got SIGTERM. Many programs take a second one as a demand to skip their clean-up.
    terminated: Vec<Pid>,
    /// A signal or the lock's loss has asked the command to stop, which includes its daemons.
    is_stopping: bool,
    is_late: bool,
    has_noticed_wait: bool,
}

/// Runs the command. The descriptors are those of the two pipes that this process has inherited.
pub(super) fn run(args: &Args, orders: RawFd, reports: RawFd) -> anyhow::Result<ExitCode> {
    // The command inherits all that the caller of `busbar lock` has left open, but not these two.
    let others = Vec::from_iter(close_fds::iter_open_fds(3).filter(|fd| ![orders, reports].contains(fd)));
    close_fds::set_fds_cloexec(3, &others);
    // Without unsafe code, an inherited descriptor can only be opened by its path.
    let orders = File::open(format!("/dev/fd/{orders}")).context("can't open the watchdog's pipe")?;
    let reports =
        File::options().write(true).open(format!("/dev/fd/{reports}")).context("can't open the watchdog's pipe")?;

    // The kernel kills the command when the thread that started it ends, so the main thread must start it.
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let ending = runtime.block_on(guard(args, orders, &reports));
    let ending = ending.unwrap_or_else(|error| Ending::Failed(output::explain(&error)));
    messages::send(&reports, &Report::Ended(ending));
    Ok(ExitCode::SUCCESS)
}

/// Fails only before the command has started.
async fn guard(args: &Args, orders: File, reports: &File) -> anyhow::Result<Ending> {
    // A supervisor may signal every process of a service. Listening keeps this one alive, and the signals go unread.
    let _signals = Relay::listen()?;
    let mut children = unix::signal(SignalKind::child())?;
    let mut orders = Inbox::new(pipe::Receiver::from_file(orders)?);
    let reports = reports.try_clone()?;
    processes::adopt_orphans()?;

    let Some(until) = first_deadline(&mut orders).await else { return Ok(Ending::Late) };
    let mut watchdog = Watchdog {
        leader: start(&args.command)?,
        reports,
        until,
        grace: args.lease / 10,
        kill_after: args.kill_after,
        exit: None,
        terminated: Vec::new(),
        is_stopping: false,
        is_late: false,
        has_noticed_wait: false,
    };
    loop {
        tokio::select! {
            biased;
            order = orders.next::<Order>() => match order {
                Some(order) => {
                    watchdog.on_order(order);
                    // Later renewals may wait behind this order, so the time is checked only once all are read.
                    continue;
                }
                None => return Ok(watchdog.kill(Ending::Late).await),
            },
            _ = children.recv() => {}
            () = tokio::time::sleep(watchdog.pause()) => {}
        }
        if let Some(ending) = watchdog.check().await {
            return Ok(ending);
        }
    }
}

/// The first deadline that has not passed. `None` if the lock is lost before the command can start.
async fn first_deadline(orders: &mut Inbox) -> Option<Duration> {
    let mut order = orders.next::<Order>().await?;
    loop {
        match order {
            Order::RunUntil(until) if now() < until => return Some(until),
            // After a slow start, the next renewals are in the pipe already.
            Order::RunUntil(_) => order = tokio::time::timeout(QUIET_WAIT, orders.next()).await.ok()??,
            Order::Signal(_) => return None,
        }
    }
}

impl Watchdog {
    fn on_order(&mut self, order: Order) {
        match order {
            Order::RunUntil(_) if self.is_late => {}
            Order::RunUntil(time) => self.until = time,
            Order::Signal(number) => {
                let Some(signal) = Signal::from_named_raw(number) else { return };
                self.is_stopping |= STOPS.contains(&signal);
                let groups = if self.exit.is_none() { vec![self.leader] } else { self.groups_to_stop() };
                groups.into_iter().for_each(|group| self.signal(group, signal));
            }
        }
    }

    /// The time until [`Self::check`] may have something to do.
    fn pause(&self) -> Duration {
        let deadline = if self.is_late { self.until + self.grace } else { self.until };
        let pause = deadline.saturating_sub(now());
        if self.exit.is_some() { pause.min(SCAN_INTERVAL) } else { pause }
    }

    /// Takes the next step towards the command's end, and returns the ending once that is reached.
    async fn check(&mut self) -> Option<Ending> {
        self.reap();
        self.is_late |= self.until <= now();
        self.is_stopping |= self.is_late;
        if self.exit.is_none() && !self.is_late {
            return None;
        }

        let ending = match self.exit {
            Some((code, _)) if !self.is_late => Ending::InTime { code },
            _ => Ending::Late,
        };
        let groups = self.groups_to_stop();
        if groups.is_empty() {
            return Some(ending);
        }
        if self.until + self.grace <= now() {
            return Some(self.kill(Ending::Late).await);
        }
        for group in groups {
            if !self.terminated.contains(&group) {
                self.signal(group, Signal::TERM);
            }
        }

        let waited = now().saturating_sub(self.exit?.1);
        let limit = duration_text(self.kill_after);
        if waited >= self.kill_after {
            self.notice(format!("warning: killing the processes that still run {limit} after the command has exited"));
            return Some(self.kill(ending).await);
        }
        if waited >= QUIET_WAIT && !self.is_late && !std::mem::replace(&mut self.has_noticed_wait, true) {
            self.notice(format!("the command has exited; waiting up to {limit} for its other processes to stop"));
        }
        None
    }

    /// Collects every child that has exited, adopted ones too, so that none stays a zombie.
    fn reap(&mut self) {
        while let Ok(Some((child, status))) = wait(WaitOptions::NOHANG) {
            if child == self.leader && self.exit.is_none() {
                let code = status.exit_status().or(status.terminating_signal().map(|signal| 128 + signal));
                self.exit = Some((code.and_then(|code| u8::try_from(code).ok()).unwrap_or(1), now()));
            }
        }
    }

    /// Whether a child of the watchdog counts as a part of the command.
    fn owns(&self, child: &Process) -> bool {
        self.is_stopping || child.session == self.leader
    }

    /// The process groups of the command and of its orphans. Any other process has a parent that is there to stop it.
    fn groups_to_stop(&self) -> Vec<Pid> {
        let is_group_alive = cfg!(not(target_os = "linux")) && test_kill_process_group(self.leader).is_ok();
        let mut groups = Vec::from_iter((self.exit.is_none() || is_group_alive).then_some(self.leader));
        for process in processes::descendants(|child| self.owns(child)) {
            // The leader is in the watchdog's own group until it has started its session.
            let is_orphan = process.parent == getpid() && (self.exit.is_some() || process.id != self.leader);
            if is_orphan && !groups.contains(&process.group) {
                groups.push(process.group);
            }
        }
        groups
    }

    fn signal(&mut self, group: Pid, signal: Signal) {
        // The command's group exists only once the command has started its session.
        if kill_process_group(group, signal).is_err() && group == self.leader && self.exit.is_none() {
            let _ = kill_process(self.leader, signal);
        }
        if signal == Signal::TERM && !self.terminated.contains(&group) {
            self.terminated.push(group);
        }
    }

    /// Kills what is left of the command. Returns `ending`, unless a process survives.
    async fn kill(&mut self, ending: Ending) -> Ending {
        self.is_stopping |= matches!(ending, Ending::Late);
        // On Linux the scan finds the group, whose id may have been reused since the leader's exit.
        if self.exit.is_none() || cfg!(not(target_os = "linux")) {
            self.signal(self.leader, Signal::KILL);
        }
        let survivors = processes::kill(|child| self.owns(child)).await;
        self.reap();
        if survivors == 0 {
            return ending;
        }
        Ending::Failed(format!("{survivors} of the command's processes run on without the lock, as another user"))
    }

    fn notice(&self, text: String) {
        messages::send(&self.reports, &Report::Notice(text));
    }
}

/// Starts the command in a session of its own, because a child such as `timeout` leaves its parent's process group.
fn start(words: &[OsString]) -> anyhow::Result<Pid> {
    // A session can't be started between fork and exec without unsafe code, so this program runs once more.
    let mut command = Command::new(this_program()?);
    command.args(["lock", "command", "--child-of", &std::process::id().to_string(), "--"]).args(words);
    Ok(Pid::from_child(&command.spawn().context("can't start the command")?))
}

/// On Linux, the path is valid even if an upgrade has replaced the file during the wait for the lock. It also gives the
/// watchdog another name, so that it survives `killall busbar`.
pub(super) fn this_program() -> anyhow::Result<PathBuf> {
    if cfg!(target_os = "linux") {
        return Ok("/proc/self/exe".into());
    }
    std::env::current_exe().context("can't find the busbar executable")
}

/// Starts a session, and replaces this process with the command. If that fails, returns the code that a shell would.
pub(super) fn become_command(parent: i32, words: &[OsString]) -> anyhow::Result<ExitCode> {
    let (program, arguments) = words.split_first().context("the command is empty")?;
    setsid().context("can't start a session")?;
    // The watchdog and `busbar lock` may be killed together.
    #[cfg(target_os = "linux")]
    rustix::process::set_parent_process_death_signal(Some(Signal::KILL)).context("can't watch busbar lock")?;
    ensure!(Pid::as_raw(getppid()) == parent, "busbar lock has exited before its command started");

    let error = Command::new(program).args(arguments).exec();
    output::diagnose(format_args!("error: can't run {}: {error}", program.display()));
    Ok(ExitCode::from(if error.kind() == io::ErrorKind::NotFound { 127 } else { 126 }))
}

//! `busbar lock`: runs a command while it holds a lock.
//!
//! | module | job |
//! |---|---|
//! | `watchdog` | the process that starts and ends the command |
//! | `guarded`, `messages` | this process's handle on the watchdog; what the two tell each other |
//! | `processes`, `relay` | the command's descendants; the signals that are passed on |
//!
//! Invariants: the lock is renewed until the command's processes are gone, and released only then; without renewals they
//! are gone before the lease ends; the exit code is the command's only if all of it ran under the lock.

mod guarded;
mod messages;
mod processes;
mod relay;
mod watchdog;

use std::{ffi::OsString, pin::pin, process::ExitCode, time::Duration};

use anyhow::{Context as _, anyhow};
use busbar_client::{Cleanup, Lock, LockBuilder, LockError, TopicOptions, internal};
use busbar_proto::{Reason, TopicName, keys::LOCKS_TOPIC};
use tokio::time::{Instant, timeout};

use self::{guarded::Guarded, messages::Ending, relay::Relay};
use crate::{key::EXIT_MISMATCH, output, server::ServerArgs, units};

const TOKEN_VARIABLE: &str = "BUSBAR_LOCK_TOKEN";
/// How long the command waits for the lock before it says so.
const QUIET_WAIT: Duration = Duration::from_secs(1);
/// How long a message waits for the name of the lock's holder.
const HOLDER_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(clap::Args)]
pub(crate) struct Args {
    /// The lock's name, which is its key in the topic
    #[arg(value_parser = clap::builder::NonEmptyStringValueParser::new())]
    name: String,
    /// The program and its arguments
    #[arg(last = true, required = true, value_name = "COMMAND")]
    command: Vec<OsString>,
    /// Exit with 4 if the lock has a live holder, which takes up to about 3 s to find out
    #[arg(long)]
    no_wait: bool,
    /// How long others wait for the lock if this process dies or is cut off, from 1s to 24h
    #[arg(long, default_value = "15s", value_name = "TIME", value_parser = lease)]
    lease: Duration,
    /// What others read as the lock's holder, up to 1 KiB [default: the host's name and this process's id]
    #[arg(long, value_name = "TEXT", value_parser = value)]
    value: Option<String>,
    /// How long the command's other processes have to stop after the command has exited
    #[arg(long, default_value = "90s", value_name = "TIME", value_parser = units::duration)]
    kill_after: Duration,
    /// An existing topic with a key index; unless it is compacted, it keeps every renewal [default: busbar-locks,
    /// created if missing]
    #[arg(long, value_name = "TOPIC")]
    topic: Option<TopicName>,
    /// Become the watchdog, with the inherited pipes for its orders and its reports
    #[arg(long, hide = true, num_args = 2, value_name = "FD")]
    pipes: Vec<i32>,
    /// Become the command of the watchdog with this process id
    #[arg(long, hide = true, value_name = "PID")]
    child_of: Option<i32>,
    #[command(flatten)]
    server: ServerArgs,
}

fn lease(text: &str) -> Result<Duration, String> {
    let lease = Some(units::duration(text)?).filter(|lease| Lock::LEASES.contains(lease));
    lease.ok_or_else(|| "write 1s to 24h".to_owned())
}

fn value(text: &str) -> Result<String, String> {
    let fits = text.len() <= Lock::VALUE_BYTES_MAX;
    fits.then(|| text.to_owned()).ok_or_else(|| format!("write at most {} bytes", Lock::VALUE_BYTES_MAX))
}

/// Leaves out the command's arguments, which may hold secrets.
fn default_value() -> String {
    format!("{} pid {}", rustix::system::uname().nodename().to_string_lossy(), std::process::id())
}

pub(crate) fn run(args: Args) -> anyhow::Result<ExitCode> {
    if let Some(parent) = args.child_of {
        return watchdog::become_command(parent, &args.command);
    }
    if let [orders, reports] = args.pipes[..] {
        return watchdog::run(&args, orders, reports);
    }
    crate::block_on(hold(args))
}

async fn hold(args: Args) -> anyhow::Result<ExitCode> {
    let name = &args.name;
    let mut signals = Relay::listen()?;
    let acquired = tokio::select! {
        biased;
        acquired = acquire(&args) => acquired.with_context(|| format!("can't acquire the lock {name:?}"))?,
        () = signals.next_stop() => return Ok(ExitCode::FAILURE),
    };
    let Some(lock) = acquired else { return Ok(ExitCode::from(EXIT_MISMATCH)) };

    let supervised = supervise(&args, &lock, &mut signals).await;
    let released = tokio::select! {
        biased;
        released = lock.release() => released,
        () = signals.next_stop() => Err(LockError::Timeout { last: "a signal ended the wait".to_owned() }),
    };

    let (ending, valid_until) = supervised?;
    // A takeover comes only after the validity, and so after a command that has ended in time. An earlier change of the
    // key is a deletion, which may have come while the command ran. If the release can't tell, the code is still true,
    // because the lock's shadow has kept others out for as long as the record would have.
    let is_valid = valid_until.is_some_and(|until| Instant::now() < until);
    let was_deleted = is_valid && released.as_ref().is_err_and(is_free);
    match ending {
        Ending::InTime { code } if !was_deleted => {
            if let Err(error) = released {
                output::diagnose(format_args!("warning: {name:?} was not released after the command's end: {error}"));
            }
            Ok(ExitCode::from(code))
        }
        Ending::InTime { .. } | Ending::Late => {
            let cause = released.err().map_or_else(|| anyhow!("it was not renewed in time"), anyhow::Error::from);
            Err(cause.context(format!("lost the lock {name:?} before the command had ended")))
        }
        Ending::Failed(cause) => Err(anyhow!(cause)),
    }
}

/// Returns `None` if `--no-wait` meets a holder, after saying so.
async fn acquire(args: &Args) -> anyhow::Result<Option<Lock>> {
    let client = args.server.connect().await?;
    if args.topic.is_none() {
        let options = TopicOptions { cleanup: Cleanup::Compact, key_index: true, ..TopicOptions::default() };
        client.ensure_topic(LOCKS_TOPIC, options).await?;
    }

    let topic = args.topic.as_ref().map_or(LOCKS_TOPIC, TopicName::as_str);
    let lock =
        client.keys(topic).lock(&args.name).lease(args.lease).value(args.value.clone().unwrap_or_else(default_value));
    if args.no_wait {
        let acquired = lock.clone().try_acquire().await?;
        if acquired.is_none() {
            output::diagnose(format!("the lock {:?} is held{}", args.name, by_whom(&lock).await));
        }
        return Ok(acquired);
    }

    let mut acquiring = pin!(lock.clone().acquire());
    if let Ok(acquired) = timeout(QUIET_WAIT, &mut acquiring).await {
        return Ok(Some(acquired?));
    }
    let by_whom = tokio::select! {
        biased;
        acquired = &mut acquiring => return Ok(Some(acquired?)),
        by_whom = by_whom(&lock) => by_whom,
    };
    let held = if by_whom.is_empty() { "" } else { ", which is held" };
    output::diagnose(format_args!("waiting for the lock {:?}{held}{by_whom}", args.name));
    Ok(Some(acquiring.await?))
}

/// Runs the command, and tells its watchdog of each renewal. Also returns the end of the lock's last known validity.
async fn supervise(args: &Args, lock: &Lock, signals: &mut Relay) -> anyhow::Result<(Ending, Option<Instant>)> {
    let mut command = Guarded::start(args, (TOKEN_VARIABLE, lock.token().to_string()))?;
    let mut valid_until = None;
    let mut is_lost = false;
    let ending = loop {
        tokio::select! {
            biased;
            ending = command.ending() => break ending,
            validity = internal::lock_validity_beyond(lock, valid_until), if !is_lost => {
                is_lost = validity.is_err();
                match (validity, valid_until) {
                    (Ok(until), _) => {
                        valid_until = Some(until);
                        command.run_until(until);
                    }
                    // The renewals have stopped, but the record still keeps others out for a while.
                    (Err(error), Some(until)) if !is_free(&error) => command.run_until(until.min(Instant::now())),
                    (Err(_), _) => command.kill(),
                }
            }
            signal = signals.next() => command.signal(signal),
        }
    };
    Ok((command.finish(ending).await, valid_until))
}

/// Whether the error shows that the holder's record is gone, so that the next holder may be running already: the shadow
/// may be gone too, and release 0.7.0 does not read it.
fn is_free(error: &LockError) -> bool {
    match error {
        LockError::Key(error) => error.reason() == Some(Reason::UnknownTopic),
        _ => matches!(error, LockError::Taken),
    }
}

/// The lock's holder for a message, such as ` by "web-1 pid 7"`. Empty unless it is known soon.
async fn by_whom(lock: &LockBuilder) -> String {
    let holder = timeout(HOLDER_TIMEOUT, lock.holder()).await.ok().and_then(Result::ok).flatten();
    let value = holder.map(|holder| holder.value).filter(|value| !value.is_empty());
    value.map(|value| format!(" by {value:?}")).unwrap_or_default()
}

//! The application behind every way to consume. The first word of a record's value selects what the handler does:
//!
//! | value | the handler |
//! |---|---|
//! | `bad` | always fails |
//! | `invalid` | rejects the record, also during an outage |
//! | `ignored` | succeeds, also during an outage |
//! | `flaky`, `busy`, `panic` | fails, reports an overload or panics at the first call, and then succeeds |
//! | `long` | runs until [`App::finish`] |
//! | any other | succeeds |

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use anyhow::bail;
use tokio::sync::watch;

use super::LIMIT;

/// The number of calls that an error shows.
const CALLS_SHOWN: usize = 12;

/// The result of a call, which an adapter translates into its protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    Done,
    Failed,
    Overloaded,
    Unavailable,
    Rejected,
    Panicked,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Status {
    Running,
    Cancelled,
    Ended(Outcome),
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Health {
    #[default]
    Up,
    /// The calls fail.
    Down,
    /// The calls say that a dependency is down.
    Unavailable,
    /// No call returns.
    Hung,
}

/// The handler's calls, in the order of their starts.
#[derive(Clone, Debug, Default)]
pub(super) struct Calls(Vec<(String, Status)>);

impl Calls {
    pub(super) fn total(&self) -> usize {
        self.0.len()
    }

    pub(super) fn values(&self) -> Vec<&str> {
        self.0.iter().map(|(value, _)| value.as_str()).collect()
    }

    pub(super) fn count(&self, value: &str) -> usize {
        self.0.iter().filter(|(called, _)| called == value).count()
    }

    pub(super) fn has(&self, value: &str, status: Status) -> bool {
        self.0.iter().any(|(called, found)| called == value && *found == status)
    }

    pub(super) fn is_done(&self, value: &str) -> bool {
        self.has(value, Status::Ended(Outcome::Done))
    }
}

#[derive(Default)]
struct State {
    calls: Calls,
    health: Health,
    /// The long jobs that may end.
    finished: BTreeSet<String>,
    consumer_error: Option<String>,
}

#[derive(Clone, Default)]
pub(super) struct App {
    state: Arc<watch::Sender<State>>,
    job_time: Duration,
}

impl App {
    pub(super) fn new(health: Health) -> Self {
        let app = Self::default();
        app.set_health(health);
        app
    }

    /// A healthy application whose calls each take `job_time`.
    pub(super) fn slow(job_time: Duration) -> Self {
        Self { job_time, ..Self::default() }
    }

    pub(super) fn set_health(&self, health: Health) {
        self.state.send_modify(|state| state.health = health);
    }

    /// Lets the running and future calls for a long job succeed.
    pub(super) fn finish(&self, value: &str) {
        self.state.send_modify(|state| _ = state.finished.insert(value.to_owned()));
    }

    /// Fails all waits, because a consumer has ended with an error.
    pub(super) fn report(&self, error: &anyhow::Error) {
        self.state.send_modify(|state| state.consumer_error = Some(format!("{error:#}")));
    }

    pub(super) fn calls(&self) -> Calls {
        self.state.borrow().calls.clone()
    }

    /// The handler. Dropping the future logs the call as cancelled.
    pub(super) async fn handle(&self, value: &[u8]) -> Outcome {
        let value = String::from_utf8_lossy(value).into_owned();
        let kind = value.split('-').next().unwrap_or_default();
        let is_first = self.state.borrow().calls.count(&value) == 0;
        let call = RunningCall::start(self, &value);

        tokio::time::sleep(self.job_time).await;
        let may_end =
            |state: &State| state.health != Health::Hung && (kind != "long" || state.finished.contains(&value));
        let health = self.state.subscribe().wait_for(may_end).await.expect("the app has the sender").health;

        call.end(match kind {
            "invalid" => Outcome::Rejected,
            "ignored" => Outcome::Done,
            _ if health == Health::Down => Outcome::Failed,
            _ if health == Health::Unavailable => Outcome::Unavailable,
            "bad" => Outcome::Failed,
            "flaky" if is_first => Outcome::Failed,
            "busy" if is_first => Outcome::Overloaded,
            "panic" if is_first => Outcome::Panicked,
            _ => Outcome::Done,
        })
    }

    pub(super) async fn wait_until(&self, what: &str, condition: impl Fn(&Calls) -> bool) -> anyhow::Result<()> {
        let mut changes = self.state.subscribe();
        let waiting = changes.wait_for(|state| state.consumer_error.is_some() || condition(&state.calls));
        let has_timed_out = tokio::time::timeout(LIMIT, waiting).await.is_err();

        let state = self.state.borrow();
        if let Some(error) = &state.consumer_error {
            bail!("{what}: the consumer has ended: {error}");
        }
        if has_timed_out {
            let total = state.calls.total();
            let last = &state.calls.0[total.saturating_sub(CALLS_SHOWN)..];
            bail!("{what}: not within {LIMIT:?}; the last of {total} calls: {last:?}");
        }
        Ok(())
    }

    pub(super) async fn wait_for_calls(&self, total: usize) -> anyhow::Result<()> {
        self.wait_until(&format!("{total} calls"), |calls| calls.total() >= total).await
    }

    pub(super) async fn wait_for_status(&self, value: &str, status: Status) -> anyhow::Result<()> {
        self.wait_until(&format!("{value} is {status:?}"), |calls| calls.has(value, status)).await
    }

    pub(super) async fn wait_until_done(&self, values: &[impl AsRef<str>]) -> anyhow::Result<()> {
        for value in values {
            self.wait_for_status(value.as_ref(), Status::Ended(Outcome::Done)).await?;
        }
        Ok(())
    }
}

/// Writes a call's final status to the log on drop.
struct RunningCall<'a> {
    app: &'a App,
    index: usize,
    final_status: Status,
}

impl<'a> RunningCall<'a> {
    fn start(app: &'a App, value: &str) -> Self {
        let mut index = 0;
        app.state.send_modify(|state| {
            index = state.calls.total();
            state.calls.0.push((value.to_owned(), Status::Running));
        });
        Self { app, index, final_status: Status::Cancelled }
    }

    fn end(mut self, outcome: Outcome) -> Outcome {
        self.final_status = Status::Ended(outcome);
        outcome
    }
}

impl Drop for RunningCall<'_> {
    fn drop(&mut self) {
        self.app.state.send_modify(|state| state.calls.0[self.index].1 = self.final_status);
    }
}

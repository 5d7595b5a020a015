//! Raises a node's log level for a limited time.
//!
//! Only Busbar's own modules can be raised. They log no secret at any level, but the libraries for HTTP, TLS, Raft and
//! buckets may log headers, signed URLs and log entries.

use std::{ops::RangeInclusive, sync::Arc, time::Duration};

use busbar_proto::{NodeId, Reason, Refusal, ops};
use parking_lot::Mutex;
use tokio::{sync::Notify, time::Instant};
use tracing::Level;

use crate::env::clock::{deadline_after, timer_now};

/// The start of the log targets of all Busbar crates.
const ALL_MODULES: &str = "busbar";
/// The crates that log in a node's process.
const CRATES: [&str; 10] = [
    "busbar_broker",
    "busbar_bucket",
    "busbar_client",
    "busbar_env",
    "busbar_gateway",
    "busbar_listener",
    "busbar_node",
    "busbar_raft",
    "busbar_rocks",
    "busbar_storage",
];
const MODULE_BYTES_MAX: usize = 128;
const DURATION_MS: RangeInclusive<u64> = 1_000..=24 * 3_600_000;

/// The log filter of the process that runs the node. An error is a message for the operator.
pub trait LogFilter: Send + Sync {
    /// The filter with which the process was started.
    fn configured(&self) -> &str;

    /// Logs what the configured filter allows, and also the events up to `level` whose target starts with `target`.
    fn raise(&self, target: &str, level: Level) -> Result<(), String>;

    /// Returns to the configured filter.
    fn reset(&self) -> Result<(), String>;
}

pub(super) struct LogLevel {
    filter: Box<dyn LogFilter>,
    /// Locked while `filter` changes, so that an expiry never undoes a newer request.
    raised: Mutex<Option<Raised>>,
    deadline_changed: Notify,
}

struct Raised {
    request: ops::RaisedLogLevel,
    until: Instant,
}

impl LogLevel {
    pub(super) fn new(filter: Box<dyn LogFilter>) -> Self {
        Self { filter, raised: Mutex::default(), deadline_changed: Notify::new() }
    }

    pub(super) fn status(&self, node: NodeId) -> ops::LogLevelStatus {
        let mut status = ops::LogLevelStatus::default();
        status.node = node.get();
        status.filter = self.filter.configured().to_owned();
        status.raised = self.raised.lock().as_ref().map(|raised| {
            let mut remaining = raised.request.clone();
            remaining.duration_ms = raised.until.saturating_duration_since(timer_now()).as_millis() as u64;
            remaining
        });
        status
    }

    pub(super) fn raise(&self, request: ops::RaisedLogLevel) -> Result<(), Refusal> {
        let level = validate(&request).map_err(|message| Refusal::new(Reason::InvalidArgument, message))?;
        let until = deadline_after(Duration::from_millis(request.duration_ms));

        let mut raised = self.raised.lock();
        self.filter.raise(target(&request), level).map_err(|message| Refusal::new(Reason::Internal, message))?;
        *raised = Some(Raised { request, until });
        self.deadline_changed.notify_one();
        Ok(())
    }

    pub(super) fn reset(&self) -> Result<(), Refusal> {
        let mut raised = self.raised.lock();
        self.filter.reset().map_err(|message| Refusal::new(Reason::Internal, message))?;
        *raised = None;
        Ok(())
    }

    /// Resets each raised level at its deadline. Runs until it is cancelled.
    pub(super) async fn reset_on_expiry(self: Arc<Self>) {
        loop {
            match self.reset_if_expired() {
                Some(until) => tokio::select! {
                    biased;
                    () = self.deadline_changed.notified() => {}
                    () = tokio::time::sleep_until(until) => {}
                },
                None => self.deadline_changed.notified().await,
            }
        }
    }

    /// Returns the deadline of a level that stays raised.
    fn reset_if_expired(&self) -> Option<Instant> {
        let mut raised = self.raised.lock();
        let until = raised.as_ref()?.until;
        if timer_now() < until {
            return Some(until);
        }

        *raised = None;
        match self.filter.reset() {
            Ok(()) => tracing::info!("the raised log level has expired"),
            Err(error) => tracing::error!(%error, "can't reset the log level: restart the node"),
        }
        None
    }
}

/// The start of the log targets that a request raises.
pub(super) fn target(request: &ops::RaisedLogLevel) -> &str {
    if request.module.is_empty() { ALL_MODULES } else { &request.module }
}

/// Checks a request, and returns its level.
fn validate(request: &ops::RaisedLogLevel) -> Result<Level, String> {
    if !DURATION_MS.contains(&request.duration_ms) {
        return Err("a raised log level must last from 1s to 24h".to_owned());
    }
    if !request.module.is_empty() && !is_own_module(&request.module) {
        return Err(format!(
            "the module must be one of {}, or a path in one, such as busbar_raft::network. A library can't be raised, \
             because it may log secrets",
            CRATES.join(", ")
        ));
    }

    match request.level.as_str() {
        "info" => Ok(Level::INFO),
        "debug" => Ok(Level::DEBUG),
        "trace" => Ok(Level::TRACE),
        _ => Err("the log level must be info, debug or trace".to_owned()),
    }
}

/// The module becomes part of a filter's text, where a `,` or `=` could add a directive for a library.
fn is_own_module(module: &str) -> bool {
    let is_identifier = |part: &str| !part.is_empty() && part.chars().all(|c| c.is_ascii_alphanumeric() || c == '_');
    let crate_name = module.split("::").next().unwrap_or_default();
    module.len() <= MODULE_BYTES_MAX && CRATES.contains(&crate_name) && module.split("::").all(is_identifier)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Clone, Default)]
    struct RecordedFilter(Arc<Mutex<Option<Level>>>);

    impl LogFilter for RecordedFilter {
        fn configured(&self) -> &str {
            "info"
        }

        fn raise(&self, _target: &str, level: Level) -> Result<(), String> {
            *self.0.lock() = Some(level);
            Ok(())
        }

        fn reset(&self) -> Result<(), String> {
            *self.0.lock() = None;
            Ok(())
        }
    }

    fn request(level: &str, module: &str, seconds: u64) -> ops::RaisedLogLevel {
        let mut request = ops::RaisedLogLevel::default();
        request.level = level.to_owned();
        request.module = module.to_owned();
        request.duration_ms = seconds * 1_000;
        request
    }

    #[tokio::test(start_paused = true)]
    async fn only_the_deadline_of_the_latest_request_counts() {
        let filter = RecordedFilter::default();
        let log_level = Arc::new(LogLevel::new(Box::new(filter.clone())));
        tokio::spawn(log_level.clone().reset_on_expiry());

        for earlier_seconds in [5, 500] {
            log_level.raise(request("debug", "", earlier_seconds)).unwrap();
            tokio::time::sleep(Duration::from_secs(1)).await;
            log_level.raise(request("trace", "", 60)).unwrap();

            tokio::time::sleep(Duration::from_secs(59)).await;
            assert_eq!(*filter.0.lock(), Some(Level::TRACE));

            tokio::time::sleep(Duration::from_secs(2)).await;
            assert_eq!(*filter.0.lock(), None);
            assert_eq!(log_level.status(NodeId::new(1)).raised, None);
        }
    }

    #[test]
    fn libraries_lower_levels_and_unlimited_times_are_refused() {
        assert_eq!(validate(&request("debug", "busbar_raft::network", 1)), Ok(Level::DEBUG));
        for refused in [
            request("trace", "h2", 60),
            request("trace", "busbar_raft::network,h2", 60),
            request("off", "", 60),
            request("debug", "", 0),
            request("debug", "", 86_401),
        ] {
            assert!(validate(&refused).is_err(), "{refused:?}");
        }
    }
}

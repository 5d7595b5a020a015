//! The deadline and the backoff of one call.

use std::sync::Arc;

use busbar_proto::{Reason, Refusal, backoff::Backoff};
use tokio::time::Instant;

use super::{Keys, gather::Failure, leader::Leader, topics::Topic};
use crate::{
    cluster::topic::{Route, TopicView},
    error::ClientError,
    resilience::RETRY_BACKOFF,
    time,
};

pub(super) struct Retry<'a> {
    keys: &'a Keys,
    /// For messages: "read a key".
    what: &'static str,
    pub(super) deadline: Instant,
    /// No attempt begins from this time on. At most `deadline`.
    pub(super) send_before: Instant,
    backoff: Backoff,
    failures: u32,
    last: Option<ClientError>,
}

impl<'a> Retry<'a> {
    pub(super) fn new(keys: &'a Keys, what: &'static str) -> Self {
        let cluster = &keys.topics.cluster;
        let deadline = cluster.env.now() + cluster.request_timeout;
        Self { keys, what, deadline, send_before: deadline, backoff: RETRY_BACKOFF, failures: 0, last: None }
    }

    /// The topic that has the name now.
    pub(super) async fn topic(&mut self) -> Result<Arc<Topic>, ClientError> {
        let Keys { topics, topic: name } = self.keys;
        if let Some(topic) = topics.get(name) {
            return Ok(topic);
        }

        loop {
            // Boxed, because it is rare and would enlarge the future of every call.
            match Box::pin(time::timeout_at(self.send_before, topics.open(name))).await {
                Ok(Ok(topic)) => return Ok(topic),
                Ok(Err(error)) if error.is_retryable() => self.wait(error, std::future::pending()).await?,
                Ok(Err(error)) => return Err(error),
                Err(_) => return Err(self.timed_out()),
            }
        }
    }

    /// Waits after an attempt that began when the leader was `route`. Fails if no further attempt may follow.
    pub(super) async fn after(
        &mut self,
        failure: Failure,
        leader: &Leader,
        route: Option<Route>,
    ) -> Result<(), ClientError> {
        let Failure::Error(error) = failure else { return Err(self.timed_out()) };
        // A node may not have heard of a new topic yet. If the topic is deleted, the watch soon tells.
        let is_unknown = matches!(error.reason(), Some(Reason::UnknownTopic | Reason::UnknownPartition));
        if !error.is_retryable() && !is_unknown {
            return Err(error);
        }
        if !matches!(error.reason(), Some(Reason::Overloaded | Reason::KeyIndexUnavailable)) {
            leader.watch.request_refresh();
        }

        let failures = self.failures;
        let has_moved = move |view: &TopicView| match view.route(leader.partition) {
            Some(now) => Some(now) != route && now.may_skip_backoff(failures),
            None => view.gone && route.is_some(),
        };
        let mut changes = leader.watch.subscribe();
        let moved = async move {
            changes.wait_for(has_moved).await.ok();
        };
        self.wait(error, moved).await
    }

    /// Waits for the backoff, or until `sooner` resolves.
    pub(super) async fn wait(
        &mut self,
        error: ClientError,
        sooner: impl Future<Output = ()>,
    ) -> Result<(), ClientError> {
        let cluster = &self.keys.topics.cluster;
        let full_disk = *cluster.full_disk.lock();
        if matches!(&error, ClientError::Refused(refusal) if full_disk.gives_up(refusal, self.failures + 1)) {
            return Err(error);
        }

        let env = &cluster.env;
        let retry_after = if let ClientError::Refused(refusal) = &error { refusal.retry_after } else { None };
        let left = self.send_before.saturating_duration_since(env.now());
        let delay = self.backoff.next_jittered(env.random(), retry_after);
        self.failures = self.failures.saturating_add(1);
        self.last = Some(error);

        let is_sooner = time::timeout(delay.min(left), sooner).await.is_ok();
        let is_over = if is_sooner { left.is_zero() } else { delay >= left };
        if is_over { Err(self.timed_out()) } else { Ok(()) }
    }

    /// The error of a call whose time is over. The last failure says more than the elapsed time.
    pub(super) fn timed_out(&self) -> ClientError {
        if let Some(last) = &self.last {
            return last.clone();
        }
        if self.send_before < self.deadline {
            let message = "the deadline of a record has passed";
            return Refusal::new(Reason::DeadlineExceeded, message).into();
        }

        let waited = self.keys.topics.cluster.request_timeout;
        ClientError::Timeout { what: self.what.to_owned(), waited, last: "no broker has responded".to_owned() }
    }
}

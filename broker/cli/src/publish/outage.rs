//! Reports on stderr when acknowledgements stop, why, and when they resume.

use std::{
    cell::RefCell,
    convert::Infallible,
    time::{Duration, Instant},
};

use busbar_client::{Client, Delivered, Delivery, DeliveryError};
use busbar_proto::{ErrorCode, Refusal, TopicName};

use crate::{availability, output::diagnose, units::duration_text};

/// A longer wait for an acknowledgement is an outage. An election is shorter.
const OUTAGE_AFTER: Duration = Duration::from_secs(2);
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
const NO_VISIBLE_CAUSE: &str = "all partitions have a leader; a node may be overloaded or short of disk space, a \
    policy may hold records back (see `busbar policy explain`), or the link may be too slow: below 35 kB/s to a \
    leader, a batch of 1MiB never arrives (use --compression, or lower the topic's --max-batch-bytes)";

/// The producer's last refusal, while records wait because of it.
pub(super) type LastRefusal = RefCell<Option<Refusal>>;

/// Such as `last refusal: TOPIC_FULL: partition 0 has ...`.
pub(super) fn refusal_text(refusal: &Refusal) -> String {
    let code = refusal.error_code().map_or(refusal.reason.as_str(), ErrorCode::as_str);
    format!("last refusal: {code}: {}", availability::outage_text(refusal))
}

/// Waits for deliveries, one at a time.
pub(super) struct OutageWatch<'a> {
    client: &'a Client,
    topic: &'a TopicName,
    /// The value of `--timeout`.
    timeout: Option<Duration>,
    /// The start of the outage that was reported and has not ended.
    since: Option<Instant>,
    reported_cause: Option<String>,
}

impl<'a> OutageWatch<'a> {
    pub(super) fn new(client: &'a Client, topic: &'a TopicName, timeout: Option<Duration>) -> Self {
        Self { client, topic, timeout, since: None, reported_cause: None }
    }

    /// Waits for the outcome of a line's record.
    pub(super) async fn outcome(
        &mut self,
        line: u64,
        delivery: Delivery,
        last_refusal: &LastRefusal,
    ) -> Result<Delivered, DeliveryError> {
        // An outcome that is known already may be older than the outage, so it does not show that the outage has ended.
        if let Some(outcome) = delivery.outcome() {
            return outcome;
        }

        let outcome = tokio::select! {
            biased;
            outcome = delivery => outcome,
            never = self.report(line, last_refusal) => match never {},
        };

        if outcome.is_ok()
            && let Some(since) = self.since.take()
        {
            let waited = duration_text(Duration::from_secs(since.elapsed().as_secs()));
            diagnose(format_args!("{} accepts records again after {waited}", self.topic));
            self.reported_cause = None;
        }
        outcome
    }

    /// Announces an outage after [`OUTAGE_AFTER`], and then prints each new cause until the caller cancels the future.
    async fn report(&mut self, line: u64, last_refusal: &LastRefusal) -> Infallible {
        let began = Instant::now();
        tokio::time::sleep(OUTAGE_AFTER).await;
        if self.since.is_none() {
            self.since = Some(began);
            let limit = self
                .timeout
                .map_or("until they are stored".to_owned(), |timeout| format!("for {} each", duration_text(timeout)));
            let topic = self.topic;
            diagnose(format_args!("waiting for {topic}: line {line} is not acknowledged; retrying records {limit}"));
        }

        loop {
            let cause = match availability::problem(self.client, self.topic.as_str()).await {
                None => availability::full_quota(self.client, self.topic.as_str()).await,
                problem => problem,
            };
            let refusal = last_refusal.borrow().as_ref().map(refusal_text);
            let causes = Vec::from_iter(cause.into_iter().chain(refusal));
            let cause = if causes.is_empty() { NO_VISIBLE_CAUSE.to_owned() } else { causes.join("; ") };
            if self.reported_cause.as_ref() != Some(&cause) {
                diagnose(format_args!("waiting for {}: {cause}", self.topic));
                self.reported_cause = Some(cause);
            }
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    }
}

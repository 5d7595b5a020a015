//! Explains missing output: while no records arrive, periodically checks that the topic's partitions have leaders and
//! reports on stderr if they do not.

use std::time::Duration;

use busbar_client::Client;
use busbar_proto::TopicName;

use crate::{availability, output::diagnose};

/// Idle time before the first check, and between checks.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Checks an idle topic, and remembers the problem that it reported last.
pub(super) struct IdleCheck<'a> {
    client: &'a Client,
    topic: &'a TopicName,
    reported: Option<String>,
}

impl<'a> IdleCheck<'a> {
    pub(super) fn new(client: &'a Client, topic: &'a TopicName) -> Self {
        Self { client, topic, reported: None }
    }

    /// Waits one interval, checks the topic, and reports a change. Cancel safe: each record restarts the interval.
    pub(super) async fn check(&mut self) {
        tokio::time::sleep(CHECK_INTERVAL).await;
        let problem = availability::problem(self.client, self.topic).await;
        if problem != self.reported {
            match &problem {
                Some(problem) => diagnose(format_args!("waiting for {}: {problem}", self.topic)),
                None => diagnose(format_args!("{} can be read again", self.topic)),
            }
            self.reported = problem;
        }
    }
}

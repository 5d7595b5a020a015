//! Explains missing output: while no records arrive, periodically checks that the topic's partitions have leaders and
//! that no transaction holds them back, and reports on stderr otherwise.

use std::time::Duration;

use busbar_client::{Client, Staleness};

use crate::{availability, output::diagnose};

/// Idle time before the first check, and between checks.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Checks an idle topic, and remembers the problem that it reported last.
pub(super) struct IdleCheck<'a> {
    client: &'a Client,
    topic: &'a str,
    reported: Option<String>,
    /// The last check's notice about an open transaction. Short transactions are normal, so a notice is reported only
    /// if two checks in a row find it.
    held_back: Option<String>,
}

impl<'a> IdleCheck<'a> {
    pub(super) fn new(client: &'a Client, topic: &'a str) -> Self {
        Self { client, topic, reported: None, held_back: None }
    }

    /// Waits one interval, checks the topic, and reports a change. Cancel safe: each record restarts the interval.
    pub(super) async fn check(&mut self) {
        tokio::time::sleep(CHECK_INTERVAL).await;
        let admin = self.client.admin().transactions();
        let problem = match Staleness::allow(admin.describe_stable(self.topic)).await {
            Ok((described, stable)) => {
                let found = availability::held_back(self.topic, &described.partitions, &stable);
                let still_held_back = if found == self.held_back { found.clone() } else { None };
                self.held_back = found;
                availability::leaderless(&described.partitions).or(still_held_back)
            }
            Err(error) => Some(availability::outage_text(&error)),
        };

        if problem != self.reported {
            match &problem {
                Some(problem) => diagnose(format_args!("waiting for {}: {problem}", self.topic)),
                None => diagnose(format_args!("{} can be read again", self.topic)),
            }
            self.reported = problem;
        }
    }
}

//! Explains missing output: while no records arrive, periodically checks that the topic's partitions have leaders and
//! that no transaction holds them back, and reports on stderr otherwise.
//!
//! A check makes requests to every node. So the more topics a command reads, the less often it checks a topic that was
//! fine, unless the client itself has noticed trouble.

use std::{mem, time::Duration};

use busbar_client::{Client, GroupHandle, HealthStatus, Staleness};

use crate::{availability, output::diagnose};

/// Idle time before the first check, and between checks.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// The most intervals between two checks of a topic.
const INTERVALS_MAX: usize = 12;

/// When a topic's next check is due.
struct Schedule {
    /// How many topics the command checks.
    topics: usize,
    /// Whether the last check found nothing, and no record has arrived since.
    is_fine: bool,
}

impl Schedule {
    /// Waits for the next check. After a cancellation, that is one interval away.
    async fn wait(&mut self, has_trouble: impl Fn() -> bool) {
        let was_fine = mem::take(&mut self.is_fine);
        let intervals = if was_fine { self.topics.clamp(1, INTERVALS_MAX) } else { 1 };
        for _ in 0..intervals {
            tokio::time::sleep(CHECK_INTERVAL).await;
            if has_trouble() {
                return;
            }
        }
    }
}

/// Checks an idle topic, and remembers the problem that it reported last.
pub(super) struct IdleCheck<'a> {
    client: &'a Client,
    topic: &'a str,
    member: Option<GroupHandle>,
    schedule: Schedule,
    reported: Option<String>,
    /// The last check's notice about an open transaction. Short transactions are normal, so a notice is reported only
    /// if two checks in a row find it.
    held_back: Option<String>,
}

impl<'a> IdleCheck<'a> {
    /// A check of one of the command's `topics`, which a group's `member` may read.
    pub(super) fn new(client: &'a Client, topic: &'a str, topics: usize, member: Option<GroupHandle>) -> Self {
        let schedule = Schedule { topics, is_fine: false };
        Self { client, topic, member, schedule, reported: None, held_back: None }
    }

    /// Waits until a check is due, checks the topic, and reports a change. Cancel safe: each record restarts the wait.
    pub(super) async fn check(&mut self) {
        self.schedule.wait(|| has_trouble(self.client, self.member.as_ref())).await;

        let admin = self.client.admin().transactions();
        let problem = match Staleness::allow(admin.describe_stable(self.topic)).await {
            Ok((described, stable)) => {
                let found = availability::held_back(self.topic, &described.partitions, &stable);
                let still_held_back = if found == self.held_back { found.clone() } else { None };
                self.held_back = found;
                availability::problem_in(self.client, self.topic, &described.partitions).await.or(still_held_back)
            }
            Err(error) => Some(availability::outage_text(&error)),
        };
        self.schedule.is_fine = problem.is_none() && self.held_back.is_none();

        if problem != self.reported {
            match &problem {
                Some(problem) => diagnose(format_args!("waiting for {}: {problem}", self.topic)),
                None => diagnose(format_args!("{} can be read again", self.topic)),
            }
            self.reported = problem;
        }
    }
}

/// Whether the client knows, without a request, that it may be unable to read.
pub(super) fn has_trouble(client: &Client, member: Option<&GroupHandle>) -> bool {
    let Some(member) = member else { return !client.connection().is_connected() };
    let health = member.health();
    !health.has_assignment() || health.status == HealthStatus::Unreadable
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use tokio::time::Instant;

    use super::*;

    /// The intervals until the next check, on paused time.
    async fn intervals(schedule: &mut Schedule, has_trouble: bool) -> u64 {
        let start = Instant::now();
        schedule.wait(|| has_trouble).await;
        start.elapsed().as_secs() / CHECK_INTERVAL.as_secs()
    }

    #[tokio::test(start_paused = true)]
    async fn more_idle_topics_are_each_checked_less_often() {
        for (topics, expected) in [(1, 1), (10, 10), (1_000, 12)] {
            assert_eq!(intervals(&mut Schedule { topics, is_fine: true }, false).await, expected);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_check_follows_soon_on_trouble_a_finding_or_a_record() {
        assert_eq!(intervals(&mut Schedule { topics: 10, is_fine: true }, true).await, 1);
        assert_eq!(intervals(&mut Schedule { topics: 10, is_fine: false }, false).await, 1);

        let mut cancelled = Schedule { topics: 10, is_fine: true };
        assert!(cancelled.wait(|| false).now_or_never().is_none());
        assert_eq!(intervals(&mut cancelled, false).await, 1);
    }
}

//! Explains missing output: while no records arrive, periodically checks that the topic's partitions have leaders and
//! reports on stderr if they do not.

use std::time::Duration;

use busbar_client::Client;
use busbar_proto::TopicName;

use crate::output::{diagnose, list};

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
        let problem = match self.client.admin().describe_topic(self.topic.as_str()).await {
            Ok(topic) => {
                let states = topic.partitions.iter().filter(|state| state.leader == 0);
                unreadable(&states.map(|state| state.partition).collect::<Vec<_>>())
            }
            Err(error) => Some(error.to_string()),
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

fn unreadable(partitions: &[u32]) -> Option<String> {
    let (noun, verb) = if partitions.len() == 1 { ("partition", "has") } else { ("partitions", "have") };
    (!partitions.is_empty()).then(|| {
        let partitions = list(partitions);
        format!("{noun} {partitions} {verb} no leader because too few replicas are up; see `busbar cluster status`")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_leaderless_partitions_are_reported() {
        assert_eq!(unreadable(&[]), None);
        assert!(unreadable(&[3]).is_some_and(|text| text.starts_with("partition 3 has no leader")));
        assert!(unreadable(&[0, 3]).is_some_and(|text| text.starts_with("partitions 0,3 have no leader")));
    }
}

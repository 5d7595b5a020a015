//! `busbar group wait`: waits until a group has finished the records that its topics had when the wait began.
//!
//! Later records do not count, because the lag of a busy group is never 0.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use anyhow::bail;
use busbar_client::{
    Admin, Client, ClientError, GroupProgress, Staleness,
    internal::{LOOKUPS_AT_ONCE, in_order},
};
use busbar_proto::{
    Reason, Refusal, TopicName,
    v1::{DescribeTopicResponse, PartitionState, describe_group_response::Partition},
};
use futures::{StreamExt as _, stream};
use serde::Serialize;

use super::NameArgs;
use crate::{
    output::{count, list},
    units::{self, duration_text},
};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Even a wait without time gets this long for its first answer.
const FIRST_ANSWER_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a wait that has failed looks for a pause, which only adds to its message.
const PAUSE_LOOKUP_TIMEOUT: Duration = Duration::from_secs(3);
/// The most partitions that a message names.
const NAMED_MAX: usize = 5;

#[derive(clap::Args)]
pub(super) struct Args {
    #[command(flatten)]
    target: NameArgs,
    /// Only this topic, even if the group does not read it yet; may be repeated [default: all topics of the group]
    #[arg(long, value_name = "TOPIC")]
    topic: Vec<TopicName>,
    /// Exit with 1 if the group has not caught up after this long; 0 checks once
    #[arg(long, default_value = "10m", value_parser = units::duration, value_name = "DURATION")]
    timeout: Duration,
}

#[derive(Serialize)]
struct CaughtUp {
    group: String,
    topics: Vec<String>,
}

struct Wait {
    client: Client,
    admin: Admin,
    group: String,
    only_topics: BTreeSet<String>,
    /// Each topic as it was when the wait first saw it. A group's description lacks those without a reader.
    goals: BTreeMap<String, DescribeTopicResponse>,
    /// The unfinished records that a trim or retention has removed, by partition. A member moves past them, so a later
    /// check would not see them.
    losses: BTreeMap<(String, u32), String>,
}

pub(super) async fn run(args: Args) -> anyhow::Result<()> {
    let NameArgs { group, common } = args.target;
    let client = common.server.connect().await?;
    let mut wait = Wait {
        client: client.clone(),
        admin: client.admin(),
        group: group.to_string(),
        only_topics: args.topic.iter().map(ToString::to_string).collect(),
        goals: BTreeMap::new(),
        losses: BTreeMap::new(),
    };

    let began = tokio::time::Instant::now();
    let mut missing = "the cluster does not respond".to_owned();
    let mut limit = args.timeout.max(FIRST_ANSWER_TIMEOUT);
    loop {
        // A node without a quorum may not know the newest records.
        let staleness = Staleness::default();
        let answer = tokio::time::timeout(limit, staleness.track(wait.check())).await;
        if let Ok(checked) = answer {
            match checked {
                Ok(None) if staleness.is_possibly_stale() => missing = "the node that answers has no quorum".to_owned(),
                Ok(None) => break,
                Ok(Some(text)) => missing = text,
                Err(ClientError::Refused(refusal)) if refusal.denies_access() => {
                    return Err(ClientError::Refused(refusal).into());
                }
                // The group may be starting, or a leader may be changing.
                Err(error) => missing = error.to_string(),
            }
        }

        limit = args.timeout.saturating_sub(began.elapsed() + POLL_INTERVAL);
        if limit.is_zero() {
            let pause = if is_paused(&client, &wait.group).await { "; it is paused" } else { "" };
            bail!("group {group} has not caught up within {}: {missing}{pause}", duration_text(args.timeout));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }

    if !wait.losses.is_empty() {
        let losses = Vec::from_iter(wait.losses.into_values()).join("\n");
        bail!("group {group} has nothing left to do, but has missed records:\n{losses}");
    }
    let result = CaughtUp { group: wait.group, topics: wait.goals.into_keys().collect() };
    Ok(common.output.print(&result, |result| format!("group {} has caught up", result.group))?)
}

impl Wait {
    /// What is missing, or `None` if the group has caught up.
    async fn check(&mut self) -> Result<Option<String>, ClientError> {
        let described = self.admin.describe_group(self.group.as_str()).await?;
        let mut topics = self.only_topics.clone();
        if topics.is_empty() {
            topics.extend(described.partitions.iter().map(|state| state.topic.clone()));
            topics.extend(described.members.iter().flat_map(|member| member.topics.iter().cloned()));
            // Running members list what their patterns match, as far as their rights go.
            if described.members.is_empty() && !described.patterns.is_empty() {
                topics.extend(self.client.matching_topics(described.patterns.clone()).await?);
            }
        }

        // A topic that is created again is another topic, with other ends.
        for state in &described.partitions {
            if self.goals.get(&state.topic).is_some_and(|goal| goal.id != state.topic_id) {
                self.goals.remove(&state.topic);
            }
        }
        self.set_goals(topics).await?;
        if self.goals.is_empty() {
            return Ok(Some("it reads no topic".to_owned()));
        }

        let states: BTreeMap<_, _> =
            described.partitions.iter().map(|it| ((it.topic.as_str(), it.partition), it)).collect();
        let mut total = 0_u64;
        let mut delayed = 0_u64;
        let mut behind = Vec::new();
        for (topic, goals) in &self.goals {
            for goal in &goals.partitions {
                let state = states.get(&(topic.as_str(), goal.partition)).copied().filter(|it| it.topic_id == goals.id);
                if let Some(removed) = state.and_then(|it| GroupProgress::of(it).removed) {
                    self.losses.insert((topic.clone(), goal.partition), removed.to_string());
                }
                let records = unfinished(goal, state);
                if records > 0 {
                    total = total.saturating_add(records);
                    // The state's own count of delayed records includes those after the goal.
                    let lag = state.and_then(|it| GroupProgress::of(it).lag).unwrap_or(records);
                    delayed = delayed.saturating_add(records.saturating_sub(lag));
                    behind.push(format!("{topic}/{}", goal.partition));
                }
            }
        }
        if behind.is_empty() {
            return Ok(None);
        }

        let more =
            if behind.len() > NAMED_MAX { format!(" and {} more", behind.len() - NAMED_MAX) } else { String::new() };
        behind.truncate(NAMED_MAX);
        let mut cause = cause(total, delayed, !described.members.is_empty());
        if described.filter.is_some_and(|filter| !filter.waiting_members.is_empty()) {
            cause += "; members with the previous filter get no records";
        }
        Ok(Some(format!("{} in {}{more}{cause}", count(total, "unfinished record"), list(&behind))))
    }

    /// Looks up the ends of the new topics, and drops those that the group no longer has.
    async fn set_goals(&mut self, topics: BTreeSet<String>) -> Result<(), ClientError> {
        self.goals.retain(|topic, _| topics.contains(topic));
        let added = Vec::from_iter(topics.into_iter().filter(|topic| !self.goals.contains_key(topic)));
        let lookups = added.iter().map(|topic| self.admin.describe_topic(topic.clone()));
        let mut descriptions = in_order(LOOKUPS_AT_ONCE, lookups).zip(stream::iter(added.clone()));
        while let Some((described, topic)) = descriptions.next().await {
            let described = match described {
                // A member may subscribe to a topic that does not exist.
                Err(error) if error.reason() == Some(Reason::UnknownTopic) && self.only_topics.is_empty() => continue,
                described => described?,
            };
            // Such a partition would seem empty.
            if let Some(state) = described.partitions.iter().find(|state| state.leader == 0) {
                return Err(Refusal::new(Reason::NoLeader, format!("{topic}/{} has no leader", state.partition)).into());
            }
            self.goals.insert(topic, described);
        }
        Ok(())
    }
}

/// `false` if the cluster does not say so in time.
async fn is_paused(client: &Client, group: &str) -> bool {
    let running = tokio::time::timeout(PAUSE_LOOKUP_TIMEOUT, client.policies()).await;
    matches!(running, Ok(Ok(running)) if running.current().pause_of(group).is_some())
}

/// Why `total` records are unfinished, as the end of a message. A member would not help with delayed ones.
fn cause(total: u64, delayed: u64, has_members: bool) -> String {
    let members = if has_members || delayed == total { "" } else { "; it has no members" };
    if delayed == 0 { members.to_owned() } else { format!("; {delayed} delayed and not due yet{members}") }
}

/// The unfinished records below the goal's end. `state` is the group's in that partition, if it has one.
fn unfinished(goal: &PartitionState, state: Option<&Partition>) -> u64 {
    let mut state = state.cloned().unwrap_or_default();
    state.log_start = state.log_start.or(Some(goal.log_start));
    state.high_watermark = Some(goal.high_watermark);
    GroupProgress::of(&state).unfinished.unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use busbar_proto::v1::Committed;

    use super::*;

    #[test]
    fn missing_members_are_blamed_only_for_records_that_are_due() {
        assert_eq!(cause(2, 2, false), "; 2 delayed and not due yet");
        assert_eq!(cause(2, 1, false), "; 1 delayed and not due yet; it has no members");
        assert_eq!(cause(2, 0, false), "; it has no members");
        assert_eq!(cause(2, 0, true), "");
    }

    #[test]
    fn only_the_records_from_before_the_wait_count() {
        let goal = PartitionState { log_start: 2, high_watermark: 10, ..PartitionState::default() };
        let at = |offset| Partition {
            committed: Some(Committed { offset, ..Committed::default() }),
            high_watermark: Some(99),
            ..Partition::default()
        };
        assert_eq!([7, 10, 50].map(|offset| unfinished(&goal, Some(&at(offset)))), [3, 0, 0]);
        assert_eq!(unfinished(&goal, None), 8, "a partition without a reader");
    }
}

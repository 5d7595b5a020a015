//! Explains why a topic can't be read or written, for commands that wait for it.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Display,
    time::Duration,
};

use busbar_client::{Client, ClientError, Staleness, v1};

use crate::{
    output::{diagnose, list},
    units::rounded_size_text,
};

/// The client's advice when no broker responds. It suits only a command that has never reached its cluster.
const START_ADVICE: &str = "; check the addresses, or start one with `busbar dev up`";
/// How long [`report`] may delay a command.
const REPORT_TIMEOUT: Duration = Duration::from_secs(5);

/// The text of an error in the middle of a run, without [`START_ADVICE`], which may also be in a quoted cause.
pub(crate) fn outage_text(error: &impl Display) -> String {
    error.to_string().replace(START_ADVICE, "")
}

/// What keeps the topic from being used; `None` if all its partitions have a leader within reach.
pub(crate) async fn problem(client: &Client, topic: &str) -> Option<String> {
    // `Staleness::allow` lets a node respond without asking a quorum, which may be what is missing.
    match Staleness::allow(client.admin().describe_topic(topic)).await {
        Ok(topic) => match leaderless(&topic.partitions) {
            None => unreachable_leader(client, &topic.partitions).await,
            problem => problem,
        },
        Err(error) => Some(outage_text(&error)),
    }
}

/// Like [`problem`], for a reader that has asked the leaders for these `states`. A leader that did not respond is missing
/// there, and only the cluster's view tells whether it is down or out of this client's reach.
pub(crate) async fn problem_in(client: &Client, topic: &str, states: &[v1::PartitionState]) -> Option<String> {
    let unanswered = leaderless(states)?;
    Some(problem(client, topic).await.unwrap_or(unanswered))
}

/// Names the topic's storage quota if that is full, or may be: not every caller may read the usage.
pub(crate) async fn full_quota(client: &Client, topic: &str) -> Option<String> {
    let policies = client.policies().await.ok()?.current();
    let (quota, active) = policies.storage_quota_of(topic)?;
    let limit = quota.bytes?;
    let name = &*active.id.name;

    let listed = client.admin().policies().list().await.unwrap_or_default().policies;
    let usage = listed.into_iter().find(|policy| policy.name == name).and_then(|policy| policy.storage_usage);
    let state = match usage {
        Some(usage) if usage.bytes < limit => return None,
        Some(_) => "is full",
        None => "may be full",
    };
    let limit = rounded_size_text(limit as f64);
    Some(format!("the storage quota of policy '{name}' ({limit}) {state}; publishing resumes when space is freed"))
}

/// Prints the [`problem`] of the first of these topics that has one.
pub(crate) async fn report(client: &Client, topics: &[&str]) {
    let search = async {
        for topic in topics {
            if let Some(problem) = problem(client, topic).await {
                diagnose(format_args!("notice: {topic}: {problem}"));
                return;
            }
        }
    };
    let _ = tokio::time::timeout(REPORT_TIMEOUT, search).await;
}

/// Passes on the result of building a reader. A timeout does not name its cause, so that is [reported](report) first.
pub(crate) async fn diagnosed<T>(client: &Client, topics: &[&str], built: Result<T, ClientError>) -> anyhow::Result<T> {
    if matches!(built, Err(ClientError::Timeout { .. })) {
        report(client, topics).await;
    }
    Ok(built?)
}

/// Names a leader that the cluster reaches, and this client does not.
///
/// `describe_replicas` serves only as a probe, because that call goes straight to the given node.
async fn unreachable_leader(client: &Client, states: &[v1::PartitionState]) -> Option<String> {
    let leaders: BTreeSet<u64> = states.iter().map(|state| state.leader).collect();
    for node in leaders {
        if let Err(ClientError::Unreachable { addresses, source }) = client.admin().describe_replicas(node).await {
            return Some(format!(
                "node {node} leads a partition, but does not respond at its advertised address {} ({source}); if it is \
                 running, check the network and its `listen.advertise`",
                list(&addresses)
            ));
        }
    }
    None
}

/// Names the partitions without a leader, if there are any.
fn leaderless(states: &[v1::PartitionState]) -> Option<String> {
    let partitions: Vec<_> = states.iter().filter(|state| state.leader == 0).map(|state| state.partition).collect();
    let (noun, verb) = if partitions.len() == 1 { ("partition", "has") } else { ("partitions", "have") };
    (!partitions.is_empty()).then(|| {
        let partitions = list(&partitions);
        format!("{noun} {partitions} {verb} no leader that responds in time: replicas may be down, the link slow, or a restore running; see `busbar cluster status`")
    })
}

/// Names the first partition whose last stable offset is below its end, if there is one.
pub(crate) fn held_back(topic: &str, states: &[v1::PartitionState], stable: &BTreeMap<u32, u64>) -> Option<String> {
    states.iter().find_map(|state| {
        let end = stable.get(&state.partition).filter(|end| **end < state.high_watermark)?;
        Some(format!("a transaction holds records back; see `busbar why {topic}/{}/{end}`", state.partition))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_leaderless_partitions_are_reported() {
        let with_leaders = |leaders: &[u64]| {
            let state = |(partition, &leader)| v1::PartitionState { partition, leader, ..Default::default() };
            leaderless(&(0..).zip(leaders).map(state).collect::<Vec<_>>())
        };
        assert_eq!(with_leaders(&[1, 2]), None);
        assert!(with_leaders(&[1, 0]).is_some_and(|text| text.starts_with("partition 1 has no leader")));
        assert!(with_leaders(&[0, 1, 0]).is_some_and(|text| text.starts_with("partitions 0,2 have no leader")));
    }
}

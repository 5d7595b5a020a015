//! Waits until a group's start offsets are committed.
//!
//! The end of a partition moves, so a group that starts there misses each record that is published before the commit.
//! Other members' partitions count too: when several instances start together, the first holds all partitions for a
//! moment, and the others get an empty assignment.

use std::{
    collections::BTreeMap,
    sync::{Arc, atomic::Ordering},
};

use busbar_proto::TopicId;

use super::Member;
use crate::{
    admin::Admin,
    cluster::{staleness::Staleness, watch::TopicWatch},
    error::ClientError,
    group::{consumer::GroupConsumer, partition::AssignedPartition},
    resilience::RETRY_BACKOFF,
};

/// Returns once the group has an offset in each partition of `topics`. A partition that had one before needs no leader.
///
/// # Errors
/// The member has failed, or a partition has no offset after the request timeout.
pub(in crate::group) async fn wait_until_committed(
    consumer: &GroupConsumer,
    member: &Member,
    topics: &[Arc<TopicWatch>],
) -> Result<(), ClientError> {
    let committed = async {
        let mut backoff = RETRY_BACKOFF;
        loop {
            // A matched topic may go meanwhile.
            let views = topics.iter().map(|topic| topic.view()).filter(|view| !view.has_left_set());
            let wanted: BTreeMap<TopicId, u32> = views.map(|view| (view.id, view.partitions())).collect();
            let partitions = wanted.values().sum::<u32>() as usize;
            let count = |committed: Vec<TopicId>| committed.iter().filter(|id| wanted.contains_key(id)).count();

            // A member that owns all partitions need not ask about the other members' commits.
            if count(commit_own(consumer, member).await?) >= partitions {
                return Ok(());
            }
            if count(committed_by_group(member).await?) >= partitions {
                return Ok(());
            }
            crate::time::sleep(backoff.next_jittered(member.cluster.env.random(), None)).await;
        }
    };

    let waited = member.cluster.request_timeout;
    crate::time::timeout(waited, committed).await.unwrap_or_else(|_| {
        let what = format!("commit the start offsets of group {:?}", member.options.group);
        let last =
            "a leader, the coordinator or another member did not respond; see `busbar group describe`".to_owned();
        Err(ClientError::Timeout { what, waited, last })
    })
}

/// Commits the member's partitions once they are open, and returns the topic of each that is committed.
async fn commit_own(consumer: &GroupConsumer, member: &Member) -> Result<Vec<TopicId>, ClientError> {
    // An open partition has a window, which tracks the deliveries from the start offset on.
    let is_open = |owned: &Arc<AssignedPartition>| owned.with_window(|_| ()).is_some();
    let has_assignment = || member.partitions_version.load(Ordering::Acquire) > 0;
    member.wait_until(|| has_assignment() && member.partitions().iter().all(is_open)).await?;

    let mut owned = member.partitions();
    owned.retain(is_open);
    consumer.commit_now().await?;

    // A partition that was lost meanwhile may have no commit.
    owned.retain(is_open);
    Ok(owned.iter().map(|owned| owned.claim.topic).collect())
}

/// Asks the coordinator for the topic of each partition that has an offset.
async fn committed_by_group(member: &Member) -> Result<Vec<TopicId>, ClientError> {
    let admin = Admin::new(member.cluster.clone());
    // A member must be able to start while the catalog has no quorum.
    // `Staleness::allow` lets a node answer from its own copy of the catalog, the cluster's metadata.
    let group = Staleness::allow(admin.describe_group(&member.options.group)).await?;

    let started = group.partitions.iter().filter(|partition| partition.committed.is_some());
    Ok(started.filter_map(|partition| TopicId::from_slice(&partition.topic_id)).collect())
}

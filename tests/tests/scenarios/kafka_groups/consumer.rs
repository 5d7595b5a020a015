//! The consumer protocol of KIP-848, with raw requests.

use anyhow::ensure;
use busbar_kafka::{
    ErrorCode,
    messages::{
        ConsumerGroupDescribeRequest, ConsumerGroupHeartbeatRequest, ConsumerGroupHeartbeatResponse,
        incremental_alter_configs::*,
    },
};
use busbar_tests::wait::eventually;

use super::{Group, LIMIT, create_topic, start};

pub(super) fn join_request(group: &str, member: &str, topic: &str) -> ConsumerGroupHeartbeatRequest {
    ConsumerGroupHeartbeatRequest {
        group_id: group.to_owned(),
        member_id: member.to_owned(),
        rebalance_timeout_ms: 500,
        subscribed_topic_names: Some(vec![topic.to_owned()]),
        topic_partitions: Some(Vec::new()),
        ..Default::default()
    }
}

/// Sends one heartbeat of each member in the epoch that it is in, and returns how many partitions each has of which
/// topics. No member ever confirms a revocation.
async fn beat(group: &Group) -> anyhow::Result<Vec<String>> {
    let request = ConsumerGroupDescribeRequest { group_ids: vec![group.name.clone()], ..Default::default() };
    let mut assigned = Vec::new();
    for member in group.call(1, request).await?.groups.remove(0).members {
        let group_id = group.name.clone();
        let member_id = member.member_id.clone();
        let member_epoch = member.member_epoch;
        group
            .call(1, ConsumerGroupHeartbeatRequest { group_id, member_id, member_epoch, ..Default::default() })
            .await?;
        let topics = member.assignment.topic_partitions.iter();
        assigned.extend(topics.map(|it| format!("{} {} {}", member.member_id, it.topic_name, it.partitions.len())));
    }
    assigned.sort();
    Ok(assigned)
}

async fn becomes(group: &Group, expected: &[&str]) -> anyhow::Result<()> {
    eventually(LIMIT, "the members have their partitions", || async {
        let assigned = beat(group).await?;
        ensure!(assigned == expected, "{assigned:?}");
        Ok(())
    })
    .await
}

#[tokio::test]
#[ignore = "needs an optimised build"]
async fn subscriptions_follow_new_topics_and_a_member_that_keeps_partitions_is_removed() -> anyhow::Result<()> {
    let (cluster, _) = start(1).await?;
    let group = Group::new(&cluster, "g");
    let with_regex = |regex: &str| ConsumerGroupHeartbeatRequest {
        subscribed_topic_regex: Some(regex.to_owned()),
        ..join_request("g", "a", "later")
    };
    ensure!(group.call(1, with_regex("(")).await?.error_code == ErrorCode::INVALID_REGULAR_EXPRESSION);
    let joined = group.call(1, with_regex("ord.rs|logs-.*|_.*")).await?;
    becomes(&group, &["a orders 4"]).await?;
    for topic in ["later", "logs-eu", "orders-eu"] {
        create_topic(&cluster, topic, 1).await?;
    }
    becomes(&group, &["a later 1", "a logs-eu 1", "a orders 4"]).await?;

    ensure!(group.call(1, join_request("g", "b", "orders")).await?.error_code.is_ok());
    becomes(&group, &["b orders 4"]).await?;
    ensure!(group.commit(("a", joined.member_epoch), 1).await? == ErrorCode::UNKNOWN_MEMBER_ID);
    cluster.finish().await
}

#[tokio::test]
#[ignore = "needs an optimised build"]
async fn a_groups_configs_apply_to_its_running_members() -> anyhow::Result<()> {
    let (cluster, _) = start(1).await?;
    let [group, other] = ["g", "other"].map(|name| Group::new(&cluster, name));
    let set = async |name: &str, value: &str| {
        let configs = vec![AlterableConfig { name: name.into(), config_operation: 0, value: Some(value.into()) }];
        let resources = vec![AlterConfigsResource { resource_type: 32, resource_name: "g".into(), configs }];
        let response = group.call(1, IncrementalAlterConfigsRequest { resources, validate_only: false }).await?;
        anyhow::Ok(response.responses[0].error_code)
    };
    assert_eq!(set("consumer.heartbeat.interval.ms", "300").await?, ErrorCode::NONE);
    for (name, value) in [("consumer.session.timeout.ms", "300"), ("consumer.session.timeout.ms", "x"), ("a", "1")] {
        assert_eq!(set(name, value).await?, ErrorCode::INVALID_CONFIG);
    }
    for (group, interval_ms) in [(&group, 300), (&other, 200)] {
        assert_eq!(group.call(1, join_request(&group.name, "a", "orders")).await?.heartbeat_interval_ms, interval_ms);
    }
    assert_eq!(set("consumer.session.timeout.ms", "400").await?, ErrorCode::NONE);
    eventually(LIMIT, "the silent member is removed, so that a tool can commit", || async {
        ensure!(group.commit(("", -1), -2).await?.is_ok());
        Ok(())
    })
    .await?;
    assert_eq!(group.committed().await?.committed_offset, -2);
    assert_eq!(beat(&other).await?, ["a orders 4"]);
    cluster.finish().await
}

#[tokio::test]
#[ignore = "needs an optimised build"]
async fn a_group_grows_beyond_512_members_and_its_coordinator_assigns() -> anyhow::Result<()> {
    let (cluster, _) = start(1).await?;
    let group = Group::new(&cluster, "g");
    let join = |member: usize, topic: &str| group.call(1, join_request("g", &member.to_string(), topic));
    ensure!(join(0, "missing").await?.error_code.is_ok());
    for first in (1..=512).step_by(64) {
        let joined = futures::future::try_join_all((first..first + 64).map(|member| join(member, "missing"))).await?;
        ensure!(joined.iter().all(|response| response.error_code.is_ok()), "{joined:?}");
    }
    eventually(LIMIT, "the last member has partitions", || async {
        let response = join(513, "orders").await?;
        ensure!(response.assignment.as_ref().is_some_and(|it| !it.topic_partitions.is_empty()), "{response:?}");
        Ok(())
    })
    .await
}

#[tokio::test]
async fn a_stale_list_of_partitions_releases_none_to_another_member() -> anyhow::Result<()> {
    let (cluster, _) = start(1).await?;
    let group = Group::new(&cluster, "g");
    let partitions_of = |response: &ConsumerGroupHeartbeatResponse| -> usize {
        response.assignment.iter().flat_map(|it| &it.topic_partitions).map(|topic| topic.partitions.len()).sum()
    };
    let all_fields = |member: &str, member_epoch| ConsumerGroupHeartbeatRequest {
        member_epoch,
        rebalance_timeout_ms: 600_000,
        ..join_request("g", member, "orders")
    };
    let a = eventually(LIMIT, "the first member has all partitions", || async {
        let response = group.call(1, all_fields("a", 0)).await?;
        ensure!(partitions_of(&response) == 4, "{response:?}");
        Ok(response)
    })
    .await?;
    let b = group.call(1, all_fields("b", 0)).await?;

    // librdkafka repeats all fields with the list that it last acknowledged, here an empty one.
    let revoked = eventually(LIMIT, "half of the partitions are revoked", || async {
        let response = group.call(1, all_fields("a", a.member_epoch)).await?;
        ensure!(partitions_of(&response) == 2, "{response:?}");
        Ok(response)
    })
    .await?;
    ensure!(revoked.member_epoch == a.member_epoch, "the stale list has ended the revocation");
    let b = group.call(1, all_fields("b", b.member_epoch)).await?;
    ensure!(b.error_code.is_ok(), "{b:?}");
    ensure!(partitions_of(&b) == 0, "{b:?}");

    let confirmation = ConsumerGroupHeartbeatRequest { rebalance_timeout_ms: -1, ..all_fields("a", a.member_epoch) };
    ensure!(group.call(1, confirmation).await?.member_epoch > a.member_epoch);
    ensure!(partitions_of(&group.call(1, all_fields("b", b.member_epoch)).await?) == 2);
    cluster.finish().await
}

//! The rights that each group API needs.

use std::fmt::Debug;

use anyhow::ensure;
use busbar_client::Permission;
use busbar_kafka::{
    ApiRequest,
    messages::{
        ConsumerGroupDescribeRequest, ConsumerGroupHeartbeatRequest, DeleteGroupsRequest, DescribeGroupsRequest,
        FindCoordinatorRequest, HeartbeatRequest, LeaveGroupRequest, ListGroupsRequest, OffsetDeleteRequest,
        OffsetFetchRequest, SyncGroupRequest,
        offset_delete::{OffsetDeleteRequestPartition, OffsetDeleteRequestTopic},
    },
};
use busbar_tests::{kafka::KafkaClient, process::ProcessCluster, secure::create_user, wait::eventually};

use super::{LIMIT, classic, commit_request, consumer, create_topic, fetch_request};

const GROUP: &str = "team a/billing";

/// A principal's connection to the only node.
struct Caller(KafkaClient);

impl Caller {
    async fn with(cluster: &ProcessCluster, name: &str, rights: &[Permission]) -> anyhow::Result<Self> {
        create_user(&cluster.client().await?, name, rights).await?;
        let credentials = cluster.certificates()?.client(name).await?;
        Ok(Self(KafkaClient::connect_with(cluster.node(1)?.kafka_address()?, &credentials).await?))
    }

    /// The response as text, once the group has a coordinator.
    async fn call<R: ApiRequest<Response: Debug> + Clone>(
        &mut self,
        version: i16,
        request: R,
    ) -> anyhow::Result<String> {
        let client = tokio::sync::Mutex::new(&mut self.0);
        eventually(LIMIT, "the coordinator responds", || async {
            let text = format!("{:?}", client.lock().await.call(version, request.clone()).await?);
            ensure!(!text.contains("COORDINATOR"), "{text}");
            Ok(text)
        })
        .await
    }

    /// Calls each API that names a group, and returns those whose response contains `words`.
    async fn apis_with(&mut self, words: &str) -> anyhow::Result<String> {
        let group_id = || GROUP.to_owned();
        let groups = || vec![GROUP.to_owned()];
        let partitions = vec![OffsetDeleteRequestPartition { partition_index: 1 }];
        let topics = vec![OffsetDeleteRequestTopic { name: "orders".to_owned(), partitions }];
        let beat = ConsumerGroupHeartbeatRequest { member_epoch: 9, ..consumer::join_request(GROUP, "a", "orders") };
        let responses = [
            ("find", self.call(3, FindCoordinatorRequest { key: group_id(), ..Default::default() }).await?),
            ("commit", self.call(9, commit_request(GROUP, ("", -1), 1)).await?),
            ("fetch", self.call(7, fetch_request(GROUP)).await?),
            ("join", self.call(9, classic::join_request(GROUP, "")).await?),
            ("sync", self.call(4, SyncGroupRequest { group_id: group_id(), ..Default::default() }).await?),
            ("heartbeat", self.call(4, HeartbeatRequest { group_id: group_id(), ..Default::default() }).await?),
            ("leave", self.call(2, LeaveGroupRequest { group_id: group_id(), ..Default::default() }).await?),
            ("consume", self.call(1, beat).await?),
            ("describe", self.call(5, DescribeGroupsRequest { groups: groups(), ..Default::default() }).await?),
            (
                "consumers",
                self.call(1, ConsumerGroupDescribeRequest { group_ids: groups(), ..Default::default() }).await?,
            ),
            ("forget", self.call(0, OffsetDeleteRequest { group_id: group_id(), topics }).await?),
            ("delete", self.call(2, DeleteGroupsRequest { groups_names: groups() }).await?),
        ];
        let matching = responses.iter().filter(|(_, text)| text.contains(words));
        Ok(matching.map(|(api, _)| *api).collect::<Vec<_>>().join(" "))
    }
}

#[tokio::test]
#[ignore = "needs an optimised build"]
async fn each_api_needs_its_rights_and_shows_only_what_the_caller_may_see() -> anyhow::Result<()> {
    let cluster = ProcessCluster::start_secure(1, &[busbar_tests::process::KAFKA, super::SETTINGS].concat()).await?;
    create_topic(&cluster, "orders", 4).await?;
    let group = Permission::Group("team a/*".into());
    let topic = Permission::Subscribe("orders".into());
    let mut stranger = Caller::with(&cluster, "stranger", &[Permission::Group("team".into()), topic.clone()]).await?;
    let mut monitor = Caller::with(&cluster, "monitor", &[Permission::Monitor]).await?;
    let mut blind = Caller::with(&cluster, "blind", std::slice::from_ref(&group)).await?;
    let mut member = Caller::with(&cluster, "member", &[group, topic]).await?;

    let all = "find commit fetch join sync heartbeat leave consume describe consumers forget delete";
    for (caller, words, expected) in [
        (&mut member, "AUTHORIZATION_FAILED", ""),
        (&mut stranger, "GROUP_AUTHORIZATION_FAILED", all),
        (&mut monitor, "AUTHORIZATION_FAILED", "commit join sync heartbeat leave consume forget delete"),
    ] {
        let denied = caller.apis_with(words).await?;
        ensure!(denied == expected, "{denied}");
    }
    member.call(9, commit_request(GROUP, ("", -1), 1)).await?;
    let denied = blind.apis_with("TOPIC_AUTHORIZATION_FAILED").await?;
    ensure!(denied == "commit fetch consume forget", "{denied}");

    member.call(9, commit_request(GROUP, ("", -1), 1)).await?;
    member.call(1, consumer::join_request(GROUP, "a", "orders")).await?;
    let regex = ConsumerGroupHeartbeatRequest {
        subscribed_topic_names: None,
        subscribed_topic_regex: Some(".*".to_owned()),
        ..consumer::join_request("team a/regex", "b", "")
    };
    for (caller, sees_topic) in [(&mut blind, false), (&mut member, true)] {
        let described = ConsumerGroupDescribeRequest { group_ids: vec![GROUP.to_owned()], ..Default::default() };
        let all_offsets = OffsetFetchRequest { topics: None, ..fetch_request(GROUP) };
        for text in [caller.call(1, described).await?, caller.call(7, all_offsets).await?] {
            ensure!(text.contains("orders") == sees_topic, "{text}");
        }
        let text = caller.call(1, regex.clone()).await?;
        ensure!(text.contains("[0, 1, 2, 3]") == sees_topic, "{text}");
    }
    for (caller, sees_group) in [(&mut stranger, false), (&mut monitor, true)] {
        let text = caller.call(5, ListGroupsRequest::default()).await?;
        ensure!(text.contains(GROUP) == sees_group, "{text}");
    }
    cluster.finish().await
}

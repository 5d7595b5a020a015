//! The rights that each Kafka API needs: every principal sends every request, and only those in its row get through.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use busbar_client::{Permission, TopicOptions};
use busbar_kafka::{ApiKey, Limits, Request, Response, messages::*};
use busbar_tests::{
    kafka::KafkaClient,
    process::{KAFKA, ProcessCluster},
    secure::create_user,
    wait::eventually,
};
use futures::future::try_join_all;

use crate::kafka_sasl::log_in;

/// The principals that may send a request, apart from `administrator`.
type Allowed = &'static [&'static str];

const ADMINISTRATOR: Allowed = &[];
const MONITOR: Allowed = &["monitor"];
const MANAGER: Allowed = &["manager"];
const READERS: Allowed = &["subscriber", "reader"];
const SEE_TOPIC: Allowed = &["publisher", "subscriber", "reader", "manager", "monitor"];
const MEMBERS: Allowed = &["member", "reader"];
const SEE_GROUP: Allowed = &["member", "reader", "monitor"];
const PRODUCERS: Allowed = &["publisher", "reader"];
const SEE_PRODUCER: Allowed = &["publisher", "reader", "monitor"];
const EVERYONE: Allowed = &["stranger", "publisher", "subscriber", "manager", "member", "reader", "monitor"];

fn principals() -> [(&'static str, Vec<Permission>); 8] {
    use Permission::{Admin, Group, Manage, Monitor, Producer, Publish, Subscribe};
    [
        ("stranger", [Publish, Subscribe, Manage, Group, Producer].map(|right| right("other".into())).into()),
        ("publisher", vec![Publish("t".into()), Producer("p".into())]),
        ("subscriber", vec![Subscribe("t".into())]),
        ("manager", vec![Manage("t".into())]),
        ("member", vec![Group("g".into())]),
        ("reader", vec![Group("g".into()), Subscribe("t".into()), Producer("p".into())]),
        ("monitor", vec![Monitor]),
        ("administrator", vec![Admin]),
    ]
}

/// A struct with these fields, and the defaults of all others.
macro_rules! with {
    ($($path:ident)::+ { $($field:ident: $value:expr),* $(,)? }) => {{
        let mut it = $($path)::+::default();
        $(it.$field = $value.into();)*
        it
    }};
}

fn one<T: Default>() -> Vec<T> {
    vec![T::default()]
}

fn text(text: &str) -> Option<String> {
    Some(text.to_owned())
}

fn row(allowed: Allowed, request: impl Into<Request>) -> (Allowed, Request) {
    (allowed, request.into())
}

fn data_rows() -> Vec<(Allowed, Request)> {
    let epochs = with!(offset_for_leader_epoch::OffsetForLeaderTopic { topic: "t", partitions: one() });
    let deleted = with!(delete_records::DeleteRecordsTopic { name: "t", partitions: one() });
    vec![
        row(EVERYONE, with!(InitProducerIdRequest { transactional_id: None })),
        row(
            SEE_TOPIC,
            with!(MetadataRequest { topics: vec![with!(metadata::MetadataRequestTopic { name: text("t") })] }),
        ),
        row(
            SEE_TOPIC,
            with!(DescribeTopicPartitionsRequest {
                topics: [with!(describe_topic_partitions::TopicRequest { name: "t" })]
            }),
        ),
        row(
            &["publisher"],
            with!(ProduceRequest {
                acks: 1_i16,
                topic_data: [with!(produce::TopicProduceData { name: "t", partition_data: one() })]
            }),
        ),
        row(READERS, with!(FetchRequest { topics: [with!(fetch::FetchTopic { topic: "t", partitions: one() })] })),
        row(
            SEE_TOPIC,
            with!(ListOffsetsRequest {
                replica_id: -1,
                topics: [with!(list_offsets::ListOffsetsTopic { name: "t", partitions: one() })]
            }),
        ),
        row(SEE_TOPIC, with!(OffsetForLeaderEpochRequest { topics: [epochs] })),
        row(
            READERS,
            with!(DescribeProducersRequest {
                topics: [with!(describe_producers::TopicRequest { name: "t", partition_indexes: [0_i32] })]
            }),
        ),
        row(MANAGER, with!(DeleteRecordsRequest { topics: [deleted] })),
    ]
}

fn group_rows() -> Vec<(Allowed, Request)> {
    let committed = with!(offset_commit::OffsetCommitRequestTopic { name: "t", partitions: one() });
    let fetched = with!(offset_fetch::OffsetFetchRequestGroup { group_id: "g", topics: None });
    let deleted = with!(offset_delete::OffsetDeleteRequestTopic { name: "t", partitions: one() });
    let protocols = [with!(join_group::JoinGroupRequestProtocol { name: "p" })];
    vec![
        row(EVERYONE, ListGroupsRequest::default()),
        row(SEE_GROUP, with!(FindCoordinatorRequest { key: "g", coordinator_keys: ["g".to_owned()] })),
        row(&["reader"], with!(OffsetCommitRequest { group_id: "g", topics: [committed] })),
        row(SEE_GROUP, with!(OffsetFetchRequest { group_id: "g", topics: None, groups: [fetched] })),
        row(SEE_GROUP, with!(DescribeGroupsRequest { groups: ["g".to_owned()] })),
        row(SEE_GROUP, with!(ConsumerGroupDescribeRequest { group_ids: ["g".to_owned()] })),
        row(
            MEMBERS,
            with!(JoinGroupRequest {
                group_id: "g",
                member_id: "m",
                session_timeout_ms: 10_000,
                protocol_type: "p",
                protocols: protocols
            }),
        ),
        row(
            MEMBERS,
            with!(SyncGroupRequest {
                group_id: "g",
                member_id: "m",
                protocol_type: text("p"),
                protocol_name: text("p")
            }),
        ),
        row(MEMBERS, with!(HeartbeatRequest { group_id: "g", member_id: "m" })),
        row(
            MEMBERS,
            with!(LeaveGroupRequest {
                group_id: "g",
                members: [with!(leave_group::MemberIdentity { member_id: "m" })]
            }),
        ),
        row(MEMBERS, with!(ConsumerGroupHeartbeatRequest { group_id: "g", member_id: "m", member_epoch: 5 })),
        row(&["reader"], with!(OffsetDeleteRequest { group_id: "g", topics: [deleted] })),
        row(MEMBERS, with!(DeleteGroupsRequest { groups_names: ["g".to_owned()] })),
    ]
}

fn share_rows() -> Vec<(Allowed, Request)> {
    let described = with!(describe_share_group_offsets::RequestGroup { group_id: "g", topics: None });
    let altered = with!(alter_share_group_offsets::RequestTopic { topic_name: "t", partitions: one() });
    let deleted = with!(delete_share_group_offsets::RequestTopic { topic_name: "t" });
    let topics = vec!["t".to_owned()];
    vec![
        row(&["reader"], with!(AlterShareGroupOffsetsRequest { group_id: "g", topics: [altered] })),
        row(SEE_GROUP, with!(DescribeShareGroupOffsetsRequest { groups: [described] })),
        row(&["reader"], with!(DeleteShareGroupOffsetsRequest { group_id: "g", topics: [deleted] })),
        row(
            &["reader"],
            with!(ShareGroupHeartbeatRequest { group_id: "g", member_id: "m", subscribed_topic_names: topics }),
        ),
        row(SEE_GROUP, with!(ShareGroupDescribeRequest { group_ids: ["g".to_owned()] })),
        row(MEMBERS, with!(ShareFetchRequest { group_id: text("g"), member_id: text("m") })),
        row(
            MEMBERS,
            with!(ShareAcknowledgeRequest { group_id: text("g"), member_id: text("m"), share_session_epoch: -1 }),
        ),
        row(MEMBERS, with!(ShareGroupHeartbeatRequest { group_id: "g", member_id: "m", member_epoch: -1 })),
    ]
}

fn transaction_rows() -> Vec<(Allowed, Request)> {
    let added = with!(add_partitions_to_txn::AddPartitionsToTxnTopic { name: "t", partitions: [0] });
    let add = |id: &str| {
        with!(AddPartitionsToTxnRequest { v3_and_below_transactional_id: id, v3_and_below_topics: [added.clone()] })
    };
    let produced = with!(produce::TopicProduceData { name: "t", partition_data: one() });
    let committed = with!(txn_offset_commit::TxnOffsetCommitRequestTopic { name: "t", partitions: one() });
    let commit =
        |id: &str| with!(TxnOffsetCommitRequest { transactional_id: id, group_id: "g", topics: [committed.clone()] });
    let aborted = with!(write_txn_markers::WritableTxnMarkerTopic { name: "t", partition_indexes: [0] });
    let marker = with!(write_txn_markers::WritableTxnMarker { topics: [aborted] });
    vec![
        row(SEE_PRODUCER, with!(FindCoordinatorRequest { key_type: 1_i8, coordinator_keys: ["p".to_owned()] })),
        row(PRODUCERS, with!(InitProducerIdRequest { transactional_id: text("p"), transaction_timeout_ms: 60_000 })),
        row(&["publisher"], add("p")),
        row(ADMINISTRATOR, add("q")),
        row(ADMINISTRATOR, with!(ProduceRequest { transactional_id: text("q"), acks: 1_i16, topic_data: [produced] })),
        row(&["reader"], with!(AddOffsetsToTxnRequest { transactional_id: "p", group_id: "g" })),
        row(&["reader"], commit("p")),
        row(ADMINISTRATOR, commit("q")),
        row(PRODUCERS, with!(EndTxnRequest { transactional_id: "p" })),
        row(SEE_PRODUCER, with!(DescribeTransactionsRequest { transactional_ids: ["p".to_owned()] })),
        row(EVERYONE, ListTransactionsRequest::default()),
        row(ADMINISTRATOR, with!(WriteTxnMarkersRequest { markers: [marker] })),
    ]
}

fn admin_rows() -> Vec<(Allowed, Request)> {
    let topic = 2_i8;
    let broker = 4;
    let described = |kind: i8, name: &str| {
        with!(describe_configs::DescribeConfigsResource { resource_type: kind, resource_name: name })
    };
    let replaced =
        |kind: i8, name: &str| with!(alter_configs::AlterConfigsResource { resource_type: kind, resource_name: name });
    let edited = with!(incremental_alter_configs::AlterConfigsResource { resource_type: topic, resource_name: "t" });
    let created = with!(create_topics::CreatableTopic { name: "t", num_partitions: 1, replication_factor: 1_i16 });
    let grown = with!(create_partitions::CreatePartitionsTopic { name: "t", count: 2 });
    let moved = with!(alter_replica_log_dirs::AlterReplicaLogDirTopic { name: "t", partitions: [0] });
    let directory = with!(alter_replica_log_dirs::AlterReplicaLogDir { topics: [moved] });
    let user = with!(describe_client_quotas::EntityData { entity_type: "user" });
    let quota = with!(alter_client_quotas::EntryData { entity: [user] });
    vec![
        row(EVERYONE, DescribeClusterRequest::default()),
        row(MONITOR, DescribeClientQuotasRequest::default()),
        row(ADMINISTRATOR, with!(AlterClientQuotasRequest { entries: [quota] })),
        row(MONITOR, DescribeUserScramCredentialsRequest::default()),
        row(ADMINISTRATOR, with!(AlterUserScramCredentialsRequest { deletions: one() })),
        row(MEMBERS, with!(AlterConfigsRequest { resources: [replaced(32, "g")] })),
        row(SEE_TOPIC, with!(DescribeConfigsRequest { resources: [described(topic, "t")] })),
        row(MONITOR, with!(DescribeConfigsRequest { resources: [described(broker, "1")] })),
        row(MONITOR, ListConfigResourcesRequest::default()),
        row(MONITOR, DescribeLogDirsRequest::default()),
        row(MONITOR, DescribeQuorumRequest::default()),
        row(ADMINISTRATOR, with!(AlterReplicaLogDirsRequest { dirs: [directory] })),
        row(MONITOR, ListPartitionReassignmentsRequest::default()),
        row(MANAGER, with!(AlterConfigsRequest { resources: [replaced(topic, "t")] })),
        row(ADMINISTRATOR, with!(AlterConfigsRequest { resources: [replaced(broker, "1")] })),
        row(MANAGER, with!(IncrementalAlterConfigsRequest { resources: [edited] })),
        row(MANAGER, with!(CreateTopicsRequest { topics: [created.clone()], validate_only: true })),
        row(MANAGER, with!(CreateTopicsRequest { topics: [created] })),
        row(MANAGER, with!(CreatePartitionsRequest { topics: [grown] })),
        row(ADMINISTRATOR, AlterPartitionReassignmentsRequest::default()),
        row(ADMINISTRATOR, ElectLeadersRequest::default()),
        row(ADMINISTRATOR, DescribeAclsRequest::default()),
        row(ADMINISTRATOR, with!(CreateAclsRequest { creations: one() })),
        row(ADMINISTRATOR, with!(DeleteAclsRequest { filters: one() })),
        row(
            MANAGER,
            with!(DeleteTopicsRequest { topics: [with!(delete_topics::DeleteTopicState { name: text("t") })] }),
        ),
    ]
}

/// A request of each API that follows the login, on the topic `t`, the group `g` and the transactional id `p`.
pub(crate) fn rows() -> Vec<(Allowed, Request)> {
    [data_rows(), group_rows(), transaction_rows(), share_rows(), admin_rows()].concat()
}

/// The newest version that names topics.
pub(crate) fn version_of(api: ApiKey) -> i16 {
    if matches!(api, ApiKey::Produce | ApiKey::Fetch) { 12 } else { *api.versions().end() }
}

#[tokio::test(flavor = "multi_thread")]
async fn every_api_is_denied_without_its_right_and_allowed_with_it() -> anyhow::Result<()> {
    let cluster = ProcessCluster::start_secure(1, KAFKA).await?;
    let client = cluster.client().await?;
    client.admin().create_topic("t", TopicOptions { replicas: 1, ..TopicOptions::default() }).await?;
    let address = cluster.node(1)?.kafka_address()?;
    let tls = cluster.certificates()?.anonymous();
    let mut connections = Vec::new();
    for (name, rights) in principals() {
        let token = create_user(&client, name, &rights).await?;
        let mut kafka = KafkaClient::connect_with(address, &tls).await?;
        ensure!(log_in(&mut kafka, "PLAIN", &format!("\0{name}\0{token}")).await?.error_code.is_ok());
        connections.push((name, kafka));
    }
    eventually(Duration::from_secs(60), "groups have a coordinator", || async {
        let mut kafka = KafkaClient::connect_with(address, &cluster.admin()).await?;
        let found = kafka.call(0, with!(FindCoordinatorRequest { key: "g" })).await?;
        found.error_code.is_ok().then_some(()).context(found.error_code)
    })
    .await?;
    let mut unlisted = ApiKey::ALL.to_vec();
    let mut faults = Vec::new();
    for (allowed, request) in rows() {
        let api = request.api_key();
        let request = &request;
        unlisted.retain(|other| *other != api);
        let responses = connections.iter_mut().map(|(name, kafka)| async move {
            kafka.send_bytes(&request.encode(version_of(api), 0, None).into_bytes()).await?;
            let frame = kafka.receive_frame().await?.with_context(|| format!("{api:?} by {name} got no response"))?;
            anyhow::Ok((*name, format!("{:?}", Response::decode(api, version_of(api), frame, Limits::default())?.1)))
        });
        for (name, response) in try_join_all(responses).await? {
            let is_denied = response.contains("AUTHORIZATION_FAILED");
            let reveals_names = name == "stranger"
                && allowed.contains(&name)
                && ["\"t\"", "\"g\"", "\"p\""].iter().any(|it| response.contains(it));
            if is_denied == (allowed.contains(&name) || name == "administrator") || reveals_names {
                faults.push(format!("{name}: {response}"));
            }
        }
    }
    assert_eq!(unlisted, [ApiKey::SaslHandshake, ApiKey::ApiVersions, ApiKey::SaslAuthenticate], "add a row");
    ensure!(faults.is_empty(), "{}", faults.join("\n"));
    cluster.finish().await
}

//! The rights that each RPC and each HTTP path needs. A new one must get a row here, or the tests fail.

use busbar_client::Permission;
use busbar_proto::{
    batch::{BatchBuilder, BatchOptions, NO_HEADERS, ProducerState},
    ops::*,
    v1::{self, member_request, subscribe_request},
};
use busbar_tests::wire;
use bytes::Bytes;
use prost::Message as _;

/// What the rows' requests refer to. The topic `t` exists, and `k` with a key index.
pub(super) struct Fixture {
    pub(super) topic_id: Bytes,
    /// The id of the topic `k`.
    pub(super) indexed_id: Bytes,
    /// The id of the producer `p`.
    pub(super) producer_id: i64,
}

/// One call. A row without needs is for any principal.
pub(super) struct Row {
    pub(super) rpc: &'static str,
    pub(super) needs: Vec<Permission>,
    pub(super) request: Bytes,
}

/// `"Service/Method", "RIGHT [NAME], ..", Request { field: value, .. };`
macro_rules! rows {
    ($($rpc:literal, $needs:literal, $request:ty { $($field:ident: $value:expr),* };)*) => {
        vec![$({
            #[allow(unused_mut)]
            let mut request = <$request>::default();
            $(request.$field = $value;)*
            Row { rpc: $rpc, needs: permissions($needs), request: request.encode_to_vec().into() }
        }),*]
    };
}

/// Each path, and whether it needs the right to monitor. The others need no credentials.
pub(super) const PATHS: &[(&str, bool)] =
    &[("/livez", false), ("/healthz", false), ("/readyz", false), ("/version", true), ("/metrics", true)];

pub(super) fn permissions(text: &str) -> Vec<Permission> {
    let parse = |text: &str| match text.split_once(' ').unwrap_or((text, "")) {
        ("publish", name) => Permission::Publish(name.into()),
        ("subscribe", name) => Permission::Subscribe(name.into()),
        ("manage", name) => Permission::Manage(name.into()),
        ("group", name) => Permission::Group(name.into()),
        ("producer", name) => Permission::Producer(name.into()),
        ("monitor", "") => Permission::Monitor,
        ("admin", "") => Permission::Admin,
        _ => panic!("{text:?} is no permission"),
    };
    text.split(", ").filter(|text| !text.is_empty()).map(parse).collect()
}

pub(super) fn all(fixture: &Fixture) -> Vec<Row> {
    [
        data(fixture),
        keys(fixture),
        groups(fixture),
        queues(fixture),
        transactions(fixture),
        administration(fixture),
        security_and_policies(),
    ]
    .into_iter()
    .flatten()
    .collect()
}

fn data(fixture: &Fixture) -> Vec<Row> {
    let id = || fixture.topic_id.clone();
    let named = fixture.producer_id;
    let from = Some(subscribe_request::open::From::Latest(true));
    let open = subscribe_request::Open { topic_id: id(), from, credit: 1 << 20, ..Default::default() };
    rows! {
        "Broker/Publish", "publish t", v1::PublishRequest { topic_id: id(), batch: wire::batch(&["x"]) };
        "Broker/Subscribe", "subscribe t", v1::SubscribeRequest { action: Some(subscribe_request::Action::Open(open)) };
        "Broker/Metadata", "", v1::MetadataRequest {};
        "Broker/Metadata", "publish t", v1::MetadataRequest { topics: vec!["t".into()] };
        "Broker/WatchMetadata", "", v1::MetadataRequest {};
        "Broker/WatchMetadata", "subscribe t", v1::MetadataRequest { topics: vec!["t".into()] };
        "Broker/AllocateProducer", "", v1::AllocateProducerRequest {};
        "Broker/AllocateProducer", "producer q", v1::AllocateProducerRequest { producer_name: "q".into() };
        "Broker/ProducerState", "publish t, producer p", v1::ProducerStateRequest { topic_id: id(), producer_id: named };
        "Broker/Offsets", "subscribe t", v1::OffsetsRequest { topic_id: id() };
        "Acls/ReadProducerBatches", "publish t, producer p", ReadProducerBatchesRequest { topic_id: id(), producer_id: named };
    }
}

fn keys(fixture: &Fixture) -> Vec<Row> {
    let id = || fixture.indexed_id.clone();
    let mut builder = BatchBuilder::new(BatchOptions::default());
    builder.push(0, Some(&b"key"[..]), Some(&b"value"[..]), NO_HEADERS).expect("the batch is empty");
    let put = v1::ConditionalWrite { batch: builder.build(ProducerState::NONE), ..Default::default() };
    let conditions = vec![v1::KeyCondition { key: "key".into(), version: None }];
    let create = v1::ConditionalWrite { conditions, ..put.clone() };
    rows! {
        "Keys/PublishIf", "publish k", v1::PublishIfRequest { topic_id: id(), writes: vec![put] };
        "Keys/PublishIf", "publish k, subscribe k", v1::PublishIfRequest { topic_id: id(), writes: vec![create] };
        "Keys/GetKeys", "subscribe k", v1::GetKeysRequest { topic_id: id(), keys: vec!["key".into()] };
        "Keys/GetKeys", "subscribe k", v1::GetKeysRequest { topic_id: id(), keys: vec!["key".into()], versions_only: true };
        "Keys/KeyHistory", "subscribe k", v1::KeyHistoryRequest { topic_id: id(), key: "key".into() };
        "Schedule/DueRecords", "subscribe k", v1::DueRecordsRequest { topic_id: id() };
    }
}

fn groups(fixture: &Fixture) -> Vec<Row> {
    let topic_id = fixture.topic_id.clone();
    let instance = Bytes::from_static(b"instance");
    let join = member_request::Join { group: "g".into(), topics: vec!["t".into()], instance, ..Default::default() };
    let join = member_request::Join { session_timeout_ms: 300_000, ..join };
    let claim = Some(v1::Claim { topic_id: topic_id.clone(), partition: 0, claim: 1 });
    let commit = v1::commit_request::Entry { claim, committed: Some(Default::default()), log_start: 0 };
    let reset = v1::reset_group_request::Entry { topic_id, partition: 0, offset: 0 };
    rows! {
        "Groups/FindGroup", "group g", v1::FindGroupRequest { group: "g".into() };
        "Groups/Member", "group g, subscribe t", v1::MemberRequest { action: Some(member_request::Action::Join(join)) };
        "Groups/Commit", "group g, subscribe t", v1::CommitRequest { group: "g".into(), entries: vec![commit] };
        "Groups/ListGroups", "", v1::ListGroupsRequest {};
        "Groups/DescribeGroup", "group g", v1::DescribeGroupRequest { group: "g".into() };
        "Groups/DescribeGroup", "group g", v1::DescribeGroupRequest { group: "g".into(), direct: true };
        "Groups/WatchReaders", "publish t", v1::WatchReadersRequest { group: "g".into(), topic: "t".into() };
        "Groups/ResetGroup", "group g, subscribe t", v1::ResetGroupRequest { group: "g".into(), entries: vec![reset] };
        "GroupOffsets/SkipRecord", "group g, subscribe t", SkipRecordRequest { group: "g".into(), topic: "t".into() };
        "GroupOffsets/PrepareReplay", "publish t",
            PrepareReplayRequest { group: "g".into(), topic: "t".into(), dry_run: true };
        "GroupOffsets/ForgetTopic", "group g, subscribe t",
            ForgetTopicRequest { group: "g".into(), topic: "t".into(), dry_run: true };
        "GroupOffsets/EvictMember", "group g", EvictMemberRequest { group: "g".into(), dry_run: true };
        "GroupOffsets/LiftEvictions", "group g", LiftEvictionsRequest { group: "g".into() };
        "GroupOffsets/CreateGroup", "group h", CreateGroupRequest { group: "h".into() };
        "GroupOffsets/SetGroupFilter", "group h", SetGroupFilterRequest { group: "h".into() };
        "GroupOffsets/SetGroupFilter", "group g, subscribe t", SetGroupFilterRequest { group: "g".into() };
        "Groups/DeleteGroup", "group h", v1::DeleteGroupRequest { group: "h".into() };
        "Deliveries/InspectRecord", "group g, publish t", InspectRecordRequest { group: "g".into(), topic: "t".into() };
        "Deliveries/ListScheduled", "group g, subscribe t", ListScheduledRequest { group: "g".into(), topic: "t".into() };
        "Deliveries/PollInspections", "group g", PollInspectionsRequest { group: "g".into() };
        "Deliveries/SealRecord", "subscribe t", SealRecordRequest { topic_id: fixture.topic_id.clone() };
        "Deliveries/FindErased", "subscribe t", FindErasedRequest { topic_id: fixture.topic_id.clone() };
        "Deliveries/CheckSeal", "publish t", CheckSealRequest { topic_id: fixture.topic_id.clone() };
        "Canaries/ReportOutcomes", "group g", ReportOutcomesRequest { group: "g".into() };
        "Canaries/ReportProgress", "group g", ReportOutcomesRequest { group: "g".into() };
        "Traffic/ReportFailures", "group g", ReportFailuresRequest { group: "g".into() };
        "Canaries/LiftRollback", "admin", LiftRollbackRequest { group: "g".into() };
        "Canaries/DescribeCanary", "group g", DescribeCanaryRequest { group: "g".into() };
        "KafkaGroups/DescribeKafkaGroups", "group g", DescribeKafkaGroupsRequest { group: "g".into() };
    }
}

fn queues(fixture: &Fixture) -> Vec<Row> {
    let mut partition = QueuePartition::default();
    let q = || "q".to_owned();
    let t = || vec!["t".to_owned()];
    partition.topic_id = fixture.topic_id.clone();
    rows! {
        "Queues/WorkerHeartbeat", "group q, subscribe t", WorkerHeartbeatRequest { group: q(), worker: q(), topics: t() };
        "Queues/WorkerHeartbeat", "group q", WorkerHeartbeatRequest { group: q(), worker: q(), leave: true };
        "Queues/Lease", "group q, subscribe t", LeaseRequest { group: q(), partitions: vec![partition], max_records: 1 };
        "Queues/DescribeQueue", "group q", DescribeQueueRequest { group: q() };
        "Queues/GetQueueSettings", "group q", GetQueueSettingsRequest { group: q() };
        "Queues/SetQueueSettings", "group q", SetQueueSettingsRequest { group: q() };
    }
}

fn transactions(fixture: &Fixture) -> Vec<Row> {
    let topic_id = || fixture.topic_id.clone();
    let id = || "x".to_owned();
    let mut name = TransactionName::default();
    name.transactional_id = id();
    let claim = Some(v1::Claim { topic_id: topic_id(), partition: 0, claim: 1 });
    let entries = vec![v1::commit_request::Entry { claim, committed: Some(Default::default()), log_start: 0 }];
    let commit = Some(v1::CommitRequest { group: "g".into(), entries, ..Default::default() });
    rows! {
        "Transactions/InitTransactions", "", InitTransactionsRequest { timeout_ms: 60_000 };
        "Transactions/InitTransactions", "producer x", InitTransactionsRequest { transactional_id: id(), timeout_ms: 60_000 };
        "Transactions/CommitInTransaction", "producer x, group g, subscribe t",
            CommitInTransactionRequest { transaction: Some(name.clone()), commit: commit };
        "Transactions/EndTransaction", "producer x", EndTransactionRequest { transaction: Some(name) };
        "Transactions/ResolveTransaction", "producer x", TransactionName { transactional_id: id() };
        "Transactions/ListTransactions", "", ListTransactionsRequest {};
        "Transactions/DescribeTransaction", "producer x", DescribeTransactionRequest { transactional_id: id() };
        "Transactions/AbortTransaction", "producer x", AbortTransactionRequest { transactional_id: id() };
        "Transactions/GetStableOffsets", "publish t", GetStableOffsetsRequest { topic_id: topic_id() };
        "Transactions/ListStableOffsets", "publish t", ListStableOffsetsRequest { topic_id: topic_id(), partitions: vec![0] };
    }
}

fn administration(fixture: &Fixture) -> Vec<Row> {
    let id = || fixture.topic_id.clone();
    let shared = v1::CreateTopicRequest { name: "v".into(), partitions: 2, config: None };
    let mut create = CreateTopicRequest::default();
    create.topic = Some(shared);
    rows! {
        "Admin/CreateTopic", "manage u", v1::CreateTopicRequest { name: "u".into(), partitions: 1 };
        "Admin/AlterTopic", "manage u", v1::AlterTopicRequest { name: "u".into(), retention_ms: Some(1) };
        "Topics/CheckTopicChange", "manage u", CheckTopicChangeRequest { name: "u".into() };
        "Topics/RenameTopic", "admin", RenameTopicRequest { name: "u".into(), new_name: "w".into(), dry_run: true };
        "Topics/GrowTopic", "manage u", GrowTopicRequest { name: "u".into(), partitions: 1 };
        "Admin/DeleteTopic", "manage u", v1::DeleteTopicRequest { name: "u".into() };
        "Topics/CreateTopicWithDefaults", "manage v", CreateTopicWithDefaultsRequest { create: Some(create) };
        "Topics/AlterTopicConfigs", "manage v", AlterTopicConfigsRequest { name: "v".into() };
        "Topics/LinkTopic", "publish v, subscribe t", LinkTopicRequest { topic: "v".into(), owner: "t".into(), role: 1 };
        "Topics/ListTopicLinks", "", ListTopicLinksRequest {};
        "Topics/AddCompanionTopic", "publish v, subscribe t",
            AddCompanionTopicRequest { topic: "t".into(), companion: "v".into() };
        "Topics/ExcludeFromPatterns", "publish v", ExcludeFromPatternsRequest { topic: "v".into() };
        "Topics/AnnounceDiscard", "subscribe t, publish t.replays", AnnounceDiscardRequest { topic: "t".into() };
        "Topics/ListTopicAncestors", "publish t", ListTopicAncestorsRequest { topic_id: id() };
        "Admin/DeleteTopic", "manage v", v1::DeleteTopicRequest { name: "v".into() };
        "Topics/DescribeTopicConfigs", "publish t", DescribeTopicConfigsRequest { name: "t".into() };
        "Topics/ListPartitionSets", "publish t", ListPartitionSetsRequest { name: "t".into() };
        "Admin/DescribeTopic", "manage t", v1::DescribeTopicRequest { name: "t".into() };
        "Admin/ListTopics", "", v1::ListTopicsRequest {};
        "Topics/GetRemoteStatus", "publish t", GetRemoteStatusRequest { topic_id: id() };
        "Topics/WatchTopics", "", WatchTopicsRequest { topics: vec!["t*".into()] };
        "Topics/TrimTopic", "manage t", TrimTopicRequest { topic_id: id(), before_end: true };
        "Topics/GetPartitionCounts", "publish t", GetPartitionCountsRequest { topic_id: id() };
        "Admin/DescribeReplicas", "publish t", v1::DescribeReplicasRequest { topic_id: id() };
        "Admin/DescribeReplicas", "monitor", v1::DescribeReplicasRequest {};
        "Admin/DescribeCluster", "monitor", v1::DescribeClusterRequest {};
        "Monitoring/GetReadiness", "", GetReadinessRequest {};
        "Monitoring/GetVersions", "monitor", GetVersionsRequest {};
        "Traffic/GetTraffic", "", GetTrafficRequest { flow: true };
        "Traffic/GetTraffic", "monitor", GetTrafficRequest { status: true };
        "Diagnostics/ListClients", "monitor", ListClientsRequest {};
        "Diagnostics/GetNodeConfig", "admin", GetNodeConfigRequest {};
        "Diagnostics/GetNodeReport", "admin", GetNodeReportRequest {};
        "Diagnostics/GetLogLevel", "admin", GetLogLevelRequest {};
        "Diagnostics/SetLogLevel", "admin", SetLogLevelRequest {};
        "Placement/ListRacks", "", ListRacksRequest {};
        "Placement/DescribePlacement", "monitor", DescribePlacementRequest {};
        "Admin/MovePartition", "admin", v1::MovePartitionRequest { topic: "t".into(), to: vec![1] };
        "Admin/DrainNode", "admin", v1::DrainNodeRequest { node: 9 };
        "Admin/RemoveNode", "admin", v1::RemoveNodeRequest { node: 9 };
        "Placement/Rebalance", "admin", RebalanceRequest {};
        "Placement/Rebalance", "admin", RebalanceRequest { dry_run: true };
        "Placement/CancelRebalance", "admin", CancelRebalanceRequest {};
        "Placement/CancelMove", "admin", CancelMoveRequest { topic: "t".into() };
        "Placement/UndrainNode", "admin", UndrainNodeRequest { node: 9 };
        "Placement/Unpin", "admin", UnpinRequest {};
    }
}

fn security_and_policies() -> Vec<Row> {
    let mut monitor = AclPermission::default();
    monitor.set_right(AclRight::Monitor);
    rows! {
        "Acls/AddAclRules", "admin", AddAclRulesRequest { effect: 1, principal: "x".into(), permissions: vec![monitor.clone()] };
        "Acls/RemoveAclRules", "admin", RemoveAclRulesRequest { principal: "x".into(), permissions: vec![monitor.clone()] };
        "Acls/ListAclRules", "admin", ListAclRulesRequest {};
        "Acls/CheckAccess", "admin", CheckAccessRequest { principal: "x".into(), permission: Some(monitor.clone()) };
        "Acls/CheckAccess", "", CheckAccessRequest { permission: Some(monitor) };
        "Acls/GetAccessProfile", "", GetAccessProfileRequest {};
        "Users/CreateUser", "admin", CreateUserRequest { name: "x".into() };
        "Users/RotateUserTokenWithOverlap", "admin",
            RotateUserTokenWithOverlapRequest { name: "x".into(), overlap_ms: 1 };
        "Users/DeleteUser", "admin", DeleteUserRequest { name: "x".into() };
        "Users/ListUsers", "admin", ListUsersRequest {};
        "Restores/ListRestores", "", ListRestoresRequest {};
        "Restores/ListRestores", "", ListRestoresRequest { deleted: true };
        "Restores/PurgeDeleted", "admin", PurgeDeletedRequest { topic: "x".into() };
        "Restores/Restore", "admin", RestoreRequest {};
        "Restores/TakeOverBucket", "admin", TakeOverBucketRequest {};
        "Restores/DescribeBackup", "monitor", DescribeBackupRequest {};
        "Restores/UploadAll", "admin", UploadAllRequest {};
        "Erasures/Erase", "admin", EraseRequest {};
        "Erasures/Erase", "admin", EraseRequest { dry_run: true };
        "Erasures/GetErasure", "admin", GetErasureRequest { id: 1 };
        "Erasures/ListErasures", "admin", ListErasuresRequest {};
        "Settings/ApplySettings", "admin", ApplySettingsRequest {};
        "Settings/ExportSettings", "admin", ExportSettingsRequest {};
        "Users/WhoAmI", "", WhoAmIRequest {};
        "Policies/ApplyPolicies", "admin", ApplyPoliciesRequest {};
        "Policies/RollbackPolicy", "admin", RollbackPolicyRequest { name: "x".into() };
        "Policies/DeletePolicy", "admin", DeletePolicyRequest { name: "x".into() };
        "Policies/ListPolicies", "admin", ListPoliciesRequest {};
        "Policies/GetPolicyHistory", "admin", GetPolicyHistoryRequest { name: "x".into() };
        "Policies/AwaitPolicyRevision", "", AwaitPolicyRevisionRequest {};
        "Policies/ListPolicyClients", "admin", ListPolicyClientsRequest {};
        "Policies/WatchPolicies", "", PolicyReport {};
    }
}

//! The table of the APIs that this listener serves. ApiVersions is derived from it, so only those are advertised.
//!
//! Without the read barrier, a tool could miss a change that it has just made through another node.

use std::ops::RangeInclusive;

use busbar_broker::cluster::read_barrier::ReadWait;
use busbar_kafka::{ApiKey, ErrorCode, Request, Response, messages::api_versions::*};

use super::{Call, admin, groups, login::Login, sasl, share, transactions};

/// The APIs with state on the connection, which calls their handlers itself. They need a login.
const STATEFUL: &[ApiKey] =
    &[ApiKey::Produce, ApiKey::Fetch, ApiKey::EndTxn, ApiKey::ShareFetch, ApiKey::ShareAcknowledge];
/// The features by which clients choose their protocols, each with its versions.
const FEATURES: [(&str, RangeInclusive<i16>); 4] = [
    ("transaction.version", 1..=2),
    ("share.version", 1..=1),
    ("group.version", 1..=1),
    ("metadata.version", METADATA_VERSION..=METADATA_VERSION),
];
/// The version of Kafka that tools are told, and its name. It is not the newest, because tools look it up in a table
/// and turn functions off if theirs lacks it.
const METADATA_VERSION: i16 = 25;
pub(super) const METADATA_VERSION_NAME: &str = "4.0-IV3";

macro_rules! table {
    (
        before_login { $($open:ident => $open_handler:path,)* }
        after_login { $($api:ident => $handler:path,)* }
        after_read_barrier { $($admin:ident => $admin_handler:path,)* }
    ) => {
        /// The APIs that a client may use before it has logged in.
        pub(super) const BEFORE_LOGIN: &[ApiKey] = &[$(ApiKey::$open),*];
        /// The APIs of admin clients.
        pub(super) const ADMINISTRATIVE: &[ApiKey] = &[$(ApiKey::$admin),*];
        const AFTER_LOGIN: &[ApiKey] = &[$(ApiKey::$api,)* $(ApiKey::$admin),*];

        /// Runs the request's handler; `None` if the table has none. The futures are boxed, so that an idle connection
        /// has no space reserved for the largest.
        pub(super) async fn handle(call: &Call, login: &mut Login, request: Request) -> Option<Response> {
            match request {
                $(Request::$open(request) => Some(Box::pin($open_handler(call, request, login)).await.into()),)*
                $(Request::$api(request) => Some(Box::pin($handler(call, request)).await.into()),)*
                $(Request::$admin(request) => {
                    // Kafka has no field that marks a response as possibly stale.
                    Box::pin(call.broker.before_read(ReadWait::ThroughElection)).await;
                    Some(Box::pin($admin_handler(call, request)).await.into())
                })*
                _ => None,
            }
        }
    };
}

table! {
    before_login {
        ApiVersions => api_versions,
        SaslHandshake => sasl::handshake,
        SaslAuthenticate => sasl::authenticate,
    }
    after_login {
        // Data.
        Metadata => super::metadata::metadata,
        InitProducerId => super::produce::init_producer_id,
        ListOffsets => super::offsets::list_offsets,
        OffsetForLeaderEpoch => super::offsets::offset_for_leader_epoch,
        DescribeProducers => admin::producers::describe,
        DeleteRecords => super::offsets::delete_records,

        // Groups.
        FindCoordinator => groups::find_coordinator,
        JoinGroup => groups::join_group,
        SyncGroup => groups::sync_group,
        Heartbeat => groups::heartbeat,
        LeaveGroup => groups::leave_group,
        ConsumerGroupHeartbeat => groups::consumer_group_heartbeat,
        OffsetCommit => groups::offset_commit,
        OffsetFetch => groups::offset_fetch,
        OffsetDelete => groups::offset_delete,
        ShareGroupHeartbeat => share::members::heartbeat,

        // Transactions.
        AddPartitionsToTxn => transactions::add_partitions,
        AddOffsetsToTxn => transactions::add_offsets,
        TxnOffsetCommit => groups::txn_offset_commit,
    }
    after_read_barrier {
        // Administration. Requests that change something wait for the barrier too, because they select their targets
        // from this node's catalog.
        ListGroups => groups::list_groups,
        DescribeGroups => groups::describe_groups,
        ConsumerGroupDescribe => groups::consumer_group_describe,
        DeleteGroups => groups::delete_groups,
        ShareGroupDescribe => share::members::describe,
        DescribeShareGroupOffsets => share::offsets::describe,
        AlterShareGroupOffsets => share::offsets::alter,
        DeleteShareGroupOffsets => share::offsets::delete,
        ListTransactions => transactions::admin::list,
        DescribeTransactions => transactions::admin::describe,
        WriteTxnMarkers => transactions::admin::write_markers,
        CreateTopics => admin::topics::create,
        CreatePartitions => admin::topics::grow,
        DeleteTopics => admin::topics::delete,
        DescribeTopicPartitions => admin::topic_partitions::describe,
        DescribeConfigs => admin::configs::describe,
        AlterConfigs => admin::configs::replace,
        IncrementalAlterConfigs => admin::configs::edit,
        ListConfigResources => admin::configs::list,
        AlterPartitionReassignments => admin::placement::reassign,
        ListPartitionReassignments => admin::placement::reassignments,
        ElectLeaders => admin::placement::elect,
        DescribeCluster => admin::cluster::describe,
        DescribeQuorum => admin::cluster::quorum,
        DescribeLogDirs => admin::log_dirs::describe,
        AlterReplicaLogDirs => admin::log_dirs::alter,
        DescribeAcls => admin::acls::describe,
        CreateAcls => admin::acls::create,
        DeleteAcls => admin::acls::delete,
        DescribeClientQuotas => admin::quotas::describe,
        AlterClientQuotas => admin::quotas::alter,
        DescribeUserScramCredentials => admin::passwords::describe,
        AlterUserScramCredentials => admin::passwords::alter,
    }
}

async fn api_versions(call: &Call, request: ApiVersionsRequest, _: &mut Login) -> ApiVersionsResponse {
    if call.version >= 3 && !(is_label(&request.client_software_name) && is_label(&request.client_software_version)) {
        return ApiVersionsResponse { error_code: ErrorCode::INVALID_REQUEST, ..Default::default() };
    }
    let is_librdkafka =
        super::topic_list::is_librdkafka(&request.client_software_name, &request.client_software_version);
    call.is_librdkafka.store(is_librdkafka, std::sync::atomic::Ordering::Relaxed);

    let is_served = |api: &&ApiKey| [STATEFUL, BEFORE_LOGIN, AFTER_LOGIN].iter().any(|apis| apis.contains(api));
    let api_keys = ApiKey::ALL.iter().filter(is_served).map(|api| api.advertised()).collect();
    let mut response = ApiVersionsResponse { api_keys, ..Default::default() };

    for (name, versions) in FEATURES {
        let (min_version, version) = versions.into_inner();
        response.supported_features.push(SupportedFeatureKey { name: name.into(), min_version, max_version: version });
        let finalized =
            FinalizedFeatureKey { name: name.into(), max_version_level: version, min_version_level: version };
        response.finalized_features.push(finalized);
        response.finalized_features_epoch = response.finalized_features.len() as i64;
    }
    response
}

/// The response to an unknown version of ApiVersions. It is sent in version 0, and tells the client which to use.
pub(super) fn unsupported_api_versions() -> Response {
    let api_keys = vec![ApiKey::ApiVersions.advertised()];
    ApiVersionsResponse { error_code: ErrorCode::UNSUPPORTED_VERSION, api_keys, ..Default::default() }.into()
}

/// Kafka's rule for the name and the version of a client's software.
fn is_label(text: &str) -> bool {
    let is_alphanumeric = |c: char| c.is_ascii_alphanumeric();
    text.starts_with(is_alphanumeric)
        && text.ends_with(is_alphanumeric)
        && text.chars().all(|c| is_alphanumeric(c) || matches!(c, '-' | '.'))
}

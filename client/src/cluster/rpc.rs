//! Unary RPCs, by the type of their request. Each stub is called from a plain function here, so that it is compiled
//! once, in this crate, even if a public async function makes the call.

use busbar_proto::{
    limits,
    ops::{
        self, acls_client::AclsClient, monitoring_client::MonitoringClient, placement_client::PlacementClient,
        policies_client::PoliciesClient, queues_client::QueuesClient, restores_client::RestoresClient,
        settings_client::SettingsClient, topics_client::TopicsClient, transactions_client::TransactionsClient,
        users_client::UsersClient,
    },
    v1,
};
use futures::future::BoxFuture;
use tonic::{Response, Status};

use super::{channel::Channel, pool};

/// The request of a unary RPC.
pub(crate) trait Rpc: Sync {
    type Response: Send + 'static;

    /// Sends a copy of the request, once.
    fn send(&self, channel: Channel) -> BoxFuture<'static, Result<Response<Self::Response>, Status>>;
}

macro_rules! rpcs {
    ($($stub:path { $($method:ident($request:ty) -> $response:ty;)+ })+) => {$($(
        impl Rpc for $request {
            type Response = $response;

            fn send(&self, channel: Channel) -> BoxFuture<'static, Result<Response<$response>, Status>> {
                // The lists of all groups and of all transactional ids can be this long.
                let mut stub = $stub(channel).max_decoding_message_size(limits::BATCH_MESSAGE_BYTES_MAX);
                let request = self.clone();
                Box::pin(async move { stub.$method(request).await })
            }
        }
    )+)+};
}

rpcs! {
    pool::admin {
        delete_topic(v1::DeleteTopicRequest) -> v1::DeleteTopicResponse;
        alter_topic(v1::AlterTopicRequest) -> v1::AlterTopicResponse;
        describe_topic(v1::DescribeTopicRequest) -> v1::DescribeTopicResponse;
        list_topics(v1::ListTopicsRequest) -> v1::ListTopicsResponse;
        describe_cluster(v1::DescribeClusterRequest) -> v1::DescribeClusterResponse;
        describe_replicas(v1::DescribeReplicasRequest) -> v1::DescribeReplicasResponse;
        move_partition(v1::MovePartitionRequest) -> v1::MovePartitionResponse;
        drain_node(v1::DrainNodeRequest) -> v1::DrainNodeResponse;
        remove_node(v1::RemoveNodeRequest) -> v1::RemoveNodeResponse;
    }
    pool::broker {
        metadata(v1::MetadataRequest) -> v1::MetadataResponse;
        offsets(v1::OffsetsRequest) -> v1::OffsetsResponse;
        allocate_producer(v1::AllocateProducerRequest) -> v1::AllocateProducerResponse;
        producer_state(v1::ProducerStateRequest) -> v1::ProducerStateResponse;
    }
    pool::keys {
        publish_if(v1::PublishIfRequest) -> v1::PublishIfResponse;
        get_keys(v1::GetKeysRequest) -> v1::GetKeysResponse;
        key_history(v1::KeyHistoryRequest) -> v1::KeyHistoryResponse;
    }
    pool::groups {
        find_group(v1::FindGroupRequest) -> v1::FindGroupResponse;
        list_groups(v1::ListGroupsRequest) -> v1::ListGroupsResponse;
        describe_group(v1::DescribeGroupRequest) -> v1::DescribeGroupResponse;
        watch_readers(v1::WatchReadersRequest) -> v1::WatchReadersResponse;
        reset_group(v1::ResetGroupRequest) -> v1::ResetGroupResponse;
        delete_group(v1::DeleteGroupRequest) -> v1::DeleteGroupResponse;
    }
    AclsClient::new {
        add_acl_rules(ops::AddAclRulesRequest) -> ops::AddAclRulesResponse;
        remove_acl_rules(ops::RemoveAclRulesRequest) -> ops::RemoveAclRulesResponse;
        list_acl_rules(ops::ListAclRulesRequest) -> ops::ListAclRulesResponse;
        check_access(ops::CheckAccessRequest) -> ops::CheckAccessResponse;
        get_access_profile(ops::GetAccessProfileRequest) -> ops::GetAccessProfileResponse;
        read_producer_batches(ops::ReadProducerBatchesRequest) -> ops::ReadProducerBatchesResponse;
    }
    ops::canaries_client::CanariesClient::new {
        report_progress(ops::ReportOutcomesRequest) -> ops::ReportProgressResponse;
        describe_canary(ops::DescribeCanaryRequest) -> ops::DescribeCanaryResponse;
        lift_rollback(ops::LiftRollbackRequest) -> ops::LiftRollbackResponse;
    }
    ops::deliveries_client::DeliveriesClient::new {
        inspect_record(ops::InspectRecordRequest) -> ops::InspectRecordResponse;
        list_scheduled(ops::ListScheduledRequest) -> ops::ListScheduledResponse;
        seal_record(ops::SealRecordRequest) -> ops::SealRecordResponse;
        find_erased(ops::FindErasedRequest) -> ops::FindErasedResponse;
        check_seal(ops::CheckSealRequest) -> ops::CheckSealResponse;
    }
    ops::erasures_client::ErasuresClient::new {
        erase(ops::EraseRequest) -> ops::EraseResponse;
        get_erasure(ops::GetErasureRequest) -> ops::ErasureReceipt;
        list_erasures(ops::ListErasuresRequest) -> ops::ListErasuresResponse;
    }
    ops::kafka_groups_client::KafkaGroupsClient::new {
        describe_kafka_groups(ops::DescribeKafkaGroupsRequest) -> ops::DescribeKafkaGroupsResponse;
    }
    ops::group_offsets_client::GroupOffsetsClient::new {
        skip_record(ops::SkipRecordRequest) -> ops::SkipRecordResponse;
        create_group(ops::CreateGroupRequest) -> ops::CreateGroupResponse;
        set_group_filter(ops::SetGroupFilterRequest) -> ops::SetGroupFilterResponse;
        prepare_replay(ops::PrepareReplayRequest) -> ops::PrepareReplayResponse;
        forget_topic(ops::ForgetTopicRequest) -> ops::ForgetTopicResponse;
        evict_member(ops::EvictMemberRequest) -> ops::EvictMemberResponse;
        lift_evictions(ops::LiftEvictionsRequest) -> ops::LiftEvictionsResponse;
    }
    ops::diagnostics_client::DiagnosticsClient::new {
        list_clients(ops::ListClientsRequest) -> ops::ListClientsResponse;
        get_node_config(ops::GetNodeConfigRequest) -> ops::GetNodeConfigResponse;
        get_node_report(ops::GetNodeReportRequest) -> ops::GetNodeReportResponse;
        get_log_level(ops::GetLogLevelRequest) -> ops::LogLevelStatus;
        set_log_level(ops::SetLogLevelRequest) -> ops::LogLevelStatus;
    }
    MonitoringClient::new {
        get_readiness(ops::GetReadinessRequest) -> ops::GetReadinessResponse;
        get_versions(ops::GetVersionsRequest) -> ops::GetVersionsResponse;
    }
    PlacementClient::new {
        describe_placement(ops::DescribePlacementRequest) -> ops::DescribePlacementResponse;
        list_racks(ops::ListRacksRequest) -> ops::ListRacksResponse;
        rebalance(ops::RebalanceRequest) -> ops::RebalanceResponse;
        cancel_rebalance(ops::CancelRebalanceRequest) -> ops::CancelRebalanceResponse;
        cancel_move(ops::CancelMoveRequest) -> ops::CancelMoveResponse;
        undrain_node(ops::UndrainNodeRequest) -> ops::UndrainNodeResponse;
        unpin(ops::UnpinRequest) -> ops::UnpinResponse;
    }
    PoliciesClient::new {
        apply_policies(ops::ApplyPoliciesRequest) -> ops::PolicyChanges;
        rollback_policy(ops::RollbackPolicyRequest) -> ops::PolicyChanges;
        delete_policy(ops::DeletePolicyRequest) -> ops::PolicyChanges;
        list_policies(ops::ListPoliciesRequest) -> ops::ListPoliciesResponse;
        get_policy_history(ops::GetPolicyHistoryRequest) -> ops::GetPolicyHistoryResponse;
        await_policy_revision(ops::AwaitPolicyRevisionRequest) -> ops::AwaitPolicyRevisionResponse;
        list_policy_clients(ops::ListPolicyClientsRequest) -> ops::ListPolicyClientsResponse;
    }
    QueuesClient::new {
        worker_heartbeat(ops::WorkerHeartbeatRequest) -> ops::WorkerHeartbeatResponse;
        describe_queue(ops::DescribeQueueRequest) -> ops::DescribeQueueResponse;
        get_queue_settings(ops::GetQueueSettingsRequest) -> ops::GetQueueSettingsResponse;
        set_queue_settings(ops::SetQueueSettingsRequest) -> ops::SetQueueSettingsResponse;
    }
    RestoresClient::new {
        list_restores(ops::ListRestoresRequest) -> ops::ListRestoresResponse;
        purge_deleted(ops::PurgeDeletedRequest) -> ops::PurgeDeletedResponse;
        restore(ops::RestoreRequest) -> ops::StartRestoreResponse;
        take_over_bucket(ops::TakeOverBucketRequest) -> ops::TakeOverBucketResponse;
        upload_all(ops::UploadAllRequest) -> ops::UploadAllResponse;
        describe_backup(ops::DescribeBackupRequest) -> ops::DescribeBackupResponse;
    }
    SettingsClient::new {
        apply_settings(ops::ApplySettingsRequest) -> ops::ApplySettingsResponse;
        export_settings(ops::ExportSettingsRequest) -> ops::ExportSettingsResponse;
    }
    TopicsClient::new {
        create_topic_with_defaults(ops::CreateTopicWithDefaultsRequest) -> v1::CreateTopicResponse;
        describe_topic_configs(ops::DescribeTopicConfigsRequest) -> ops::TopicConfigList;
        alter_topic_configs(ops::AlterTopicConfigsRequest) -> ops::TopicConfigList;
        get_remote_status(ops::GetRemoteStatusRequest) -> ops::GetRemoteStatusResponse;
        check_topic_change(ops::CheckTopicChangeRequest) -> ops::CheckTopicChangeResponse;
        grow_topic(ops::GrowTopicRequest) -> ops::GrowTopicResponse;
        rename_topic(ops::RenameTopicRequest) -> ops::RenameTopicResponse;
        get_partition_counts(ops::GetPartitionCountsRequest) -> ops::GetPartitionCountsResponse;
        trim_topic(ops::TrimTopicRequest) -> ops::TrimTopicResponse;
        list_partition_sets(ops::ListPartitionSetsRequest) -> ops::ListPartitionSetsResponse;
        link_topic(ops::LinkTopicRequest) -> ops::LinkTopicResponse;
        list_topic_links(ops::ListTopicLinksRequest) -> ops::ListTopicLinksResponse;
        announce_discard(ops::AnnounceDiscardRequest) -> ops::AnnounceDiscardResponse;
        list_topic_ancestors(ops::ListTopicAncestorsRequest) -> ops::ListTopicAncestorsResponse;
    }
    TransactionsClient::new {
        init_transactions(ops::InitTransactionsRequest) -> ops::NextTransaction;
        commit_in_transaction(ops::CommitInTransactionRequest) -> ops::CommitInTransactionResponse;
        end_transaction(ops::EndTransactionRequest) -> ops::NextTransaction;
        resolve_transaction(ops::TransactionName) -> ops::ResolveTransactionResponse;
        list_transactions(ops::ListTransactionsRequest) -> ops::ListTransactionsResponse;
        describe_transaction(ops::DescribeTransactionRequest) -> ops::TransactionDescription;
        abort_transaction(ops::AbortTransactionRequest) -> ops::AbortTransactionResponse;
        get_stable_offsets(ops::GetStableOffsetsRequest) -> ops::GetStableOffsetsResponse;
        list_stable_offsets(ops::ListStableOffsetsRequest) -> ops::ListStableOffsetsResponse;
    }
    UsersClient::new {
        create_user(ops::CreateUserRequest) -> ops::CreateUserResponse;
        list_users(ops::ListUsersRequest) -> ops::ListUsersResponse;
        rotate_user_token_with_overlap(ops::RotateUserTokenWithOverlapRequest) -> ops::RotateUserTokenResponse;
        delete_user(ops::DeleteUserRequest) -> ops::DeleteUserResponse;
        who_am_i(ops::WhoAmIRequest) -> ops::WhoAmIResponse;
    }
}

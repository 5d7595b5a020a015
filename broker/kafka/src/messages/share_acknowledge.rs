//! ShareAcknowledge, API key 79.

use super::share_fetch::{AcknowledgementBatch, LeaderIdAndEpoch, NodeEndpoint};
use crate::{ErrorCode, Uuid};

structs! {
    ShareAcknowledgeRequest {
        group_id: Option<String> [..],
        member_id: Option<String> [..] = Some(String::new()),
        share_session_epoch: i32 [..],
        is_renew_ack: bool [2..],
        topics: Vec<AcknowledgeTopic> [..],
    }

    AcknowledgeTopic {
        topic_id: Uuid [..],
        partitions: Vec<AcknowledgePartition> [..],
    }

    AcknowledgePartition {
        partition_index: i32 [..],
        acknowledgement_batches: Vec<AcknowledgementBatch> [..],
    }

    ShareAcknowledgeResponse {
        throttle_time_ms: i32 [..],
        error_code: ErrorCode [..],
        error_message: Option<String> [..],
        acquisition_lock_timeout_ms: i32 [2..],
        responses: Vec<TopicResponse> [..],
        node_endpoints: Vec<NodeEndpoint> [..],
    }

    TopicResponse {
        topic_id: Uuid [..],
        partitions: Vec<PartitionData> [..],
    }

    PartitionData {
        partition_index: i32 [..],
        error_code: ErrorCode [..],
        error_message: Option<String> [..],
        current_leader: LeaderIdAndEpoch [..],
    }
}

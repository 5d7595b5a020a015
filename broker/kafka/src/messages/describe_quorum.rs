//! DescribeQuorum, API key 55.

use crate::{ErrorCode, Uuid};

structs! {
    DescribeQuorumRequest {
        topics: Vec<QuorumRequestTopic> [..],
    }

    QuorumRequestTopic {
        topic_name: String [..],
        partitions: Vec<QuorumRequestPartition> [..],
    }

    QuorumRequestPartition {
        partition_index: i32 [..],
    }

    DescribeQuorumResponse {
        error_code: ErrorCode [..],
        error_message: Option<String> [2..],
        topics: Vec<QuorumTopic> [..],
        nodes: Vec<QuorumNode> [2..],
    }

    QuorumTopic {
        topic_name: String [..],
        partitions: Vec<QuorumPartition> [..],
    }

    QuorumPartition {
        partition_index: i32 [..],
        error_code: ErrorCode [..],
        error_message: Option<String> [2..],
        leader_id: i32 [..],
        leader_epoch: i32 [..],
        high_watermark: i64 [..],
        current_voters: Vec<ReplicaState> [..],
        observers: Vec<ReplicaState> [..],
    }

    ReplicaState {
        replica_id: i32 [..],
        replica_directory_id: Uuid [2..],
        log_end_offset: i64 [..],
        last_fetch_timestamp: i64 [1..] = -1,
        last_caught_up_timestamp: i64 [1..] = -1,
    }

    QuorumNode {
        node_id: i32 [..],
        listeners: Vec<QuorumListener> [..],
    }

    QuorumListener {
        name: String [..],
        host: String [..],
        port: u16 [..],
    }
}

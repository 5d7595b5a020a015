//! DescribeQuorum, API key 55.

use crate::ErrorCode;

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
        topics: Vec<QuorumTopic> [..],
    }

    QuorumTopic {
        topic_name: String [..],
        partitions: Vec<QuorumPartition> [..],
    }

    QuorumPartition {
        partition_index: i32 [..],
        error_code: ErrorCode [..],
        leader_id: i32 [..],
        leader_epoch: i32 [..],
        high_watermark: i64 [..],
        current_voters: Vec<ReplicaState> [..],
        observers: Vec<ReplicaState> [..],
    }

    ReplicaState {
        replica_id: i32 [..],
        log_end_offset: i64 [..],
        last_fetch_timestamp: i64 [1..] = -1,
        last_caught_up_timestamp: i64 [1..] = -1,
    }
}

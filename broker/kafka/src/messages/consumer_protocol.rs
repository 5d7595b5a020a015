//! What consumers put in the opaque bytes of JoinGroup and SyncGroup: see [`Embedded`](crate::Embedded).

use bytes::Bytes;

structs! {
    ConsumerProtocolSubscription {
        topics: Vec<String> [..],
        user_data: Option<Bytes> [..],
        owned_partitions: Vec<TopicPartition> [1..],
        generation_id: i32 [2..] = -1,
        rack_id: Option<String> [3..],
    }

    TopicPartition {
        topic: String [..],
        partitions: Vec<i32> [..],
    }

    ConsumerProtocolAssignment {
        assigned_partitions: Vec<TopicPartition> [..],
        user_data: Option<Bytes> [..],
    }
}

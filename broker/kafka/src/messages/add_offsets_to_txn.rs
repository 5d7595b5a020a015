//! AddOffsetsToTxn, API key 25.

use crate::ErrorCode;

structs! {
    AddOffsetsToTxnRequest {
        transactional_id: String [..],
        producer_id: i64 [..],
        producer_epoch: i16 [..],
        group_id: String [..],
    }

    AddOffsetsToTxnResponse {
        throttle_time_ms: i32 [..],
        error_code: ErrorCode [..],
    }
}

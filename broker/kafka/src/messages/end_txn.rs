//! EndTxn, API key 26.

use crate::ErrorCode;

structs! {
    EndTxnRequest {
        transactional_id: String [..],
        producer_id: i64 [..],
        producer_epoch: i16 [..],
        committed: bool [..],
    }

    EndTxnResponse {
        throttle_time_ms: i32 [..],
        error_code: ErrorCode [..],
        producer_id: i64 [5..] = -1,
        producer_epoch: i16 [5..] = -1,
    }
}

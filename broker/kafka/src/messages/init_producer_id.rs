//! InitProducerId, API key 22.

use crate::ErrorCode;

structs! {
    InitProducerIdRequest {
        transactional_id: Option<String> [..] = Some(String::new()),
        transaction_timeout_ms: i32 [..],
        producer_id: i64 [3..] = -1,
        producer_epoch: i16 [3..] = -1,
    }

    InitProducerIdResponse {
        throttle_time_ms: i32 [..],
        error_code: ErrorCode [..],
        producer_id: i64 [..] = -1,
        producer_epoch: i16 [..],
    }
}

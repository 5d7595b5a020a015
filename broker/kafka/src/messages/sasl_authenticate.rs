//! SaslAuthenticate, API key 36.

use crate::{ErrorCode, Secret};

structs! {
    SaslAuthenticateRequest {
        auth_bytes: Secret [..],
    }

    SaslAuthenticateResponse {
        error_code: ErrorCode [..],
        error_message: Option<String> [..] = Some(String::new()),
        auth_bytes: Secret [..],
        session_lifetime_ms: i64 [1..],
    }
}

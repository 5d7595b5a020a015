//! SaslHandshake, API key 17.

use crate::ErrorCode;

structs! {
    SaslHandshakeRequest {
        mechanism: String [..],
    }

    SaslHandshakeResponse {
        error_code: ErrorCode [..],
        mechanisms: Vec<String> [..],
    }
}

//! Credentials that expire or are revoked end a whole stream, with a status, and never just one of its elements. A
//! client recognizes the status and opens another stream with a new token.

use busbar_proto::{ErrorCode, Refusal};

/// Whether `refusal` says that the caller's credentials are no longer valid.
pub fn ends_stream(refusal: &Refusal) -> bool {
    matches!(refusal.error_code(), Some(ErrorCode::BadCredentials | ErrorCode::ExpiredCredentials))
}

/// Returns the result of one element's check. Never resolves if the stream's guard is about to end the stream.
///
/// The guard is a future that runs beside the stream's work and checks the credentials periodically. The guard finds
/// the same refusal and drops the work, so the wait here does not last.
pub async fn unless_stream_ends<T>(checked: Result<T, Refusal>) -> Result<T, Refusal> {
    if checked.as_ref().is_err_and(ends_stream) {
        std::future::pending::<()>().await;
    }
    checked
}

//! The status of a message that is too large. gRPC specifies `RESOURCE_EXHAUSTED`, and tonic gives `OUT_OF_RANGE`.
//! Busbar's own `OUT_OF_RANGE` always has details, which tells the two apart.

use tonic::{Code, Status, codegen::http::HeaderMap};

/// Corrects an error of a request stream.
pub(crate) fn correct_status(status: Status) -> Status {
    match status.code() {
        Code::OutOfRange if status.details().is_empty() => Status::resource_exhausted(status.message()),
        _ => status,
    }
}

/// Corrects the headers of a call that failed before its handler ran.
pub(super) fn correct_headers(headers: &mut HeaderMap) {
    if Status::from_header_map(headers).is_some_and(|status| correct_status(status).code() == Code::ResourceExhausted) {
        headers.insert(Status::GRPC_STATUS, (Code::ResourceExhausted as i32).into());
    }
}

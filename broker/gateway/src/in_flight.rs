//! The limit on requests in flight. It is below the port's limit on connections, so that probes always find a slot.

use axum::{
    body::Body,
    extract::{Request, State},
    middleware::Next,
    response::{IntoResponse as _, Response},
};
use busbar_client::Reason;
use http_body_util::BodyExt as _;

use crate::{problem::Problem, state::Gateway};

pub(crate) async fn limit(State(gateway): State<Gateway>, request: Request, next: Next) -> Response {
    let Ok(permit) = gateway.requests.clone().try_acquire_owned() else {
        let limit = gateway.options.requests_max;
        let detail = format!("this node has its limit of {limit} HTTP requests and streams in flight");
        return Problem::new(Reason::Overloaded, detail).into_response();
    };
    // The body owns the permit, so a stream counts until it ends.
    let holding = move |error| {
        let _ = &permit;
        error
    };
    next.run(request).await.map(|body| Body::new(body.map_err(holding)))
}

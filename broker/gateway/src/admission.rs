//! What every request passes: the defence against other sites' pages, the check of its options, the limit on requests
//! in flight, and the budget for responses. All share one middleware, because each middleware costs about as much as a
//! publish's handler.

use std::sync::Arc;

use axum::{
    body::{Body, HttpBody as _, to_bytes},
    extract::{Request, State},
    middleware::Next,
    response::{IntoResponse as _, Response},
};
use busbar_client::{Reason, Staleness};
use http_body_util::BodyExt as _;

use crate::{
    browser,
    options::Operations,
    problem::Problem,
    read::Reconnect,
    response_budget::{ResponseBudget, SMALL_BYTES},
    staleness,
    state::Gateway,
};

pub(crate) async fn admit(
    State((gateway, operations)): State<(Gateway, Arc<Operations>)>,
    request: Request,
    next: Next,
) -> Response {
    // A browser's `EventSource` gives up for good on any status but 200. So for such a request, `Reconnect` turns a
    // retryable error into an event, including the refusal for overload in `serve`.
    let reconnect = Reconnect::of(&request);
    let mut response = serve(&gateway, &operations, request, next).await.into_response();
    if let Some(reconnect) = reconnect {
        response = reconnect.apply(response).await;
    }
    browser::protect(response.headers_mut());
    response
}

async fn serve(gateway: &Gateway, operations: &Operations, request: Request, next: Next) -> Result<Response, Problem> {
    browser::check(request.method(), request.headers(), &gateway.options.browser_hosts)?;

    // The limit is below the port's limit on connections, so that probes always find a slot.
    let permit = gateway.requests.clone().try_acquire_owned().map_err(|_| {
        let limit = gateway.options.requests_max;
        let detail = format!("this node has its limit of {limit} HTTP requests and streams in flight");
        Problem::new(Reason::Overloaded, detail)
    })?;

    let request = operations.check(gateway, request).await?;
    let may_refuse = request.method().is_safe();
    // The tracker notes whether a broker has answered one of the handler's calls without a quorum's confirmation.
    let reads = Staleness::default();
    let mut response = reads.track(next.run(request)).await;
    if reads.is_possibly_stale() {
        response = staleness::mark(response).await?;
    }

    let is_complete = response.body().size_hint().exact().is_some();
    if is_complete {
        return count(&gateway.documents, response, may_refuse).await;
    }

    // A stream must count as in flight until it ends. This closure changes no error: it only makes the body own the
    // permit.
    let holding = move |error| {
        let _ = &permit;
        error
    };
    Ok(response.map(|body| Body::new(body.map_err(holding))))
}

/// Charges a large, complete response to `budget` until it is written. `may_refuse` is false if the request may have
/// changed something: the client must learn that result even while the budget is spent.
async fn count(budget: &ResponseBudget, response: Response, may_refuse: bool) -> Result<Response, Problem> {
    if response.body().size_hint().lower() <= SMALL_BYTES as u64 {
        return Ok(response);
    }
    if may_refuse {
        budget.require_room()?;
    }

    let (head, body) = response.into_parts();
    let bytes = to_bytes(body, usize::MAX).await.map_err(|error| Problem::new(Reason::Internal, error))?;
    Ok(Response::from_parts(head, budget.charge(bytes.len()).attach(bytes).into()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn unread_responses_keep_out_only_large_ones_that_report_no_change() {
        let budget = ResponseBudget::new(SMALL_BYTES);
        let respond = |bytes, may_refuse| count(&budget, vec![0_u8; bytes].into_response(), may_refuse);
        let unread = respond(SMALL_BYTES + 1, true).await.unwrap();
        assert_eq!(respond(SMALL_BYTES + 1, true).await.unwrap_err().reason(), Reason::Overloaded);
        assert!(respond(SMALL_BYTES, true).await.is_ok());
        assert!(respond(SMALL_BYTES + 1, false).await.is_ok());
        drop(unread);
        assert!(respond(SMALL_BYTES + 1, true).await.is_ok());
    }
}

//! Who holds a lock: once, or at each change.

use axum::{extract::State, http::HeaderMap, response::Response};
use busbar_views::keys::LockState;

use super::{
    path::{KeyEncoding, KeyPath, KeySegments},
    stream,
};
use crate::{caller::Caller, extract::Json, problem::Problem, state::Gateway};

/// Get the holder of a lock
///
/// One read can't tell that a holder has died, so it names that holder until another takes over; `watch_holder` can
/// tell. If the key holds something other than a lock, the status is 409.
#[utoipa::path(
    get,
    path = "/v1/topics/{topic}/keys/{key}/holder",
    tag = "keys",
    params(KeySegments, KeyEncoding),
    responses((status = OK, description = "The holder, which is null if the lock is free.", body = LockState))
)]
pub(super) async fn get_holder(
    caller: Caller,
    State(gateway): State<Gateway>,
    path: KeyPath,
) -> Result<Json<LockState>, Problem> {
    let lock = caller.client().keys(&path.topic).lock(&path.key);
    Ok(Json(gateway.documents.batches().scope(lock.holder()).await?.into()))
}

/// Watch who holds a lock
///
/// The response never ends. It has a `LockState` at once, and another whenever the holder changes, as JSON lines or
/// unnamed Server-Sent Events. The holder is also null once its lease has passed without a renewal. A holder that lasts
/// only a fraction of a second may be left out. A failure comes as in `watch_keys`.
#[utoipa::path(
    get,
    path = "/v1/topics/{topic}/keys/{key}/holder/watch",
    tag = "keys",
    params(KeySegments, KeyEncoding),
    responses((status = OK, description = "The holders.", content(("application/x-ndjson"), ("text/event-stream"))))
)]
pub(super) async fn watch_holder(
    caller: Caller,
    State(gateway): State<Gateway>,
    path: KeyPath,
    headers: HeaderMap,
) -> Result<Response, Problem> {
    let lock = caller.client().keys(&path.topic).lock(&path.key);
    // The watch waits through outages. This read lets the status tell of one, and of any other problem.
    gateway.documents.batches().scope(lock.holder()).await?;

    let mut holders = lock.watch();
    Ok(stream::respond(caller, gateway, &headers, move |events| async move {
        loop {
            match holders.next().await {
                Ok(holder) => events.send_document(&LockState::from(holder)).await,
                Err(error) => return Problem::from(error),
            }
        }
    }))
}

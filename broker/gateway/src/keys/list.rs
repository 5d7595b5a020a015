//! Lists the keys with a prefix, in pages.

use axum::{extract::State, response::Response};
use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use serde::Serialize;
use utoipa::ToSchema;

use super::{
    documents::{VersionedRecord, payload_bytes},
    path::{Prefix, PrefixQuery, from_base64},
};
use crate::{
    caller::Caller,
    extract::{Path, Query},
    paging::Paging,
    problem::Problem,
    response_budget::SMALL_BYTES,
    state::Gateway,
};

/// The records of a page. The list reads as much ahead, and both must fit into what a turn of the budget allows.
const PAGE_BYTES: usize = 1 << 20;

/// A part of the keys with a prefix.
#[derive(Serialize, ToSchema)]
struct KeyPage {
    /// Each key's current record, ordered by key.
    items: Vec<VersionedRecord>,
    /// The value of `after` for the next page; null on the last one.
    #[schema(required)]
    next: Option<String>,
}

/// List the keys with a prefix, with their records
///
/// A page reflects every write that was acknowledged before the request. It may have fewer keys than `limit` although
/// another page follows. Each request reads the whole topic, so use `watch_keys` instead of polling.
#[utoipa::path(
    get,
    path = "/v1/topics/{topic}/keys",
    tag = "keys",
    params(("topic" = String, Path, description = "A topic with a key index."), PrefixQuery, Paging),
    responses((status = OK, description = "The page.", body = KeyPage))
)]
pub(super) async fn list_keys(
    caller: Caller,
    State(gateway): State<Gateway>,
    Path(topic): Path<String>,
    Prefix(prefix): Prefix,
    Query(paging): Query<Paging>,
) -> Result<Response, Problem> {
    let mut list = caller.client().keys(&topic).list(prefix).memory_bytes(PAGE_BYTES);
    if let Some(after) = paging.after.as_deref().filter(|after| !after.is_empty()) {
        let key = from_base64(after.as_bytes()).map_err(|_| Problem::invalid("after must be the `next` of a page"))?;
        list = list.after(key);
    }

    let reading = gateway.read_batches.scope(list.page(paging.limit()?));
    let page = gateway.documents.read_page(reading).await??;
    if payload_bytes(&page.records) > SMALL_BYTES {
        gateway.documents.require_room()?;
    }

    let items = page.records.iter().map(VersionedRecord::of).collect();
    Ok(gateway.documents.respond(KeyPage { items, next: page.next_after.as_deref().map(cursor) }))
}

/// The key in base64. An empty cursor would stand for the first page, so the empty key is `=`.
fn cursor(key: &[u8]) -> String {
    if key.is_empty() { "=".to_owned() } else { URL_SAFE_NO_PAD.encode(key) }
}

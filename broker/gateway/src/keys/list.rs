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

    // A key whose tombstone is read later takes a place in the client's page until then. So the client keeps as many
    // keys as fit, or a few deleted ones would leave a small page empty.
    let limit = paging.limit()?;
    let reading = gateway.read_batches.scope(list.page(usize::MAX));
    let page = gateway.documents.read_page(reading).await??;
    let (records, rest) = page.records.split_at(limit.min(page.records.len()));
    let last_key = if rest.is_empty() { page.next_after.as_ref() } else { records.last().and_then(|last| last.key()) };
    if payload_bytes(records) > SMALL_BYTES {
        gateway.documents.require_room()?;
    }

    let items = records.iter().map(VersionedRecord::of).collect();
    Ok(gateway.documents.respond(KeyPage { items, next: last_key.map(|key| cursor(key)) }))
}

/// The key in base64. An empty cursor would stand for the first page, so the empty key is `=`.
fn cursor(key: &[u8]) -> String {
    if key.is_empty() { "=".to_owned() } else { URL_SAFE_NO_PAD.encode(key) }
}

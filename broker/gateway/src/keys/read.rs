//! Reads a key: its value as bytes, its record as JSON, and its history in pages.

use axum::{
    extract::State,
    http::{
        HeaderMap, HeaderName, StatusCode,
        header::{CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE},
    },
    response::{IntoResponse as _, Response},
};
use busbar_client::{KeyRecord, Reason, Version, internal};
use busbar_views::keys::state_text;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use super::{
    documents::{VersionedRecord, payload_bytes},
    entity_tag,
    path::{KeyEncoding, KeyPath, KeySegments},
    preconditions::{PreconditionHeaders, Preconditions},
};
use crate::{
    caller::Caller, events, extract::Query, paging::Paging, problem::Problem, publish::input::KEY_EXPIRES_AT,
    response_budget::SMALL_BYTES, state::Gateway,
};

/// Keeps a value from running as a page, and other sites' pages from embedding it.
const ISOLATION: [(HeaderName, &str); 2] = [
    (CONTENT_SECURITY_POLICY, "default-src 'none'; frame-ancestors 'none'; sandbox"),
    (HeaderName::from_static("cross-origin-resource-policy"), "same-origin"),
];

/// A proxy that compresses a response makes its tag weak, and so useless for `If-Match`.
const UNCHANGED: [(HeaderName, &str); 1] = [(CACHE_CONTROL, "no-store, no-transform")];

/// A part of a key's history.
#[derive(Serialize, ToSchema)]
struct KeyHistory {
    items: Vec<VersionedRecord>,
    /// The value of `after` for the next page; null on the last one.
    #[schema(required)]
    next: Option<String>,
    /// Null if the key is absent.
    #[schema(required)]
    current_version: Option<String>,
    /// The partition's first stored offset. Above 0, retention or a trim may have removed the history's start. A copy
    /// of a topic that had lost records reports at least 1.
    log_start: u64,
    /// Whether the topic is compacted, so that the history has only the key's last record.
    compacted: bool,
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub(super) struct HistoryOrder {
    /// By default the oldest record comes first.
    newest_first: Option<bool>,
}

/// Get a key's value
///
/// In a generated client, use `get_key`.
///
/// The response reflects every publish that was acknowledged before the request. Its type is `application/json` or
/// `text/plain` if the record's `content-type` says so. An absent key has the status 404 and the code `NOT_FOUND`.
/// If the key expires, `Busbar-Key-Expires-At` has the time in milliseconds since the Unix epoch.
#[utoipa::path(
    get,
    path = "/v1/topics/{topic}/keys/{key}",
    tag = "keys",
    params(KeySegments, KeyEncoding, PreconditionHeaders),
    responses(
        (status = OK, description = "The value. `ETag` has its version.", content(("application/octet-stream"))),
        (status = NOT_MODIFIED, description = "The key has a version of `If-None-Match`."),
    )
)]
pub(super) async fn get_value(
    caller: Caller,
    State(gateway): State<Gateway>,
    path: KeyPath,
    headers: HeaderMap,
) -> Result<Response, Problem> {
    get(&caller, &gateway, &path, &headers, |record| {
        // A copy, because the value may share its buffer with the records of other requests.
        let value = Bytes::copy_from_slice(record.value());
        let content_type = inert_type(record.header(events::CONTENT_TYPE).map(|stated| &stated[..]), &value);
        Ok((ISOLATION, [(CONTENT_TYPE, content_type)], value).into_response())
    })
    .await
}

/// Get a key's last record and its version, in JSON
///
/// The response reflects every publish that was acknowledged before the request. An absent key has the status 404 and
/// the code `NOT_FOUND`.
#[utoipa::path(
    get,
    path = "/v1/topics/{topic}/keys/{key}/record",
    tag = "keys",
    params(KeySegments, KeyEncoding, PreconditionHeaders),
    responses(
        (status = OK, description = "The record.", body = VersionedRecord),
        (status = NOT_MODIFIED, description = "The key has a version of `If-None-Match`."),
    )
)]
pub(super) async fn get_key(
    caller: Caller,
    State(gateway): State<Gateway>,
    path: KeyPath,
    headers: HeaderMap,
) -> Result<Response, Problem> {
    get(&caller, &gateway, &path, &headers, |record| Ok(gateway.documents.respond(VersionedRecord::of(record)))).await
}

async fn get(
    caller: &Caller,
    gateway: &Gateway,
    path: &KeyPath,
    headers: &HeaderMap,
    represent: impl FnOnce(&KeyRecord) -> Result<Response, Problem>,
) -> Result<Response, Problem> {
    let preconditions = Preconditions::parse(headers)?;
    // This read needs no turn: the client joins the reads of a partition into a few requests of limited size.
    let keys = caller.client().keys(&path.topic);
    let found = gateway.documents.batches().scope(keys.get(&path.key)).await?;
    // Preconditions apply only to a request that would succeed without them.
    let record = found.ok_or_else(|| Problem::not_found(state_text(&path.key, None)))?;

    let current = Some(record.version());
    if !preconditions.passes_if_match(current) {
        return Err(preconditions.mismatch(state_text(&path.key, current), current));
    }
    let is_known = !preconditions.hold_for(current);
    if !is_known && internal::payload_bytes(&record) > SMALL_BYTES {
        gateway.documents.require_room()?;
    }
    let response = if is_known { StatusCode::NOT_MODIFIED.into_response() } else { represent(&record)? };
    let expiry = record.key_expires_at_ms().map(|time_ms| [(KEY_EXPIRES_AT, time_ms.to_string())]);
    Ok((entity_tag(record.version()), UNCHANGED, expiry, response).into_response())
}

/// A type under which no browser runs or renders a value. A publisher chooses the stated type, and the console shares
/// this origin, so the result is never the publisher's text.
fn inert_type(stated: Option<&[u8]>, value: &[u8]) -> &'static str {
    let media_type = stated.and_then(|stated| stated.split(|&byte| byte == b';').next()).unwrap_or_default();
    match &media_type.trim_ascii().to_ascii_lowercase()[..] {
        b"application/json" => "application/json",
        b"text/plain" if str::from_utf8(value).is_ok() => "text/plain; charset=utf-8",
        _ => "application/octet-stream",
    }
}

/// List a key's stored records, with tombstones
///
/// A page of large records has fewer than `limit`. A key without records has an empty list.
#[utoipa::path(
    get,
    path = "/v1/topics/{topic}/keys/{key}/history",
    tag = "keys",
    params(KeySegments, KeyEncoding, Paging, HistoryOrder),
    responses((status = OK, description = "The page.", body = KeyHistory))
)]
pub(super) async fn get_key_history(
    caller: Caller,
    State(gateway): State<Gateway>,
    path: KeyPath,
    Query(paging): Query<Paging>,
    Query(order): Query<HistoryOrder>,
) -> Result<Response, Problem> {
    let after = paging.after.as_deref().filter(|after| !after.is_empty()).map(str::parse::<Version>).transpose();
    let after = after.map_err(|_| Problem::invalid("after must be the `next` of a page, or a version"))?;

    let history = caller.client().keys(&path.topic).history(&path.key).page_size(paging.limit()?);
    let history = match (order.newest_first == Some(true), after) {
        (true, Some(after)) => history.newest_first().before_offset(after.offset()),
        (true, None) => history.newest_first(),
        (false, Some(after)) => history.from_offset(after.offset().saturating_add(1)),
        (false, None) => history,
    };
    let mut history = gateway.documents.in_turns(history);
    let page = gateway.documents.batches().scope(history.next_page()).await?;
    let page = page.ok_or_else(|| Problem::new(Reason::Internal, "the history has no page"))?;

    let found = page.records.first().map(KeyRecord::version).or(page.current);
    if after.zip(found).is_some_and(|(after, found)| after.incarnation() != found.incarnation()) {
        let detail = "after is from a topic that was deleted, restored or recovered since: start again without it";
        return Err(Problem::new(Reason::OffsetOutOfRange, detail));
    }
    if payload_bytes(&page.records) > SMALL_BYTES {
        gateway.documents.require_room()?;
    }

    Ok(gateway.documents.respond(KeyHistory {
        items: page.records.iter().map(VersionedRecord::of).collect(),
        next: page.records.last().filter(|_| page.has_more).map(|last| last.version().to_string()),
        current_version: page.current.map(|version| version.to_string()),
        log_start: page.log_start,
        compacted: page.is_compacted,
    }))
}

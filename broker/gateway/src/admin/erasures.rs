//! Erasures and their receipts. Keys travel only in a body, because proxies log URLs.

use busbar_client::Erase;
use busbar_views::erasure::{self, ErasedRange, ErasureReceipt, ErasureStart, ErasureSummary};
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};
use utoipa_axum::{router::OpenApiRouter, routes};

use super::{PageInfo, number_key, page};
use crate::{
    caller::Caller,
    extract::{Json, Path, Query},
    keys::from_base64,
    paging::Paging,
    problem::Problem,
    state::Gateway,
};

pub(super) fn router() -> OpenApiRouter<Gateway> {
    OpenApiRouter::new().routes(routes!(erase_records)).routes(routes!(list_erasures)).routes(routes!(get_erasure))
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Path)]
struct ErasedPath {
    /// The topic's name, also in the trash, or the id of a deleted topic.
    #[param(pattern = "^[a-zA-Z0-9._-]{1,249}$", example = "orders")]
    topic: String,
}

/// A request has either keys or ranges.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct NewErasure {
    /// Erase all records of these keys, in every partition.
    #[schema(max_items = 10_000)]
    keys: Option<Vec<String>>,
    /// Further keys, in base64.
    #[schema(max_items = 10_000)]
    keys_base64: Option<Vec<String>>,
    /// Erase the records at these offsets.
    #[schema(max_items = 4_096)]
    ranges: Option<Vec<ErasedRange>>,
    /// Report the topics that would be changed, and change nothing.
    dry_run: Option<bool>,
}

impl NewErasure {
    fn into_records(self) -> Result<Erase, Problem> {
        let mut keys: Vec<Vec<u8>> = self.keys.into_iter().flatten().map(String::into_bytes).collect();
        for (index, encoded) in self.keys_base64.into_iter().flatten().enumerate() {
            let invalid = |_| Problem::invalid(format_args!("keys_base64[{index}] is not base64"));
            keys.push(from_base64(encoded.as_bytes()).map_err(invalid)?);
        }

        let ranges = self.ranges.unwrap_or_default();
        let records = match (keys.is_empty(), ranges.is_empty()) {
            (false, true) => Erase::keys(keys),
            (true, false) => Erase::ranges(ranges.into_iter().map(|range| (range.partition, range.start..range.end))),
            (true, true) => return Err(Problem::invalid("the body names no record: add keys or ranges")),
            (false, false) => return Err(Problem::invalid("the body has keys and ranges: send a request for each")),
        };
        Ok(if self.dry_run == Some(true) { records.dry_run() } else { records })
    }
}

/// Permanently erase records, by key or by offset
///
/// This also erases their copies in the topics that this one owns. The response comes once the records are hidden. Their
/// bytes are gone when the receipt is `complete`.
#[utoipa::path(post, path = "/v1/topics/{topic}/erasures", tag = "topics", params(ErasedPath),
    request_body = NewErasure,
    responses((status = OK, description = "The erasure's id, and the topics that it changes.", body = ErasureStart)))]
async fn erase_records(
    caller: Caller,
    Path(ErasedPath { topic }): Path<ErasedPath>,
    Json(wanted): Json<NewErasure>,
) -> Result<Json<ErasureStart>, Problem> {
    let records = wanted.into_records()?;
    let admin = caller.client().admin();
    let topic = admin.find_topic_id(&topic).await?;
    Ok(Json(erasure::start(&admin, topic, records).await?))
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct ErasureFilter {
    /// Only the erasures of this topic.
    #[param(pattern = "^[a-zA-Z0-9._-]{1,249}$")]
    topic: Option<String>,
}

#[derive(Serialize, ToSchema)]
struct ErasureList {
    erasures: Vec<ErasureSummary>,
    #[serde(flatten)]
    page: PageInfo,
}

/// List the erasures
#[utoipa::path(get, path = "/v1/erasures", tag = "topics", params(ErasureFilter, Paging),
    responses((status = OK, description = "The erasures, newest first.", body = ErasureList)))]
async fn list_erasures(
    caller: Caller,
    Query(filter): Query<ErasureFilter>,
    Query(paging): Query<Paging>,
) -> Result<Json<ErasureList>, Problem> {
    let receipts = caller.client().admin().erasures(filter.topic.as_deref()).await?;
    let erasures: Vec<ErasureSummary> = receipts.iter().map(ErasureSummary::from).collect();
    let (erasures, page) = page(&paging, erasures, |erasure| number_key(u64::MAX - erasure.id))?;
    Ok(Json(ErasureList { erasures, page }))
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Path)]
struct ErasurePath {
    /// The erasure's id.
    id: u64,
}

/// Get an erasure's receipt
///
/// Ask again until the stage is `closed`, or the receipt has `needs_operator`.
#[utoipa::path(get, path = "/v1/erasures/{id}", tag = "topics", params(ErasurePath),
    responses((status = OK, description = "The receipt, also of an open erasure.", body = ErasureReceipt)))]
async fn get_erasure(
    caller: Caller,
    Path(ErasurePath { id }): Path<ErasurePath>,
) -> Result<Json<ErasureReceipt>, Problem> {
    Ok(Json(caller.client().admin().erasure(id).await?.into()))
}

#[cfg(test)]
mod tests {
    use crate::testing::Api;

    #[tokio::test(start_paused = true)]
    async fn a_body_that_does_not_say_what_to_erase_is_refused() {
        let api = Api::start().await;
        for (body, cause) in [
            ("{}", "names no record"),
            (r#"{"keys":[],"ranges":[]}"#, "names no record"),
            (r#"{"keys":["a"],"ranges":[{"partition":0,"start":0,"end":1}]}"#, "keys and ranges"),
            (r#"{"keys_base64":["YQ==","*"]}"#, "keys_base64[1] is not base64"),
            (r#"{"ranges":[{"partition":0,"start":0}]}"#, "`end`"),
            (r#"{"keys":["a"],"dryrun":true}"#, "`dry_run`"),
        ] {
            let reply = api.send("POST", "/v1/topics/t/erasures", &[], body).await;
            assert_eq!(reply.status, 400, "{body}");
            assert!(reply.detail().contains(cause), "{body}: {}", reply.detail());
        }
    }
}

//! Renames a topic.

use busbar_views::rename::{Renamed, rename};
use serde::Deserialize;
use utoipa::ToSchema;
use utoipa_axum::{router::OpenApiRouter, routes};

use super::topics::TopicPath;
use crate::{
    caller::Caller,
    extract::{Json, Path},
    problem::Problem,
    state::Gateway,
};

pub(super) fn router() -> OpenApiRouter<Gateway> {
    OpenApiRouter::new().routes(routes!(rename_topic))
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct TopicRename {
    #[schema(pattern = "^[a-zA-Z0-9._-]{1,249}$", example = "shop.orders")]
    new_name: String,
    /// Report the rules, policies and groups that would treat the topic differently, and change nothing.
    dry_run: Option<bool>,
    /// Rename the topic even if a running group would stop reading it. Otherwise that is refused with
    /// `WOULD_LOSE_DATA`.
    allow_data_loss: Option<bool>,
}

/// Rename a topic
///
/// Nothing is copied. The topic's dead letters, journal, replays and replies are renamed with it. For administrators.
#[utoipa::path(post, path = "/v1/topics/{topic}/rename", tag = "topics", params(TopicPath), request_body = TopicRename,
    responses((status = OK, description = "The new names, and their effects.", body = Renamed)))]
async fn rename_topic(
    caller: Caller,
    Path(TopicPath { topic }): Path<TopicPath>,
    Json(wanted): Json<TopicRename>,
) -> Result<Json<Renamed>, Problem> {
    let admin = caller.client().admin().allow_data_loss(wanted.allow_data_loss == Some(true));
    Ok(Json(rename(&admin, &topic, &wanted.new_name, wanted.dry_run == Some(true)).await?))
}

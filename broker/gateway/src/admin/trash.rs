//! The deleted topics that can come back.

use busbar_views::{
    restore::running_topics,
    trash::{DeletedTopic, Purged},
};
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};
use utoipa_axum::{router::OpenApiRouter, routes};

use super::{PageInfo, page};
use crate::{
    caller::Caller,
    extract::{Json, Path, Query},
    paging::Paging,
    problem::Problem,
    state::Gateway,
};

pub(super) fn router() -> OpenApiRouter<Gateway> {
    OpenApiRouter::new()
        .routes(routes!(list_deleted_topics))
        .routes(routes!(undelete_topic))
        .routes(routes!(purge_topic))
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Path)]
struct DeletedPath {
    /// The deleted topic's name, or its id if several have that name.
    #[param(pattern = "^[a-zA-Z0-9._-]{1,249}$", example = "orders")]
    topic: String,
}

#[derive(Serialize, ToSchema)]
struct DeletedTopicList {
    topics: Vec<DeletedTopic>,
    #[serde(flatten)]
    page: PageInfo,
}

/// List the deleted topics that can be undeleted
///
/// An administrator sees all, and a user those that the user has deleted.
#[utoipa::path(get, path = "/v1/deleted-topics", tag = "topics", params(Paging),
    responses((status = OK, description = "The topics, by name.", body = DeletedTopicList)))]
async fn list_deleted_topics(caller: Caller, Query(paging): Query<Paging>) -> Result<Json<DeletedTopicList>, Problem> {
    let deleted = caller.client().admin().restores().list_deleted().await?;
    let deleted: Vec<DeletedTopic> = deleted.into_iter().map(DeletedTopic::from).collect();
    let (topics, page) = page(&paging, deleted, |topic| format!("{} {}", topic.name, topic.id))?;
    Ok(Json(DeletedTopicList { topics, page }))
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct TopicUndelete {
    /// Another name, which the topic's dead letters, replays and replies follow. For administrators.
    #[schema(pattern = "^[a-zA-Z0-9._-]{1,249}$", example = "orders.old")]
    new_name: Option<String>,
}

#[derive(Serialize, ToSchema)]
struct Undeleted {
    /// The names of the topics that are back.
    topics: Vec<String>,
    /// Whether they come from the bucket, and serve clients only once their restore has ended.
    restoring: bool,
    /// False if the bucket lacks records or offsets.
    complete: bool,
    warnings: Vec<String>,
}

/// Undelete a topic
///
/// From the trash it comes back at once, as it was. Otherwise this starts its restore from the bucket.
#[utoipa::path(post, path = "/v1/deleted-topics/{topic}/undelete", tag = "topics", params(DeletedPath),
    request_body = TopicUndelete,
    responses((status = OK, description = "The topics that are back.", body = Undeleted)))]
async fn undelete_topic(
    caller: Caller,
    Path(DeletedPath { topic }): Path<DeletedPath>,
    Json(TopicUndelete { new_name }): Json<TopicUndelete>,
) -> Result<Json<Undeleted>, Problem> {
    let report = caller.client().admin().restores().undelete(&topic, new_name.as_deref()).await?;
    let restoring = !running_topics(&report).is_empty();
    let topics = report.topics.into_iter().map(|topic| topic.name).collect();
    Ok(Json(Undeleted { topics, restoring, complete: report.is_complete, warnings: report.warnings }))
}

/// Purge a deleted topic
///
/// This frees its space on the nodes. A backup stays until the topic's time ends.
#[utoipa::path(delete, path = "/v1/deleted-topics/{topic}", tag = "topics", params(DeletedPath),
    responses((status = OK, description = "The topic has left the trash.", body = Purged)))]
async fn purge_topic(caller: Caller, Path(DeletedPath { topic }): Path<DeletedPath>) -> Result<Json<Purged>, Problem> {
    Ok(Json(caller.client().admin().restores().purge_deleted(&topic).await?.into()))
}

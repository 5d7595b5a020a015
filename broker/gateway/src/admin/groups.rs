//! HTTP handlers that administer consumer groups and queues.

use std::collections::{BTreeMap, BTreeSet};

use busbar_views::{
    eviction::{Eviction, LiftedEvictions},
    forget::ForgottenTopic,
    group_figures,
    group_filter::FilterChange,
    groups::{DeletedGroup, Group, GroupPartition, GroupSummary},
    pause::{self, PauseChange},
    position,
    queues::{self, QueueSettings},
    reset::{Reset, ResetOffset, SavedOffset, Selection, Target},
    scheduled::{ScheduledOptions, ScheduledRecords},
    skip::{SkipOptions, SkippedRecord},
};
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};
use utoipa_axum::{router::OpenApiRouter, routes};

use super::{PageInfo, PageOrder, Search, number_key, page};
use crate::{
    caller::Caller,
    confirmation::Confirmation,
    extract::{Json, Path, Query},
    paging::Paging,
    problem::Problem,
    state::Gateway,
};

pub(super) fn router() -> OpenApiRouter<Gateway> {
    OpenApiRouter::new()
        .routes(routes!(list_groups))
        .routes(routes!(pause_group))
        .routes(routes!(resume_group))
        .routes(routes!(get_group, delete_group))
        .routes(routes!(list_scheduled))
        .routes(routes!(reset_group))
        .routes(routes!(skip_record))
        .routes(routes!(forget_topic))
        .routes(routes!(set_group_filter))
        .routes(routes!(evict_member, lift_evictions))
        .routes(routes!(get_queue_settings, change_queue_settings))
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Path)]
struct GroupPath {
    /// The group's name, percent-encoded. Kafka clients may choose any text.
    #[param(min_length = 1, max_length = 512, example = "billing")]
    group: String,
}

#[derive(Serialize, ToSchema)]
struct GroupList {
    groups: Vec<GroupSummary>,
    /// The groups of these shards are missing, because their leaders did not respond.
    unanswered_shards: Vec<u32>,
    #[serde(flatten)]
    page: PageInfo,
}

/// List the consumer groups that the caller may see
#[utoipa::path(get, path = "/v1/groups", tag = "groups", params(Search, Paging),
    responses((status = OK, description = "Groups, by name.", body = GroupList)))]
async fn list_groups(
    caller: Caller,
    Query(search): Query<Search>,
    Query(paging): Query<Paging>,
) -> Result<Json<GroupList>, Problem> {
    let mut listed = caller.client().admin().list_groups().await?;
    listed.groups.retain(|summary| search.matches(&summary.group));
    let (groups, page) = page(&paging, listed.groups, |summary| summary.group.clone())?;
    let mut groups = GroupSummary::list(
        groups,
        busbar_client::internal::list_group_types(caller.client()).await.unwrap_or_default(),
    );
    // After an error the figures are null, and the list is still useful.
    let _ = group_figures::add_to_list(caller.client(), &mut groups).await;
    Ok(Json(GroupList { groups, unanswered_shards: listed.unanswered_shards, page }))
}

/// A group with one page of its partitions.
#[derive(Serialize, ToSchema)]
struct GroupPage {
    #[serde(flatten)]
    group: Group,
    /// The topics of all the group's partitions.
    topics: Vec<String>,
    /// The highest of all its partitions.
    #[schema(required)]
    lag_seconds: Option<f64>,
    #[serde(flatten)]
    page: PageInfo,
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct GroupOptions {
    /// Default: by topic and partition.
    #[param(inline)]
    sort: Option<GroupPartitionOrder>,
}

/// The field by which a group's partitions are sorted.
#[derive(Clone, Copy, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
enum GroupPartitionOrder {
    Member,
    Lag,
}

/// Get a group's members, offsets and lag
#[utoipa::path(get, path = "/v1/groups/{group}", tag = "groups", params(GroupPath, GroupOptions, PageOrder, Paging),
    responses((status = OK, description = "The group. Its partitions are paged.", body = GroupPage)))]
async fn get_group(
    caller: Caller,
    Path(path): Path<GroupPath>,
    Query(options): Query<GroupOptions>,
    Query(window): Query<PageOrder>,
    Query(paging): Query<Paging>,
) -> Result<Json<GroupPage>, Problem> {
    if window.descending == Some(true) && options.sort.is_none() {
        return Err(Problem::invalid("descending needs sort: a group's partitions are sorted by member or lag"));
    }

    let admin = caller.client().admin();
    let described = admin.describe_group(&path.group).await?;
    // Errors of these three calls are ignored, because the response is useful without their details.
    let (versions, kafka, queue) = tokio::join!(
        admin.describe_canary(&path.group),
        admin.describe_kafka_group(&path.group),
        queues::describe(caller.client(), &path.group)
    );
    let kafka = kafka.unwrap_or_default();
    let queue = queue.unwrap_or_default();
    let mut group = Group::new(described, versions.unwrap_or_default(), kafka.as_ref(), queue.as_ref());
    // After an error the ages are null, and the description is still useful.
    let _ = group_figures::add_to_description(caller.client(), &mut group).await;

    let topics: BTreeSet<_> = group.partitions.iter().map(|it| &it.topic).collect();
    let topics = topics.into_iter().cloned().collect();
    let lag_seconds = group.partitions.iter().filter_map(|it| it.lag_seconds).reduce(f64::max);

    let value = |it: &GroupPartition| match options.sort {
        None => 0,
        Some(GroupPartitionOrder::Member) => it.member.unwrap_or(0),
        Some(GroupPartitionOrder::Lag) => it.lag.unwrap_or(0),
    };
    let key = |it: &GroupPartition| format!("{} {}", it.topic, number_key(it.partition));
    let (partitions, page) = window.page(&paging, group.partitions, value, key)?;
    Ok(Json(GroupPage { group: Group { partitions, ..group }, topics, lag_seconds, page }))
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct ResetOptions {
    /// `earliest`, `latest`, an offset, an RFC 3339 time such as `2026-11-20T12:00Z`, or an age such as `15m`.
    #[schema(example = "earliest")]
    to: Option<String>,
    /// In place of `to`: the group whose progress is copied.
    to_group: Option<String>,
    /// In place of `to`: saved offsets, such as the `partitions` of a group.
    to_offsets: Option<Vec<SavedOffset>>,
    /// Only these topics. Default: all of the group.
    #[schema(min_items = 1)]
    topics: Option<Vec<String>>,
    /// Only this partition.
    partition: Option<u32>,
    /// Reset even if the group has members. They restart at the new position.
    #[serde(default)]
    force: bool,
    /// Reset even if the result has `losses`. Without it, that is refused with `WOULD_LOSE_DATA`.
    #[serde(default)]
    allow_data_loss: bool,
    /// Only return the offsets, and what the reset would skip or repeat.
    #[serde(default)]
    dry_run: bool,
    /// The `offsets` of a dry run. The reset goes to exactly these, even if a position such as `latest` has moved on.
    confirmed: Option<Vec<ResetOffset>>,
}

/// Set a group's committed offsets
///
/// Without `force`, it is refused with `GROUP_ACTIVE` while the group has members.
/// With `topics`, `to_group` or `to_offsets`, the group need not exist.
#[utoipa::path(post, path = "/v1/groups/{group}/reset", tag = "groups", params(GroupPath), request_body = ResetOptions,
    responses((status = OK, description = "The new offsets.", body = Reset)))]
async fn reset_group(
    caller: Caller,
    Path(path): Path<GroupPath>,
    Json(options): Json<ResetOptions>,
) -> Result<Json<Reset>, Problem> {
    let to = match (options.to, options.to_group, options.to_offsets) {
        (Some(text), None, None) => {
            Target::Position(position::parse(&text).map_err(|error| Problem::invalid(format_args!("to: {error}")))?)
        }
        (None, Some(group), None) => Target::Group(group),
        (None, None, Some(offsets)) => Target::Saved(offsets),
        _ => return Err(Problem::invalid("give exactly one of to, to_group and to_offsets")),
    };
    if options.topics.as_ref().is_some_and(Vec::is_empty) {
        return Err(Problem::invalid("topics is empty; to select all topics of the group, leave it out"));
    }
    let topics = options.topics.into_iter().flatten().collect();
    let selection = Selection { topics, partition: options.partition };

    let admin = caller.client().admin();
    let mut reset = Reset::plan_confirmed(&admin, &path.group, to, &selection, options.confirmed.as_deref()).await?;
    if !options.dry_run {
        reset.allows_data_loss = options.allow_data_loss;
        reset.apply(&admin, options.force).await?;
    }
    Ok(Json(reset))
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct ScheduledFilter {
    /// Only the records of this topic.
    topic: Option<String>,
}

/// List the scheduled records of a group or a queue
///
/// Retries are left out, and so are timers that were replaced or cancelled. It needs the right to read the topics.
#[utoipa::path(get, path = "/v1/groups/{group}/scheduled", tag = "groups", params(GroupPath, ScheduledFilter, Paging),
    responses((status = OK, description = "Records, by due time.", body = ScheduledRecords)))]
async fn list_scheduled(
    caller: Caller,
    Path(path): Path<GroupPath>,
    Query(filter): Query<ScheduledFilter>,
    Query(paging): Query<Paging>,
) -> Result<Json<ScheduledRecords>, Problem> {
    let options = ScheduledOptions { topic: filter.topic, limit: paging.limit()? as u32, after: paging.after };
    let admin = caller.client().admin();
    Ok(Json(ScheduledRecords::list(&admin, &path.group, options).await?))
}

/// Give up one record in a group or a queue
///
/// The record counts as finished, and gets no dead letter. The committed state of all other records stays.
#[utoipa::path(post, path = "/v1/groups/{group}/skip", tag = "groups", params(GroupPath), request_body = SkipOptions,
    responses((status = OK, description = "The result.", body = SkippedRecord)))]
async fn skip_record(
    caller: Caller,
    Path(path): Path<GroupPath>,
    Json(options): Json<SkipOptions>,
) -> Result<Json<SkippedRecord>, Problem> {
    let admin = caller.client().admin();
    Ok(Json(SkippedRecord::run(&admin, &path.group, options).await?))
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct ForgetOptions {
    #[schema(example = "orders")]
    topic: String,
    /// Only return what the group would leave unfinished.
    #[serde(default)]
    dry_run: bool,
}

/// Delete a group's offsets in one topic
///
/// It is refused with `GROUP_ACTIVE` while a member reads the topic, or a queue has workers.
#[utoipa::path(post, path = "/v1/groups/{group}/forget", tag = "groups", params(GroupPath), request_body = ForgetOptions,
    responses((status = OK, description = "The result.", body = ForgottenTopic)))]
async fn forget_topic(
    caller: Caller,
    Path(path): Path<GroupPath>,
    Json(options): Json<ForgetOptions>,
) -> Result<Json<ForgottenTopic>, Problem> {
    let admin = caller.client().admin();
    Ok(Json(ForgottenTopic::run(&admin, &path.group, &options.topic, options.dry_run).await?))
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct FilterOptions {
    /// Empty for all records.
    #[schema(example = "region = 'eu'")]
    filter: String,
}

/// Set a group's filter
///
/// Members and pulls with the previous filter get no records, and those with any other are refused. The group need not
/// exist.
#[utoipa::path(put, path = "/v1/groups/{group}/filter", tag = "groups", params(GroupPath), request_body = FilterOptions,
    responses((status = OK, description = "The result.", body = FilterChange)))]
async fn set_group_filter(
    caller: Caller,
    Path(path): Path<GroupPath>,
    Json(options): Json<FilterOptions>,
) -> Result<Json<FilterChange>, Problem> {
    let admin = caller.client().admin();
    let filter = Some(options.filter.as_str()).filter(|text| !text.is_empty());
    Ok(Json(FilterChange::run(&admin, &path.group, filter).await?))
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct EvictOptions {
    /// The id or the name of a member or a worker.
    #[schema(example = "billing-1")]
    member: String,
    /// How long the member stays out: from a second to a week.
    #[schema(example = 600_000)]
    duration_ms: u64,
    /// Only return whom the eviction would hit.
    #[serde(default)]
    dry_run: bool,
}

/// Take one member out of a group or a queue for a time
///
/// The records that it holds use up no delivery. It is refused for a Kafka consumer group.
#[utoipa::path(post, path = "/v1/groups/{group}/evictions", tag = "groups", params(GroupPath), request_body = EvictOptions,
    responses((status = OK, description = "The warnings say whom else the ban hits.", body = Eviction)))]
async fn evict_member(
    caller: Caller,
    Path(path): Path<GroupPath>,
    Json(options): Json<EvictOptions>,
) -> Result<Json<Eviction>, Problem> {
    let admin = caller.client().admin();
    let duration = std::time::Duration::from_millis(options.duration_ms);
    Ok(Json(Eviction::run(&admin, &path.group, &options.member, duration, options.dry_run).await?))
}

/// Let all evicted members of a group return
#[utoipa::path(delete, path = "/v1/groups/{group}/evictions", tag = "groups", params(GroupPath),
    responses((status = OK, description = "No member is kept out.", body = LiftedEvictions)))]
async fn lift_evictions(caller: Caller, Path(path): Path<GroupPath>) -> Result<Json<LiftedEvictions>, Problem> {
    let lifted = caller.client().admin().lift_evictions(path.group.as_str()).await?;
    Ok(Json(LiftedEvictions { group: path.group, lifted }))
}

/// Get a queue's settings
///
/// The group need not exist.
#[utoipa::path(get, path = "/v1/groups/{group}/settings", tag = "groups", params(GroupPath),
    responses((status = OK, description = "The settings.", body = QueueSettings)))]
async fn get_queue_settings(caller: Caller, Path(path): Path<GroupPath>) -> Result<Json<QueueSettings>, Problem> {
    Ok(Json(QueueSettings::change(caller.client(), &path.group, BTreeMap::new()).await?))
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct QueueSettingChanges {
    /// New values, by name.
    #[serde(default)]
    #[schema(example = json!({"busbar.key.order": "true"}))]
    set: BTreeMap<String, String>,
    /// The settings that return to their defaults.
    #[serde(default)]
    reset: Vec<String>,
}

/// Change a queue's settings
///
/// It makes all changes or none. The group need not exist. Dead letters are stored with the rights of the caller that
/// sets their topic.
#[utoipa::path(patch, path = "/v1/groups/{group}/settings", tag = "groups", params(GroupPath),
    request_body = QueueSettingChanges,
    responses((status = OK, description = "The settings after the change.", body = QueueSettings)))]
async fn change_queue_settings(
    caller: Caller,
    Path(path): Path<GroupPath>,
    Json(QueueSettingChanges { set, reset }): Json<QueueSettingChanges>,
) -> Result<Json<QueueSettings>, Problem> {
    let mut changes: BTreeMap<_, _> = reset.into_iter().map(|name| (name, None)).collect();
    changes.extend(set.into_iter().map(|(name, value)| (name, Some(value))));
    Ok(Json(QueueSettings::change(caller.client(), &path.group, changes).await?))
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct PauseOptions {
    /// When the pause ends by itself: a duration such as `30m`, or an RFC 3339 time. Default: never.
    #[param(example = "30m")]
    until: Option<String>,
}

/// Stop all deliveries to a group or a queue
///
/// The group need not exist. The request fails if members go on: Kafka consumers, or members that do not confirm.
#[utoipa::path(post, path = "/v1/groups/{group}/pause", tag = "groups", params(GroupPath, PauseOptions),
    responses((status = OK, description = "The group is paused.", body = PauseChange)))]
async fn pause_group(
    caller: Caller,
    Path(path): Path<GroupPath>,
    Query(options): Query<PauseOptions>,
) -> Result<Json<PauseChange>, Problem> {
    let until_ms = options.until.as_deref().map(pause::parse_end).transpose();
    let until_ms = until_ms.map_err(|error| Problem::invalid(format_args!("until: {error}")))?;
    Ok(Json(PauseChange::pause(&caller.client().admin(), &path.group, until_ms).await?))
}

/// End a group's pause
#[utoipa::path(post, path = "/v1/groups/{group}/resume", tag = "groups", params(GroupPath),
    responses((status = OK, description = "The group is not paused.", body = PauseChange)))]
async fn resume_group(caller: Caller, Path(path): Path<GroupPath>) -> Result<Json<PauseChange>, Problem> {
    Ok(Json(PauseChange::resume(&caller.client().admin(), &path.group).await?))
}

/// Permanently delete a group without members, with its offsets and its waiting replays
#[utoipa::path(delete, path = "/v1/groups/{group}", tag = "groups", params(GroupPath, Confirmation),
    responses((status = OK, description = "The group is deleted.", body = DeletedGroup)))]
async fn delete_group(
    caller: Caller,
    Path(GroupPath { group }): Path<GroupPath>,
    Query(confirmation): Query<Confirmation>,
) -> Result<Json<DeletedGroup>, Problem> {
    confirmation.check(&group, async { Ok(group == "evictions") }).await?;
    Ok(Json(DeletedGroup::delete(&caller.client().admin(), &group).await?))
}

//! Topics, their partitions, and the state of one record.

use std::collections::BTreeMap;

use axum::{extract::State, http::StatusCode};
use busbar_client::{Cleanup, Durability, Reason, Retention, TopicChanges, TopicOptions, internal};
use busbar_proto::limits::{LARGE_BATCH_BYTES_MAX, PARTITIONS_PER_TOPIC_MAX, REPLICAS_MAX};
use busbar_proto::ops::CheckTopicChangeRequest;
use busbar_views::{
    ownership::Links,
    topics::{Partition, Topic, TopicConfigs, TopicDetails},
    trash::{self, Deleted},
    trim::{self, Trim, Trimmed},
    usage::UsageReports,
    why::RecordState,
};
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};
use utoipa_axum::{router::OpenApiRouter, routes};

use super::{PageInfo, PageOrder, Search, number_key, page, within};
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
        .routes(routes!(list_topics, create_topic))
        .routes(routes!(get_topic, change_topic, delete_topic))
        .routes(routes!(get_topic_configs, change_topic_configs))
        .routes(routes!(list_partitions))
        .routes(routes!(trim_topic))
        .routes(routes!(explain_record))
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Path)]
pub(super) struct TopicPath {
    /// The topic's name.
    #[param(pattern = "^[a-zA-Z0-9._-]{1,249}$", example = "orders")]
    pub(super) topic: String,
}

#[derive(Serialize, ToSchema)]
struct TopicList {
    topics: Vec<Topic>,
    #[serde(flatten)]
    page: PageInfo,
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct UsageOption {
    /// Also ask all nodes for the size, the records and the last write.
    usage: Option<bool>,
}

/// List the topics that the caller may see
#[utoipa::path(get, path = "/v1/topics", tag = "topics", params(Search, UsageOption, Paging),
    responses((status = OK, description = "Topics, by name.", body = TopicList)))]
async fn list_topics(
    caller: Caller,
    Query(search): Query<Search>,
    Query(option): Query<UsageOption>,
    Query(paging): Query<Paging>,
) -> Result<Json<TopicList>, Problem> {
    let mut topics = caller.client().admin().list_topics().await?;
    topics.retain(|topic| search.matches(&topic.name));
    let (topics, page) = page(&paging, topics, |topic| topic.name.clone())?;

    let mut topics: Vec<Topic> = if option.usage == Some(true) {
        let reports = UsageReports::gather(caller.client(), None).await?;
        topics.into_iter().map(|topic| reports.attach_to(topic)).collect()
    } else {
        topics.into_iter().map(Topic::from).collect()
    };
    let links = Links::all(&caller.client().admin()).await?;
    for topic in &mut topics {
        topic.owners = links.owners(&topic.name);
    }
    Ok(Json(TopicList { topics, page }))
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct NewTopic {
    #[schema(pattern = "^[a-zA-Z0-9._-]{1,249}$", example = "orders")]
    name: String,
    #[schema(minimum = 1, maximum = 10_000, default = 1)]
    partitions: Option<u32>,
    /// Absent = the cluster's default, or else 3.
    #[schema(minimum = 1, maximum = 7)]
    replicas: Option<u32>,
    /// The number of Raft groups that the partitions share, with at most 256 in each; null = the node chooses.
    #[schema(minimum = 1, maximum = 10_000)]
    raft_groups: Option<u32>,
    durability: Option<DurabilityName>,
    cleanup: Option<CleanupName>,
    /// Keep a key index, for reads by key and conditional writes. It can't be changed. The topic can't grow, needs the
    /// durability `fsync`, and takes no default retention.
    key_index: Option<bool>,
    /// Make the topic a key-value store, also for locks and timers. It stands for `key_index` and the cleanup
    /// `compact`, which must be absent then.
    store: Option<bool>,
    /// For each partition; null or 0 = no limit. Absent = the cluster's default, or else no limit.
    #[serde(default, deserialize_with = "null_as_zero")]
    retention_bytes: Option<u64>,
    /// Null or 0 = forever, without a default for `retention_bytes`. Absent = the cluster's default, or else forever.
    #[serde(default, deserialize_with = "null_as_zero")]
    retention_ms: Option<u64>,
    /// Keep each record until these groups have finished it, and then delete it. The topic takes no default limits. A
    /// stated `retention_ms` still deletes unfinished records, and a partition of `retention_bytes` refuses publishes.
    retention_groups: Option<Vec<String>>,
    /// With `retention_groups`, how long a finished record is kept at least. Absent = a day.
    retention_min_age_ms: Option<u64>,
    /// From 1 KiB; null or 0 = 1 MiB. Absent = the cluster's default, or else 1 MiB.
    #[serde(default, deserialize_with = "null_as_zero")]
    #[schema(maximum = 67_108_864)]
    max_batch_bytes: Option<u32>,
    /// Values by the names of Kafka's topic configs, such as `remote.storage.enable`. They override the settings above.
    configs: Option<BTreeMap<String, String>>,
}

/// Null is a choice, as in a topic's description. Only an absent key takes the cluster's default.
fn null_as_zero<'de, D: serde::Deserializer<'de>, T: Deserialize<'de> + Default>(
    from: D,
) -> Result<Option<T>, D::Error> {
    Option::<T>::deserialize(from).map(|number| Some(number.unwrap_or_default()))
}

/// When a record is acknowledged: once a quorum has it on stable storage (the default), or in memory.
#[derive(Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
#[schema(as = Durability)]
enum DurabilityName {
    Fsync,
    Replicated,
}

/// Which old records are removed: those past retention (the default), those with a newer one of their key, or both.
#[derive(Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
#[schema(as = Cleanup)]
enum CleanupName {
    Delete,
    Compact,
    Both,
}

/// Create a topic
#[utoipa::path(post, path = "/v1/topics", tag = "topics", request_body = NewTopic,
    responses((status = CREATED, description = "The topic.", body = Topic)))]
async fn create_topic(caller: Caller, Json(new): Json<NewTopic>) -> Result<(StatusCode, Json<Topic>), Problem> {
    let partitions = within("partitions", new.partitions.unwrap_or(1), 1, PARTITIONS_PER_TOPIC_MAX)?;
    let is_store = new.store == Some(true);
    if is_store && (new.cleanup.is_some() || new.key_index.is_some()) {
        return Err(Problem::invalid("store sets cleanup and key_index, so leave these out"));
    }

    let retention_groups = new.retention_groups.unwrap_or_default();
    if new.retention_min_age_ms.is_some() && retention_groups.is_empty() {
        return Err(Problem::invalid("retention_min_age_ms needs retention_groups"));
    }

    let options = TopicOptions {
        partitions,
        replicas: new.replicas.map_or(Ok(0), |replicas| within("replicas", replicas, 1, REPLICAS_MAX))?,
        durability: match new.durability {
            None | Some(DurabilityName::Fsync) => Durability::Fsync,
            Some(DurabilityName::Replicated) => Durability::Replicated,
        },
        cleanup: match new.cleanup {
            None if is_store => Cleanup::Compact,
            None | Some(CleanupName::Delete) => Cleanup::Delete,
            Some(CleanupName::Compact) => Cleanup::Compact,
            Some(CleanupName::Both) => Cleanup::Both,
        },
        retention_bytes: new.retention_bytes.map_or(Retention::Unstated, Retention::Limit),
        retention_ms: new.retention_ms.map_or(Retention::Unstated, Retention::Limit),
        retention_groups,
        retention_min_age_ms: new.retention_min_age_ms,
        max_batch_bytes: new.max_batch_bytes,
        raft_groups: new.raft_groups.map_or(Ok(0), |groups| within("raft_groups", groups, 1, partitions))?,
        key_index: new.key_index.unwrap_or(is_store),
        configs: new.configs.unwrap_or_default(),
    };
    let created = caller.client().admin().create_topic(new.name, options).await?;
    Ok((StatusCode::CREATED, Json(created.into())))
}

/// Get a topic's settings
#[utoipa::path(get, path = "/v1/topics/{topic}", tag = "topics", params(TopicPath, UsageOption),
    responses((status = OK, description = "The topic.", body = TopicDetails)))]
async fn get_topic(
    caller: Caller,
    Path(path): Path<TopicPath>,
    Query(option): Query<UsageOption>,
) -> Result<Json<TopicDetails>, Problem> {
    let admin = caller.client().admin();
    let described = admin.describe_topic(path.topic).await?;
    let remote = admin.topic_configs().remote_settings(&described.id).await?;

    let usage = if option.usage == Some(true) {
        let reports = UsageReports::gather(caller.client(), Some(&described.name)).await?;
        Some(reports.of(&described))
    } else {
        None
    };
    let owners = Links::of(&admin, &described.name).await?.owners(&described.name);
    Ok(Json(TopicDetails { topic: Topic { usage, owners, ..described.into() }, storage: (&remote).into() }))
}

/// A setting that is absent stays as it is. The topic's configs have more settings.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct TopicChange {
    /// Adds partitions until there are this many. It can't be undone, and many keys change their partition.
    #[schema(minimum = 1, maximum = 10_000)]
    partitions: Option<u32>,
    /// Null or 0 = no limit. A lower limit permanently removes the records beyond it.
    #[serde(default, deserialize_with = "null_is_zero")]
    retention_bytes: Option<u64>,
    /// Null or 0 = forever. A shorter time permanently removes the older records.
    #[serde(default, deserialize_with = "null_is_zero")]
    retention_ms: Option<u64>,
    /// Keep each record until these groups have finished it, and then delete it. An empty list turns that off.
    retention_groups: Option<Vec<String>>,
    /// With `retention_groups`, how long a finished record is kept at least.
    retention_min_age_ms: Option<u64>,
    /// From 1 KiB; 0 = 1 MiB.
    #[schema(maximum = 67_108_864)]
    max_batch_bytes: Option<u32>,
    /// Make the change even if it loses unfinished records or their order, dead letters or a table's correctness.
    /// Otherwise it is refused with `WOULD_LOSE_DATA`.
    allow_data_loss: Option<bool>,
}

/// Null means "no limit" in a topic's description, so it must not mean "unchanged" here.
fn null_is_zero<'de, D: serde::Deserializer<'de>>(deserializer: D) -> Result<Option<u64>, D::Error> {
    Ok(Some(Option::deserialize(deserializer)?.unwrap_or(0)))
}

/// Change a topic, or add partitions
#[utoipa::path(patch, path = "/v1/topics/{topic}", tag = "topics", params(TopicPath), request_body = TopicChange,
    responses((status = OK, description = "The topic after the change.", body = Topic)))]
async fn change_topic(
    caller: Caller,
    Path(TopicPath { topic }): Path<TopicPath>,
    Json(change): Json<TopicChange>,
) -> Result<Json<Topic>, Problem> {
    let TopicChange { partitions, retention_bytes, retention_ms, max_batch_bytes, allow_data_loss, .. } = change;
    let admin = caller.client().admin().allow_data_loss(allow_data_loss == Some(true));
    let changes = TopicChanges {
        retention_bytes,
        retention_ms,
        retention_groups: change.retention_groups,
        retention_min_age_ms: change.retention_min_age_ms,
        max_batch_bytes,
        ..TopicChanges::default()
    };
    // The check below does not cover these, so a refusal could come after the growth, which can't be undone.
    if partitions.is_some() && (changes.retention_groups.is_some() || changes.retention_min_age_ms.is_some()) {
        return Err(Problem::invalid("change partitions in one request, and the retention's groups in another"));
    }
    if let Some(bytes) = max_batch_bytes.filter(|bytes| *bytes > 0) {
        // The brokers would refuse this size only after the partitions were added, which can't be undone.
        within("max_batch_bytes", bytes, 1 << 10, LARGE_BATCH_BYTES_MAX)?;
    }

    if partitions.is_some() && (retention_bytes.is_some() || retention_ms.is_some()) {
        // The same holds for a loss through the retention.
        let mut check = CheckTopicChangeRequest::default();
        check.name.clone_from(&topic);
        check.retention_bytes = retention_bytes;
        check.retention_ms = retention_ms;
        check.partitions = partitions;
        internal::check_topic_change(&admin, &check).await?;
    }

    if let Some(partitions) = partitions {
        // Add partitions first, so that nothing has changed if the growth is refused.
        admin.grow_topic(&topic, within("partitions", partitions, 1, PARTITIONS_PER_TOPIC_MAX)?).await?;
    }

    let changed = async {
        if changes != TopicChanges::default() {
            admin.alter_topic(&topic, changes).await?;
        }
        admin.describe_topic(&topic).await.map(Topic::from)
    };

    let problem = match changed.await {
        Ok(topic) => return Ok(Json(topic)),
        Err(error) => Problem::from(error),
    };

    // A failure after the growth must say that the partitions were added, unless the topic is gone.
    if let Some(partitions) = partitions
        && problem.reason() != Reason::UnknownTopic
    {
        let is_retryable = problem.is_retryable();
        let has_no_side_effects = false;
        return Err(problem.with("partitions", partitions).with_outcome(is_retryable, has_no_side_effects));
    }
    Err(problem)
}

/// List a topic's configs
#[utoipa::path(get, path = "/v1/topics/{topic}/configs", tag = "topics", params(TopicPath),
    responses((status = OK, description = "The configs, including the defaults.", body = TopicConfigs)))]
async fn get_topic_configs(caller: Caller, Path(path): Path<TopicPath>) -> Result<Json<TopicConfigs>, Problem> {
    Ok(Json(caller.client().admin().topic_configs().describe(path.topic).await?.into()))
}

/// All changes are made, or none. A change of the retention or the cleanup policy can permanently remove records.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct TopicConfigChanges {
    /// Values by name, such as `message.timestamp.type`.
    set: Option<BTreeMap<String, String>>,
    /// The configs that return to their defaults, unless they are in `set`.
    reset: Option<Vec<String>>,
    /// Make the change even if it loses unfinished records, dead letters or a table's correctness. Otherwise it is
    /// refused with `WOULD_LOSE_DATA`.
    allow_data_loss: Option<bool>,
}

/// Change a topic's configs
#[utoipa::path(patch, path = "/v1/topics/{topic}/configs", tag = "topics", params(TopicPath),
    request_body = TopicConfigChanges,
    responses((status = OK, description = "The configs after the change.", body = TopicConfigs)))]
async fn change_topic_configs(
    caller: Caller,
    Path(path): Path<TopicPath>,
    Json(TopicConfigChanges { set, reset, allow_data_loss }): Json<TopicConfigChanges>,
) -> Result<Json<TopicConfigs>, Problem> {
    let mut changes = TopicChanges::default();
    changes.configs.extend(reset.unwrap_or_default().into_iter().map(|name| (name, None)));
    changes.configs.extend(set.unwrap_or_default().into_iter().map(|(name, value)| (name, Some(value))));
    let admin = caller.client().admin();
    admin.allow_data_loss(allow_data_loss == Some(true)).alter_topic(&path.topic, changes).await?;
    Ok(Json(admin.topic_configs().describe(path.topic).await?.into()))
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct PurgeOption {
    /// Skip the trash, and remove the topic's files now. Only a backup can bring the topic back.
    purge: Option<bool>,
}

/// Delete a topic
///
/// The topic goes into the trash, with its dead letters, replays and replies.
#[utoipa::path(delete, path = "/v1/topics/{topic}", tag = "topics", params(TopicPath, Confirmation, PurgeOption),
    responses((status = OK, description = "The topic is deleted.", body = Deleted)))]
async fn delete_topic(
    caller: Caller,
    Path(TopicPath { topic }): Path<TopicPath>,
    Query(confirmation): Query<Confirmation>,
    Query(PurgeOption { purge }): Query<PurgeOption>,
) -> Result<Json<Deleted>, Problem> {
    let is_ambiguous = async { Ok(topic == "keys" || caller.client().admin().describe_topic(&topic).await?.key_index) };
    confirmation.check(&topic, is_ambiguous).await?;
    Ok(Json(trash::delete(&caller.client().admin(), &topic, purge == Some(true)).await?))
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct TopicTrim {
    /// `end`, an offset, a time in RFC 3339, or an age such as `7d`.
    #[schema(example = "7d")]
    before: String,
    /// Only this partition. An offset needs one if the topic has several.
    #[schema(maximum = 9_999)]
    partition: Option<u32>,
    /// Report what would be deleted and which groups have not finished it, and change nothing.
    dry_run: Option<bool>,
    /// Also trim a replay journal, whose dead letters are then pending again, or a topic with a key index, whose keys
    /// lose their values or history. Unfinished records are deleted without this.
    allow_data_loss: Option<bool>,
}

/// Permanently delete a topic's oldest records
///
/// If only some partitions fail, the problem has the whole result in `trimmed`.
#[utoipa::path(post, path = "/v1/topics/{topic}/trim", tag = "topics", params(TopicPath), request_body = TopicTrim,
    responses((status = OK, description = "What was deleted.", body = Trimmed)))]
async fn trim_topic(
    caller: Caller,
    Path(TopicPath { topic }): Path<TopicPath>,
    Json(wanted): Json<TopicTrim>,
) -> Result<Json<Trimmed>, Problem> {
    let before = trim::parse_before(&wanted.before).map_err(|advice| Problem::invalid(format!("before: {advice}")))?;
    let dry_run = wanted.dry_run == Some(true);
    let trim = Trim { topic: &topic, before, partition: wanted.partition, dry_run };
    let admin = caller.client().admin().allow_data_loss(wanted.allow_data_loss == Some(true));
    let trimmed = trim.run(&admin).await?;

    let Some(failure) = trimmed.failures.first() else { return Ok(Json(trimmed)) };
    let detail = format!("the trim is incomplete: partition {}: {}", failure.partition, failure.message);
    // Repeating a trim to the end would also delete the records that were published meanwhile.
    let is_retryable = trim.is_safe_to_repeat();
    let has_no_side_effects = dry_run;
    let problem = Problem::new(Reason::OutcomeUnknown, detail).with("trimmed", &trimmed);
    Err(problem.with_outcome(is_retryable, has_no_side_effects))
}

#[derive(Serialize, ToSchema)]
struct PartitionList {
    partitions: Vec<Partition>,
    #[serde(flatten)]
    page: PageInfo,
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct PartitionOptions {
    /// Only partitions without a leader, with a replica that is not in sync, or whose remote storage fails.
    in_trouble: Option<bool>,
    #[param(inline)]
    sort: Option<PartitionOrder>,
}

/// The field by which partitions are sorted.
#[derive(Clone, Copy, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
enum PartitionOrder {
    Partition,
    Leader,
    HighWatermark,
}

/// List a topic's partitions, as their leaders see them
#[utoipa::path(get, path = "/v1/topics/{topic}/partitions", tag = "topics",
    params(TopicPath, PartitionOptions, UsageOption, PageOrder, Paging),
    responses((status = OK, description = "Partitions, by default by number.", body = PartitionList)))]
async fn list_partitions(
    caller: Caller,
    Path(path): Path<TopicPath>,
    Query(options): Query<PartitionOptions>,
    Query(option): Query<UsageOption>,
    Query(window): Query<PageOrder>,
    Query(paging): Query<Paging>,
) -> Result<Json<PartitionList>, Problem> {
    let admin = caller.client().admin();
    let described = admin.describe_topic(&path.topic).await?;
    let sets = admin.placement().partition_sets(path.topic).await?;
    let remote = admin.topic_configs().remote_status(&described).await?;
    let mut partitions = Partition::of_topic(described.partitions, &sets, &remote);
    if option.usage == Some(true) {
        let reports = UsageReports::gather(caller.client(), Some(&described.name)).await?;
        reports.attach_sizes(&described.id, &mut partitions);
    }

    if options.in_trouble == Some(true) {
        partitions.retain(|it| {
            it.leader.is_none()
                || it.is_under_replicated()
                || it.remote.as_ref().is_some_and(|it| !it.failures.is_empty())
        });
    }

    let value = |it: &Partition| match options.sort {
        None | Some(PartitionOrder::Partition) => it.partition.into(),
        Some(PartitionOrder::Leader) => it.leader.unwrap_or(0),
        Some(PartitionOrder::HighWatermark) => it.high_watermark,
    };
    let (partitions, page) = window.page(&paging, partitions, value, |it| number_key(it.partition))?;
    Ok(Json(PartitionList { partitions, page }))
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Path)]
struct RecordPath {
    /// The topic's name.
    #[param(pattern = "^[a-zA-Z0-9._-]{1,249}$", example = "orders")]
    topic: String,
    #[param(maximum = 9_999)]
    partition: u32,
    offset: u64,
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct RecordOptions {
    /// Only this consumer group. Default: all that read the topic.
    #[param(min_length = 1)]
    group: Option<String>,
    /// Where to search for dead letters. Default: the topic that the member names, or `TOPIC.dlq`.
    #[param(min_length = 1)]
    dead_letter: Option<String>,
}

/// Find out what has become of a record in each consumer group
#[utoipa::path(get, path = "/v1/topics/{topic}/partitions/{partition}/records/{offset}/why", tag = "topics",
    params(RecordPath, RecordOptions),
    responses((status = OK, description = "The record's state, also if it does not exist.", body = RecordState)))]
async fn explain_record(
    caller: Caller,
    State(gateway): State<Gateway>,
    Path(RecordPath { topic, partition, offset }): Path<RecordPath>,
    Query(options): Query<RecordOptions>,
) -> Result<Json<RecordState>, Problem> {
    if [&options.group, &options.dead_letter].into_iter().flatten().any(String::is_empty) {
        return Err(Problem::invalid("group and dead_letter can't be empty: leave them out"));
    }

    let mut query = caller.client().admin().why(&topic, partition, offset);
    if let Some(group) = options.group {
        query = query.group(group);
    }
    if let Some(topic) = options.dead_letter {
        query = query.dead_letter_topic(topic);
    }

    let report = gateway.documents.read_page(query.run()).await??;
    Ok(Json(RecordState::new(&topic, partition, offset, &report)))
}

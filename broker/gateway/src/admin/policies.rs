//! HTTP handlers for policies: versioned documents that set the behaviour of clients, such as timeouts and rate limits.

use axum::extract::State;
use busbar_client::{Policies, ops, policy::Scope};
use busbar_views::{
    groups::Canary,
    policies::{Explanation, PolicyChange, PolicyStatus, PolicyVersion, canary_groups},
};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use utoipa::{IntoParams, ToSchema};
use utoipa_axum::{router::OpenApiRouter, routes};

use super::{PageInfo, number_key, page, topics::TopicPath};
use crate::{
    caller::Caller,
    extract::{Json, Path, Query},
    paging::Paging,
    problem::Problem,
    state::Gateway,
};

pub(super) fn router() -> OpenApiRouter<Gateway> {
    OpenApiRouter::new()
        .routes(routes!(list_policies, apply_policies))
        .routes(routes!(get_policy, delete_policy))
        .routes(routes!(list_policy_versions))
        .routes(routes!(roll_policy_back))
        .routes(routes!(explain_policies))
        .routes(routes!(get_policy_status))
        .routes(routes!(get_policy_schema))
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Path)]
struct PolicyPath {
    /// The policy's name.
    #[param(min_length = 1, example = "orders")]
    policy: String,
}

#[derive(Serialize, ToSchema)]
struct PolicyList {
    policies: Vec<PolicyVersion>,
    /// The number of changes to the cluster's policies.
    revision: u64,
    #[serde(flatten)]
    page: PageInfo,
}

/// List the policies in force
///
/// A caller who is no administrator gets those that can apply to it, such as its storage quota.
#[utoipa::path(get, path = "/v1/policies", tag = "policies", params(Paging),
    responses((status = OK, description = "Policies, by name.", body = PolicyList)))]
async fn list_policies(caller: Caller, Query(paging): Query<Paging>) -> Result<Json<PolicyList>, Problem> {
    let listed = caller.client().admin().policies().list_visible().await?;
    let (policies, page) = page(&paging, listed.policies, |policy| policy.name.clone())?;
    let policies = policies.into_iter().map(PolicyVersion::from).collect();
    Ok(Json(PolicyList { policies, revision: listed.revision, page }))
}

#[derive(Serialize, ToSchema)]
struct PolicyChanges {
    changes: Vec<PolicyChange>,
}

async fn changes(caller: &Caller, changes: ops::PolicyChanges, dry_run: bool) -> Json<PolicyChanges> {
    let policies = caller.client().admin().policies();
    Json(PolicyChanges { changes: PolicyChange::all(changes, dry_run, &policies).await })
}

fn policies(caller: &Caller, dry_run: bool, expected_version: Option<u64>) -> Policies {
    caller.client().admin().policies().dry_run(dry_run).expect_version(expected_version)
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct PolicyFile {
    /// One or more documents, in YAML or JSON.
    #[schema(example = "{name: orders, topics: [orders], timeouts: {delivery: 10s}}")]
    text: String,
    /// Start the documents' faults again although they are unchanged.
    #[serde(default)]
    restart_fault: bool,
    /// Run all checks and return the differences, but store nothing.
    #[serde(default)]
    dry_run: bool,
    /// Fail with `VERSION_CONFLICT` unless this version is in force; 0 = unless none is.
    expected_version: Option<u64>,
}

/// Validate policies, and store all of them or none
#[utoipa::path(post, path = "/v1/policies", tag = "policies", request_body = PolicyFile,
    responses((status = OK, description = "One change for each document.", body = PolicyChanges)))]
async fn apply_policies(caller: Caller, Json(file): Json<PolicyFile>) -> Result<Json<PolicyChanges>, Problem> {
    let policies = policies(&caller, file.dry_run, file.expected_version).restart_fault(file.restart_fault);
    let applied = policies.apply(file.text).await?;
    Ok(changes(&caller, applied, file.dry_run).await)
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct VersionChoice {
    /// A version from the history. Default: the one in force.
    version: Option<u64>,
}

/// Get a policy
#[utoipa::path(get, path = "/v1/policies/{policy}", tag = "policies", params(PolicyPath, VersionChoice),
    responses((status = OK, description = "The policy.", body = PolicyVersion)))]
async fn get_policy(
    caller: Caller,
    Path(PolicyPath { policy }): Path<PolicyPath>,
    Query(choice): Query<VersionChoice>,
) -> Result<Json<PolicyVersion>, Problem> {
    let policies = caller.client().admin().policies();
    let Some(version) = choice.version else { return Ok(Json(policies.get(policy).await?.into())) };

    let kept = policies.history(&policy).await?.into_iter().find(|kept| kept.version == version);
    let missing = || Problem::not_found(format_args!("policy '{policy}' has no version {version}: see its history"));
    Ok(Json(kept.ok_or_else(missing)?.into()))
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct DeleteOptions {
    /// Run all checks, but change nothing.
    dry_run: Option<bool>,
    /// Fail with `VERSION_CONFLICT` unless this version is in force.
    expected_version: Option<u64>,
}

/// End a policy
///
/// Its history stays, and a rollback restores it.
#[utoipa::path(delete, path = "/v1/policies/{policy}", tag = "policies", params(PolicyPath, DeleteOptions),
    responses((status = OK, description = "The change.", body = PolicyChanges)))]
async fn delete_policy(
    caller: Caller,
    Path(path): Path<PolicyPath>,
    Query(options): Query<DeleteOptions>,
) -> Result<Json<PolicyChanges>, Problem> {
    let dry_run = options.dry_run == Some(true);
    let deleted = policies(&caller, dry_run, options.expected_version).delete(path.policy).await?;
    Ok(changes(&caller, deleted, dry_run).await)
}

#[derive(Serialize, ToSchema)]
struct PolicyHistory {
    versions: Vec<PolicyVersion>,
    #[serde(flatten)]
    page: PageInfo,
}

/// List the versions of a policy, which may be deleted
#[utoipa::path(get, path = "/v1/policies/{policy}/history", tag = "policies", params(PolicyPath, Paging),
    responses((status = OK, description = "The versions that are kept, oldest first.", body = PolicyHistory)))]
async fn list_policy_versions(
    caller: Caller,
    Path(path): Path<PolicyPath>,
    Query(paging): Query<Paging>,
) -> Result<Json<PolicyHistory>, Problem> {
    let versions = caller.client().admin().policies().history(path.policy).await?;
    let (versions, page) = page(&paging, versions, |kept| number_key(kept.version))?;
    Ok(Json(PolicyHistory { versions: versions.into_iter().map(PolicyVersion::from).collect(), page }))
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct RollbackOptions {
    /// Default: the version before the one in force, or the last one of a deleted policy.
    to: Option<u64>,
    /// Run all checks and return the differences, but store nothing.
    #[serde(default)]
    dry_run: bool,
    /// Fail with `VERSION_CONFLICT` unless this version is in force; 0 = unless none is.
    expected_version: Option<u64>,
}

/// Apply an earlier version again, as a new version
#[utoipa::path(post, path = "/v1/policies/{policy}/rollback", tag = "policies", params(PolicyPath),
    request_body = RollbackOptions, responses((status = OK, description = "The change.", body = PolicyChanges)))]
async fn roll_policy_back(
    caller: Caller,
    Path(path): Path<PolicyPath>,
    Json(RollbackOptions { to, dry_run, expected_version }): Json<RollbackOptions>,
) -> Result<Json<PolicyChanges>, Problem> {
    let restored = policies(&caller, dry_run, expected_version).rollback(path.policy, to).await?;
    Ok(changes(&caller, restored, dry_run).await)
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct Subject {
    /// The client's principal. Default: the caller's.
    principal: Option<String>,
    /// Explain the values of this consumer group's members.
    group: Option<String>,
}

/// Get each effective value for a topic, and where it comes from
#[utoipa::path(get, path = "/v1/topics/{topic}/policies", tag = "policies", params(TopicPath, Subject),
    responses((status = OK, description = "The values. The topic need not exist.", body = Explanation)))]
async fn explain_policies(
    caller: Caller,
    Path(TopicPath { topic }): Path<TopicPath>,
    Query(subject): Query<Subject>,
) -> Result<Json<Explanation>, Problem> {
    topic.parse::<busbar_proto::TopicName>().map_err(Problem::invalid)?;
    let policies = caller.client().admin().policies();
    let listed = policies.list().await?;
    let principal = match subject.principal.clone() {
        Some(principal) => principal,
        None => caller.client().whoami().await?.principal,
    };

    let scope = Scope::new(&topic, &principal, subject.group.as_deref());
    Ok(Json(Explanation::new(&listed, scope, subject.principal.as_deref(), &policies).await))
}

/// Find out which clients run which versions
#[utoipa::path(get, path = "/v1/policy-status", tag = "policies",
    responses((status = OK, description = "The status, with up to 500 clients of each node.", body = PolicyStatus)))]
async fn get_policy_status(caller: Caller) -> Result<Json<PolicyStatus>, Problem> {
    let admin = caller.client().admin();
    let listed = admin.policies().list().await?;
    let nodes = admin.policies().status(None).await?;

    let mut canaries = Vec::new();
    for group in canary_groups(&listed) {
        // The group may not exist yet.
        let described = admin.describe_canary(&group).await.unwrap_or_default();
        canaries.extend(described.canary.map(|status| Canary::new(&group, status)));
    }
    Ok(Json(PolicyStatus { canaries, ..PolicyStatus::new(listed, nodes) }))
}

/// Get the JSON Schema of a policy
#[utoipa::path(get, path = "/v1/policy-schema", tag = "policies",
    responses((status = OK, description = "The schema, in draft 7.", body = Object)))]
async fn get_policy_schema(_: Caller, State(gateway): State<Gateway>) -> Result<Json<Value>, Problem> {
    let schema = gateway.backend.policy_schema();
    schema.map(Json).ok_or_else(|| Problem::not_found("this gateway runs outside a node: use `busbar policy schema`"))
}

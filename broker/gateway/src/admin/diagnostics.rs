//! HTTP handlers for the cluster's clients and its debug bundle, and for a node's configuration and log level.

use std::time::Duration;

use busbar_client::ops::ListClientsRequest;
use busbar_views::{
    bundle::DebugBundle,
    diagnostics::{ConnectedClients, NodeConfig, NodeLogLevel},
};
use serde::Deserialize;
use utoipa::{IntoParams, ToSchema};
use utoipa_axum::{router::OpenApiRouter, routes};

use crate::{
    caller::Caller,
    extract::{Json, Path, Query},
    problem::Problem,
    state::Gateway,
};

const DEFAULT_DURATION_MS: u64 = 600_000;

pub(super) fn router() -> OpenApiRouter<Gateway> {
    OpenApiRouter::new()
        .routes(routes!(list_clients))
        .routes(routes!(get_debug_bundle))
        .routes(routes!(get_node_config))
        .routes(routes!(get_log_level, raise_log_level, reset_log_level))
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct ClientSelection {
    /// Only the clients of this topic.
    topic: Option<String>,
    /// Only the members or workers of this group.
    group: Option<String>,
}

/// List the producers, members and workers, with their hosts, names and versions
///
/// Needs the right to monitor. A client stays in the list for up to a minute after its last request.
#[utoipa::path(get, path = "/v1/clients", tag = "cluster", params(ClientSelection),
    responses((status = OK, description = "The clients.", body = ConnectedClients)))]
async fn list_clients(
    caller: Caller,
    Query(selection): Query<ClientSelection>,
) -> Result<Json<ConnectedClients>, Problem> {
    let mut request = ListClientsRequest::default();
    request.topic = selection.topic.unwrap_or_default();
    request.group = selection.group.unwrap_or_default();

    let found = caller.client().monitoring().diagnostics().clients(request).await?;
    Ok(Json(ConnectedClients::new(&found)))
}

/// Get the status, settings, metrics and recent log lines of all nodes, without secrets or records
#[utoipa::path(get, path = "/v1/debug-bundle", tag = "cluster",
    responses((status = OK, description = "Everything that could be fetched.", body = DebugBundle)))]
async fn get_debug_bundle(caller: Caller) -> Result<Json<DebugBundle>, Problem> {
    Ok(Json(DebugBundle::collect(caller.client()).await?))
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Path)]
struct NodePath {
    /// The node's id.
    #[param(example = 1)]
    node: u64,
}

/// Get the configuration that a node runs with, without secrets
#[utoipa::path(get, path = "/v1/nodes/{node}/config", tag = "cluster", params(NodePath),
    responses((status = OK, description = "Every key, with its value and default.", body = NodeConfig)))]
async fn get_node_config(caller: Caller, Path(path): Path<NodePath>) -> Result<Json<NodeConfig>, Problem> {
    let config = caller.client().monitoring().diagnostics().config(path.node).await?;
    Ok(Json(config.into()))
}

/// Get a node's log level
#[utoipa::path(get, path = "/v1/nodes/{node}/log-level", tag = "cluster", params(NodePath),
    responses((status = OK, description = "The log level.", body = NodeLogLevel)))]
async fn get_log_level(caller: Caller, Path(path): Path<NodePath>) -> Result<Json<NodeLogLevel>, Problem> {
    let status = caller.client().monitoring().diagnostics().log_level(path.node).await?;
    Ok(Json(status.into()))
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct RaiseLogLevel {
    /// `info`, `debug` or `trace`.
    #[schema(example = "debug")]
    level: String,
    /// Only this crate or module of Busbar, such as `busbar_raft`.
    module: Option<String>,
    /// How long the level lasts.
    #[schema(minimum = 1000, maximum = 86400000, default = 600000)]
    duration_ms: Option<u64>,
}

/// Raise a node's log level for a limited time
///
/// Replaces an earlier raised level. Libraries keep their level, because they may log secrets.
#[utoipa::path(put, path = "/v1/nodes/{node}/log-level", tag = "cluster", params(NodePath),
    request_body = RaiseLogLevel,
    responses((status = OK, description = "The new log level.", body = NodeLogLevel)))]
async fn raise_log_level(
    caller: Caller,
    Path(path): Path<NodePath>,
    Json(body): Json<RaiseLogLevel>,
) -> Result<Json<NodeLogLevel>, Problem> {
    let duration = Duration::from_millis(body.duration_ms.unwrap_or(DEFAULT_DURATION_MS));
    let diagnostics = caller.client().monitoring().diagnostics();
    let status = diagnostics.raise_log_level(path.node, &body.level, body.module.as_deref(), duration).await?;
    Ok(Json(status.into()))
}

/// Return a node to its configured log level
#[utoipa::path(delete, path = "/v1/nodes/{node}/log-level", tag = "cluster", params(NodePath),
    responses((status = OK, description = "The configured log level.", body = NodeLogLevel)))]
async fn reset_log_level(caller: Caller, Path(path): Path<NodePath>) -> Result<Json<NodeLogLevel>, Problem> {
    let status = caller.client().monitoring().diagnostics().reset_log_level(path.node).await?;
    Ok(Json(status.into()))
}

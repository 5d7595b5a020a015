//! The cluster's state and the flow of records. Both are cheap enough to poll each second.

use busbar_client::{Reason, ops::GetTrafficRequest};
use busbar_views::{cluster::Cluster, flow::Flow, ownership::Links};
use serde::Deserialize;
use utoipa::IntoParams;
use utoipa_axum::{router::OpenApiRouter, routes};

use super::within;
use crate::{
    caller::Caller,
    extract::{Json, Query},
    problem::Problem,
    state::Gateway,
};

pub(super) fn router() -> OpenApiRouter<Gateway> {
    OpenApiRouter::new().routes(routes!(get_cluster)).routes(routes!(get_flow))
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct History {
    /// The seconds of history to return.
    #[param(maximum = 300, default = 0)]
    history: Option<u32>,
}

impl History {
    fn request(&self) -> Result<GetTrafficRequest, Problem> {
        let mut request = GetTrafficRequest::default();
        request.history_seconds = within("history", self.history.unwrap_or(0), 0, 300)?;
        Ok(request)
    }
}

/// Get the nodes, their rates, the moves, and what is in trouble
///
/// Needs the right to monitor. A node that is down does not delay the response.
#[utoipa::path(get, path = "/v1/cluster", tag = "cluster", params(History),
    responses((status = OK, description = "The cluster.", body = Cluster)))]
async fn get_cluster(caller: Caller, Query(history): Query<History>) -> Result<Json<Cluster>, Problem> {
    let mut request = history.request()?;
    request.status = true;
    let cluster = Cluster::new(&caller.client().monitoring().traffic(request).await?);
    cluster.map(Json).ok_or_else(|| Problem::new(Reason::Internal, "the nodes did not describe the cluster"))
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct FlowSelection {
    /// Only this topic.
    topic: Option<String>,
    /// Of the groups, only this one.
    group: Option<String>,
    /// The most entries in each list.
    #[param(minimum = 1, maximum = 1000, default = 200)]
    limit: Option<u32>,
}

/// Get the rates of producers, topics and groups, their lag, and the policies that act on them
///
/// It has the topics and groups that the caller may see. Without the right to monitor, it has only the producers of the
/// caller's own principal.
#[utoipa::path(get, path = "/v1/flow", tag = "cluster", params(FlowSelection, History),
    responses((status = OK, description = "The flow.", body = Flow)))]
async fn get_flow(
    caller: Caller,
    Query(selection): Query<FlowSelection>,
    Query(history): Query<History>,
) -> Result<Json<Flow>, Problem> {
    let mut request = history.request()?;
    let limit = within("limit", selection.limit.unwrap_or(200), 1, 1000)?;
    request.flow = true;
    request.topic = selection.topic.unwrap_or_default();
    request.group = selection.group.unwrap_or_default();
    let mut flow = Flow::new(&caller.client().monitoring().traffic(request).await?, limit as usize);

    let links = Links::all(&caller.client().admin()).await?;
    for topic in &mut flow.topics {
        topic.owners = links.owners(&topic.name);
    }
    Ok(Json(flow))
}

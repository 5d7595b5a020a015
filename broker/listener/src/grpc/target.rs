//! Checks every client request before its body is read: the cluster id and the node id in its metadata, and then its
//! credentials. Sends this node's ids with the response.
//!
//! The ids in a request name the cluster and the node that the client means to reach, because an address may have
//! passed to another node.

use std::sync::Arc;

use axum::{
    extract::{Request, State},
    http::{HeaderMap, HeaderValue},
    middleware::{Next, from_fn_with_state},
    response::Response,
};
use busbar_broker::{
    cluster::serving::Target,
    service::{Broker, ClientProtocol},
};
use busbar_proto::{NodeId, Reason, Refusal, headers};
use tonic::service::Routes;

use crate::authenticate;

/// The calls that a node handles below the floor of feature levels: those of the status, and of a dead node's removal.
const AT_ANY_LEVEL: [&str; 14] = [
    "/busbar.v1.Broker/Metadata",
    "/busbar.v1.Admin/DescribeCluster",
    "/busbar.v1.Admin/DescribeTopic",
    "/busbar.v1.Admin/ListTopics",
    // A topic that has lost its quorum with the node holds up the drain.
    "/busbar.v1.Admin/DeleteTopic",
    "/busbar.v1.Admin/MovePartition",
    "/busbar.v1.Admin/DrainNode",
    "/busbar.v1.Admin/RemoveNode",
    "/busbar.ops.v1.Monitoring/GetReadiness",
    "/busbar.ops.v1.Monitoring/GetVersions",
    "/busbar.ops.v1.Placement/DescribePlacement",
    "/busbar.ops.v1.Topics/ListPartitionSets",
    "/busbar.ops.v1.Topics/ListTopicLinks",
    "/busbar.ops.v1.Traffic/GetTraffic",
];

/// Puts the check in front of all services in `routes`.
pub(super) fn checked(routes: Routes, broker: Arc<Broker>) -> Routes {
    Routes::from(routes.into_axum_router().layer(from_fn_with_state(broker, check))).prepare()
}

async fn check(State(broker): State<Arc<Broker>>, request: Request, next: Next) -> Response {
    let (node, cluster_id) = broker.metadata.identify().await;
    let mut response = match admit(&broker, request, cluster_id.as_deref()).await {
        Ok(request) => next.run(request).await,
        Err(refusal) => refusal.to_status().into_http(),
    };
    response.headers_mut().insert(headers::NODE_ID, node.get().into());
    if let Some(cluster_id) = cluster_id.and_then(|id| HeaderValue::try_from(id).ok()) {
        response.headers_mut().insert(headers::CLUSTER_ID, cluster_id);
    }
    response
}

/// Returns the request with its `RequestContext`. The ids come first, because a client that has reached another cluster
/// must try its other addresses, and would not after a refusal of its credentials.
async fn admit(broker: &Broker, request: Request, cluster_id: Option<&str>) -> Result<Request, Refusal> {
    let (mut head, body) = request.into_parts();
    let target = parse(&head.headers)?;
    if AT_ANY_LEVEL.contains(&head.uri.path()) {
        broker.metadata.admit_at_any_level(&target, cluster_id)?;
    } else {
        broker.metadata.admit(&target, cluster_id)?;
    }
    let context = authenticate::context(broker, ClientProtocol::Grpc, &head).await?;
    head.extensions.insert(context);
    Ok(Request::from_parts(head, body))
}

fn parse(metadata: &HeaderMap) -> Result<Target, Refusal> {
    let text = |name| metadata.get(name).map(|value| String::from_utf8_lossy(value.as_bytes()).into_owned());
    let node = text(headers::NODE_ID).map(|node| node.parse().map(NodeId::new)).transpose();
    let invalid = |_| Refusal::new(Reason::InvalidArgument, format!("the metadata {} is no number", headers::NODE_ID));
    Ok(Target { cluster_id: text(headers::CLUSTER_ID), node: node.map_err(invalid)? })
}

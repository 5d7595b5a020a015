//! Creates a topic that an application needs, unless it exists.

use std::sync::Arc;

use busbar_proto::{Reason, v1};
use futures::future::BoxFuture;

use crate::{
    admin::{Admin, TopicOptions},
    cluster::{Call, Cluster, Repeat, nodes_request, rpc::Rpc as _},
    error::ClientError,
    resilience::RETRY_BACKOFF,
};

pub(crate) async fn metadata(cluster: &Cluster, topic: &str) -> Result<v1::MetadataResponse, ClientError> {
    let call = Call { what: "read the topic's metadata", repeat: Repeat::Safe, timeout: cluster.request_timeout };
    let request = v1::MetadataRequest { topics: vec![topic.to_owned()] };
    cluster.call(call, |channel| request.send(channel)).await
}

/// Whether a topic exists. Callers ask first, so that a principal needs no right to create a topic that exists.
pub(crate) async fn exists(cluster: &Cluster, name: &str) -> Result<bool, ClientError> {
    match metadata(cluster, name).await {
        Ok(found) => Ok(found.topics.iter().any(|topic| topic.name == name)),
        Err(error) if error.reason() == Some(Reason::UnknownTopic) => Ok(false),
        Err(error) => Err(error),
    }
}

/// Creates a topic. Returns false if another client has created the topic first. While the client waits for its
/// cluster, the call also waits for nodes that are down or have not joined yet.
pub(crate) async fn create(cluster: &Arc<Cluster>, name: &str, options: TopicOptions) -> Result<bool, ClientError> {
    let mut backoff = RETRY_BACKOFF;
    loop {
        let error = match Admin::new(cluster.clone()).create_topic(name, options).await {
            Ok(_) => return Ok(true),
            Err(error) if error.reason() == Some(Reason::TopicExists) => return Ok(false),
            Err(error) => error,
        };

        // A refusal for too few nodes has no error code of its own.
        let is_about_nodes = error.reason() == Some(Reason::FailedPrecondition) && error.error_code().is_none();
        if !is_about_nodes || cluster.env.now() >= cluster.waits_until {
            return Err(error);
        }

        // Waiting is useless if all nodes have joined and are still too few. The application's list of servers tells
        // how many to expect, because a cluster's first node can't know that others are coming.
        let nodes = count_nodes(cluster).await?;
        let have_all_joined = nodes >= cluster.listed_servers();
        if have_all_joined && nodes < options.replicas as usize {
            return Err(error);
        }

        if backoff.failures() == 0 {
            tracing::warn!(topic = name, %error, "waiting for the nodes of a new topic");
        }

        let resume = cluster.env.now() + backoff.next_jittered(cluster.env.random(), None);
        crate::time::sleep_until(resume.min(cluster.waits_until)).await;
    }
}

/// Asks a broker, because the client's own list may date from before the cluster was formed.
async fn count_nodes(cluster: &Cluster) -> Result<usize, ClientError> {
    let call = Call { what: "list the nodes", repeat: Repeat::Safe, timeout: cluster.request_timeout };
    let request = nodes_request();
    let response = cluster.call(call, |channel| request.send(channel)).await?;
    Ok(response.nodes.len())
}

/// Creates a missing topic, with one replica if the cluster has only one node. Returns whether this call created it.
/// See [`Client::ensure_topic`](crate::Client::ensure_topic).
pub(crate) fn ensure(
    cluster: &Arc<Cluster>,
    name: String,
    options: TopicOptions,
) -> BoxFuture<'_, Result<bool, ClientError>> {
    Box::pin(async move {
        if exists(cluster, &name).await? {
            return Ok(false);
        }

        // The wanted replicas are tried first, because only the broker knows whether it expects peers. A broker that
        // expects peers refuses with a retryable reason.
        let created = create(cluster, &name, options).await;
        let is_refused = created.as_ref().is_err_and(|error| error.reason() == Some(Reason::FailedPrecondition));
        let needs_single_replica = is_refused && options.replicas > 1 && count_nodes(cluster).await? == 1;
        if !needs_single_replica {
            return created;
        }

        if cluster.listed_servers() > 1 {
            tracing::warn!(topic = name, "the topic gets one replica, because no other listed server has joined");
        } else {
            tracing::info!(topic = name, "the topic gets one replica, because the cluster has one node");
        }
        create(cluster, &name, TopicOptions { replicas: 1, ..options }).await
    })
}

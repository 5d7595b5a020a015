//! Creates a topic that an application needs, unless it exists.

use std::sync::Arc;

use busbar_proto::{Reason, v1};
use futures::future::BoxFuture;

use crate::{
    admin::{Admin, TopicOptions},
    cluster::{Call, Cluster, Repeat, rpc::Rpc as _},
    error::ClientError,
};

pub(crate) async fn metadata(cluster: &Cluster, topic: &str) -> Result<v1::MetadataResponse, ClientError> {
    let call = Call { what: "read the topic's metadata", repeat: Repeat::Safe, timeout: cluster.request_timeout };
    let request = v1::MetadataRequest { topics: vec![topic.to_owned()] };
    cluster.call(call, |channel| request.send(channel)).await
}

/// Whether a topic exists. Asking first spares a principal the right to create it.
pub(crate) async fn exists(cluster: &Cluster, name: &str) -> Result<bool, ClientError> {
    match metadata(cluster, name).await {
        Ok(found) => Ok(found.topics.iter().any(|topic| topic.name == name)),
        Err(error) if error.reason() == Some(Reason::UnknownTopic) => Ok(false),
        Err(error) => Err(error),
    }
}

/// Returns false if another client has been faster.
pub(crate) async fn create(cluster: &Arc<Cluster>, name: &str, options: TopicOptions) -> Result<bool, ClientError> {
    match Admin::new(cluster.clone()).create_topic(name, options).await {
        Err(error) if error.reason() == Some(Reason::TopicExists) => Ok(false),
        created => created.map(|_| true),
    }
}

/// See [`Client::ensure_topic`](crate::Client::ensure_topic).
pub(crate) fn ensure(
    cluster: &Arc<Cluster>,
    name: String,
    mut options: TopicOptions,
) -> BoxFuture<'_, Result<bool, ClientError>> {
    Box::pin(async move {
        if exists(cluster, &name).await? {
            return Ok(false);
        }
        // Only a single node is taken for a laptop. A cluster of two may be one that is still forming.
        if cluster.members().len() == 1 && options.replicas > 1 {
            tracing::info!(topic = name, "the topic gets one replica, because the cluster has one node");
            options.replicas = 1;
        }
        create(cluster, &name, options).await
    })
}

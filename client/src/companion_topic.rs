//! Tells the cluster about a topic's dead-letter topics and journals, so that backups and restores include them, and
//! patterns leave them out.

use std::sync::Arc;

use busbar_proto::{derived::name_before_suffix, ops};
use futures::future::BoxFuture;

use crate::{cluster::Cluster, error::ClientError};

/// Records that a restore of `topic` needs `companion`. A failure is only logged, because a gap in a later restore is
/// better than an application that does not start.
pub(crate) fn register<'a>(cluster: &'a Arc<Cluster>, topic: &'a str, companion: &'a str) -> BoxFuture<'a, ()> {
    Box::pin(async move {
        if name_before_suffix(companion) != Some(topic) {
            exclude_from_patterns(cluster, companion).await;
        }
        if let Err(error) = try_register(cluster, topic, companion).await {
            tracing::warn!(%error, "a restore of {topic} from a bucket may lack the topic {companion}");
        }
    })
}

/// Keeps a topic for dead letters, replies or a journal out of all patterns. Call it before the topic's first record,
/// because the cluster excludes only a topic that has had none. A failure is only logged, as in [`register`].
pub(crate) fn exclude_from_patterns<'a>(cluster: &'a Arc<Cluster>, topic: &'a str) -> BoxFuture<'a, ()> {
    Box::pin(async move {
        let mut request = ops::ExcludeFromPatternsRequest::default();
        request.topic = topic.to_owned();
        let cause = match cluster.ask("exclude a topic from patterns", &request).await {
            Ok(response) if response.still_matches => {
                "it had records already, or this user may not alter it".to_owned()
            }
            Ok(_) => return,
            Err(error) => error.to_string(),
        };
        tracing::warn!(
            cause,
            "patterns may match {topic}, which gets dead letters, replies or a journal: run `busbar topic config \
             {topic} --set busbar.match.patterns=false`, or set it to true"
        );
    })
}

async fn try_register(cluster: &Arc<Cluster>, topic: &str, companion: &str) -> Result<(), ClientError> {
    let mut request = ops::AddCompanionTopicRequest::default();
    request.topic = topic.to_owned();
    request.companion = companion.to_owned();

    let response = cluster.ask("record a companion topic", &request).await?;
    for name in response.without_backup {
        tracing::warn!("a restore of {topic} would lack the topic {name}: run `busbar topic set {name} --backup`");
    }
    Ok(())
}

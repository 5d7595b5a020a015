//! Tells the cluster about a topic's dead-letter topics and journals, so that backups and restores include them, and
//! patterns leave them out.

use std::sync::Arc;

use busbar_proto::{TopicSelection, ops};
use futures::{FutureExt as _, future::BoxFuture};

use crate::{
    TopicConfigs,
    cluster::{Call, Cluster, Repeat, growth::if_implemented, rpc::Rpc as _},
    error::ClientError,
    missing_topic::metadata,
};

/// Records that a restore of `topic` needs `companion`. A failure is only logged, because a gap in a later restore is
/// better than an application that does not start.
pub(crate) fn register<'a>(cluster: &'a Arc<Cluster>, topic: &'a str, companion: &'a str) -> BoxFuture<'a, ()> {
    Box::pin(async move {
        exclude_from_patterns(cluster, companion).await;
        if let Err(error) = try_register(cluster, topic, companion).await {
            tracing::warn!(%error, "a restore of {topic} from a bucket may lack the topic {companion}");
        }
    })
}

/// Keeps a topic for dead letters, replies or a journal out of all patterns. Call it before the topic's first record,
/// because the cluster excludes only a topic that has had none. A failure is only logged, as in [`register`].
pub(crate) fn exclude_from_patterns<'a>(cluster: &'a Arc<Cluster>, topic: &'a str) -> BoxFuture<'a, ()> {
    Box::pin(async move {
        if !TopicSelection::can_match(topic) {
            return;
        }

        let mut request = ops::ExcludeFromPatternsRequest::default();
        request.topic = topic.to_owned();
        let call =
            Call { what: "exclude a topic from patterns", repeat: Repeat::Safe, timeout: cluster.request_timeout };
        let cause = match cluster.call(call, |channel| request.send(channel).map(if_implemented)).await {
            Ok(Some(response)) if response.has_records => "it had records before it was chosen".to_owned(),
            // An older broker has no patterns.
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

    let call = Call { what: "record a companion topic", repeat: Repeat::Safe, timeout: cluster.request_timeout };
    let response = cluster.call(call, |channel| request.send(channel).map(if_implemented)).await?;
    let Some(response) = response else { return back_up_on_older_broker(cluster, topic, companion).await };

    for name in response.without_backup {
        tracing::warn!("a restore of {topic} would lack the topic {name}: run `busbar topic set {name} --remote`");
    }
    Ok(())
}

/// Brokers before release 0.5.0 record no companions, so the client turns on remote storage itself.
async fn back_up_on_older_broker(cluster: &Arc<Cluster>, topic: &str, companion: &str) -> Result<(), ClientError> {
    let configs = TopicConfigs::new(cluster.clone());
    let is_remote = async |name: &str| {
        let found = metadata(cluster, name).await.ok()?.topics.into_iter().find(|found| found.name == name)?;
        Some(configs.remote_settings(&found.id).await.ok()?.enabled)
    };
    if is_remote(topic).await != Some(true) || is_remote(companion).await == Some(true) {
        return Ok(());
    }

    let change = ("remote.storage.enable".to_owned(), Some("true".to_owned()));
    configs.alter(companion, [change].into()).await.map(drop)
}

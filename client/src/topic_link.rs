//! Tells the cluster what a chosen topic is for, so that backups and restores include it, and patterns leave it out. A
//! topic with a derived name, such as `orders.dlq`, is linked by its creation.

use std::sync::Arc;

use busbar_proto::ops::{self, TopicRole};
use futures::future::BoxFuture;

use crate::cluster::Cluster;

/// Links `topic` to its `owner`, if the caller knows one. Call it before the topic's first record, because patterns
/// leave out only a topic that has had none.
///
/// A failure is only logged, because a gap in a later restore is better than an application that does not start.
pub(crate) fn link<'a>(
    cluster: &'a Arc<Cluster>,
    owner: Option<&'a str>,
    role: TopicRole,
    topic: &'a str,
) -> BoxFuture<'a, ()> {
    Box::pin(async move {
        let mut request = ops::LinkTopicRequest::default();
        request.topic = topic.to_owned();
        request.owner = owner.unwrap_or_default().to_owned();
        request.set_role(role);

        let response = match cluster.ask("link a topic to its owner", &request).await {
            Ok(response) => response,
            Err(error) => {
                tracing::warn!(%error, owner, "patterns may match the topic {topic}, and a restore may lack it");
                return;
            }
        };
        if response.still_matches {
            tracing::warn!(
                "patterns may match {topic}, which gets dead letters, replies, copies or a journal, because it had \
                 records already or this user may not alter it: run `busbar topic config {topic} --set \
                 busbar.match.patterns=false`, or set it to true"
            );
        }
        for name in response.without_backup {
            let owner = owner.unwrap_or("its owner");
            tracing::warn!("a restore of {owner} would lack the topic {name}: run `busbar topic set {name} --backup`");
        }
    })
}

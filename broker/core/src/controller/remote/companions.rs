//! Starts the uploads of the companions of uploaded topics: dead-letter topics and journals.

use std::time::Duration;

use busbar_machine::catalog::{Catalog, Command, Outcome, Reconfiguration, Topic};
use busbar_proto::{Reason, Refusal};

use super::{CHECK_INTERVAL, jobs::Retries};
use crate::cluster::LocalNode;

const WAIT_MAX: Duration = Duration::from_secs(3600);

/// Runs on the catalog's leader.
pub(super) async fn run(node: &LocalNode) {
    let mut retries = Retries::of("turning remote storage on for dead letters or a journal".to_owned());
    loop {
        let Some(topic) = node.catalog.read(next) else {
            // The wait is short on a node that is cut off.
            if !node.catalog.wait_until(WAIT_MAX, |catalog| next(catalog).is_some()).await {
                tokio::time::sleep(CHECK_INTERVAL).await;
            }
            continue;
        };
        match make_remote(node, topic).await {
            Ok(()) => retries.succeeded(),
            Err(refusal) => tokio::time::sleep(retries.failed(&refusal)).await,
        }
    }
}

fn next(catalog: &Catalog) -> Option<Topic> {
    let topics = catalog.topics();
    let is_local = |topic: &&Topic| !topic.config.remote.is_enabled && !topic.config.remote.is_restoring;
    topics.iter().filter(is_local).find(|topic| topics.should_be_remote(topic)).cloned()
}

/// Turns remote storage on for a companion, and waits until this node knows it.
async fn make_remote(node: &LocalNode, topic: Topic) -> Result<(), Refusal> {
    let Topic { id, name, mut config, properties, changes, .. } = topic;
    config.remote.start_backup();

    // The catalog recognizes a retry by `number`. With `after_changes`, the command applies only if the topic is
    // unchanged since it was read, so that a user's concurrent change is not overwritten.
    let number = rand::random();
    let wanted =
        Reconfiguration { name: name.to_string(), id, number, after_changes: changes.count(), config, properties };
    let outcome = node.catalog.submit(Command::ReconfigureTopic(wanted)).await?;
    if !matches!(outcome, Outcome::TopicAltered { .. }) || !node.catalog.catch_up().await {
        return Err(Refusal::new(Reason::Overloaded, format!("topic '{name}' is being changed")));
    }

    tracing::info!(topic = %name, "the topic is uploaded, because it has an uploaded topic's dead letters or journal");
    Ok(())
}

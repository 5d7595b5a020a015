//! Starts the backup of each topic that has none and has not opted out. Such a topic is older than the bucket or than
//! feature level 14, was restored without a bucket, or holds the dead letters or the journal of a topic that has taken
//! its opt-out back.
//!
//! Only companions are started below feature level 15. So an operator can opt out until the upgrade is finished, and
//! no leader of the previous release, which does not pace a first upload, gets all topics at once.

use std::time::Duration;

use busbar_machine::catalog::{Catalog, Command, FeatureLevel, Outcome, Reconfiguration, Topic};
use busbar_proto::{Reason, Refusal, TopicId};
use futures::future::join_all;
use tokio::sync::watch;

use super::{CHECK_INTERVAL, jobs::Retries};
use crate::{cluster::LocalNode, remote::BackupName};

const WAIT_MAX: Duration = Duration::from_secs(3600);
/// Each start wakes the topic's Raft groups, and calls for new backups of the catalog and of all shards. So the topics
/// start in rounds of this size, with a pause between them.
const ROUND_TOPICS: usize = 32;
const ROUND_PAUSE: Duration = Duration::from_secs(1);

/// Runs on the catalog's leader. `stored` is the catalog's last backup.
pub(super) async fn run(node: &LocalNode, mut stored: watch::Receiver<Option<BackupName>>) {
    // A mistaken `remote.url` must change no topic: each would go on failing after the URL was removed. The sender
    // lives as long as this task.
    let _ = stored.wait_for(Option::is_some).await.is_ok();

    let mut retries = Retries::of("starting the backup of a topic".to_owned());
    loop {
        node.catalog.wait_until(WAIT_MAX, is_any_due).await;
        let due: Vec<TopicId> = node.catalog.read(|catalog| due(catalog).map(|topic| topic.id).collect());
        // A restore creates several topics at once, so dead letters may appear just before the origin whose opt-out
        // they follow. The pause also slows this loop on a node that is cut off, where the wait above is short.
        tokio::time::sleep(CHECK_INTERVAL).await;

        match start_all(node, &due).await {
            Ok(()) => retries.succeeded(),
            Err(refusal) => tokio::time::sleep(retries.failed(&refusal)).await,
        }
    }
}

/// Whether the catalog's leader has yet to start a backup, if it has a bucket.
pub(crate) fn is_any_due(catalog: &Catalog) -> bool {
    due(catalog).next().is_some()
}

fn due(catalog: &Catalog) -> impl Iterator<Item = &Topic> {
    catalog.topics().iter().filter(move |topic| is_due(catalog, topic))
}

fn is_due(catalog: &Catalog, topic: &Topic) -> bool {
    if topic.config.remote.is_enabled || topic.config.remote.is_restoring {
        return false;
    }
    let topics = catalog.topics();
    topics.should_be_remote(topic) || (catalog.feature_level() >= FeatureLevel::V15 && topics.lacks_backup(topic))
}

/// Starts those of the topics that are still due. A topic that fails holds up no other.
async fn start_all(node: &LocalNode, ids: &[TopicId]) -> Result<(), Refusal> {
    let mut outcome = Ok(());
    for (number, round) in ids.chunks(ROUND_TOPICS).enumerate() {
        if number > 0 {
            tokio::time::sleep(ROUND_PAUSE).await;
        }
        for result in join_all(round.iter().map(|id| start(node, *id))).await {
            outcome = outcome.and(result);
        }
    }

    // With an outdated catalog, the next pass would propose the same again.
    if !ids.is_empty() && !node.catalog.catch_up().await {
        return Err(Refusal::new(Reason::NoLeader, "the catalog has no quorum"));
    }
    outcome
}

async fn start(node: &LocalNode, id: TopicId) -> Result<(), Refusal> {
    let topic = node.catalog.read(|catalog| catalog.topics().by_id(id).filter(|it| is_due(catalog, it)).cloned());
    let Some(Topic { name, mut config, properties, changes, .. }) = topic else { return Ok(()) };
    config.remote.start_backup(&properties);

    // The catalog recognizes a retry by `number`. With `after_changes`, the command applies only if the topic is
    // unchanged since it was read, so that a concurrent opt-out is not overwritten. The next pass then looks again.
    let number = rand::random();
    let wanted =
        Reconfiguration { name: name.to_string(), id, number, after_changes: changes.count(), config, properties };
    if let Outcome::TopicAltered { .. } = node.catalog.submit(Command::ReconfigureTopic(wanted)).await? {
        tracing::info!(topic = %name, "the topic's backup begins, because it has not opted out");
    }
    Ok(())
}

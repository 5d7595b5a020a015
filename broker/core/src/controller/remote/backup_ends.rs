//! The partitions' high watermarks that a backup records, and when they call for a new backup.
//!
//! A manifest can't tell an idle partition from one whose uploads are stuck. So a restore compares the manifests with
//! the high watermarks in the backups.

use std::{collections::BTreeSet, time::Duration};

use busbar_machine::{
    catalog::{Catalog, Topic},
    remote::RecordEnds,
};
use busbar_proto::{Reason, Refusal, TopicId};

use crate::cluster::{LocalNode, uploads};

/// The first pause before the nodes are asked again for an unknown end. Each further pause is twice as long.
const RETRY_DELAY_MIN: Duration = Duration::from_millis(50);
/// New records cause a backup of the catalog at most this often, however short `remote.upload_within_ms` is.
const REFRESH_INTERVAL_MIN: Duration = Duration::from_secs(1);

/// The ends of all partitions with remote storage.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct BackupEnds {
    /// Every record that was acknowledged before [`Self::gather`] began is below these offsets.
    pub(super) high_watermarks: RecordEnds,
    /// See [`Backup::untracked`](busbar_machine::remote::Backup::untracked).
    pub(super) untracked: BTreeSet<TopicId>,
}

impl BackupEnds {
    /// Asks all nodes.
    pub(super) async fn gather(node: &LocalNode) -> Result<Self, Refusal> {
        // A topic that this node does not know yet would count as empty.
        if !node.catalog.catch_up().await {
            return Err(Refusal::new(Reason::NoLeader, "the catalog has no quorum"));
        }

        // The untracked topics are read first, so that a topic which gets remote storage meanwhile is among them.
        let untracked = node
            .catalog
            .read(|catalog| catalog.topics().iter().filter(|topic| !is_tracked(topic)).map(|topic| topic.id).collect());
        let high_watermarks = uploads::gather(node).await?.high_watermarks;

        Ok(Self { high_watermarks, untracked })
    }

    /// Whether a topic has got remote storage since these ends were gathered.
    pub(super) fn misses_a_topic(&self, catalog: &Catalog) -> bool {
        self.untracked.iter().filter_map(|id| catalog.topics().by_id(*id)).any(is_tracked)
    }

    /// Returns when an unknown end has become known or, after `interval` at the earliest, when any end has changed.
    ///
    /// The catalog's leader then stores a new backup, even if the catalog itself is unchanged. An end is unknown if the
    /// partition had no confirmed leader. A restore can't check such a partition, so that end is asked for sooner.
    pub(super) async fn wait_for_change(&self, node: &LocalNode, interval: Duration) {
        let interval = interval.max(REFRESH_INTERVAL_MIN);
        let due_at = node.clock.now() + interval;
        let mut pause = if self.high_watermarks.are_known() { interval } else { RETRY_DELAY_MIN };

        loop {
            tokio::time::sleep(pause).await;
            pause = (2 * pause).min(interval);
            if !node.catalog.read(|catalog| catalog.topics().iter().any(is_tracked)) {
                continue;
            }

            // Without the catalog's quorum, no backup could be stored either.
            let Ok(uploads) = uploads::gather(node).await else { continue };
            let current = uploads.high_watermarks;
            let has_become_known = |(key, end)| end == RecordEnds::UNKNOWN && current.get(key) != RecordEnds::UNKNOWN;
            let is_due = node.clock.now() >= due_at && current != self.high_watermarks;
            if is_due || self.high_watermarks.iter().any(has_become_known) {
                return;
            }
        }
    }
}

/// Whether the nodes report the ends of a topic's partitions.
pub(crate) fn is_tracked(topic: &Topic) -> bool {
    topic.config.remote.is_enabled && !topic.config.remote.is_restoring
}

//! Reads how far the source's partitions are known to have reached, and when.
//!
//! | evidence | what the evidence proves |
//! |---|---|
//! | a backup of the catalog, from feature level 12 | the high watermarks at the backup's time |
//! | a shard's newest backup | lower bounds of the high watermarks |
//! | a Raft group's newest manifest | lower bounds too, which matter if an earlier restore took an older manifest |

use std::collections::BTreeMap;

use busbar_machine::{
    catalog::{Catalog, FeatureLevel, Topic},
    codec::DecodeError,
    group::PartitionKey,
    remote::{Backup, RecordEnds},
};
use busbar_planted::{Bug, planted};
use busbar_proto::{Offset, PartitionId, TopicId};
use futures::{FutureExt as _, StreamExt as _, stream};

use super::{Report, incomplete, source::Source};
use crate::{
    env::BucketError,
    remote::{BackupName, Dir, newest_tree},
};

/// The backups of the catalog that are read. The older ones date a partition that lags behind the newest.
const CATALOG_BACKUPS_MAX: usize = 8;
/// The manifests that are read at once.
const MANIFESTS_MAX: usize = 16;

/// The high watermarks in one backup of the catalog.
struct Sample {
    at_ms: i64,
    /// A partition whose end was unknown is absent.
    ends: BTreeMap<PartitionKey, Offset>,
}

/// What the bucket says of the ends of the source's partitions.
pub(super) struct SourceEnds<'a> {
    source: &'a Source,
    /// The time of the source's catalog. Later records may be in topics or partitions that the catalog lacks.
    catalog_ms: i64,
    /// Newest first.
    samples: Vec<Sample>,
    lower_bounds: RecordEnds,
}

impl<'a> SourceEnds<'a> {
    /// Only an outage is an error.
    pub(super) async fn read(source: &'a Source, target: &Catalog, report: &mut Report) -> Result<Self, BucketError> {
        let catalog_ms = report.catalog_written_at_ms;
        let mut ends = Self { source, catalog_ms, samples: Vec::new(), lower_bounds: RecordEnds::default() };

        ends.read_catalog_backups().await?;
        ends.read_shard_backups().await?;
        ends.read_newest_manifests(target, report).await?;

        Ok(ends)
    }

    /// Whether the source has recorded high watermarks with its catalog.
    pub(super) fn are_recorded(&self) -> bool {
        self.source.catalog.feature_level() >= FeatureLevel::V12
    }

    /// The newest end that a partition is known to have had, given that `restored` is one such end. `None` if the source
    /// should have recorded an end, and has not.
    pub(super) fn newest(&self, key: PartitionKey, restored: Offset) -> Option<Offset> {
        if planted(Bug::RestoreTrustsManifests) {
            // A deliberate bug for the simulator's self-test.
            return Some(restored);
        }

        let lower_bound = self.lower_bounds.get(key).max(restored);
        match self.samples.iter().find_map(|sample| sample.ends.get(&key)) {
            Some(&sampled) => Some(sampled.max(lower_bound)),
            None if self.are_recorded() && !self.is_final(key.topic) => None,
            None => Some(lower_bound),
        }
    }

    /// The latest time before which all acknowledged records of a partition are below `restored`. `None` if nothing
    /// proves such a time. The last restored record was appended at `last_append_ms`.
    pub(super) fn complete_until_ms(
        &self,
        key: PartitionKey,
        restored: Offset,
        last_append_ms: Option<i64>,
    ) -> Option<i64> {
        // A deleted topic gets no more records. The planted bug is deliberate, for the simulator's self-test.
        let has_final_end = self.is_final(key.topic) && self.newest(key, restored) == Some(restored);
        if has_final_end || planted(Bug::RestoreTrustsManifests) {
            return Some(self.catalog_ms);
        }

        // One proof is the newest sample whose high watermark is restored.
        let is_reached = |sample: &&Sample| sample.ends.get(&key).is_some_and(|end| *end <= restored);
        let sampled_ms = self.samples.iter().find(is_reached).map(|sample| sample.at_ms);

        // The other is `last_append_ms`, because no later record was acknowledged before that. The later proof counts.
        let proven_ms = [sampled_ms, last_append_ms].into_iter().flatten().max()?;
        // Nothing is promised beyond the catalog's time, because later records may be in topics that it lacks.
        Some(proven_ms.min(self.catalog_ms))
    }

    /// The partitions that are known to have had records. A shard's backup may be newer than the catalog's, and name
    /// partitions that the catalog lacks.
    pub(super) fn partitions_with_records(&self) -> impl Iterator<Item = PartitionKey> {
        self.lower_bounds.iter().map(|(key, _)| key)
    }

    /// Whether a topic's deletion has stopped all publishes and then uploaded all records.
    fn is_final(&self, topic: TopicId) -> bool {
        let deleted = self.source.catalog.deleted_topics().restorable().get(&topic);
        self.are_recorded() && deleted.is_some_and(|deleted| deleted.is_uploaded)
    }

    async fn read_catalog_backups(&mut self) -> Result<(), BucketError> {
        let dir = self.source.dir.catalog();

        for name in dir.names::<BackupName>().await?.into_iter().rev().take(CATALOG_BACKUPS_MAX) {
            let Some((catalog, backup)) = readable_backup(&dir, name, Catalog::decode).await? else { continue };
            let keys = catalog.topics().iter().flat_map(partitions_of);
            let ends = keys.filter_map(|key| Some((key, backup.end_of(key)?))).collect();
            self.samples.push(Sample { at_ms: backup.written_ms, ends });
        }

        Ok(())
    }

    async fn read_shard_backups(&mut self) -> Result<(), BucketError> {
        let catalog = &self.source.catalog;

        for shard in self.source.dir.groups().list_dirs().await? {
            let dir = self.source.dir.groups().join(shard);
            let Some(name) = dir.names::<BackupName>().await?.pop() else { continue };
            let Some(((), backup)) = readable_backup(&dir, name, |_| Ok(())).await? else { continue };

            for (key, end) in backup.needs.iter() {
                // If a catalog that is no older than this backup lacks the topic, it was deleted and forgotten.
                let is_purged = name.catalog_version <= catalog.version() && !self.source.knows(key.topic);
                if end != RecordEnds::UNKNOWN && !is_purged {
                    self.lower_bounds.raise(key, end);
                }
            }
        }

        Ok(())
    }

    /// Reads the manifests of the topics that an earlier request has pinned. This request pins the newest manifests of
    /// the other topics.
    async fn read_newest_manifests(&mut self, target: &Catalog, report: &mut Report) -> Result<(), BucketError> {
        let source = self.source;
        let mut reads = Vec::new();
        for topic in &source.topics {
            let description = &topic.description;
            if description.config.remote.is_enabled && source.copy_in(target, topic.id, &description.name).is_some() {
                for members in &description.sets {
                    let dir = source.dir.topic(topic.id).set(members[0]);
                    reads.push(async move { (topic.id, newest_tree(&dir).await) }.boxed());
                }
            }
        }

        let mut results = stream::iter(reads).buffered(MANIFESTS_MAX);
        while let Some((topic, newest)) = results.next().await {
            let newest = newest?;
            for damage in &newest.damage {
                incomplete(report, format!("{damage}; that manifest may have records that this cluster lacks"));
            }
            for (&partition, range) in newest.found.iter().flat_map(|tree| &tree.manifest().offsets) {
                self.lower_bounds.raise(PartitionKey { topic, partition }, range.end);
            }
        }

        Ok(())
    }
}

pub(super) fn partitions_of(topic: &Topic) -> impl Iterator<Item = PartitionKey> {
    (0..topic.partition_count()).map(|number| PartitionKey { topic: topic.id, partition: PartitionId::new(number) })
}

/// `None` if the backup is gone or damaged. The steps that restore a backup's content report the damage.
async fn readable_backup<T>(
    dir: &Dir,
    name: BackupName,
    decode: fn(&[u8]) -> Result<T, DecodeError>,
) -> Result<Option<(T, Backup)>, BucketError> {
    match dir.backup(name, decode).await {
        Err(outage @ BucketError::Unavailable(_)) => Err(outage),
        result => Ok(result.ok()),
    }
}

//! Chooses the backups that the groups' offsets are restored from. It changes nothing.
//!
//! Invariant: a restore may repeat work, and never skips it. A backup's offsets are used only if the bucket has every
//! record that was acknowledged before them, so the results and dead letters of what they call done are restored too.

use std::collections::{BTreeMap, BTreeSet};

use busbar_machine::{
    catalog::{FeatureLevel, OffsetPin, RestoredTopic, Topic},
    group::{PartitionKey, SavedGroups},
    remote::{Backup, RecordEnds},
};
use busbar_planted::{Bug, planted};
use busbar_proto::{TopicId, ops};
use futures::{FutureExt as _, StreamExt as _, stream};

use super::{Report, count, incomplete, source::Source};
use crate::{
    env::BucketError,
    remote::{
        BackupName, newest_tree,
        offsets::{self, PinnedGroup, Targets, fit},
    },
};

/// The manifests that are read at once.
const MANIFESTS_MAX: usize = 16;

pub(super) struct Planner<'a> {
    pub(super) source: &'a Source,
    pub(super) request: &'a ops::RestoreRequest,
    /// The partitions that get records.
    pub(super) targets: &'a Targets,
    /// The level of this cluster.
    pub(super) level: FeatureLevel,
}

/// Where the source's records end in the bucket.
struct Stored {
    ends: RecordEnds,
    /// The topics with a damaged manifest. Holding offsets back for those would repeat all work since their creation.
    unknown: BTreeSet<TopicId>,
}

impl Planner<'_> {
    /// Gives each of the `wanted` topics the backups with its offsets. Only an outage is an error.
    pub(super) async fn plan(&self, wanted: &mut [&mut RestoredTopic], report: &mut Report) -> Result<(), BucketError> {
        let stored = self.stored().await?;
        let mut pins = BTreeMap::<TopicId, Vec<OffsetPin>>::new();
        let mut readable = 0;
        for shard in 0..self.source.catalog.topics().groups_topic().map_or(0, Topic::partition_count) {
            let found = self.pin_shard(&shard.to_string(), stored.as_ref(), report).await?;
            readable += u32::from(!found.is_empty());
            for (pin, topics) in found {
                for topic in self.report_groups(&pin, &topics, report).await? {
                    pins.entry(topic).or_default().push(pin.clone());
                }
            }
        }
        report.groups.sort_by(|a, b| a.name.cmp(&b.name));
        for topic in wanted {
            let Some(pins) = pins.remove(&topic.origin.topic) else { continue };
            topic.offset_backups = readable;
            // Without pins, the newest backups are used. Below level 9 that must do, unless it would skip work.
            if self.level >= FeatureLevel::V9 || pins.iter().any(|pin| pin.covered.as_ref() != Some(&pin.newest)) {
                topic.offset_pins = pins;
            }
        }
        Ok(())
    }

    /// `None` if the newest offsets are wanted in any case. The other topics of a deleted one are still there.
    async fn stored(&self) -> Result<Option<Stored>, BucketError> {
        if self.request.newest_offsets || self.request.deleted || planted(Bug::RestoreSkipsWork) {
            return Ok(None);
        }
        let mut stored = Stored { ends: RecordEnds::default(), unknown: BTreeSet::new() };
        for (key, (_, range)) in self.targets {
            stored.ends.raise(*key, range.end);
        }
        // The topics that this request leaves out count too, because another may restore them.
        let catalog = &self.source.catalog;
        let mut reads = Vec::new();
        for topic in catalog.topics().iter().filter(|topic| topic.config.remote.is_enabled) {
            let is_pinned = |first| self.targets.contains_key(&PartitionKey { topic: topic.id, partition: first });
            for set in catalog.placement().sets_of(topic).filter(|set| !is_pinned(set.partition)) {
                let dir = self.source.dir.topic(topic.id).set(set.partition);
                reads.push(async move { (topic.id, newest_tree(&dir).await) }.boxed());
            }
        }
        let mut results = stream::iter(reads).buffered(MANIFESTS_MAX);
        while let Some((topic, newest)) = results.next().await {
            let newest = newest?;
            if newest.found.is_none() && !newest.damage.is_empty() {
                stored.unknown.insert(topic);
            }
            for (&partition, range) in newest.found.iter().flat_map(|tree| &tree.manifest().offsets) {
                stored.ends.raise(PartitionKey { topic, partition }, range.end);
            }
        }
        Ok(Some(stored))
    }

    /// A shard's pins, each with the source's topics that it is for.
    async fn pin_shard(
        &self,
        shard: &str,
        stored: Option<&Stored>,
        report: &mut Report,
    ) -> Result<Vec<(OffsetPin, BTreeSet<TopicId>)>, BucketError> {
        let dir = self.source.dir.groups().join(shard);
        let names = dir.names::<BackupName>().await?;
        // A deleted topic has its offsets in the backups from before its deletion.
        let mut by_version = BTreeMap::<u64, BTreeSet<TopicId>>::new();
        for key in self.targets.keys() {
            let version = self.source.catalog.deleted_topics().version_of(key.topic).unwrap_or(u64::MAX);
            by_version.entry(version).or_default().insert(key.topic);
        }
        let mut pins = Vec::new();
        for (version, topics) in by_version {
            let candidates: Vec<_> = names.iter().copied().filter(|name| name.catalog_version < version).collect();
            match self.choose(shard, &candidates, stored, report).await? {
                Some(pin) => pins.push((pin, topics)),
                // The shards were created after the deletion.
                None if self.request.deleted && candidates.is_empty() && !names.is_empty() => {}
                None => incomplete(report, format!("{dir} has no readable backup, so its groups have no offsets")),
            }
        }
        Ok(pins)
    }

    async fn choose(
        &self,
        shard: &str,
        names: &[BackupName],
        stored: Option<&Stored>,
        report: &mut Report,
    ) -> Result<Option<OffsetPin>, BucketError> {
        let dir = self.source.dir.groups().join(shard);
        let mut pin = None;
        for &name in names.iter().rev() {
            let backup = match dir.backup(name, SavedGroups::decode).await {
                Ok((_, backup)) => backup,
                Err(outage @ BucketError::Unavailable(_)) => return Err(outage),
                // A running source has deleted it.
                Err(BucketError::Missing(_)) => continue,
                Err(damage) => {
                    incomplete(report, format!("{damage}; an older backup is used, if there is one"));
                    continue;
                }
            };
            let lacking = stored.and_then(|stored| self.first_lacking(name, &backup, stored));
            if let Some(key) = lacking.filter(|_| pin.is_none()) {
                self.note_lacking(key, report);
            }
            let pin = pin.get_or_insert_with(|| OffsetPin {
                shard: shard.to_owned(),
                newest: name.to_string(),
                covered: None,
            });
            if lacking.is_none() {
                pin.covered = Some(name.to_string());
                break;
            }
        }
        Ok(pin)
    }

    /// A partition in which the bucket lacks records that were acknowledged before a backup.
    fn first_lacking(&self, name: BackupName, backup: &Backup, stored: &Stored) -> Option<PartitionKey> {
        let catalog = &self.source.catalog;
        let counts = |topic: TopicId| match catalog.topics().by_id(topic) {
            Some(_) => !stored.unknown.contains(&topic),
            // It was deleted, unless it is newer than the catalog's backup.
            None => name.catalog_version > catalog.version() && catalog.deleted_topics().version_of(topic).is_none(),
        };
        backup.needs.first_beyond(&stored.ends, counts)
    }

    fn note_lacking(&self, key: PartitionKey, report: &mut Report) {
        let known = self.source.catalog.topics().by_id(key.topic);
        let topic = known.map_or_else(|| key.topic.to_string(), |topic| topic.name.to_string());
        let name = format!("{topic}/{}", key.partition);
        if !report.lagging_partitions.contains(&name) {
            report.lagging_partitions.push(name);
        }
    }

    /// Adds the groups of a pin that have offsets in `topics`. Returns the topics in which any has.
    async fn report_groups(
        &self,
        pin: &OffsetPin,
        topics: &BTreeSet<TopicId>,
        report: &mut Report,
    ) -> Result<BTreeSet<TopicId>, BucketError> {
        let mut read = BTreeSet::new();
        for PinnedGroup { mut group, rewound } in offsets::load(&self.source.dir, pin).await? {
            let is_wanted = |key: &PartitionKey| topics.contains(&key.topic) && self.targets.contains_key(key);
            group.offsets.retain(|key, _| is_wanted(key));
            read.extend(group.offsets.keys().map(|key| key.topic));
            let (group, clamped) = fit(group, self.targets);
            let mut entry = ops::RestoredGroup::default();
            entry.name = group.name.to_string();
            entry.partitions = count(&group.offsets);
            entry.clamped_partitions = clamped;
            entry.rewound_partitions = count(rewound.into_iter().filter(is_wanted));
            if entry.partitions > 0 {
                report.groups.push(entry);
            }
        }
        Ok(read)
    }
}

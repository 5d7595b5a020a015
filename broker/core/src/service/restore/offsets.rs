//! Chooses the backups that the groups' offsets are restored from. It changes nothing.
//!
//! Offsets and records are uploaded separately, so a backup of offsets can be ahead of the records in the object store.
//! Each backup therefore lists the record ends that it `needs`. A shard's pin names its `newest` backup, and the newest
//! backup whose needs are `covered`. Records have pins too: one for each set, which names the manifest that lists the
//! restored records.
//!
//! Invariant: a restore may repeat work, and never skips it. A backup's offsets are used only if every record that was
//! acknowledged before them is restored or can be, so the results and dead letters of what they call done are too.

use std::collections::{BTreeMap, BTreeSet};

use busbar_machine::{
    catalog::{Catalog, OffsetPin, RestoredTopic, Topic},
    group::{PartitionKey, SavedGroups},
    remote::{Backup, Manifest, RecordEnds},
};
use busbar_planted::{Bug, planted};
use busbar_proto::{TopicId, ops};
use futures::{FutureExt as _, StreamExt as _, stream};

use super::{Report, count, incomplete, source::Source, source_ends::partitions_of};
use crate::{
    controller::remote::backup_ends::is_tracked,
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
    /// The source's partitions that get records, each with its key in this cluster and its restored offsets.
    pub(super) targets: &'a Targets,
    /// The catalog of this cluster.
    pub(super) target: &'a Catalog,
}

/// Where the source's records end: in this cluster if their topic is restored, and otherwise in the bucket.
#[derive(Default)]
struct Stored {
    ends: RecordEnds,
    /// When each partition's newest record in the bucket was appended.
    last_append_ms: BTreeMap<PartitionKey, i64>,
    /// The topics with a damaged manifest. Holding offsets back for those would repeat all work since their creation.
    unknown: BTreeSet<TopicId>,
}

impl Stored {
    /// Adds a set's newest manifest. Its ends count only if the set is still to be restored, because a restored set
    /// never gets the records that the bucket has gained since.
    fn add_manifest(&mut self, topic: TopicId, manifest: &Manifest, is_restored: bool) {
        for (&partition, range) in &manifest.offsets {
            let key = PartitionKey { topic, partition };
            if let Some(time_ms) = manifest.last_append_ms(partition) {
                self.last_append_ms.insert(key, time_ms);
            }
            if !is_restored {
                self.ends.raise(key, range.end);
            }
        }
    }

    /// Whether a partition got remote storage after a backup, which therefore does not say how many records it needs.
    fn is_untracked_in(&self, backup: &Backup, key: PartitionKey) -> bool {
        if let Some(untracked) = &backup.untracked {
            return untracked.contains(&key.topic);
        }

        // An older backup omits untracked and empty topics alike, so only a record from before the backup tells them
        // apart. A backup without any needs may be of feature level 8, which records none.
        let has_needs = backup.needs.iter().next().is_some();
        let ends_before_backup = self.last_append_ms.get(&key).is_some_and(|time_ms| *time_ms < backup.written_ms);
        has_needs && ends_before_backup && backup.end_of(key).is_none()
    }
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
            topic.offset_pins = pins;
        }
        Ok(())
    }

    /// Finds where the restorable records of each partition end. Returns `None` if the newest offsets are to be used
    /// without a check: on request, or because a cluster restores its own deleted topic and still has all other topics.
    async fn stored(&self) -> Result<Option<Stored>, BucketError> {
        let is_own = self.source.catalog.incarnation() == self.target.incarnation();
        // The planted bug is deliberate, for the simulator's self-test.
        if self.request.newest_offsets || is_own || planted(Bug::RestoreSkipsWork) {
            return Ok(None);
        }

        let mut stored = Stored::default();
        for (key, (_, range)) in self.targets {
            stored.ends.raise(*key, range.end);
        }

        // The topics that this request leaves out count too, because another request has restored them or may do so.
        self.add_earlier_restores(&mut stored);
        self.add_newest_manifests(&mut stored).await?;
        Ok(Some(stored))
    }

    /// Adds the ends up to which earlier requests have restored records.
    fn add_earlier_restores(&self, stored: &mut Stored) {
        let catalog = &self.source.catalog;
        for topic in catalog.topics().iter().filter(|topic| topic.config.remote.is_enabled) {
            let Some(copy) = self.source.copy_in(self.target, topic.id, &topic.name) else { continue };
            let Some(pins) = self.target.restores().pins(copy) else { continue };

            for set in catalog.placement().sets_of(topic) {
                let Some(pin) = pins.get(&set.partition) else { continue };
                for (partition, range) in set.members().zip(pin.offsets()) {
                    stored.ends.raise(PartitionKey { topic: topic.id, partition }, range.end);
                }
            }
        }
    }

    /// Reads the newest manifest of every set in the bucket, to learn what a later request could restore.
    async fn add_newest_manifests(&self, stored: &mut Stored) -> Result<(), BucketError> {
        let catalog = &self.source.catalog;
        let mut reads = Vec::new();
        for topic in catalog.topics().iter().filter(|topic| topic.config.remote.is_enabled) {
            let was_restored_earlier = self.source.copy_in(self.target, topic.id, &topic.name).is_some();
            for set in catalog.placement().sets_of(topic) {
                let key = PartitionKey { topic: topic.id, partition: set.partition };
                let is_restored = was_restored_earlier || self.targets.contains_key(&key);
                let dir = self.source.dir.topic(topic.id).set(set.partition);
                reads.push(async move { (topic.id, is_restored, newest_tree(&dir).await) }.boxed());
            }
        }

        let mut results = stream::iter(reads).buffered(MANIFESTS_MAX);
        while let Some((topic, is_restored, newest)) = results.next().await {
            let newest = newest?;
            if let Some(tree) = &newest.found {
                stored.add_manifest(topic, tree.manifest(), is_restored);
            } else if !is_restored && !newest.damage.is_empty() {
                stored.unknown.insert(topic);
            }
        }
        Ok(())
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

    /// Goes through a shard's backups from the newest to the oldest, until one needs no missing record. Returns `None`
    /// if no backup is readable.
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
                // A running source has deleted the backup.
                Err(BucketError::Missing(_)) => continue,
                Err(damage) => {
                    incomplete(report, format!("{damage}; an older backup is used, if there is one"));
                    continue;
                }
            };

            let lacking = stored.and_then(|stored| self.first_lacking(name, &backup, stored));
            let is_newest_readable = pin.is_none();
            if is_newest_readable && let Some(key) = lacking {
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

    /// A partition that may lack records that were acknowledged before a backup.
    fn first_lacking(&self, name: BackupName, backup: &Backup, stored: &Stored) -> Option<PartitionKey> {
        let catalog = &self.source.catalog;
        let matters = |topic: TopicId| self.holds_offsets_back(topic, name, stored);
        let with_records = catalog.topics().iter().filter(|topic| is_tracked(topic) && matters(topic.id));
        let with_unknown_need = with_records.flat_map(partitions_of).find(|key| stored.is_untracked_in(backup, *key));

        let with_unmet_need = backup.needs.first_beyond(&stored.ends, matters);
        with_unmet_need.or(with_unknown_need)
    }

    /// Whether missing records of `topic` are a reason to pass over a backup of offsets.
    fn holds_offsets_back(&self, topic: TopicId, backup: BackupName, stored: &Stored) -> bool {
        let catalog = &self.source.catalog;
        if catalog.topics().by_id(topic).is_some() {
            return !stored.unknown.contains(&topic);
        }

        // The catalog lacks the topic. A deleted topic does not matter, but one that is newer than the catalog does.
        let may_be_newer = backup.catalog_version > catalog.version();
        may_be_newer && catalog.deleted_topics().version_of(topic).is_none()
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
    ///
    /// A partition is rewound if its restored progress is behind the group's newest backup, and clamped if its offset
    /// lay outside the restored records.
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

//! Verifies and exports what a cluster has in its bucket, without a node. It only reads.
//!
//! If two histories of a cluster have written to one bucket, the losing history is set aside as diverged.
//!
//! The cluster may be running. Its sweep deletes a manifest before the manifest's objects, so a missing object is
//! damage only while its manifest exists. Otherwise the scan goes on in the newest manifest.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
};

use busbar_machine::{
    catalog::{Catalog, Topic},
    codec::DecodeError,
    group::SavedGroups,
    remote::{Extent, LoggedBatch, ObjectId, Part, PartKind, logged_batches},
};
use busbar_proto::{Offset, PartitionId, TopicId, batch};
use bytes::Bytes;

use super::{Offsets, without_erased};
use crate::{
    env::BucketError,
    remote::{BackupName, Block, DIVERGED, Dir, ErasureRules, MANIFESTS, SourceCluster, Tree, newest_tree},
};

/// One Raft group's directory.
pub struct RemoteGroup {
    /// The topic's name, or its id if the catalog's backup lacks it.
    pub topic: String,
    /// Ascending. Empty if the catalog's backup lacks the topic.
    pub partitions: Vec<u32>,
    dir: Dir,
    is_only_of_other_history: bool,
    /// The erasures that are open in the catalog's backup.
    erasures: ErasureRules,
}

/// An object that is damaged or missing.
#[derive(Clone, Debug)]
pub struct RemoteFinding {
    /// `None` for a backup.
    pub topic: Option<String>,
    /// The records that can't be read, by partition. Never empty: if no partition can be named, one element has none.
    pub offsets: Vec<(Option<u32>, Offsets)>,
    /// The object, and what is wrong with it.
    pub cause: String,
}

/// One step of a scan.
pub enum Scanned {
    /// A stored batch. Its records below `from` are deleted. Each partition's offsets ascend within one manifest.
    Batch {
        partition: u32,
        batch: Bytes,
        from: Offset,
    },
    Damage(RemoteFinding),
}

/// What a scan reads.
#[derive(Clone, Copy, Debug, Default)]
pub struct Selection {
    /// Only this partition.
    pub partition: Option<u32>,
    /// The manifests of lost histories in place of the newest one.
    pub is_diverged: bool,
}

/// The Raft groups of the topic with this name or id, or of all topics that are not deleted.
///
/// # Errors
/// The bucket can't be read, or has no such topic.
pub async fn remote_groups(source: &SourceCluster, only: Option<&str>) -> Result<Vec<RemoteGroup>, String> {
    let mut groups = groups_in_catalog(source, only);
    // If a topic outside the catalog has the name of a topic in the catalog, it can be selected only by its id.
    let is_name_taken = only.is_some() && !groups.is_empty();
    groups.extend(groups_outside_catalog(source, only, is_name_taken).await?);

    if let Some(name) = only
        && groups.is_empty()
    {
        source.require_topic(name).map_err(|refusal| refusal.message)?;
        let topic = source.catalog.found.as_ref().and_then(|(catalog, _)| catalog.topics().by_name(name));
        let is_restoring = topic.is_some_and(|topic| topic.config.remote.is_restoring);
        let cause = if is_restoring { "it is being restored" } else { "it has no backup" };
        return Err(format!("topic {name} has no records in {}: {cause}", source.dir));
    }
    Ok(groups)
}

/// The Raft groups with remote storage that the catalog's backup lists.
fn groups_in_catalog(source: &SourceCluster, only: Option<&str>) -> Vec<RemoteGroup> {
    let Some((catalog, _)) = &source.catalog.found else { return Vec::new() };
    let mut groups = Vec::new();
    for topic in catalog.topics().iter() {
        let remote = topic.config.remote;
        let name = topic.name.as_str();
        if remote.is_enabled && !remote.is_restoring && only.is_none_or(|only| only == name) {
            groups.extend(catalog.placement().sets_of(topic).map(|set| RemoteGroup {
                topic: name.to_owned(),
                partitions: set.members().map(PartitionId::get).collect(),
                dir: source.dir.topic(topic.id).set(set.partition),
                is_only_of_other_history: false,
                erasures: ErasureRules::open(catalog, topic.id, &set.members().collect::<Vec<_>>()),
            }));
        }
    }
    groups
}

/// The Raft groups of the topics that have a directory in the bucket, but that the catalog's backup has never had. Such
/// a topic has a name only if the diverged history's catalog lists it.
async fn groups_outside_catalog(
    source: &SourceCluster,
    only: Option<&str>,
    is_name_taken: bool,
) -> Result<Vec<RemoteGroup>, String> {
    let is_wanted = |name: &str| only.is_none_or(|only| only == name);
    let diverged =
        source.dir.join(DIVERGED).catalog().newest_backup(Catalog::decode).await.map_err(|it| it.to_string())?;

    let mut groups = Vec::new();
    for id_text in source.dir.topics().list_dirs().await.map_err(|error| error.to_string())? {
        let Ok(id) = id_text.parse::<TopicId>() else { continue };
        if let Some((catalog, _)) = &source.catalog.found
            && (catalog.topics().by_id(id).is_some() || catalog.deleted_topics().version_of(id).is_some())
        {
            continue;
        }

        let diverged_topic = diverged.found.as_ref().and_then(|(catalog, _)| catalog.topics().by_id(id));
        let name = diverged_topic.map(|topic| topic.name.to_string());
        let is_wanted_by_name = !is_name_taken && name.as_deref().is_some_and(is_wanted);
        if !is_wanted(&id_text) && !is_wanted_by_name {
            continue;
        }

        let dir = source.dir.topic(id);
        let is_only_of_other_history = name.is_some();
        let topic = name.unwrap_or(id_text);
        for set in dir.list_dirs().await.map_err(|error| error.to_string())? {
            groups.push(RemoteGroup {
                topic: topic.clone(),
                partitions: Vec::new(),
                dir: dir.join(set),
                is_only_of_other_history,
                erasures: ErasureRules::default(),
            });
        }
    }
    Ok(groups)
}

/// Checks every backup of the catalog and of the shards. Returns their number and their damage.
///
/// # Errors
/// The bucket can't be read.
pub async fn verify_backups(source: &SourceCluster) -> Result<(usize, Vec<RemoteFinding>), BucketError> {
    type Check = fn(&[u8]) -> Result<(), DecodeError>;
    let groups = source.dir.groups();
    let mut shards: BTreeSet<String> = groups.list_dirs().await?.into_iter().collect();
    let topic = source.catalog.found.as_ref().and_then(|(catalog, _)| catalog.topics().groups_topic());
    shards.extend((0..topic.map_or(0, Topic::partition_count)).map(|shard| shard.to_string()));
    let mut dirs: Vec<(Dir, Check)> = vec![(source.dir.catalog(), |bytes| Catalog::decode(bytes).map(drop))];
    for shard in shards {
        dirs.push((groups.join(shard), |bytes| SavedGroups::decode(bytes).map(drop)));
    }

    let mut count = 0;
    let mut causes = Vec::new();
    for (dir, check) in dirs {
        let names = dir.names::<BackupName>().await?;
        causes.extend(names.is_empty().then(|| format!("{dir} has no backup")));
        count += names.len();
        for name in names {
            match dir.backup(name, check).await {
                Ok(_) | Err(BucketError::Missing(_)) => {}
                Err(BucketError::Damaged(cause)) => causes.push(cause),
                Err(outage) => return Err(outage),
            }
        }
    }

    let finding = |cause| RemoteFinding { topic: None, offsets: vec![(None, Offsets::default())], cause };
    Ok((count, causes.into_iter().map(finding).collect()))
}

impl RemoteGroup {
    /// Passes the group's batches and damage to `each`. Returns the number of manifests that it has read.
    ///
    /// # Errors
    /// The first error of `each`; the bucket can't be read.
    pub async fn scan<E: From<BucketError>>(
        &self,
        selection: Selection,
        mut each: impl FnMut(Scanned) -> Result<(), E>,
    ) -> Result<usize, E> {
        let mut trees = Vec::new();
        let mut damage = Vec::new();
        // If only another history had the topic, nothing of the topic was set aside, so its ordinary manifest is read.
        let is_diverged = selection.is_diverged && !self.is_only_of_other_history;
        if is_diverged {
            for id in self.dir.join(DIVERGED).names::<ObjectId>().await? {
                match Tree::open(&self.dir, DIVERGED, id).await {
                    Ok(tree) => trees.push(tree),
                    Err(outage @ BucketError::Unavailable(_)) => return Err(outage.into()),
                    Err(error) => damage.push(error),
                }
            }
        } else {
            let newest = newest_tree(&self.dir).await?;
            trees = newest.found.into_iter().collect();
            damage = newest.damage;
            if trees.is_empty() && damage.is_empty() && !self.partitions.is_empty() {
                damage.push(BucketError::Missing(format!("{} has no manifest", self.dir)));
            }
        }

        for error in damage {
            let known = trees.first().filter(|_| !is_diverged).map(Tree::manifest);
            let from = |partition| known.map(|it| it.offsets_of(PartitionId::new(partition)).end.get());
            let offsets = self.partitions.iter().map(|&partition| (Some(partition), Offsets(from(partition), None)));
            each(self.finding(offsets.collect(), &error))?;
        }

        let count = trees.len();
        for tree in trees {
            let is_wanted = |partition: &PartitionId| selection.partition.is_none_or(|only| only == partition.get());
            let offsets = tree.manifest().offsets.iter().filter(|(partition, _)| is_wanted(partition));
            let left = offsets.map(|(partition, range)| (*partition, range.start..range.end)).collect();
            Scan { group: self, tree, left, each: &mut each }.run(!is_diverged).await?;
        }
        Ok(count)
    }

    fn finding(&self, mut offsets: Vec<(Option<u32>, Offsets)>, error: &BucketError) -> Scanned {
        offsets.extend(offsets.is_empty().then_some((None, Offsets::default())));
        Scanned::Damage(RemoteFinding { topic: Some(self.topic.clone()), offsets, cause: error.to_string() })
    }
}

struct Scan<'a, F> {
    group: &'a RemoteGroup,
    tree: Tree,
    /// The offsets that are neither passed on nor reported.
    left: BTreeMap<PartitionId, Range<Offset>>,
    each: &'a mut F,
}

impl<E: From<BucketError>, F: FnMut(Scanned) -> Result<(), E>> Scan<'_, F> {
    /// Walks the tree depth first, and passes on or reports as lost every offset in `left`. If a sweep deletes the tree
    /// meanwhile, the walk restarts in the newest tree, where `left` keeps it from repeating offsets.
    async fn run(mut self, may_be_swept: bool) -> Result<(), E> {
        let roots = |tree: &Tree| tree.manifest().roots.iter().rev().cloned().collect::<Vec<_>>();
        let mut stack = roots(&self.tree);
        while let Some(part) = stack.pop() {
            if !part.extents.iter().any(|extent| self.wanted(extent).is_some()) {
                continue;
            }

            // An index yields more parts to visit, and a data object yields blocks of batches.
            let read = match part.kind {
                PartKind::Index => self.tree.children(&part).await.map(|children| (children, Vec::new())),
                _ => self.tree.download(&part).await.map(|blocks| (Vec::new(), blocks)),
            };
            match read {
                Ok((children, blocks)) => {
                    stack.extend(children.into_iter().rev());
                    for (block, bytes) in blocks {
                        let batches = logged_batches(&bytes, block.offsets()).collect::<Result<_, _>>();
                        self.pass_on(&block, batches.map_err(|error| self.tree.damaged(&block, error)))?;
                    }
                }
                Err(outage @ BucketError::Unavailable(_)) => return Err(outage.into()),
                Err(BucketError::Missing(_)) if may_be_swept && self.is_swept().await? => {
                    // Without any manifest, the topic has been deleted.
                    let Some(tree) = newest_tree(&self.group.dir).await?.found else { return Ok(()) };
                    for (partition, left) in &mut self.left {
                        left.start = left.start.max(tree.manifest().offsets_of(*partition).start);
                    }
                    stack = roots(&tree);
                    self.tree = tree;
                }
                // A `Footer` part stands for a data object, in which some blocks may still be intact.
                Err(error @ BucketError::Damaged(_)) if part.kind == PartKind::Footer => {
                    let is_salvaged = self.salvage(&part).await?;
                    if !is_salvaged {
                        self.lose(&part.extents, &error)?;
                    }
                }
                Err(error) => self.lose(&part.extents, &error)?,
            }
        }

        let ends: Vec<_> = self.left.iter().map(|(partition, left)| (*partition, left.end)).collect();
        ends.into_iter().try_for_each(|(partition, end)| self.require_covered(partition, end))
    }

    async fn is_swept(&self) -> Result<bool, BucketError> {
        match Tree::open(&self.group.dir, MANIFESTS, self.tree.manifest().id).await {
            Err(outage @ BucketError::Unavailable(_)) => Err(outage),
            opened => Ok(matches!(opened, Err(BucketError::Missing(_)))),
        }
    }

    /// Reads a damaged object block by block. Returns false if its footer can't be read.
    async fn salvage(&mut self, footer: &Part) -> Result<bool, E> {
        for extent in &footer.extents {
            while let Some(wanted) = self.wanted(extent) {
                let block = match self.tree.block_at(extent.partition, wanted.start).await {
                    Err(outage @ BucketError::Unavailable(_)) => return Err(outage.into()),
                    Err(_) => return Ok(false),
                    Ok(block) => block,
                };
                let batches = self.tree.batches(&block, block.extent.start).await;
                self.pass_on(&block, batches)?;
            }
        }
        Ok(true)
    }

    /// The offsets of `extent` that are left.
    fn wanted(&self, extent: &Extent) -> Option<Range<Offset>> {
        let left = self.left.get(&extent.partition)?;
        Some(left.start.max(extent.start)..left.end.min(extent.end)).filter(|wanted| !wanted.is_empty())
    }

    /// Marks the offsets of `extent` as done, and returns those that were left.
    fn take(&mut self, extent: &Extent) -> Result<Option<Range<Offset>>, E> {
        let Some(wanted) = self.wanted(extent) else { return Ok(None) };
        self.require_covered(extent.partition, wanted.start)?;
        self.left.entry(extent.partition).and_modify(|left| left.start = wanted.end);
        Ok(Some(wanted))
    }

    /// Reports the offsets that are still left below `until` as damage: the walk has passed them without finding an
    /// object.
    fn require_covered(&mut self, partition: PartitionId, until: Offset) -> Result<(), E> {
        let Some(left) = self.left.get(&partition).filter(|left| left.start < until) else { return Ok(()) };
        let offsets = vec![(Some(partition.get()), Offsets(Some(left.start.get()), Some(until.get())))];
        (self.each)(self.group.finding(offsets, &self.tree.damaged_manifest("no object has these offsets")))
    }

    fn lose(&mut self, extents: &[Extent], error: &BucketError) -> Result<(), E> {
        let mut offsets = Vec::new();
        for extent in extents {
            let lost = self.take(extent)?.map(|lost| Offsets(Some(lost.start.get()), Some(lost.end.get())));
            offsets.extend(lost.map(|lost| (Some(extent.partition.get()), lost)));
        }
        if offsets.is_empty() { Ok(()) } else { (self.each)(self.group.finding(offsets, error)) }
    }

    fn pass_on(&mut self, block: &Block, batches: Result<Vec<LoggedBatch>, BucketError>) -> Result<(), E> {
        let checked = batches.and_then(|it| check(&it).map(|()| it).map_err(|cause| self.tree.damaged(block, cause)));
        let batches = match checked {
            Ok(batches) => batches,
            Err(outage @ BucketError::Unavailable(_)) => return Err(outage.into()),
            Err(error) => return self.lose(&[block.extent], &error),
        };

        let Some(wanted) = self.take(&block.extent)? else { return Ok(()) };
        let partition = block.extent.partition.get();
        let unwanted = self.group.erasures.unwanted(block.extent.partition);
        for LoggedBatch { summary, batch, .. } in batches {
            if !summary.is_marker()
                && summary.next_offset() > wanted.start
                && summary.base_offset < wanted.end
                && let Some(batch) = without_erased(&summary, batch, &unwanted)
            {
                (self.each)(Scanned::Batch { partition, batch, from: wanted.start })?;
            }
        }
        Ok(())
    }
}

/// Checks each batch against its own checksum and its summary, and that their offsets ascend.
fn check(batches: &[LoggedBatch]) -> Result<(), String> {
    let mut next = Offset::ZERO;
    for LoggedBatch { summary, batch, .. } in batches {
        let offset = summary.base_offset;
        let header = batch::verify_stored(batch).map_err(|error| format!("the batch at offset {offset}: {error}"))?;
        if header.base_offset != offset || offset < next {
            return Err(format!("the batch at offset {offset} is out of order"));
        }
        next = summary.next_offset();
    }
    Ok(())
}

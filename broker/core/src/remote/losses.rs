//! Finds the objects that a manifest needs and the bucket has lost, without a reader.
//!
//! Source 0 is the Raft group's own directory.

use std::{
    collections::{BTreeMap, BTreeSet, btree_map::Entry},
    ops::Range,
};

use busbar_machine::{
    catalog::ObjectCheck,
    remote::{Extent, ObjectId, Part, PartKind},
};
use busbar_proto::{Offset, PartitionId};
use futures::{FutureExt as _, StreamExt as _, stream};
use parking_lot::Mutex;

use super::{
    Dir, OBJECTS, Tree,
    tree::{lost_manifest, object_name},
};
use crate::env::BucketError;

/// The most objects that [`see_copies`] looks at in one call, and at once.
const PROBES_MAX: usize = 256;
const PROBES_IN_FLIGHT: usize = 16;
/// The most ranges that a message names.
const NAMED_RANGES_MAX: usize = 8;
/// The most suspects of one Raft group. A follower keeps them until it leads.
const SUSPECTS_MAX: usize = 256;

/// A footer or an index whose object is missing or damaged. No record below it can be read.
#[derive(Clone, Debug)]
pub struct Loss {
    pub part: Part,
    pub error: BucketError,
}

fn is_lost(known: &[Loss], part: &Part) -> bool {
    known.iter().any(|loss| loss.part.place == part.place)
}

/// The objects that a read has found missing or damaged. A suspect need not be a loss, because the read may have used an
/// outdated manifest.
#[derive(Default)]
pub(super) struct Suspects(Mutex<BTreeSet<ObjectId>>);

impl Suspects {
    pub(super) fn add(&self, object: ObjectId) {
        let mut suspects = self.0.lock();
        suspects.insert(object);
        if suspects.len() > SUSPECTS_MAX {
            // The replicas are least likely to have the records of the oldest object.
            suspects.pop_first();
        }
    }
}

/// Verifies the suspects that `tree` needs and that are not `known` losses. Without such suspects, no request is made.
pub(crate) async fn examine_suspects(tree: &Tree, known: &[Loss]) -> Result<Vec<Loss>, BucketError> {
    let suspects = {
        let mut suspects = tree.dir.suspects.0.lock();
        suspects.retain(|object| known.iter().all(|loss| loss.part.place.object != *object));
        suspects.clone()
    };
    let Some(&oldest) = suspects.first() else { return Ok(Vec::new()) };

    let mut search = Search::new(tree);
    while let Some(part) = search.next() {
        // An index lists only older objects.
        if part.place.source == 0 && part.place.object >= oldest {
            let checked = if suspects.contains(&part.place.object) { tree.verify(&part).await } else { Ok(()) };
            search.enter(part, checked).await?;
        }
    }

    tree.dir.suspects.0.lock().retain(|object| !suspects.contains(object));
    Ok(search.losses)
}

/// The objects of one Raft group's directory, with their lengths.
pub(crate) struct Inventory {
    dir: Dir,
    lengths: BTreeMap<ObjectId, u64>,
}

impl Inventory {
    /// Lists the directory. The result has each object that was stored before this call and is not deleted meanwhile.
    pub(crate) async fn of(dir: &Dir) -> Result<Self, BucketError> {
        let mut lengths = BTreeMap::new();
        dir.join(OBJECTS)
            .visit(None, |it| lengths.extend(it.name.parse::<ObjectId>().map(|id| (id, it.bytes))))
            .await?;
        Ok(Self { dir: dir.clone(), lengths })
    }

    pub(crate) fn ids(&self) -> impl ExactSizeIterator<Item = ObjectId> {
        self.lengths.keys().copied()
    }

    /// The losses of a tree in this directory. It leaves out what is still in the source of a restore.
    pub(crate) async fn losses(&self, tree: &Tree, known: &[Loss]) -> Result<Vec<Loss>, BucketError> {
        let mut search = Search::new(tree);
        while let Some(part) = search.next() {
            if part.place.source == 0 {
                let mut checked = self.check(&part);
                // The right length does not show that a damaged object was put back.
                if checked.is_ok() && is_lost(known, &part) {
                    checked = tree.verify(&part).await;
                }
                search.enter(part, checked).await?;
            }
        }
        Ok(search.losses)
    }

    /// Checks that the object of `part` exists with the right length. A footer or an index is at the end of its object.
    fn check(&self, part: &Part) -> Result<(), BucketError> {
        if let Some(id) = part.place.lost_manifest() {
            return Err(lost_manifest(&self.dir, id));
        }

        let name = object_name(&part.place);
        let wanted = part.place.end();
        match self.lengths.get(&part.place.object) {
            Some(length) if *length == wanted => Ok(()),
            Some(length) => Err(self.dir.damaged(&name, format_args!("it has {length} bytes instead of {wanted}"))),
            None => Err(BucketError::Missing(format!("{} is missing", self.dir.join(name)))),
        }
    }
}

/// All losses of a tree, also in the sources that it still reads. Each partition's offsets ascend.
pub(crate) async fn find_losses(tree: &Tree, check: ObjectCheck) -> Result<Vec<Loss>, BucketError> {
    let mut inventories = BTreeMap::new();
    let mut search = Search::new(tree);
    while let Some(part) = search.next() {
        let inventory = match inventories.entry(part.place.source) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(new) => new.insert(Inventory::of(&tree.dir_of(&part.place)?).await?),
        };

        let mut checked = inventory.check(&part);
        if checked.is_ok() && check == ObjectCheck::Contents && part.kind == PartKind::Footer {
            checked = tree.download(&part).await.map(drop);
        }
        search.enter(part, checked).await?;
    }
    Ok(search.losses)
}

/// A walk over the retained footers and indexes, in offset order, that does not descend into a lost one.
struct Search<'a> {
    tree: &'a Tree,
    stack: Vec<Part>,
    losses: Vec<Loss>,
}

impl<'a> Search<'a> {
    fn new(tree: &'a Tree) -> Self {
        Self { tree, stack: tree.manifest().roots.iter().rev().cloned().collect(), losses: Vec::new() }
    }

    fn next(&mut self) -> Option<Part> {
        std::iter::from_fn(|| self.stack.pop()).find(|part| self.tree.manifest().needs(part))
    }

    /// Takes the result of checking a part's object: notes a loss, or descends into a sound index. Only an outage is an
    /// error.
    async fn enter(&mut self, part: Part, checked: Result<(), BucketError>) -> Result<(), BucketError> {
        let children = match checked {
            Ok(()) if part.kind == PartKind::Index => self.tree.children(&part).await,
            checked => checked.map(|()| Vec::new()),
        };
        match children {
            Ok(children) => self.stack.extend(children.into_iter().rev()),
            Err(outage @ BucketError::Unavailable(_)) => return Err(outage),
            Err(error) => self.losses.push(Loss { part, error }),
        }
        Ok(())
    }
}

/// The result of [`see_copies`].
pub(crate) struct Seen {
    /// For each partition, the offset up to which all its wanted records were seen.
    pub(crate) ends: BTreeMap<PartitionId, Offset>,
    pub(crate) losses: Vec<Loss>,
}

/// Checks how far the bucket has the `wanted` records without a gap, so that the replicas may delete their copies.
///
/// Reads up to [`PROBES_MAX`] footers, and the indexes above them, past the caches. A `known` loss counts as not seen,
/// because the damage may be in a block, and blocks are not read.
pub(crate) async fn see_copies(
    tree: &Tree,
    wanted: &BTreeMap<PartitionId, Range<Offset>>,
    known: &[Loss],
) -> Result<Seen, BucketError> {
    let is_wanted = |it: &Extent| {
        wanted.get(&it.partition).is_some_and(|range| !range.is_empty() && it.start < range.end && range.start < it.end)
    };

    // Walk down the indexes to the footers with wanted records.
    let mut search = Search::new(tree);
    let mut footers = Vec::new();
    while footers.len() < PROBES_MAX
        && let Some(part) = search.next()
    {
        if !part.extents.iter().any(is_wanted) || is_lost(known, &part) {
            continue;
        }
        if part.kind == PartKind::Index {
            let probed = tree.probe(&part).await;
            search.enter(part, probed).await?;
        } else {
            footers.push(part);
        }
    }

    // Probe the footers concurrently. The results arrive in offset order.
    let probe = |part: Part| async move { (tree.probe(&part).await, part) }.boxed();
    let probes: Vec<_> = footers.into_iter().map(probe).collect();
    let mut probed = stream::iter(probes).buffered(PROBES_IN_FLIGHT);

    let mut ends: BTreeMap<_, _> = wanted.iter().map(|(partition, range)| (*partition, range.start)).collect();
    while let Some((result, part)) = probed.next().await {
        if result.is_err() {
            // This notes the loss, or fails for an outage.
            search.enter(part, result).await?;
            continue;
        }

        for extent in part.extents.iter().filter(|it| is_wanted(it)) {
            let Some(seen_end) = ends.get_mut(&extent.partition) else { continue };
            // After a lost object, a partition's end stays where it is.
            let follows_without_gap = extent.start <= *seen_end;
            if follows_without_gap {
                *seen_end = extent.end.min(wanted[&extent.partition].end);
            }
        }
    }
    Ok(Seen { ends, losses: search.losses })
}

/// The lost offsets within each partition's `bounds`, ascending. Adjacent ranges are joined.
pub(crate) fn lost_ranges(
    losses: &[Loss],
    bounds: impl Fn(PartitionId) -> Range<Offset>,
) -> Vec<(PartitionId, Range<Offset>)> {
    let mut extents: Vec<&Extent> = losses.iter().flat_map(|loss| &loss.part.extents).collect();
    extents.sort_by_key(|extent| (extent.partition, extent.start));

    let mut ranges: Vec<(PartitionId, Range<Offset>)> = Vec::new();
    for extent in extents {
        let bounds = bounds(extent.partition);
        let lost = extent.start.max(bounds.start)..extent.end.min(bounds.end);
        if lost.is_empty() {
            continue;
        }
        match ranges.last_mut() {
            Some((partition, last)) if *partition == extent.partition && last.end >= lost.start => {
                last.end = last.end.max(lost.end);
            }
            _ => ranges.push((extent.partition, lost)),
        }
    }
    ranges
}

/// `offsets 0 to 99 of partition 2`, for a message.
pub(crate) fn ranges_text(ranges: &[(PartitionId, Range<Offset>)]) -> String {
    let text = |(partition, range): &(PartitionId, Range<Offset>)| {
        format!("offsets {} to {} of partition {partition}", range.start, range.end.get() - 1)
    };
    let mut texts: Vec<String> = ranges.iter().take(NAMED_RANGES_MAX).map(text).collect();
    if ranges.len() > NAMED_RANGES_MAX {
        texts.push(format!("and {} more ranges", ranges.len() - NAMED_RANGES_MAX));
    }
    texts.join(", ")
}

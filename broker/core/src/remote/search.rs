//! Looks for erased records in a Raft group's objects: first to remove them, and then to show that they are gone.

use std::collections::{BTreeMap, BTreeSet};

use busbar_machine::{
    catalog::{REMAINDERS_MAX, Remainder, RemainderKind},
    remote::{Extent, ObjectId, Part, PartKind, logged_batches},
};
use busbar_proto::{Offset, PartitionId};

use super::{ErasureRules, Tree, thinning::thin};
use crate::{admission::unpacker::Unpacker, env::BucketError};

/// The position of a removal, which goes from the newest object to the oldest. The position is in offsets,
/// because uploads merge and replace objects between the steps.
#[derive(Clone)]
pub(crate) struct Search {
    rules: ErasureRules,
    /// For each partition that the search has reached, the offset from which on the records are removed.
    clean_from: BTreeMap<PartitionId, Offset>,
}

impl Search {
    pub(crate) fn new(rules: ErasureRules) -> Self {
        Self { rules, clean_from: BTreeMap::new() }
    }

    /// Whether the part may have an erased record that the search has not passed.
    pub(super) fn wants(&self, part: &Part) -> bool {
        part.extents.iter().any(|&Extent { partition, start, end, .. }| {
            let end = self.clean_from.get(&partition).map_or(end, |clean_from| end.min(*clean_from));
            self.rules.unwanted(partition).may_touch(start..end)
        })
    }

    /// Moves before a part. No newer part may be wanted.
    pub(super) fn pass(&mut self, part: &Part) {
        for extent in &part.extents {
            let clean_from = self.clean_from.entry(extent.partition).or_insert(extent.start);
            *clean_from = extent.start.min(*clean_from);
        }
    }
}

/// Reads the objects that may have erased records, past the cache. An object never changes, so a later scan reads only
/// those that were not clean.
#[derive(Default)]
pub(crate) struct Scanner {
    /// The source and the id of each object without a match.
    clean: BTreeSet<(u32, ObjectId)>,
    /// The bytes that all scans have read.
    pub(crate) bytes: u64,
}

/// What a scan has found in a manifest.
#[derive(Clone, Default)]
pub(crate) struct Findings {
    pub(crate) manifest: ObjectId,
    /// A record matches, and can be removed. The scan ends there.
    pub(crate) has_match: bool,
    /// The first batches that can't be thinned, and objects that can't be read. The topic is not set.
    pub(crate) remains: Vec<Remainder>,
}

impl Scanner {
    /// Cancel safe.
    ///
    /// # Errors
    /// The bucket is unavailable.
    pub(crate) async fn scan(
        &mut self,
        tree: &Tree,
        rules: &ErasureRules,
        unpacker: &Unpacker,
    ) -> Result<Findings, BucketError> {
        let search = Search::new(rules.clone());
        let mut findings = Findings { manifest: tree.manifest().id, ..Findings::default() };
        // A part without a retained record is garbage, which the sweep deletes.
        let is_wanted = |part: &Part| tree.manifest().needs(part) && search.wants(part);
        let mut stack = [&tree.manifest().roots[..], &tree.manifest().staged].concat();

        while !findings.has_match
            && let Some(part) = stack.pop()
        {
            if !is_wanted(&part) || self.clean.contains(&(part.place.source, part.place.object)) {
                continue;
            }
            let read = if part.kind == PartKind::Index {
                tree.children(&part).await.map(|children| stack.extend(children))
            } else {
                self.scan_object(tree, &part, rules, unpacker, &mut findings).await
            };
            match read {
                Ok(()) => {}
                Err(outage @ BucketError::Unavailable(_)) => return Err(outage),
                Err(damage) => {
                    for extent in &part.extents {
                        let offsets = (extent.start, extent.end);
                        findings.add(RemainderKind::Damage, extent.partition, offsets, damage.to_string());
                    }
                }
            }
        }
        Ok(findings)
    }

    async fn scan_object(
        &mut self,
        tree: &Tree,
        footer: &Part,
        rules: &ErasureRules,
        unpacker: &Unpacker,
        findings: &mut Findings,
    ) -> Result<(), BucketError> {
        // The permit keeps the scans of many groups from taking all the memory for uploads.
        let _turn = tree.dir().store().rewrites.acquire().await;
        let _memory = tree.dir().store().reserve_object().await;
        let mut is_clean = true;
        for (block, bytes) in tree.download(footer).await? {
            self.bytes += bytes.len() as u64;
            let partition = block.extent.partition;
            let unwanted = rules.unwanted(partition);
            for batch in logged_batches(&bytes, block.offsets()) {
                let batch = batch.map_err(|error| tree.damaged(&block, error))?;
                match thin(unpacker, &batch, &unwanted).await {
                    Ok(None) => continue,
                    Ok(Some(_)) => findings.has_match = true,
                    Err(cause) => {
                        let offsets = (batch.summary.base_offset, batch.summary.next_offset());
                        findings.add(RemainderKind::Batch, partition, offsets, cause);
                    }
                }
                is_clean = false;
            }
        }

        if is_clean {
            self.clean.insert((footer.place.source, footer.place.object));
        }
        Ok(())
    }
}

impl Findings {
    fn add(&mut self, kind: RemainderKind, partition: PartitionId, offsets: (Offset, Offset), detail: String) {
        if self.remains.len() < REMAINDERS_MAX {
            self.remains.push(Remainder {
                kind,
                topic: None,
                partition: Some(partition),
                offsets: Some(offsets),
                detail,
            });
        }
    }
}

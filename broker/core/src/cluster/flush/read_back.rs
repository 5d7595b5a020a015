//! Reads the manifests that a flush relies on from the bucket.
//!
//! A leader reports from memory, and only sweeps and local retention check that memory against the bucket. So the
//! leader's manifest may be damaged, or in a bucket that no other node has, while the report shows no gap.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use busbar_machine::remote::ObjectId;
use busbar_macros::boxed;
use busbar_peer::ProbeManifestRequest;
use busbar_proto::{GroupId, NodeId, PartitionId, TopicId};
use futures::{FutureExt as _, StreamExt as _, future::join_all, stream};

use crate::{
    cluster::LocalNode,
    env::BucketError,
    remote::{MANIFESTS, Tree},
};

/// The manifests that are read at once.
const READS_MAX: usize = 32;
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
const ADVICE: &str = "Check that remote.url leads to the same place on all nodes";

#[derive(Clone, Copy)]
struct Location {
    topic: TopicId,
    first_partition: PartitionId,
    manifest: ObjectId,
}

#[derive(Default)]
pub(super) struct Findings {
    /// Why a Raft group's manifest can't be relied on.
    pub(super) doubts: BTreeMap<GroupId, String>,
    /// The Raft groups whose manifest is missing or damaged in this node's bucket.
    pub(super) lost: BTreeSet<GroupId>,
}

/// Reads the `manifests` past the caches, and checks that the `witnesses` have this node's bucket. Cancel safe.
///
/// A flush calls this before it reports that all acknowledged records are in the bucket. A manifest lists one Raft
/// group's uploads, and a restore starts from it. The witnesses are the nodes that responded in the flush's last round.
/// Any doubt keeps the flush waiting, but only a `lost` manifest makes the leader check its objects.
#[boxed]
pub(super) async fn check(node: &LocalNode, manifests: &BTreeMap<GroupId, ObjectId>, witnesses: &[NodeId]) -> Findings {
    let mut reads = Vec::new();
    for (&group, &manifest) in manifests {
        let placed = node.catalog.read(|catalog| catalog.placement().set(group).map(|set| (set.topic, set.partition)));
        // The topic may have been deleted since the report.
        let Some((topic, first_partition)) = placed else { continue };

        let location = Location { topic, first_partition, manifest };
        let dir = node.remote_dir().topic(topic).set(first_partition);
        reads.push(async move { (group, location, Tree::open(&dir, MANIFESTS, manifest).await) }.boxed());
    }

    let mut findings = Findings::default();
    let mut sample = None;
    let mut results = stream::iter(reads).buffered(READS_MAX);
    while let Some((group, location, read)) = results.next().await {
        match read {
            Ok(_) => sample = Some(location),
            Err(outage @ BucketError::Unavailable(_)) => {
                findings.doubts.insert(group, outage.to_string());
            }
            Err(error) => {
                let doubt = format!("node {} can't read the leader's manifest: {error}. {ADVICE}", node.id());
                findings.doubts.insert(group, doubt);
                findings.lost.insert(group);
            }
        }
    }

    // One manifest shows whether a node shares the bucket, and so also where that node's backups have gone.
    let Some(sample) = sample else { return findings };
    let objections = join_all(witnesses.iter().map(|witness| find_objection(node, *witness, sample))).await;
    if let Some(objection) = objections.into_iter().flatten().next() {
        for group in manifests.keys() {
            findings.doubts.entry(*group).or_insert_with(|| objection.clone());
        }
    }
    findings
}

/// Why `witness` is not known to have a manifest that this node has just read.
async fn find_objection(node: &LocalNode, witness: NodeId, location: Location) -> Option<String> {
    if witness == node.id() {
        return None;
    }

    let callee = node.callee(witness)?;
    let request = ProbeManifestRequest {
        hello: None,
        topic_id: location.topic.as_bytes().to_vec().into(),
        first_partition: location.first_partition.get(),
        epoch: location.manifest.epoch,
        number: location.manifest.number,
    };
    match node.rpc.probe_manifest(&callee, request, PROBE_TIMEOUT).await {
        Ok(response) => {
            let cause = response.failure?;
            Some(format!("node {witness} can't read a manifest that node {} has read: {cause}. {ADVICE}", node.id()))
        }
        Err(refusal) => Some(format!("node {witness} has not confirmed that it shares the bucket: {refusal}")),
    }
}

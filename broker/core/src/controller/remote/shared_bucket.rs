//! Checks that other nodes reach the same bucket as a Raft group's leader, by having them read the leader's manifest.
//!
//! Comparing URLs would not do: one path can be a different directory on each node, and two endpoints can serve one
//! bucket. Nor would the heartbeats: a node with the wrong bucket stores them there while it leads the catalog.

use std::{collections::BTreeSet, time::Duration};

use busbar_machine::remote::ObjectId;
use busbar_macros::boxed;
use busbar_peer::{ProbeManifestRequest, ProbeManifestResponse};
use busbar_proto::{NodeId, PartitionId, TopicId};
use futures::future::join_all;

use super::report;
use crate::{
    cluster::LocalNode,
    partition::{PartitionSet, remote::RemoteJob},
    remote::MANIFESTS,
};

const CALL_TIMEOUT: Duration = Duration::from_secs(2);
/// A group with fewer replicas also asks other nodes, because the group may move there.
const WITNESSES_MIN: usize = 3;

/// What one node says about the manifest.
enum Answer {
    Readable,
    Unreadable(String),
    NoResponse,
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
enum Doubt {
    #[error(
        "the replicas keep their records, because node {node} can't read what the leader has stored in the bucket: \
         {cause}. Either node may be wrong: check that remote.url leads to the same place on all nodes"
    )]
    Unreadable { node: NodeId, cause: String },
    #[error(
        "the replicas keep their records, because too few nodes have confirmed that they share the leader's bucket"
    )]
    Unconfirmed,
}

/// Whether the other nodes can read a manifest that this leader has just read. A doubt is reported as a failure.
///
/// The leader asks before it lets the replicas delete uploaded records. A node with another bucket could not serve
/// those records once it leads.
#[boxed]
pub(super) async fn confirm(node: &LocalNode, set: &PartitionSet, manifest: ObjectId) -> bool {
    let (mut replicas, learners) = set.group().members();
    let unreachable = node.unreachable_nodes();
    replicas.extend(learners.into_iter().filter(|id| !unreachable.contains(id)));

    let mut others: Vec<NodeId> = node.catalog.read(|catalog| catalog.nodes().ids().collect());
    others.retain(|id| !replicas.contains(id) && !unreachable.contains(id));
    others.truncate(WITNESSES_MIN.saturating_sub(replicas.len()));

    let mut calls = Vec::new();
    for &id in replicas.iter().chain(&others) {
        let is_reachable = !unreachable.contains(&id);
        calls.push(async move {
            let answer = if is_reachable { ask(node, id, set, manifest).await } else { Answer::NoResponse };
            (id, answer)
        });
    }

    let doubt = find_doubt(&replicas, &join_all(calls).await);
    report(node, set, RemoteJob::SharedBucket, doubt.as_ref().map(|doubt| doubt as _));
    doubt.is_none()
}

async fn ask(node: &LocalNode, witness: NodeId, set: &PartitionSet, manifest: ObjectId) -> Answer {
    if witness == node.id() {
        return Answer::Readable;
    }
    let Some(callee) = node.callee(witness) else { return Answer::NoResponse };

    let request = ProbeManifestRequest {
        hello: None,
        topic_id: set.topic().as_bytes().to_vec().into(),
        first_partition: set.partitions().first().map_or(0, |first| first.get()),
        epoch: manifest.epoch,
        number: manifest.number,
    };
    match node.rpc.probe_manifest(&callee, request, CALL_TIMEOUT).await {
        Ok(response) => response.failure.map_or(Answer::Readable, Answer::Unreadable),
        Err(refusal) => {
            tracing::debug!(node = %witness, %refusal, "a node did not probe a manifest");
            Answer::NoResponse
        }
    }
}

/// Any replica can object, because all replicas delete together. Otherwise a majority is enough, so that one node that is
/// down does not fill the other disks.
fn find_doubt(replicas: &BTreeSet<NodeId>, answers: &[(NodeId, Answer)]) -> Option<Doubt> {
    let confirmations = answers.iter().filter(|(_, answer)| matches!(answer, Answer::Readable)).count();
    let has_majority = confirmations * 2 > answers.len();

    for (node, answer) in answers {
        if let Answer::Unreadable(cause) = answer
            && (replicas.contains(node) || !has_majority)
        {
            return Some(Doubt::Unreadable { node: *node, cause: cause.clone() });
        }
    }
    (!has_majority).then_some(Doubt::Unconfirmed)
}

/// Answers a leader, by reading the first byte of the manifest from this node's bucket.
pub(crate) async fn probe(node: &LocalNode, topic: TopicId, request: &ProbeManifestRequest) -> ProbeManifestResponse {
    let manifests = node.remote_dir().topic(topic).set(PartitionId::new(request.first_partition)).join(MANIFESTS);
    let id = ObjectId { epoch: request.epoch, number: request.number };
    let read = manifests.get_range(&id.to_string(), 0..1).await;
    ProbeManifestResponse { failure: read.err().map(|error| error.to_string()) }
}

#[cfg(test)]
mod tests {
    use super::{Answer::*, *};

    /// Node 1 leads, and the first `replicas` nodes have a replica.
    fn doubt(replicas: usize, second: Answer, third: Answer) -> Option<Doubt> {
        let nodes = [1, 2, 3].map(NodeId::new);
        let answers: Vec<_> = nodes.into_iter().zip([Readable, second, third]).collect();
        find_doubt(&nodes.into_iter().take(replicas).collect(), &answers)
    }

    #[test]
    fn a_majority_must_confirm_and_no_replica_may_object() {
        let missing = || Unreadable("missing".to_owned());
        let objection = Some(Doubt::Unreadable { node: NodeId::new(3), cause: "missing".to_owned() });

        assert_eq!(doubt(3, Readable, NoResponse), None);
        assert_eq!(doubt(3, NoResponse, NoResponse), Some(Doubt::Unconfirmed));
        assert_eq!(doubt(3, Readable, missing()), objection);
        assert_eq!(doubt(1, Readable, missing()), None);
        assert_eq!(doubt(1, NoResponse, missing()), objection);
    }
}

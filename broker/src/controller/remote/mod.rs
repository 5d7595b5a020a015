//! Remote storage on a leader: for each Raft group of a topic that has it, one task uploads, expires and sweeps.
//!
//! ```text
//!   objects ──▶ manifest ──▶ Raft entry ──▶ replicas may delete their copies
//!                               └─ after a delay ──▶ older manifests and objects are swept
//! ```
//! Invariant: nothing here holds what a publish or a read of local records needs.

mod adopt;
pub(super) mod backup;
mod deleted_topics;
mod jobs;
mod maintenance;
pub(crate) mod restore;
mod uploader;
mod writer;

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use busbar_proto::Refusal;

use crate::{
    cluster::LocalNode,
    env::{BucketError, Tasks},
    partition::{
        PartitionSet,
        remote::{RemoteJob, RemoteStatus},
    },
};

/// How often the node looks for groups that it has begun or ceased to lead.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// Why a job has stopped.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RemoteError {
    #[error(transparent)]
    Bucket(#[from] BucketError),
    #[error(transparent)]
    Local(#[from] Refusal),
}

/// Runs the jobs of each group while this node leads it in one term.
pub(super) async fn run(node: Arc<LocalNode>) {
    let mut running = BTreeMap::new();
    loop {
        let has_bucket = node.config.remote.url.is_some();
        tokio::time::sleep(if has_bucket { CHECK_INTERVAL } else { 8 * CHECK_INTERVAL }).await;
        running.retain(|_, (set, term, tasks): &mut (Arc<PartitionSet>, _, Tasks)| {
            let goes_on = is_due(set) && set.group().leadership().term == *term;
            if !goes_on {
                tasks.cancel();
                *set.remote().status.lock() = RemoteStatus::default();
            }
            goes_on
        });
        for set in node.replicas.sets().into_iter().filter(|set| is_due(set)) {
            running.entry(set.group_id()).or_insert_with(|| {
                let tasks = node.tasks.child();
                node.tasks.spawn("remote storage", run_jobs(node.clone(), set.clone(), tasks.clone()));
                (set.clone(), set.group().leadership().term, tasks)
            });
        }
    }
}

fn is_due(set: &PartitionSet) -> bool {
    let remote = set.config().remote;
    remote.is_enabled && !remote.is_restoring && !set.group().is_stopped() && set.require_leading().is_ok()
}

async fn run_jobs(node: Arc<LocalNode>, set: Arc<PartitionSet>, until: Tasks) {
    tokio::select! {
        biased;
        () = until.cancelled() => {}
        () = uploader::Uploader::new(&node, &set).run() => {}
        () = maintenance::expire(&node, &set) => {}
        () = maintenance::sweep(&node, &set) => {}
    }
}

/// Records how a job went. Only a change is logged.
fn report(node: &LocalNode, set: &PartitionSet, job: RemoteJob, error: Option<&dyn std::error::Error>) {
    let before = match error {
        Some(_) if !is_due(set) => return,
        Some(error) => set.remote().status.lock().failures.insert(job, error.to_string()),
        None => set.remote().status.lock().failures.remove(&job),
    };
    let partition = || node.display_name(set.group_id());
    match (before, error) {
        (None, Some(error)) => {
            tracing::warn!(partition = partition(), ?job, %error, "remote storage has failed; retrying")
        }
        (Some(_), None) => tracing::info!(partition = partition(), ?job, "remote storage works again"),
        _ => {}
    }
}

/// Like [`report`], for a result. Returns whether it is a success.
fn report_result<T>(node: &LocalNode, set: &PartitionSet, job: RemoteJob, result: &Result<T, RemoteError>) -> bool {
    report(node, set, job, result.as_ref().err().map(|error| error as _));
    result.is_ok()
}

/// The id of the manifest that the group has committed last.
fn committed_id(set: &PartitionSet) -> Option<busbar_machine::remote::ObjectId> {
    set.group().machine().read().partitions().next()?.1.remote()?.manifest
}

//! Remote storage on a leader: for each Raft group of a topic that has it, one task uploads, expires and sweeps.
//!
//! ```text
//!   objects ──▶ announcement ──▶ manifest ──▶ commit ──▶ replicas may delete their copies
//!                                               └─ after a delay ──▶ older manifests and objects are swept
//! ```
//! | files | job |
//! |---|---|
//! | `uploader`, `writer`, `base` | when a group's directory changes, how, and from which manifest |
//! | `backlog` | the pace of a first upload |
//! | `repair`, `replacement`, `rewriter` | the uploader's other work: lost objects, compacted logs, deleted records |
//! | `erasure` | removes the records of `busbar erase`, and reports that they are gone |
//! | `retention`, `sweeper` | which records expire, and which objects are garbage or lost |
//! | `history`, `heartbeats` | whether the bucket is still this history's |
//! | `shared_bucket` | whether the other nodes have the same bucket |
//! | `backup`, `backup_ends`, `old_backups` | the copies of the catalog and of the groups' offsets |
//! | `default_backups`, `deleted_topics` | the work of the catalog's leader on whole topics |
//! | `withdrawal` | deletes the objects of a topic that has opted out |
//! | `restore`, `adopt` | a leader's part in a restore |
//!
//! Invariant: nothing here holds what a publish or a read of local records needs.

mod adopt;
mod backlog;
pub(super) mod backup;
pub(crate) mod backup_ends;
mod base;
pub(crate) mod default_backups;
pub(crate) mod deleted_topics;
mod erasure;
mod heartbeats;
mod history;
mod jobs;
mod old_backups;
mod repair;
mod replacement;
pub(crate) mod restore;
mod retention;
mod rewriter;
pub(crate) mod shared_bucket;
mod spare;
mod sweeper;
mod uploader;
mod withdrawal;
mod writer;

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use busbar_machine::{catalog::Durability, partition::PartitionMachine, remote::ObjectId};
use busbar_proto::{Refusal, Term};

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
    #[error(
        "another history of this cluster has written {0}, so this one neither writes nor deletes in the bucket. Either \
         it was started from old disks or recovered, or a copy of it runs. Stop the one that is not wanted. To continue \
         with this one, run `busbar cluster take-over-bucket`"
    )]
    OtherHistory(String),
}

impl RemoteError {
    /// Whether a writer can go on after this error. After any other error, a new writer must read the bucket and the
    /// state.
    fn is_outage(&self) -> bool {
        matches!(self, Self::Bucket(BucketError::Unavailable(_)))
    }
}

/// The jobs of one group in one term.
struct Running {
    set: Arc<PartitionSet>,
    term: Term,
    /// Whether they upload, or else withdraw the backup.
    uploads: bool,
    tasks: Tasks,
}

/// Runs the jobs of each group while this node leads it in one term.
pub(super) async fn run(node: Arc<LocalNode>) {
    let mut all = BTreeMap::new();
    loop {
        let has_bucket = node.config.remote.url.is_some();
        tokio::time::sleep(if has_bucket { CHECK_INTERVAL } else { 8 * CHECK_INTERVAL }).await;

        let has_ended = |it: &Running| {
            !is_due(&it.set)
                || it.set.group().leadership().term != it.term
                || it.set.config().remote.is_enabled != it.uploads
        };
        for (_, ended) in all.extract_if(.., |_, running| has_ended(running)) {
            ended.tasks.cancel();
            *ended.set.remote().status.lock() = RemoteStatus::default();
        }

        for set in node.replicas.sets().into_iter().filter(|set| is_due(set)) {
            all.entry(set.group_id()).or_insert_with(|| {
                let tasks = node.tasks.child();
                let uploads = set.config().remote.is_enabled;
                node.tasks.spawn("remote storage", run_jobs(node.clone(), set.clone(), uploads, tasks.clone()));
                Running { term: set.group().leadership().term, set, uploads, tasks }
            });
        }
    }
}

fn is_due(set: &PartitionSet) -> bool {
    let remote = set.config().remote;
    (remote.is_enabled || remote.was_uploaded)
        && !remote.is_restoring
        && !set.group().is_stopped()
        && set.require_leading().is_ok()
}

async fn run_jobs(node: Arc<LocalNode>, set: Arc<PartitionSet>, uploads: bool, until: Tasks) {
    if !uploads {
        let withdraw = async {
            withdrawal::run(&node, &set).await;
            erasure::report_all(&node, &set, None).await;
        };
        return tokio::select! {
            biased;
            () = until.cancelled() => {}
            () = withdraw => {}
        };
    }

    let progress = erasure::Progress::default();
    tokio::select! {
        biased;
        () = until.cancelled() => {}
        () = uploader::Uploader::new(&node, &set, &progress).run() => {}
        () = retention::expire(&node, &set) => {}
        () = sweeper::run(&node, &set, &progress) => {}
        () = erasure::report_all(&node, &set, Some(&progress)) => {}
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

/// Like [`report`], for a result.
fn report_result<T>(node: &LocalNode, set: &PartitionSet, job: RemoteJob, result: &Result<T, RemoteError>) {
    report(node, set, job, result.as_ref().err().map(|error| error as _));
}

/// Reads the state of a group's first partition. All its partitions have the same writer and manifest.
fn first_state<T: Default>(set: &PartitionSet, read: impl FnOnce(&PartitionMachine) -> T) -> T {
    set.group().machine().read().partitions().next().map(|(_, state)| read(state)).unwrap_or_default()
}

/// The id of the manifest that the group has committed last.
pub(crate) fn committed_id(set: &PartitionSet) -> Option<ObjectId> {
    first_state(set, |state| state.remote()?.manifest)
}

/// The epoch of the group's latest writer; 0 without one.
fn claimed_epoch(set: &PartitionSet) -> u64 {
    first_state(set, |state| state.remote().map_or(0, |remote| remote.epoch))
}

/// Waits until a power failure would leave what is committed now. A topic may commit entries that are only in memory.
async fn wait_for_sync(node: &LocalNode, set: &PartitionSet) {
    if set.config().durability == Durability::Replicated {
        tokio::time::sleep(2 * node.config.log.flush_interval_ms.duration()).await;
    }
}

/// The longest wait of any step of a deletion. Together with the rewrite, which runs twice in
/// `retention.erase_within_ms`, this limit makes an expired record leave the bucket within that time.
fn longest_wait(node: &LocalNode) -> Duration {
    node.config.retention.erase_within_ms.duration() / 8
}

/// How long an obsolete object stays.
fn delete_delay(node: &LocalNode) -> Duration {
    node.config.remote.delete_delay_ms.duration().min(longest_wait(node))
}

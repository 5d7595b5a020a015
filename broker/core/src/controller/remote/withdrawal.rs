//! Deletes a Raft group's objects after its topic has opted out of the backup. Neither retention nor erasure would
//! reach them any more.
//!
//! Invariant: an object is deleted only if the group has withdrawn its manifest since the object was listed. So a later
//! backup begins anew, and loses nothing to a leader that has not heard of it.

use busbar_machine::remote::RemoteChange;

use super::{RemoteError, claimed_epoch, committed_id, history, jobs::Retries};
use crate::{
    cluster::LocalNode,
    partition::PartitionSet,
    remote::{DIVERGED, Duty},
};

/// Runs once in each term, and returns when the directory is empty.
pub(super) async fn run(node: &LocalNode, set: &PartitionSet) {
    let what = format!("deleting the backup of {}", node.display_name(set.group_id()));
    let mut retries = Retries::shown(node, Duty::Deletion, what);
    let mut was_empty = false;
    loop {
        let result = delete_all(node, set).await;
        let is_empty = matches!(result, Ok(false));
        if is_empty && was_empty {
            return;
        }
        was_empty = is_empty;

        let wait = match result {
            Ok(_) => {
                retries.succeeded();
                // An upload that was in flight may arrive late.
                2 * node.config.remote.request_timeout_ms.duration()
            }
            Err(error) => retries.failed(&error),
        };
        tokio::time::sleep(wait).await;
    }
}

/// Returns whether there was anything to delete.
async fn delete_all(node: &LocalNode, set: &PartitionSet) -> Result<bool, RemoteError> {
    // This does not wait for the bucket: compaction goes on, and the manifest would soon revive deleted keys.
    if committed_id(set).is_some() {
        withdraw(set).await?;
    }

    let dir = set.remote().dir();
    let mut page = dir.first_page(None).await?;
    let mut had_any = false;
    loop {
        let names: Vec<String> =
            page.objects.into_iter().map(|listed| listed.name).filter(|name| !name.starts_with(DIVERGED)).collect();
        if !names.is_empty() {
            had_any = true;
            history::require_own_bucket(node).await?;
            withdraw(set).await?;
            dir.delete(&names).await?;
        }

        let Some(next) = page.next else { return Ok(had_any) };
        page = dir.next_page(next).await?;
    }
}

async fn withdraw(set: &PartitionSet) -> Result<(), RemoteError> {
    let change = RemoteChange::Withdraw { epoch: claimed_epoch(set) + 1 };
    Ok(history::propose(set, vec![change; set.partitions().len()]).await?)
}

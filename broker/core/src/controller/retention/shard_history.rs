//! Removes the earlier commits of this node's shards from the disk, because a queue's reasons may quote erased records.
//!
//! ```text
//!   catch up ─▶ mask the reasons ─▶ catch up ─▶ checkpoint ─▶ purge the log ─▶ erase the log and older checkpoints
//! ```
//! Invariant: the checkpoint has all that the shard had committed before. A replica that lags would otherwise get the
//! entries with the reasons after its purge.

use std::{collections::BTreeMap, io, time::Duration};

use busbar_machine::group::queue::{Call, Reply};
use busbar_proto::LogIndex;
use busbar_storage::{Eraser, Removal};

use super::queues::{call_leader, mask_erased};
use crate::{cluster::LocalNode, groups::Shard, raft::adapter::checkpoint};

const CHECK_INTERVAL: Duration = Duration::from_millis(50);
/// The timeout for purging one shard's log. A leader delays its purge while a follower reads there.
const PURGE_TIMEOUT: Duration = Duration::from_secs(60);
/// The timeout for erasing the journal, which yields to publishes.
const JOURNAL_TIMEOUT: Duration = Duration::from_secs(900);

/// Leaves each shard of this node with only its current state. Call it once no partition's leader has an erased job.
pub(crate) async fn erase(node: &LocalNode, eraser: &mut Eraser) -> io::Result<()> {
    let shards = node.replicas.shards();
    if shards.is_empty() {
        return Ok(());
    }

    for shard in &shards {
        let purged = tokio::time::timeout(PURGE_TIMEOUT, purge(node, shard)).await;
        let purged = purged.unwrap_or_else(|_| Err(io::Error::other("its log was not purged in time")));
        purged.map_err(|error| io::Error::other(format!("shard {}: {error}", shard.partition())))?;
    }

    tokio::time::timeout(JOURNAL_TIMEOUT, eraser.erase_journal()).await??;
    let removals: BTreeMap<_, _> = shards.iter().map(|shard| (shard.group().log().id(), Removal::Purges)).collect();
    eraser.erase_segments(&removals).await?;

    for shard in &shards {
        let store = node.store.clone();
        let group = shard.group_id();
        let erased = node.tasks.spawn_blocking(move || checkpoint::erase_deleted(&*store, group)).await;
        erased.map_err(io::Error::other)?.map_err(io::Error::other)?;
    }
    Ok(())
}

/// Purges the log up to a state without the erased records' reasons, and deletes the checkpoints before that state.
async fn purge(node: &LocalNode, shard: &Shard) -> io::Result<()> {
    catch_up(node, shard).await?;
    mask_erased(node, shard).await.map_err(io::Error::other)?;
    let end = catch_up(node, shard).await?;

    let group = shard.group();
    group.checkpoint_at(end).await?;
    loop {
        let is_purged = group.log().durable_start() > end.get();
        // After the purge, this call deletes the older checkpoints.
        group.allow_purge_to(end).await.map_err(io::Error::other)?;
        if is_purged {
            return Ok(());
        }
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

/// Waits until the replica has applied all that was committed before the call, and returns the last such entry.
async fn catch_up(node: &LocalNode, shard: &Shard) -> io::Result<LogIndex> {
    let index = if shard.require_leading().is_ok() {
        shard.read_index().await.map_err(io::Error::other)?
    } else {
        match call_leader(node, shard, &Call::ReadIndex(shard.partition())).await.map_err(io::Error::other)? {
            Reply::ReadIndex(index) => index,
            _ => return Err(io::Error::other("its leader has not named an entry")),
        }
    };

    while shard.group().progress().applied.is_none_or(|applied| applied.index.get() < index) {
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
    Ok(LogIndex::new(index))
}

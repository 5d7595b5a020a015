//! The state that the bucket and the replicas must reach once nothing is written and nothing fails.

use std::{collections::BTreeSet, sync::Arc, time::SystemTime};

use anyhow::{Context as _, ensure};
use busbar_broker::partition::Replica;

use super::{Audit, Batch, directory::Directory};
use crate::{
    machine::Machine,
    workload::{Workload, number_of},
};

/// Retention by size deletes whole sections of a shared log.
const SLACK_BYTES: u64 = 64 << 10;
/// In the bucket it deletes whole blocks, and in a partition's own log whole segments, but never the open one.
const COARSE_SLACK_BYTES: u64 = 600 << 10;

impl Audit {
    /// Checks that all records are uploaded, that the replicas keep only what they should, and that the bucket has no
    /// orphan and no deleted or superseded record.
    ///
    /// # Errors
    /// What is still to be done.
    pub fn check_settled(&self, machines: &[Machine]) -> anyhow::Result<()> {
        for node in machines.iter().filter_map(Machine::node) {
            for replica in node.broker().partitions() {
                if self.subjects.contains_key(&replica.topic().to_string()) {
                    let failures = || replica.set().remote().status.lock().failures.clone();
                    let name =
                        || format!("{} on node {} {:?}", Workload::key(number_of(&replica)), node.id(), failures());
                    self.check_partition(&replica).with_context(name)?;
                }
            }
        }
        self.directories.iter().try_for_each(|(number, it)| check_swept(it).with_context(|| Workload::key(*number)))
    }

    fn check_partition(&self, replica: &Replica) -> anyhow::Result<()> {
        let known = self.partitions.get(&number_of(replica)).context("no manifest")?;
        let config = replica.config();
        let offsets = known.offsets;
        let (start, end) = replica.bounds();
        let local_start = replica.remote_only().end;
        ensure!((offsets.start, offsets.end) == (start, end), "it has {start} to {end}, and the bucket {offsets:?}");
        if config.cleanup.compacts() {
            let mut keys = BTreeSet::new();
            let mut records = known.batches.iter().rev().flat_map(|batch| batch.records.iter().rev());
            let superseded = records.find(|record| !keys.insert(&record.key) && record.value.is_some());
            return superseded.map_or(Ok(()), |it| anyhow::bail!("the bucket has the superseded offset {}", it.offset));
        }
        if let Some(limit) = config.retention_bytes {
            let bytes = bytes_of(&known.batches);
            let is_cut = start.get() > 0 && config.retention_ms.is_none();
            ensure!(!is_cut || bytes >= limit / 2, "retention has left only {bytes} of {limit} bytes");
            ensure!(bytes <= limit + COARSE_SLACK_BYTES, "{bytes} bytes are retained");
        }
        let local = known.batches.partition_point(|batch| batch.end <= local_start);
        let limits = config.local_retention();
        let slack = if replica.set().is_shared() { SLACK_BYTES } else { COARSE_SLACK_BYTES };
        let local = &known.batches[local..];
        let now_ms = SystemTime::UNIX_EPOCH.elapsed()?.as_millis() as i64;
        ensure!(limits.bytes.is_none_or(|limit| bytes_of(local) <= limit + slack), "too many bytes are local");
        // A node whose clock was ahead may have stamped a record that waits for an hour.
        let is_waiting = local.iter().chain(known.batches.last()).any(|batch| batch.stamped_ms > now_ms);
        let is_aged = limits.ms.is_some() && !is_waiting && !local.is_empty();
        ensure!(!is_aged, "the records from {local_start} on are still local");
        Ok(())
    }
}

fn bytes_of(batches: &[Arc<Batch>]) -> u64 {
    batches.iter().map(|batch| batch.bytes).sum()
}

fn check_swept(directory: &Directory) -> anyhow::Result<()> {
    let restored = &directory.restored;
    let newest = directory.restored.manifest.id;
    ensure!(!restored.has_deleted, "manifest {newest} has deleted records");
    ensure!(directory.manifests.len() == 1, "the manifests {:?} are left", directory.manifests.keys());
    ensure!(directory.spares.iter().all(|id| *id == newest), "the spares {:?} are left", directory.spares);
    let orphan = directory.objects.keys().find(|id| !restored.objects.contains_key(id));
    orphan.map_or(Ok(()), |id| anyhow::bail!("object {id} is an orphan beside manifest {newest}"))
}

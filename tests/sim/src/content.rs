//! Compares what the replicas hold at the end of a round, and reads them while they are damaged.
//!
//! Invariant: a reader of a partition gets exactly the batches that a scan of the whole log finds for it. In a shared
//! group the reader goes through the section index, and the scan does not.

use std::{collections::BTreeMap, ops::Range, sync::Arc, time::Duration};

use anyhow::{Context as _, ensure};
use busbar_broker::partition::{Replica, reader::PinPlan};
use busbar_machine::{
    partition::{EntryHead, Section, SetHead, records::OpenBatch},
    remote::RemoteState,
};
use busbar_proto::{
    LogIndex, Offset,
    batch::{self, BatchError, BatchHeader},
    limits::RECORDS_BYTES_MAX,
};
use bytes::Bytes;
use twox_hash::XxHash3_128;

use crate::{
    replicas::is_compacted,
    workload::{Workload, is_of_probe, number_of},
};

/// Bytes read at once.
const READ_BYTES: usize = 1 << 20;
/// The number of offsets at which a reader is opened, besides the log start.
const SEEKS: u64 = 4;
/// How long a read of a damaged replica may wait.
const DAMAGED_READ_LIMIT: Duration = Duration::from_secs(1);
/// How long a follower of a quiet group may take to learn of a commit.
const COMMIT_NOTICE_LIMIT: Duration = Duration::from_secs(5);

/// What a replica holds: the last offset of each batch, and a hash over its bytes.
pub type Content = Vec<(u64, u64)>;

/// By the number of a partition, the highest log start of its replicas.
#[derive(Clone, Default)]
pub struct LogStarts(BTreeMap<u32, Offset>);

impl LogStarts {
    /// Adds one node's replicas.
    pub fn add(&mut self, replicas: &[Arc<Replica>]) {
        for replica in replicas {
            let start = self.0.entry(number_of(replica)).or_default();
            *start = replica.bounds().0.max(*start);
        }
    }
}

/// Reads the content of all replicas of a node that are not compacted. Must run as a task of that node.
///
/// # Errors
/// A replica cannot read its log, or a reader and the log disagree.
pub async fn read_own(
    node: u64,
    replicas: Vec<Arc<Replica>>,
    starts: LogStarts,
) -> Result<Vec<(u32, Content)>, String> {
    let mut held = Vec::new();
    for replica in replicas.into_iter().filter(|replica| !is_compacted(replica) && !is_of_probe(replica)) {
        let partition = number_of(&replica);
        let kept_from = starts.0.get(&partition).copied().unwrap_or_default();
        let content = loop {
            let remote = replica.remote_only();
            let end = replica.bounds().1;
            let known = replica.read_state(|state| state.remote());
            let content = async {
                let content = read(&replica, remote.start..remote.end, kept_from, false).await;
                let mut content = content.context("a reader of the bucket")?;
                content.extend(checked(&replica, remote.end..end, kept_from).await?);
                anyhow::Ok(content)
            };
            let content = content.await;
            if content.is_err() && learns_of_a_manifest(&replica, known).await {
                continue;
            }
            // Otherwise retention has advanced a start meanwhile.
            if replica.remote_only() == remote {
                break content;
            }
        };
        held.push((
            partition,
            content.map_err(|error| format!("{} on node {node}: {error:#}", Workload::key(partition)))?,
        ));
    }
    Ok(held)
}

/// Whether a follower was behind. What it `knew` may be swept before it learns of the next commit, because the simulated
/// delay is so short.
async fn learns_of_a_manifest(replica: &Replica, knew: Option<RemoteState>) -> bool {
    let mut applied = replica.group().machine().watch();
    let is_behind = || replica.read_state(|state| state.remote()) != knew;
    let learns = async { while !is_behind() && applied.changed().await.is_ok() {} };
    let _ = tokio::time::timeout(COMMIT_NOTICE_LIMIT, learns).await;
    replica.require_leading().is_err() && is_behind()
}

/// Reads the replicas of a node whose disk was just damaged. Must run as a task of that node.
///
/// # Errors
/// A reader returns a damaged batch. It may fail or wait instead.
pub async fn read_damaged(node: u64, replicas: Vec<Arc<Replica>>) -> Result<(), String> {
    for replica in replicas.into_iter().filter(|replica| !is_compacted(replica)) {
        let start = replica.remote_only().end;
        let end = replica.bounds().1;
        let pins = (node + u64::from(number_of(&replica))).is_multiple_of(2);
        let reading = read(&replica, start..end, Offset::ZERO, pins);
        if let Ok(Err(error)) = tokio::time::timeout(DAMAGED_READ_LIMIT, reading).await
            && error.is::<BatchError>()
        {
            return Err(format!(
                "node {node} serves a damaged batch of {}: {error}",
                Workload::key(number_of(&replica))
            ));
        }
    }
    Ok(())
}

/// Checks that each batch is the same on all replicas.
///
/// # Errors
/// A batch differs.
pub fn compare(held: &[(u32, Content)]) -> Result<(), String> {
    let mut known = BTreeMap::new();
    for (partition, content) in held {
        for (offset, hash) in content {
            if known.insert((partition, offset), hash).is_some_and(|other| other != hash) {
                return Err(format!("replicas of {} differ at offset {offset}", Workload::key(*partition)));
            }
        }
    }
    Ok(())
}

/// The batches between two offsets. Clients can't see what is wrong with a replica that does not lead.
async fn checked(replica: &Arc<Replica>, offsets: Range<Offset>, kept_from: Offset) -> anyhow::Result<Content> {
    let Range { start, end } = offsets;
    let scanned = scan(replica, start..end, kept_from).await.context("its log can't be scanned")?;
    let step = (end.distance_from(start) / (SEEKS + 1)).max(1);
    for from in (start.get()..end.get()).step_by(step as usize) {
        let read = read(replica, Offset::new(from)..end, kept_from, from.is_multiple_of(2)).await;
        let read = read.with_context(|| format!("a reader from {from}"))?;
        let wanted = &scanned[scanned.partition_point(|(last, _)| *last < from)..];
        let differing = read.iter().zip(wanted).find(|(read, wanted)| read != wanted);
        ensure!(read == wanted, "a reader from {from} and the log differ: last offsets and hashes {differing:?}");
    }
    Ok(scanned)
}

/// Reads and verifies the batches. A reader that `pins` gets them as a plaintext Kafka connection does.
async fn read(
    replica: &Arc<Replica>,
    offsets: Range<Offset>,
    kept_from: Offset,
    pins: bool,
) -> anyhow::Result<Content> {
    let Range { start: from, end } = offsets;
    if from == end {
        return Ok(Vec::new());
    }
    let mut reader = replica.reader(from)?;
    let mut found = Vec::new();
    while reader.next_offset() < end {
        let before = reader.next_offset();
        let plan = if pins { reader.plan_pinning(READ_BYTES).await } else { None };
        let runs = if let Some(run) = plan.and_then(PinPlan::pin) {
            reader.advance_past(&run);
            vec![run.batches.into_bytes()?]
        } else {
            // A short read leaves the rest to be pinned.
            let max_bytes = if pins { 1 } else { READ_BYTES };
            reader.next(max_bytes).await?.into_iter().map(|run| run.batches).collect()
        };

        for run in runs {
            for batch in batch::split(run) {
                let (header, bytes) = batch?;
                batch::verify_stored(&bytes)?;
                if header.base_offset < end {
                    found.push((header.next_offset().get() - 1, hash(&bytes, kept_from)?));
                }
            }
        }
        ensure!(reader.next_offset() > before, "it is stuck at {before}");
    }
    Ok(found)
}

/// Finds the partition's batches by reading every entry, and checks that they have all these offsets.
async fn scan(replica: &Replica, offsets: Range<Offset>, kept_from: Offset) -> anyhow::Result<Content> {
    let Range { start, end } = offsets;
    let group = replica.group();
    let mut found = Vec::new();
    let mut next = start;
    // Skip the entries that may be purged. Other replicas may have deleted them, so damage there is never repaired.
    let needed = replica.set().purgeable().await?.map(|last| last.next().get());
    let mut from = LogIndex::new(needed.max(group.log().state().first).unwrap_or(0));
    while next < end {
        let (entries, after) = group.read_records(from, READ_BYTES).await?;
        ensure!(std::mem::replace(&mut from, after) < after, "it ends at offset {next}, before {end}");
        for entry in entries.into_iter().filter(|entry| !replica.read_state(|state| state.is_rejected(entry.index))) {
            let Some((EntryHead::Batches { batches, .. }, mut body)) = own_part(replica, &entry.head, entry.body)?
            else {
                continue;
            };
            for batch in batches {
                let bytes = body.split_to(batch.bytes as usize);
                if batch.next_offset() > start && batch.base_offset < end {
                    let is_next = batch.base_offset.max(start) == next && !batch.is_compacted();
                    ensure!(is_next, "offset {next} is missing: entry {} has {batch:?}", entry.index);
                    next = batch.next_offset();
                    found.push((next.get() - 1, hash(&bytes, kept_from)?));
                }
            }
        }
    }
    Ok(found)
}

/// The head and the body that an entry has for the replica's partition.
fn own_part(replica: &Replica, head: &[u8], body: Bytes) -> anyhow::Result<Option<(EntryHead, Bytes)>> {
    let Some(partition) = replica.slot() else { return Ok(Some((EntryHead::decode(head)?, body))) };
    let head = SetHead::decode(head)?;
    let Some((section, range)) = head.ranges().find(|(section, _)| section.partition == partition) else {
        return Ok(None);
    };
    let body = if range.is_empty() {
        Bytes::new()
    } else {
        Section::open(body.slice(range), section.crc).context("a section fails its checksum")?.1
    };
    Ok(Some((section.head.clone(), body)))
}

/// A hash over a batch's bytes, without its records below `kept_from`. A trim can end inside a batch, and each replica
/// and the bucket erase the deleted records at their own time.
fn hash(batch: &Bytes, kept_from: Offset) -> anyhow::Result<u64> {
    if BatchHeader::parse(batch)?.base_offset >= kept_from {
        return Ok(XxHash3_128::oneshot(batch) as u64);
    }

    let open = OpenBatch::new(batch.clone(), RECORDS_BYTES_MAX)?;
    let kept = open.thinned(|record| record.offset >= kept_from).context("a batch can't be compressed")?;
    Ok(XxHash3_128::oneshot(&kept) as u64)
}

#[cfg(test)]
mod tests {
    use busbar_proto::batch::{BatchBuilder, BatchOptions, Compression, NO_HEADERS, ProducerState};

    use super::*;

    /// A batch from offset 3 on, without its records below `erased_below`.
    fn stored(values: [&str; 3], erased_below: u64) -> Bytes {
        let mut builder = BatchBuilder::new(BatchOptions { compression: Compression::Lz4, max_bytes: 1 << 20 });
        for value in values {
            builder.push(1, None, Some(value.as_bytes()), NO_HEADERS).unwrap();
        }
        let mut bytes = builder.build(ProducerState::NONE).to_vec();
        batch::stamp(&mut bytes, Offset::new(3), 1);

        let open = OpenBatch::new(bytes.into(), RECORDS_BYTES_MAX).unwrap();
        open.thinned(|record| record.offset.get() >= erased_below).unwrap()
    }

    #[test]
    fn replicas_may_differ_only_in_deleted_records() {
        let whole = stored(["a", "b", "c"], 0);
        let cases = [
            (stored(["a", "b", "c"], 4), 4, true),
            (stored(["a", "b", "c"], 4), 5, true),
            (stored(["a", "b", "c"], 4), 3, false),
            (stored(["a", "b", "c"], 5), 4, false),
            (stored(["a", "b", "x"], 4), 4, false),
        ];
        for (case, (other, kept_from, is_same)) in cases.into_iter().enumerate() {
            let kept_from = Offset::new(kept_from);
            assert_eq!(hash(&other, kept_from).unwrap() == hash(&whole, kept_from).unwrap(), is_same, "case {case}");
        }
    }
}

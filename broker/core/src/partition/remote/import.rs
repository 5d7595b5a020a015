//! Appends restored batches to a partition, at their offsets. Placeholders take the offsets between them.
//!
//! Invariants: the topic serves no client meanwhile, so the sequencer has nothing in flight. Apply rejects an entry that
//! does not continue the partition, so an import can be repeated by any leader.

use busbar_machine::{
    partition::{BatchKind, BatchSummary, EntryHead, Payload},
    remote::LoggedBatch,
};
use busbar_proto::{Offset, ProducerEpoch, ProducerId, Reason, Refusal, Sequence, limits};
use bytes::{BufMut as _, BytesMut};

use crate::{
    partition::{Replica, log::entry, sequencer},
    raft::Proposal,
};

/// The most offsets of one placeholder, which is the most that a batch can have.
const PLACEHOLDER_RECORDS_MAX: u32 = i32::MAX as u32;
/// The most placeholders in an entry.
const PLACEHOLDERS_MAX: usize = 4096;

/// Advances the high watermark to `end`, without records.
pub(crate) async fn skip_to(replica: &Replica, end: Offset) -> Result<(), Refusal> {
    while replica.bounds().1 < end {
        let gap = placeholders(replica.bounds().1, end);
        let stamped_ms = replica.read_state(|it| it.log_time_ms());
        append(replica, stamped_ms, gap.take(PLACEHOLDERS_MAX).collect(), &[]).await?;
    }
    Ok(())
}

/// Appends consecutive batches, of which none begins below the high watermark. Their transactions are committed, and
/// their producers unknown here.
///
/// A restore passes the batches that it has downloaded from the object store. Uploads leave out aborted batches, so the
/// markers are not needed. The gaps come from those, from compaction and from lost objects.
pub(crate) async fn import(replica: &Replica, mut batches: Vec<LoggedBatch>) -> Result<(), Refusal> {
    batches.retain(|batch| !batch.summary.is_marker());
    let mut rest = &batches[..];
    while let Some(first) = rest.first() {
        // A gap that is too long for one placeholder gets entries of its own.
        if first.summary.base_offset.distance_from(replica.bounds().1) > PLACEHOLDER_RECORDS_MAX.into() {
            skip_to(replica, first.summary.base_offset).await?;
        }

        let (_, high_watermark) = replica.bounds();
        let (summaries, batch_count) = fill_entry(rest, high_watermark);
        let (in_entry, later) = rest.split_at(batch_count);
        // An entry has one append time. With the latest, nothing expires early.
        append(replica, in_entry[batch_count - 1].stamped_ms, summaries, in_entry).await?;
        rest = later;
    }
    Ok(())
}

/// The summaries of one entry from `next_offset` on, with placeholders for the gaps, and how many `batches` it takes.
/// The entry takes at least one batch, and ends when it is full or before a long gap.
fn fill_entry(batches: &[LoggedBatch], mut next_offset: Offset) -> (Vec<BatchSummary>, usize) {
    let mut summaries = Vec::new();
    let mut bytes = 0;
    let mut count = 0;
    for batch in batches {
        let is_gap_long = batch.summary.base_offset.distance_from(next_offset) > PLACEHOLDER_RECORDS_MAX.into();
        if count > 0 && (is_gap_long || bytes + batch.body_bytes() > limits::ENTRY_BYTES_TARGET) {
            break;
        }
        summaries.extend(placeholders(next_offset, batch.summary.base_offset));
        summaries.push(anonymous(batch.summary));
        next_offset = batch.summary.next_offset();
        bytes += batch.body_bytes();
        count += 1;
    }
    (summaries, count)
}

fn anonymous(summary: BatchSummary) -> BatchSummary {
    let producer_id = ProducerId::new(-1);
    let producer_epoch = ProducerEpoch::new(-1);
    let base_sequence = Sequence::new(-1);
    BatchSummary { producer_id, producer_epoch, base_sequence, resumes: false, kind: BatchKind::Plain, ..summary }
}

fn placeholders(start: Offset, end: Offset) -> impl Iterator<Item = BatchSummary> {
    (start.get()..end.get()).step_by(PLACEHOLDER_RECORDS_MAX as usize).map(move |base| BatchSummary {
        base_offset: Offset::new(base),
        record_count: (end.get() - base).min(PLACEHOLDER_RECORDS_MAX.into()) as u32,
        producer_id: ProducerId::new(-1),
        producer_epoch: ProducerEpoch::new(-1),
        base_sequence: Sequence::new(-1),
        max_timestamp_ms: Proposal::NO_TIME,
        bytes: 0,
        digest_bytes: 0,
        key_bytes: 0,
        resumes: false,
        kind: BatchKind::Plain,
    })
}

async fn append(
    replica: &Replica,
    stamped_ms: i64,
    summaries: Vec<BatchSummary>,
    batches: &[LoggedBatch],
) -> Result<(), Refusal> {
    let set = replica.set();
    let group = replica.group();
    set.require_leading()?;
    set.check_disk()?;

    let epoch = group.leadership().term;
    let records = summaries.iter().map(|it| u64::from(it.record_count)).sum::<u64>();
    let head = EntryHead::Batches { epoch, stamped_ms, batches: summaries };
    let end = head.end_offset();
    let time_ms = head.max_timestamp_ms().unwrap_or(Proposal::NO_TIME);

    let put_body = |_, out: &mut BytesMut| {
        batches.iter().for_each(|batch| batch.put_restamped(epoch, out));
        batches.iter().for_each(|batch| out.put_slice(&batch.digest));
        batches.iter().for_each(|batch| out.put_slice(&batch.keys));
    };

    let Payload { head_len, bytes: payload } = entry::assemble(set.size(), vec![(replica.slot(), head)], put_body);
    let proposal = Proposal { mark: group.mark().saturating_add(records), time_ms, head_len, payload };

    let proposed = async { group.propose_in(proposal, epoch).await?.outcome().await };
    let _ = proposed.await.map_err(|error| sequencer::refusal(&error, group.leadership()))?;
    if Some(replica.bounds().1) == end {
        Ok(())
    } else {
        Err(Refusal::new(Reason::NotLeader, "restored batches did not continue the partition"))
    }
}

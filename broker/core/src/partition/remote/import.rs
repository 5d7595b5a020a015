//! Appends restored batches to a partition, at their offsets. Placeholders take the offsets between them.
//!
//! A batch that was published with an idempotency key keeps its derived producer, so the partition recognises a retry
//! that reaches the new cluster. Every other batch loses its producer, whose id means nothing here.
//!
//! Invariants: the topic serves no client meanwhile, so the sequencer has nothing in flight. Apply rejects an entry that
//! does not continue the partition, so an import can be repeated by any leader.

use std::collections::BTreeSet;

use busbar_machine::{
    partition::{BatchKind, BatchSummary, EntryHead, Payload},
    remote::LoggedBatch,
};
use busbar_proto::{Offset, ProducerEpoch, ProducerId, Reason, Refusal, Sequence, limits, once};
use bytes::{BufMut as _, BytesMut};

use crate::{
    partition::{Replica, log::entry, sequencer},
    raft::Proposal,
};

/// The most offsets of one placeholder, which is the most that a batch can have.
const PLACEHOLDER_RECORDS_MAX: u32 = i32::MAX as u32;
/// The most placeholders in an entry.
const PLACEHOLDERS_MAX: usize = 4096;
/// How much later than an idempotency key its entry may be stamped. The key is remembered for that much longer.
const KEY_DELAY_MS_MAX: i64 = 3_600_000;

/// Advances the high watermark to `end`, without records.
pub(crate) async fn skip_to(replica: &Replica, end: Offset) -> Result<(), Refusal> {
    while replica.bounds().1 < end {
        let gap = placeholders(replica.bounds().1, end);
        let stamped_ms = replica.read_state(|it| it.log_time_ms());
        append(replica, stamped_ms, gap.take(PLACEHOLDERS_MAX).collect(), &[]).await?;
    }
    Ok(())
}

/// Appends consecutive batches, of which none begins below the high watermark. Their transactions are committed.
///
/// A restore passes the batches that it has downloaded from the object store. Uploads leave out aborted batches, so the
/// markers are not needed. The gaps come from those, from compaction and from lost objects.
pub(crate) async fn import(replica: &Replica, mut batches: Vec<LoggedBatch>, now_ms: i64) -> Result<(), Refusal> {
    batches.retain(|batch| !batch.summary.is_marker());
    let mut rest = &batches[..];
    while let Some(first) = rest.first() {
        // A gap that is too long for one placeholder gets entries of its own.
        if first.summary.base_offset.distance_from(replica.bounds().1) > PLACEHOLDER_RECORDS_MAX.into() {
            skip_to(replica, first.summary.base_offset).await?;
        }

        let (_, high_watermark) = replica.bounds();
        let is_known = |id| replica.read_state(|state| state.producer(id).is_some());
        let (summaries, batch_count) = fill_entry(rest, high_watermark, now_ms, is_known);
        let (in_entry, later) = rest.split_at(batch_count);
        // An entry has one append time. With the latest, nothing expires early.
        append(replica, in_entry[batch_count - 1].stamped_ms, summaries, in_entry).await?;
        rest = later;
    }
    Ok(())
}

/// The summaries of one entry from `next_offset` on, with placeholders for the gaps, and how many `batches` it takes.
/// The entry takes at least one batch. It ends when it is full, before a long gap, and before a batch whose time would
/// prolong an idempotency key by too much. `is_known` tells whether the partition has a producer.
fn fill_entry(
    batches: &[LoggedBatch],
    mut next_offset: Offset,
    now_ms: i64,
    is_known: impl Fn(ProducerId) -> bool,
) -> (Vec<BatchSummary>, usize) {
    let mut summaries = Vec::new();
    let mut bytes = 0;
    let mut count = 0;
    let mut keys = BTreeSet::new();
    let mut stamp_ms_max = i64::MAX;
    for batch in batches {
        let is_gap_long = batch.summary.base_offset.distance_from(next_offset) > PLACEHOLDER_RECORDS_MAX.into();
        let is_full = bytes + batch.body_bytes() > limits::ENTRY_BYTES_TARGET;
        if count > 0 && (is_gap_long || is_full || batch.stamped_ms > stamp_ms_max) {
            break;
        }
        summaries.extend(placeholders(next_offset, batch.summary.base_offset));

        // The source may have forgotten a key and stored it again. Apply would reject that batch as a duplicate.
        let id = batch.summary.producer_id;
        if has_current_key(batch, now_ms) && !keys.contains(&id) && !is_known(id) {
            keys.insert(id);
            stamp_ms_max = stamp_ms_max.min(batch.stamped_ms.saturating_add(KEY_DELAY_MS_MAX));
            // The sequence of a key is a hash of its records, which only a batch that resumes may begin with.
            summaries.push(BatchSummary { resumes: true, ..batch.summary });
        } else {
            summaries.push(anonymous(batch.summary));
        }
        next_offset = batch.summary.next_offset();
        bytes += batch.body_bytes();
        count += 1;
    }
    (summaries, count)
}

/// Whether a batch was published with an idempotency key that has not expired.
fn has_current_key(batch: &LoggedBatch, now_ms: i64) -> bool {
    let BatchSummary { producer_id, producer_epoch, base_sequence, kind, .. } = batch.summary;
    // The bucket is outside input, and an entry that apply rejects would stop the restore for good.
    let is_valid = producer_epoch.get() >= 0 && base_sequence.get() >= 0 && kind == BatchKind::Plain;
    is_valid && producer_id >= once::DERIVED_ID_MIN && now_ms.saturating_sub(batch.stamped_ms) <= once::KEPT_MS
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

#[cfg(test)]
mod tests {
    use busbar_machine::partition::{Applied, PartitionMachine};
    use busbar_proto::{LogIndex, LogPosition, Term};
    use bytes::Bytes;

    use super::*;

    const NOW_MS: i64 = 10 * once::KEPT_MS;
    const MINUTE_MS: i64 = 60_000;

    /// Imports one record for each producer and age, as [`import`] does.
    fn imported(published: &[(ProducerId, i64)]) -> PartitionMachine {
        let term = Term::new(1);
        let mut batches = Vec::new();
        for (offset, &(producer_id, age_ms)) in (0..).zip(published) {
            let empty = placeholders(Offset::new(offset), Offset::new(offset + 1)).next().unwrap();
            let producer_epoch = ProducerEpoch::new(1);
            let summary = BatchSummary { producer_id, producer_epoch, base_sequence: Sequence::new(77), ..empty };
            let (batch, digest, keys) = <(Bytes, Bytes, Bytes)>::default();
            batches.push(LoggedBatch { epoch: term, stamped_ms: NOW_MS - age_ms, summary, batch, digest, keys });
        }

        let mut machine = PartitionMachine::new();
        let mut index = 0;
        while !batches.is_empty() {
            let is_known = |id| machine.producer(id).is_some();
            let (summaries, count) = fill_entry(&batches, machine.next_offset(), NOW_MS, is_known);
            let head =
                EntryHead::Batches { epoch: term, stamped_ms: batches[count - 1].stamped_ms, batches: summaries };
            index += 1;
            let applied = machine.apply(LogPosition { term, index: LogIndex::new(index) }, &head);
            assert!(matches!(applied, Applied::Stored { .. }), "{applied:?}");
            batches.drain(..count);
        }
        machine
    }

    #[test]
    fn only_current_idempotency_keys_keep_their_producer_and_their_age() {
        let [expired, old, recent] = [1, 2, 3].map(once::derived_id);
        let allocated = ProducerId::new(5);
        let old_ms = once::KEPT_MS - MINUTE_MS;
        let machine = imported(&[(expired, once::KEPT_MS + 1), (old, old_ms), (allocated, MINUTE_MS), (recent, 0)]);

        let ages: Vec<_> = machine.producers().map(|(id, producer)| (id, NOW_MS - producer.last_ms())).collect();
        assert_eq!(ages, [(old, old_ms), (recent, 0)]);
    }

    #[test]
    fn a_key_that_the_source_has_stored_again_stays_at_its_first_offset() {
        let key = once::derived_id(1);
        let machine = imported(&[(key, 200 * MINUTE_MS), (key, 199 * MINUTE_MS), (key, 0)]);

        assert_eq!(machine.next_offset(), Offset::new(3));
        assert_eq!(machine.producer(key).unwrap().last().base_offset, Offset::ZERO);
    }
}

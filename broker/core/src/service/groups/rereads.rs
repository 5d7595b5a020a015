//! Tells a replay of dead letters which records a reset has given to a group again, and whether the group has finished
//! them since. Pure.

use std::collections::{BTreeMap, BTreeSet};

use busbar_delivery::progress::Progress;
use busbar_machine::group::{Group, PartitionKey, Pass};
use busbar_proto::{
    Offset, PartitionId, TopicId,
    ops::{PrepareReplayResponse, prepare_replay_request::Record, prepare_replay_response::Reread},
};
use bytes::Bytes;

/// The passes of a group in the partitions of one topic. Each has an end, which for the last one is the current commit.
pub(super) struct Passes {
    by_partition: BTreeMap<u32, Vec<Pass>>,
    /// The partitions whose first pass stands for what the group has read since it started without offsets.
    from_creation: BTreeSet<u32>,
}

impl Passes {
    /// Copies the passes, because a queue's state takes too long to decode under the shard's lock.
    pub(super) fn of(group: &Group, topic: TopicId) -> Self {
        let key = |partition| PartitionKey { topic, partition: PartitionId::new(partition) };
        let mut by_partition = BTreeMap::new();
        let mut from_creation = BTreeSet::new();
        for (key, position) in group.partitions().range(key(0)..=key(u32::MAX)) {
            let mut passes = position.passes.clone();
            // A deletion of the group or its offsets may repeat any record, unless a reset came before the first read.
            let claim = group.claim_at_start(topic);
            if claim.get() > 0 && passes.first().is_none_or(|first| first.claim > claim) {
                let [start, end] = [0, u64::MAX].map(|offset| (Offset::new(offset), Bytes::new()));
                passes.insert(0, Pass { claim, start, end: Some(end) });
                from_creation.insert(key.partition.get());
            }

            let Some((last, committed)) = passes.last_mut().zip(position.committed.as_ref()) else { continue };
            last.end = Some((committed.offset, committed.state.clone()));
            by_partition.insert(key.partition.get(), passes);
        }
        Self { by_partition, from_creation }
    }

    pub(super) fn answer(&self, records: &[Record]) -> PrepareReplayResponse {
        let mut response = PrepareReplayResponse::default();
        response.was_reset = !self.by_partition.is_empty();

        let mut decoded: BTreeMap<u32, Vec<[Progress; 2]>> = BTreeMap::new();
        for (index, record) in (0..).zip(records) {
            let Some(passes) = self.by_partition.get(&record.partition) else { continue };
            let bounds = decoded.entry(record.partition).or_insert_with(|| passes.iter().map(progress_of).collect());
            if let Some((pass, is_finished)) = deciding_pass(passes, bounds, record) {
                let mut reread = Reread::default();
                reread.record = index;
                reread.claim = pass.claim.get();
                reread.is_finished = is_finished;
                let is_first = passes.first().is_some_and(|first| first.claim == pass.claim);
                reread.is_start_unknown = is_first && self.from_creation.contains(&record.partition);
                response.rereads.push(reread);
            }
        }
        response
    }
}

/// The progress at the start and at the end of a pass.
fn progress_of(pass: &Pass) -> [Progress; 2] {
    [&pass.start, pass.end.as_ref().unwrap_or(&pass.start)].map(|(offset, state)| Progress::of(*offset, state))
}

/// The newest pass that has finished the record or still has it ahead, and whether it has finished it.
fn deciding_pass<'a>(passes: &'a [Pass], bounds: &[[Progress; 2]], record: &Record) -> Option<(&'a Pass, bool)> {
    let offset = Offset::new(record.offset);
    for (age, (pass, [start, end])) in passes.iter().zip(bounds).rev().enumerate() {
        let is_finished = end.is_finished(offset, record.due_ms);
        // What an earlier pass has left unfinished, the next reset has skipped or begun anew.
        if !start.is_finished(offset, record.due_ms) && (is_finished || age == 0) {
            return Some((pass, is_finished));
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use busbar_proto::ClaimId;

    use super::*;

    #[test]
    fn the_newest_pass_that_reaches_a_record_decides() {
        let pass = |(claim, from, end)| Pass {
            claim: ClaimId::new(claim),
            start: (Offset::new(from), Bytes::new()),
            end: Some((Offset::new(end), Bytes::new())),
        };
        // The second reset skips 20 to 29.
        let by_partition = [(0, [(1, 10, 20), (2, 30, 50), (3, 40, 45)].map(pass).to_vec())].into();
        let passes = Passes { by_partition, from_creation: BTreeSet::new() };

        for (offset, want) in [
            (9, None),
            (10, Some((1, true))),
            (25, None),
            (35, Some((2, true))),
            (44, Some((3, true))),
            (45, Some((3, false))),
        ] {
            let mut record = Record::default();
            record.offset = offset;
            let found = passes.answer(&[record]).rereads.pop();
            assert_eq!(found.map(|reread| (reread.claim, reread.is_finished)), want, "{offset}");
        }
    }
}

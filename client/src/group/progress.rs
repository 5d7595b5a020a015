//! What a group has left to do in a partition, computed from its description. Pure.

use busbar_delivery::{
    mark::Mark,
    progress::{self, Progress},
    window::Truncated,
};
use busbar_proto::{Offset, PartitionId, v1::describe_group_response::Partition};

use super::removed::RemovedRecords;

/// A group's progress in one partition, as of its last commit. Unlike the committed offset alone, it accounts for
/// records that were finished out of order, such as those behind a delayed record.
///
/// ```no_run
/// # async fn example(client: busbar_client::Client) -> Result<(), busbar_client::ClientError> {
/// for partition in client.admin().describe_group("billing").await?.partitions {
///     println!("{}: {:?}", partition.partition, busbar_client::GroupProgress::of(&partition).lag);
/// }
/// # Ok(()) }
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct GroupProgress {
    /// The stored records that are not done. `None` if the partition's leader did not respond.
    pub unfinished: Option<u64>,
    /// Those of them that are due. The others wait for their delivery time.
    pub lag: Option<u64>,
    /// The records that were not done when retention removed them. A member reports them and moves on.
    pub removed: Option<RemovedRecords>,
    /// Whether the last commit is from a member that takes its offsets from the application's database. A reset is
    /// refused then.
    pub has_stored_offsets: bool,
}

impl GroupProgress {
    /// The progress in a partition of [`Admin::describe_group`](crate::Admin::describe_group).
    pub fn of(partition: &Partition) -> Self {
        let committed = partition.committed.as_ref();
        let Some(offset) = committed.map(|committed| committed.offset).or(partition.log_start).map(Offset::new) else {
            return Self::default();
        };
        let records = Progress::described(partition);
        let first_stored = offset.max(Offset::new(partition.log_start.unwrap_or(0)));

        let has_stored_offsets = committed.is_some_and(|committed| Mark::is_in(offset, &committed.state));
        let mut progress = Self { has_stored_offsets, ..Self::default() };
        let removed_records = records.unfinished_within(offset, first_stored);
        if removed_records > 0 {
            let truncated = Truncated { offsets: offset..first_stored, records: removed_records };
            let id = PartitionId::new(partition.partition);
            progress.removed = Some(RemovedRecords::new(&partition.topic, id, truncated));
        }
        if let Some(high_watermark) = partition.high_watermark {
            let end = first_stored.max(Offset::new(high_watermark));
            progress.unfinished = Some(records.unfinished_within(first_stored, end));
        }
        progress.lag = progress.unfinished.map(|records| records.saturating_sub(partition.delayed));
        progress
    }

    /// An upper bound of the unfinished records that a reset of these partitions to these offsets skips.
    pub(crate) fn skipped_by_reset(targets: &[(&Partition, u64)], goes_back: Option<bool>) -> u64 {
        let moves = Vec::from_iter(targets.iter().map(|(it, to)| (Progress::described(it), Offset::new(*to))));
        let goes_back = progress::goes_back(moves.iter().map(|(progress, to)| (progress, *to)), goes_back);

        let mut skipped = 0_u64;
        for ((partition, _), (progress, to)) in targets.iter().zip(&moves) {
            let stored =
                Offset::new(partition.log_start.unwrap_or(0))..partition.high_watermark.map_or(*to, Offset::new);
            skipped = skipped.saturating_add(progress.change_to(&progress.reset_to(*to, goes_back), &stored).skipped);
        }
        skipped
    }
}

#[cfg(test)]
mod tests {
    use busbar_proto::v1;

    use super::*;
    use busbar_delivery::{delayed_ranges::DelayedRange, state::State};

    #[test]
    fn finished_records_are_neither_lag_nor_removed() {
        let at = Offset::new;
        // 10 is not done, 3 delayed records wait among 20..30, and nothing from 50 on is read.
        let mut state = State::fresh(at(10));
        state.done.insert(at(11), at(50));
        state.delayed.push(DelayedRange { start: at(20), end: at(30), released_before_ms: 0, due_ms: 9, waiting: 3 });
        let committed = Some(v1::Committed { offset: 10, state: state.encode(at(10)), record_time_ms: 0 });
        let whole = Partition { committed: committed.clone(), high_watermark: Some(60), ..Default::default() };
        let skipped =
            [0, 10, 15, 40, 55, 99].map(|offset| GroupProgress::skipped_by_reset(&[(&whole, offset)], Some(false)));
        assert_eq!(skipped, [0, 0, 1, 4, 9, 14]);

        for (log_start, lag, removed) in
            [(0, 14, None), (10, 14, None), (15, 13, Some(1)), (40, 10, Some(4)), (60, 0, Some(14))]
        {
            let committed = committed.clone();
            let high_watermark = Some(60);
            let partition = Partition { committed, log_start: Some(log_start), high_watermark, ..Default::default() };
            let progress = GroupProgress::of(&partition);
            assert_eq!(progress.lag, Some(lag), "from {log_start}");
            let found = progress.removed.map(|removed| (removed.offsets, removed.records));
            assert_eq!(found, removed.map(|records| (10..log_start, records)));
        }
    }

    #[test]
    fn a_marker_at_the_end_does_not_count_as_read() {
        let at = Offset::new;
        // 10 waits, the group has read up to 20, and the description shows the marker at 25 as finished.
        let mut state = State::fresh(at(10));
        state.done.insert(at(11), at(20));
        state.done.insert(at(25), at(26));
        let committed = Some(v1::Committed { offset: 10, state: state.encode(at(10)), record_time_ms: 0 });
        let partition = Partition { committed, high_watermark: Some(26), read_end: Some(20), ..Default::default() };

        for (to, goes_back, want) in [(15, None, 0), (22, None, 3), (22, Some(true), 2)] {
            assert_eq!(GroupProgress::skipped_by_reset(&[(&partition, to)], goes_back), want, "{to}, {goes_back:?}");
        }
    }
}

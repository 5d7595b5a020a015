//! Retention removes no record that an open transaction holds back, and leaves readers time after the outcome.

use std::{collections::BTreeMap, time::Duration};

use busbar_proto::{GroupId, Offset, PartitionId};

use super::{Invariant, NodeView};
use crate::{os, workload::is_of_reminders};

/// Less than any run leaves its readers, because nodes are observed only at intervals.
const READ_TIME: Duration = Duration::from_millis(700);

#[derive(Default)]
pub(super) struct RetentionWaits(BTreeMap<(GroupId, PartitionId), Partition>);

#[derive(Default)]
struct Partition {
    /// The highest on any replica. A deposed leader misses outcomes.
    high_watermark: Offset,
    /// The first offsets of recent transactions, and when each was last seen open.
    held: BTreeMap<Offset, Duration>,
}

impl Invariant for RetentionWaits {
    fn node(&mut self, seen: &NodeView<'_>) -> Result<(), String> {
        let now = os::elapsed();
        for replica in seen.partitions {
            let (log_start, high_watermark) = replica.bounds();
            let known = self.0.entry((replica.group_id(), replica.partition())).or_default();
            known.high_watermark = known.high_watermark.max(high_watermark);
            // A replica that is catching up does not know the log start yet.
            if high_watermark < known.high_watermark || replica.require_leading().is_err() {
                continue;
            }
            let oldest = replica.read_state(|state| state.open_transactions().next().map(|open| open.first_offset));
            // Only trims delete reminders. A trim stops at an open transaction, but leaves readers no time.
            if is_of_reminders(replica) {
                known.held.clear();
            }
            known.held.extend(oldest.map(|offset| (offset, now)));
            known.held.retain(|_, at| now < *at + READ_TIME);
            if let Some((offset, at)) = known.held.range(..log_start).next() {
                return Err(format!(
                    "partition {} of group {} starts at {log_start}, but offset {offset} was undecided {:?} ago",
                    replica.partition(),
                    replica.group_id(),
                    now.saturating_sub(*at)
                ));
            }
        }
        Ok(())
    }
}

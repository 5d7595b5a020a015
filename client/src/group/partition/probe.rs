//! Chooses the partition whose record probes a topic's breaker. The partitions take turns, so that records that always
//! fail in one of them can't keep the breaker open.

use std::sync::Arc;

use busbar_delivery::window::Clock;

use super::{AssignedPartition, Next};
use crate::group::{control::Turn, member::Member};

/// Asks the partitions of `due`'s topic for a probe until one has something. Returns that partition and its result.
/// If no partition has anything, the result is the earliest time to ask again.
pub(in crate::group) fn next<'a>(
    member: &Member,
    partitions: &'a [Arc<AssignedPartition>],
    due: &'a Arc<AssignedPartition>,
    clock: &Clock,
) -> (&'a Arc<AssignedPartition>, Next) {
    // Start after the partition that had the last probe, and wrap around.
    let last_probed = due.control.probed_partition();
    let mut in_turn: Vec<_> = partitions.iter().filter(|owned| owned.topic == due.topic).collect();
    in_turn.sort_by_key(|owned| owned.claim.partition);
    if let Some(last_probed) = last_probed {
        let had_turn = in_turn.partition_point(|owned| owned.claim.partition <= last_probed);
        in_turn.rotate_left(had_turn);
    }

    // A record that keeps failing probes uses up its deliveries only if there is no other record to try. So each
    // partition is told whether another one has records. Finding two such partitions answers that for all.
    let has_records = |owned: &AssignedPartition| owned.with_window(|window| window.deliverable() > 0) == Some(true);
    let with_records: Vec<_> =
        in_turn.iter().filter(|owned| has_records(owned)).map(|owned| owned.assignment_epoch).take(2).collect();

    let mut wake_at = None;
    for owned in in_turn {
        let has_alternative = with_records.iter().any(|&other| other != owned.assignment_epoch);
        let (next, events) = owned.next(Turn::Probe { has_alternative }, clock);
        member.handle_events(events);
        match next {
            Next::Nothing(at) => wake_at = wake_at.into_iter().chain(at).min(),
            next => return (owned, next),
        }
    }
    (due, Next::Nothing(wake_at))
}

//! Fits a group's saved offsets to the restored records. Pure.
//!
//! Invariant: no offset and no delivery state covers an offset beyond the restored end, where new records will be.

use std::collections::BTreeMap;

use busbar_delivery::{ranges::Ranges, state::State};
use busbar_machine::{
    group::{Committed, GroupKind, PartitionKey, SavedGroup},
    remote::OffsetRange,
};
use bytes::Bytes;

/// Where each partition of the source is restored to, and with which offsets.
pub(crate) type Targets = BTreeMap<PartitionKey, (PartitionKey, OffsetRange)>;

/// Takes the leases out of a queue's state. Their records are then delivered again.
pub(crate) fn drop_leases(group: &mut SavedGroup) {
    for Committed { offset, state, .. } in group.offsets.values_mut().map(|saved| &mut saved.committed) {
        if group.kind == GroupKind::Queue
            && let Ok(decoded) = State::decode(*offset, state)
            && !decoded.leases.is_empty()
        {
            *state = State { leases: Vec::new(), ..decoded }.encode(*offset);
        }
    }
}

/// The group with only its offsets in `targets`, and how many of those were outside the restored records.
pub(crate) fn fit(mut group: SavedGroup, targets: &Targets) -> (SavedGroup, u32) {
    let mut clamped = 0;
    for (key, mut saved) in std::mem::take(&mut group.offsets) {
        let Some(&(key, range)) = targets.get(&key) else { continue };
        clamped += u32::from(!(range.start..=range.end).contains(&saved.committed.offset));
        saved.committed = clamp(&saved.committed, range);
        group.offsets.insert(key, saved);
    }
    (group, clamped)
}

fn clamp(committed: &Committed, OffsetRange { start, end }: OffsetRange) -> Committed {
    let offset = committed.offset.max(start).min(end);
    let decoded = State::decode(committed.offset, &committed.state).ok().filter(|_| !committed.state.is_empty());
    // Without a state, the group goes on from the offset alone, and skips nothing.
    let Some(mut state) = decoded else { return Committed { offset, state: Bytes::new(), ..*committed } };
    let (mut done, mut unread) = (Ranges::default(), Ranges::default());
    state.done.iter().for_each(|(from, to)| done.insert(from.max(offset), to.min(end)));
    // It is not known which records of a cut range still wait, so all are read again.
    for cut in state.delayed.extract_if(.., |range| range.start < offset || range.end > end) {
        unread.insert(cut.start, cut.end);
    }
    state.done = done.without(&unread);
    state.delivered_up_to = state.delivered_up_to.max(offset).min(end);
    state.history.retain(|at, _| (offset..end).contains(at));
    state.runs.retain(|at, _| (offset..end).contains(at));
    state.runs.values_mut().for_each(|run_end| *run_end = end.min(*run_end));
    state.given_up.retain(|(at, _)| (offset..end).contains(at));
    state.leases.clear();
    Committed { offset, state: state.encode(offset), ..*committed }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use busbar_delivery::{delayed_ranges::DelayedRange, state::DeliveryHistory};
    use busbar_proto::Offset;

    use super::*;

    #[test]
    fn the_state_ends_with_the_restored_records() {
        let at = Offset::new;
        let history = DeliveryHistory { deliveries: 2, in_flight: false, first_ms: 5, wait: Duration::ZERO };
        let mut state = State { delivered_up_to: at(90), seen: vec![7], ..State::default() };
        [(12, 20), (30, 60)].into_iter().for_each(|(from, to)| state.done.insert(at(from), at(to)));
        state.history.extend([(at(10), history), (at(70), history)]);
        state.delayed = vec![DelayedRange { start: at(40), end: at(55), released_before_ms: 1, due_ms: 9, waiting: 3 }];
        let committed = Committed { offset: at(10), state: state.encode(at(10)), record_time_ms: 3 };
        let fitted = |start, end| {
            let clamped = clamp(&committed, OffsetRange { start: at(start), end: at(end) });
            let state = State::decode(clamped.offset, &clamped.state).unwrap();
            assert_eq!(state.seen, [7]);
            let done: Vec<_> = state.done.iter().map(|(from, to)| (from.get(), to.get())).collect();
            (clamped.offset.get(), done, state.delivered_up_to.get(), state.history.len(), state.delayed.len())
        };
        assert_eq!(clamp(&committed, OffsetRange { start: at(0), end: at(100) }), committed);
        assert_eq!(fitted(0, 50), (10, vec![(12, 20), (30, 40)], 50, 1, 0));
        assert_eq!(fitted(15, 100), (15, vec![(15, 20), (30, 60)], 90, 1, 1));
        assert_eq!(fitted(0, 4), (4, vec![], 4, 0, 0));
    }
}

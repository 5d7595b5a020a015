//! *Postponed* records, which the application has nacked with a long delay. When the window is full they are spilled,
//! and remembered as runs. They are read again when due. A partition's new owner *inherits* the committed runs, reads
//! their records once for the keys, and spills them again.
//!
//! Invariants:
//! - a spilled record is not done, and stays the first of its key and identity, so it waits for no other record;
//! - a record from a run is delivered only after a commit has taken it out, so no record in a run has caused a crash.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    ops::Range,
    time::Duration,
};

use busbar_proto::Offset;
use tokio::time::Instant;

use super::{DeliveryHistory, State, runs::Runs};

/// The shortest delay that postpones a record. Shorter ones and backoffs fill the window, which keeps a failing consumer
/// from using up the deliveries of the whole backlog.
pub const DELAY_MIN: Duration = Duration::from_secs(10);

/// The queues in which a spilled record is the first.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Places {
    pub(super) key: Option<u64>,
    pub(super) id: Option<u64>,
    /// Lets a record that replaces this timer find it, instead of waiting behind it.
    pub(super) timer_key: Option<u64>,
}

#[derive(Debug, Default)]
pub(super) struct Postponed {
    /// The postponed records that are still in memory.
    pub(super) in_window: BTreeSet<Offset>,
    pub(super) runs: Runs,
    pub(super) places: BTreeMap<Offset, Places>,
    /// The unread part of the runs that an earlier owner committed.
    inherited: VecDeque<(Range<Offset>, DeliveryHistory)>,
    /// When the first record was read. The delays of the inherited runs count from then.
    inherited_at: Option<Instant>,
    /// The last record that was read again although the window was full.
    pub(super) over_capacity: Option<Offset>,
}

impl Postponed {
    /// Takes the histories of the committed `runs` out of `history`.
    pub(super) fn new(runs: BTreeMap<Offset, Offset>, history: &mut BTreeMap<Offset, DeliveryHistory>) -> Self {
        let inherited = runs.into_iter().filter_map(|(start, end)| Some((start..end, history.remove(&start)?)));
        Self { inherited: inherited.collect(), ..Self::default() }
    }

    pub(super) fn run_count(&self) -> usize {
        self.runs.count() + self.inherited.len()
    }

    /// The history of the next new record, if it is in an inherited run.
    pub(super) fn inherit(&mut self, offset: Offset, now: Instant) -> Option<DeliveryHistory> {
        self.inherited_at.get_or_insert(now);
        let first_remaining = self.inherited.iter().find(|(run, _)| offset < run.end);
        let history = match first_remaining {
            Some((run, history)) if run.contains(&offset) => Some(self.aged(history, now)),
            _ => None,
        };
        self.skip_inherited_to(offset.advance(1));
        history
    }

    pub(super) fn skip_inherited_to(&mut self, offset: Offset) {
        while self.inherited.pop_front_if(|(run, _)| run.end <= offset).is_some() {}
        if let Some((run, _)) = self.inherited.front_mut() {
            run.start = run.start.max(offset);
        }
    }

    /// An inherited history, with its delay reduced by the time since `inherited_at`.
    fn aged(&self, history: &DeliveryHistory, now: Instant) -> DeliveryHistory {
        let age = now.saturating_duration_since(self.inherited_at.unwrap_or(now));
        DeliveryHistory { wait: history.wait.saturating_sub(age), ..*history }
    }

    /// Adds all runs to a state that is about to be committed.
    pub(super) fn add_to(&self, state: &mut State, unread_from: Offset, now: Instant) {
        // The records below `unread_from` have left their inherited runs: they are done, in the window, or in `runs`.
        for (run, history) in &self.inherited {
            let unread = run.start.max(unread_from)..run.end;
            add_run(state, unread, self.aged(history, now));
        }
        for (start, run) in self.runs.iter() {
            add_run(state, start..run.end, run.history(now));
        }
    }
}

fn add_run(state: &mut State, offsets: Range<Offset>, history: DeliveryHistory) {
    if !offsets.is_empty() {
        state.history.insert(offsets.start, history);
        state.runs.insert(offsets.start, offsets.end);
    }
}

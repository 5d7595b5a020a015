//! The clients' operations, in order. Events are streamed to the checker, which keeps only what it needs, so that a run
//! can last for hours.

use std::{collections::BTreeMap, sync::Arc};

use busbar_checker::{Checker, Event, Key, Kind, Op, Report};
use parking_lot::Mutex;

use crate::{os, trace::Trace, workload::Workload};

/// A shared handle to the history of a run.
#[derive(Clone, Debug)]
pub struct History {
    state: Arc<Mutex<State>>,
    /// By partition. A restore is checked after [`Self::finish`], so these are not part of `state`.
    acknowledgements: Arc<Mutex<BTreeMap<Key, Vec<Acknowledgement>>>>,
    trace: Trace,
}

#[derive(Debug)]
struct Acknowledgement {
    at_ms: i64,
    offset: u64,
}

#[derive(Debug, Default)]
struct State {
    checker: Checker,
    /// Events held back since the first poll that has no high watermark yet.
    waiting: Vec<Event>,
    /// Those polls: index in `waiting`, and partition.
    unmarked: Vec<(usize, u32)>,
}

impl State {
    fn note(&mut self, event: Event) {
        if self.unmarked.is_empty() {
            self.checker.observe(&event);
        } else {
            self.waiting.push(event);
        }
    }
}

impl History {
    /// Creates an empty history.
    pub fn new(trace: Trace) -> Self {
        Self { state: Arc::default(), acknowledgements: Arc::default(), trace }
    }

    /// Records an event at the current time.
    pub fn note(&self, process: u32, kind: Kind, op: Op) {
        if let (Kind::Ok, Op::Send { key, offset: Some(offset), .. }) = (kind, &op) {
            let acknowledgement = Acknowledgement { at_ms: os::unix_ms(), offset: *offset };
            self.acknowledgements.lock().entry(key.clone()).or_default().push(acknowledgement);
        }

        let event = self.event(process, kind, op);
        self.state.lock().note(event);
    }

    /// The highest offset of a partition that was acknowledged before a time of day.
    pub fn last_acknowledged_before(&self, partition: u32, time_ms: i64) -> Option<u64> {
        let all = self.acknowledgements.lock();
        let earlier = all.get(&Workload::key(partition))?.iter().filter(|sent| sent.at_ms < time_ms);
        earlier.map(|sent| sent.offset).max()
    }

    fn event(&self, process: u32, kind: Kind, op: Op) -> Event {
        let traced = match &op {
            Op::Send { value, offset, .. } => [3, *value, offset.unwrap_or(u64::MAX)],
            Op::Poll { records, .. } => [4, records.len() as u64, records.first().map_or(0, |(offset, _)| *offset)],
            Op::Commit { offset, generation, .. } => [5, *offset, *generation],
            _ => [6, 0, 0],
        };
        self.trace.note(&traced);
        Event { time: os::elapsed().as_nanos() as u64, process, kind, op }
    }

    /// Records that a reader has received a record.
    pub fn note_poll(&self, process: u32, partition: u32, offset: u64, value: u64) {
        let key = Workload::key(partition);
        let records = vec![(offset, value)];
        let event = self.event(process, Kind::Ok, Op::Poll { key, records, watermark: None });
        let state = &mut *self.state.lock();
        state.unmarked.push((state.waiting.len(), partition));
        state.waiting.push(event);
    }

    /// Whether a record has been read since the last [`Self::mark_polls`].
    pub fn is_unmarked(&self) -> bool {
        !self.state.lock().unmarked.is_empty()
    }

    /// Attaches the partitions' high watermarks to the latest polls.
    pub fn mark_polls(&self, committed: impl Fn(u32) -> u64) {
        let state = &mut *self.state.lock();
        for (at, partition) in state.unmarked.drain(..) {
            if let Some(Op::Poll { watermark, .. }) = state.waiting.get_mut(at).map(|event| &mut event.op) {
                *watermark = Some(committed(partition));
            }
        }
        state.waiting.drain(..).for_each(|event| state.checker.observe(&event));
    }

    /// Returns the checker's report and empties the history.
    pub fn finish(&self) -> Report {
        let State { mut checker, waiting, .. } = std::mem::take(&mut *self.state.lock());
        waiting.iter().for_each(|event| checker.observe(event));
        checker.finish()
    }
}

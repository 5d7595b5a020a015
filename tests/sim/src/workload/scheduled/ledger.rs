//! What was scheduled, and what the group and the queue have delivered. Pure, apart from the simulation's clock.
//!
//! A record whose publish has an unknown outcome may be delivered or not. If it is, the other rules apply.

use std::{collections::BTreeMap, time::Duration};

use crate::os;

/// From this long after its acknowledgement, a cancel holds. The simulation's steps add a few milliseconds.
const CANCEL_TIME: Duration = Duration::from_millis(1_010);
/// Clocks are read in whole milliseconds.
const EARLY_MS_MAX: i64 = 2;
/// A member takes its time from a broker, and so may be ahead for this long after that broker's clock is right again.
const CLOCK_MEMORY: Duration = Duration::from_secs(30);

/// A way to consume.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Reader {
    Group,
    Queue,
}

impl Reader {
    pub(super) const ALL: [Self; 2] = [Self::Group, Self::Queue];

    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Group => "scheduled-group",
            Self::Queue => "scheduled-queue",
        }
    }
}

/// A partition and an offset.
pub(super) type Place = (u32, u64);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    Unknown,
    Stored(Place),
    Aborted,
}

#[derive(Debug)]
struct Entry {
    /// Only a timer or its cancel has a key.
    key: Option<u64>,
    /// `None` for a cancel.
    due_ms: Option<i64>,
    sent_at: Duration,
    outcome: Outcome,
    /// When the outcome was learned.
    ended_at: Duration,
    finished_by: Vec<Reader>,
}

/// The oracle of scheduled records. A record's id is its position.
#[derive(Debug, Default)]
pub struct ScheduleLedger {
    entries: Vec<Entry>,
    /// The ids of each key's records.
    of_key: BTreeMap<u64, Vec<usize>>,
    /// By partition of the reminders, the highest offset below which a trim was requested.
    trimmed: BTreeMap<u32, u64>,
    /// By how many milliseconds a node's clock has been ahead, and when it last was. A record may be that early.
    pub clocks_ahead: BTreeMap<i64, Duration>,
    /// The first broken rule.
    pub violation: Option<String>,
    /// What the final check waits for.
    pub backlog: String,
    /// What has happened.
    pub counts: BTreeMap<String, u64>,
}

impl ScheduleLedger {
    pub(super) fn count(&mut self, what: &str) {
        *self.counts.entry(what.to_owned()).or_default() += 1;
    }

    /// Notes a record that is about to be sent, and returns its id.
    pub(super) fn add(&mut self, key: Option<u64>, due_ms: Option<i64>) -> usize {
        let id = self.entries.len();
        let now = os::elapsed();
        let outcome = Outcome::Unknown;
        self.entries.push(Entry { key, due_ms, sent_at: now, outcome, ended_at: now, finished_by: Vec::new() });
        if let Some(key) = key {
            self.of_key.entry(key).or_default().push(id);
        }
        id
    }

    pub(super) fn ended(&mut self, id: usize, outcome: Outcome) {
        let entry = &mut self.entries[id];
        entry.outcome = outcome;
        entry.ended_at = os::elapsed();
        if outcome == Outcome::Aborted && !entry.finished_by.is_empty() {
            self.report(id, "is aborted, but was delivered");
        }
    }

    /// Chooses the last reminder that was stored before `time` as the start of its partition.
    pub(super) fn plan_trim(&mut self, time: Duration) -> Option<Place> {
        let (partition, offset) = self.entries.iter().rev().find_map(|entry| match entry.outcome {
            Outcome::Stored(place) if entry.key.is_none() && entry.ended_at < time => Some(place),
            _ => None,
        })?;
        let trimmed = self.trimmed.entry(partition).or_default();
        *trimmed = offset.max(*trimmed);
        Some((partition, offset))
    }

    /// Checks a delivery of the record with this id, which is at `offset`.
    pub(super) fn delivered(&mut self, reader: Reader, id: usize, offset: u64) {
        let now = os::elapsed();
        let entry = &self.entries[id];
        let recent_clocks = self.clocks_ahead.iter().filter(|(_, at)| entry.sent_at <= **at + CLOCK_MEMORY);
        let ahead_ms = recent_clocks.map(|(ahead_ms, _)| *ahead_ms).max().unwrap_or(0);
        let early_ms = entry.due_ms.map_or(0, |due_ms| due_ms - os::unix_ms());
        let is_aborted = entry.outcome == Outcome::Aborted;
        let cancelled_at = self.later_writes(entry, offset).map(|later| later.ended_at).min();

        if is_aborted {
            self.report(id, &format!("is aborted, but the {reader:?} delivers it"));
        } else if early_ms > ahead_ms + EARLY_MS_MAX {
            self.report(id, &format!("is delivered by the {reader:?} {early_ms} ms early"));
        } else if let Some(at) = cancelled_at.filter(|at| *at + CANCEL_TIME < now) {
            self.report(id, &format!("was replaced at {at:?}, but the {reader:?} delivers it at {now:?}"));
        }
        self.count(reader.name());
    }

    pub(super) fn finished(&mut self, reader: Reader, id: usize) {
        self.entries[id].finished_by.push(reader);
    }

    /// The acknowledged records of a timer's key beyond `offset`.
    fn later_writes(&self, timer: &Entry, offset: u64) -> impl Iterator<Item = &Entry> {
        self.of_same_key(timer).filter(move |other| matches!(other.outcome, Outcome::Stored((_, at)) if at > offset))
    }

    fn of_same_key(&self, entry: &Entry) -> impl Iterator<Item = &Entry> + use<'_> {
        let ids = entry.key.and_then(|key| self.of_key.get(&key));
        ids.into_iter().flatten().map(|id| &self.entries[*id])
    }

    /// The keys that have had a timer which is due after `time_ms`.
    pub(super) fn keys_due_after(&self, time_ms: i64) -> Vec<u64> {
        let has_one = |ids: &[usize]| ids.iter().any(|id| self.entries[*id].due_ms > Some(time_ms));
        self.of_key.iter().filter(|(_, ids)| has_one(ids)).map(|(key, _)| *key).collect()
    }

    /// Describes a record that is due by `time_ms`, and that a reader must still deliver.
    pub(super) fn first_missing(&self, time_ms: i64) -> Option<String> {
        self.entries.iter().enumerate().find_map(|(id, entry)| {
            let Outcome::Stored((partition, offset)) = entry.outcome else { return None };
            entry.due_ms.filter(|due_ms| *due_ms <= time_ms)?;
            let is_trimmed = entry.key.is_none() && self.trimmed.get(&partition).is_some_and(|start| offset < *start);
            let may_be_replaced = self.later_writes(entry, offset).next().is_some()
                || self.of_same_key(entry).any(|other| other.outcome == Outcome::Unknown);

            let reader = Reader::ALL.into_iter().find(|reader| !entry.finished_by.contains(reader))?;
            (!is_trimmed && !may_be_replaced)
                .then(|| format!("the {reader:?} has not delivered record {id}: {entry:?}"))
        })
    }

    fn report(&mut self, id: usize, what: &str) {
        self.violation.get_or_insert(format!("the scheduled record {id} {what}: {:?}", self.entries[id]));
    }
}

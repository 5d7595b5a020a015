//! Which records were planted and erased, and so which may be read and which must survive. Pure, apart from the
//! simulation's clock.
//!
//! A record whose publish has an unknown outcome is bound by no rule until a reader finds it.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
    time::Duration,
};

use super::{Subject, texts};
use crate::{os, timeline::Timeline};

/// From this long after its acknowledgement, an erasure holds.
const HIDE_TIME: Duration = Duration::from_secs(1);

/// The random number in a record's text.
pub(super) type Text = u64;

/// A partition and an offset.
pub(super) type Place = (u32, u64);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fate {
    Unknown,
    Committed,
    Aborted,
}

/// A record that was sent.
#[derive(Debug)]
pub(super) struct Planted {
    pub(super) subject: Subject,
    pub(super) key: Option<u64>,
    pub(super) place: Option<Place>,
    pub(super) fate: Fate,
    sent_at: Duration,
    /// When the place, the fate and a dead letter became known. Each is `Duration::MAX` until then.
    placed_at: Duration,
    ended_at: Duration,
    letter_seen_at: Duration,
    /// Whether the topic's group or queue has settled the record for good.
    is_finished: bool,
}

impl Planted {
    pub(super) fn has_letter(&self) -> bool {
        self.letter_seen_at < Duration::MAX
    }
}

/// What an erasure names.
#[derive(Clone, Debug)]
pub(super) enum Selection {
    Keys(BTreeSet<u64>),
    Offsets(u32, Range<u64>),
}

impl Selection {
    fn names(&self, record: &Planted) -> bool {
        match self {
            Self::Keys(keys) => record.key.is_some_and(|key| keys.contains(&key)),
            Self::Offsets(partition, offsets) => {
                record.place.is_some_and(|place| place.0 == *partition && offsets.contains(&place.1))
            }
        }
    }
}

/// An erasure, with its retries.
#[derive(Debug)]
struct Request {
    subject: Subject,
    selection: Selection,
    began_at: Duration,
    /// Set once the erasure is acknowledged.
    id: Option<u64>,
    /// No attempt can run later, or `Duration::MAX`. The same value stands for "not yet" below.
    ended_at: Duration,
    hidden_at: Duration,
    closed_at: Duration,
}

impl Request {
    fn must_erase(&self, record: &Planted) -> bool {
        // A key loses only the records that it has when the erasure runs.
        let is_in_time = matches!(self.selection, Selection::Offsets(..)) || record.placed_at <= self.began_at;
        self.id.is_some() && is_in_time && self.may_erase(record)
    }

    fn may_erase(&self, record: &Planted) -> bool {
        record.subject == self.subject && record.sent_at <= self.ended_at && self.selection.names(record)
    }
}

/// One read, which may return many records.
#[derive(Clone, Copy, Debug)]
pub(super) struct Read {
    /// Names the reader in counts and findings.
    pub(super) by: &'static str,
    /// No part of the read was requested earlier, so no buffer excuses an erased record.
    pub(super) began_at: Duration,
}

impl Read {
    pub(super) fn begin(by: &'static str) -> Self {
        Self { by, began_at: os::elapsed() }
    }
}

/// The oracle of erasures.
#[derive(Debug, Default)]
pub(super) struct Ledger {
    records: BTreeMap<Text, Planted>,
    requests: Vec<Request>,
    /// The first broken rule.
    pub(super) violation: Option<String>,
    pub(super) counts: BTreeMap<String, u64>,
    pub(super) timeline: Timeline,
}

impl Ledger {
    pub(super) fn count(&mut self, what: &str) {
        *self.counts.entry(what.to_owned()).or_default() += 1;
    }

    pub(super) fn records(&self) -> impl Iterator<Item = (Text, &Planted)> {
        self.records.iter().map(|(text, record)| (*text, record))
    }

    /// Notes a record that is about to be sent.
    pub(super) fn plant(&mut self, text: Text, subject: Subject, key: Option<u64>) {
        let record = Planted {
            subject,
            key,
            place: None,
            fate: Fate::Unknown,
            sent_at: os::elapsed(),
            placed_at: Duration::MAX,
            ended_at: Duration::MAX,
            letter_seen_at: Duration::MAX,
            is_finished: false,
        };
        self.records.insert(text, record);
    }

    /// Notes where a record is. Invariant: an erasure moves no record.
    pub(super) fn placed(&mut self, text: Text, place: Place) {
        let Some(record) = self.records.get_mut(&text) else { return };
        record.placed_at = record.placed_at.min(os::elapsed());
        if *record.place.get_or_insert(place) != place {
            self.report(text, &format!("is also at {place:?}"));
        }
    }

    pub(super) fn ended(&mut self, text: Text, fate: Fate) {
        if let Some(record) = self.records.get_mut(&text).filter(|record| record.fate == Fate::Unknown) {
            record.fate = fate;
            record.ended_at = os::elapsed();
        }
    }

    pub(super) fn finished(&mut self, text: Text) {
        self.records.entry(text).and_modify(|record| record.is_finished = true);
    }

    /// Checks a record that a reader has got, and returns its text. A tombstone has none.
    pub(super) fn read(&mut self, read: Read, value: &[u8], place: Place) -> Option<Text> {
        let text = texts::find(value).next()?;
        self.placed(text, place);
        self.ended(text, Fate::Committed);
        self.check_visible(read, text, |request, _| request.hidden_at);
        Some(text)
    }

    /// The same for a dead letter. One that was stored during an erasure is found only before that closes.
    pub(super) fn read_letter(&mut self, read: Read, value: &[u8]) -> Option<Text> {
        let text = texts::find(value).next()?;
        let record = self.records.get_mut(&text)?;
        record.letter_seen_at = record.letter_seen_at.min(os::elapsed());
        self.check_visible(read, text, |request, record| {
            if record.letter_seen_at <= request.began_at { request.hidden_at } else { request.closed_at }
        });
        Some(text)
    }

    fn check_visible(&mut self, read: Read, text: Text, hidden_at: fn(&Request, &Planted) -> Duration) {
        self.count(read.by);
        let Some(record) = self.records.get(&text) else { return };
        let hides = |request: &&Request| request.must_erase(record) && hidden_at(request, record) <= read.began_at;
        let finding =
            self.requests.iter().find(hides).map(|request| format!("is returned by {read:?} after {request:?}"));
        if let Some(finding) = finding {
            self.report(text, &finding);
        }
    }

    /// Notes an erasure that is about to be requested, and returns its number.
    pub(super) fn begin(&mut self, subject: Subject, selection: Selection) -> usize {
        self.timeline.note(format!("the operator erases {selection:?} of {}", subject.name()));
        let never = Duration::MAX;
        let began_at = os::elapsed();
        let request =
            Request { subject, selection, began_at, id: None, ended_at: never, hidden_at: never, closed_at: never };
        self.requests.push(request);
        self.requests.len() - 1
    }

    /// `is_confirmed`: every node hides the records. `is_only_attempt`: no earlier attempt can still arrive.
    pub(super) fn acknowledged(&mut self, number: usize, id: u64, is_confirmed: bool, is_only_attempt: bool) {
        self.timeline.note(format!("erasure {id} is acknowledged; every node has confirmed it: {is_confirmed}"));
        let now = os::elapsed();
        let request = &mut self.requests[number];
        request.id = Some(id);
        if is_confirmed {
            request.hidden_at = now + HIDE_TIME;
        }
        if is_only_attempt {
            request.ended_at = now;
        }
        let kind = if matches!(request.selection, Selection::Keys(_)) { "by-key" } else { "by-offset" };
        self.count(kind);
    }

    /// The acknowledged erasures, with those that were seen closed only if `with_closed`.
    pub(super) fn ids(&self, with_closed: bool) -> Vec<u64> {
        let wanted = self.requests.iter().filter(|request| with_closed || request.closed_at == Duration::MAX);
        wanted.filter_map(|request| request.id).collect()
    }

    /// Notes that every node has reported its removal, and so hides the records.
    pub(super) fn removed(&mut self, id: u64, is_closed: bool) {
        let now = os::elapsed();
        for request in self.requests.iter_mut().filter(|request| request.id == Some(id)) {
            request.hidden_at = request.hidden_at.min(now);
            if is_closed {
                request.closed_at = request.closed_at.min(now);
            }
        }
    }

    /// The records that the erasures from this time on must remove.
    pub(super) fn erased_since(&self, time: Duration) -> impl Iterator<Item = (Text, &Planted)> {
        let requests = self.requests.iter().filter(move |request| request.began_at >= time);
        self.records().filter(move |(_, record)| requests.clone().any(|request| request.must_erase(record)))
    }

    /// The keys that must lose a record.
    pub(super) fn erased_keys(&self, subject: Subject) -> BTreeSet<u64> {
        let of_topic = self.erased_since(Duration::ZERO).filter(|(_, record)| record.subject == subject);
        of_topic.filter_map(|(_, record)| record.key).collect()
    }

    /// The committed records that neither an erasure nor compaction may remove.
    pub(super) fn survivors(&self) -> impl Iterator<Item = (Text, &Planted)> {
        self.records().filter(|(text, record)| {
            let is_named = self.requests.iter().any(|request| request.may_erase(record));
            let is_replaced = record.subject.is_compacted()
                && self.records().any(|(other, newer)| other != *text && self.may_supersede(newer, record));
            record.fate == Fate::Committed && !is_named && !is_replaced
        })
    }

    /// A record that its group or queue has yet to finish.
    pub(super) fn first_unfinished(&self) -> Option<(Text, &Planted)> {
        self.survivors().find(|(_, record)| record.subject.has_workers() && !record.is_finished)
    }

    /// An aborted record replaces nothing, unless it was erased while it could still be committed.
    fn may_supersede(&self, newer: &Planted, record: &Planted) -> bool {
        let is_erased_undecided = |request: &Request| request.may_erase(newer) && request.began_at < newer.ended_at;
        (newer.subject, newer.key) == (record.subject, record.key)
            && newer.place.is_none_or(|place| Some(place) > record.place)
            && (newer.fate != Fate::Aborted || self.requests.iter().any(is_erased_undecided))
    }

    fn report(&mut self, text: Text, what: &str) {
        let finding = format!("{} {what}: {:?}", texts::of(text), self.records.get(&text));
        self.violation.get_or_insert(finding);
    }
}

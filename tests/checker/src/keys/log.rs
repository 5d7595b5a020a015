//! The partition's log before compaction, as far as the clients have seen it.
//!
//! A write with an unknown outcome may have been stored and compacted away unseen. Such *hidden* writes can only be in
//! the *gaps*, which are the offsets at which no record is known. So can the tombstone of an expiry that nobody saw.

use std::collections::{BTreeMap, BTreeSet};

use super::{Expiry, History, KeyState, Lifetime, Op, Outcome, Page, Record, Rule, Violation, Write, broken};

/// The records of a key that a story shows on each side of a position.
const STORY_RECORDS: usize = 4;

#[derive(Default)]
pub(super) struct Log {
    is_compacted: bool,
    end: u64,
    /// By record id.
    offsets: BTreeMap<u64, u64>,
    /// Whether each record is a tombstone, by its key and offset.
    by_key: BTreeMap<(u32, u64), bool>,
    gaps: BTreeSet<u64>,
    /// The keys for which a hidden write has a tombstone, or a value that expires.
    hidden_deletes: BTreeSet<u32>,
    /// The offsets of the values that expire, and whose expiry was not seen.
    expiring: BTreeSet<u64>,
}

impl Log {
    pub(super) fn reconstruct(history: &History) -> Result<Self, Violation> {
        let mut log = Self { is_compacted: history.is_compacted, end: history.end, ..Self::default() };
        let records = log.place_records(history)?;
        let kept: BTreeSet<u64> = history.log.iter().map(|(offset, _)| *offset).collect();
        for (&offset, record) in &records {
            if offset >= history.end || !(history.is_compacted || kept.contains(&offset)) {
                return broken(Rule::Lost, format!("{record:?} was at offset {offset}"));
            }
            log.by_key.insert((record.key, offset), record.is_tombstone);
        }

        let expiries = log.place_expiries(history, &records)?;

        let may_be_hidden = |write: &&Write| {
            history.is_compacted && write.outcome == Outcome::Unknown && log.first_offset_of(write).is_none()
        };
        let hidden: Vec<Record> = writes(history).filter(may_be_hidden).flat_map(|it| it.records.clone()).collect();
        let is_known = |offset: &u64| records.contains_key(offset) || expiries.contains_key(offset);
        log.gaps = (0..history.end).filter(|offset| !is_known(offset)).collect();
        let hidden_expiries = log.expiring.len() + hidden.iter().filter(|record| expires(record)).count();
        if log.gaps.len() > hidden.len() + hidden_expiries {
            return broken(Rule::Foreign, format!("the offsets {:?} have more records than {hidden:?}", log.gaps));
        }
        let deletes = hidden.iter().filter(|record| record.is_tombstone || expires(record));
        log.hidden_deletes = deletes.map(|record| record.key).collect();

        // A version tells the key of a hidden value.
        let reported = history.calls.iter().filter_map(|call| reported_state(&call.op));
        for state in reported.chain(expiries.values().map(expired_state)) {
            let is_sent = hidden.iter().any(|record| record.key == state.key && !record.is_tombstone);
            if let Some(offset) = state.version.filter(|offset| is_sent && log.gaps.remove(offset)) {
                log.by_key.insert((state.key, offset), false);
            }
        }

        for expiry in expiries.values() {
            let is_unlimited = records.get(&expiry.version).is_some_and(|record| !expires(record));
            if is_unlimited || !log.may_hold(expired_state(expiry), expiry.offset) {
                return broken(Rule::WrongExpiry, format!("{expiry:?}; {}", log.story(expiry.key, expiry.offset)));
            }
        }
        check_served(history, &records)?;
        Ok(log)
    }

    /// Adds the leader's tombstones, and returns them by offset.
    fn place_expiries(
        &mut self,
        history: &History,
        records: &BTreeMap<u64, Record>,
    ) -> Result<BTreeMap<u64, Expiry>, Violation> {
        self.expiring = records.iter().filter(|(_, record)| expires(record)).map(|(offset, _)| *offset).collect();
        let mut expiries = BTreeMap::new();
        for &expiry in &history.expiries {
            if expiry.offset >= history.end {
                return broken(Rule::Lost, format!("{expiry:?}"));
            }
            let differs = expiries.insert(expiry.offset, expiry).is_some_and(|other| other != expiry);
            if differs || records.contains_key(&expiry.offset) {
                return broken(Rule::Foreign, format!("the offset of {expiry:?} has another record too"));
            }
            self.by_key.insert((expiry.key, expiry.offset), true);
            self.expiring.remove(&expiry.version);
        }
        Ok(expiries)
    }

    /// Returns the records by offset. One record that was seen gives the offsets of its whole write.
    fn place_records(&mut self, history: &History) -> Result<BTreeMap<u64, Record>, Violation> {
        let mut sent = BTreeMap::new();
        for write in writes(history) {
            sent.extend((0..).zip(&write.records).map(|(place, record)| (record.id, (write, place, *record))));
        }

        let mut records = BTreeMap::new();
        let seen_by_calls = history.calls.iter().flat_map(|call| seen_records(&call.op));
        for (offset, seen) in seen_by_calls.chain(history.log.iter().copied()) {
            let origin = sent.get(&seen.id).filter(|(_, place, record)| *record == seen && *place <= offset);
            let Some(&(write, place, _)) = origin else {
                return broken(Rule::Foreign, format!("{seen:?} at offset {offset} was not sent"));
            };
            if matches!(write.outcome, Outcome::Mismatch(_) | Outcome::Refused) {
                return broken(Rule::RefusedIsStored, format!("{write:?} has a record at offset {offset}"));
            }
            for (offset, record) in (offset - place..).zip(&write.records) {
                if let Some(other) = self.offsets.insert(record.id, offset).filter(|other| *other != offset) {
                    return broken(Rule::StoredTwice, format!("{record:?} of {write:?} is at {other} and {offset}"));
                }
                if let Some(other) = records.insert(offset, *record).filter(|other| other != record) {
                    return broken(Rule::Foreign, format!("offset {offset} has {other:?} and {record:?}"));
                }
            }
        }
        Ok(records)
    }

    pub(super) fn end(&self) -> u64 {
        self.end
    }

    pub(super) fn first_offset_of(&self, write: &Write) -> Option<u64> {
        self.offsets.get(&write.records.first()?.id).copied()
    }

    /// The offsets of a key's known records from `from` until `position`, and whether each is a tombstone.
    fn of_key(&self, key: u32, from: u64, position: u64) -> impl DoubleEndedIterator<Item = (u64, bool)> {
        let records = self.by_key.range((key, from.min(position))..(key, position));
        records.map(|((_, offset), is_tombstone)| (*offset, *is_tombstone))
    }

    /// Whether the key may be in this state after the records below `position`.
    pub(super) fn may_hold(&self, state: KeyState, position: u64) -> bool {
        match (self.of_key(state.key, 0, position).next_back(), state.version) {
            (last, Some(version)) => last == Some((version, false)),
            (None | Some((_, true)), None) => true,
            (Some((value, false)), None) => {
                let may_be_deleted = self.hidden_deletes.contains(&state.key) || self.expiring.contains(&value);
                may_be_deleted && self.gaps.range(value..position).next().is_some()
            }
        }
    }

    /// Whether the records below `position` may give this page.
    pub(super) fn may_have_page(&self, page: &Page, position: u64) -> bool {
        let key = page.current.key;
        let returned: Vec<u64> = page.records.iter().map(|(offset, _)| *offset).collect();
        if self.is_compacted {
            return match returned[..] {
                [] => self.may_hold(KeyState { key, version: None }, position),
                [only] => self.of_key(key, 0, position).next_back().is_some_and(|(last, _)| last == only),
                _ => false,
            };
        }

        let all = self.of_key(key, page.offsets.start, position.min(page.offsets.end)).map(|(offset, _)| offset);
        // A page that announces no other has no further record, and one that does must make progress.
        let count = if page.has_more { returned.len().max(1) } else { returned.len() + 1 };
        let expected: Vec<u64> =
            if page.newest_first { all.rev().take(count).collect() } else { all.take(count).collect() };
        expected == returned
    }

    /// Describes a key's records around a position.
    pub(super) fn story(&self, key: u32, position: u64) -> String {
        let mut records: Vec<_> = self.of_key(key, 0, position).rev().take(STORY_RECORDS).collect();
        records.reverse();
        records.extend(self.of_key(key, position, u64::MAX).take(STORY_RECORDS));
        let name = |(offset, is_tombstone)| format!("{} at {offset}", if is_tombstone { "tombstone" } else { "value" });
        format!("key {key} has [{}]", records.into_iter().map(name).collect::<Vec<_>>().join(", "))
    }
}

fn expires(record: &Record) -> bool {
    record.lifetime != Lifetime::Unlimited
}

/// The state that an expiry's key must have directly before the tombstone.
fn expired_state(expiry: &Expiry) -> KeyState {
    KeyState { key: expiry.key, version: Some(expiry.version) }
}

/// Checks that no response names a value whose lifetime was over when it was stored.
fn check_served(history: &History, records: &BTreeMap<u64, Record>) -> Result<(), Violation> {
    for call in &history.calls {
        let version = match &call.op {
            Op::Get(_, found) => found.map(|(offset, _)| offset),
            op => reported_state(op).and_then(|state| state.version),
        };
        if version.and_then(|offset| records.get(&offset)).is_some_and(|record| record.lifetime == Lifetime::Over) {
            return broken(Rule::ExpiredIsServed, format!("{call:?}"));
        }
    }
    Ok(())
}

fn writes(history: &History) -> impl Iterator<Item = &Write> {
    history.calls.iter().filter_map(|call| match &call.op {
        Op::Write(write) => Some(write),
        _ => None,
    })
}

/// The records whose offsets a response names.
fn seen_records(op: &Op) -> Vec<(u64, Record)> {
    match op {
        Op::Write(Write { records, outcome: Outcome::Stored(last), .. }) => {
            Vec::from_iter(records.last().map(|record| (*last, *record)))
        }
        Op::Get(_, found) => Vec::from_iter(*found),
        Op::Page(page) => page.records.clone(),
        Op::Write(_) | Op::Version(_) => Vec::new(),
    }
}

/// The version that a response names without its record.
fn reported_state(op: &Op) -> Option<KeyState> {
    match op {
        Op::Version(state) | Op::Write(Write { outcome: Outcome::Mismatch(state), .. }) => Some(*state),
        Op::Page(page) => Some(page.current),
        Op::Write(_) | Op::Get(..) => None,
    }
}

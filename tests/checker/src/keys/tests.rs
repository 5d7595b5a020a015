//! Each rule has histories that break it, beside similar ones that don't.

use std::ops::Range;

use super::{Outcome::*, *};

const KEY: u32 = 7;
const OTHER: u32 = 8;

fn value(id: u64) -> Record {
    Record { id, key: KEY, is_tombstone: false, lifetime: Lifetime::Unlimited }
}

fn tombstone(id: u64) -> Record {
    Record { is_tombstone: true, ..value(id) }
}

fn at(version: impl Into<Option<u64>>) -> KeyState {
    KeyState { key: KEY, version: version.into() }
}

fn write(time: Range<u64>, records: &[Record], conditions: &[KeyState], outcome: Outcome) -> Call {
    Call { time, op: Op::Write(Write { records: records.to_vec(), conditions: conditions.to_vec(), outcome }) }
}

fn put(time: Range<u64>, record: Record, offset: u64) -> Call {
    write(time, &[record], &[], Stored(offset))
}

fn version(time: Range<u64>, version: impl Into<Option<u64>>) -> Call {
    Call { time, op: Op::Version(at(version)) }
}

fn verdict(calls: &[Call], log: &[Record]) -> Option<Rule> {
    let end = log.len() as u64;
    let log = (0..).zip(log.iter().copied()).collect();
    check(&History { calls: calls.to_vec(), log, end, ..History::default() }).err().map(|violation| violation.rule)
}

/// Compaction has removed all records below `end`.
fn verdict_of_compacted(calls: &[Call], end: u64) -> Option<Rule> {
    verdict_with_expiries(calls, &[], end)
}

/// Each expiry is the offset of a tombstone, and that of the value which it names.
fn verdict_with_expiries(calls: &[Call], expiries: &[(u64, u64)], end: u64) -> Option<Rule> {
    let expiries = expiries.iter().map(|&(offset, version)| Expiry { offset, key: KEY, version }).collect();
    let history = History { is_compacted: true, calls: calls.to_vec(), log: Vec::new(), expiries, end };
    check(&history).err().map(|violation| violation.rule)
}

#[test]
fn only_one_of_two_racing_writers_wins() {
    let first = write(1..4, &[value(1)], &[at(None)], Stored(0));
    let second = |outcome| [first.clone(), write(2..3, &[value(2)], &[at(None)], outcome)];
    assert_eq!(verdict(&second(Mismatch(at(0))), &[value(1)]), None);
    assert_eq!(verdict(&second(Stored(1)), &[value(1), value(2)]), Some(Rule::ConditionIgnored));
    assert_eq!(verdict(&second(Unknown), &[value(1), value(2)]), Some(Rule::ConditionIgnored));
    assert_eq!(verdict(&second(Mismatch(at(None))), &[value(1)]), Some(Rule::FalseMismatch));
}

#[test]
fn a_condition_may_name_a_key_that_is_not_written() {
    let other = Record { key: OTHER, ..value(2) };
    let calls = |wanted| [put(1..2, value(1), 0), write(3..4, &[other], &[wanted], Stored(1))];
    assert_eq!(verdict(&calls(at(0)), &[value(1), other]), None);
    assert_eq!(verdict(&calls(at(None)), &[value(1), other]), Some(Rule::ConditionIgnored));
}

#[test]
fn a_read_sees_what_was_acknowledged_or_read_before() {
    let log = [value(1), tombstone(2)];
    let with = |reads: &[Call]| verdict(&[&[put(1..2, log[0], 0), put(5..20, log[1], 1)], reads].concat(), &log);
    assert_eq!(with(&[version(6..7, 0), version(8..11, None), version(9..10, 0)]), None);
    assert_eq!(with(&[version(21..22, 0)]), Some(Rule::NotLinearizable), "stale");
    assert_eq!(with(&[version(6..7, None), version(8..9, 0)]), Some(Rule::NotLinearizable), "goes back");
    assert_eq!(with(&[version(3..4, None)]), Some(Rule::NotLinearizable), "before the write began");
    assert_eq!(with(&[version(21..22, 1)]), Some(Rule::NotLinearizable), "a tombstone is no version");
    let get = |record| [Call { time: 3..4, op: Op::Get(KEY, Some((0, record))) }];
    assert_eq!(with(&get(value(1))), None);
    assert_eq!(with(&get(value(9))), Some(Rule::Foreign));
}

#[test]
fn a_mismatch_is_a_read() {
    let unsure = write(1..2, &[value(1)], &[], Unknown);
    let loser = write(3..4, &[value(2)], &[at(None)], Mismatch(at(0)));
    assert_eq!(verdict(&[unsure.clone(), loser.clone()], &[value(1)]), None);
    assert_eq!(verdict(&[unsure.clone(), loser.clone()], &[]), Some(Rule::NotLinearizable), "never stored");
    assert_eq!(verdict(&[unsure, loser, version(5..6, None)], &[value(1)]), Some(Rule::NotLinearizable));
}

#[test]
fn a_write_with_an_unknown_outcome_may_be_stored_late_or_never() {
    let calls = [write(1..2, &[value(1)], &[], Unknown), version(3..4, None), put(5..6, value(2), 0)];
    assert_eq!(verdict(&calls, &[value(2)]), None);
    assert_eq!(verdict(&calls, &[value(2), value(1)]), None);
    let reordered = [put(1..2, value(1), 1), put(3..4, value(2), 0)];
    assert_eq!(verdict(&reordered, &[value(2), value(1)]), Some(Rule::NotLinearizable));
}

#[test]
fn a_write_is_stored_whole_and_once_or_as_reported_not_at_all() {
    let both = [value(1), value(2)];
    let calls = |outcome| [write(1..2, &both, &[at(None)], outcome)];
    assert_eq!(verdict(&calls(Stored(1)), &both), None);
    assert_eq!(verdict(&calls(Stored(1)), &[]), Some(Rule::Lost));
    assert_eq!(verdict(&calls(Unknown), &both[..1]), Some(Rule::Lost));
    assert_eq!(verdict(&calls(Unknown), &[both, both].concat()), Some(Rule::StoredTwice));
    assert_eq!(verdict(&calls(Refused), &both), Some(Rule::RefusedIsStored));
    assert_eq!(verdict(&calls(Mismatch(at(1))), &both), Some(Rule::RefusedIsStored));
    assert_eq!(verdict(&[put(1..2, value(1), 0), put(3..4, value(2), 0)], &both[..1]), Some(Rule::Foreign));
}

#[test]
fn a_page_has_no_hole_and_is_not_stale() {
    let log = [value(1), tombstone(2), value(3)];
    let with = |offsets: Range<u64>, newest_first, returned: &[u64], has_more| {
        let records = returned.iter().map(|offset| (*offset, log[*offset as usize])).collect();
        let page = Page { current: at(2), offsets, newest_first, records, has_more };
        verdict(&[write(1..2, &log, &[], Stored(2)), Call { time: 3..4, op: Op::Page(page) }], &log)
    };
    assert_eq!(with(0..9, false, &[0, 1, 2], false), None);
    assert_eq!(with(0..9, true, &[2, 1], true), None);
    assert_eq!(with(1..2, false, &[1], false), None);
    for (returned, has_more) in [(&[0, 2][..], false), (&[0, 1], false), (&[1, 2], true), (&[], true)] {
        assert_eq!(with(0..9, false, returned, has_more), Some(Rule::NotLinearizable), "{returned:?}");
    }
}

#[test]
fn compaction_hides_only_writes_with_unknown_outcomes() {
    let calls = |outcome| [put(1..2, value(1), 0), write(3..4, &[tombstone(2)], &[], outcome), version(5..6, None)];
    assert_eq!(verdict_of_compacted(&calls(Unknown), 2), None);
    assert_eq!(verdict_of_compacted(&calls(Unknown), 1), Some(Rule::NotLinearizable), "no room for the tombstone");
    assert_eq!(verdict_of_compacted(&calls(Refused), 2), Some(Rule::Foreign));

    let hidden = write(1..2, &[value(1)], &[], Unknown);
    let delete = write(5..6, &[tombstone(2)], &[at(0)], Stored(1));
    let calls = |last: Option<u64>| [hidden.clone(), version(3..4, 0), delete.clone(), version(7..8, last)];
    assert_eq!(verdict_of_compacted(&calls(None), 2), None);
    assert_eq!(verdict_of_compacted(&calls(Some(0)), 2), Some(Rule::NotLinearizable), "a deleted key is back");
}

#[test]
fn an_expiry_deletes_only_the_value_that_has_expired() {
    let expiring = put(1..2, Record { lifetime: Lifetime::Limited, ..value(1) }, 0);
    let renewed = |offset| [expiring.clone(), put(3..4, value(2), offset)];
    assert_eq!(verdict_with_expiries(&renewed(2), &[(1, 0), (1, 0)], 3), None);
    assert_eq!(verdict_with_expiries(&renewed(1), &[(2, 0)], 3), Some(Rule::WrongExpiry), "renewed");
    assert_eq!(verdict_with_expiries(&renewed(1), &[(2, 1)], 3), Some(Rule::WrongExpiry), "has no expiry");
    assert_eq!(verdict_with_expiries(&renewed(3), &[(1, 0), (2, 0)], 4), Some(Rule::WrongExpiry), "twice");

    let unseen = [&renewed(1)[..], &[version(5..6, None)]].concat();
    assert_eq!(verdict_of_compacted(&unseen, 3), Some(Rule::NotLinearizable));
}

#[test]
fn an_expired_key_is_absent_only_with_its_tombstone_and_stays_so() {
    let stored = |lifetime| put(1..2, Record { lifetime, ..value(1) }, 0);
    let absent = [stored(Lifetime::Limited), version(3..4, 0), version(5..6, None)];
    assert_eq!(verdict_with_expiries(&absent, &[(1, 0)], 2), None);
    assert_eq!(verdict_of_compacted(&absent, 2), None, "compaction has hidden the tombstone");
    assert_eq!(verdict_of_compacted(&absent, 1), Some(Rule::NotLinearizable), "absent by a clock alone");

    let back = [&absent[..], &[version(7..8, 0)]].concat();
    assert_eq!(verdict_with_expiries(&back, &[(1, 0)], 2), Some(Rule::NotLinearizable));
    let served = [stored(Lifetime::Over), version(3..4, 0)];
    assert_eq!(verdict_with_expiries(&served, &[(1, 0)], 2), Some(Rule::ExpiredIsServed));
}

#[test]
fn holders_take_turns_with_rising_tokens() {
    let after = |time, token| check_lock(&[Hold { time, token }, Hold { time: 1..4, token: 5 }]).map_err(|it| it.rule);
    assert_eq!(after(5..6, 6), Ok(()));
    assert_eq!(after(3..6, 6), Err(Rule::Overlap));
    assert_eq!(after(5..6, 5), Err(Rule::TokenFell));
}

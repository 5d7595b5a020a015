//! Turns the records that a scenario has published and read into a history for the strict `busbar-checker`.
//!
//! The reader must have read to the end: an acknowledged record after the last one read counts as lost.

use std::{
    collections::{BTreeMap, HashMap},
    fmt,
};

use anyhow::ensure;
use busbar_checker::{Checker, Event, Key, Kind, Op, Report, Totals, Verdict};

/// The checker's values are numbers. With this factor, its reports show `p2-17` as 2000000017.
const RECORDS_PER_PRODUCER: u64 = 1_000_000_000;
/// The value of a record that is not in the test's format. No producer sends it.
const FOREIGN: u64 = u64::MAX;
/// The checker follows sends and polls separately, so a producer may have this number too.
const READER: u32 = 0;

/// Identifies the `number`-th record of `producer`. Its value on the wire is `p<producer>-<number>`, unique in a
/// history.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct RecordId {
    /// The producer that published the record.
    pub producer: u32,
    /// The record's index among that producer's records.
    pub number: u64,
}

impl RecordId {
    /// Parses a value as [`fmt::Display`] writes it, optionally followed by a space and any bytes.
    pub fn parse(value: &[u8]) -> Option<Self> {
        let word = value.split(|byte| *byte == b' ').next()?;
        let word = std::str::from_utf8(word).ok()?;
        let (producer, number) = word.strip_prefix('p')?.split_once('-')?;
        Some(Self { producer: producer.parse().ok()?, number: number.parse().ok()? })
    }

    fn value(self) -> u64 {
        assert!(self.number < RECORDS_PER_PRODUCER, "{self} would count as another producer's record");
        u64::from(self.producer) * RECORDS_PER_PRODUCER + self.number
    }
}

impl fmt::Display for RecordId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "p{}-{}", self.producer, self.number)
    }
}

/// An offset in a partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Position {
    /// The partition.
    pub partition: u32,
    /// The offset.
    pub offset: u64,
}

impl fmt::Display for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}@{}", self.partition, self.offset)
    }
}

/// The outcome of a publish, as reported to the producer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// Stored permanently at this position.
    Acknowledged(Position),
    /// Not stored, now or later.
    Rejected(String),
    /// May or may not be stored.
    Unknown(String),
}

/// A published record and its outcome. Lists of these are in publishing order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Published {
    /// The record.
    pub id: RecordId,
    /// The outcome of the publish.
    pub outcome: Outcome,
}

/// A record that was read. Lists of these are in reading order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReadRecord {
    /// Where it was read.
    pub position: Position,
    /// The record, or `None` if the value is not in the test's format.
    pub id: Option<RecordId>,
}

/// Checks a topic that was read from offset 0.
///
/// # Errors
/// The checker's report, unless it is clean.
pub fn verify(published: &[Published], read: &[ReadRecord]) -> anyhow::Result<Totals> {
    verify_from(&BTreeMap::new(), published, read)
}

/// Checks a topic that was read from these log start offsets (by partition, 0 by default). Records acknowledged below
/// a log start are not expected.
///
/// # Errors
/// As [`verify`].
pub fn verify_from(
    starts: &BTreeMap<u32, u64>,
    published: &[Published],
    read: &[ReadRecord],
) -> anyhow::Result<Totals> {
    let report = check(starts, published, read);
    ensure!(report.verdict == Verdict::Clean, "the history is not clean:\n{report}");
    Ok(report.totals)
}

fn check(starts: &BTreeMap<u32, u64>, published: &[Published], read: &[ReadRecord]) -> Report {
    let mut checker = Checker::strict();
    let mut observe = |process: u32, kind: Kind, op: Op| checker.observe(&Event { time: 0, process, kind, op });
    let key = |partition: u32| Key::new("partition", partition);
    let mut polls: BTreeMap<u32, Vec<(u64, u64)>> = BTreeMap::new();
    let mut read_in: HashMap<u64, u32> = HashMap::new();
    for ReadRecord { position, id } in read {
        let value = id.map_or(FOREIGN, RecordId::value);
        polls.entry(position.partition).or_default().push((position.offset, value));
        read_in.insert(value, position.partition);
    }

    let mut sends: Vec<&Published> = published.iter().collect();
    sends.sort_by_key(|send| send.id);
    let mut outcomes = Vec::new();
    for Published { id, outcome } in sends {
        let value = id.value();
        let (kind, position) = match outcome {
            Outcome::Acknowledged(position) => (Kind::Ok, Some(*position)),
            Outcome::Rejected(_) => (Kind::Fail, None),
            Outcome::Unknown(_) => (Kind::Info, None),
        };
        // Only an acknowledgement names the partition. A copy in a second partition is a foreign read there.
        let partition = position.map(|at| at.partition).or_else(|| read_in.get(&value).copied()).unwrap_or(0);
        // A partition from which nothing was read needs a final read too, to show its losses.
        polls.entry(partition).or_default();
        let send = |offset| Op::Send { key: key(partition), value, offset };
        observe(id.producer, Kind::Invoke, send(None));
        outcomes.push((id.producer, kind, send(position.map(|at| at.offset))));
    }
    // The lists have no times, so all sends count as concurrent.
    for (producer, kind, op) in outcomes {
        observe(producer, kind, op);
    }

    for (partition, records) in polls {
        let start = starts.get(&partition).copied().unwrap_or(0);
        let end = records.last().map_or(start, |(offset, _)| offset + 1);
        observe(READER, Kind::Ok, Op::Trimmed { key: key(partition), offset: start });
        observe(READER, Kind::Ok, Op::Poll { key: key(partition), records, watermark: None });
        observe(READER, Kind::Ok, Op::Final { key: key(partition), offset: end });
    }
    checker.finish()
}

#[cfg(test)]
mod tests {
    use busbar_checker::Class;

    use super::*;

    const fn id(number: u64) -> RecordId {
        RecordId { producer: 1, number }
    }

    const fn at(offset: u64) -> Position {
        Position { partition: 0, offset }
    }

    fn acknowledged(number: u64, offset: u64) -> Published {
        Published { id: id(number), outcome: Outcome::Acknowledged(at(offset)) }
    }

    fn read(offset: u64, number: u64) -> ReadRecord {
        ReadRecord { position: at(offset), id: Some(id(number)) }
    }

    fn three() -> Vec<Published> {
        vec![acknowledged(0, 0), acknowledged(1, 1), acknowledged(2, 2)]
    }

    fn rejected(number: u64) -> Published {
        Published { id: id(number), outcome: Outcome::Rejected("no".into()) }
    }

    fn unknown(number: u64) -> Published {
        Published { id: id(number), outcome: Outcome::Unknown("timeout".into()) }
    }

    #[test]
    fn a_valid_history_is_counted() {
        let published = [acknowledged(0, 0), unknown(1), rejected(2), acknowledged(3, 2), unknown(4)];
        let totals = Totals { acknowledged: 2, failed: 1, unknown: 2, unknown_read: 1, polled: 3, ..Totals::default() };
        assert_eq!(verify(&published, &[read(0, 0), read(1, 1), read(2, 3)]).unwrap(), totals);
    }

    #[test]
    fn each_anomaly_reaches_the_checker() {
        let elsewhere = ReadRecord { position: Position { partition: 1, offset: 0 }, id: Some(id(0)) };
        for (class, published, records) in [
            (Class::Unseen, three(), vec![]),
            (Class::Unseen, three(), vec![read(0, 0), read(1, 1)]),
            (Class::LostWrite, three(), vec![read(0, 0), read(2, 2)]),
            (Class::Duplicate, three(), vec![read(0, 0), read(1, 1), read(2, 2), read(3, 2)]),
            (Class::InternalNonMonotonicPoll, three(), vec![read(0, 0), read(1, 1), read(1, 1), read(2, 2)]),
            (Class::InconsistentOffsets, three(), vec![read(0, 0), read(1, 2), read(2, 1)]),
            (Class::InconsistentOffsets, vec![acknowledged(0, 0), acknowledged(1, 0)], vec![read(0, 0)]),
            (Class::ForeignRead, vec![], vec![read(0, 9)]),
            (Class::ForeignRead, vec![], vec![ReadRecord { position: at(0), id: None }]),
            (Class::ForeignRead, vec![unknown(0)], vec![read(0, 0), elsewhere]),
            (Class::AbortedRead, vec![rejected(0)], vec![read(0, 0)]),
            (Class::NonMonotonicSend, vec![unknown(0), acknowledged(1, 0)], vec![read(0, 1), read(1, 0)]),
            (Class::OffsetGap, vec![acknowledged(0, 1)], vec![read(1, 0)]),
            (Class::OffsetGap, vec![acknowledged(0, 0), acknowledged(1, 2)], vec![read(0, 0), read(2, 1)]),
        ] {
            let report = check(&BTreeMap::new(), &published, &records);
            assert!(report.findings.counts.contains_key(&class), "no {class} in {records:?}:\n{report}");
        }
    }

    #[test]
    fn order_counts_within_a_partition_and_producer_only() {
        let position = |partition, offset| Position { partition, offset };
        let record = |producer, number, position| {
            let id = RecordId { producer, number };
            (Published { id, outcome: Outcome::Acknowledged(position) }, ReadRecord { position, id: Some(id) })
        };
        let (published, read): (Vec<_>, Vec<_>) = [
            record(1, 5, position(0, 0)),
            record(2, 0, position(0, 1)),
            record(1, 4, position(1, 0)),
            record(1, 6, position(0, 2)),
        ]
        .into_iter()
        .unzip();
        assert_eq!(verify(&published, &read).unwrap().acknowledged, 4);
    }

    #[test]
    fn records_below_the_log_start_are_not_expected() {
        let starts = BTreeMap::from([(0, 1)]);
        assert_eq!(verify_from(&starts, &three(), &[read(1, 1), read(2, 2)]).unwrap().acknowledged, 3);
        let error = verify_from(&starts, &three(), &[read(2, 2)]).unwrap_err().to_string();
        assert!(error.contains("1000000001 was acknowledged at offset 1 and never read"), "{error}");
    }

    #[test]
    fn values_name_their_record() {
        for (value, want) in [
            ("p1-0", Some(id(0))),
            ("p1-17 ......", Some(id(17))),
            ("p1-", None),
            ("1-1", None),
            ("p1-1x", None),
            ("", None),
        ] {
            assert_eq!(RecordId::parse(value.as_bytes()), want, "{value}");
        }
        assert_eq!(RecordId::parse(b"p1-0 \xff \xff"), Some(id(0)));
        assert_eq!(RecordId::parse(id(3).to_string().as_bytes()), Some(id(3)));
    }
}

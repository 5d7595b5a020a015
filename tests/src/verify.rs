//! Compares the records read with the records published. It is a pure function of two lists.
//!
//! ```text
//!   acknowledged at offset o  =>  read exactly once, at o
//!   rejected                  =>  never read
//!   unknown                   =>  read once or never
//!   read                      =>  was published; offsets have no gap; each producer's records are in order
//! ```
//! The reader must have read to the end: an acknowledged record after the last one read counts as lost.
//!
//! This is stricter than `busbar-checker`, which allows gaps in offsets and checks the order of acknowledged records
//! only.

use std::{
    collections::{BTreeMap, HashMap},
    fmt,
};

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

/// A violated guarantee.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Anomaly {
    /// Acknowledged and not read.
    Lost(RecordId, Position),
    /// Acknowledged at one position and read only at others.
    Misplaced(RecordId, Position, Vec<Position>),
    /// Read more than once.
    Duplicated(RecordId, Vec<Position>),
    /// Rejected, but read.
    RejectedButRead(RecordId, Position),
    /// Read, but never published.
    Foreign(Position),
    /// Two records were acknowledged at one position.
    Shared(Position, RecordId, RecordId),
    /// Within a partition, a record was read after a later record of the same producer.
    Reordered(Position, RecordId, RecordId),
    /// Within a partition, an offset does not follow the previous one.
    OffsetJump(Position, u64),
}

impl fmt::Display for Anomaly {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let list = |positions: &[Position]| positions.iter().map(Position::to_string).collect::<Vec<_>>().join(", ");
        match self {
            Self::Lost(id, position) => write!(f, "{id} was acknowledged at {position} but never read"),
            Self::Misplaced(id, at, found) => write!(f, "{id} was acknowledged at {at} but read at {}", list(found)),
            Self::Duplicated(id, found) => write!(f, "{id} was read more than once: at {}", list(found)),
            Self::RejectedButRead(id, position) => write!(f, "{id} was rejected but read at {position}"),
            Self::Foreign(position) => write!(f, "the record at {position} was never published"),
            Self::Shared(position, first, second) => {
                write!(f, "{first} and {second} were both acknowledged at {position}")
            }
            Self::Reordered(position, earlier, later) => write!(f, "{earlier} was read at {position}, after {later}"),
            Self::OffsetJump(position, expected) => write!(f, "offset {expected} was expected, {position} was read"),
        }
    }
}

/// The counts of a valid history.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Tally {
    /// Records acknowledged, all of them read.
    pub acknowledged: usize,
    /// Records rejected, none of them read.
    pub rejected: usize,
    /// Records with an unknown outcome.
    pub unknown: usize,
    /// Records with an unknown outcome that were read.
    pub unknown_read: usize,
}

/// Checks a history that was read from offset 0.
///
/// # Errors
/// All anomalies found.
pub fn verify(published: &[Published], read: &[ReadRecord]) -> Result<Tally, Vec<Anomaly>> {
    verify_from(&BTreeMap::new(), published, read)
}

/// Checks a history that was read from these log start offsets (by partition, 0 by default). Records acknowledged below
/// a log start are not expected.
///
/// # Errors
/// All anomalies found.
pub fn verify_from(
    starts: &BTreeMap<u32, u64>,
    published: &[Published],
    read: &[ReadRecord],
) -> Result<Tally, Vec<Anomaly>> {
    let mut anomalies = Vec::new();
    let mut positions: HashMap<RecordId, Vec<Position>> = HashMap::new();
    for record in read {
        if let Some(id) = record.id {
            positions.entry(id).or_default().push(record.position);
        }
    }
    let start = |partition| starts.get(&partition).copied().unwrap_or(0);
    let tally = check_outcomes(published, &positions, start, &mut anomalies);
    check_reading(published, read, start, &mut anomalies);
    for (id, found) in positions.into_iter().filter(|(_, found)| found.len() > 1) {
        anomalies.push(Anomaly::Duplicated(id, found));
    }
    if anomalies.is_empty() { Ok(tally) } else { Err(anomalies) }
}

/// Checks each outcome against the positions at which the record was read.
fn check_outcomes(
    published: &[Published],
    positions: &HashMap<RecordId, Vec<Position>>,
    start: impl Fn(u32) -> u64,
    anomalies: &mut Vec<Anomaly>,
) -> Tally {
    let mut tally = Tally::default();
    let mut acknowledged: HashMap<Position, RecordId> = HashMap::new();
    for Published { id, outcome } in published {
        let found = positions.get(id).map(Vec::as_slice).unwrap_or_default();
        match outcome {
            Outcome::Acknowledged(at) => {
                tally.acknowledged += 1;
                if let Some(other) = acknowledged.insert(*at, *id) {
                    anomalies.push(Anomaly::Shared(*at, other, *id));
                }
                if at.offset < start(at.partition) {
                    continue;
                }
                match found {
                    [] => anomalies.push(Anomaly::Lost(*id, *at)),
                    found if !found.contains(at) => anomalies.push(Anomaly::Misplaced(*id, *at, found.to_vec())),
                    _ => {}
                }
            }
            Outcome::Rejected(_) => {
                tally.rejected += 1;
                anomalies.extend(found.first().map(|position| Anomaly::RejectedButRead(*id, *position)));
            }
            Outcome::Unknown(_) => {
                tally.unknown += 1;
                tally.unknown_read += usize::from(!found.is_empty());
            }
        }
    }
    tally
}

/// Checks the reads of each partition: known records, consecutive offsets, and each producer's order.
fn check_reading(
    published: &[Published],
    read: &[ReadRecord],
    start: impl Fn(u32) -> u64,
    anomalies: &mut Vec<Anomaly>,
) {
    let known: std::collections::HashSet<RecordId> = published.iter().map(|published| published.id).collect();
    let mut next: BTreeMap<u32, u64> = BTreeMap::new();
    let mut last: HashMap<(u32, u32), RecordId> = HashMap::new();
    for ReadRecord { position, id } in read {
        let expected = next.entry(position.partition).or_insert_with(|| start(position.partition));
        if position.offset != *expected {
            anomalies.push(Anomaly::OffsetJump(*position, *expected));
        }
        *expected = position.offset + 1;
        let Some(id) = id.filter(|id| known.contains(id)) else {
            anomalies.push(Anomaly::Foreign(*position));
            continue;
        };
        let before = last.insert((position.partition, id.producer), id);
        // Equal numbers are a duplicate, which the caller reports.
        if let Some(before) = before.filter(|before| before.number > id.number) {
            anomalies.push(Anomaly::Reordered(*position, id, before));
        }
    }
}

#[cfg(test)]
mod tests {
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

    #[test]
    fn valid_histories_pass() {
        let rejected = |number| Published { id: id(number), outcome: Outcome::Rejected("x".into()) };
        let unknown = |number| Published { id: id(number), outcome: Outcome::Unknown("x".into()) };
        let tally = Tally { acknowledged: 2, rejected: 1, unknown: 2, unknown_read: 1 };
        let published = [acknowledged(0, 0), unknown(1), rejected(2), acknowledged(3, 2), unknown(4)];
        assert_eq!(verify(&published, &[read(0, 0), read(1, 1), read(2, 3)]), Ok(tally));
        assert_eq!(verify(&[], &[]), Ok(Tally::default()));
    }

    #[test]
    fn each_anomaly_is_found_by_name() {
        let misplaced =
            vec![Anomaly::Misplaced(id(1), at(1), vec![at(2)]), Anomaly::Misplaced(id(2), at(2), vec![at(1)])];
        for (name, read, want) in [
            ("the last is lost", vec![read(0, 0), read(1, 1)], vec![Anomaly::Lost(id(2), at(2))]),
            (
                "the middle is lost",
                vec![read(0, 0), read(2, 2)],
                vec![Anomaly::Lost(id(1), at(1)), Anomaly::OffsetJump(at(2), 1)],
            ),
            (
                "stored twice",
                vec![read(0, 0), read(1, 1), read(2, 2), read(3, 2)],
                vec![Anomaly::Duplicated(id(2), vec![at(2), at(3)])],
            ),
            (
                "read twice",
                vec![read(0, 0), read(1, 1), read(1, 1), read(2, 2)],
                vec![Anomaly::OffsetJump(at(1), 2), Anomaly::Duplicated(id(1), vec![at(1), at(1)])],
            ),
            (
                "swapped",
                vec![read(0, 0), read(1, 2), read(2, 1)],
                [misplaced, vec![Anomaly::Reordered(at(2), id(1), id(2))]].concat(),
            ),
            (
                "an unpublished value",
                vec![read(0, 0), read(1, 1), read(2, 2), read(3, 9), ReadRecord { position: at(4), id: None }],
                vec![Anomaly::Foreign(at(3)), Anomaly::Foreign(at(4))],
            ),
        ] {
            assert_eq!(verify(&three(), &read), Err(want), "{name}");
        }
    }

    #[test]
    fn rejected_reads_and_shared_offsets_are_found() {
        let rejected = Published { id: id(1), outcome: Outcome::Rejected("no".into()) };
        let rejected_read = verify(&[acknowledged(0, 0), rejected], &[read(0, 0), read(1, 1)]);
        assert_eq!(rejected_read, Err(vec![Anomaly::RejectedButRead(id(1), at(1))]));
        let shared = verify(&[acknowledged(0, 0), acknowledged(1, 0)], &[read(0, 0)]);
        assert_eq!(shared, Err(vec![Anomaly::Shared(at(0), id(0), id(1)), Anomaly::Lost(id(1), at(0))]));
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
        assert_eq!(verify(&published, &read), Ok(Tally { acknowledged: 4, ..Tally::default() }));
    }

    #[test]
    fn records_below_the_log_start_are_not_expected() {
        let starts = BTreeMap::from([(0, 1)]);
        let tally = Tally { acknowledged: 3, ..Tally::default() };
        assert_eq!(verify_from(&starts, &three(), &[read(1, 1), read(2, 2)]), Ok(tally));
        let lost = vec![Anomaly::Lost(id(1), at(1)), Anomaly::OffsetJump(at(2), 1)];
        assert_eq!(verify_from(&starts, &three(), &[read(2, 2)]), Err(lost));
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

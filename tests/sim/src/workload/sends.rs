//! Records one send in the history.
//!
//! Under policies, a send may store its value in several places, and only the outcome tells in which. So it is invoked
//! in each of them, and fails in those where it must not be. The checker then finds a record in the wrong topic, on
//! both sides of a split, or stored after a certain failure.
//!
//! | place | outcome |
//! |---|---|
//! | the partition that the delivery report names | the delivery's |
//! | the other side of the split | failed |
//! | an injected duplicate, under a value of its own | unknown; failed wherever the record has failed |
//! | the shadow topic | unknown, once the producer has accepted the record |

use busbar_checker::{Kind, Op};
use busbar_client::ConsumedRecord;
use busbar_proto::batch::RecordView;

use super::{SHADOW, SPLIT, Workload};

/// Set in the value of an injected duplicate.
pub(super) const DUPLICATE: u64 = 1 << 48;
/// Marks an injected duplicate.
pub(super) const DUPLICATE_HEADER: &str = "busbar-fault-duplicate";

/// A send without an outcome yet.
pub(super) struct OpenSend {
    workload: Workload,
    process: u32,
    value: u64,
    /// The partitions that may get the record, by number.
    sides: Vec<u32>,
}

impl OpenSend {
    /// `partition` is the record's in the main topic.
    pub(super) fn invoke(workload: &Workload, process: u32, value: u64, partition: u32, may_be_split: bool) -> Self {
        let sides = std::iter::once(partition).chain(may_be_split.then_some(SPLIT.number)).collect();
        let send = Self { workload: workload.clone(), process, value, sides };
        for &side in &send.sides {
            send.note(Kind::Invoke, side, value, None);
            send.note_if_policies(Kind::Invoke, side, value | DUPLICATE);
        }
        send.note_if_policies(Kind::Invoke, SHADOW.number, value);
        send
    }

    /// The producer did not accept the record.
    pub(super) fn refused(self) {
        self.note_if_policies(Kind::Fail, SHADOW.number, self.value);
        self.sides.iter().for_each(|&side| self.end_on(side, Kind::Fail, None));
    }

    /// The record has an outcome in the partition with this number.
    pub(super) fn finished(self, number: u32, kind: Kind, offset: Option<u64>) {
        assert!(self.sides.contains(&number), "{} went to {}", self.value, Workload::key(number));
        if kind == Kind::Ok {
            self.workload.progress.acknowledge(number, self.value);
        }
        self.note_if_policies(Kind::Info, SHADOW.number, self.value);
        for &side in &self.sides {
            if side == number { self.end_on(side, kind, offset) } else { self.end_on(side, Kind::Fail, None) }
        }
    }

    fn end_on(&self, side: u32, kind: Kind, offset: Option<u64>) {
        self.note(kind, side, self.value, offset);
        self.note_if_policies(if kind == Kind::Fail { Kind::Fail } else { Kind::Info }, side, self.value | DUPLICATE);
    }

    fn note_if_policies(&self, kind: Kind, number: u32, value: u64) {
        if self.workload.load.has_policies {
            self.note(kind, number, value, None);
        }
    }

    fn note(&self, kind: Kind, number: u32, value: u64, offset: Option<u64>) {
        self.workload.history.note(self.process, kind, Op::Send { key: Workload::key(number), value, offset });
    }
}

/// A record's value in the history.
pub(super) fn value_of(record: &ConsumedRecord) -> u64 {
    parse_value(record.value(), record.header(DUPLICATE_HEADER).is_some())
}

/// The same for a record of a batch.
pub fn value_in(record: &RecordView) -> u64 {
    parse_value(record.value.as_deref().unwrap_or_default(), record.header(DUPLICATE_HEADER).is_some())
}

pub(super) fn parse_value(bytes: &[u8], is_duplicate: bool) -> u64 {
    let text = std::str::from_utf8(bytes).ok().and_then(|text| text.split(' ').next());
    let number: Option<u64> = text.and_then(|text| text.parse().ok());
    let number = number.unwrap_or_else(|| panic!("a record that was never sent: {bytes:?}"));
    if is_duplicate { number | DUPLICATE } else { number }
}

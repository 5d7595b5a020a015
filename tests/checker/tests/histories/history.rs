//! A builder of histories. Events are one microsecond apart.

use busbar_checker::{Event, Key, Kind, Op, Report, check};

/// The process id of the final reader.
const LAST_READER: u32 = 99;

/// Offset and value.
pub(crate) type Records<'a> = &'a [(u64, u64)];

/// A list of events. They apply to partition `t-0` unless [`History::on`] selects another.
#[derive(Clone)]
pub(crate) struct History {
    pub(crate) events: Vec<Event>,
    key: Key,
}

impl History {
    pub(crate) fn new() -> Self {
        Self { events: Vec::new(), key: Key::new("t", 0) }
    }

    /// Selects the partition for the following events.
    pub(crate) fn on(mut self, partition: u32) -> Self {
        self.key = Key::new("t", partition);
        self
    }

    pub(crate) fn event(mut self, process: u32, kind: Kind, op: Op) -> Self {
        self.events.push(Event { time: self.events.len() as u64 * 1_000, process, kind, op });
        self
    }

    fn send(self, process: u32, kind: Kind, value: u64, offset: Option<u64>) -> Self {
        let op = Op::Send { key: self.key.clone(), value, offset };
        self.event(process, kind, op)
    }

    /// Invokes a send.
    pub(crate) fn begin(self, process: u32, value: u64) -> Self {
        self.send(process, Kind::Invoke, value, None)
    }

    /// Acknowledges a send.
    pub(crate) fn ack(self, process: u32, value: u64, offset: u64) -> Self {
        self.send(process, Kind::Ok, value, Some(offset))
    }

    pub(crate) fn fail(self, process: u32, value: u64) -> Self {
        self.send(process, Kind::Fail, value, None)
    }

    pub(crate) fn unknown(self, process: u32, value: u64) -> Self {
        self.send(process, Kind::Info, value, None)
    }

    /// Sequential sends, each acknowledged before the next one starts.
    pub(crate) fn sent(self, process: u32, records: Records) -> Self {
        records.iter().fold(self, |history, &(offset, value)| history.begin(process, value).ack(process, value, offset))
    }

    pub(crate) fn poll(self, process: u32, records: Records) -> Self {
        self.poll_below(process, records, None)
    }

    pub(crate) fn poll_below(self, process: u32, records: Records, watermark: Option<u64>) -> Self {
        let op = Op::Poll { key: self.key.clone(), records: records.to_vec(), watermark };
        self.event(process, Kind::Ok, op)
    }

    /// Assigns these (partition, generation) pairs to a group member.
    pub(crate) fn assign(self, process: u32, partitions: &[(u32, u64)]) -> Self {
        let keys = partitions.iter().map(|&(partition, generation)| (Key::new("t", partition), generation)).collect();
        self.event(process, Kind::Ok, Op::Assign { group: Some("g".into()), keys })
    }

    pub(crate) fn commit(self, process: u32, kind: Kind, offset: u64, generation: u64) -> Self {
        let op = Op::Commit { key: self.key.clone(), offset, generation };
        self.event(process, kind, op)
    }

    /// One replica's contents as (offset, hash) pairs.
    pub(crate) fn replica(self, replica: u64, records: Records) -> Self {
        let op = Op::Replica { key: self.key.clone(), replica, records: records.to_vec() };
        self.event(LAST_READER, Kind::Ok, op)
    }

    /// Retention has removed all records below `offset`.
    pub(crate) fn trimmed(self, offset: u64) -> Self {
        let op = Op::Trimmed { key: self.key.clone(), offset };
        self.event(LAST_READER, Kind::Ok, op)
    }

    pub(crate) fn fault(self, kind: Kind, name: &str) -> Self {
        let op = Op::Fault { name: name.into(), leaderless: vec![self.key.clone()] };
        self.event(0, kind, op)
    }

    /// A final reader reads exactly these records.
    pub(crate) fn end(self, records: Records) -> Self {
        let offset = records.iter().map(|(offset, _)| offset + 1).max().unwrap_or(0);
        let op = Op::Final { key: self.key.clone(), offset };
        self.poll(LAST_READER, records).event(LAST_READER, Kind::Ok, op)
    }

    pub(crate) fn check(&self) -> Report {
        check(&self.events)
    }
}

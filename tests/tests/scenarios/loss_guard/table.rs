//! The guarded changes, each with a harmless and a harmful instance.

use busbar_client::Cleanup;

use super::interfaces::Interface;

const HOUR_MS: u64 = 3_600_000;
pub(super) const DAY_MS: u64 = 24 * HOUR_MS;

#[derive(Clone, Copy, Debug)]
pub(super) enum Change {
    RetentionMs(u64),
    RetentionBytes(u64),
    Config(&'static str, &'static str),
    /// To three partitions.
    Grow,
    Replicas(u32),
    Move(&'static [u64]),
    /// To the end.
    Trim,
}

/// A topic's three records, which are in its last partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Records {
    None,
    Keyless,
    ThreeKeys,
    OneKey,
    /// Three keys, with timestamps from 1970.
    Imported,
    /// Three keys, and the first record is due in 30 days.
    Scheduled,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Reader {
    None,
    /// A group at the start.
    Lagging,
    /// A group at the end.
    Finished,
    /// A group with an offset only in the first of two partitions.
    WithoutOffset,
    /// A group that has finished the two records beyond its offset.
    Ahead,
    Queue {
        has_key_order: bool,
    },
    /// One of Kafka's groups, with this offset in the first partition.
    Kafka(i64),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Role {
    Plain,
    DeadLetters,
    Journal { has_letters: bool },
}

#[derive(Clone, Copy, Debug)]
pub(super) struct State {
    pub(super) records: Records,
    pub(super) reader: Reader,
    pub(super) role: Role,
    pub(super) cleanup: Cleanup,
    pub(super) partitions: u32,
    pub(super) replicas: u32,
    /// 0 = forever.
    pub(super) retention_ms: u64,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Instance {
    pub(super) state: State,
    pub(super) change: Change,
}

/// What a harmful change loses.
#[derive(Clone, Copy, Debug)]
pub(super) enum Kind {
    Unfinished,
    Order,
    DeadLetters,
    Values,
    History,
    Replicas,
    Journal,
}

impl Kind {
    /// How the help of an interface's consent names this loss.
    pub(super) fn words_in_help(self, interface: Interface) -> &'static str {
        match (self, interface) {
            (Self::Replicas, _) => "replicas",
            (Self::Journal, _) => "replay journal",
            (Self::Order, _) => "order",
            (_, Interface::File) => "stored records",
            (Self::Unfinished, _) => "unfinished records",
            (Self::DeadLetters, _) => "dead letters",
            (Self::Values | Self::History, Interface::Http) => "table's correctness",
            (Self::Values, _) => "values",
            (Self::History, _) => "history",
        }
    }
}

pub(super) struct Row {
    pub(super) name: &'static str,
    pub(super) harmless: Instance,
    pub(super) harmful: Instance,
    pub(super) kind: Kind,
    /// What the refusal says. `GROUP` stands for the reader's name.
    pub(super) loss: &'static str,
    /// Set if the harmless instance deletes records that nobody needs, for which a file needs consent too.
    pub(super) loss_in_file: Option<&'static str>,
}

const UNREAD: State = State {
    records: Records::ThreeKeys,
    reader: Reader::None,
    role: Role::Plain,
    cleanup: Cleanup::Delete,
    partitions: 1,
    replicas: 1,
    retention_ms: 0,
};
pub(super) const LAGGING: State = State { reader: Reader::Lagging, ..UNREAD };
pub(super) const KEYLESS: State = State { records: Records::Keyless, ..LAGGING };
const FINISHED: State = State { reader: Reader::Finished, ..UNREAD };
const SCHEDULED: State = State { records: Records::Scheduled, reader: Reader::Ahead, ..UNREAD };
const TABLE: State = State { cleanup: Cleanup::Both, ..UNREAD };
const QUEUE: State = State { reader: Reader::Queue { has_key_order: false }, ..UNREAD };
const WEEK: State = State { retention_ms: 7 * DAY_MS, ..LAGGING };
const TWO_REPLICAS: State = State { replicas: 2, ..UNREAD };
const JOURNAL: State = State { role: Role::Journal { has_letters: true }, ..UNREAD };

const HOUR: Change = Change::RetentionMs(HOUR_MS);
const YEAR: Change = Change::RetentionMs(365 * DAY_MS);
const COMPACT: Change = Change::Config("cleanup.policy", "compact");
const THREE_UNFINISHED: &str = "group GROUP has not finished 3 of the records";

/// A row whose instances differ in the change.
const fn by_change(name: &'static str, state: State, changes: [Change; 2], kind: Kind, loss: &'static str) -> Row {
    let harmless = Instance { state, change: changes[0] };
    let harmful = Instance { state, change: changes[1] };
    Row { name, harmless, harmful, kind, loss, loss_in_file: None }
}

/// A row whose instances differ in the topic.
const fn by_state(name: &'static str, change: Change, states: [State; 2], kind: Kind, loss: &'static str) -> Row {
    let harmless = Instance { state: states[0], change };
    let harmful = Instance { state: states[1], change };
    Row { name, harmless, harmful, kind, loss, loss_in_file: None }
}

pub(super) const ROWS: &[Row] = &[
    by_change(
        "age",
        LAGGING,
        [YEAR, HOUR],
        Kind::Unfinished,
        "(3 records within a day): group GROUP has not finished 3",
    ),
    Row {
        loss_in_file: Some("older records are deleted (3 records within a day)"),
        ..by_state("age, by the group's progress", HOUR, [FINISHED, QUEUE], Kind::Unfinished, THREE_UNFINISHED)
    },
    by_change(
        "age and a scheduled record",
        SCHEDULED,
        [YEAR, Change::RetentionMs(7 * DAY_MS)],
        Kind::Unfinished,
        "group GROUP waits for scheduled records that would expire",
    ),
    by_change(
        "age of dead letters",
        State { role: Role::DeadLetters, ..UNREAD },
        [YEAR, HOUR],
        Kind::DeadLetters,
        "may be dead letters",
    ),
    by_change("age of a journal", JOURNAL, [YEAR, HOUR], Kind::DeadLetters, "pending again"),
    by_change("age in a table", TABLE, [YEAR, HOUR], Kind::Values, "keys lose their current values"),
    by_change(
        "size",
        LAGGING,
        [Change::RetentionBytes(1 << 30), Change::RetentionBytes(1)],
        Kind::Unfinished,
        "group GROUP has not finished 2 of the records",
    ),
    by_state(
        "age by record time",
        Change::Config("busbar.retention.by", "record_time"),
        [WEEK, State { records: Records::Imported, ..WEEK }],
        Kind::Unfinished,
        THREE_UNFINISHED,
    ),
    by_state(
        "compaction",
        COMPACT,
        [LAGGING, State { records: Records::OneKey, ..UNREAD }],
        Kind::History,
        "(it removes 2 records): the stored history of each key is lost",
    ),
    by_state(
        "earlier removal of tombstones",
        Change::Config("delete.retention.ms", "1000"),
        [State { records: Records::None, ..TABLE }, State { reader: Reader::Lagging, ..TABLE }],
        Kind::Unfinished,
        THREE_UNFINISHED,
    ),
    by_state("growth and a group", Change::Grow, [FINISHED, LAGGING], Kind::Order, THREE_UNFINISHED),
    by_state(
        "growth and a group without an offset",
        Change::Grow,
        [KEYLESS, State { reader: Reader::WithoutOffset, partitions: 2, ..UNREAD }],
        Kind::Order,
        THREE_UNFINISHED,
    ),
    by_state(
        "growth and a scheduled record",
        Change::Grow,
        [UNREAD, SCHEDULED],
        Kind::Order,
        "GROUP has not finished 1 of",
    ),
    by_state(
        "growth and a queue",
        Change::Grow,
        [QUEUE, State { reader: Reader::Queue { has_key_order: true }, ..UNREAD }],
        Kind::Order,
        THREE_UNFINISHED,
    ),
    by_state(
        "growth and Kafka's group",
        Change::Grow,
        [State { reader: Reader::Kafka(3), ..UNREAD }, State { reader: Reader::Kafka(0), partitions: 2, ..UNREAD }],
        Kind::Order,
        THREE_UNFINISHED,
    ),
    by_state(
        "growth of a table",
        Change::Grow,
        [State { records: Records::None, ..TABLE }, TABLE],
        Kind::Values,
        "deleted keys come back",
    ),
    by_change(
        "replicas",
        TWO_REPLICAS,
        [Change::Replicas(3), Change::Replicas(1)],
        Kind::Replicas,
        "replicas are deleted",
    ),
    by_change(
        "move",
        TWO_REPLICAS,
        [Change::Move(&[1, 2, 3]), Change::Move(&[1])],
        Kind::Replicas,
        "1 of 2 replicas stay",
    ),
    by_state("trim", Change::Trim, [QUEUE, JOURNAL], Kind::Journal, "pending again"),
    by_state(
        "trim of a journal",
        Change::Trim,
        [State { role: Role::Journal { has_letters: false }, ..UNREAD }, JOURNAL],
        Kind::Journal,
        "pending again",
    ),
];

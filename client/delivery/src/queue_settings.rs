//! A queue's settings, which are configs of its group: their names, ranges and defaults.

use std::{collections::BTreeMap, time::Duration};

use busbar_proto::{Reason, Refusal, TopicName, limits};

use crate::{outage, state::WAIT_MAX, window::LEASE_MIN};

pub const KEY_ORDER: &str = "busbar.key.order";
pub const LEASE: &str = "share.record.lock.duration.ms";
pub const DELIVERIES: &str = "share.delivery.count.limit";
pub const OUTAGE_GRACE: &str = "busbar.outage.grace.ms";
pub const BACKOFF: &str = "busbar.backoff.ms";
pub const BACKOFF_MAX: &str = "busbar.backoff.max.ms";
pub const WINDOW: &str = "share.partition.max.record.locks";
pub const START: &str = "share.auto.offset.reset";
pub const ISOLATION: &str = "share.isolation.level";
pub const RENEWAL: &str = "share.renew.acknowledge.enable";
pub const HEARTBEAT_INTERVAL: &str = "share.heartbeat.interval.ms";
pub const SESSION_TIMEOUT: &str = "share.session.timeout.ms";
pub const DEAD_LETTER_TOPIC: &str = "errors.deadletterqueue.topic.name";
pub const DEAD_LETTER_COPY: &str = "errors.deadletterqueue.copy.record.enable";
pub const DEAD_LETTER_EXPIRED: &str = "busbar.dead.letter.expired";

/// In [`DEAD_LETTER_TOPIC`], this stands for the record's topic.
pub const TOPIC_PLACEHOLDER: &str = "{topic}";
pub const DEFAULT_DEAD_LETTER_TOPIC: &str = "{topic}.dlq";

/// The records of a partition that are leased at once, unless [`WINDOW`] sets fewer. A fast worker leases half of them
/// ahead, and must leave some to the others.
pub const LEASES_MAX: u64 = 10_000;
const TIME_MS_MAX: u64 = WAIT_MAX.as_millis() as u64;
/// The backoff of native workers, as in a consumer group. Kafka's clients expect none.
pub const DEFAULT_BACKOFF: Duration = Duration::from_millis(200);

/// The values that a setting takes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Flag,
    Number { min: u64, max: u64 },
    Isolation,
    Start,
    Topic,
}

/// One setting.
#[derive(Clone, Copy, Debug)]
pub struct Key {
    pub name: &'static str,
    pub kind: Kind,
    /// As Kafka's clients see it.
    pub default: &'static str,
    pub doc: &'static str,
}

const fn key(name: &'static str, kind: Kind, default: &'static str, doc: &'static str) -> Key {
    Key { name, kind, default, doc }
}

const fn number(min: u64, max: u64) -> Kind {
    Kind::Number { min, max }
}

pub const KEYS: &[Key] = &[
    key(KEY_ORDER, Kind::Flag, "false", "A record is leased only once the previous one with its key is done."),
    key(LEASE, number(LEASE_MIN.as_millis() as u64, TIME_MS_MAX), "30000", "How long a worker may hold a record."),
    key(DELIVERIES, number(0, 1_000_000), "5", "The deliveries after which a record is given up; 0 means no limit."),
    key(
        OUTAGE_GRACE,
        number(0, TIME_MS_MAX),
        "300000",
        "How long an outage makes no dead letters; 0 means off. A delivery limit or a window turns the default off.",
    ),
    key(BACKOFF, number(0, TIME_MS_MAX), "0", "The delay before the first redelivery. It doubles with each one."),
    key(BACKOFF_MAX, number(1, TIME_MS_MAX), "60000", "The longest delay before a redelivery."),
    key(
        WINDOW,
        number(1, LEASES_MAX),
        "10000",
        "The records of a partition that are leased. If set, those in a backoff count.",
    ),
    key(START, Kind::Start, "latest", "Where the queue starts in a partition without an offset."),
    key(ISOLATION, Kind::Isolation, "read_committed", "Whether workers get records of open and aborted transactions."),
    key(RENEWAL, Kind::Flag, "true", "Whether workers may extend their leases."),
    key(HEARTBEAT_INTERVAL, number(100, 60_000), "5000", "The time between a worker's heartbeats."),
    key(
        SESSION_TIMEOUT,
        number(limits::SESSION_TIMEOUT_MS_MIN, limits::SESSION_TIMEOUT_MS_MAX),
        "45000",
        "How long a silent worker stays listed.",
    ),
    key(
        DEAD_LETTER_TOPIC,
        Kind::Topic,
        DEFAULT_DEAD_LETTER_TOPIC,
        "Where records go that are given up. Empty drops them.",
    ),
    key(DEAD_LETTER_COPY, Kind::Flag, "true", "Whether a dead letter has the record's key, value and headers."),
    key(DEAD_LETTER_EXPIRED, Kind::Flag, "false", "Whether a record that expires becomes a dead letter."),
];

impl Key {
    pub fn find(name: &str) -> Option<&'static Self> {
        KEYS.iter().find(|key| key.name == name)
    }

    /// The form in which a value is stored.
    ///
    /// # Errors
    /// `INVALID_ARGUMENT`, with the values that it takes.
    pub fn check(&self, text: &str) -> Result<String, Refusal> {
        let text = text.trim();
        let lower = text.to_ascii_lowercase();
        let (stored, rule) = match self.kind {
            Kind::Flag => (lower.parse::<bool>().ok().map(|_| lower), "true or false".to_owned()),
            Kind::Number { min, max } => {
                let number = text.parse::<u64>().ok().filter(|number| (min..=max).contains(number));
                (number.map(|number| number.to_string()), format!("a number from {min} to {max}"))
            }
            Kind::Isolation => {
                let is_valid = matches!(&*lower, "read_committed" | "read_uncommitted");
                (is_valid.then_some(lower), "read_committed or read_uncommitted".to_owned())
            }
            Kind::Start => {
                let rule = "earliest, latest, or a duration such as by_duration:PT1H".to_owned();
                (Start::parse(text).map(|_| text.to_owned()), rule)
            }
            Kind::Topic => {
                let is_valid = text.is_empty() || text.replace(TOPIC_PLACEHOLDER, "t").parse::<TopicName>().is_ok();
                let is_valid = is_valid && text != TOPIC_PLACEHOLDER && text.len() <= limits::TOPIC_NAME_BYTES_MAX;
                (
                    is_valid.then(|| text.to_owned()),
                    format!("another topic, such as {DEFAULT_DEAD_LETTER_TOPIC}, or empty"),
                )
            }
        };

        stored.ok_or_else(|| {
            let shown = text[..text.floor_char_boundary(100)].escape_debug();
            Refusal::new(Reason::InvalidArgument, format!("{} is '{shown}': it must be {rule}", self.name))
        })
    }
}

/// Where a queue starts in a partition without an offset.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Start {
    Earliest,
    Latest,
    /// At this time, in milliseconds since the Unix epoch.
    Time(i64),
    /// This long before the first request.
    Ago(Duration),
    /// Like `Earliest`, but the queue's setting does not override it. For a topic that a pattern has matched later.
    FirstRecord,
}

impl Start {
    fn parse(text: &str) -> Option<Self> {
        match &*Some(text).filter(|text| text.len() <= 64)?.to_ascii_lowercase() {
            "earliest" => Some(Self::Earliest),
            "latest" => Some(Self::Latest),
            other => iso_duration(other.strip_prefix("by_duration:p")?).map(Self::Ago),
        }
    }
}

/// The part of an ISO 8601 duration after the `P`, in lower case: days, and after a `T` hours, minutes and seconds.
fn iso_duration(text: &str) -> Option<Duration> {
    if text.is_empty() || text.ends_with('t') {
        return None;
    }

    let (mut date, mut time) = text.split_once('t').unwrap_or((text, ""));
    let mut seconds = 0.0;
    seconds += take_amount(&mut date, 'd')? * 86_400.0;
    seconds += take_amount(&mut time, 'h')? * 3_600.0;
    seconds += take_amount(&mut time, 'm')? * 60.0;
    seconds += take_amount(&mut time, 's')?;

    if !date.is_empty() || !time.is_empty() {
        return None;
    }
    Duration::try_from_secs_f64(seconds).ok()
}

/// Removes a number and its `unit` from the front of `text`. Zero if the unit is absent; `None` for an invalid number.
fn take_amount(text: &mut &str, unit: char) -> Option<f64> {
    let Some((number, rest)) = text.split_once(unit) else { return Some(0.0) };
    *text = rest;
    number.parse::<f64>().ok().filter(|number| *number >= 0.0)
}

/// The values of one queue's settings, by name. Each has passed [`Key::check`].
#[derive(Clone, Copy)]
pub struct Values<'a>(pub Option<&'a BTreeMap<String, String>>);

impl<'a> Values<'a> {
    /// A setting's value, unless it has its default.
    pub fn get(self, name: &str) -> Option<&'a str> {
        self.0?.get(name).map(String::as_str)
    }

    pub fn text(self, name: &str) -> &'a str {
        self.get(name).or_else(|| Some(Key::find(name)?.default)).unwrap_or_default()
    }

    pub fn number(self, name: &str) -> u64 {
        self.text(name).parse().unwrap_or_default()
    }

    pub fn time(self, name: &str) -> Duration {
        Duration::from_millis(self.number(name))
    }

    pub fn flag(self, name: &str) -> bool {
        self.text(name) == "true"
    }

    /// The window, if a user has set one.
    pub fn window(self) -> Option<u64> {
        self.get(WINDOW).map(|_| self.number(WINDOW))
    }

    pub fn session_timeout(self) -> Duration {
        self.time(SESSION_TIMEOUT)
    }

    pub fn heartbeat_interval(self) -> Duration {
        self.time(HEARTBEAT_INTERVAL).min(self.session_timeout() / 3)
    }

    pub fn start(self) -> Option<Start> {
        Start::parse(self.get(START)?)
    }

    /// The first and the longest backoff, without any policy. Only a cap that a user has set can be below the base.
    pub fn backoff_base_and_cap(self, is_native: bool) -> (Duration, Duration) {
        let is_native_default = self.get(BACKOFF).is_none() && is_native;
        let base = if is_native_default { DEFAULT_BACKOFF } else { self.time(BACKOFF) };
        let cap = self.time(BACKOFF_MAX);
        if self.get(BACKOFF_MAX).is_some() { (base, cap) } else { (base, cap.max(base)) }
    }

    /// The choices of the user that decide whether failures during a short outage use up deliveries, without any policy.
    pub fn outage_choices(self) -> outage::Choices {
        outage::Choices {
            grace: self.get(OUTAGE_GRACE).map(|_| self.time(OUTAGE_GRACE)),
            has_limit: self.get(DELIVERIES).or(self.get(WINDOW)).is_some(),
            has_breaker: false,
        }
    }
}

/// The dead-letter topic that a value of [`DEAD_LETTER_TOPIC`] gives the records of `topic`.
pub fn dead_letter_topic(setting: &str, topic: &str) -> Option<String> {
    (!setting.is_empty()).then(|| setting.replace(TOPIC_PLACEHOLDER, topic))
}

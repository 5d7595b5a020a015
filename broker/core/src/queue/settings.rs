//! A queue's settings, which are configs of its group, and the rules of a lease: policy over setting over default.
//!
//! Invariant: no policy makes a queue drop a record that its settings would have delivered again.

use std::{sync::Arc, time::Duration};

use busbar_delivery::{
    breaker::BreakerSettings,
    outage,
    state::WAIT_MAX,
    window::{BackoffPolicy, Expired, LEASE_MIN},
};
use busbar_machine::catalog::{EntityConfigs, QueueTexts, Requester};
use busbar_proto::{
    GroupName, Reason, Refusal, TopicName, limits,
    policy::{ActivePolicy, FaultTarget, Percent, Period, PolicyRef, PolicySet, Scope},
};

use super::WorkerKind;
use crate::partition::reader::Isolation;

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
/// The principal that last widened what dead letters copy. Brokers store this key and the next two; users can't set them.
pub(crate) const DEAD_LETTER_PRINCIPAL: &str = "busbar.dead.letter.principal";
/// The roles that this principal had then, as a JSON list. Absent if it had none, or chose below level 13.
pub(crate) const DEAD_LETTER_ROLES: &str = "busbar.dead.letter.roles";
/// With a topic's name after it: the dead-letter topic to which that principal was allowed to copy its records.
pub(crate) const DEAD_LETTER_APPROVAL: &str = "busbar.dead.letter.approved.";
/// Present if a user has set the default dead-letter topic. Below feature level 10 workers stored the same value.
pub(crate) const DEAD_LETTER_CHOSEN: &str = "busbar.dead.letter.chosen";
/// In [`DEAD_LETTER_TOPIC`], this stands for the record's topic.
const TOPIC_PLACEHOLDER: &str = "{topic}";
pub(crate) const DEFAULT_DEAD_LETTER_TOPIC: &str = "{topic}.dlq";

const WINDOW_MAX: u64 = 10_000;
/// The records of a partition that are leased at once, without a window and key order.
const LEASES_MAX: usize = 2_000;
const TIME_MS_MAX: u64 = WAIT_MAX.as_millis() as u64;
/// The backoff of native workers, as in a consumer group. Kafka's clients expect none.
const DEFAULT_BACKOFF: Duration = Duration::from_millis(200);

/// Whether a queue has only the configs that brokers store by themselves. Such configs are deleted with the queue.
pub(crate) fn are_implicit(texts: &QueueTexts) -> bool {
    texts.iter().all(|(name, text)| match name.as_str() {
        DEAD_LETTER_TOPIC => text == DEFAULT_DEAD_LETTER_TOPIC,
        DEAD_LETTER_PRINCIPAL | DEAD_LETTER_ROLES => true,
        other => other.starts_with(DEAD_LETTER_APPROVAL),
    })
}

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
        number(1, WINDOW_MAX),
        "2000",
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

/// A principal on whose behalf a node acts by itself, with the roles that it had in its request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Actor {
    pub(crate) principal: Arc<str>,
    pub(crate) roles: Arc<[String]>,
}

impl Actor {
    /// Only the rules for its name, its roles and all hosts apply.
    pub(crate) fn requester(&self) -> Requester<'_> {
        Requester { roles: &self.roles, ..Requester::from(&*self.principal) }
    }
}

/// Where dead letters go.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct DeadLetterTarget {
    pub(crate) topic: String,
    /// Who has chosen the topic, or what dead letters copy. `None` if nobody has.
    pub(crate) chooser: Option<Actor>,
    /// That principal's rights for this source and target have been confirmed.
    pub(crate) is_approved: bool,
}

/// The settings of one queue.
#[derive(Clone, Copy)]
pub struct Settings<'a>(Option<&'a QueueTexts>);

impl<'a> Settings<'a> {
    pub fn of(configs: &'a EntityConfigs, group: &GroupName) -> Self {
        Self(configs.queues().get(group.as_str()))
    }

    /// A setting's value, unless it has its default.
    pub fn get(self, name: &str) -> Option<&'a str> {
        self.0?.get(name).map(String::as_str)
    }

    pub(crate) fn text(self, name: &str) -> &'a str {
        self.get(name).or_else(|| Some(Key::find(name)?.default)).unwrap_or_default()
    }

    fn number(self, name: &str) -> u64 {
        self.text(name).parse().unwrap_or_default()
    }

    fn time(self, name: &str) -> Duration {
        Duration::from_millis(self.number(name))
    }

    pub fn flag(self, name: &str) -> bool {
        self.text(name) == "true"
    }

    pub fn session_timeout(self) -> Duration {
        self.time(SESSION_TIMEOUT)
    }

    pub fn heartbeat_interval(self) -> Duration {
        self.time(HEARTBEAT_INTERVAL).min(self.session_timeout() / 3)
    }

    pub(crate) fn start(self) -> Option<Start> {
        Start::parse(self.get(START)?)
    }

    pub(crate) fn dead_letters(self, topic: &str) -> Option<DeadLetterTarget> {
        let approved = self.get(&format!("{DEAD_LETTER_APPROVAL}{topic}"));
        let topic = dead_letter_topic(self.text(DEAD_LETTER_TOPIC), topic)?;
        Some(DeadLetterTarget { is_approved: approved == Some(&topic), topic, chooser: self.chooser() })
    }

    /// Who has chosen the dead-letter topic, or what dead letters copy.
    pub(crate) fn chooser(self) -> Option<Actor> {
        let principal = self.get(DEAD_LETTER_PRINCIPAL)?.into();
        let roles: Vec<String> = serde_json::from_str(self.get(DEAD_LETTER_ROLES).unwrap_or("[]")).ok()?;
        Some(Actor { principal, roles: roles.into() })
    }

    /// The names of the stored approvals.
    pub(crate) fn approvals(self) -> impl Iterator<Item = &'a String> {
        self.0.into_iter().flat_map(QueueTexts::keys).filter(|name| name.starts_with(DEAD_LETTER_APPROVAL))
    }

    /// What holds for all workers in a partition of `topic`.
    pub(crate) fn of_partition(self, topic: &str) -> PartitionSettings {
        PartitionSettings {
            by_key: self.flag(KEY_ORDER),
            window: self.get(WINDOW).map(|_| self.number(WINDOW) as usize),
            isolation: match self.text(ISOLATION) {
                "read_uncommitted" => Isolation::Uncommitted,
                _ => Isolation::Committed,
            },
            expired: if self.flag(DEAD_LETTER_EXPIRED) { Expired::DeadLetter } else { Expired::Drop },
            dead_letters: self.dead_letters(topic),
            copies_record: self.flag(DEAD_LETTER_COPY),
        }
    }

    /// The first and the longest backoff, without any policy. Only a cap that a user has set can be below the base.
    fn backoff_base_and_cap(self, kind: WorkerKind) -> (Duration, Duration) {
        let is_native_default = self.get(BACKOFF).is_none() && kind == WorkerKind::Native;
        let base = if is_native_default { DEFAULT_BACKOFF } else { self.time(BACKOFF) };
        let cap = self.time(BACKOFF_MAX);
        if self.get(BACKOFF_MAX).is_some() { (base, cap) } else { (base, cap.max(base)) }
    }

    /// The rules for the leases of one worker: the settings, overridden by the policies that select `scope`.
    pub(crate) fn rules(self, policies: &PolicySet, scope: Scope<'_>, kind: WorkerKind) -> Rules {
        let (base, cap) = self.backoff_base_and_cap(kind);
        let mut rules = Rules {
            lease: self.time(LEASE),
            deliveries_max: limit(self.number(DELIVERIES) as u32),
            deliveries_policy: None,
            backoff: BackoffPolicy { base: base.min(cap), cap },
            breaker: None,
            outage: None,
            retry_budget: None,
            fault: None,
            is_group_paused: scope.group.is_some_and(|group| policies.pause_of(group).is_some()),
            principal: scope.principal.into(),
            roles: Arc::default(),
            kind,
        };

        if let Some((section, active)) = policies.find(scope, |policy| policy.redelivery.as_ref()) {
            // Without a dead-letter topic, a policy's lower limit would drop records, so that limit is ignored.
            let is_safe = |max: &u32| *max >= rules.deliveries_max || self.dead_letters(scope.topic).is_some();
            if let Some(max) = section.max_deliveries.map(limit).filter(is_safe) {
                rules.deliveries_max = max;
                rules.deliveries_policy = Some(active.id.clone());
            }

            rules.lease = section.lease.map_or(rules.lease, |lease| bounded(lease).max(LEASE_MIN));
            let policy_base = section.backoff.map_or(base, bounded);
            let policy_cap = section.backoff_max.map_or(cap.max(policy_base), bounded);
            rules.backoff = BackoffPolicy { base: policy_base.min(policy_cap), cap: policy_cap };
            rules.retry_budget = section.budget_percent.map(|percent| (percent, active.id.clone()));
        }

        let fault =
            policies.find(scope, |it| it.fault.as_ref().filter(|fault| fault.acts_on(it, FaultTarget::Delivery)));
        rules.fault = fault.map(|(_, active)| active.clone());
        rules.breaker = breaker_of(policies, scope);

        // These choices of the user decide whether failures during a short outage use up deliveries.
        let choices = outage::Choices {
            grace: self.get(OUTAGE_GRACE).map(|_| self.time(OUTAGE_GRACE)),
            has_limit: self.get(DELIVERIES).or(self.get(WINDOW)).is_some() || rules.deliveries_policy.is_some(),
            has_breaker: rules.breaker.is_some(),
        };

        rules.outage = choices.rule();
        rules
    }
}

/// The circuit breaker that a policy sets for `scope`, and that policy.
fn breaker_of(policies: &PolicySet, scope: Scope<'_>) -> Option<(BreakerSettings, PolicyRef)> {
    let (section, active) = policies.find(scope, |policy| policy.breaker.as_ref())?;
    let defaults = BreakerSettings::default();
    let failures = section.failures.unwrap_or(defaults.failures);
    let open_for = section.open_for.map_or(defaults.open_for, bounded);
    Some((BreakerSettings { failures, open_for }, active.id.clone()))
}

fn bounded(period: Period) -> Duration {
    period.get().min(WAIT_MAX)
}

/// The dead-letter topic that a value of [`DEAD_LETTER_TOPIC`] gives the records of `topic`.
pub(crate) fn dead_letter_topic(setting: &str, topic: &str) -> Option<String> {
    (!setting.is_empty()).then(|| setting.replace(TOPIC_PLACEHOLDER, topic))
}

/// Whether the settings of some queue name this topic for its dead letters.
pub(crate) fn is_chosen_for_dead_letters(configs: &EntityConfigs, topic: &str) -> bool {
    configs.queues().values().filter_map(|texts| texts.get(DEAD_LETTER_TOPIC)).any(|setting| {
        match setting.split_once(TOPIC_PLACEHOLDER).zip(setting.rsplit_once(TOPIC_PLACEHOLDER)) {
            Some(((prefix, _), (_, suffix))) => topic.starts_with(prefix) && topic.ends_with(suffix),
            None => setting == topic,
        }
    })
}

/// The names of the topics for which a queue's template, such as `failed-{topic}`, expands to `topic`.
pub(crate) fn dead_letter_origins<'a>(configs: &'a EntityConfigs, topic: &'a str) -> impl Iterator<Item = &'a str> {
    configs.queues().values().filter_map(move |texts| {
        let (prefix, suffix) = texts.get(DEAD_LETTER_TOPIC)?.split_once(TOPIC_PLACEHOLDER)?;
        topic.strip_prefix(prefix)?.strip_suffix(suffix)
    })
}

pub(crate) fn default_dead_letter_topic(topic: &str) -> String {
    DEFAULT_DEAD_LETTER_TOPIC.replace(TOPIC_PLACEHOLDER, topic)
}

fn limit(deliveries: u32) -> u32 {
    if deliveries == 0 { u32::MAX } else { deliveries }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct PartitionSettings {
    pub(crate) by_key: bool,
    /// The most jobs apart from postponed ones, if a user has set a limit.
    pub(crate) window: Option<usize>,
    pub(crate) isolation: Isolation,
    pub(crate) expired: Expired,
    pub(crate) dead_letters: Option<DeadLetterTarget>,
    pub(crate) copies_record: bool,
}

impl PartitionSettings {
    pub(super) fn leases_max(&self) -> usize {
        self.window.unwrap_or(if self.by_key { WINDOW_MAX as usize } else { LEASES_MAX })
    }
}

/// How records are leased and redelivered. Policies select by principal, so workers may have different rules.
#[derive(Clone, Debug)]
pub(crate) struct Rules {
    pub(crate) lease: Duration,
    pub(crate) deliveries_max: u32,
    pub(crate) deliveries_policy: Option<PolicyRef>,
    /// A base of zero means no delay.
    pub(crate) backoff: BackoffPolicy,
    pub(crate) breaker: Option<(BreakerSettings, PolicyRef)>,
    /// `None` if the rule for short outages is off.
    pub(crate) outage: Option<outage::Rule>,
    pub(crate) retry_budget: Option<(Percent, PolicyRef)>,
    /// A policy whose faults act on deliveries until they expire.
    pub(crate) fault: Option<Arc<ActivePolicy>>,
    /// A policy pauses the whole queue. Running leases can still be extended and settled.
    pub(crate) is_group_paused: bool,
    /// Whose rules these are.
    pub(crate) principal: Arc<str>,
    /// The worker's roles. Only the rules of a request have them.
    pub(crate) roles: Arc<[String]>,
    pub(crate) kind: WorkerKind,
}

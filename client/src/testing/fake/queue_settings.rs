//! The settings of a queue that the fake honours, with the broker's names, ranges and defaults.

use std::{collections::BTreeMap, ops::RangeInclusive, time::Duration};

use busbar_delivery::{
    outage,
    state::WAIT_MAX,
    window::{BackoffPolicy, LEASE_MIN},
};
use busbar_proto::{Reason, Refusal, TopicName, ops};

use super::access::unsupported;

const KEY_ORDER: &str = "busbar.key.order";
const LEASE: &str = "share.record.lock.duration.ms";
const DELIVERIES: &str = "share.delivery.count.limit";
const OUTAGE_GRACE: &str = "busbar.outage.grace.ms";
const BACKOFF: &str = "busbar.backoff.ms";
const BACKOFF_MAX: &str = "busbar.backoff.max.ms";
const WINDOW: &str = "share.partition.max.record.locks";
const START: &str = "share.auto.offset.reset";
const DEAD_LETTER_TOPIC: &str = "errors.deadletterqueue.topic.name";
const DEAD_LETTER_EXPIRED: &str = "busbar.dead.letter.expired";
const NAMES: [&str; 10] = [
    KEY_ORDER,
    LEASE,
    DELIVERIES,
    OUTAGE_GRACE,
    BACKOFF,
    BACKOFF_MAX,
    WINDOW,
    START,
    DEAD_LETTER_TOPIC,
    DEAD_LETTER_EXPIRED,
];

const DEFAULT_DEAD_LETTER_TOPIC: &str = "{topic}.dlq";
const TIME_MS_MAX: u64 = WAIT_MAX.as_millis() as u64;
const WINDOW_MAX: u64 = 10_000;

/// The values that are not the defaults. Each is valid.
#[derive(Clone, Default)]
pub(super) struct QueueSettings(BTreeMap<String, String>);

/// How the jobs of a partition are leased.
#[derive(Clone, Copy)]
pub(super) struct Rules {
    pub(super) lease: Duration,
    pub(super) backoff: BackoffPolicy,
    pub(super) outage: Option<outage::Rule>,
    /// 0 means no limit.
    pub(super) deliveries_max: u32,
    pub(super) leases_max: u64,
    pub(super) by_key: bool,
    /// A job that expires becomes a dead letter.
    pub(super) keeps_expired: bool,
}

impl QueueSettings {
    pub(super) fn list(&self) -> Vec<ops::QueueSetting> {
        let setting = |name: &str| {
            let mut setting = ops::QueueSetting::default();
            name.clone_into(&mut setting.name);
            setting.value = self.0.get(name).cloned();
            setting
        };
        NAMES.map(setting).into()
    }

    /// Makes all changes or none.
    pub(super) fn change(&mut self, changes: Vec<ops::QueueSetting>) -> Result<(), Refusal> {
        changes.iter().try_for_each(|change| check(&change.name, change.value.as_deref()))?;
        for change in changes {
            match change.value {
                Some(value) => self.0.insert(change.name, value),
                None => self.0.remove(&change.name),
            };
        }
        Ok(())
    }

    /// `None` if the records of `topic` are dropped when they are given up.
    pub(super) fn dead_letter_topic(&self, topic: &str) -> Option<String> {
        let setting = self.0.get(DEAD_LETTER_TOPIC).map_or(DEFAULT_DEAD_LETTER_TOPIC, String::as_str);
        (!setting.is_empty()).then(|| setting.replace("{topic}", topic))
    }

    pub(super) fn start(&self) -> Option<ops::QueueStart> {
        self.0
            .get(START)
            .map(|start| if start == "earliest" { ops::QueueStart::Earliest } else { ops::QueueStart::Latest })
    }

    pub(super) fn rules(&self) -> Rules {
        let number = |name: &str| self.0.get(name).and_then(|text| text.parse::<u64>().ok());
        let flag = |name: &str| self.0.get(name).is_some_and(|text| text == "true");
        let base_ms = number(BACKOFF).unwrap_or(200);
        let cap_ms = number(BACKOFF_MAX).unwrap_or(base_ms.max(60_000));

        let outage = outage::Choices {
            grace: number(OUTAGE_GRACE).map(Duration::from_millis),
            has_limit: self.0.contains_key(DELIVERIES) || self.0.contains_key(WINDOW),
            has_breaker: false,
        };

        Rules {
            lease: Duration::from_millis(number(LEASE).unwrap_or(30_000)),
            backoff: BackoffPolicy { base: Duration::from_millis(base_ms), cap: Duration::from_millis(cap_ms) },
            outage: outage.rule(),
            deliveries_max: number(DELIVERIES).unwrap_or(5) as u32,
            leases_max: number(WINDOW).unwrap_or(if flag(KEY_ORDER) { WINDOW_MAX } else { 2_000 }),
            by_key: flag(KEY_ORDER),
            keeps_expired: flag(DEAD_LETTER_EXPIRED),
        }
    }
}

fn check(name: &str, value: Option<&str>) -> Result<(), Refusal> {
    if !NAMES.contains(&name) {
        return Err(unsupported(&format!("the queue setting {name:?}")));
    }

    let Some(value) = value else { return Ok(()) };
    let is_in = |range: RangeInclusive<u64>| value.parse().is_ok_and(|number| range.contains(&number));
    let is_valid = match name {
        LEASE => is_in(LEASE_MIN.as_millis() as u64..=TIME_MS_MAX),
        DELIVERIES => is_in(0..=1_000_000),
        BACKOFF | OUTAGE_GRACE => is_in(0..=TIME_MS_MAX),
        BACKOFF_MAX => is_in(1..=TIME_MS_MAX),
        WINDOW => is_in(1..=WINDOW_MAX),
        START if value.starts_with("by_duration:") => return Err(unsupported("a start by duration")),
        START => matches!(value, "earliest" | "latest"),
        DEAD_LETTER_TOPIC => {
            value.is_empty() || (value != "{topic}" && value.replace("{topic}", "t").parse::<TopicName>().is_ok())
        }
        _ => matches!(value, "true" | "false"),
    };
    if is_valid { Ok(()) } else { Err(Refusal::new(Reason::InvalidArgument, format!("{name} can't be {value:?}"))) }
}

//! The settings of a queue that the fake honours.

use std::{collections::BTreeMap, time::Duration};

use busbar_delivery::{
    outage,
    queue_settings::{self as names, KEYS, Key, Values},
    window::BackoffPolicy,
};
use busbar_proto::{Refusal, ops};

use super::access::unsupported;

const UNSUPPORTED: [&str; 5] =
    [names::ISOLATION, names::RENEWAL, names::HEARTBEAT_INTERVAL, names::SESSION_TIMEOUT, names::DEAD_LETTER_COPY];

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
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn list(&self) -> Vec<ops::QueueSetting> {
        let setting = |name: &str| {
            let mut setting = ops::QueueSetting::default();
            name.clone_into(&mut setting.name);
            setting.value = self.0.get(name).cloned();
            setting
        };
        KEYS.iter().map(|key| key.name).filter(|name| !UNSUPPORTED.contains(name)).map(setting).collect()
    }

    /// Makes all changes or none.
    pub(super) fn change(&mut self, changes: Vec<ops::QueueSetting>) -> Result<(), Refusal> {
        let mut changed = self.0.clone();
        for change in changes {
            let key = Key::find(&change.name).filter(|key| !UNSUPPORTED.contains(&key.name));
            let key = key.ok_or_else(|| unsupported(&format!("the queue setting {:?}", change.name)))?;
            match change.value {
                Some(value) => changed.insert(change.name, key.check(&value)?),
                None => changed.remove(&change.name),
            };
        }
        if let Some(names::Start::Ago(_)) = Values(Some(&changed)).start() {
            return Err(unsupported("a start by duration"));
        }
        self.0 = changed;
        Ok(())
    }

    fn values(&self) -> Values<'_> {
        Values(Some(&self.0))
    }

    /// `None` if the records of `topic` are dropped when they are given up.
    pub(super) fn dead_letter_topic(&self, topic: &str) -> Option<String> {
        names::dead_letter_topic(self.values().text(names::DEAD_LETTER_TOPIC), topic)
    }

    pub(super) fn start(&self) -> Option<ops::QueueStart> {
        let is_earliest = self.values().start()? == names::Start::Earliest;
        Some(if is_earliest { ops::QueueStart::Earliest } else { ops::QueueStart::Latest })
    }

    pub(super) fn rules(&self) -> Rules {
        let values = self.values();
        let by_key = values.flag(names::KEY_ORDER);
        let (base, cap) = values.backoff_base_and_cap(true);
        Rules {
            lease: values.time(names::LEASE),
            backoff: BackoffPolicy { base, cap },
            outage: values.outage_choices().rule(),
            deliveries_max: values.number(names::DELIVERIES) as u32,
            leases_max: values.window().unwrap_or(names::LEASES_MAX),
            by_key,
            keeps_expired: values.flag(names::DEAD_LETTER_EXPIRED),
        }
    }
}

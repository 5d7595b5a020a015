//! A queue's settings in the catalog, and the rules of a lease: policy over setting over default.
//!
//! Invariant: no policy makes a queue drop a record that its settings would have delivered again.

use std::{ops::Deref, sync::Arc, time::Duration};

pub use busbar_delivery::queue_settings::*;
use busbar_delivery::{
    breaker::BreakerSettings,
    outage,
    state::WAIT_MAX,
    window::{BackoffPolicy, Expired, LEASE_MIN},
};
pub(crate) use busbar_machine::catalog::DEAD_LETTER_APPROVAL;
use busbar_machine::catalog::{EntityConfigs, QueueTexts, Requester};
use busbar_proto::{
    GroupName,
    policy::{ActivePolicy, FaultTarget, Percent, Period, PolicyRef, PolicySet, Scope},
};

use super::WorkerKind;
use crate::partition::reader::Isolation;

/// The principal that last widened what dead letters copy. Brokers store this key, the next and the approvals; users can't set them.
pub(crate) const DEAD_LETTER_PRINCIPAL: &str = "busbar.dead.letter.principal";
/// The roles that this principal had then, as a JSON list. Absent if it had none, or chose below level 13.
pub(crate) const DEAD_LETTER_ROLES: &str = "busbar.dead.letter.roles";
/// Present if a user has set the default dead-letter topic. Below feature level 10 workers stored the same value.
pub(crate) const DEAD_LETTER_CHOSEN: &str = "busbar.dead.letter.chosen";

/// Whether a queue has only the configs that brokers store by themselves. Such configs are deleted with the queue.
pub(crate) fn are_implicit(texts: &QueueTexts) -> bool {
    texts.iter().all(|(name, text)| match name.as_str() {
        DEAD_LETTER_TOPIC => text == DEFAULT_DEAD_LETTER_TOPIC,
        DEAD_LETTER_PRINCIPAL | DEAD_LETTER_ROLES => true,
        other => other.starts_with(DEAD_LETTER_APPROVAL),
    })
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
pub struct Settings<'a>(Values<'a>);

impl<'a> Deref for Settings<'a> {
    type Target = Values<'a>;

    fn deref(&self) -> &Values<'a> {
        &self.0
    }
}

impl<'a> Settings<'a> {
    pub fn of(configs: &'a EntityConfigs, group: &GroupName) -> Self {
        Self(Values(configs.queues().get(group.as_str())))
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
        let Values(texts) = self.0;
        texts.into_iter().flat_map(QueueTexts::keys).filter(|name| name.starts_with(DEAD_LETTER_APPROVAL))
    }

    /// What holds for all workers in a partition of `topic`.
    pub(crate) fn of_partition(self, topic: &str) -> PartitionSettings {
        PartitionSettings {
            by_key: self.flag(KEY_ORDER),
            window: self.window().map(|records| records as usize),
            isolation: match self.text(ISOLATION) {
                "read_uncommitted" => Isolation::Uncommitted,
                _ => Isolation::Committed,
            },
            expired: if self.flag(DEAD_LETTER_EXPIRED) { Expired::DeadLetter } else { Expired::Drop },
            dead_letters: self.dead_letters(topic),
            copies_record: self.flag(DEAD_LETTER_COPY),
        }
    }

    /// The rules for the leases of one worker: the settings, overridden by the policies that select `scope`.
    pub(crate) fn rules(self, policies: &PolicySet, scope: Scope<'_>, kind: WorkerKind) -> Rules {
        let (base, cap) = self.backoff_base_and_cap(kind == WorkerKind::Native);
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

        let mut choices = self.outage_choices();
        choices.has_limit |= rules.deliveries_policy.is_some();
        choices.has_breaker = rules.breaker.is_some();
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
        self.window.unwrap_or(LEASES_MAX as usize)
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

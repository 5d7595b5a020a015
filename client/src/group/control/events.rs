//! Tells the application what policies and the breaker did: through counters, metrics, the log and its callback.
//!
//! Invariant: the callback runs in a task of its own or in `close`, never under a lock of the member.

use std::{collections::VecDeque, fmt, sync::Arc};

use busbar_proto::policy::PolicyRef;
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::settings::DeliverySettings;
use crate::{
    context::metrics,
    group::{callback::Callback, stats::Counters},
};

/// Events that wait for a slow callback. Beyond that the oldest are dropped; the counters stay exact.
const QUEUED_MAX: usize = 1024;

/// What a policy or the breaker did.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum DeliveryAction {
    /// The topic's settings changed to these.
    SettingsChanged(Arc<DeliverySettings>),
    /// The breaker paused the topic's deliveries.
    BreakerOpened,
    /// Deliveries resumed.
    BreakerClosed,
    /// The record was delivered to test whether the handlers work again.
    Probe,
    /// The record was delivered again under a policy's settings for redelivery.
    Redelivered,
    /// The record used up the deliveries that a policy allows, and its dead letter is stored.
    DeadLettered,
    /// An injected fault delayed the record.
    FaultDelay,
    /// An injected fault failed a delivery before it reached the application.
    FaultAbort,
    /// An injected fault delivered the record a second time. Settling that delivery changes nothing.
    FaultDuplicate,
    /// A retry failed and too little has succeeded meanwhile, so failures use up no deliveries for a while; see
    /// [`GroupBuilder::outage_grace`](crate::GroupBuilder::outage_grace).
    OutageDetected,
    /// A handler has reported a dependency as [unavailable](crate::HandlerError::unavailable), with this reason. Each
    /// outage has one such event.
    DependencyUnavailable(Arc<str>),
}

impl DeliveryAction {
    /// The action's name in metrics, spans and JSON.
    pub fn as_str(&self) -> &'static str {
        match self {
            Self::SettingsChanged(_) => "settings_changed",
            Self::BreakerOpened => "breaker_opened",
            Self::BreakerClosed => "breaker_closed",
            Self::Probe => "probe",
            Self::Redelivered => "redelivered",
            Self::DeadLettered => "dead_lettered",
            Self::FaultDelay => "delay",
            Self::FaultAbort => "abort",
            Self::FaultDuplicate => "duplicate",
            Self::OutageDetected => "outage_detected",
            Self::DependencyUnavailable(_) => "dependency_unavailable",
        }
    }
}

/// An action on a topic's deliveries, and the policy that caused it; see
/// [`GroupBuilder::on_event`](crate::GroupBuilder::on_event) and [`Received::events`](crate::Received::events).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct DeliveryEvent {
    /// The topic.
    pub topic: Arc<str>,
    /// The partition and offset of the record, if the action concerns one.
    pub record: Option<(u32, u64)>,
    /// What was done.
    pub action: DeliveryAction,
    /// `None` for an outage, for a breaker that only the code has set, and for a change of settings, which name their
    /// policies.
    pub policy: Option<PolicyRef>,
}

impl fmt::Display for DeliveryEvent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.topic)?;
        if let Some((partition, offset)) = self.record {
            write!(f, "/{partition}/{offset}")?;
        }
        let text = match &self.action {
            DeliveryAction::SettingsChanged(settings) => return write!(f, ": {settings}"),
            DeliveryAction::DependencyUnavailable(reason) => {
                return write!(f, ": a dependency is unavailable; records wait, and use up no deliveries: {reason:?}");
            }
            DeliveryAction::BreakerOpened => "the breaker opened; deliveries pause until a probe succeeds",
            DeliveryAction::BreakerClosed => "the breaker closed; deliveries resume",
            DeliveryAction::Probe => "delivered as a probe",
            DeliveryAction::Redelivered => "delivered again",
            DeliveryAction::DeadLettered => "stored as a dead letter after its last delivery",
            DeliveryAction::FaultDelay => "delayed by an injected fault",
            DeliveryAction::FaultAbort => "an injected fault aborted a delivery",
            DeliveryAction::FaultDuplicate => "duplicated by an injected fault",
            DeliveryAction::OutageDetected => busbar_delivery::outage::NOTICE,
        };
        write!(f, ": {text}")?;
        self.policy.iter().try_for_each(|policy| write!(f, " ({policy})"))
    }
}

/// The events of one delivery for its span, such as `policy a version 1: delay; policy b version 3: probe`.
pub(in crate::group) fn describe(events: &[DeliveryEvent]) -> Option<String> {
    let describe = |event: &DeliveryEvent| Some(format!("{}: {}", event.policy.as_ref()?, event.action.as_str()));
    events.iter().filter_map(describe).reduce(|text, next| format!("{text}; {next}"))
}

/// Reports a member's events.
#[derive(Debug)]
pub(in crate::group) struct EventLog {
    server: Arc<str>,
    group: String,
    counters: Arc<Counters>,
    handler: Option<Callback<DeliveryEvent, ()>>,
    queue: Mutex<VecDeque<DeliveryEvent>>,
    queued: Notify,
}

impl EventLog {
    pub(in crate::group) fn new(
        server: Arc<str>,
        group: String,
        counters: Arc<Counters>,
        handler: Option<Callback<DeliveryEvent, ()>>,
    ) -> Self {
        Self { server, group, counters, handler, queue: Mutex::default(), queued: Notify::new() }
    }

    pub(super) fn report(&self, event: &DeliveryEvent) {
        let Self { group, counters, .. } = self;
        match event.action {
            DeliveryAction::BreakerOpened => counters.breaker_opened.add(1),
            DeliveryAction::Probe => counters.probes.add(1),
            DeliveryAction::FaultDelay => counters.fault_delays.add(1),
            DeliveryAction::FaultAbort => counters.fault_aborts.add(1),
            DeliveryAction::FaultDuplicate => counters.fault_duplicates.add(1),
            _ => {}
        }

        match event.action {
            DeliveryAction::BreakerOpened
            | DeliveryAction::OutageDetected
            | DeliveryAction::DependencyUnavailable(_) => tracing::warn!(group, "{event}"),
            DeliveryAction::BreakerClosed | DeliveryAction::SettingsChanged(_) => tracing::info!(group, "{event}"),
            _ => tracing::debug!(group, "{event}"),
        }
        if let Some(policy) = &event.policy {
            metrics::policy_acted(&self.server, &event.topic, Some(group), policy, event.action.as_str(), 1);
        }

        if self.handler.is_some() {
            let mut queue = self.queue.lock();
            if queue.len() == QUEUED_MAX {
                queue.pop_front();
            }
            queue.push_back(event.clone());
            self.queued.notify_one();
        }
    }

    pub(super) fn count_spared(&self) {
        self.counters.spared.add(1);
    }

    pub(super) fn count_unavailable(&self) {
        self.counters.unavailable.add(1);
    }

    /// Passes the queued events to the callback.
    pub(in crate::group) fn flush(&self) {
        let Some(handler) = &self.handler else { return };
        let events = std::mem::take(&mut *self.queue.lock());
        events.iter().for_each(|event| handler.call_contained(event));
    }

    /// Passes events to the callback until the member stops.
    pub(in crate::group) async fn run(self: Arc<Self>) {
        while self.handler.is_some() {
            self.queued.notified().await;
            self.flush();
        }
    }
}

//! Keeps the settings of a member's topics in line with the cluster's policies and the expiry of their faults.
//!
//! A policy overrides the settings in the application's `code`. A fault's expiry changes no policy, so a timer must
//! notice it.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use busbar_delivery::faults;
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::{events::EventLog, settings::DeliverySettings, topic::TopicControl};
use crate::{cluster::policies::ClientPolicies, group::member::Member};

/// How often the expiry of a fault is checked at least, because the estimate of the brokers' clock may change.
const EXPIRY_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The controls of a member's topics.
#[derive(Debug)]
pub(in crate::group) struct Controls {
    pub(in crate::group) events: Arc<EventLog>,
    code: DeliverySettings,
    topics: Mutex<BTreeMap<String, Arc<TopicControl>>>,
    is_group_paused: AtomicBool,
    /// Wakes the task that leases records for a queue's worker.
    pub(in crate::group) pause_changed: Notify,
}

impl Controls {
    pub(in crate::group) fn new(code: DeliverySettings, events: EventLog, topics: &[String]) -> Self {
        let events = Arc::new(events);
        let control = |topic: &String| Arc::new(TopicControl::new(topic.as_str().into(), code.clone(), events.clone()));
        let topics = topics.iter().map(|topic| (topic.clone(), control(topic))).collect();
        Self {
            events,
            code,
            topics: Mutex::new(topics),
            is_group_paused: AtomicBool::new(false),
            pause_changed: Notify::new(),
        }
    }

    /// Whether a policy pauses the group. The application's own pause is independent of this one.
    pub(in crate::group) fn is_group_paused(&self) -> bool {
        self.is_group_paused.load(Ordering::Acquire)
    }

    /// The control of a topic, if the member reads it.
    pub(in crate::group) fn get(&self, topic: &str) -> Option<Arc<TopicControl>> {
        self.topics.lock().get(topic).cloned()
    }

    /// The control of a topic. A matched topic gets one at its first use, with the current policies.
    pub(in crate::group) fn of(member: &Member, topic: &str) -> Arc<TopicControl> {
        let controls = &member.controls;
        // The policies are read under the lock, so a concurrent `update` either is seen here or finds the control.
        let mut topics = controls.topics.lock();
        if let Some(control) = topics.get(topic) {
            return control.clone();
        }

        let policies = member.cluster.policies.watch().borrow().clone();
        let settings = Self::settings(member, &policies, topic);
        let control = Arc::new(TopicControl::new(topic.into(), settings, controls.events.clone()));
        control.outage.set_paused(controls.is_group_paused(), &member.clock());
        topics.insert(topic.to_owned(), control.clone());
        control
    }

    /// The controls of the member's names and patterns, and of the matched topics that it has used.
    pub(in crate::group) fn all(&self) -> Vec<(String, Arc<TopicControl>)> {
        self.topics.lock().iter().map(|(topic, control)| (topic.clone(), control.clone())).collect()
    }

    /// Forgets the controls of other topics, unless a partition still has them.
    pub(in crate::group) fn retain(&self, is_read: impl Fn(&str) -> bool) {
        self.topics.lock().retain(|topic, control| is_read(topic) || Arc::strong_count(control) > 1);
    }

    fn settings(member: &Member, policies: &ClientPolicies, topic: &str) -> DeliverySettings {
        let scope = policies.scope(topic, Some(&member.options.group));
        let now_ms = member.clock().shared_ms;
        let mut settings = member.controls.code.under(&policies.set, scope, member.dlq.keeps(), now_ms);
        if member.options.is_queue {
            // A queue's worker applies neither faults nor a retry budget itself.
            settings.fault_policy = None;
            settings.retry_budget = None;
            settings.retry_budget_policy = None;
        }
        settings
    }

    /// Applies the current policies. Returns when that must be repeated, because a fault is in force.
    pub(in crate::group) fn update(member: &Member) -> Option<Duration> {
        let policies = member.cluster.policies.watch().borrow().clone();
        let now_ms = member.clock().shared_ms;
        let mut changed = false;
        let mut repeat_after = None;

        for (topic, control) in member.controls.all() {
            let settings = Self::settings(member, &policies, &topic);
            let left = settings.fault_policy.as_deref().map(|active| faults::time_left(active, now_ms));
            repeat_after = repeat_after.into_iter().chain(left).min();
            changed |= control.replace(settings);
        }

        if changed {
            member.partitions().iter().for_each(|owned| owned.refresh_settings());

            // Set after the refresh, so that the member confirms a pause only when no partition delivers.
            let is_paused = policies.set.pause_of(&member.options.group).is_some();
            let was_paused = member.controls.is_group_paused.swap(is_paused, Ordering::AcqRel);
            if was_paused != is_paused {
                Self::note_pause(member);
                member.controls.pause_changed.notify_one();
            }
            member.inbox.wake();
        }
        repeat_after.map(|left| left.min(EXPIRY_CHECK_INTERVAL))
    }

    /// Tells the outage detectors whether a policy or the application has paused the member.
    pub(in crate::group) fn note_pause(member: &Member) {
        let is_paused = member.controls.is_group_paused() || member.is_paused.load(Ordering::Acquire);
        let clock = member.clock();
        member.controls.topics.lock().values().for_each(|control| control.outage.set_paused(is_paused, &clock));
    }

    /// Applies each change until the member stops.
    pub(in crate::group) async fn follow(member: Arc<Member>) {
        let mut policies = member.cluster.policies.watch();
        loop {
            policies.mark_unchanged();
            let repeat_after = Self::update(&member);
            tokio::select! {
                // Fails only when the cluster is dropped, and `member` holds it.
                _ = policies.changed() => {}
                () = crate::time::sleep(repeat_after.unwrap_or_default()), if repeat_after.is_some() => {}
            }
        }
    }
}

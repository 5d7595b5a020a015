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
use crate::group::member::Member;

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
    pub(in crate::group) fn new(code: DeliverySettings, events: EventLog) -> Self {
        Self {
            events: Arc::new(events),
            code,
            topics: Mutex::default(),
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

    pub(in crate::group) fn get_or_add(&self, topic: &str) -> Arc<TopicControl> {
        let new = || Arc::new(TopicControl::new(topic.into(), self.code.clone(), self.events.clone()));
        self.topics.lock().entry(topic.to_owned()).or_insert_with(new).clone()
    }

    /// Applies the current policies. Returns when that must be repeated, because a fault is in force.
    pub(in crate::group) fn update(member: &Member) -> Option<Duration> {
        let policies = member.cluster.policies.watch().borrow().clone();
        let now_ms = member.clock().shared_ms;
        let mut changed = false;
        let mut repeat_after = None;

        for topic in &member.options.topics {
            let scope = policies.scope(topic, Some(&member.options.group));
            let mut settings = member.controls.code.under(&policies.set, scope, member.dlq.keeps(topic), now_ms);
            if member.options.is_queue {
                // A queue's worker applies neither faults nor a retry budget itself.
                settings.fault_policy = None;
                settings.retry_budget = None;
                settings.retry_budget_policy = None;
            }

            let left = settings.fault_policy.as_deref().map(|active| faults::time_left(active, now_ms));
            repeat_after = repeat_after.into_iter().chain(left).min();
            changed |= member.controls.get_or_add(topic).replace(settings);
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
                () = tokio::time::sleep(repeat_after.unwrap_or_default()), if repeat_after.is_some() => {}
            }
        }
    }
}

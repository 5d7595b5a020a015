//! Follows the policies' splits and shadows for one producer, and finds each record's route.
//!
//! Each target of a split or a shadow has its own core.
//!
//! Without a split or a shadow, a record costs one atomic load here. With one, it takes no lock and allocates nothing.
//!
//! Invariant: a target is retired only when no rule and no caller refers to it, and it has no unfinished record.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use arc_swap::ArcSwap;
use busbar_proto::policy::{Percent, SplitTable};
use futures::future::join_all;
use parking_lot::Mutex;
use tokio::sync::watch;

use super::{
    route::{Route, SplitRule},
    shadow::{ShadowQueue, ShadowRule},
    split_history::SplitHistory,
    target::Target,
};
use crate::{
    Reason, Refusal,
    cluster::policies::ClientPolicies,
    producer::{ProducerBuilder, core::Core, outcome::AbortReason, sender::Sender},
    record::{Record, last_header},
    runtime::task::{Kind, RUNTIME_ENDED},
};

/// How long `close` waits for shadow copies after the application's records have their outcomes.
const SHADOW_CLOSE_TIMEOUT: Duration = Duration::from_secs(2);
/// How often targets are checked for retirement.
const RETIRE_INTERVAL: Duration = Duration::from_secs(5);

#[derive(Debug)]
pub(in crate::producer) struct Router {
    pub(in crate::producer) own: Arc<Core>,
    /// The producer's options, for the cores of targets.
    builder: ProducerBuilder,
    has_rules: AtomicBool,
    rules: ArcSwap<Rules>,
    targets: Mutex<Targets>,
    /// Made for the first publish with an idempotency key after each change. Locked before `targets`.
    split_history: Mutex<Option<Arc<SplitHistory>>>,
}

#[derive(Debug, Default)]
struct Rules {
    split: SplitTable<SplitRule>,
    shadow: Option<Arc<ShadowRule>>,
}

/// By topic: the targets of the rules, and those of earlier rules that are not retired yet.
#[derive(Debug, Default)]
struct Targets {
    splits: BTreeMap<String, Arc<Target>>,
    shadows: BTreeMap<String, Arc<ShadowQueue>>,
}

impl Router {
    /// Applies the current policies and starts to follow them.
    pub(in crate::producer) fn start(own: Arc<Core>, builder: ProducerBuilder) -> Arc<Self> {
        let mut policies = own.cluster.policies.watch();
        let (has_rules, rules, targets, split_history) = Default::default();
        let router = Arc::new(Self { own, builder, has_rules, rules, targets, split_history });
        let current = policies.borrow_and_update().clone();
        router.apply(&current);
        router.own.tasks.spawn(Kind::ProducerMaintenance, router.clone().follow(policies));

        let ending = router.clone();
        router.own.tasks.on_runtime_end(move || {
            ending.own.identity.has_runtime_ended.store(true, Ordering::Release);
            ending.abandon(&AbortReason::Denied(Refusal::new(Reason::FailedPrecondition, RUNTIME_ENDED)));
        });
        router
    }

    /// Waits for one attempt to open each split target, so that `try_send` accepts the first record.
    pub(in crate::producer) async fn ready(&self) {
        let targets: Vec<_> = self.targets.lock().splits.values().cloned().collect();
        join_all(targets.iter().map(|target| target.opener.tried())).await;
    }

    /// The record's route under the current rules.
    #[inline]
    pub(in crate::producer) fn route(&self, record: &Record, sender: Sender) -> Route<'_> {
        if !self.has_rules.load(Ordering::Acquire) || self.own.gone.load(Ordering::Acquire) {
            return Route::direct(&self.own, sender);
        }
        let rules = self.rules.load();
        let env = &self.own.cluster.env;
        let split = rules.split.select(record.key.as_deref(), |name| last_header(record, name), || env.random());
        Route::new(&self.own, record, sender, split, self.draw_shadow(&rules))
    }

    /// Offers the shadow a copy of a record that was stored without a [`Route`].
    pub(super) fn copy(&self, record: &Record) {
        if let Some(shadow) = self.draw_shadow(&self.rules.load()) {
            shadow.offer(record.clone(), self.own.cluster.env.unix_ms());
        }
    }

    fn draw_shadow(&self, rules: &Rules) -> Option<Arc<ShadowRule>> {
        rules.shadow.as_ref().filter(|shadow| shadow.percent.includes(self.own.cluster.env.random())).cloned()
    }

    /// The splits by the client's latest policies, which the rules may not have yet.
    pub(super) fn split_history(&self) -> Arc<SplitHistory> {
        let mut cached = self.split_history.lock();
        let policies = self.own.cluster.policies.current();
        let now_ms = || self.own.cluster.time_ms_unless_wrong();
        if let Some(history) = cached.as_ref().filter(|history| history.is_current(&policies, now_ms)) {
            return history.clone();
        }

        let mut targets = self.targets.lock();
        let history = SplitHistory::new(&self.own, policies, now_ms(), |topic| self.split_target(topic, &mut targets));
        cached.insert(Arc::new(history)).clone()
    }

    /// The one target for a topic, which is started if it is missing.
    fn split_target(&self, topic: &str, targets: &mut Targets) -> Arc<Target> {
        let start = || Arc::new(Target::start(self.builder.for_topic(topic), &self.own));
        targets.splits.entry(topic.to_owned()).or_insert_with(start).clone()
    }

    /// The cores that hold the application's records: the producer's own, then those of split targets.
    pub(in crate::producer) fn cores(&self) -> Vec<Arc<Core>> {
        let targets = self.targets.lock();
        let split = targets.splits.values().filter_map(|target| target.opener.core());
        std::iter::once(self.own.clone()).chain(split).collect()
    }

    /// Gives the shadow copies a limited time to be stored. Cancel safe.
    pub(in crate::producer) async fn flush_shadows(&self) {
        let queues: Vec<_> = self.targets.lock().shadows.values().cloned().collect();
        let _ = crate::time::timeout(SHADOW_CLOSE_TIMEOUT, join_all(queues.iter().map(|queue| queue.flush()))).await;
    }

    /// Stops all cores at once and fails their unfinished records. Returns the cores.
    pub(in crate::producer) fn abandon(&self, reason: &AbortReason) -> Vec<Arc<Core>> {
        let mut cores = self.cores();
        cores.extend(self.targets.lock().shadows.values().filter_map(|queue| queue.target.opener.core()));
        cores.iter().for_each(|core| core.abandon(reason));
        cores
    }

    async fn follow(self: Arc<Self>, mut policies: watch::Receiver<ClientPolicies>) {
        loop {
            let has_targets = self.retire_targets();
            tokio::select! {
                biased;
                // Fails only when the cluster is dropped, and `self` holds it.
                _ = policies.changed() => {
                    let current = policies.borrow_and_update().clone();
                    self.apply(&current);
                }
                () = crate::time::sleep(RETIRE_INTERVAL), if has_targets => {}
            }
        }
    }

    /// Replaces the rules. An existing target is reused, because two cores for one topic could reorder a key's records.
    /// A policy does not apply to a topic that the policy itself routes to.
    fn apply(&self, policies: &ClientPolicies) {
        // The history would keep its targets from being retired.
        self.split_history.lock().take();

        let mut targets = self.targets.lock();
        let split = self.split_rules(policies, &mut targets);
        let shadow = self.shadow_rule(policies, &mut targets);

        let has_rules = !split.is_empty() || shadow.is_some();
        self.rules.store(Arc::new(Rules { split, shadow }));
        self.has_rules.store(has_rules, Ordering::Release);
    }

    /// The entries of the split that applies to this producer, if any. Starts the targets that are missing.
    fn split_rules(&self, policies: &ClientPolicies, targets: &mut Targets) -> SplitTable<SplitRule> {
        let mut table = SplitTable::default();
        let role = self.own.options.role;
        let found = policies.set.split(policies.scope(&self.own.topic.name, None));
        let Some(active) = found.filter(|_| role.is_seen_by_split()) else { return table };

        for split in &active.policy.split {
            // The rule is made on demand, so that an ignored entry starts no target.
            let make_rule = || {
                let target = role.allows_split().then(|| self.split_target(&split.topic, targets));
                SplitRule { policy: active.id.clone(), target }
            };
            if let Err(error) = table.push(split, make_rule) {
                tracing::warn!(policy = %active.id, %error, "ignoring a split entry whose filter does not parse");
            }
        }
        table
    }

    /// The shadow that applies to this producer, if any. Starts its target if that is missing.
    fn shadow_rule(&self, policies: &ClientPolicies, targets: &mut Targets) -> Option<Arc<ShadowRule>> {
        if !self.own.options.role.allows_shadow() {
            return None;
        }

        let topic = &*self.own.topic.name;
        let scope = policies.scope(topic, None);
        let (shadow, active) =
            policies.set.find(scope, |policy| if policy.routes_to(topic) { None } else { policy.shadow.as_ref() })?;

        let start = || Arc::new(ShadowQueue::start(self.builder.for_shadow(&shadow.topic), &self.own));
        let queue = targets.shadows.entry(shadow.topic.clone()).or_insert_with(start).clone();
        let percent = shadow.percent.unwrap_or(Percent::ALL);
        Some(Arc::new(ShadowRule { policy: active.id.clone(), percent, queue }))
    }

    /// Drops the targets that are no longer needed. Returns whether any is left.
    fn retire_targets(&self) -> bool {
        let Targets { splits, shadows } = &mut *self.targets.lock();
        splits.retain(|_, target| Arc::strong_count(target) > 1 || !target.is_drained());
        shadows.retain(|_, queue| Arc::strong_count(queue) > 1 || !queue.target.is_drained());
        !splits.is_empty() || !shadows.is_empty()
    }
}

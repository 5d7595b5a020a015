//! Collects what policies did: to one batch until its outcome is known, and to all records of a producer.

use std::sync::Arc;

use busbar_proto::policy::PolicyRef;
use parking_lot::Mutex;

use crate::{
    context::metrics,
    policy_effect::{self, PolicyAction, PolicyEffect},
    producer::ProducerStats,
};

/// The most effects that a producer's totals list. The oldest are forgotten.
const LISTED_MAX: usize = 64;

/// What policies have done to an unfinished batch. Allocates nothing until one acts.
#[derive(Debug, Default)]
pub(crate) struct BatchEffects {
    /// An effect on the whole batch has 0 records, because the batch may still grow.
    effects: Vec<PolicyEffect>,
    /// The policy that set the batch's delivery deadline.
    pub(crate) deadline_by: Option<PolicyRef>,
}

impl BatchEffects {
    pub(crate) fn on_record(&mut self, policy: &PolicyRef, action: PolicyAction) {
        policy_effect::add(&mut self.effects, policy, action, 1);
    }

    pub(crate) fn on_batch(&mut self, policy: &PolicyRef, action: PolicyAction) {
        policy_effect::add(&mut self.effects, policy, action, 0);
    }

    /// How many of the records a split selects for another topic.
    pub(crate) fn unsplit_records(&self) -> u32 {
        let unsplit = self.effects.iter().filter(|effect| effect.action == PolicyAction::Unsplit);
        unsplit.map(|effect| effect.records as u32).sum()
    }

    /// The delivery deadline has passed.
    pub(crate) fn timed_out(&mut self) {
        if let Some(policy) = self.deadline_by.take() {
            self.on_batch(&policy, PolicyAction::Timeout);
        }
    }

    /// The effects on a finished batch, and how many of its `records` are the application's, not injected duplicates.
    pub(crate) fn finish(mut self, records: u32) -> (Vec<PolicyEffect>, u32) {
        let duplicates = self.effects.iter().filter(|effect| effect.action == PolicyAction::Duplicate);
        let records = records - duplicates.map(|effect| effect.records as u32).sum::<u32>();
        for effect in self.effects.iter_mut().filter(|effect| effect.records == 0) {
            effect.records = records.into();
        }
        (self.effects, records)
    }
}

/// What policies have done to the records of a producer, in all the topics that it writes to.
#[derive(Debug)]
pub(crate) struct EffectTotals {
    server: Arc<str>,
    totals: Mutex<Totals>,
}

#[derive(Debug, Default)]
struct Totals {
    listed: Vec<PolicyEffect>,
    split: u64,
    unsplit: u64,
    shadowed: u64,
    shadows_dropped: u64,
}

impl EffectTotals {
    pub(crate) fn new(server: &Arc<str>) -> Arc<Self> {
        Arc::new(Self { server: server.clone(), totals: Mutex::default() })
    }

    /// Counts an action on records for `topic`.
    pub(crate) fn count(&self, topic: &str, policy: &PolicyRef, action: PolicyAction, records: u64) {
        metrics::policy_acted(&self.server, topic, None, policy, action.as_str(), records);
        let mut totals = self.totals.lock();
        match action {
            PolicyAction::Split => totals.split += records,
            PolicyAction::Unsplit => totals.unsplit += records,
            PolicyAction::Shadow => totals.shadowed += records,
            PolicyAction::ShadowDropped => totals.shadows_dropped += records,
            _ => {}
        }

        policy_effect::add(&mut totals.listed, policy, action, records);
        if totals.listed.len() > LISTED_MAX {
            totals.listed.remove(0);
        }
    }

    /// Counts a finished batch of shadow copies. What else happened to the batch did not affect the application's
    /// records.
    pub(crate) fn count_copies(&self, topic: &str, effects: &[PolicyEffect], is_stored: bool) {
        let action = if is_stored { PolicyAction::Shadow } else { PolicyAction::ShadowDropped };
        for effect in effects.iter().filter(|effect| effect.action == PolicyAction::Shadow) {
            self.count(topic, &effect.policy, action, effect.records);
        }
    }

    pub(crate) fn list(&self) -> Vec<PolicyEffect> {
        self.totals.lock().listed.clone()
    }

    /// Completes a producer's statistics.
    pub(crate) fn add_to(&self, stats: ProducerStats) -> ProducerStats {
        let Totals { split, unsplit, shadowed, shadows_dropped, .. } = *self.totals.lock();
        ProducerStats { split, unsplit, shadowed, shadows_dropped, ..stats }
    }
}

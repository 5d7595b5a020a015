//! The splits under which a list with an idempotency key may have been stored: the one in force, and the *former* ones
//! that have ended since the oldest key that a partition remembers.

use std::{
    collections::BTreeMap,
    sync::{Arc, OnceLock},
};

use busbar_proto::{
    Refusal,
    once::KEPT_MS,
    policy::{ActivePolicy, PolicyRef, SplitTable},
};

use super::target::Target;
use crate::{
    cluster::policies::ClientPolicies,
    producer::core::Core,
    record::{Record, last_header},
};

#[derive(Debug)]
pub(super) struct SplitHistory {
    policies: ClientPolicies,
    /// When a former split can first be forgotten.
    valid_until_ms: Option<i64>,
    pub(super) current: Option<SplitVersion>,
    /// Whether `current` moves records. Otherwise it only counts them.
    pub(super) moves: bool,
    /// Newest first.
    pub(super) former: Vec<SplitVersion>,
    /// The targets of all these splits. There are none for a producer that no split may stop.
    pub(super) places: BTreeMap<Arc<str>, Place>,
    /// What leaders compare with their own policies. `None` for such a producer.
    pub(super) revision: Option<u64>,
}

#[derive(Debug)]
pub(super) struct SplitVersion {
    pub(super) policy: PolicyRef,
    table: SplitTable<Arc<str>>,
}

/// A topic that may hold a first copy.
#[derive(Debug)]
pub(super) struct Place {
    pub(super) policy: PolicyRef,
    pub(super) target: Arc<Target>,
    /// Set when the topic has turned out to be deleted or forbidden. No further lookup asks it, because each refusal
    /// costs the brokers a read barrier and an audit record.
    pub(super) unusable: OnceLock<Refusal>,
}

impl SplitHistory {
    pub(super) fn new(
        own: &Core,
        policies: ClientPolicies,
        now_ms: i64,
        mut target_of: impl FnMut(&str) -> Arc<Target>,
    ) -> Self {
        let role = own.options.role;
        let scope = policies.scope(&own.topic.name, None);
        let current = policies.set.split(scope).filter(|_| role.is_seen_by_split());
        let mut former = Vec::new();
        let mut valid_until_ms: Option<i64> = None;
        let mut places = BTreeMap::new();

        if role.allows_split() {
            for (active, ended_at_ms) in policies.former_splits.iter() {
                let forget_at_ms = ended_at_ms.saturating_add(KEPT_MS);
                if now_ms < forget_at_ms && active.policy.splits(scope) {
                    former.push(active);
                    valid_until_ms = Some(valid_until_ms.map_or(forget_at_ms, |until| until.min(forget_at_ms)));
                }
            }

            for active in current.map(|active| &**active).into_iter().chain(former.iter().copied()) {
                for split in &active.policy.split {
                    places.entry(Arc::from(split.topic.as_str())).or_insert_with(|| Place {
                        policy: active.id.clone(),
                        target: target_of(&split.topic),
                        unusable: OnceLock::new(),
                    });
                }
            }
        }

        Self {
            valid_until_ms,
            current: current.map(|active| SplitVersion::new(active)),
            moves: role.allows_split() && policies.splits_idempotency_keys,
            former: former.into_iter().map(SplitVersion::new).collect(),
            places,
            revision: role.allows_split().then(|| policies.set.revision()),
            policies,
        }
    }

    pub(super) fn is_current(&self, policies: &ClientPolicies, now_ms: impl FnOnce() -> i64) -> bool {
        // The client replaces its policies as a whole, and only if they differ.
        Arc::ptr_eq(&self.policies.set, &policies.set) && self.valid_until_ms.is_none_or(|until| now_ms() < until)
    }

    /// The target that the split in force moves a record to, unless the rules for keys keep the record.
    pub(super) fn destination(&self, key: &[u8], record: &Record) -> Option<&Arc<str>> {
        self.current.as_ref().filter(|_| self.moves && record.partition.is_none())?.select(key, record)
    }
}

impl SplitVersion {
    fn new(active: &ActivePolicy) -> Self {
        let table = SplitTable::new(&active.policy.split, |split| Arc::from(split.topic.as_str()));
        Self { policy: active.id.clone(), table }
    }

    /// The target for a record. The idempotency key stands for a missing record key, so that a repetition agrees.
    pub(super) fn select(&self, key: &[u8], record: &Record) -> Option<&Arc<str>> {
        self.table.select(Some(record.key.as_deref().unwrap_or(key)), |name| last_header(record, name), || 0)
    }
}

//! The usage of storage quotas, and the checks of changes that add topics, partitions or replicas.
//!
//! Topics and partitions are counted in the catalog. Bytes are measured by `controller/cluster/storage_quotas.rs`, and
//! [`crate::admission::storage`] refuses the publishes.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use busbar_machine::catalog::{Catalog, Command, PlacedSet, RestoreCommand, Role, Topic, TopicKind, TrashCommand};
use busbar_proto::{
    ErrorCode, NodeId, Refusal, TopicId, ops,
    policy::{Policy, Scope},
};
use parking_lot::Mutex;

use super::{LocalNode, usage};
use crate::admission::storage::{Account, describe_bytes, rounded};

/// A quota may stay full for long. With a delay above their timeout, clients report the cause at once, and do not retry.
const RETRY_DELAY: Duration = Duration::from_secs(30);

/// This node's view of the storage quotas.
#[derive(Default)]
pub(crate) struct StorageQuotas {
    /// By the name of the policy.
    pub(crate) accounts: Mutex<BTreeMap<Arc<str>, Arc<Account>>>,
    /// The catalog's leader holds this from the check of an [`Expansion`] until that is applied, so that concurrent
    /// ones can't exceed a quota together.
    pub(super) expanding: tokio::sync::Mutex<()>,
    /// A quota is filling up or has become full.
    pub(crate) needs_retention: tokio::sync::Notify,
    /// Deleted records take space that a quota needs.
    pub(crate) needs_erasure: tokio::sync::Notify,
}

/// The creation, the undelete or the growth of a topic.
#[derive(Clone, Copy)]
pub(crate) struct Expansion<'a> {
    pub(crate) topic: &'a str,
    /// The number of partitions afterwards.
    pub(crate) partitions: u32,
}

impl<'a> Expansion<'a> {
    /// What `command` adds to a topic with a quota. `None` also for the creation of a topic that exists, which is a
    /// retry or gets another error.
    pub(crate) fn of(catalog: &Catalog, command: &'a Command) -> Option<Self> {
        let is_new = |name: &str| catalog.topics().by_name(name).is_none();
        let (topic, partitions) = match command {
            Command::CreateTopic { name, partitions, .. } if is_new(name) => (name, *partitions),
            Command::GrowTopic { name, partitions, .. } if !is_new(name) => (name, *partitions),
            Command::Restore(RestoreCommand::Start(wanted)) if is_new(&wanted.name) => {
                (&wanted.name, wanted.layout.last()?.0)
            }
            Command::Trash(TrashCommand::Undelete { id, name, .. }) if is_new(name) => {
                (name, catalog.topics().stored_by_id(*id)?.partition_count())
            }
            _ => return None,
        };
        catalog.policies().active().storage_quota_of(topic).map(|_| Self { topic, partitions })
    }

    /// Whether this gives an existing topic its dead-letter topic or journal. Consumers would stop without those. The
    /// conditions keep a team from making any number of topics or partitions in this way.
    fn is_needed_by_consumers(self, catalog: &Catalog) -> bool {
        let Some((role, owner)) = Role::of_name(self.topic) else { return false };
        let Some(owner) = catalog.topics().by_name(owner) else { return false };
        let is_needed = match role {
            Role::DeadLetters => {
                !matches!(Role::of_name(owner.name.as_str()), Some((Role::DeadLetters | Role::Journal, _)))
            }
            Role::Journal => true,
            Role::Replays | Role::Replies | Role::Shadow => false,
        };
        is_needed && self.partitions <= owner.partition_count()
    }
}

/// Whether all records of `topic` may draw on the reserve of a full quota.
pub(crate) fn may_use_reserve(catalog: &Catalog, topic: &Topic) -> bool {
    let table = catalog.topics().ownership();
    table.has_role(topic.id, Role::DeadLetters) || table.has_role(topic.id, Role::Journal)
}

/// Whether a quota limits the bytes of a topic.
pub(crate) fn limits_bytes(catalog: &Catalog, topic: TopicId) -> bool {
    let policies = catalog.policies().active();
    let quota = catalog.topics().by_id(topic).and_then(|topic| policies.storage_quota_of(topic.name.as_str()));
    quota.is_some_and(|(quota, _)| quota.bytes.is_some())
}

impl StorageQuotas {
    /// What the topics that `policy` selects hold now.
    pub(crate) fn usage(&self, catalog: &Catalog, policy: &Policy) -> ops::StorageUsage {
        let mut usage = ops::StorageUsage::default();
        usage.bytes = self.bytes_of(&policy.name);
        for topic in catalog.topics().iter().filter(|topic| topic.kind == TopicKind::Records) {
            if Scope::new(topic.name.as_str(), "", None).is_selected_by(policy) {
                usage.topics += 1;
                usage.partitions += u64::from(topic.partition_count());
            }
        }
        usage
    }

    /// The policies whose limit on bytes is reached.
    pub(crate) fn full(&self) -> Vec<String> {
        let accounts = self.accounts.lock();
        accounts.iter().filter(|(_, account)| account.is_full()).map(|(policy, _)| policy.to_string()).collect()
    }

    fn bytes_of(&self, policy: &str) -> u64 {
        self.accounts.lock().get(policy).map_or(0, |account| account.bytes())
    }

    /// Checks a command against the quotas of `catalog`, which may be a copy for a rehearsal.
    pub(crate) fn check_command(&self, catalog: &Catalog, command: &Command) -> Result<(), Refusal> {
        Expansion::of(catalog, command).map_or(Ok(()), |expansion| self.check(catalog, expansion))
    }

    /// Checks that the topic's quota has room for more partitions, and is not full of bytes.
    pub(crate) fn check(&self, catalog: &Catalog, expansion: Expansion<'_>) -> Result<(), Refusal> {
        let Expansion { topic, partitions } = expansion;
        let Some((quota, active)) = catalog.policies().active().storage_quota_of(topic) else { return Ok(()) };
        let existing = catalog.topics().by_name(topic).map(Topic::partition_count);
        let added_partitions = u64::from(partitions.saturating_sub(existing.unwrap_or(0)));
        if added_partitions == 0 || expansion.is_needed_by_consumers(catalog) {
            return Ok(());
        }

        let policy = &active.policy.name;
        let usage = self.usage(catalog, &active.policy);
        for (what, limit, used, added) in [
            ("topics", quota.topics, usage.topics, u64::from(existing.is_none())),
            ("partitions", quota.partitions, usage.partitions, added_partitions),
        ] {
            if let Some(limit) = limit.filter(|limit| added > 0 && used + added > *limit) {
                return Err(exceeded(format!(
                    "the storage quota of policy '{policy}' allows {limit} {what}, {used} are in use, and topic \
                     '{topic}' needs {added} more"
                )));
            }
        }

        match quota.bytes.filter(|limit| usage.bytes >= *limit) {
            Some(limit) => Err(exceeded(describe_bytes(policy, usage.bytes, limit))),
            None => Ok(()),
        }
    }

    /// Checks that the quotas have room for copies of stored records: for each topic, this many bytes.
    pub(crate) fn check_copies(&self, catalog: &Catalog, copies: &[(&str, u64)]) -> Result<(), Refusal> {
        let mut by_policy = BTreeMap::<&str, (u64, u64)>::new();
        for &(topic, bytes) in copies {
            if let Some((quota, active)) = catalog.policies().active().storage_quota_of(topic)
                && let Some(limit) = quota.bytes
            {
                let (_, added) = by_policy.entry(active.policy.name.as_str()).or_insert((limit, 0));
                *added = added.saturating_add(bytes);
            }
        }

        for (policy, (limit, added)) in by_policy {
            let used = self.bytes_of(policy);
            if added > 0 && used.saturating_add(added) > limit {
                let usage = describe_bytes(policy, used, limit);
                return Err(exceeded(format!("{usage}, to which this would add {}", rounded(added))));
            }
        }
        Ok(())
    }
}

/// Checks that the quota of `topic` has room for `replicas` replicas of each Raft group that `is_changed`.
pub(crate) async fn check_replicas(
    node: &Arc<LocalNode>,
    topic: &str,
    replicas: usize,
    is_changed: impl Fn(&PlacedSet) -> bool,
) -> Result<(), Refusal> {
    let added = bytes_of_new_replicas(node, topic, replicas, is_changed).await;
    node.catalog.read(|catalog| node.catalog.storage_quotas.check_copies(catalog, &[(topic, added)]))
}

/// The bytes that [`check_replicas`] needs room for. 0 if `topic` has no quota.
pub(crate) async fn bytes_of_new_replicas(
    node: &Arc<LocalNode>,
    topic: &str,
    replicas: usize,
    is_changed: impl Fn(&PlacedSet) -> bool,
) -> u64 {
    let mut growing = Vec::new();
    let mut unreachable = Vec::new();
    node.catalog.read(|catalog| {
        let has_quota = catalog.policies().active().storage_quota_of(topic).is_some();
        let Some(topic) = catalog.topics().by_name(topic).filter(|_| has_quota) else { return };
        for set in catalog.placement().sets_of(topic).filter(|set| is_changed(set) && replicas > set.target().len()) {
            growing.push((set.group, (replicas - set.target().len()) as u64));
        }
        unreachable.extend(catalog.nodes().ids().filter(|id| !is_running(node, *id)));
    });
    if growing.is_empty() {
        return 0;
    }

    let (sizes, _) = usage::gather(node, &unreachable).await;
    let mut added: u64 = 0;
    for (group, new_replicas) in growing {
        let bytes = sizes.groups.get(&group).and_then(|group| group.bytes_on.values().copied().max()).unwrap_or(0);
        added = added.saturating_add(bytes.saturating_mul(new_replicas));
    }
    added
}

/// Whether `id` is this node, or one that it hears from.
pub(crate) fn is_running(node: &LocalNode, id: NodeId) -> bool {
    id == node.id() || !node.liveness.is_suspect(id, node.clock.now())
}

fn exceeded(cause: String) -> Refusal {
    ErrorCode::Throttled.refusal(format!("{cause}: free some of the quota, or raise it")).retry_after(RETRY_DELAY)
}

/// Puts `context` before the cause of a refused change. A quota's error code stays in front, where clients look for it.
pub(crate) fn with_context(refusal: Refusal, context: &str) -> Refusal {
    let message = match (refusal.error_code(), refusal.message.split_once(": ")) {
        (Some(ErrorCode::Throttled), Some((code, cause))) => format!("{code}: {context}: {cause}"),
        _ => format!("{context}: {}", refusal.message),
    };
    Refusal { message, ..refusal }
}

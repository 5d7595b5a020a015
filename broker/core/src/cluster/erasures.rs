//! Passes the catalog's erasures on to this node's replicas, which hide the records until the erasure is closed.
//!
//! An erasure is *unfinished* here while it is open, or if it is closed and this node's [`Ledger`] lacks it: the disk
//! was then restored from an older copy, and may have the records again.
//!
//! Invariant: no request finds a replica that lacks the rules of the unfinished erasures in the local catalog.

mod ledger;

use std::{collections::BTreeMap, io, sync::Arc};

use busbar_machine::{
    catalog::{Catalog, Command, Erasure, ErasureCommand, ErasureId, ErasurePiece},
    partition::erasure::{PartitionRule, Rule, Salt},
};
use busbar_proto::{GroupId, Offset, PartitionId, Reason, Refusal, TopicId};
use parking_lot::Mutex;
use tokio::sync::{SetOnce, watch};

use self::ledger::Ledger;
use super::{LocalNode, LocalReplica, local_node::unknown_topic_id};
use crate::{env::StateStore, partition::PartitionSet};

const TOO_OLD: &str = "this node was restored from a copy that may have erased records, and the cluster no longer \
                       knows which: delete its data directory, and let it join as a new node";

/// What this node knows of the erasures, besides the catalog.
pub struct NodeErasures {
    /// Lock order: the ledger, then the catalog.
    ledger: Mutex<Ledger>,
    /// Held during a write of the ledger, so that an older state can't overwrite a newer one.
    saving: tokio::sync::Mutex<()>,
    /// The version of the erasures whose rules all replicas have.
    hidden: watch::Sender<Option<u64>>,
    is_refused: SetOnce<()>,
}

impl NodeErasures {
    /// Reads the ledger. Blocks.
    pub fn load(store: &dyn StateStore) -> Self {
        Self {
            ledger: Mutex::new(Ledger::load(store)),
            saving: tokio::sync::Mutex::default(),
            hidden: watch::Sender::new(None),
            is_refused: SetOnce::new(),
        }
    }

    /// Waits until all replicas hide the records of this version of the erasures, or of a later one. Cancel safe.
    pub(crate) async fn wait_hidden(&self, version: u64) {
        // This can't fail, because `self` owns the sender.
        let _ = self.changes().wait_for(|hidden| *hidden >= Some(version)).await.map(drop);
    }

    /// Changes when an erasure gets another rule, round or stage.
    pub(crate) fn changes(&self) -> watch::Receiver<Option<u64>> {
        self.hidden.subscribe()
    }

    /// Resolves with a message for the operator if the node must exit. Cancel safe.
    pub async fn wait_fatal(&self) -> String {
        self.is_refused.wait().await;
        TOO_OLD.to_owned()
    }

    /// Records whether this disk is free of an erasure's records, as of its `round`. [`save`] makes that durable.
    pub(crate) fn set_finished(&self, id: ErasureId, round: Option<u32>) {
        self.ledger.lock().set_finished(id, round);
    }
}

/// Keeps the replicas' rules up to date.
pub(crate) async fn follow(node: Arc<LocalNode>) {
    // A catalog that is still being replayed would show closed erasures as open.
    node.catalog.trust.wait_usable().await;
    let mut applied = node.catalog.group().machine().watch();
    loop {
        refresh(&node);
        if let Err(error) = save(&node).await {
            tracing::debug!(%error, "can't save which erasures this node has finished; retrying");
        }
        if node.erasures.ledger.lock().is_too_old() {
            let _was_set = node.erasures.is_refused.set(());
        }
        if applied.changed().await.is_err() {
            return;
        }
    }
}

/// Brings the replicas' rules up to date now. Call it before a log is created, which would look like an old one.
pub(crate) fn refresh(node: &LocalNode) {
    with_unfinished(node, |_, _| {});
}

/// Makes a replica visible to requests, with its rules.
pub(crate) fn insert_replica(node: &LocalNode, group: GroupId, replica: LocalReplica) {
    with_unfinished(node, |catalog, unfinished| {
        if let LocalReplica::Set(set) = &replica {
            hide(catalog, unfinished, set);
        }
        node.replicas.insert(group, replica);
    });
}

/// Calls `read` with the unfinished erasures, once all replicas have their rules. The catalog must be usable.
pub(crate) fn with_unfinished<T>(node: &LocalNode, read: impl FnOnce(&Catalog, &[&Erasure]) -> T) -> T {
    let mut ledger = node.erasures.ledger.lock();
    node.catalog.read(|catalog| {
        let erasures = catalog.erasures();
        let has_changed = *node.erasures.hidden.borrow() != Some(erasures.version());
        if has_changed {
            let has_log = |erasure: &Erasure| {
                node.engine.groups().into_iter().any(|group| may_hold(catalog, erasure, GroupId::new(group.0)))
            };
            ledger.follow(erasures, node.links.rollback().is_active(), has_log);
            if ledger.is_too_old() {
                node.serving.stop(TOO_OLD.to_owned());
            }
        }

        let unfinished: Vec<&Erasure> = erasures.iter().filter(|it| it.is_open() || !ledger.has_finished(it)).collect();
        if has_changed {
            node.replicas.sets().iter().for_each(|set| hide(catalog, &unfinished, set));
            node.erasures.hidden.send_replace(Some(erasures.version()));
        }
        read(catalog, &unfinished)
    })
}

/// Whether a group's log may have records of the erasure. The catalog no longer knows the groups of a purged topic.
pub(crate) fn may_hold(catalog: &Catalog, erasure: &Erasure, group: GroupId) -> bool {
    let Some(set) = catalog.placement().set(group) else {
        let is_purged = |topic: &TopicId| catalog.topics().stored_by_id(*topic).is_none();
        return group != GroupId::CATALOG && erasure.targets.keys().any(is_purged);
    };
    erasure.targets.get(&set.topic).is_some_and(|target| set.members().any(|member| target.contains_key(&member)))
}

fn hide(catalog: &Catalog, unfinished: &[&Erasure], set: &Arc<PartitionSet>) {
    let topic = set.topic();
    let mut rules = BTreeMap::new();
    if unfinished.iter().any(|erasure| erasure.targets.contains_key(&topic)) {
        // The configuration comes first, because it tells readers to expect gaps.
        if let Some(stored) = catalog.topics().stored_by_id(topic) {
            LocalReplica::Set(set.clone()).reconfigure(stored.config);
        }
        for &partition in set.partitions() {
            let own: Arc<[Rule]> = unfinished.iter().filter_map(|erasure| erasure.rule(topic, partition)).collect();
            rules.extend((!own.is_empty()).then_some((partition, own)));
        }
    }
    set.set_erasures(rules);
    set.set_erasure_count(catalog.erasures().count(topic));
}

/// Writes the ledger, if it has changed.
pub(crate) async fn save(node: &LocalNode) -> io::Result<()> {
    let _saving = node.erasures.saving.lock().await;
    let Some(unsaved) = node.erasures.ledger.lock().unsaved() else { return Ok(()) };
    let store = node.store.clone();
    let write = node.tasks.spawn_blocking(move || unsaved.write(&*store).map(|()| unsaved));
    let saved = write.await.map_err(io::Error::other)??;
    node.erasures.ledger.lock().note_saved(saved);
    Ok(())
}

/// Hides the ranges, and removes them without a second scan or a receipt. Returns false if the topic's last such
/// erasure is still open, or the table has no room for all ranges: call again later with those that can still be read.
///
/// # Errors
/// The topic is unknown or has a key index, which would need tombstones; the catalog can't be changed.
pub(crate) async fn erase_quietly(
    node: &LocalNode,
    topic: TopicId,
    ranges: BTreeMap<PartitionId, Vec<(Offset, Offset)>>,
) -> Result<bool, Refusal> {
    let has_key_index = node.catalog.read(|catalog| Some(catalog.topics().stored_by_id(topic)?.config.key_index));
    if has_key_index.ok_or_else(|| unknown_topic_id(topic))? {
        let message = "the topic has a key index, so its records are erased only on request";
        return Err(Refusal::new(Reason::FailedPrecondition, message));
    }

    let rules = ranges.into_iter().filter(|(_, offsets)| !offsets.is_empty());
    let rules = rules.map(|(partition, offsets)| (partition, PartitionRule { offsets, ..PartitionRule::default() }));
    let target: BTreeMap<_, _> = rules.collect();
    if target.is_empty() {
        return Ok(true);
    }

    let salt = Salt(rand::random());
    let all = ErasurePiece { targets: BTreeMap::from([(topic, target)]), ..ErasurePiece::default() };
    for piece in all.split() {
        let add = ErasureCommand::Add { salt, topic, is_quiet: true, now_ms: node.clock.unix_ms(), piece };
        match node.catalog.submit(Command::Erasure(add)).await {
            Ok(_) => {}
            Err(refusal) if refusal.reason == Reason::LimitReached => return Ok(false),
            Err(refusal) => return Err(refusal),
        }
    }
    Ok(true)
}

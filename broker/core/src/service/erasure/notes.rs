//! What a preview and a receipt say beside their numbers: where else copies may be, and what stays.

use std::collections::{BTreeMap, BTreeSet};

use busbar_machine::catalog::{Catalog, Erasure, Role, Topic};
use busbar_proto::{
    derived::{ReplayProducer, ReplayTopic},
    limits::ERASURE_RULE_MS,
    ops::ErasureNote,
};

use super::{
    family::{Family, names_of},
    plan::Plan,
};
use crate::cluster::LocalNode;

pub(super) const WAITING: &str = "waiting";
pub(super) const REMAINDER: &str = "remainder";
const PREVIEW: &str = "preview";
const OTHER_TOPIC: &str = "other_topic";
const STAYS: &str = "stays";
const OUT_OF_REACH: &str = "out_of_reach";

pub(super) fn note(kind: &str, topic: &str, message: impl Into<String>) -> ErasureNote {
    let mut note = ErasureNote::default();
    note.kind = kind.to_owned();
    note.topic = topic.to_owned();
    note.message = message.into();
    note
}

/// What the request has learned by reading.
pub(super) fn of_plan(plan: &Plan) -> Vec<ErasureNote> {
    let mut notes = Vec::new();
    let Some(root) = plan.parts.first() else { return notes };
    let name = root.member.topic.name.as_str();

    if let Some(counted) = root.counted {
        let found = format!("{} of {} keys have records in '{name}'", counted.keys, plan.key_count());
        let rest =
            format!("at least {found}, {} so far; the erasure also reads what the preview left out", counted.records);
        notes.push(note(PREVIEW, name, if counted.is_complete { found } else { rest }));
    }
    if !plan.is_search_complete {
        let message = "the search for copies goes on after the request, and each copy is hidden once it is found";
        notes.push(note(WAITING, name, message));
    }
    if !plan.has_all_older_values {
        let message = "there was no time to search all partitions for older values of the keys: if producers have \
                       placed a key in several partitions, erase it by key";
        notes.push(note(PREVIEW, name, message));
    }
    for topic in &plan.with_untraced_letters {
        let message = format!(
            "'{topic}' has dead letters with only metadata, and not all were traced to their keys: if a reason quotes \
             an erased record, erase that letter by its offset"
        );
        notes.push(note(OTHER_TOPIC, topic, message));
    }
    if root.prepared.has_replays {
        let message = "a record is the replay of a dead letter: to erase that letter and its original too, erase the \
                       original's offset, which `busbar dlq show` shows";
        notes.push(note(OTHER_TOPIC, name, message));
    }

    let tombstones: u64 = plan.parts.iter().map(|part| part.prepared.tombstones).sum();
    if tombstones > 0 {
        notes.push(of_tombstones());
    }
    notes
}

/// The topics that may have copies which the erasure does not reach.
pub(super) fn other_topics(catalog: &Catalog, family: &Family, is_by_key: bool) -> Vec<ErasureNote> {
    let topics = catalog.topics();
    let mut others = BTreeMap::<&str, String>::new();
    for member in &family.members {
        let topic = &member.topic;
        let name = topic.name.as_str();
        let owners = topics.ownership().links_of(topic.id).iter().filter_map(|link| topics.stored_by_id(link.owner?));
        let owners: BTreeSet<&str> = owners.map(|owner| owner.name.as_str()).collect();

        for target in replay_targets(catalog, topic) {
            // A shared topic's other owners get only their own records back.
            let origin = ReplayTopic::of(target).map_or(target, |replays| replays.origin);
            if member.role.is_none() || !owners.contains(origin) {
                others.insert(target, format!("dead letters of '{name}' were replayed there"));
            }
        }
        if member.role.is_some() {
            continue;
        }

        others.extend(owners.into_iter().map(|owner| (owner, format!("the records of '{name}' come from there"))));
        for target in policy_targets(catalog, topic) {
            others.insert(target, format!("a policy splits or shadows '{name}' into it"));
        }
        for other in topics.iter_stored() {
            let is_restored = |from: &Topic, to: &Topic| catalog.ancestors(to.id).any(|it| it.id == from.id);
            if is_restored(topic, other) || is_restored(other, topic) {
                others.insert(other.name.as_str(), format!("it shares records with '{name}' through a restore"));
            }
        }
    }

    for member in &family.members {
        let name = member.topic.name.as_str();
        others.remove(name);
        let has_key_rule = is_by_key && member.is_exclusive;
        let cause = match member.role {
            Some(Role::Shadow) if !has_key_rule => "a shadow copy that a producer has made names no original",
            Some(Role::Replies) if !has_key_rule => "a reply may quote its request",
            _ => continue,
        };
        others.insert(name, cause.to_owned());
    }

    let describe = |(name, cause): (&str, String)| {
        note(OTHER_TOPIC, name, format!("topic '{name}' may hold copies, because {cause}: erase them there"))
    };
    others.into_iter().map(describe).collect()
}

/// The owned topics that were purged before the erasure could reach them, and that the bucket still has.
pub(super) fn purged_topics(
    node: &LocalNode,
    catalog: &Catalog,
    family: &Family,
    erasure: Option<&Erasure>,
) -> Vec<ErasureNote> {
    let mut notes = Vec::new();
    for id in family.purged.iter().filter(|id| **id != family.root) {
        let Some(purged) = catalog.deleted_topics().restorable().get(id) else { continue };
        let is_covered = erasure.is_some_and(|erasure| {
            let closed_before =
                erasure.closed_ms.zip(purged.deleted_ms).is_some_and(|(closed, deleted)| closed < deleted);
            closed_before || erasure.targets.contains_key(id)
        });
        if is_covered {
            continue;
        }

        let name = purged.description.name.as_str();
        let message = format!("the bucket still has the purged topic '{name}', which may hold copies");
        let mut note = note(OTHER_TOPIC, name, message);
        note.may_remain = true;
        note.until_ms = purged.deleted_ms.map(|deleted_ms| within_erasure_time(node, deleted_ms));
        notes.push(note);
    }
    notes
}

/// What the cluster keeps for a time, and what it can't reach.
pub(super) fn of_limits(node: &LocalNode, catalog: &Catalog, erasure: &Erasure, family: &Family) -> Vec<ErasureNote> {
    let mut notes = Vec::new();
    // A repeated request does not count the tombstones of its first attempt.
    if erasure.tombstones > 0 || family.members.iter().any(|member| member.topic.config.key_index) {
        notes.push(of_tombstones());
    }

    let mut rules = erasure.targets.values().flat_map(BTreeMap::values);
    if !erasure.keys.is_empty() || rules.any(|rule| !rule.superseded.is_empty() || !rule.successors.is_empty()) {
        let message =
            "the catalog keeps a salted hash of each key, so that a node with a restored disk erases it again";
        let mut hashes = note(STAYS, "", message);
        hashes.until_ms = erasure.closed_ms.map(|closed_ms| closed_ms.saturating_add(ERASURE_RULE_MS));
        notes.push(hashes);
    }
    let message = "a batch keeps its offsets, times and producer; with an idempotency key, that producer is a hash of \
                   the key, which a partition remembers for 7 days";
    notes.push(note(STAYS, "", message));
    if node.config.remote.url.is_some() {
        let message = "older backups of the groups' state have the reasons for giving up, which may quote a record";
        let mut backups = note(STAYS, "", message);
        backups.until_ms = erasure.closed_ms.map(|closed_ms| within_erasure_time(node, closed_ms));
        notes.push(backups);
    }

    let out_of_reach = [
        "backups and snapshots of the disks, and the blocks that a file system or a device keeps of deleted files",
        "the older versions of objects that the bucket's provider keeps",
        "what consumers have read, and the copies that they have published, as with `busbar topic copy`",
    ];
    notes.extend(out_of_reach.map(|message| note(OUT_OF_REACH, "", message)));
    for member in family.members.iter().filter(|member| catalog.restores().origin(member.topic.id).is_some()) {
        let name = member.topic.name.as_str();
        let message = format!("the backup that '{name}' was restored from, if the nodes can no longer list it");
        notes.push(note(OUT_OF_REACH, name, message));
    }
    notes
}

fn of_tombstones() -> ErasureNote {
    let message = "a tombstone that keeps older values from coming back has its key, until compaction or retention \
                   removes it";
    note(STAYS, "", message)
}

fn within_erasure_time(node: &LocalNode, from_ms: i64) -> i64 {
    from_ms.saturating_add_unsigned(node.config.retention.erase_within_ms.get())
}

/// Each replay has a named producer, whose name has both topics.
fn replay_targets<'a>(catalog: &'a Catalog, dead_letters: &Topic) -> Vec<&'a str> {
    let replays = catalog.producers().named().filter_map(|producer| ReplayProducer::of(&producer.name));
    let own = replays.filter(|replay| names_of(dead_letters).any(|name| name == replay.dead_letters));
    own.filter_map(|replay| replay.target).filter(|target| catalog.topics().by_name(target).is_some()).collect()
}

/// The targets of the splits and shadows that take the topic's records, and of the former splits that are kept.
fn policy_targets<'a>(catalog: &'a Catalog, topic: &Topic) -> Vec<&'a str> {
    let former = catalog.policies().former_splits(i64::MIN);
    let mut targets = Vec::new();
    for version in catalog.policies().in_force().chain(former.iter().map(|(version, _)| version)) {
        let footprint = &version.document.footprint;
        if names_of(topic).any(|name| footprint.routes(name)) {
            let found = footprint.targets.iter().filter_map(|target| catalog.topics().by_name(target));
            targets.extend(found.map(|target| target.name.as_str()));
        }
    }
    targets
}

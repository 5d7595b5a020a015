//! The receipt of an erasure. It follows from the catalog, so any node can write it, at any later time.
//!
//! Invariant: an erasure is complete only if it is closed, and no note says that a copy may remain.

use std::collections::{BTreeMap, BTreeSet};

use busbar_machine::catalog::{Catalog, Erasure, ErasureStage, ErasureWait, Remainder, RemainderKind, Scan};
use busbar_proto::{
    NodeId, TopicId,
    ops::{ErasedRange, ErasureNote, ErasureReceipt, ErasureScan},
};

use super::{
    family::Family,
    notes::{self, REMAINDER, WAITING, note},
};
use crate::cluster::LocalNode;

/// The search for late copies ends a stage. If that has not happened this long after the last report, it keeps failing.
const SEARCH_OVERDUE_MS: i64 = 10 * 60 * 1_000;

pub(super) struct Writer<'a> {
    pub(super) node: &'a LocalNode,
    pub(super) catalog: &'a Catalog,
    pub(super) erasure: &'a Erasure,
    /// The nodes that have missed their reports.
    pub(super) down: &'a [NodeId],
}

/// Why a copy may remain.
#[derive(Default)]
struct Obstacles {
    notes: Vec<ErasureNote>,
    needs_operator: bool,
}

impl Obstacles {
    fn add(&mut self, mut note: ErasureNote, needs_operator: bool) {
        note.may_remain = true;
        self.notes.push(note);
        self.needs_operator |= needs_operator;
    }
}

impl Writer<'_> {
    pub(super) fn receipt(&self) -> ErasureReceipt {
        let family = self.family();
        let mut receipt = self.with_obstacles(&family);
        receipt.scans = self.scans();
        receipt.notes.extend(notes::other_topics(self.catalog, &family, !self.erasure.keys.is_empty()));
        receipt.notes.extend(notes::of_limits(self.node, self.catalog, self.erasure, &family));
        receipt
    }

    /// The receipt without scans and notes.
    pub(super) fn summary(&self) -> ErasureReceipt {
        let mut summary = self.with_obstacles(&self.family());
        summary.notes.clear();
        summary
    }

    fn family(&self) -> Family {
        let targets: Vec<TopicId> = self.erasure.targets.keys().copied().collect();
        Family::of(self.catalog, self.erasure.topic, &targets)
    }

    fn with_obstacles(&self, family: &Family) -> ErasureReceipt {
        let erasure = self.erasure;
        let Obstacles { mut notes, needs_operator } = self.obstacles();
        notes.extend(notes::purged_topics(self.node, self.catalog, family, Some(erasure)));
        let stage = match erasure.stage {
            ErasureStage::Removing => "removing",
            ErasureStage::Verifying => "verifying",
            ErasureStage::Closed => "closed",
        };

        let mut receipt = ErasureReceipt::default();
        receipt.id = erasure.id;
        receipt.topic = self.name(erasure.topic);
        receipt.stage = stage.to_owned();
        receipt.is_complete = !erasure.is_open() && notes.is_empty();
        receipt.requested_ms = erasure.requested_ms;
        receipt.closed_ms = erasure.closed_ms;
        receipt.records = erasure.records;
        receipt.notes = notes;
        receipt.needs_operator = needs_operator;
        receipt
    }

    fn obstacles(&self) -> Obstacles {
        let erasure = self.erasure;
        let mut obstacles = Obstacles::default();
        let is_removing = erasure.stage == ErasureStage::Removing;
        let reports = if is_removing { &erasure.removed } else { &erasure.verified };
        let waits = self.catalog.erasure_waits(erasure);
        if waits.is_empty() && erasure.is_open() {
            let scans = reports.values().flat_map(|report| report.scans.values());
            let times = scans.chain(erasure.buckets.values().map(|report| &report.scan)).map(|scan| scan.at_ms);
            let last_ms = times.max().unwrap_or(erasure.requested_ms);
            let is_overdue = self.node.clock.unix_ms().saturating_sub(last_ms) > SEARCH_OVERDUE_MS;
            let advice = if is_overdue { ": the log of the catalog's leader says why that takes so long" } else { "" };
            let message = format!("the owned topics are searched for late copies{advice}");
            obstacles.add(note(WAITING, "", message), is_overdue);
        }

        // Many Raft groups may wait for the same thing, so there is one note for each topic.
        let mut of_topics = BTreeSet::new();
        for wait in waits {
            let topic_of = |group| self.catalog.placement().set(group).map(|set| set.topic);
            match wait {
                ErasureWait::Node(node) => {
                    let remains = reports.get(&node).map(|report| &report.remains[..]).unwrap_or_default();
                    self.add_remainders(&mut obstacles, &format!("node {node}"), remains);
                    if self.down.contains(&node) {
                        let message = format!("node {node} is down, and may have a copy: start it, or remove it");
                        obstacles.add(note(WAITING, "", message), true);
                    } else if remains.is_empty() {
                        let work = if is_removing { "removed the records" } else { "finished its second scan" };
                        obstacles.add(note(WAITING, "", format!("node {node} has not {work} yet")), false);
                    }
                }
                ErasureWait::Bucket(group) => match erasure.buckets.get(&group).filter(|it| !it.remains.is_empty()) {
                    Some(report) => self.add_remainders(&mut obstacles, "the bucket", &report.remains),
                    None => {
                        let cause =
                            "the bucket is scanned once its old objects are deleted, after remote.delete_delay_ms";
                        of_topics.extend(topic_of(group).map(|topic| (topic, cause)));
                    }
                },
                ErasureWait::Move(group) => of_topics.extend(topic_of(group).map(|it| (it, "replicas are moving"))),
                ErasureWait::Restorable(topic) => {
                    let name = self.name(topic);
                    let message = format!(
                        "topic '{name}' was purged, and the bucket keeps it for up to retention.erase_within_ms: ask \
                         again then"
                    );
                    // No command should wait for hours.
                    obstacles.add(note(WAITING, &name, message), true);
                }
            }
        }
        for (topic, cause) in of_topics {
            let name = self.name(topic);
            obstacles.add(note(WAITING, &name, format!("topic '{name}': {cause}")), false);
        }
        obstacles
    }

    fn add_remainders(&self, obstacles: &mut Obstacles, place: &str, remains: &[Remainder]) {
        for Remainder { kind, topic, partition, offsets, detail } in remains {
            let name = topic.map(|topic| self.name(topic)).unwrap_or_default();
            let range = partition.zip(*offsets).map(|(partition, (start, end))| {
                let mut range = ErasedRange::default();
                range.partition = partition.get();
                range.start = start.get();
                range.end = end.get();
                range
            });

            let problem = match (kind, &range) {
                (RemainderKind::Batch, Some(range)) => format!(
                    "has a batch that can't be thinned; `busbar erase {name} --partition {} --offset {}-{}` erases \
                     all of it",
                    range.partition,
                    range.start,
                    range.end.saturating_sub(1)
                ),
                (RemainderKind::Batch, None) => "has a batch that can't be thinned".to_owned(),
                (RemainderKind::Damage, _) => "has damaged data, which can't be read until it is repaired".to_owned(),
                (RemainderKind::Conflict, _) => "has an archive of a conflicting log: delete it".to_owned(),
                (RemainderKind::TornTail, _) => "has a copy of a torn write: delete it".to_owned(),
                (RemainderKind::Diverged, _) => "has the objects of a diverged history: delete them".to_owned(),
                (RemainderKind::RestoreSource, _) => "has the objects of a restore's source: delete them".to_owned(),
                (RemainderKind::Failure, _) => "has had a failure, and the step is repeated".to_owned(),
            };
            let detail = if detail.is_empty() { String::new() } else { format!(" ({detail})") };
            let mut note = note(REMAINDER, &name, format!("{place} {problem}{detail}"));
            note.range = range;
            obstacles.add(note, true);
        }
    }

    fn scans(&self) -> Vec<ErasureScan> {
        let mut sums = BTreeMap::<(TopicId, bool, Option<NodeId>), ErasureScan>::new();
        let mut add = |topic: TopicId, node: Option<NodeId>, scan: &Scan| {
            let sum = sums.entry((topic, node.is_none(), node)).or_default();
            sum.node = node.map(NodeId::get);
            sum.topic = self.name(topic);
            sum.partitions += scan.partitions;
            sum.at_ms = sum.at_ms.max(scan.at_ms);
            sum.bytes += scan.bytes;
            sum.matches += scan.records;
        };
        for (&node, report) in &self.erasure.verified {
            report.scans.iter().for_each(|(&topic, scan)| add(topic, Some(node), scan));
        }
        self.erasure.buckets.values().for_each(|report| add(report.topic, None, &report.scan));

        let mut scans: Vec<ErasureScan> = sums.into_values().collect();
        scans.sort_by(|a, b| a.topic.cmp(&b.topic));
        scans
    }

    /// The id, once the topic is gone.
    fn name(&self, id: TopicId) -> String {
        let stored = self.catalog.topics().stored_by_id(id).map(|topic| &topic.name);
        let purged = || self.catalog.deleted_topics().restorable().get(&id).map(|topic| &topic.description.name);
        stored.or_else(purged).map_or_else(|| id.to_string(), ToString::to_string)
    }
}

//! What must hold for the bucket after each of its changes.
//!
//! - A Raft group's newest manifest is complete, and restores a prefix of each partition. A record counts as read when it
//!   first appears, so the history's checker finds one that is wrong, missing or aborted. Later copies must be equal,
//!   apart from the records that a trim has deleted.
//! - Each retained record that a replica lacks, or takes for uploaded, is in that manifest.
//! - No fault of a run loses committed history, so no node meets another history, and no manifest is set aside.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use anyhow::ensure;
use busbar_broker::{
    partition::Replica,
    remote::{DIVERGED, MANIFESTS, OBJECTS, SPARES},
};
use busbar_checker::{Kind, Op};
use busbar_machine::remote::{ObjectId, OffsetRange, PartKind};
use busbar_proto::{GroupId, LogIndex, NodeId, Offset, PartitionId, TopicId};
use bytes::Bytes;

use super::directory::{Batch, Directory, Restored};
use crate::{
    history::History,
    machine::Machine,
    replicas,
    workload::{Workload, is_main, number_of, value_in},
};

/// The history's process for partition 0 in the bucket. Those of the others are below it.
const FIRST_PROCESS: u32 = u32::MAX - 1;

/// A topic with remote storage.
#[derive(Clone, Copy, Debug)]
pub struct Subject {
    /// The number of its first partition.
    pub number: u32,
    /// Whether it is compacted.
    pub is_compacted: bool,
    /// Whether it has a retention limit.
    pub expires: bool,
}

/// What the bucket has of one partition.
#[derive(Default)]
pub(super) struct Uploaded {
    /// In the newest manifest.
    pub(super) offsets: OffsetRange,
    /// The retained batches. Unless the topic is compacted, those of earlier manifests too, which may have had more.
    pub(super) batches: Vec<Arc<Batch>>,
    /// The highest log start and local start that any replica has had.
    log_start: Offset,
    local_start: Offset,
}

/// A compacted partition as one manifest restores it: the manifest, the partition, its end and its batches.
pub type Snapshot = (ObjectId, PartitionId, Offset, Vec<Arc<Batch>>);

/// The observer of the bucket.
pub struct Audit {
    history: History,
    /// By topic id, as paths have it.
    pub(super) subjects: BTreeMap<String, Subject>,
    /// The changes of the other topics. A backup begins with its topic, before the run knows the topic's id.
    unwatched: BTreeMap<String, Vec<(String, Option<Bytes>)>>,
    /// By the number of the group's first partition.
    pub(super) directories: BTreeMap<u32, Directory>,
    /// By number.
    pub(super) partitions: BTreeMap<u32, Uploaded>,
    /// These can be judged only when all writes have an outcome.
    pub snapshots: Vec<Snapshot>,
    /// Offsets that must be deleted, because a reader was not given them. Each has its partition and the reader.
    skipped: Vec<(u32, Offset, String)>,
    /// The checkpoints that replicas have received, and how far each has purged its log.
    installs: BTreeSet<(GroupId, NodeId, LogIndex)>,
    purged: BTreeMap<(GroupId, NodeId), u64>,
    /// The first cluster's directory, and whether that cluster is gone.
    pub(super) source: Option<String>,
    is_frozen: bool,
    violation: Option<String>,
    /// What has happened.
    pub counts: BTreeMap<String, u64>,
}

impl Audit {
    pub(super) fn new(history: History) -> Self {
        Self {
            history,
            subjects: BTreeMap::new(),
            unwatched: BTreeMap::new(),
            directories: BTreeMap::new(),
            partitions: BTreeMap::new(),
            snapshots: Vec::new(),
            skipped: Vec::new(),
            installs: BTreeSet::new(),
            purged: BTreeMap::new(),
            source: None,
            is_frozen: false,
            violation: None,
            counts: BTreeMap::new(),
        }
    }

    /// Audits a topic, from its first change on.
    pub fn watch(&mut self, topic: TopicId, subject: Subject) {
        self.subjects.insert(topic.to_string(), subject);
        for (path, content) in self.unwatched.remove(&topic.to_string()).unwrap_or_default() {
            self.written(&path, content);
        }
    }

    /// Ends the audit of all topics, before they are deleted.
    pub fn unwatch_all(&mut self) {
        self.subjects.clear();
    }

    /// Counts an event for the summary.
    pub fn count(&mut self, what: &'static str) {
        *self.counts.entry(what.to_owned()).or_default() += 1;
    }

    /// A partition's batches in the bucket, and the offset below which replicas have deleted their copies.
    pub fn uploaded(&self, number: u32) -> (&[Arc<Batch>], Offset) {
        self.partitions.get(&number).map_or((&[], Offset::ZERO), |known| (&known.batches, known.local_start))
    }

    /// Notes that a reader was told that a record is not there.
    pub fn note_skipped(&mut self, number: u32, offset: Offset, reader: String) {
        self.skipped.push((number, offset, reader));
    }

    /// Checks one change: new content, or a deletion.
    pub(super) fn written(&mut self, path: &str, content: Option<Bytes>) {
        let source = self.source.get_or_insert_with(|| path.split('/').next().unwrap_or_default().to_owned());
        if self.is_frozen {
            if path.starts_with(&**source) {
                self.violation.get_or_insert(format!("a restore has changed {path} of its source"));
            }
            return;
        }
        let [_, "topics", topic, first, kind, name] = path.split('/').collect::<Vec<_>>()[..] else { return };
        let Some(subject) = self.subjects.get(topic).copied() else {
            return self.unwatched.entry(topic.to_owned()).or_default().push((path.to_owned(), content));
        };
        tracing::debug!(path, bytes = content.as_ref().map(Bytes::len), "the bucket changes");
        self.count(if content.is_some() { "puts" } else { "swept" });
        if let Err(error) = self.check_write(subject, [first, kind, name], content) {
            self.violation.get_or_insert(format!("{path}: {error:#}"));
        }
    }

    fn check_write(&mut self, of: Subject, [first, kind, name]: [&str; 3], bytes: Option<Bytes>) -> anyhow::Result<()> {
        ensure!(kind != DIVERGED, "a manifest is set aside, but no history was lost");
        let number = of.number + first.parse::<u32>()?;
        let id = name.parse().map_err(anyhow::Error::msg)?;
        let mut directory = self.directories.remove(&number).unwrap_or_default();
        let checked = match kind {
            OBJECTS => directory.write_object(id, bytes),
            SPARES => directory.write_spare(id, bytes),
            MANIFESTS => directory.write_manifest(id, bytes).and_then(|before| match before {
                Some(before) => self.check_manifest(of, &before, &directory.restored),
                None => Ok(()),
            }),
            _ => Err(anyhow::anyhow!("the directory is unknown")),
        };
        self.directories.insert(number, directory);
        checked
    }

    fn check_manifest(&mut self, subject: Subject, before: &Restored, new: &Restored) -> anyhow::Result<()> {
        self.count_changes(subject, before, new);
        for (&partition, &offsets) in &new.manifest.offsets {
            let number = subject.number + partition.get();
            let batches = new.batches.get(&partition);
            let known = self.partitions.entry(number).or_default();
            let batches = batches.cloned().unwrap_or_default();
            let key = Workload::key(number);
            let start = std::mem::replace(&mut known.offsets, offsets).start;
            ensure!(offsets.start >= start, "{key} begins at {} again, after {start}", offsets.start);
            ensure!(subject.expires || offsets.start == Offset::ZERO, "{key} has lost all below {}", offsets.start);
            if subject.is_compacted {
                self.snapshots.push((new.manifest.id, partition, offsets.end, batches.clone()));
                known.batches = batches;
                continue;
            }
            known.batches.retain(|batch| batch.end > offsets.start);
            let common = known.batches.partition_point(|batch| batch.end <= offsets.end);
            let is_kept =
                |at: usize| batches.get(at).is_some_and(|it| it.is_copy_of(&known.batches[at], offsets.start));
            if let Some(at) = (0..common).find(|at| !is_kept(*at)) {
                anyhow::bail!("the batch of {key} that ends at {} has changed or gone", known.batches[at].end);
            }
            let added = &batches[common..];
            ensure!(added.is_empty() || common == known.batches.len(), "{key} has a batch that it did not have before");
            known.batches.extend_from_slice(added);
            if is_main(number) {
                self.note_reads(number, added);
            }
        }
        Ok(())
    }

    fn note_reads(&self, number: u32, batches: &[Arc<Batch>]) {
        let process = FIRST_PROCESS - number;
        let keys = vec![(Workload::key(number), 0)];
        self.history.note(process, Kind::Ok, Op::Assign { keys, group: None });
        for record in batches.iter().flat_map(|batch| &batch.records) {
            self.history.note_poll(process, number, record.offset.get(), value_in(record));
        }
    }

    fn count_changes(&mut self, subject: Subject, before: &Restored, new: &Restored) {
        self.count("manifests");
        for (_, part) in new.objects.iter().filter(|(id, _)| !before.objects.contains_key(id)) {
            self.count(match part {
                (PartKind::Index, _) => "indexes",
                (_, 0) => "objects",
                _ => "merged-objects",
            });
        }
        if new.manifest.erased_ms != before.manifest.erased_ms && !before.objects.is_empty() {
            self.count(if subject.is_compacted { "replacements" } else { "erasures" });
        }
    }

    /// From now on, nothing may change in the first cluster's directory, and no other is audited.
    pub fn freeze_source(&mut self) {
        self.is_frozen = true;
    }

    /// What a restore must find of a partition of the topic that begins at `number`, and whether it has a retention limit.
    pub fn restorable(&self, number: u32, partition: u32) -> (OffsetRange, Vec<Arc<Batch>>, bool) {
        let expires = self.subjects.values().any(|subject| subject.number == number && subject.expires);
        let Some(known) = self.partitions.get(&(number + partition)) else { return Default::default() };
        (known.offsets, known.batches.iter().filter(|batch| batch.end <= known.offsets.end).cloned().collect(), expires)
    }

    /// Reports on the changes since the last call.
    ///
    /// # Errors
    /// The first violation.
    pub fn take_violation(&mut self) -> Result<(), String> {
        self.violation.take().map_or(Ok(()), Err)
    }

    /// Compares the replicas with the bucket.
    ///
    /// # Errors
    /// The first violation, also of the changes since the last call.
    pub fn check(&mut self, machines: &[Machine]) -> Result<(), String> {
        self.take_violation()?;
        for node in machines.iter().filter_map(Machine::node) {
            if let Some(evidence) = node.broker().catalog().read(|catalog| catalog.bucket().other_history.clone()) {
                return Err(format!("{evidence} is taken for another history's"));
            }
            for set in replicas::sets(&node.broker().partitions()) {
                let Some(subject) = self.subjects.get(&set.topic().to_string()).copied() else { continue };
                let check = |replica: &Arc<Replica>| self.check_replica(subject, node.id(), replica);
                set.replicas().iter().try_for_each(check)?;
            }
        }
        for (number, offset, reader) in self.skipped.drain(..) {
            if self.partitions.get(&number).is_none_or(|known| offset >= known.log_start) {
                return Err(format!("{reader} did not get offset {offset} of {}", Workload::key(number)));
            }
        }
        Ok(())
    }

    fn check_replica(&mut self, subject: Subject, node: NodeId, replica: &Replica) -> Result<(), String> {
        let number = number_of(replica);
        let (log_start, local_start, upload_start) =
            replica.read_state(|it| (it.log_start(), it.local_start(), it.upload_start()));
        let known = self.partitions.entry(number).or_default();
        let key = Workload::key(number);
        known.local_start = known.local_start.max(local_start);
        if subject.expires {
            known.log_start = known.log_start.max(log_start).max(known.offsets.start);
        } else if log_start > Offset::ZERO && replica.require_leading().is_ok() {
            return Err(format!("{key} has no retention limit, but begins at {log_start} on its leader, node {node}"));
        }
        let end = known.offsets.end.max(known.log_start);
        if upload_start > end {
            return Err(format!(
                "{key} ends at {end} in the bucket, but node {node} begins at {local_start}, and takes all below \
                 {upload_start} for uploaded"
            ));
        }
        if log_start < local_start {
            self.count_local_changes(node, replica);
        }
        Ok(())
    }

    fn count_local_changes(&mut self, node: NodeId, replica: &Replica) {
        let group = replica.group();
        let installed_at = replica.group().machine().read().installed_at();
        if installed_at.is_some_and(|index| self.installs.insert((group.id(), node, index))) {
            self.count("starts-from-checkpoint");
        }
        let purged = group.log().state().purged.map_or(0, |purged| purged.index);
        if self.purged.insert((group.id(), node), purged).unwrap_or(0) < purged {
            self.count("purges");
        }
    }
}

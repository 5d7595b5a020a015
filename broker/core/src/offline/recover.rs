//! Makes one stopped node a cluster of its own, after the quorum is lost for good.
//!
//! The node keeps its id and its cluster's id. The other nodes become removed nodes, so it refuses them if they return.
//! Recovery only appends to logs, and can be repeated. The node does not start while a recovery is unfinished.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    sync::Arc,
};

use busbar_delivery::{progress::Progress, rewind};
use busbar_machine::{
    catalog::{Catalog, Command, FeatureLevel, PlacedSet, TopicKind},
    group::{self, Committed, Edit, GroupShard, PartitionKey, ResetEntry, TopicView},
    partition::SetMachine,
};
use busbar_proto::{GroupId, NodeId, Offset, limits};
use busbar_storage::{
    InspectedLog, LogEngine, LogOptions, Threading,
    vfs::{Vfs, real::RealVfs},
};
use serde::Serialize;

use super::Offline;
use crate::{
    config::Config,
    data_dir::DataDir,
    env::OpenState,
    raft::recovery::{
        conflict::archive::Archive,
        single_voter::{Takeover, take_over},
    },
};

/// What a recovery keeps and what it may lose. The field names are the JSON keys of `busbar cluster recover`.
#[derive(Clone, Debug, Serialize)]
pub struct RecoveryReport {
    /// The cluster's name.
    pub cluster: String,
    /// The survivor.
    pub node: NodeId,
    /// The nodes that are removed.
    pub removed_nodes: Vec<NodeId>,
    /// Every partition of every topic.
    pub partitions: Vec<RecoveredPartition>,
    /// The number of consumer group shards that the survivor has no usable replica of. Their groups are lost.
    pub lost_group_shards: u32,
    /// Consumer groups that had read beyond a partition's new end, and go back to it.
    pub rewound_groups: Vec<String>,
}

/// One partition after a recovery.
#[derive(Clone, Debug, Serialize)]
pub struct RecoveredPartition {
    /// The topic's name.
    pub topic: String,
    /// The partition's number.
    pub partition: u32,
    /// Whether the survivor has a replica. If not, the partition starts empty.
    pub has_replica: bool,
    /// Whether other nodes had replicas, which may hold records from `next_offset` on.
    pub may_lose_records: bool,
    /// The offset of the next record; `None` if the replica is damaged.
    pub next_offset: Option<u64>,
    /// Why the replica can't be read.
    pub damage: Option<String>,
}

/// A planned recovery. Nothing has been written yet.
pub struct Recovery {
    offline: Offline,
    report: RecoveryReport,
    takeovers: Vec<Takeover>,
}

impl Recovery {
    /// Reads what the node has.
    ///
    /// # Errors
    /// The directory belongs to no registered node, or its catalog can't be read.
    pub fn plan(offline: Offline) -> io::Result<Self> {
        let identity = offline.dir.identity()?.ok_or_else(|| io::Error::other("it has no node.json"))?;
        let catalog = offline.catalog.as_ref().map_err(|why| io::Error::other(format!("the catalog: {why}")))?;
        let node = identity.node;
        if catalog.nodes().get(node).is_none() {
            return Err(io::Error::other(catalog.nodes().unknown(node).message));
        }

        let report = RecoveryReport {
            cluster: identity.cluster,
            node,
            removed_nodes: catalog.nodes().ids().filter(|other| *other != node).collect(),
            partitions: Vec::new(),
            lost_group_shards: 0,
            rewound_groups: Vec::new(),
        };

        let logs = offline.inspection.groups().into_iter().filter(|log| log.state().last.is_some());
        let logs = logs.map(|log| (GroupId::new(log.id().0), log)).collect();
        let mut planner = Planner { offline: &offline, logs, ends: BTreeMap::new(), report };
        let mut takeovers = planner.plan_all(catalog);
        let seed = if catalog.feature_level() >= FeatureLevel::V14 { rand::random() } else { 0 };
        let commands = vec![Command::Recover { survivor: node, seed }.encode()];
        takeovers.push(Takeover { group: GroupId::CATALOG, mark: 0, commands });
        let Planner { report, .. } = planner;
        Ok(Self { offline, report, takeovers })
    }

    /// What the recovery keeps and may lose.
    pub fn report(&self) -> &RecoveryReport {
        &self.report
    }

    /// Rewrites the membership of the catalog and of every partition. Blocks.
    ///
    /// For each Raft group, `take_over` appends and commits a membership of this node alone, and then the planned
    /// commands. `take_over` drives the log engine itself, so the engine must have no threads.
    ///
    /// # Errors
    /// A node has started on the directory meanwhile, or it can't be written.
    pub fn apply(self, open_state: OpenState) -> io::Result<RecoveryReport> {
        let Self { offline, report, takeovers } = self;
        let files: Arc<dyn Vfs> = Arc::new(RealVfs::default());
        let dir = DataDir::open(files.clone(), offline.dir.path())?;
        drop(offline);

        let file_bytes = Config::default().log.journal_file_bytes.get();
        let options =
            LogOptions { file_bytes, reserve_disk_bytes: 0, threading: Threading::Manual, ..LogOptions::default() };
        let (engine, _) = LogEngine::open(files.clone(), &dir.log(), options).map_err(io::Error::other)?;
        let store = open_state(&dir.state()).map_err(io::Error::other)?;

        dir.set_recovering(true)?;
        let taken = takeovers.into_iter().try_for_each(|takeover| take_over(&engine, &*store, report.node, takeover));
        engine.close();
        taken?;

        // The survivor's history continues. A replica in conflict would wait for a leader that no longer exists.
        Archive::unresolved(&files, dir.path()).iter().try_for_each(Archive::mark_resolved)?;
        dir.set_recovering(false)?;
        Ok(report)
    }
}

struct Planner<'a> {
    offline: &'a Offline,
    /// The logs that are not empty.
    logs: BTreeMap<GroupId, InspectedLog>,
    /// The next offset of each partition that is not damaged.
    ends: BTreeMap<PartitionKey, Offset>,
    report: RecoveryReport,
}

impl Planner<'_> {
    /// Partitions come first, because the shards need their ends.
    fn plan_all(&mut self, catalog: &Catalog) -> Vec<Takeover> {
        let mut takeovers = Vec::new();
        for kind in [TopicKind::Records, TopicKind::Groups] {
            for topic in catalog.topics().iter_stored().filter(|topic| topic.kind == kind) {
                let groups = BTreeSet::from_iter(topic.partitions.iter().copied());
                let reported = self.report.partitions.len();
                for set in groups.into_iter().filter_map(|group| catalog.placement().set(group)) {
                    takeovers.push(match kind {
                        TopicKind::Records => self.plan_set(topic.name.as_str(), set),
                        TopicKind::Groups => self.plan_shard(set.group, catalog.feature_level()),
                    });
                }
                self.report.partitions[reported..].sort_by_key(|recovered| recovered.partition);
            }
        }
        takeovers
    }

    /// Plans the partitions of one Raft group.
    fn plan_set(&mut self, topic: &str, set: &PlacedSet) -> Takeover {
        let log = self.logs.get(&set.group);
        let machine = log.map_or_else(|| Ok(SetMachine::new()), |log| self.offline.replay(log));
        let may_lose_records = self.report.removed_nodes.iter().any(|node| set.involves(*node));
        for partition in set.members() {
            let slot = set.is_shared().then_some(partition);
            let end = machine.as_ref().ok().map(|machine| machine.partition(slot).next_offset());
            self.ends.extend(end.map(|end| (PartitionKey { topic: set.topic, partition }, end)));
            self.report.partitions.push(RecoveredPartition {
                topic: topic.to_owned(),
                partition: partition.get(),
                has_replica: log.is_some(),
                may_lose_records,
                next_offset: end.map(Offset::get),
                damage: machine.as_ref().err().cloned(),
            });
        }
        Takeover { group: set.group, mark: machine.as_ref().map_or(0, SetMachine::mark), commands: Vec::new() }
    }

    /// Plans one shard, a Raft group that stores consumer groups. The survivor may lack a partition's last records. A
    /// consumer group whose offset lies beyond the new end would skip the records that take those offsets next, so the
    /// group is rewound.
    fn plan_shard(&mut self, group: GroupId, level: FeatureLevel) -> Takeover {
        let shard = self.logs.get(&group).and_then(|log| self.offline.replay::<GroupShard>(log).ok());
        self.report.lost_group_shards += u32::from(shard.is_none());
        let shard = shard.unwrap_or_default();

        let mut commands = Vec::new();
        for (name, consumer_group) in shard.groups() {
            let mut entries = Vec::new();
            let mut kept = BTreeMap::new();
            for (key, position) in consumer_group.partitions().iter() {
                let Some(committed) = &position.committed else { continue };
                let Some(&end) = self.ends.get(key) else { continue };
                let progress = Progress::of(committed.offset, &committed.state);
                if progress.read_end() <= end {
                    continue;
                }

                // The records that survive stay finished or unfinished. Without a state, all from the offset on repeat.
                entries.push(ResetEntry { key: *key, offset: committed.offset.min(end) });
                if level >= FeatureLevel::V14 && progress.keeps_below(end) {
                    let state = if consumer_group.queue().is_some() {
                        rewind::in_queue(committed.offset, &committed.state, end, consumer_group.idle_since_ms())
                    } else {
                        rewind::in_group(committed.offset, &committed.state, end)
                    };
                    // The shard would refuse a state that has outgrown its limit, and with it the whole reset.
                    let bytes_max =
                        committed.state.len().min(limits::COMMIT_BYTES_MAX / consumer_group.partitions().len());
                    let state = state.ok().filter(|state| state.len() <= bytes_max);
                    kept.extend(state.map(|state| (*key, Committed { state, ..committed.clone() })));
                }
            }

            if !entries.is_empty() {
                self.report.rewound_groups.push(name.to_string());
                let topics =
                    TopicView { catalog_version: shard.catalog_version(), known: Vec::new(), gone: Vec::new() };
                let command = if kept.is_empty() {
                    group::Command::Reset { group: name.clone(), entries, force: true, topics }
                } else {
                    let rewind = Edit::Rewind { group: name.clone(), entries, kept, force: true, topics };
                    group::Command::Edit(Box::new(rewind))
                };
                commands.push(command.encode());
            }
        }
        Takeover { group, mark: 0, commands }
    }
}

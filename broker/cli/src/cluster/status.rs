//! `busbar cluster status`: nodes and their resources, leader counts, unhealthy partitions and replica lag.

use std::collections::BTreeMap;

use busbar_proto::{ops, v1};
use busbar_views::{
    cluster::{Cluster, Disk, ExpiringCertificate, Memory},
    some_unless_zero,
    tolerance::{Outage, ToleratedFailures},
    topics::Partition,
};
use serde::Serialize;

use super::{CommonArgs, healing::Healing, upload::BACKUP_ADVICE};
use crate::{
    output::{Format, Table, count, diagnose, list, printable},
    units,
    view::{leader_text, replicas_with_lag},
};

/// With more partitions than this, the text output lists only those that need attention.
const PARTITIONS_SHOWN_MAX: usize = 64;

#[derive(Serialize)]
struct Status {
    cluster: String,
    cluster_id: Option<String>,
    version: String,
    feature_level: Option<u32>,
    /// The level is too low for this version, so the nodes serve no clients.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    below_floor: bool,
    /// What keeps the level from rising, and what to do.
    #[serde(skip_serializing_if = "Option::is_none")]
    level_obstacle: Option<String>,
    /// The rules that start to hold at the latest level.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    waiting_rules: Vec<String>,
    catalog_leader: Option<u64>,
    nodes: Vec<NodeView>,
    partitions: Vec<TopicPartition>,
    /// The partitions, as `TOPIC/PARTITION`, whose `in_sync` is shorter than their `replicas`.
    under_replicated: Vec<String>,
    leaderless: Vec<String>,
    /// The partitions that have too few replicas running and in sync.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    without_quorum: Vec<String>,
    /// The partitions that have a quorum running, but refuse publishes because of full disks.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    without_space: Vec<String>,
    /// The partitions that have fewer replicas than their topic's setting.
    reduced: Vec<String>,
    catalog_voters: Vec<u64>,
    /// The keys are null without a quorum, without space or without partitions. A stalled node or one with a full disk
    /// counts as failed.
    tolerated_failures: ToleratedFailures,
    /// Only while a rebalance runs.
    #[serde(skip_serializing_if = "Option::is_none")]
    rebalance: Option<RunningRebalance>,
    #[serde(skip_serializing_if = "Option::is_none")]
    healing: Option<Healing>,
    /// Only if the bucket lacks something, or keeps what it should not.
    #[serde(skip_serializing_if = "Option::is_none")]
    backup: Option<BackupGaps>,
    /// The certificates that expire within 14 days, or have expired.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    expiring_certificates: Vec<ExpiringCertificate>,
}

#[derive(Serialize)]
struct BackupGaps {
    /// At most 100 of the `failing_topic_count` topics whose uploads fail.
    failing_topics: Vec<String>,
    failing_topic_count: u64,
    /// At most 100 of the `local_topic_count` topics that have no backup, and have not opted out.
    local_topics: Vec<String>,
    local_topic_count: u64,
    /// Why the last backup of the catalog or of groups' offsets has failed.
    #[serde(skip_serializing_if = "Option::is_none")]
    metadata_failure: Option<String>,
    /// Why obsolete objects could not be deleted from the bucket.
    #[serde(skip_serializing_if = "Option::is_none")]
    deletion_failure: Option<String>,
}

impl BackupGaps {
    fn of(response: ops::DescribeBackupResponse) -> Option<Self> {
        let ops::DescribeBackupResponse {
            failing_topics,
            failing_topic_count,
            local_topics,
            local_topic_count,
            metadata_failure,
            deletion_failure,
            ..
        } = response;
        let has_failure = metadata_failure.is_some() || deletion_failure.is_some();
        let has_any = failing_topic_count + local_topic_count > 0 || has_failure;
        has_any.then_some(Self {
            failing_topics,
            failing_topic_count,
            local_topics,
            local_topic_count,
            metadata_failure,
            deletion_failure,
        })
    }

    fn text(&self) -> String {
        let mut text = String::new();
        if let Some(cause) = &self.metadata_failure {
            text += &format!("\nthe backup of the catalog or of groups' offsets fails: {}", printable(cause));
        }
        if let Some(cause) = &self.deletion_failure {
            text += &format!("\ndeletions in the bucket fail, so retention and erasure wait: {}", printable(cause));
        }
        if let Some(first) = self.failing_topics.first() {
            let topics = count(self.failing_topic_count, "topic");
            text +=
                &format!("\nuploads to the bucket fail for {topics}: `busbar topic describe {first}` has the cause");
        }
        if let Some(first) = self.local_topics.first() {
            let topics = count(self.local_topic_count, "topic");
            text += &format!("\nwithout a backup: {topics}, such as {first}; {BACKUP_ADVICE}");
        }
        text
    }
}

#[derive(Serialize)]
struct RunningRebalance {
    done: u32,
    moving: u32,
    waiting: u32,
}

#[derive(Serialize)]
struct NodeView {
    id: u64,
    address: String,
    /// Whether the node responded to this query.
    alive: bool,
    /// The node responds, but its disk syncs hang.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    stalled: bool,
    /// The node's free space is below its reserve.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    disk_full: bool,
    draining: bool,
    leaders: u32,
    replicas: u32,
    version: Option<String>,
    supported_level: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    rack: Option<String>,
    disk: Option<Disk>,
    memory: Option<Memory>,
    uptime_seconds: Option<u64>,
}

#[derive(Serialize)]
struct TopicPartition {
    topic: String,
    #[serde(flatten)]
    state: Partition,
}

impl TopicPartition {
    fn name(&self) -> String {
        format!("{}/{}", self.topic, self.state.partition)
    }
}

impl Status {
    fn new(response: v1::DescribeClusterResponse, placement: ops::DescribePlacementResponse) -> Self {
        let tolerated_failures = ToleratedFailures::new(&response, &placement);
        let with_outage = |outage: Outage| -> Vec<String> {
            let names = response.partitions.iter().filter_map(|partition| {
                let state = partition.state.as_ref()?;
                let is_affected = Outage::of(state, &response, &placement) == Some(outage);
                is_affected.then(|| format!("{}/{}", partition.topic, state.partition))
            });
            names.collect()
        };
        let without_quorum = with_outage(Outage::NoQuorum);
        let without_space = with_outage(Outage::NoSpace);

        let partitions: Vec<_> = response
            .partitions
            .into_iter()
            .map(|partition| TopicPartition {
                topic: partition.topic,
                state: partition.state.unwrap_or_default().into(),
            })
            .collect();
        let named = |wanted: fn(&Partition) -> bool| -> Vec<String> {
            partitions.iter().filter(|partition| wanted(&partition.state)).map(TopicPartition::name).collect()
        };

        let mut status = Self {
            reduced: Vec::new(),
            catalog_voters: Vec::new(),
            tolerated_failures,
            without_quorum,
            without_space,
            under_replicated: named(Partition::is_under_replicated),
            leaderless: named(|state| state.leader.is_none()),
            cluster: response.cluster,
            cluster_id: None,
            version: response.version,
            feature_level: None,
            below_floor: false,
            level_obstacle: None,
            waiting_rules: Vec::new(),
            catalog_leader: some_unless_zero(response.catalog_leader),
            nodes: response.nodes.into_iter().map(NodeView::from).collect(),
            partitions,
            rebalance: None,
            healing: None,
            backup: None,
            expiring_certificates: Vec::new(),
        };
        status.add_placement(placement);
        status
    }

    fn add_placement(&mut self, placement: ops::DescribePlacementResponse) {
        for node in &mut self.nodes {
            let known = placement.nodes.iter().find(|known| known.node == node.id && !known.rack.is_empty());
            node.rack = known.map(|known| known.rack.clone());
            node.stalled = node.alive && placement.stalled_nodes.contains(&node.id);
            node.disk_full = node.alive && placement.full_nodes.contains(&node.id);
        }

        self.catalog_voters = placement.catalog_voters;
        self.healing = placement.healing.map(Healing::from);
        let running = placement.rebalance.filter(|latest| latest.state() == ops::RebalanceState::Running);
        self.rebalance = running.map(|ops::RebalanceProgress { done, moving, waiting, .. }| RunningRebalance {
            done,
            moving,
            waiting,
        });
    }

    fn add_topics(&mut self, topics: Vec<v1::Topic>) {
        let wanted: BTreeMap<String, u32> =
            topics.into_iter().filter_map(|topic| Some((topic.name, topic.config?.replicas))).collect();
        let is_reduced =
            |it: &&TopicPartition| wanted.get(&it.topic).is_some_and(|n| it.state.replicas.len() < *n as usize);
        self.reduced = self.partitions.iter().filter(is_reduced).map(TopicPartition::name).collect();
    }

    /// How many more node failures the catalog and the partitions survive, and which nodes lower that number.
    fn safety_text(&self) -> String {
        let failures = |tolerated: Option<usize>| match tolerated {
            None => "has no quorum".to_owned(),
            Some(0) => "survives no further failure".to_owned(),
            Some(nodes) => format!("survives the loss of {}", count(nodes as u64, "node")),
        };
        let ToleratedFailures { catalog, partitions } = self.tolerated_failures;

        let mut text = String::new();
        if !self.catalog_voters.is_empty() {
            text += &format!("\nthe catalog {} (voters {})", failures(catalog), list(&self.catalog_voters));
        }
        // The remedy for a lost quorum loses data, so full disks must never read as one.
        let lacks_only_space = self.without_quorum.is_empty() && !self.without_space.is_empty();
        if !self.partitions.is_empty() && !lacks_only_space {
            text += &format!("\nthe weakest partition {}", failures(partitions));
        }
        if let Some(first) = self.without_space.first() {
            let refusing = count(self.without_space.len() as u64, "partition");
            text += &format!("\nfull disks stop publishes to {refusing}, such as {first}: free some space");
        }

        if let Some(first) = self.reduced.first() {
            let reduced = count(self.reduced.len() as u64, "partition");
            text += &format!("\nfewer replicas than their topic's setting: {reduced}, such as {first}");
        }

        for node in self.nodes.iter().filter(|node| node.stalled) {
            text += &format!("\nnode {} responds, but its disk completes no syncs: it counts as down", node.id);
        }
        for node in self.nodes.iter().filter(|node| node.disk_full) {
            text += &format!("\nnode {} has a nearly full disk: it counts as failed until it has space", node.id);
        }
        // A node in `cluster.initial_nodes` can be a voter before its first start, but is listed only once it has
        // registered.
        for voter in self.catalog_voters.iter().filter(|voter| !self.nodes.iter().any(|node| node.id == **voter)) {
            text += &format!("\ninitial node {voter} has never started: start it, or drain and remove it");
        }
        text
    }

    /// What the cluster lacks below the latest feature level, and how to get there.
    fn level_text(&self) -> String {
        let mut text = String::new();
        if self.below_floor {
            text += "\nThe feature level is too low for this version, whose nodes keep their replicas closed, and serve no clients.";
        } else if !self.waiting_rules.is_empty() {
            text += "\nThese rules wait for a higher feature level:";
            text.extend(self.waiting_rules.iter().map(|rule| format!("\n  {rule}")));
        }
        text.extend(self.level_obstacle.iter().map(|obstacle| format!("\n{obstacle}.")));
        text
    }

    fn add_resources(&mut self, cluster: Cluster) {
        self.expiring_certificates = cluster.expiring_certificates;
        for reported in cluster.nodes {
            let Some(node) = self.nodes.iter_mut().find(|node| node.id == reported.id) else { continue };
            node.disk = reported.disk.filter(|disk| disk.total_bytes > 0);
            node.memory = reported.memory;
            node.uptime_seconds = reported.uptime_seconds;
        }
    }

    fn add_versions(&mut self, versions: ops::GetVersionsResponse) {
        self.cluster_id = Some(versions.cluster_id).filter(|id| !id.is_empty());
        self.feature_level = Some(versions.feature_level);
        self.below_floor = versions.is_below_floor;
        self.level_obstacle = Some(versions.level_obstacle).filter(|obstacle| !obstacle.is_empty());
        self.waiting_rules = versions.waiting_rules;
        for reported in versions.nodes {
            let Some(node) = self.nodes.iter_mut().find(|node| node.id == reported.node) else { continue };
            node.version = Some(reported.version).filter(|version| !version.is_empty());
            node.supported_level = Some(reported.supported_level).filter(|level| *level > 0);
        }
    }
}

impl From<v1::NodeState> for NodeView {
    fn from(state: v1::NodeState) -> Self {
        let node = state.node.unwrap_or_default();
        Self {
            id: node.id,
            address: node.address,
            alive: state.answered,
            stalled: false,
            disk_full: false,
            draining: node.draining,
            leaders: state.leaders,
            replicas: state.replicas,
            version: None,
            supported_level: None,
            rack: None,
            disk: None,
            memory: None,
            uptime_seconds: None,
        }
    }
}

pub(super) async fn run(args: CommonArgs) -> anyhow::Result<()> {
    let client = args.server.connect().await?;
    let cluster = client.admin().describe_cluster().await?;
    let placement = client.admin().placement().describe().await?;

    let mut status = Status::new(cluster, placement);
    status.add_versions(client.monitoring().versions().await?);
    if let Ok(topics) = client.admin().list_topics().await {
        status.add_topics(topics);
    }
    if !status.below_floor {
        match client.admin().restores().describe_backup().await {
            Ok(backup) => status.backup = BackupGaps::of(backup),
            Err(error) => diagnose(format_args!("warning: the state of the backup is not known: {error}")),
        }
    }
    match Cluster::fetch(&client).await {
        Ok(cluster) => status.add_resources(cluster),
        Err(error) => {
            diagnose(format_args!("warning: the nodes' disks, memory, uptimes and certificates are not known: {error}"))
        }
    }

    args.output.print(&status, status_text)?;
    if args.output.format == Format::Text && status.healing.as_ref().is_some_and(Healing::hides_moves) {
        diagnose("note: the list of healing moves is cut; -o json lists more");
    }
    Ok(())
}

/// The most serious condition of a node, in one word.
fn node_state(node: &NodeView) -> &'static str {
    if !node.alive {
        "down"
    } else if node.stalled {
        "stalled"
    } else if node.disk_full {
        "full"
    } else if node.draining {
        "draining"
    } else {
        "up"
    }
}

fn nodes_text(status: &Status) -> String {
    let rack_head = if status.nodes.iter().any(|node| node.rack.is_some()) { "rack" } else { "" };
    let mut nodes =
        Table::new(["node", "address", "state", "leaders", "replicas", "version", "supported level", rack_head]);
    for node in &status.nodes {
        let state = node_state(node);
        let leaders = node.leaders.to_string();
        let replicas = node.replicas.to_string();
        let version = list(node.version.as_slice());
        let level = list(node.supported_level.as_slice());
        nodes.row([
            node.id.to_string(),
            node.address.clone(),
            state.to_owned(),
            leaders,
            replicas,
            version,
            level,
            node.rack.clone().unwrap_or_default(),
        ]);
    }
    nodes.to_string()
}

fn resources_text(status: &Status) -> String {
    let size =
        |bytes: Option<u64>| bytes.map_or_else(|| "-".to_owned(), |bytes| units::rounded_size_text(bytes as f64));
    let mut nodes = Table::new(["node", "disk free", "disk size", "memory", "memory limit", "uptime"]);
    for NodeView { id, disk, memory, uptime_seconds, .. } in &status.nodes {
        nodes.row([
            id.to_string(),
            size(disk.as_ref().map(|disk| disk.free_bytes)),
            size(disk.as_ref().map(|disk| disk.total_bytes)),
            size(memory.as_ref().map(|memory| memory.resident_bytes)),
            size(memory.as_ref().and_then(|memory| memory.limit_bytes)),
            units::age_text(uptime_seconds.map(|seconds| seconds as f64)),
        ]);
    }
    nodes.to_string()
}

fn status_text(status: &Status) -> String {
    let nodes = format!("{}\n\n{}", nodes_text(status), resources_text(status));
    let counts = format!(
        "{}, {} under-replicated, {} leaderless",
        count(status.partitions.len() as u64, "partition"),
        status.under_replicated.len(),
        status.leaderless.len()
    );

    let shows_all = status.partitions.len() <= PARTITIONS_SHOWN_MAX;
    let mut partitions = Table::new(["partition", "leader", "replicas", "in sync", "moving to"]);
    let shown: Vec<_> =
        status.partitions.iter().filter(|partition| shows_all || partition.state.needs_attention()).collect();
    for partition in &shown {
        partitions.row([
            partition.name(),
            leader_text(partition.state.leader),
            replicas_with_lag(&partition.state),
            list(&partition.state.in_sync),
            list(&partition.state.moving_to),
        ]);
    }

    let mut text = format!(
        "cluster {}, version {}, catalog led by {}\nid {}, feature level {}{}\n\n{nodes}\n\n{counts}",
        status.cluster,
        status.version,
        leader_text(status.catalog_leader),
        list(status.cluster_id.as_slice()),
        list(status.feature_level.as_slice()),
        status.level_text()
    );
    text.push_str(&status.safety_text());
    text.extend(status.backup.as_ref().map(BackupGaps::text));
    text.extend(status.expiring_certificates.iter().map(|it| format!("\n{}", printable(&it.message()))));
    if let Some(RunningRebalance { done, moving, waiting }) = status.rebalance {
        text.push_str(&format!("\nrebalancing: {} done, {moving} in progress, {waiting} waiting", count(done, "move")));
    }
    if let Some(healing) = &status.healing {
        text.push_str(&format!("\n{}", healing.text()));
    }
    if !shown.is_empty() {
        text.push_str(&format!("\n\n{partitions}"));
    }
    if shown.len() < status.partitions.len() {
        text.push_str("\n(healthy partitions are not listed; -o json lists all)");
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_whose_disk_hangs_or_is_full_is_not_up() {
        let node = |id| v1::NodeState {
            node: Some(v1::Node { id, ..Default::default() }),
            answered: true,
            ..Default::default()
        };
        let state =
            v1::PartitionState { leader: 2, replicas: vec![1, 2, 3], in_sync: vec![1, 2, 3], ..Default::default() };
        let cluster = v1::DescribeClusterResponse {
            nodes: [1, 2, 3].map(node).into(),
            partitions: vec![v1::TopicPartitionState { topic: "t".into(), state: Some(state) }],
            ..Default::default()
        };
        let mut placement = ops::DescribePlacementResponse::default();
        placement.catalog_voters = vec![1, 2, 3];
        placement.stalled_nodes = vec![1];
        let text = status_text(&Status::new(cluster.clone(), placement.clone()));
        let counts = [" stalled ", " up ", "survives no further failure"].map(|part| text.matches(part).count());
        assert_eq!(counts, [1, 2, 2], "{text}");

        placement.full_nodes = std::mem::take(&mut placement.stalled_nodes);
        let text = status_text(&Status::new(cluster.clone(), placement.clone()));
        let parts = ["node 1 has a nearly full disk", " up ", "survives no further failure"];
        assert_eq!(parts.map(|part| text.matches(part).count()), [1, 2, 2], "{text}");

        placement.full_nodes = vec![1, 2, 3];
        let status = Status::new(cluster, placement);
        assert_eq!(status.without_space, ["t/0"]);
        let text = status_text(&status);
        assert!(text.contains("full disks stop publishes to 1 partition, such as t/0"), "{text}");
        assert!(!text.contains("no quorum"), "{text}");
    }

    #[test]
    fn unhealthy_partitions_are_counted_and_shown() {
        let state = |partition, leader, in_sync: &[u64]| v1::TopicPartitionState {
            topic: "t".into(),
            state: Some(v1::PartitionState {
                partition,
                leader,
                replicas: vec![1, 2, 3],
                in_sync: in_sync.to_vec(),
                lag: vec![v1::ReplicaLag { node: 3, entries: 17 }],
                ..Default::default()
            }),
        };
        let response = v1::DescribeClusterResponse {
            partitions: vec![state(0, 1, &[1, 2, 3]), state(1, 2, &[1, 2]), state(2, 0, &[])],
            ..Default::default()
        };
        let status = Status::new(response, Default::default());
        assert_eq!(status.under_replicated, ["t/1", "t/2"]);
        assert_eq!(status.leaderless, ["t/2"]);
        let text = status_text(&status);
        assert!(text.contains("3 partitions, 2 under-replicated, 1 leaderless"), "{text}");
        assert!(text.contains("1,2,3(-17)"), "{text}");
        assert!(text.contains("the weakest partition has no quorum"), "{text}");
    }
}

//! The cluster at a glance: nodes, their rates, moves, and what is in trouble. Its size does not depend on the number
//! of partitions.

use busbar_client::{Client, ClientError, ClusterTraffic, ops};
use busbar_proto::time::time_text;
use serde::Serialize;
use utoipa::ToSchema;

use super::{some_unless_empty, some_unless_zero};

/// The most partitions that a problem names.
const PARTITIONS_NAMED_MAX: usize = 20;
/// How long before its expiry a certificate is named. The alert `BusbarCertificateExpiring` has the same time.
const CERTIFICATE_NOTICE_MS: i64 = 14 * 86_400_000;

#[derive(Debug, Serialize, ToSchema)]
pub struct Cluster {
    pub cluster: String,
    #[schema(required)]
    pub cluster_id: Option<String>,
    pub feature_level: u32,
    #[schema(required)]
    pub catalog_leader: Option<u64>,
    pub time_ms: i64,
    pub topics: u32,
    pub partitions: u32,
    /// The partitions that store groups and transactions. `partitions` leaves them out; the other counts include them.
    pub internal_partitions: u32,
    pub leaderless: u32,
    pub under_replicated: u32,
    pub nodes: Vec<Node>,
    /// The number of partitions that are being moved.
    pub moving: u32,
    /// The first 100 of them.
    pub moves: Vec<Move>,
    /// Null unless a rebalance runs.
    #[schema(required)]
    pub rebalance: Option<Rebalance>,
    /// The critical ones first.
    pub problems: Vec<ClusterProblem>,
    /// The certificates that expire within 14 days, or have expired.
    pub expiring_certificates: Vec<ExpiringCertificate>,
}

/// The first certificate to expire in a file that a node uses.
#[derive(Debug, Serialize, ToSchema)]
pub struct ExpiringCertificate {
    pub node: u64,
    /// The configuration key that names the file, such as `tls.cert_file`.
    pub file: String,
    pub expires_at_ms: i64,
    /// By the node's clock.
    pub expired: bool,
}

/// What only the node itself knows is null if it has not responded.
#[derive(Debug, Serialize, ToSchema)]
pub struct Node {
    pub id: u64,
    /// For gRPC clients.
    pub address: String,
    #[schema(required)]
    pub http_address: Option<String>,
    /// The node has responded, or another node is in contact with it.
    pub alive: bool,
    /// The node is alive, but its disk completes no syncs, so it counts as down.
    pub stalled: bool,
    pub draining: bool,
    #[schema(required)]
    pub rack: Option<String>,
    #[schema(required)]
    pub version: Option<String>,
    pub leaders: u32,
    pub replicas: u32,
    #[schema(required)]
    pub ready: Option<bool>,
    /// One text for each readiness check that fails.
    pub not_ready: Vec<String>,
    #[schema(required)]
    pub disk: Option<Disk>,
    #[schema(required)]
    pub memory: Option<Memory>,
    #[schema(required)]
    pub uptime_seconds: Option<u64>,
    /// Over the last 5 s.
    #[schema(required)]
    pub rates: Option<NodeSample>,
    /// One sample a second, oldest first.
    pub history: Vec<NodeSample>,
}

#[derive(Debug, Serialize, ToSchema)]
pub struct Disk {
    pub total_bytes: u64,
    pub free_bytes: u64,
    /// So full that the node refuses new records.
    pub low: bool,
}

#[derive(Debug, Serialize, ToSchema)]
pub struct Memory {
    pub resident_bytes: u64,
    /// The node's `limits.memory_bytes`.
    #[schema(required)]
    pub limit_bytes: Option<u64>,
}

#[derive(Debug, Serialize, ToSchema)]
pub struct NodeSample {
    /// A whole second.
    pub time_ms: i64,
    pub records_per_second: f64,
    pub bytes_per_second: f64,
    pub read_records_per_second: f64,
    pub read_bytes_per_second: f64,
    /// Records that were refused.
    pub failures_per_second: f64,
    /// From the admission of a batch to its acknowledgement, estimated from a histogram. Null without publishes.
    #[schema(required)]
    pub latency_p50_ms: Option<f64>,
    #[schema(required)]
    pub latency_p99_ms: Option<f64>,
}

#[derive(Debug, Serialize, ToSchema)]
pub struct Move {
    pub topic: String,
    pub partition: u32,
    pub from: Vec<u64>,
    pub to: Vec<u64>,
    /// Why healing has started it. Null for any other move.
    #[schema(required)]
    pub reason: Option<String>,
}

/// The moves of a rebalance.
#[derive(Debug, Serialize, ToSchema)]
pub struct Rebalance {
    pub done: u32,
    pub moving: u32,
    pub waiting: u32,
}

#[derive(Debug, Serialize, ToSchema)]
pub struct ClusterProblem {
    /// `critical` or `warning`.
    pub severity: &'static str,
    /// `node_down`, `stalled`, `not_reporting`, `not_ready`, `disk_low`, `leaderless`, `under_replicated`,
    /// `held_back`, `quota_full` or `certificate_expiring`.
    pub kind: &'static str,
    #[schema(required)]
    pub node: Option<u64>,
    /// For people.
    pub message: String,
    /// The first 20, as `TOPIC/PARTITION`.
    pub partitions: Vec<String>,
}

impl Cluster {
    /// Asks all nodes. It needs no quorum, and does not wait for a dead node.
    pub async fn fetch(client: &Client) -> Result<Self, ClientError> {
        let mut request = ops::GetTrafficRequest::default();
        request.status = true;
        let traffic = client.monitoring().traffic(request).await?;
        Self::new(&traffic).ok_or_else(|| ClientError::Protocol("the nodes did not describe the cluster".to_owned()))
    }

    /// Combines the nodes' responses. `None` if the request did not ask for the status.
    pub fn new(traffic: &ClusterTraffic) -> Option<Self> {
        let best = best_connected(traffic)?;
        let summary = best.cluster.clone()?;
        let nodes: Vec<Node> = summary.nodes.into_iter().map(|node| Node::new(node, best, traffic)).collect();

        let leaderless = summary.leaderless.unwrap_or_default();
        let behind = of_all_leaders(traffic, |status| status.under_replicated.as_ref());
        let held_back = of_all_leaders(traffic, |status| status.held_back.as_ref());
        let leaderless_count = leaderless.count;
        let behind_count = behind.count;

        let mut problems: Vec<_> = nodes.iter().flat_map(Node::problems).collect();
        problems.extend(ClusterProblem::of_partitions("critical", "leaderless", "no leader", leaderless));
        problems.extend(ClusterProblem::of_partitions("warning", "under_replicated", "a replica out of sync", behind));
        let waiting = "records that an open transaction holds back";
        problems.extend(ClusterProblem::of_partitions("warning", "held_back", waiting, held_back));
        if !summary.full_quotas.is_empty() {
            let message = format!("these policies' storage quotas are full: {}", summary.full_quotas.join(", "));
            let partitions = Vec::new();
            problems.push(ClusterProblem { severity: "warning", kind: "quota_full", node: None, message, partitions });
        }
        let expiring_certificates: Vec<_> = traffic.nodes.iter().flat_map(ExpiringCertificate::of_node).collect();
        problems.extend(expiring_certificates.iter().map(ExpiringCertificate::problem));
        // Critical problems come first.
        problems.sort_by_key(|problem| problem.severity != "critical");

        let moved = |ops::MoveSummary { topic, partition, from, to, reason, .. }| Move {
            topic,
            partition,
            from,
            to,
            reason: some_unless_empty(reason),
        };
        let rebalance = |ops::RebalanceSummary { done, moving, waiting, .. }| Rebalance { done, moving, waiting };

        Some(Self {
            cluster: summary.name,
            cluster_id: some_unless_empty(summary.id),
            feature_level: summary.feature_level,
            catalog_leader: some_unless_zero(summary.catalog_leader),
            time_ms: best.time_ms,
            topics: summary.topics,
            partitions: summary.partitions,
            internal_partitions: summary.internal_partitions,
            leaderless: leaderless_count,
            under_replicated: behind_count,
            nodes,
            moving: summary.moving,
            moves: summary.moves.into_iter().map(moved).collect(),
            rebalance: summary.rebalance.map(rebalance),
            problems,
            expiring_certificates,
        })
    }
}

/// The first of the nodes that reach the most peers. Each node has its own view of the cluster, and a node that is cut
/// off knows least.
fn best_connected(traffic: &ClusterTraffic) -> Option<&ops::GetTrafficResponse> {
    // Reversed, because `max_by_key` returns the last of equal items.
    traffic.nodes.iter().rev().max_by_key(|node| node.peers.iter().filter(|peer| peer.reachable).count())
}

/// Joins the lists that each node has of the partitions that it leads.
fn of_all_leaders(
    traffic: &ClusterTraffic,
    list: fn(&ops::NodeStatus) -> Option<&ops::PartitionList>,
) -> ops::PartitionList {
    let mut all = ops::PartitionList::default();
    for led in traffic.nodes.iter().filter_map(|node| list(node.status.as_ref()?)) {
        all.count = all.count.saturating_add(led.count);
        all.first.extend_from_slice(&led.first);
    }
    all
}

impl Node {
    fn new(summary: ops::NodeSummary, best: &ops::GetTrafficResponse, traffic: &ClusterTraffic) -> Self {
        let peer = best.peers.iter().find(|peer| peer.node == summary.node);
        let status = traffic.nodes.iter().find(|node| node.node == summary.node).and_then(|node| node.status.as_ref());
        let alive = status.is_some() || peer.is_some_and(|peer| peer.reachable);
        let disk = |status: &ops::NodeStatus| Disk {
            total_bytes: status.disk_total_bytes,
            free_bytes: status.disk_free_bytes,
            low: status.disk_low,
        };
        let memory = |status: &ops::NodeStatus| {
            let resident_bytes = some_unless_zero(status.memory_bytes)?;
            Some(Memory { resident_bytes, limit_bytes: some_unless_zero(status.memory_limit_bytes) })
        };

        Self {
            id: summary.node,
            address: peer.map(|peer| peer.address.clone()).unwrap_or_default(),
            http_address: status.and_then(|status| some_unless_empty(status.http_address.clone())),
            alive,
            stalled: alive && summary.stalled,
            draining: summary.draining,
            rack: some_unless_empty(summary.rack),
            version: some_unless_empty(summary.version),
            leaders: if alive { summary.leaders } else { 0 },
            replicas: summary.replicas,
            ready: status.map(|status| status.not_ready.is_empty()),
            not_ready: status.map(|status| status.not_ready.clone()).unwrap_or_default(),
            disk: status.map(disk),
            memory: status.and_then(memory),
            uptime_seconds: status.and_then(|status| status.uptime_seconds),
            rates: status.and_then(|status| status.rates.as_ref()).map(NodeSample::from),
            history: status.iter().flat_map(|status| &status.history).map(NodeSample::from).collect(),
        }
    }

    fn problems(&self) -> Vec<ClusterProblem> {
        let problem = |severity, kind, text: &str| ClusterProblem {
            severity,
            kind,
            node: Some(self.id),
            message: format!("node {} {text}", self.id),
            partitions: Vec::new(),
        };

        let mut problems = Vec::new();
        if !self.alive {
            problems.push(problem("critical", "node_down", "does not respond"));
        } else if self.stalled {
            problems.push(problem("critical", "stalled", "responds, but its disk completes no syncs"));
        } else if self.ready.is_none() {
            problems.push(problem("warning", "not_reporting", "reports nothing: it is slow"));
        } else if self.ready == Some(false) {
            problems.push(problem("warning", "not_ready", &format!("is not ready: {}", self.not_ready.join("; "))));
        }

        if self.disk.as_ref().is_some_and(|disk| disk.low) {
            problems.push(problem("critical", "disk_low", "has a nearly full disk"));
        }
        problems
    }
}

impl ExpiringCertificate {
    fn of_node(response: &ops::GetTrafficResponse) -> Vec<Self> {
        let all = response.status.iter().flat_map(|status| &status.certificates);
        let expiring = all.filter(|it| it.expires_at_ms.saturating_sub(response.time_ms) < CERTIFICATE_NOTICE_MS);
        let view = |certificate: &ops::CertificateExpiry| Self {
            node: response.node,
            file: certificate.file.clone(),
            expires_at_ms: certificate.expires_at_ms,
            expired: certificate.expires_at_ms < response.time_ms,
        };
        expiring.map(view).collect()
    }

    /// For people.
    pub fn message(&self) -> String {
        let verb = if self.expired { "has expired" } else { "expires" };
        format!("a certificate in {} of node {} {verb} at {}", self.file, self.node, time_text(self.expires_at_ms))
    }

    fn problem(&self) -> ClusterProblem {
        ClusterProblem {
            severity: "warning",
            kind: "certificate_expiring",
            node: Some(self.node),
            message: self.message(),
            partitions: Vec::new(),
        }
    }
}

impl ClusterProblem {
    fn of_partitions(severity: &'static str, kind: &'static str, what: &str, list: ops::PartitionList) -> Option<Self> {
        let message = match list.count {
            0 => return None,
            1 => format!("1 partition has {what}"),
            count => format!("{count} partitions have {what}"),
        };
        let partitions = list.first.into_iter().take(PARTITIONS_NAMED_MAX).collect();
        Some(Self { severity, kind, node: None, message, partitions })
    }
}

impl From<&ops::NodeSample> for NodeSample {
    fn from(wire: &ops::NodeSample) -> Self {
        Self {
            time_ms: wire.time_ms,
            records_per_second: wire.records_per_second,
            bytes_per_second: wire.bytes_per_second,
            read_records_per_second: wire.read_records_per_second,
            read_bytes_per_second: wire.read_bytes_per_second,
            failures_per_second: wire.failures_per_second,
            latency_p50_ms: wire.latency_p50_ms,
            latency_p99_ms: wire.latency_p99_ms,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The response of a node of four that is in contact with `contacts`.
    fn response(node: u64, contacts: &[u64], leaderless: u32) -> ops::GetTrafficResponse {
        let mut response = ops::GetTrafficResponse::default();
        let mut summary = ops::ClusterSummary::default();
        for id in 1..=4 {
            let mut peer = ops::TrafficPeer::default();
            let mut listed = ops::NodeSummary::default();
            peer.node = id;
            peer.reachable = contacts.contains(&id);
            listed.node = id;
            response.peers.push(peer);
            summary.nodes.push(listed);
        }
        summary.leaderless.get_or_insert_default().count = leaderless;
        response.node = node;
        response.cluster = Some(summary);
        response.status = Some(Default::default());
        response
    }

    #[test]
    fn only_a_certificate_that_expires_soon_is_a_problem() {
        let mut node = response(1, &[1], 0);
        node.time_ms = 1_000;
        for (file, expires_at_ms) in [("past", 999), ("soon", 2_000), ("late", 1_000 + CERTIFICATE_NOTICE_MS)] {
            let mut certificate = ops::CertificateExpiry::default();
            certificate.file = file.to_owned();
            certificate.expires_at_ms = expires_at_ms;
            node.status.as_mut().unwrap().certificates.push(certificate);
        }
        let mut traffic = ClusterTraffic::default();
        traffic.nodes.push(node);

        let cluster = Cluster::new(&traffic).unwrap();
        let found: Vec<_> = cluster.expiring_certificates.iter().map(|it| (it.file.as_str(), it.expired)).collect();
        assert_eq!(found, [("past", true), ("soon", false)]);
        assert_eq!(cluster.problems.iter().filter(|problem| problem.kind == "certificate_expiring").count(), 2);
    }

    #[test]
    fn a_node_is_stalled_only_while_it_is_alive() {
        let mut traffic = ClusterTraffic::default();
        traffic.nodes = (1..=3).map(|node| response(node, &[1, 2, 3], 0)).collect();
        for listed in traffic.nodes.iter_mut().flat_map(|node| &mut node.cluster.as_mut().unwrap().nodes) {
            listed.stalled = listed.node >= 3;
        }
        let cluster = Cluster::new(&traffic).unwrap();
        let found: Vec<_> = cluster.problems.iter().map(|problem| (problem.kind, problem.node)).collect();
        assert_eq!(found, [("stalled", Some(3)), ("node_down", Some(4))]);
        assert!(cluster.nodes.iter().all(|node| node.stalled == (node.id == 3)));
    }

    #[test]
    fn the_best_connected_node_describes_the_cluster_and_a_slow_node_is_not_down() {
        let mut traffic = ClusterTraffic::default();
        traffic.nodes = vec![response(1, &[1], 9), response(2, &[2, 3], 1)];
        let problems = Cluster::new(&traffic).unwrap().problems;
        let found: Vec<_> = problems.iter().map(|problem| (problem.kind, problem.node)).collect();
        assert_eq!(found, [("node_down", Some(4)), ("leaderless", None), ("not_reporting", Some(3))]);
        assert_eq!(problems[1].message, "1 partition has no leader");
    }
}

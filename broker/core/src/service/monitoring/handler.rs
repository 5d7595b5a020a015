//! The handler of readiness probes, scrapes and version requests.

use std::sync::{
    Arc, OnceLock,
    atomic::{AtomicBool, Ordering::Relaxed},
};

use busbar_machine::catalog::{Access, FeatureLevel};
use busbar_proto::{Refusal, ops};

use super::{
    backup_metrics, cluster_metrics, fault_metrics,
    group_metrics::GroupMetrics,
    node_metrics,
    oldest_records::OldestRecords,
    queue_metrics::QueueMetrics,
    quota_metrics,
    readiness::{NodeState, Readiness},
    remote_metrics,
    startup::{self, Recovery},
    table_metrics,
    traffic::TrafficHandler,
    transaction_metrics,
};
use crate::{
    cluster::{LocalNode, floor},
    service::{RequestContext, authentication::Authenticator, authorization::Authorizer, diagnostics::DroppedLines},
    telemetry::{exposition::Exposition, metrics::ConnectionStats, process},
};

type ConnectionSource = Box<dyn Fn() -> ConnectionStats + Send + Sync>;

/// Reports the state of one node.
pub struct MonitoringHandler {
    node: Arc<LocalNode>,
    authenticator: Arc<Authenticator>,
    authorizer: Arc<Authorizer>,
    recovery: Arc<Recovery>,
    is_stopping: AtomicBool,
    groups: GroupMetrics,
    queues: Arc<QueueMetrics>,
    connections: OnceLock<ConnectionSource>,
    dropped_lines: OnceLock<fn() -> DroppedLines>,
    pub traffic: Arc<TrafficHandler>,
}

impl MonitoringHandler {
    pub(crate) fn new(node: Arc<LocalNode>, authenticator: Arc<Authenticator>, authorizer: Arc<Authorizer>) -> Self {
        let (recovery, is_stopping, queues, connections, dropped_lines) = Default::default();
        node.tasks.spawn("track recovery", Recovery::track(Arc::clone(&recovery), node.clone()));
        node.tasks.spawn("sample queues", QueueMetrics::refresh(Arc::clone(&queues), node.clone()));

        let oldest = Arc::new(OldestRecords::default());
        node.tasks.spawn("look up oldest records", oldest.clone().refresh(node.clone()));
        let groups = GroupMetrics::new(oldest.clone());
        let traffic = TrafficHandler::start(node.clone(), authorizer.clone(), GroupMetrics::new(oldest));
        Self {
            node,
            authenticator,
            authorizer,
            recovery,
            is_stopping,
            groups,
            queues,
            connections,
            dropped_lines,
            traffic,
        }
    }

    /// Waits until a topic can be created through this node. Returns early if it can't reach a quorum, because the
    /// other nodes may be started only after this one. Cancel safe.
    pub async fn wait_for_cluster(&self) {
        startup::wait_for_cluster(&self.node, || self.readiness()).await;
    }

    /// Makes the node report that it is not ready, because it is about to shut down.
    pub fn set_stopping(&self) {
        self.is_stopping.store(true, Relaxed);
    }

    /// Sets where the state of the client connections comes from. Only the first source is kept.
    pub fn watch_connections(&self, source: impl Fn() -> ConnectionStats + Send + Sync + 'static) {
        drop(self.connections.set(Box::new(source)));
    }

    /// Sets where the count of dropped log lines comes from. Only the first source is kept.
    pub fn watch_log(&self, source: fn() -> DroppedLines) {
        self.dropped_lines.get_or_init(|| source);
    }

    /// Runs all checks.
    pub fn readiness(&self) -> Readiness {
        let is_stopping = self.is_stopping.load(Relaxed);
        Readiness::of(&NodeState { node: &self.node, recovery: &self.recovery, is_stopping })
    }

    /// Adds the node's metrics. Takes time in proportion to the number of partitions.
    pub fn export(&self, out: &mut Exposition) {
        cluster_metrics::export(&self.node, out);
        node_metrics::export(&self.node, out);
        node_metrics::export_connections(self.connections.get().map(|source| source()).unwrap_or_default(), out);
        self.traffic.clients.export(out);
        quota_metrics::export(&self.node, out);
        fault_metrics::export(&self.node, out);
        backup_metrics::export(&self.node, out);
        self.groups.export(&self.node, out);
        self.queues.export(&self.node, out);
        self.traffic.export(out);
        transaction_metrics::export(&self.node, out);
        table_metrics::export(&self.node, out);
        remote_metrics::export(&self.node, out);
        self.authorizer.audit().export(out);
        self.dropped_lines.get().map(|source| source()).unwrap_or_default().export(out);
        self.authenticator.export(out);
        self.node.tls.export(out);
    }

    /// The metrics of the node, its readiness and its process, for a report. The node need not have an HTTP port.
    pub fn scrape(&self) -> Exposition {
        let mut out = Exposition::default();
        process::export(&mut out, self.node.clock.unix_ms() - self.traffic.uptime().as_millis() as i64);
        self.readiness().export(&mut out);
        self.export(&mut out);
        out
    }

    /// What this node has counted, as far as the caller may see it.
    pub async fn get_traffic(
        &self,
        context: &RequestContext,
        request: &ops::GetTrafficRequest,
    ) -> Result<ops::GetTrafficResponse, Refusal> {
        self.traffic.get(context, request, || self.readiness()).await
    }

    /// The cluster's id and feature level, and what each node last reported about its build.
    pub async fn versions(&self, context: &RequestContext) -> Result<ops::GetVersionsResponse, Refusal> {
        self.authorizer.require(context, Access::Monitor).await?;

        let mut response = ops::GetVersionsResponse::default();
        let nodes: Vec<_> = self.node.catalog.read(|catalog| {
            response.cluster_id = catalog.incarnation().unwrap_or_default().to_owned();
            response.feature_level = catalog.feature_level().into();
            catalog.nodes().ids().collect()
        });

        let level = FeatureLevel::shared_with(response.feature_level);
        if level < FeatureLevel::LATEST {
            let next = if level < FeatureLevel::FLOOR { FeatureLevel::FLOOR } else { FeatureLevel::LATEST };
            response.level_obstacle = floor::obstacle(&self.node, next).unwrap_or_default();
            response.waiting_rules = FeatureLevel::RULES_OF_LATEST.iter().map(ToString::to_string).collect();
        }
        response.is_below_floor = level < FeatureLevel::FLOOR;

        for node in nodes {
            let mut entry = ops::NodeVersion::default();
            entry.node = node.get();
            (entry.version, entry.supported_level) = self.node.leaders.build_of(node).unwrap_or_default();
            response.nodes.push(entry);
        }
        Ok(response)
    }
}

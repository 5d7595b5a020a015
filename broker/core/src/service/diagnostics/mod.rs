//! Lets an operator inspect a running node. All state is in this node's memory, so no request needs a quorum.
//!
//! | file | contents |
//! |---|---|
//! | `clients` | the producers, members and workers that use the node |
//! | `config` | the node's configuration, without secrets |
//! | `dropped_lines` | the count of lines that the log has lost |
//! | `log_level` | a raised log level, and its expiry |
//! | `recent_log` | the newest log lines |

mod clients;
mod config;
mod dropped_lines;
mod log_level;
mod recent_log;

use std::sync::{Arc, OnceLock};

use busbar_machine::catalog::Access;
use busbar_proto::{Reason, Refusal, ops};

pub(crate) use self::clients::{ProducerRegistrations, host_of, listed_text};
use self::log_level::LogLevel;
pub use self::{
    clients::{Activity, ClientDirectory, Registration, Role},
    dropped_lines::DroppedLines,
    log_level::LogFilter,
    recent_log::RecentLog,
};
use super::{RequestContext, authorization::Authorizer, policies::handler::PolicyHandler};
use crate::{cluster::LocalNode, telemetry::exposition::Exposition};

/// The most entries in a list of clients. With this many, a response stays below the limit of a gRPC message.
const LISTED_MAX: usize = 10_000;

/// Handles the requests for one node's clients, configuration, metrics and log.
pub struct DiagnosticsHandler {
    node: Arc<LocalNode>,
    authorizer: Arc<Authorizer>,
    /// The clients that use this node.
    pub clients: Arc<ClientDirectory>,
    log_level: OnceLock<Arc<LogLevel>>,
    recent_log: OnceLock<Arc<RecentLog>>,
}

impl DiagnosticsHandler {
    pub(crate) fn new(node: Arc<LocalNode>, authorizer: Arc<Authorizer>, clients: Arc<ClientDirectory>) -> Self {
        Self { node, authorizer, clients, log_level: OnceLock::new(), recent_log: OnceLock::new() }
    }

    /// Lets requests change the process's log filter. Only the first filter is kept.
    pub fn attach_log_filter(&self, filter: Box<dyn LogFilter>) {
        let log_level = Arc::new(LogLevel::new(filter));
        if self.log_level.set(log_level.clone()).is_ok() {
            self.node.tasks.spawn("reset the log level", log_level.reset_on_expiry());
        }
    }

    /// Lets reports include the process's newest log lines. Only the first buffer is kept.
    pub fn attach_recent_log(&self, log: Arc<RecentLog>) {
        drop(self.recent_log.set(log));
    }

    /// Lists this node's clients. `policies` supplies the members of Kafka groups, whose connections it tracks.
    pub async fn list_clients(
        &self,
        context: &RequestContext,
        request: &ops::ListClientsRequest,
        policies: &PolicyHandler,
    ) -> Result<ops::ListClientsResponse, Refusal> {
        self.authorizer.require(context, Access::Monitor).await?;

        let (kafka_clients, has_all_kafka_clients) = policies.kafka_clients();
        let kafka_members = kafka_clients.iter().filter(|client| !client.group.is_empty());
        let all = self.clients.list().into_iter().chain(kafka_members.flat_map(clients::of_kafka_member));

        let is_asked = |asked: &str, name: &str| asked.is_empty() || asked == name;
        let mut selected = all
            .filter(|client| is_asked(&request.topic, &client.topic) && is_asked(&request.group, &client.group))
            .filter(|client| self.is_visible(context, client));

        let mut response = ops::ListClientsResponse::default();
        response.node = self.node.id().get();
        response.clients = selected.by_ref().take(LISTED_MAX).collect();
        response.old_token_uses = self.authorizer.authenticator().old_token_uses();
        response.uses_known_since_ms = Some(self.node.metrics.started_ms);
        response.incomplete = selected.next().is_some() || !has_all_kafka_clients || self.clients.is_incomplete();
        Ok(response)
    }

    /// A rule can hide a topic or a group even from a caller that may monitor.
    fn is_visible(&self, context: &RequestContext, client: &ops::ClientActivity) -> bool {
        let may_see_topic =
            client.topic.is_empty() || self.authorizer.allows(context, Access::DescribeTopic(&client.topic));
        let may_see_group =
            client.group.is_empty() || self.authorizer.allows(context, Access::DescribeGroup(&client.group));
        may_see_topic && may_see_group
    }

    /// The configuration that this node runs with. Only an admin may see it, because it names the admins and key files.
    pub async fn config(&self, context: &RequestContext) -> Result<ops::GetNodeConfigResponse, Refusal> {
        self.authorizer.require(context, Access::Admin).await?;

        let mut response = ops::GetNodeConfigResponse::default();
        response.node = self.node.id().get();
        response.settings = config::entries(&self.node.config);
        Ok(response)
    }

    /// The metrics that `scrape` collects, and the recent log. Only an admin may see them, because the log has the
    /// audit records.
    pub async fn report(
        &self,
        context: &RequestContext,
        scrape: impl FnOnce() -> Exposition + Send + 'static,
    ) -> Result<ops::GetNodeReportResponse, Refusal> {
        self.authorizer.require(context, Access::Admin).await?;

        // With thousands of partitions a scrape takes too long for a thread that also sends heartbeats.
        let Ok(Ok(metrics)) = self.node.tasks.spawn_blocking(move || scrape().into_text()).await else {
            return Err(Refusal::new(Reason::Internal, "the metrics can't be encoded"));
        };

        let mut response = ops::GetNodeReportResponse::default();
        response.node = self.node.id().get();
        response.metrics = metrics;
        (response.log, response.dropped_log_lines) = self.recent_log.get().map(|log| log.read()).unwrap_or_default();
        Ok(response)
    }

    /// The configured log filter, and the raised level if there is one.
    pub async fn log_level(&self, context: &RequestContext) -> Result<ops::LogLevelStatus, Refusal> {
        self.authorizer.require(context, Access::Admin).await?;
        Ok(self.attached_log_level()?.status(self.node.id()))
    }

    /// Raises the log level for a limited time. `None` returns to the configured filter.
    pub async fn set_log_level(
        &self,
        context: &RequestContext,
        raised: Option<ops::RaisedLogLevel>,
    ) -> Result<ops::LogLevelStatus, Refusal> {
        let resource = match &raised {
            Some(raised) => format!("{}={} for {} ms", log_level::target(raised), raised.level, raised.duration_ms),
            None => "reset".to_owned(),
        };
        let change = async {
            let log_level = self.attached_log_level()?;
            match raised {
                Some(raised) => log_level.raise(raised)?,
                None => log_level.reset()?,
            }
            Ok(log_level.status(self.node.id()))
        };
        self.authorizer.change(context, Access::Admin, ("node.log_level", resource.as_str()), change).await
    }

    fn attached_log_level(&self) -> Result<&Arc<LogLevel>, Refusal> {
        let message = "the node has no control of its log yet: try again when it has started";
        self.log_level.get().ok_or_else(|| Refusal::new(Reason::FailedPrecondition, message))
    }
}

//! The clients of a cluster, and the configuration and log level of a node.

use std::collections::BTreeMap;

use busbar_client::admin::ClusterClients;
use busbar_proto::ops;
use serde::Serialize;
use utoipa::ToSchema;

use crate::some_unless_empty;

/// How long a client counts as a user of an old token. The nodes list an idle client for the same time.
const OLD_TOKEN_IDLE_SECONDS_MAX: u64 = 60;

/// The producers, members and workers that use the cluster, or did in the last minute.
#[derive(Debug, Serialize, ToSchema)]
pub struct ConnectedClients {
    pub clients: Vec<ConnectedClient>,
    /// The nodes that did not respond.
    pub unreachable_nodes: Vec<u64>,
    /// The nodes that have more clients than they list.
    pub incomplete_nodes: Vec<u64>,
}

/// A client in one role. Processes that differ only in their topics and nodes count as one client.
#[derive(Debug, Serialize, ToSchema)]
pub struct ConnectedClient {
    /// `producer`, `member` or `worker`.
    pub role: String,
    /// `grpc`, `http` or `kafka`.
    pub protocol: String,
    /// The IP address that the nodes see.
    pub host: String,
    /// The name that the client gives itself.
    #[schema(required)]
    pub client: Option<String>,
    pub principal: String,
    #[schema(required)]
    pub group: Option<String>,
    /// The id of the member or worker.
    #[schema(required)]
    pub member: Option<String>,
    /// The application's version, as a member or worker names it for canaries.
    #[schema(required)]
    pub version: Option<String>,
    pub topics: Vec<String>,
    pub nodes: Vec<u64>,
    /// The time since the client's last stream or request ended; 0 while one is open.
    pub idle_seconds: u32,
    /// If the client has used a replaced token in the last minute: when that token stops working.
    #[schema(required)]
    pub old_token_expires_at_ms: Option<i64>,
}

impl ConnectedClients {
    /// Merges the entries that the nodes have for each client and topic.
    pub fn new(found: &ClusterClients) -> Self {
        let mut old_tokens = BTreeMap::new();
        for used in found.nodes.iter().flat_map(|response| &response.old_token_uses) {
            if used.idle_seconds <= OLD_TOKEN_IDLE_SECONDS_MAX {
                old_tokens.insert([&used.principal, &used.protocol, &used.host, &used.client], used.expires_at_ms);
            }
        }

        let mut merged = BTreeMap::new();
        for response in &found.nodes {
            for activity in &response.clients {
                let ops::ClientActivity { role, group, client, host, member, version, principal, protocol, .. } =
                    activity;
                let key = [role, group, client, host, member, version, principal, protocol];

                let entry = merged.entry(key).or_insert_with(|| ConnectedClient::new(activity.clone()));
                entry.topics.extend(some_unless_empty(activity.topic.clone()));
                entry.nodes.push(response.node);
                entry.old_token_expires_at_ms = old_tokens.get(&[principal, protocol, host, client]).copied();
                entry.idle_seconds = entry.idle_seconds.min(activity.idle_seconds);
            }
        }

        let mut clients: Vec<ConnectedClient> = merged.into_values().collect();
        for client in &mut clients {
            client.topics.sort();
            client.topics.dedup();
            client.nodes.dedup();
        }

        let incomplete = found.nodes.iter().filter(|response| response.incomplete);
        let incomplete_nodes = incomplete.map(|response| response.node).collect();
        Self { clients, unreachable_nodes: found.missing.clone(), incomplete_nodes }
    }
}

impl ConnectedClient {
    /// A client without topics and nodes yet.
    fn new(activity: ops::ClientActivity) -> Self {
        Self {
            role: activity.role,
            protocol: activity.protocol,
            host: activity.host,
            client: some_unless_empty(activity.client),
            principal: activity.principal,
            group: some_unless_empty(activity.group),
            member: some_unless_empty(activity.member),
            version: some_unless_empty(activity.version),
            topics: Vec::new(),
            nodes: Vec::new(),
            idle_seconds: activity.idle_seconds,
            old_token_expires_at_ms: None,
        }
    }
}

/// The configuration that a node runs with. The user, password and query of a URL are `REDACTED`.
#[derive(Debug, Serialize, ToSchema)]
pub struct NodeConfig {
    pub node: u64,
    pub settings: Vec<NodeSetting>,
}

#[derive(Debug, Serialize, ToSchema)]
pub struct NodeSetting {
    pub key: String,
    /// In TOML; null if the key is not set.
    #[schema(required)]
    pub value: Option<String>,
    #[schema(required)]
    pub default: Option<String>,
}

impl From<ops::GetNodeConfigResponse> for NodeConfig {
    fn from(wire: ops::GetNodeConfigResponse) -> Self {
        let setting = |entry: ops::NodeConfigEntry| NodeSetting {
            key: entry.key,
            value: entry.value,
            default: entry.default_value,
        };
        Self { node: wire.node, settings: wire.settings.into_iter().map(setting).collect() }
    }
}

/// What a node logs.
#[derive(Debug, Serialize, ToSchema)]
pub struct NodeLogLevel {
    pub node: u64,
    /// The log filter with which the node was started.
    pub filter: String,
    #[schema(required)]
    pub raised: Option<RaisedLevel>,
}

/// What a node logs in addition to its filter, for a limited time.
#[derive(Debug, Serialize, ToSchema)]
pub struct RaisedLevel {
    pub level: String,
    /// Null for all of Busbar's modules.
    #[schema(required)]
    pub module: Option<String>,
    pub remaining_ms: u64,
}

impl From<ops::LogLevelStatus> for NodeLogLevel {
    fn from(wire: ops::LogLevelStatus) -> Self {
        let raised = wire.raised.map(|raised| RaisedLevel {
            level: raised.level,
            module: some_unless_empty(raised.module),
            remaining_ms: raised.duration_ms,
        });
        Self { node: wire.node, filter: wire.filter, raised }
    }
}

//! Users and ACL rules.

use std::collections::{BTreeMap, BTreeSet};

use busbar_client::{
    Client, ClientError, IssuedToken,
    admin::ClusterClients,
    ops::{self, AclEffect, AclRight},
};
use busbar_proto::NamePattern;
use serde::Serialize;
use utoipa::ToSchema;

use super::some_unless_empty;

#[derive(Debug, Serialize, ToSchema)]
pub struct User {
    pub name: String,
    pub created_at_ms: i64,
    pub token_issued_at_ms: i64,
    /// Null unless a token that was replaced with an overlap is still valid.
    #[schema(required)]
    pub old_token: Option<OldToken>,
}

/// The replaced tokens of a user that are still valid.
#[derive(Debug, Serialize, ToSchema)]
pub struct OldToken {
    /// When the last of them stops working.
    pub expires_at_ms: i64,
    /// Who has used one since it was replaced, the latest first.
    pub clients: Vec<OldTokenClient>,
    /// A node forgets its clients when it restarts, so uses before this time may be missing. Null if a node has not
    /// reported its clients.
    #[schema(required)]
    pub uses_known_since_ms: Option<i64>,
    /// Whether all nodes have reported their clients.
    pub complete: bool,
}

#[derive(Debug, Serialize, ToSchema)]
pub struct OldTokenClient {
    /// `grpc`, `http` or `kafka`.
    pub protocol: String,
    /// The IP address that the nodes see.
    pub host: String,
    /// The name that the client gives itself.
    #[schema(required)]
    pub client: Option<String>,
    /// The time since the last use. An open stream counts as use.
    pub idle_seconds: u64,
}

impl User {
    /// The users. During a rotation, all nodes are asked who uses the old tokens.
    ///
    /// # Errors
    /// The users can't be listed.
    pub async fn list(client: &Client) -> Result<Vec<Self>, ClientError> {
        let users = client.admin().users().list().await?;
        let mut found = None;
        if users.iter().any(|user| user.old_token_expires_at_ms.is_some()) {
            // A failure shows as `complete: false`, because the list is useful without the clients.
            found = client.monitoring().diagnostics().clients(ops::ListClientsRequest::default()).await.ok();
        }

        let view = |ops::User { name, created_at_ms, token_issued_at_ms, old_token_expires_at_ms, .. }| {
            let old_token = old_token_expires_at_ms.map(|end_ms| OldToken::new(&name, end_ms, found.as_ref()));
            Self { name, created_at_ms, token_issued_at_ms, old_token }
        };
        Ok(users.into_iter().map(view).collect())
    }
}

impl OldToken {
    fn new(user: &str, expires_at_ms: i64, found: Option<&ClusterClients>) -> Self {
        let responses = found.iter().flat_map(|found| &found.nodes);
        let uses = responses.flat_map(|response| &response.old_token_uses).filter(|used| used.principal == user);
        let clients = clients_of(uses.collect());
        let of_all_nodes = found.filter(|found| found.missing.is_empty());
        let uses_known_since_ms = of_all_nodes.and_then(|found| last_start_ms(&found.nodes));
        Self { expires_at_ms, clients, uses_known_since_ms, complete: uses_known_since_ms.is_some() }
    }
}

/// Since when all nodes have noted the uses of old tokens; `None` if one notes none, as those of 0.7.0 do.
fn last_start_ms(nodes: &[ops::ListClientsResponse]) -> Option<i64> {
    nodes.iter().try_fold(0_i64, |latest, node| Some(latest.max(node.uses_known_since_ms?)))
}

/// Each client with its latest use on any node, the latest first.
///
/// The gateway's calls for an HTTP client have its host but not its name. They are all that an open stream shows, so
/// they count for the named HTTP client that was last seen at that host.
fn clients_of(mut uses: Vec<&ops::OldTokenUse>) -> Vec<OldTokenClient> {
    uses.sort_by_key(|used| used.idle_seconds);
    let mut http_names: BTreeMap<&str, &str> = BTreeMap::new();
    for used in uses.iter().copied().filter(|used| used.protocol == "http" && !used.client.is_empty()) {
        http_names.entry(used.host.as_str()).or_insert(used.client.as_str());
    }

    let mut seen = BTreeSet::new();
    let mut clients = Vec::new();
    for used in uses.iter().copied() {
        let mut name = used.client.as_str();
        if used.protocol == "http" && name.is_empty() {
            name = http_names.get(used.host.as_str()).copied().unwrap_or_default();
        }
        if seen.insert([used.protocol.as_str(), used.host.as_str(), name]) {
            clients.push(OldTokenClient {
                protocol: used.protocol.clone(),
                host: used.host.clone(),
                client: some_unless_empty(name.to_owned()),
                idle_seconds: used.idle_seconds,
            });
        }
    }
    clients
}

/// A user's new token. The cluster does not store it, so it is shown only once.
#[derive(Serialize, ToSchema)]
pub struct UserToken {
    pub name: String,
    pub token: String,
}

impl From<IssuedToken> for UserToken {
    fn from(IssuedToken { name, token, .. }: IssuedToken) -> Self {
        Self { name, token }
    }
}

#[derive(Debug, Serialize, ToSchema)]
pub struct DeletedUser {
    pub deleted: String,
    /// The ACL rules that allowed something to exactly this name.
    pub rules_removed: u32,
}

#[derive(Debug, Serialize, ToSchema)]
pub struct Rules {
    pub rules: Vec<Rule>,
    /// Why added rules may not have the intended effect, for people.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
    /// The rights that listed rules do not show, such as those of administrators, for people.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub notes: Vec<String>,
}

impl Rules {
    /// The rules that one request has added for `principal`.
    pub fn added(principal: &str, rules: Vec<ops::AclRule>) -> Self {
        let warning = principal.parse::<NamePattern>().ok().and_then(|pattern| pattern.principal_warning());
        Self { warnings: Vec::from_iter(warning), ..Self::from(rules) }
    }
}

impl From<Vec<ops::AclRule>> for Rules {
    fn from(rules: Vec<ops::AclRule>) -> Self {
        Self { rules: rules.into_iter().map(Rule::from).collect(), warnings: Vec::new(), notes: Vec::new() }
    }
}

impl From<ops::AddAclRulesResponse> for Rules {
    fn from(added: ops::AddAclRulesResponse) -> Self {
        Self { warnings: added.warnings, ..Self::from(added.rules) }
    }
}

impl From<ops::ListAclRulesResponse> for Rules {
    fn from(listed: ops::ListAclRulesResponse) -> Self {
        Self { notes: listed.notes, ..Self::from(listed.rules) }
    }
}

#[derive(Debug, Serialize, ToSchema)]
pub struct Rule {
    pub id: u64,
    /// `allow` or `deny`.
    pub effect: &'static str,
    /// A principal, or a prefix followed by `*`. For a role it is `*role:NAME`, which matches no principal.
    pub principal: String,
    /// Set if the rule is for the callers whose JWT has this role.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub role: Option<String>,
    /// `publish`, `subscribe`, `manage`, `group`, `producer`, `monitor` or `admin`; `kafka` for an ACL of Kafka.
    pub right: &'static str,
    /// A name, or a prefix followed by `*`. Null for `monitor` and `admin`.
    #[schema(required)]
    pub name: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub kafka: Option<KafkaAcl>,
}

/// The rest of an ACL that was created through Kafka's protocol. Its principal and name are as Kafka spells them.
#[derive(Debug, Serialize, ToSchema)]
pub struct KafkaAcl {
    /// Such as `Topic`.
    pub resource_type: String,
    /// `Literal` or `Prefixed`.
    pub pattern_type: String,
    /// Such as `DescribeConfigs`.
    pub operation: String,
    /// An IP address, a network, or `*`.
    pub host: String,
}

impl From<ops::AclRule> for Rule {
    fn from(rule: ops::AclRule) -> Self {
        let effect = match rule.effect() {
            AclEffect::Allow => "allow",
            AclEffect::Deny => "deny",
            _ => "unknown",
        };
        let right = match rule.right() {
            AclRight::Publish => "publish",
            AclRight::Subscribe => "subscribe",
            AclRight::Manage => "manage",
            AclRight::Group => "group",
            AclRight::Producer => "producer",
            AclRight::Monitor => "monitor",
            AclRight::Admin => "admin",
            _ if rule.kafka.is_some() => "kafka",
            _ => "unknown",
        };

        let kafka = rule.kafka.map(|ops::KafkaAcl { resource_type, pattern_type, operation, host, .. }| KafkaAcl {
            resource_type,
            pattern_type,
            operation,
            host,
        });
        Self {
            id: rule.id,
            effect,
            principal: rule.principal,
            role: some_unless_empty(rule.role),
            right,
            name: some_unless_empty(rule.name),
            kafka,
        }
    }
}

/// What an enforcing cluster decides.
#[derive(Debug, Serialize, ToSchema)]
pub struct Decision {
    pub allowed: bool,
    /// The rule that decides, if one does.
    #[schema(required)]
    pub rule: Option<Rule>,
    /// For people.
    pub reason: String,
    /// Whether the cluster acts on the decision.
    pub enforced: bool,
    /// The roles with which the request was decided.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub roles: Vec<String>,
    /// What the decision leaves out, for people.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub notes: Vec<String>,
}

impl From<ops::CheckAccessResponse> for Decision {
    fn from(
        ops::CheckAccessResponse { allowed, rule, reason, enforced, roles, notes, .. }: ops::CheckAccessResponse,
    ) -> Self {
        Self { allowed, rule: rule.map(Rule::from), reason, enforced, roles, notes }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn token_use(protocol: &str, host: &str, client: &str, idle_seconds: u64) -> ops::OldTokenUse {
        let mut used = ops::OldTokenUse::default();
        used.protocol = protocol.to_owned();
        used.host = host.to_owned();
        used.client = client.to_owned();
        used.idle_seconds = idle_seconds;
        used
    }

    #[test]
    fn an_http_client_and_the_gateways_calls_for_it_are_one_client() {
        let uses = [
            token_use("http", "a", "curl", 30),
            token_use("http", "a", "", 1),
            token_use("http", "a", "", 5),
            token_use("grpc", "a", "", 2),
            token_use("http", "b", "", 3),
        ];
        let clients = clients_of(uses.iter().collect());
        let listed: Vec<_> = clients
            .iter()
            .map(|it| (it.protocol.as_str(), it.host.as_str(), it.client.as_deref(), it.idle_seconds))
            .collect();
        assert_eq!(listed, [("http", "a", Some("curl"), 1), ("grpc", "a", None, 2), ("http", "b", None, 3)]);
    }

    #[test]
    fn uses_are_known_since_the_last_start_and_only_if_all_nodes_note_them() {
        let node = |started_ms: Option<i64>| {
            let mut response = ops::ListClientsResponse::default();
            response.uses_known_since_ms = started_ms;
            response
        };
        assert_eq!(last_start_ms(&[Some(10), Some(30), Some(20)].map(node)), Some(30));
        assert_eq!(last_start_ms(&[Some(10), None].map(node)), None);
    }
}

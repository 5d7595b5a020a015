//! The connected clients that a policy selects, and that one of its sections does not reach.
//!
//! Busbar's client library carries out most sections. Kafka clients lack that library, and brokers can stand in for
//! only some sections. A section that has no effect on a selected client does not *reach* it, which is a *gap*.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    time::Duration,
};

use busbar_client::{NodePolicyStatus, Policies};
use busbar_proto::{
    NamePattern,
    ops::{self, ConnectedKafkaClient},
    policy::{FaultTarget, Policy, Scope},
};
use serde::Serialize;
use utoipa::ToSchema;

/// A node that does not respond delays a change or an explanation by this much.
const NODE_TIMEOUT: Duration = Duration::from_millis(500);
/// The most clients that are named for one section and reason.
const NAMED_MAX: usize = 20;

const OWN_SETTINGS: &str = "Kafka producers use their own settings";
const NO_OUTCOMES: &str = "Kafka consumers report no failures; use `busbar push`";
const NO_DUPLICATES: &str = "a broker can't duplicate a Kafka client's records";
const NO_GROUP: &str = "their subscriptions lack the metadata `busbar-group`";

/// A section or one of its keys, and why it does not act.
type Gap = (&'static str, &'static str);

#[derive(Debug, Default, Serialize, ToSchema)]
pub struct Reach {
    /// The connected clients that a policy selects, and that one of its sections does not reach.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub unreached: Vec<Unreached>,
    /// There may be more, because a node did not list all its clients.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub unreached_incomplete: bool,
}

#[derive(Debug, Serialize, ToSchema)]
pub struct Unreached {
    pub policy: String,
    /// A section, or one of its keys, such as `fault.duplicate_percent`.
    pub section: &'static str,
    pub reason: &'static str,
    /// At most 20.
    pub clients: Vec<UnreachedClient>,
    /// All of them, listed or not.
    pub client_count: usize,
}

/// Connections that agree in all of this count as one client.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, ToSchema)]
pub struct UnreachedClient {
    /// `kafka` or `grpc`.
    pub protocol: &'static str,
    /// A Kafka client's `client.id`; the library of another, or its name and member id.
    pub name: String,
    pub principal: String,
    pub host: String,
    /// The group of a consumer.
    #[schema(required)]
    pub group: Option<String>,
}

/// The clients to look at; `None` matches all.
#[derive(Clone, Copy, Debug, Default)]
pub struct ClientFilter<'a> {
    pub topic: Option<&'a str>,
    pub principal: Option<&'a str>,
    pub group: Option<&'a str>,
}

impl ClientFilter<'_> {
    /// The topics of a client that match both this filter and the policy's selectors.
    fn topics<'a>(self, policy: &Policy, client: &UnreachedClient, topics: &'a [String]) -> Vec<&'a str> {
        let is_selected = |topic: &&str| {
            let scope = Scope::new(topic, &client.principal, client.group.as_deref());
            self.matches(scope) && scope.is_selected_by(policy)
        };
        topics.iter().map(String::as_str).filter(is_selected).collect()
    }

    fn matches(self, scope: Scope<'_>) -> bool {
        self.topic.is_none_or(|topic| topic == scope.topic)
            && self.principal.is_none_or(|principal| principal == scope.principal)
            && (self.group.is_none() || self.group == scope.group)
    }
}

/// The clients of the nodes that respond promptly. An error gives an empty list, because callers only add notes with
/// it.
pub async fn connected_clients(policies: &Policies) -> Vec<NodePolicyStatus> {
    let nodes = tokio::time::timeout(2 * NODE_TIMEOUT, policies.status(Some(NODE_TIMEOUT))).await;
    nodes.ok().and_then(Result::ok).unwrap_or_default()
}

impl Reach {
    /// Finds the gaps of `versions` among the clients of `nodes`. Faults that have expired at `now_ms` are left out.
    pub fn new(
        versions: &[ops::PolicyVersion],
        now_ms: i64,
        nodes: &[NodePolicyStatus],
        only: ClientFilter<'_>,
    ) -> Self {
        let listed: Vec<_> = nodes.iter().filter_map(|node| node.clients.as_ref().ok()).collect();
        let complete = listed.iter().filter(|node| node.lists_all_kafka_clients).count();
        let may_lack_clients = nodes.is_empty() || complete < nodes.len();
        let mut reach = Self { unreached_incomplete: !versions.is_empty() && may_lack_clients, ..Self::default() };

        for version in versions {
            let Ok(mut policy) = Policy::from_json(&version.document) else { continue };
            policy.fault.take_if(|fault| fault.expires_at_ms(super::fault_start_ms(version)) <= now_ms);
            for ((section, reason), clients) in gaps(&policy, &listed, only) {
                let client_count = clients.len();
                let clients = clients.into_iter().take(NAMED_MAX).collect();
                reach.unreached.push(Unreached {
                    policy: version.name.clone(),
                    section,
                    reason,
                    clients,
                    client_count,
                });
            }
        }
        reach
    }

    /// For people: one paragraph for each section.
    pub fn paragraphs(&self) -> Vec<String> {
        let note = "note: a node did not list all its Kafka clients, so some that are not reached may be missing";
        self.unreached
            .iter()
            .map(ToString::to_string)
            .chain(self.unreached_incomplete.then(|| note.to_owned()))
            .collect()
    }
}

impl fmt::Display for Unreached {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "policy {}: {} does not reach these clients: {}", self.policy, self.section, self.reason)?;
        for UnreachedClient { protocol, name, principal, host, group } in &self.clients {
            write!(f, "\n  {name} ({protocol}) at {host}, principal {principal}")?;
            group.iter().try_for_each(|group| write!(f, ", group {group}"))?;
        }
        match self.client_count - self.clients.len() {
            0 => Ok(()),
            more => write!(f, "\n  and {more} more"),
        }
    }
}

impl UnreachedClient {
    fn new(protocol: &'static str, name: &str, principal: &str, address: &str) -> Self {
        let host = address.rsplit_once(':').map_or(address, |(host, _port)| host).to_owned();
        Self { protocol, name: name.to_owned(), principal: principal.to_owned(), host, group: None }
    }
}

/// Each gap of `policy`, with the connected clients that have the gap.
fn gaps(
    policy: &Policy,
    nodes: &[&ops::ListPolicyClientsResponse],
    only: ClientFilter<'_>,
) -> BTreeMap<Gap, BTreeSet<UnreachedClient>> {
    let mut found: BTreeMap<Gap, BTreeSet<UnreachedClient>> = BTreeMap::new();
    let loses_responses = policy.fault.as_ref().is_some_and(|fault| fault.lost_response_percent.is_some());
    for node in nodes {
        for kafka in &node.kafka_clients {
            let mut client = UnreachedClient::new("kafka", &kafka.client_id, &kafka.principal, &kafka.address);
            client.group = Some(kafka.group.clone()).filter(|group| !group.is_empty());
            let mut gaps = Vec::new();
            let selected_topics = only.topics(policy, &client, &kafka.topics);
            if !selected_topics.is_empty() {
                gaps.extend(kafka_gaps(policy, kafka, &selected_topics));
            }

            // A canary acts on its whole group, whatever the selectors say. The default policy selects every client, so
            // only the filter decides here.
            if !only.topics(&Policy::default(), &client, &kafka.topics).is_empty() {
                gaps.extend(canary_gaps(policy, kafka));
            }
            for gap in gaps {
                found.entry(gap).or_default().insert(client.clone());
            }
        }

        for member in node.members_without_group.iter().filter(|_| limits_groups(policy)) {
            let client = UnreachedClient {
                protocol: "grpc",
                name: format!("{} member {}", member.client, member.member).trim_start().to_owned(),
                principal: member.principal.clone(),
                host: member.host.clone(),
                group: Some(member.group.clone()),
            };
            // A member may name a pattern, which stands for each of the policy's topics that it matches.
            let mut topics = vec![member.topic.clone()];
            if let Ok(pattern) = member.topic.parse::<NamePattern>() {
                topics.extend(policy.topics.iter().filter(|topic| pattern.covers(topic)).map(ToString::to_string));
            }
            if !only.topics(policy, &client, &topics).is_empty() {
                found.entry(("rate_limit", NO_GROUP)).or_default().insert(client);
            }
        }

        // Lost responses are the only setting that reaches none of Busbar's own clients.
        if !loses_responses {
            continue;
        }
        for native in &node.clients {
            let Some(report) = &native.report else { continue };
            let client = UnreachedClient::new("grpc", &report.library, &native.principal, &native.address);
            if !only.topics(policy, &client, &report.topics).is_empty() {
                let gap = ("fault.lost_response_percent", "only Kafka producers lose responses");
                found.entry(gap).or_default().insert(client);
            }
        }
    }
    found
}

fn limits_groups(policy: &Policy) -> bool {
    policy.rate_limit.is_some() && !policy.groups.is_empty()
}

/// The sections that would act on Busbar's own client in these topics, but not on this Kafka client.
fn kafka_gaps(policy: &Policy, client: &ConnectedKafkaClient, topics: &[&str]) -> Vec<Gap> {
    let is_producer = client.group.is_empty();
    let mut gaps = Vec::new();
    if is_producer && policy.timeouts.is_some() {
        gaps.push(("timeouts", OWN_SETTINGS));
    }
    if is_producer && policy.retries.is_some() {
        gaps.push(("retries", OWN_SETTINGS));
    }
    if policy.breaker.is_some() {
        gaps.push(("breaker", if is_producer { OWN_SETTINGS } else { NO_OUTCOMES }));
    }
    if !is_producer && policy.redelivery.is_some() {
        gaps.push(("redelivery", NO_OUTCOMES));
    }
    if limits_groups(policy) {
        gaps.push(("rate_limit", "a Fetch names no group; select by `principals`"));
    }
    if policy.paused {
        gaps.push(("paused", "a Fetch names no group; stop the consumers"));
    }

    // A split or a shadow does not apply to the topics that are its targets.
    let would_be_routed = is_producer && topics.iter().any(|topic| !policy.routes_to(topic));
    if would_be_routed && !policy.split.is_empty() {
        gaps.push(("split", "a broker can't divide a Kafka producer's batches"));
    }
    if would_be_routed && policy.shadow.is_some() {
        gaps.push(("shadow", "Kafka producers make no copies; use `busbar shadow`"));
    }

    let target = if is_producer { FaultTarget::Publish } else { FaultTarget::Delivery };
    gaps.extend(fault_gap(policy, client, target));
    gaps
}

/// The first reason why a broker can't inject the policy's fault on `target` for this Kafka client, if there is one.
fn fault_gap(policy: &Policy, client: &ConnectedKafkaClient, target: FaultTarget) -> Option<Gap> {
    let fault = policy.fault.as_ref()?;
    if !fault.acts_on(policy, target) {
        return None;
    }

    if !policy.groups.is_empty() {
        Some(("fault", "a Fetch names no group; select by `principals`"))
    } else if client.unacknowledged {
        Some(("fault", "a producer with acks=0 gets no response"))
    } else if fault.duplicate_percent.is_some() {
        Some(("fault.duplicate_percent", NO_DUPLICATES))
    } else {
        None
    }
}

fn canary_gaps(policy: &Policy, client: &ConnectedKafkaClient) -> Vec<Gap> {
    match policy.canary.as_ref().filter(|canary| canary.group == client.group) {
        None => Vec::new(),
        Some(_) if client.classic => vec![("canary", "it needs group.protocol=consumer")],
        Some(canary) => {
            let reason = "Kafka consumers report no failures; set `percent: 0` to roll back";
            let mut gaps = Vec::new();
            if canary.rollback_above_failure_percent.is_some() {
                gaps.push(("canary.rollback_above_failure_percent", reason));
            }
            if canary.rollback_after_stall.is_some() {
                gaps.push(("canary.rollback_after_stall", reason));
            }
            gaps
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node() -> ops::ListPolicyClientsResponse {
        let mut node = ops::ListPolicyClientsResponse::default();
        for (id, group) in [("writer", ""), ("writer", ""), ("hasty", ""), ("classic", "old"), ("member", "new")] {
            let mut client = ConnectedKafkaClient::default();
            client.client_id = id.into();
            client.group = group.into();
            client.principal = format!("{id}-user");
            client.classic = id == "classic";
            client.unacknowledged = id == "hasty";
            client.topics = vec!["t".into()];
            client.address = format!("10.0.0.1:{}", node.kafka_clients.len());
            node.kafka_clients.push(client);
        }

        let mut member = ops::ClientActivity::default();
        member.client = "app".into();
        member.member = "7".into();
        member.group = "old".into();
        member.topic = "t".into();
        node.members_without_group.push(member);
        node
    }

    fn unreached(fields: &str, node: &ops::ListPolicyClientsResponse, only: ClientFilter<'_>) -> String {
        let policy = Policy::from_json(&format!("{{'name': 'p', {fields}}}").replace('\'', "\"")).unwrap();
        let mut found = Vec::new();
        for ((section, _), clients) in gaps(&policy, &[node], only) {
            found.extend(clients.iter().map(|client| format!("{section} {}", client.name)));
        }
        found.join(", ")
    }

    #[test]
    fn only_selected_clients_that_miss_a_section_are_named() {
        for (fields, want) in [
            ("'rate_limit': {'connections': 1}", ""),
            ("'rate_limit': {}, 'groups': ['old']", "rate_limit classic, rate_limit app member 7"),
            ("'rate_limit': {}, 'groups': ['old'], 'topics': ['other']", ""),
            ("'timeouts': {}", "timeouts hasty, timeouts writer"),
            ("'timeouts': {}, 'topics': ['other']", ""),
            ("'shadow': {'topic': 'copy'}, 'principals': ['writer*']", "shadow writer"),
            ("'shadow': {'topic': 't'}", ""),
            ("'redelivery': {}", "redelivery classic, redelivery member"),
            ("'paused': true, 'groups': ['old']", "paused classic"),
            ("'fault': {'delay': '1s', 'applies_to': 'both', 'expires_after': '1s'}", "fault hasty"),
            ("'fault': {'delay': '1s', 'expires_after': '1s'}, 'groups': ['new']", "fault member"),
            ("'fault': {'duplicate_percent': 1, 'expires_after': '1s'}", "fault hasty, fault.duplicate_percent writer"),
            ("'canary': {'group': 'old', 'version': 'v', 'percent': 1}, 'topics': ['other']", "canary classic"),
            ("'canary': {'group': 'new', 'version': 'v', 'percent': 1}", ""),
        ] {
            assert_eq!(unreached(fields, &node(), ClientFilter::default()), want, "{fields}");
        }

        let only = ClientFilter { group: Some("new"), ..ClientFilter::default() };
        let fields = "'breaker': {}, 'canary': {'group': 'new', 'version': 'v', 'percent': 1}";
        assert_eq!(unreached(fields, &node(), only), "breaker member");
    }
}

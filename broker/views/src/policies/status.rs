//! Which clients run which versions of the policies, combined from all nodes.

use std::collections::BTreeMap;

use busbar_client::NodePolicyStatus;
use busbar_proto::{ops, policy::Policy};
use serde::Serialize;
use utoipa::ToSchema;

use super::{ClientFilter, Reach};
use crate::groups::Canary;

#[derive(Debug, Default, Serialize, ToSchema)]
pub struct PolicyStatus {
    pub revision: u64,
    /// All clients, listed or not.
    pub client_count: u64,
    pub policies: Vec<PolicyUse>,
    pub clients: Vec<PolicyClient>,
    pub unreachable_nodes: Vec<UnreachableNode>,
    pub canaries: Vec<Canary>,
    /// What the nodes have injected for Kafka clients since they started.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub injected_faults: Vec<InjectedFaults>,
    /// The records that a split in force selects, and that stayed in their producer's topic, since the nodes started.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub unsplit: Vec<UnsplitRecords>,
    #[serde(flatten)]
    pub reach: Reach,
}

#[derive(Debug, Serialize, ToSchema)]
pub struct InjectedFaults {
    pub policy: String,
    /// `produce_delay`, `produce_abort`, `lost_response`, `fetch_delay` or `fetch_abort`.
    pub fault: String,
    pub count: u64,
}

#[derive(Debug, Default, Serialize, ToSchema)]
pub struct UnsplitRecords {
    pub policy: String,
    pub records: u64,
    /// The part of `records` that came from Kafka's producers.
    pub kafka_records: u64,
}

#[derive(Debug, Serialize, ToSchema)]
pub struct PolicyUse {
    pub name: String,
    pub version: u64,
    pub in_force: bool,
    pub clients: u64,
}

#[derive(Debug, Serialize, ToSchema)]
pub struct PolicyClient {
    pub node: u64,
    pub address: String,
    pub principal: String,
    pub library: String,
    pub topics: Vec<String>,
    pub revision: u64,
    /// The client has the latest revision, and has read all of it.
    pub current: bool,
    pub policies: Vec<PolicyId>,
    pub skipped: Vec<PolicyId>,
}

#[derive(Debug, Serialize, ToSchema)]
pub struct PolicyId {
    pub name: String,
    pub version: u64,
}

#[derive(Debug, Serialize, ToSchema)]
pub struct UnreachableNode {
    pub node: u64,
    pub error: String,
}

impl PolicyStatus {
    /// The status without canaries.
    pub fn new(listed: ops::ListPoliciesResponse, nodes: Vec<NodePolicyStatus>) -> Self {
        // The revision counts all changes of policies. A node may know a newer one than the listing does.
        let mut revision = listed.revision;
        for response in nodes.iter().filter_map(|node| node.clients.as_ref().ok()) {
            revision = revision.max(response.revision);
        }

        let mut status = Self {
            revision,
            policies: policy_uses(&listed.policies, &nodes),
            injected_faults: injected_faults(&nodes),
            unsplit: unsplit_records(&nodes),
            reach: Reach::new(&listed.policies, listed.time_ms, &nodes, ClientFilter::default()),
            ..Self::default()
        };
        for NodePolicyStatus { node, clients, .. } in nodes {
            match clients {
                Ok(response) => {
                    status.client_count += u64::from(response.client_count);
                    status.clients.extend(response.clients.into_iter().map(|wire| client(node, wire, revision)));
                }
                Err(error) => status.unreachable_nodes.push(UnreachableNode { node, error: error.to_string() }),
            }
        }

        // The clients that are out of date come first.
        status.clients.sort_by_key(|client| client.current);
        status
    }
}

/// Each version that is in force or that a client still runs, with its number of clients, by name and version.
fn policy_uses(in_force: &[ops::PolicyVersion], nodes: &[NodePolicyStatus]) -> Vec<PolicyUse> {
    let mut uses = BTreeMap::new();
    for policy in in_force {
        let unused = PolicyUse { name: policy.name.clone(), version: policy.version, in_force: true, clients: 0 };
        uses.insert((policy.name.clone(), policy.version), unused);
    }

    for response in nodes.iter().filter_map(|node| node.clients.as_ref().ok()) {
        for reported in &response.uses {
            let id = reported.policy.clone().unwrap_or_default();
            let not_in_force = PolicyUse { name: id.name.clone(), version: id.version, in_force: false, clients: 0 };
            let total = uses.entry((id.name, id.version)).or_insert(not_in_force);
            total.clients += u64::from(reported.clients);
        }
    }
    uses.into_values().collect()
}

fn injected_faults(nodes: &[NodePolicyStatus]) -> Vec<InjectedFaults> {
    let mut sums: BTreeMap<(String, String), u64> = BTreeMap::new();
    for injected in nodes.iter().filter_map(|node| node.clients.as_ref().ok()).flat_map(|it| &it.injected_faults) {
        let policy = injected.policy.clone().unwrap_or_default().name;
        *sums.entry((policy, injected.fault.clone())).or_default() += injected.count;
    }
    sums.into_iter().map(|((policy, fault), count)| InjectedFaults { policy, fault, count }).collect()
}

fn unsplit_records(nodes: &[NodePolicyStatus]) -> Vec<UnsplitRecords> {
    let mut sums: BTreeMap<String, UnsplitRecords> = BTreeMap::new();
    for counted in nodes.iter().filter_map(|node| node.clients.as_ref().ok()).flat_map(|it| &it.unsplit_records) {
        let policy = counted.policy.clone().unwrap_or_default().name;
        let sum = sums.entry(policy.clone()).or_insert(UnsplitRecords { policy, ..UnsplitRecords::default() });
        sum.records += counted.count;
        if counted.kafka {
            sum.kafka_records += counted.count;
        }
    }
    sums.into_values().collect()
}

fn client(node: u64, listed: ops::PolicyClient, revision: u64) -> PolicyClient {
    let report = listed.report.unwrap_or_default();
    let ids =
        |ids: Vec<ops::PolicyId>| ids.into_iter().map(|id| PolicyId { name: id.name, version: id.version }).collect();
    PolicyClient {
        node,
        address: listed.address,
        principal: listed.principal,
        library: report.library,
        topics: report.topics,
        revision: report.revision,
        current: report.revision >= revision && report.skipped.is_empty(),
        policies: ids(report.running),
        skipped: ids(report.skipped),
    }
}

/// The groups for which a policy sets a canary.
pub fn canary_groups(listed: &ops::ListPoliciesResponse) -> Vec<String> {
    let canary = |version: &ops::PolicyVersion| Policy::from_json(&version.document).ok()?.canary;
    listed.policies.iter().filter_map(canary).map(|canary| canary.group).collect()
}

//! `busbar policy status`: which clients run which versions, from all nodes.

use std::collections::BTreeMap;

use anyhow::Context;
use busbar_client::NodePolicyStatus;
use busbar_proto::ops;
use serde::Serialize;

use super::CommonArgs;
use crate::{
    canary::CanaryView,
    output::{self, Table, count},
};

#[derive(Default, Serialize)]
struct Status {
    revision: u64,
    /// All clients, listed or not.
    client_count: u64,
    policies: Vec<Use>,
    clients: Vec<Client>,
    unreachable_nodes: Vec<UnreachableNode>,
    canaries: Vec<CanaryView>,
}

#[derive(Serialize)]
struct Use {
    name: String,
    version: u64,
    in_force: bool,
    clients: u64,
}

#[derive(Serialize)]
struct Client {
    node: u64,
    address: String,
    principal: String,
    library: String,
    topics: Vec<String>,
    revision: u64,
    /// It has the latest revision, and has read all of it.
    current: bool,
    policies: Vec<Id>,
    skipped: Vec<Id>,
}

#[derive(Serialize)]
struct Id {
    name: String,
    version: u64,
}

#[derive(Serialize)]
struct UnreachableNode {
    node: u64,
    error: String,
}

pub(super) async fn run(args: &CommonArgs) -> anyhow::Result<()> {
    let admin = args.server.connect().await?.admin();
    let policies = admin.policies();
    let listed = policies.list().await.context("can't list the policies")?;
    let nodes = policies.status().await.context("can't list the clients")?;
    let canaries = CanaryView::of_policies(&admin, &listed.policies).await;
    Ok(args.output.print(&Status { canaries, ..merge(listed, nodes) }, status_text)?)
}

fn merge(listed: ops::ListPoliciesResponse, nodes: Vec<NodePolicyStatus>) -> Status {
    let revisions = nodes.iter().filter_map(|node| Some(node.clients.as_ref().ok()?.revision));
    let mut status = Status { revision: revisions.fold(listed.revision, u64::max), ..Status::default() };
    let in_force = listed.policies.into_iter().map(|policy| ((policy.name, policy.version), (true, 0)));
    let mut uses: BTreeMap<(String, u64), (bool, u64)> = in_force.collect();
    for NodePolicyStatus { node, clients, .. } in nodes {
        match clients {
            Ok(response) => {
                status.client_count += u64::from(response.client_count);
                for used in response.uses {
                    let id = used.policy.unwrap_or_default();
                    uses.entry((id.name, id.version)).or_default().1 += u64::from(used.clients);
                }
                let revision = status.revision;
                status.clients.extend(response.clients.into_iter().map(|listed| client(node, listed, revision)));
            }
            Err(error) => status.unreachable_nodes.push(UnreachableNode { node, error: error.to_string() }),
        }
    }
    status.clients.sort_by_key(|client| client.current);
    let used = |((name, version), (in_force, clients))| Use { name, version, in_force, clients };
    Status { policies: uses.into_iter().map(used).collect(), ..status }
}

fn client(node: u64, listed: ops::PolicyClient, revision: u64) -> Client {
    let report = listed.report.unwrap_or_default();
    let ids = |ids: Vec<ops::PolicyId>| ids.into_iter().map(|id| Id { name: id.name, version: id.version }).collect();
    Client {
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

fn status_text(status: &Status) -> String {
    let mut parts = vec![format!("revision {}, {}", status.revision, count(status.client_count, "client"))];
    if !status.policies.is_empty() {
        let mut table = Table::new(["policy", "version", "in force", "clients"]);
        for Use { name, version, in_force, clients } in &status.policies {
            table.row([
                name.clone(),
                version.to_string(),
                if *in_force { "yes" } else { "no" }.to_owned(),
                clients.to_string(),
            ]);
        }
        parts.push(table.to_string());
    }
    parts.extend(status.canaries.iter().map(ToString::to_string));
    if !status.clients.is_empty() {
        let ids =
            |ids: &[Id]| output::list(&ids.iter().map(|id| format!("{}@{}", id.name, id.version)).collect::<Vec<_>>());
        let mut table = Table::new(["client", "principal", "node", "topics", "policies", "state"]);
        for client in &status.clients {
            let state = match (client.current, &client.skipped[..]) {
                (true, _) => "current".to_owned(),
                (false, []) => format!("behind: revision {}", client.revision),
                (false, skipped) => format!("{} can't read {}", client.library, ids(skipped)),
            };
            let (address, principal) = (client.address.clone(), client.principal.clone());
            table.row([
                address,
                principal,
                client.node.to_string(),
                output::list(&client.topics),
                ids(&client.policies),
                state,
            ]);
        }
        parts.push(table.to_string());
    }
    let unlisted = status.client_count.saturating_sub(status.clients.len() as u64);
    parts.extend((unlisted > 0).then(|| format!("not listed: {}", count(unlisted, "client"))));
    let missing = status.unreachable_nodes.iter();
    parts.extend(
        missing.map(|UnreachableNode { node, error }| format!("the clients of node {node} are missing: {error}")),
    );
    parts.join("\n\n")
}

//! `busbar policy status`: which clients run which versions, from all nodes.

use anyhow::{Context, ensure};
use busbar_views::{
    groups::Canary,
    policies::{PolicyId, PolicyStatus, PolicyUse, UnreachableNode, UnsplitRecords, canary_groups},
};

use super::CommonArgs;
use crate::{
    canary,
    output::{self, Table, count},
};

pub(super) async fn run(args: &CommonArgs) -> anyhow::Result<()> {
    let admin = args.server.connect().await?.admin();
    let policies = admin.policies();
    let listed = policies.list().await.context("can't list the policies")?;
    let nodes = policies.status(None).await.context("can't list the clients")?;

    let mut canaries = Vec::new();
    let mut has_all_canaries = true;
    for group in canary_groups(&listed) {
        let described = canary::find(&admin, &group).await;
        has_all_canaries &= described.is_some();
        canaries.extend(described.and_then(|described| described.canary).map(|status| Canary::new(&group, status)));
    }

    let status = PolicyStatus { canaries, ..PolicyStatus::new(listed, nodes) };
    args.output.print(&status, status_text)?;
    let unreachable = status.unreachable_nodes.len() as u64;
    ensure!(unreachable == 0, "the status lacks the clients of {}", count(unreachable, "node"));
    ensure!(has_all_canaries, "the status lacks the canary of a group");
    Ok(())
}

fn status_text(status: &PolicyStatus) -> String {
    let mut parts = vec![format!("revision {}, {}", status.revision, count(status.client_count, "client"))];

    if !status.policies.is_empty() {
        let mut table = Table::new(["policy", "version", "in force", "clients"]);
        for PolicyUse { name, version, in_force, clients } in &status.policies {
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
        parts.push(clients_text(status));
    }

    let unlisted = status.client_count.saturating_sub(status.clients.len() as u64);
    if unlisted > 0 {
        parts.push(format!("not listed: {}", count(unlisted, "client")));
    }
    for faults in status.injected_faults.chunk_by(|one, other| one.policy == other.policy) {
        let counts: Vec<_> = faults.iter().map(|injected| format!("{} {}", injected.fault, injected.count)).collect();
        parts.push(format!("policy {} has injected for Kafka clients: {}", faults[0].policy, counts.join(", ")));
    }
    parts.extend(status.unsplit.iter().map(unsplit_text));

    // `reach` names the clients on which a policy's settings have no effect.
    parts.extend(status.reach.paragraphs());
    for UnreachableNode { node, error } in &status.unreachable_nodes {
        parts.push(format!("the clients of node {node} are missing: {error}"));
    }
    parts.join("\n\n")
}

fn unsplit_text(UnsplitRecords { policy, records, kafka_records }: &UnsplitRecords) -> String {
    format!(
        "policy {policy}: {} that its split selects stayed unsplit, {kafka_records} of them from Kafka's producers\n  \
         A split does not move the records of Kafka's producers, named producers, relays, transactions and conditional \
         publishes, those that name a partition, or those without the key that the target needs.",
        count(*records, "record")
    )
}

fn clients_text(status: &PolicyStatus) -> String {
    let mut table = Table::new(["client", "principal", "node", "topics", "policies", "state"]);
    for client in &status.clients {
        let state = if client.current {
            "current".to_owned()
        } else if client.skipped.is_empty() {
            format!("behind: revision {}", client.revision)
        } else {
            format!("{} can't read {}", client.library, ids_text(&client.skipped))
        };
        table.row([
            client.address.clone(),
            client.principal.clone(),
            client.node.to_string(),
            output::list(&client.topics),
            ids_text(&client.policies),
            state,
        ]);
    }
    table.to_string()
}

fn ids_text(ids: &[PolicyId]) -> String {
    output::list(&ids.iter().map(|id| format!("{}@{}", id.name, id.version)).collect::<Vec<_>>())
}

//! Deletes the pauses and bans of groups whose time is over. It acts on the catalog's leader.
//!
//! A pause ends by its deletion, and not by each member's clock, so that all members resume together.

use std::{sync::Arc, time::Duration};

use busbar_machine::catalog::{Catalog, Command, PolicyAction, PolicyCommand};

use crate::{cluster::LocalNode, groups::bans};

const TICK: Duration = Duration::from_secs(1);
/// The author of the deletion in the policy's history.
const AUTHOR: &str = "(end of the pause)";

/// Runs until the node stops. What fails is found again at the next tick.
pub(in crate::controller) async fn run(node: Arc<LocalNode>) {
    loop {
        tokio::time::sleep(TICK).await;
        if !node.catalog.group().leadership().is_self {
            continue;
        }

        let now_ms = node.clock.unix_ms();
        for (policy, command) in node.catalog.read(|catalog| ended_pauses(catalog, now_ms)) {
            match node.catalog.submit(command).await {
                Ok(_) => tracing::info!(policy, "a group's pause has reached its end"),
                Err(refusal) => tracing::warn!(policy, %refusal, "a group's pause could not be ended yet"),
            }
        }

        for command in node.catalog.read(|catalog| bans::remove_ended(catalog.entity_configs(), now_ms)) {
            if let Err(refusal) = node.catalog.submit(command).await {
                tracing::debug!(%refusal, "the bans that have ended are deleted later");
            }
        }
    }
}

/// The name of each pause that is over, and the command that deletes it.
fn ended_pauses(catalog: &Catalog, now_ms: i64) -> Vec<(String, Command)> {
    let mut deletions = Vec::new();
    for active in catalog.policies().active().policies() {
        if active.policy.paused_until_ms.is_some_and(|end_ms| i128::from(end_ms) <= i128::from(now_ms)) {
            let name = active.policy.name.clone();
            let command = PolicyCommand {
                number: rand::random(),
                author: AUTHOR.to_owned(),
                now_ms,
                // An operator may have just moved the end.
                expected_version: Some(active.id.version),
                action: PolicyAction::Delete { name: name.clone() },
            };
            deletions.push((name, Command::Policies(command)));
        }
    }
    deletions
}

//! `busbar topic set --replicas`: applies a file of settings with that one key, so its checks are those of `apply`.

use anyhow::ensure;
use busbar_client::Admin;
use busbar_proto::ops::ApplySettingsRequest;
use serde_json::json;

use crate::output::{diagnose, printable};

/// Starts the moves that give each partition of the topic this many replicas.
pub(super) async fn set(admin: &Admin, name: &str, replicas: u32) -> anyhow::Result<()> {
    // A file would create a topic that does not exist.
    admin.describe_topic(name).await?;

    let mut request = ApplySettingsRequest::default();
    request.file = json!({"topics": {name: {"replicas": replicas}}}).to_string().into_bytes().into();
    let response = admin.apply_settings(&request).await?;
    ensure!(response.failure.is_empty(), "{}", response.failure);
    ensure!(response.changes.iter().all(|change| change.done), "the node ran out of time: repeat the command");

    for note in response.changes.iter().flat_map(|change| &change.notes) {
        diagnose(format_args!("note: {}", printable(note)));
    }
    for warning in &response.warnings {
        diagnose(format_args!("warning: {}", printable(warning)));
    }
    Ok(())
}

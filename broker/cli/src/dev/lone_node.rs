//! Lets a local cluster of one node create topics without `--replicas 1`.

use std::time::Duration;

use busbar_proto::ops::ApplySettingsRequest;
use tokio::time::Instant;

use crate::{connection, credentials::Credentials, output};

/// Defaults need a feature level that the cluster reaches shortly after it has formed, unless the level is pinned.
const TIMEOUT: Duration = Duration::from_secs(15);
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// Sets the cluster's default number of replicas to 1. The cluster is usable without it, so a failure is a warning.
pub(super) async fn default_to_one_replica(server: &str, credentials: &Credentials) {
    let deadline = Instant::now() + TIMEOUT;
    while let Err(error) = set_default(server, credentials).await {
        if Instant::now() >= deadline {
            let cause = output::explain(&error);
            output::diagnose(format_args!("warning: new topics need --replicas 1: can't set the default: {cause}"));
            return;
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

async fn set_default(server: &str, credentials: &Credentials) -> anyhow::Result<()> {
    let admin = connection::connect(server, credentials).await?.admin();
    let mut request = ApplySettingsRequest::default();
    request.file = "defaults: {replicas: 1}".into();

    let response = admin.apply_settings(&request).await?;
    anyhow::ensure!(response.changes.iter().all(|change| change.done), "not applied: {}", response.failure);
    Ok(())
}

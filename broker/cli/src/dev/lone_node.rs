//! Lets a local cluster of one node create topics without `--replicas 1`.

use busbar_proto::ops::ApplySettingsRequest;

use crate::{connection, credentials::Credentials, output};

/// Sets the cluster's default number of replicas to 1. The cluster is usable without it, so a failure is a warning.
pub(super) async fn default_to_one_replica(server: &str, credentials: &Credentials) {
    if let Err(error) = set_default(server, credentials).await {
        let cause = output::explain(&error);
        output::diagnose(format_args!("warning: new topics need --replicas 1: can't set the default: {cause}"));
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

//! The feature level of a new cluster. It starts at 1 and rises independently of the nodes' registration. Until a node
//! has applied that, it refuses some requests and handles others by older rules.

use std::time::Duration;

use anyhow::ensure;
use busbar_proto::ops::{GetVersionsRequest, monitoring_client::MonitoringClient};

use crate::{process::ProcessCluster, wait::eventually};

const RAISE_LIMIT: Duration = Duration::from_secs(60);

/// Waits until each node has applied the highest level that all of them support. All must be running.
pub(crate) async fn wait_until_raised(cluster: &ProcessCluster) -> anyhow::Result<()> {
    for id in cluster.ids() {
        eventually(RAISE_LIMIT, &format!("node {id} has the cluster's feature level"), || async {
            let channel = cluster.admin().channel(&cluster.node(id)?.address).await?;
            let versions = match MonitoringClient::new(channel).get_versions(GetVersionsRequest::default()).await {
                // The first release has no levels.
                Err(status) if status.code() == tonic::Code::Unimplemented => return Ok(()),
                response => response?.into_inner(),
            };
            // A node that has not reported has 0.
            let supported = versions.nodes.iter().map(|node| node.supported_level).min().unwrap_or(0);
            ensure!((1..=versions.feature_level).contains(&supported), "{versions:?}");
            Ok(())
        })
        .await?;
    }
    Ok(())
}

//! Restores from the bucket of another cluster.

use std::{sync::Arc, time::Duration};

use busbar_proto::ops;
use futures::TryFutureExt as _;

use crate::{
    cluster::{Call, Cluster, Repeat, rpc::Rpc},
    error::ClientError,
    users::explain_old_broker,
};

/// The node reads a manifest for each Raft group of the source before it responds.
const START_TIMEOUT: Duration = Duration::from_secs(600);

/// Starts and lists restores; see [`Admin::restores`](crate::Admin::restores). Cheap to clone.
///
/// Every call needs the right to administer the cluster.
///
/// ```no_run
/// # async fn example(client: busbar_client::Client) -> Result<(), busbar_client::ClientError> {
/// let restores = client.admin().restores();
/// let report = restores.start("s3://bucket/prefix", None, &["events"]).await?;
/// assert!(report.is_complete);
/// while restores.list().await?.iter().any(|running| running.topic == "events") {
///     tokio::time::sleep(std::time::Duration::from_secs(1)).await;
/// }
/// # Ok(()) }
/// ```
#[derive(Clone, Debug)]
pub struct Restores {
    cluster: Arc<Cluster>,
}

impl Restores {
    pub(crate) fn new(cluster: Arc<Cluster>) -> Self {
        Self { cluster }
    }

    /// Starts to restore `topics` and their groups' offsets from the bucket at `url`. Without `topics` it restores all,
    /// with the policies, users, ACLs, quotas and group configs. `cluster_id` chooses among several clusters in the
    /// bucket. A topic serves clients once [`Self::list`] lacks it. A repeated call continues an earlier one.
    ///
    /// # Errors
    /// The nodes can't read the source; a named topic is unknown there, or another has its name here; the cluster has
    /// no room, or is below feature level 8.
    pub async fn start(
        &self,
        url: &str,
        cluster_id: Option<&str>,
        topics: &[&str],
    ) -> Result<ops::StartRestoreResponse, ClientError> {
        let mut request = ops::StartRestoreRequest::default();
        (request.url, request.cluster_id) = (url.to_owned(), cluster_id.unwrap_or_default().to_owned());
        request.topics = topics.iter().map(|&topic| topic.to_owned()).collect();
        // A repeatable call would go to several nodes at once, and each would report only a part.
        self.call(Call { what: "start the restore", repeat: Repeat::Unsent, timeout: START_TIMEOUT }, &request).await
    }

    /// The topics that are being restored, by name.
    ///
    /// # Errors
    /// No broker responds.
    pub async fn list(&self) -> Result<Vec<ops::RunningRestore>, ClientError> {
        let call = Call { what: "list the restores", repeat: Repeat::Safe, timeout: self.cluster.request_timeout };
        Ok(self.call(call, &ops::ListRestoresRequest::default()).await?.restores)
    }

    async fn call<R: Rpc>(&self, call: Call, request: &R) -> Result<R::Response, ClientError> {
        self.cluster.call(call, |channel| request.send(channel).map_err(|it| explain_old_broker(call, it))).await
    }
}

//! Restores from a bucket, and the take-over of the cluster's own bucket after another copy of the cluster has written
//! there.

use std::{sync::Arc, time::Duration};

use busbar_proto::{Reason, Refusal, ops};

use crate::{
    cluster::{Call, Cluster, Repeat},
    error::ClientError,
};

/// The node lists the objects of each Raft group of the source before it responds.
const START_TIMEOUT: Duration = Duration::from_secs(3600);
/// To verify a restore, the node may have to read every object.
const VERIFY_TIMEOUT: Duration = Duration::from_secs(7 * 24 * 3600);
/// A node refuses to wait longer for uploads.
const UPLOAD_TIMEOUT_MAX: Duration = Duration::from_secs(24 * 3600);

/// Starts and lists restores; see [`Admin::restores`](crate::Admin::restores). Cheap to clone.
///
/// The calls need the right to administer the cluster. But the user who deleted a topic may list, undelete and
/// purge it.
///
/// ```no_run
/// # async fn example(client: busbar_client::Client) -> Result<(), busbar_client::ClientError> {
/// let restores = client.admin().restores();
/// let mut request = busbar_client::ops::RestoreRequest::default();
/// request.url = "s3://bucket/prefix".into();
/// request.topics = vec!["events".into()];
/// let report = restores.start(&request).await?;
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
    /// The nodes can't read the source; a named topic is unknown there, or a different topic has that name in this
    /// cluster; the cluster has no room.
    pub async fn start(&self, request: &ops::RestoreRequest) -> Result<ops::StartRestoreResponse, ClientError> {
        // A repeatable call would go to several nodes at once, and each would report only a part.
        let timeout = if request.verify { VERIFY_TIMEOUT } else { START_TIMEOUT };
        self.cluster.send(Call { what: "start the restore", repeat: Repeat::Unsent, timeout }, request).await
    }

    /// Undeletes the topic with this name or id, with the topics that were deleted with it. From the trash it comes
    /// back at once, exactly as it was. If only the bucket still has it, this starts a restore as [`Self::start`] does.
    ///
    /// # Errors
    /// No such topic can be undeleted, or several have the name; its name is taken; its storage quota has no room.
    pub async fn undelete(
        &self,
        topic: &str,
        new_name: Option<&str>,
    ) -> Result<ops::StartRestoreResponse, ClientError> {
        let mut request = ops::RestoreRequest::default();
        request.deleted = true;
        request.topics = vec![topic.to_owned()];
        request.new_name = new_name.unwrap_or_default().to_owned();
        self.start(&request).await
    }

    /// Removes the topic with this name or id from the trash, which frees its space on the nodes. Its dead letters are
    /// set aside for the administrators, and a backup stays until the topic's time ends.
    ///
    /// # Errors
    /// No such topic is in the trash, or several have the name.
    pub async fn purge_deleted(&self, topic: &str) -> Result<ops::PurgeDeletedResponse, ClientError> {
        let mut request = ops::PurgeDeletedRequest::default();
        request.topic = topic.to_owned();
        self.cluster.change("purge the deleted topic", &request).await
    }

    /// The name of an object that another history of this cluster has written to the bucket, if the cluster has found
    /// such an object. Another history is a copy of the cluster, or the cluster's own past before it restarted from
    /// older disks. The cluster then neither writes nor deletes in the bucket until [`Self::take_over`].
    ///
    /// # Errors
    /// The catalog has no quorum.
    pub async fn other_history(&self) -> Result<Option<String>, ClientError> {
        let dry_run = true;
        self.ask_to_take_over(dry_run).await.map(evidence)
    }

    /// Lets this cluster write to its bucket again. What the other history has written is set aside, and stays
    /// readable. If another copy of the cluster is running, stop that copy first. Returns what [`Self::other_history`]
    /// returned before the take-over.
    ///
    /// With a `timeout`, the call waits until all of the other history is set aside. A repeated call returns `None`,
    /// and waits again.
    ///
    /// # Errors
    /// As [`Self::upload_all`]; [`Reason::OutcomeUnknown`] if the bucket is not current yet. An error does not stop a
    /// take-over that has begun, so repeat the call.
    pub async fn take_over(&self, timeout: Option<Duration>) -> Result<Option<String>, ClientError> {
        let dry_run = false;
        let response = self.ask_to_take_over(dry_run).await?;
        let Some(timeout) = timeout.filter(|_| response.has_taken_over) else { return Ok(evidence(response)) };

        // Each Raft group sets the other history aside with its next upload.
        let uploads = self.upload_all(timeout).await?;
        if let Some(pending) = uploads.pending.first() {
            let message = format!("the take-over is not finished: {}: {}", pending.name, pending.cause);
            return Err(ClientError::Refused(Refusal::new(Reason::OutcomeUnknown, message)));
        }
        Ok(evidence(response))
    }

    async fn ask_to_take_over(&self, dry_run: bool) -> Result<ops::TakeOverBucketResponse, ClientError> {
        let mut request = ops::TakeOverBucketRequest::default();
        request.dry_run = dry_run;
        let repeat = if dry_run { Repeat::Safe } else { Repeat::Unsent };
        let call = Call { what: "take over the bucket", repeat, timeout: self.cluster.request_timeout };
        self.cluster.send(call, &request).await
    }

    /// Uploads the records of all topics with remote storage, the groups' offsets and the catalog, and waits up to
    /// `timeout`. Check `is_current` in the result: an unfinished upload is not an error.
    ///
    /// # Errors
    /// The cluster has no bucket, or has met another history there; the catalog has no quorum; `timeout` is not between
    /// 1 ms and 24 h.
    pub async fn upload_all(&self, timeout: Duration) -> Result<ops::UploadAllResponse, ClientError> {
        let mut request = ops::UploadAllRequest::default();
        request.timeout_ms = timeout.as_millis().try_into().unwrap_or(u64::MAX);

        // The node responds after its timeout. A repeatable call would go to further nodes while the first one waits.
        let timeout = timeout.min(UPLOAD_TIMEOUT_MAX).saturating_add(self.cluster.request_timeout);
        self.cluster.send(Call { what: "upload to the bucket", repeat: Repeat::Unsent, timeout }, &request).await
    }

    /// The topics whose uploads fail, and those that have no backup although they have not opted out.
    ///
    /// # Errors
    /// No broker responds.
    pub async fn describe_backup(&self) -> Result<ops::DescribeBackupResponse, ClientError> {
        self.cluster.ask("describe the backup", &ops::DescribeBackupRequest::default()).await
    }

    /// The topics that are being restored, by name.
    ///
    /// # Errors
    /// No broker responds.
    pub async fn list(&self) -> Result<Vec<ops::RunningRestore>, ClientError> {
        Ok(self.cluster.ask("list the restores", &ops::ListRestoresRequest::default()).await?.restores)
    }

    /// The deleted topics that the caller can undelete, by name, with who deleted them.
    ///
    /// # Errors
    /// No broker responds.
    pub async fn list_deleted(&self) -> Result<Vec<ops::DeletedTopic>, ClientError> {
        let mut request = ops::ListRestoresRequest::default();
        request.deleted = true;
        Ok(self.cluster.ask("list the deleted topics", &request).await?.deleted)
    }
}

/// The object of another history that a response names.
fn evidence(response: ops::TakeOverBucketResponse) -> Option<String> {
    Some(response.other_history).filter(|name| !name.is_empty())
}

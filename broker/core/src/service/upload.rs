//! The operator's requests to bring the bucket up to date, and to show what it lacks.

use std::{
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use busbar_machine::catalog::{Access, Catalog};
use busbar_macros::boxed;
use busbar_proto::{Reason, Refusal, ops};

use super::{RequestContext, authorization::Authorizer};
use crate::{
    cluster::{
        LocalNode,
        flush::{Flush, Limits},
        uploads,
    },
    controller::remote::default_backups,
};

const TIMEOUT_MAX: Duration = Duration::from_secs(24 * 3600);
/// After this time, the operator should learn of an obstacle instead of waiting for the timeout.
const BLOCKED_LIMIT: Duration = Duration::from_secs(30);
/// The most items in each list of a response.
const LISTED_MAX: usize = 100;

/// Uploads all records, the groups' offsets and the catalog on request.
pub struct UploadHandler {
    node: Arc<LocalNode>,
    authorizer: Arc<Authorizer>,
}

impl UploadHandler {
    pub(crate) fn new(node: Arc<LocalNode>, authorizer: Arc<Authorizer>) -> Self {
        Self { node, authorizer }
    }

    /// Waits until the bucket has all that was acknowledged before the call, or reports what is missing. Cancel safe.
    #[boxed]
    pub async fn upload_all(
        &self,
        context: &RequestContext,
        timeout: Duration,
    ) -> Result<ops::UploadAllResponse, Refusal> {
        self.authorizer.require(context, Access::Admin).await?;
        if timeout.is_zero() || timeout > TIMEOUT_MAX {
            return Err(Refusal::new(Reason::InvalidArgument, "the timeout must be between 1 ms and 24 h"));
        }

        let node = &self.node;
        if node.config.remote.url.is_none() {
            let message = "this node has no bucket: set the same remote.url on all nodes";
            return Err(Refusal::new(Reason::FailedPrecondition, message));
        }

        let mut response = ops::UploadAllResponse::default();
        response.began_at_ms = node.clock.unix_ms();
        // A topic that was just created may have records.
        self.authorizer.catch_up().await?;
        if node.catalog.read(|catalog| catalog.bucket().other_history.is_some()) {
            let message = "the bucket has another history of this cluster: see `busbar cluster take-over-bucket`";
            return Err(Refusal::new(Reason::FailedPrecondition, message));
        }

        // In a bucket that was just added, the topics' backups are still being started. The report names any others.
        let began = node.clock.now();
        node.catalog.wait_until(BLOCKED_LIMIT.min(timeout / 2), |catalog| !default_backups::is_any_due(catalog)).await;
        let total = timeout.saturating_sub(node.clock.now().saturating_duration_since(began));
        let local_topics = node.catalog.read(local_topics);

        let flush = Flush::everything(node, None, Limits { total, blocked: BLOCKED_LIMIT }).await;
        // The list is from before the flush, which leaves out a topic whose backup starts meanwhile.
        response.local_topic_count = local_topics.len() as u64;
        response.local_topics = local_topics.into_iter().take(LISTED_MAX).collect();
        self.report(&flush, &mut response);
        Ok(response)
    }

    /// The uploads and deletions that fail, and the topics without a backup. Empty if this node has no bucket. Cancel
    /// safe.
    pub async fn describe(&self, context: &RequestContext) -> Result<ops::DescribeBackupResponse, Refusal> {
        self.authorizer.require(context, Access::Monitor).await?;
        let mut response = ops::DescribeBackupResponse::default();
        if self.node.config.remote.url.is_none() {
            return Ok(response);
        }

        let failures = uploads::failures(&self.node).await;
        response.metadata_failure = failures.backup;
        response.deletion_failure = failures.deletion;
        response.failing_topics = failures.topics;
        response.failing_topic_count = response.failing_topics.len() as u64;
        response.failing_topics.truncate(LISTED_MAX);

        response.local_topics = self.node.catalog.read(local_topics);
        response.local_topic_count = response.local_topics.len() as u64;
        response.local_topics.truncate(LISTED_MAX);
        Ok(response)
    }

    fn report(&self, flush: &Flush<'_>, response: &mut ops::UploadAllResponse) {
        response.url = self.node.remote_dir().to_string();
        response.is_current = flush.gaps.is_empty();
        response.has_newer_records = flush.has_newer_records;

        response.pending_count = flush.gaps.len() as u64;
        for (group, gap) in flush.gaps.iter().take(LISTED_MAX) {
            let mut pending = ops::PendingUpload::default();
            pending.name = self.node.display_name(*group);
            pending.offsets = gap.offsets;
            pending.cause = gap.cause().to_owned();
            response.pending.push(pending);
        }

        if let Some(first) = response.pending.first() {
            self.node.remote.flushes.incomplete.fetch_add(1, Relaxed);
            let groups = response.pending_count;
            tracing::warn!(groups, first = first.name, cause = first.cause, "a requested upload is incomplete");
        }
    }
}

/// The names of the topics that are not uploaded and have not opted out, sorted.
fn local_topics(catalog: &Catalog) -> Vec<String> {
    let topics = catalog.topics();
    let local = topics.iter().filter(|topic| topics.lacks_backup(topic));
    let mut names: Vec<_> = local.map(|topic| topic.name.to_string()).collect();
    names.sort();
    names
}

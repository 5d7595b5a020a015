//! The result of skipping one record in a consumer group or a queue.

use busbar_client::{Admin, ClientError};
use busbar_proto::ops::SkipRecordRequest;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The record to skip.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct SkipOptions {
    #[schema(example = "orders")]
    pub topic: String,
    pub partition: u32,
    pub offset: u64,
    /// Skip even if the group has Kafka members, which must then all join again.
    #[serde(default)]
    pub force: bool,
    /// Only return what the skip would do.
    #[serde(default)]
    pub dry_run: bool,
}

/// A record that a group has given up.
#[derive(Debug, Serialize, ToSchema)]
pub struct SkippedRecord {
    pub group: String,
    pub topic: String,
    pub partition: u32,
    pub offset: u64,
    /// False if the group had already finished the record.
    pub skipped: bool,
    /// The partition's committed offset after the skip.
    pub committed: u64,
    /// Whether the skip is only planned.
    pub dry_run: bool,
    /// The side effects, for people.
    pub warnings: Vec<String>,
}

impl SkippedRecord {
    /// Skips a record, or only plans the skip.
    ///
    /// # Errors
    /// The errors of [`Admin::skip_record`].
    pub async fn run(admin: &Admin, group: &str, options: SkipOptions) -> Result<Self, ClientError> {
        let SkipOptions { topic, partition, offset, force, dry_run } = options;
        let mut request = SkipRecordRequest::default();
        request.group = group.to_owned();
        request.topic = topic.clone();
        request.partition = partition;
        request.offset = offset;
        request.force = force;
        request.dry_run = dry_run;
        let response = admin.skip_record(request).await?;

        let restart = response.restarts_members.then(|| {
            format!(
                "the member that reads {topic}/{partition} can't skip the record itself, so it restarts from its last \
                 commit, and records in progress are delivered again; restart the member if it hangs"
            )
        });
        Ok(Self {
            group: group.to_owned(),
            topic,
            partition,
            offset,
            skipped: response.skipped,
            committed: response.committed,
            dry_run,
            warnings: Vec::from_iter(restart),
        })
    }
}

//! The deletion of a topic, and the deleted topics that can come back.

use busbar_client::{Admin, ClientError};
use busbar_proto::{ops, v1};
use serde::Serialize;
use utoipa::ToSchema;

/// A topic that was deleted.
#[derive(Debug, Serialize, ToSchema)]
pub struct Deleted {
    pub deleted: String,
    /// When it leaves the trash at the latest; null if it is not there.
    #[schema(required)]
    pub in_trash_until_ms: Option<i64>,
    /// The topics that were deleted with it.
    pub owned_topics: Vec<String>,
    /// The new names of its topics with dead letters, which a purge leaves to the administrators.
    pub set_aside: Vec<String>,
}

/// Moves a topic into the trash. With `purge`, frees its space at once.
///
/// # Errors
/// As [`Admin::delete_topic`].
pub async fn delete(admin: &Admin, name: &str, purge: bool) -> Result<Deleted, ClientError> {
    let response = admin.delete_topic_with(v1::DeleteTopicRequest { name: name.to_owned(), purge }).await?;
    Ok(Deleted {
        deleted: name.to_owned(),
        in_trash_until_ms: Some(response.in_trash_until_ms).filter(|until_ms| *until_ms != 0),
        owned_topics: response.owned_topics,
        set_aside: response.set_aside,
    })
}

/// A deleted topic that can be undeleted.
#[derive(Debug, Serialize, ToSchema)]
pub struct DeletedTopic {
    pub name: String,
    pub id: String,
    #[schema(required)]
    pub deleted_by: Option<String>,
    pub deleted_at_ms: i64,
    /// When it can no longer be undeleted.
    pub expires_at_ms: i64,
    /// Whether the nodes still have it. Otherwise it comes back from the bucket.
    pub in_trash: bool,
    /// The topics that come back with it from the trash.
    pub owned_topics: Vec<String>,
}

impl From<ops::DeletedTopic> for DeletedTopic {
    fn from(topic: ops::DeletedTopic) -> Self {
        Self {
            name: topic.name,
            id: topic.id,
            deleted_by: Some(topic.deleted_by).filter(|principal| !principal.is_empty()),
            deleted_at_ms: topic.deleted_at_ms,
            expires_at_ms: topic.expires_at_ms,
            in_trash: topic.in_trash,
            owned_topics: topic.owned_topics,
        }
    }
}

/// What has left the trash.
#[derive(Debug, Serialize, ToSchema)]
pub struct Purged {
    /// The topic, and those that were deleted with it.
    pub purged: Vec<String>,
    /// The new names of its topics with dead letters, which stay for the administrators.
    pub set_aside: Vec<String>,
}

impl From<ops::PurgeDeletedResponse> for Purged {
    fn from(response: ops::PurgeDeletedResponse) -> Self {
        Self { purged: response.purged, set_aside: response.set_aside }
    }
}

//! The rename of a topic, and its dry run.

use busbar_client::{Admin, ClientError};
use serde::Serialize;
use utoipa::ToSchema;

use crate::some_unless_empty;

/// What a rename has changed, or would change.
#[derive(Debug, Serialize, ToSchema)]
pub struct Renamed {
    /// The topic itself, and then its dead letters, journal, replays and replies.
    pub topics: Vec<RenamedTopic>,
    /// What goes by name, and so treats the topic differently afterwards.
    pub effects: Vec<RenameEffect>,
    pub dry_run: bool,
}

#[derive(Debug, Serialize, ToSchema)]
pub struct RenamedTopic {
    pub name: String,
    pub new_name: String,
}

#[derive(Debug, Serialize, ToSchema)]
pub struct RenameEffect {
    /// `rule`, `topic`, `policy`, `queue` or `group`.
    pub kind: String,
    /// The rule's id, or the name of the topic, policy, queue or group; null for groups that could not be checked.
    pub name: Option<String>,
    pub text: String,
    /// Whether the rename needs `allow_data_loss` because of this.
    pub needs_consent: bool,
}

/// Renames a topic, or only finds out what that would do.
///
/// # Errors
/// As [`Admin::rename_topic`].
pub async fn rename(admin: &Admin, name: &str, new_name: &str, dry_run: bool) -> Result<Renamed, ClientError> {
    let response = if dry_run {
        admin.plan_topic_rename(name, new_name).await?
    } else {
        admin.rename_topic(name, new_name).await?
    };

    let topics = response.topics.into_iter().map(|topic| RenamedTopic { name: topic.name, new_name: topic.new_name });
    let effects = response.effects.into_iter().map(|effect| RenameEffect {
        kind: effect.kind,
        name: some_unless_empty(effect.name),
        text: effect.text,
        needs_consent: effect.needs_consent,
    });
    Ok(Renamed { topics: topics.collect(), effects: effects.collect(), dry_run })
}

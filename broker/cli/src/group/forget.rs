//! `busbar group delete --topic`.

use busbar_client::Admin;
use busbar_proto::TopicName;
use busbar_views::forget::ForgottenTopic;

use crate::output::{OutputArgs, diagnose};

/// Deletes a group's offsets in one topic, and prints the result.
pub(super) async fn run(
    admin: &Admin,
    group: &str,
    topic: &TopicName,
    dry_run: bool,
    output: OutputArgs,
) -> anyhow::Result<()> {
    let forgotten = ForgottenTopic::run(admin, group, topic.as_str(), dry_run).await?;
    forgotten.warnings.iter().for_each(|warning| diagnose(format_args!("warning: {warning}")));

    let verb = if dry_run { "would delete" } else { "deleted" };
    Ok(output
        .print(&forgotten, |done| format!("{verb} the offsets of group {} in topic {}", done.group, done.topic))?)
}

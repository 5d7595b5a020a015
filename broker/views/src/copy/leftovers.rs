//! Finds the work of a group that a copy leaves behind: its waiting replays and its dead letters.
//!
//! Both are in topics that belong to the source. A group that goes on in the target would never get them.

use busbar_client::ops::TopicRole;

use super::{Topics, groups::CopiedGroup};
use crate::{
    dead_letters::DeadLetterTopic,
    text::{count, printable},
};

/// What the `groups` would never get, for people.
pub(super) async fn losses(topics: &Topics<'_>, groups: &[CopiedGroup]) -> anyhow::Result<Vec<String>> {
    let Topics { from, to, .. } = *topics;
    let mut losses = Vec::new();
    for group in groups.iter().filter(|group| group.has_replays) {
        let name = printable(&group.group);
        losses
            .push(format!("group {name} has waiting replays of {from}, which it would not get in {to}: run it first"));
    }

    if groups.is_empty() {
        return Ok(losses);
    }
    let mut links = topics.source.admin().topic_links_of(from).await?;
    links.retain(|link| link.owner == from && link.role() == TopicRole::DeadLetters);
    for link in links {
        let counted = match DeadLetterTopic::count(&topics.source, link.topic.clone(), u64::MAX).await {
            Ok(counted) => counted,
            Err(error) => {
                losses
                    .push(format!("the groups may have dead letters in {}, which can't be read: {error}", link.topic));
                continue;
            }
        };
        for source in counted.groups.iter().filter(|source| source.topic == from && !source.topic_deleted) {
            let waiting = source.letters.saturating_sub(source.replayed + source.discarded);
            if waiting > 0 && groups.iter().any(|group| group.group == source.group) {
                losses.push(format!(
                    "group {} has {} in {}, which a replay would not bring to {to}: replay or discard them first",
                    printable(&source.group),
                    count(waiting, "dead letter"),
                    counted.topic
                ));
            }
        }
    }
    Ok(losses)
}

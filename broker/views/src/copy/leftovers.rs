//! Finds the work of a group that a copy leaves behind: its waiting replays and its dead letters.
//!
//! Both are in topics that belong to the source. A group that goes on in the target would never get them.

use std::collections::BTreeSet;

use busbar_client::Reason;

use super::{
    Topics,
    groups::{CopiedGroup, if_visible},
};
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

    for topic in dead_letter_topics(topics, groups).await? {
        let counted = DeadLetterTopic::count(&topics.source, topic, u64::MAX).await?;
        for source in &counted.groups {
            let waiting = source.letters.saturating_sub(source.replayed + source.discarded);
            if waiting > 0 && source.topic == from && groups.iter().any(|group| group.group == source.group) {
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

/// The topics that may have the groups' dead letters from the source, among those that the caller may see.
async fn dead_letter_topics(topics: &Topics<'_>, groups: &[CopiedGroup]) -> anyhow::Result<Vec<String>> {
    let mut names = BTreeSet::new();
    if !groups.is_empty() {
        names.insert(busbar_proto::derived::DerivedTopic::dead_letters_of(topics.from));
    }

    let mut found = Vec::new();
    for name in names {
        match topics.source.admin().describe_topic(name.as_str()).await {
            Err(error) if matches!(error.reason(), Some(Reason::UnknownTopic | Reason::InvalidArgument)) => {}
            described => found.extend(if_visible(described)?.map(|_| name)),
        }
    }
    Ok(found)
}

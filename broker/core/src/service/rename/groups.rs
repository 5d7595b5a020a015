//! The running groups that stop or start reading a renamed topic. A group without members keeps its progress, and is
//! told the new name when it asks for the old one.

use std::{sync::Arc, time::Duration};

use busbar_machine::catalog::NameChange;
use busbar_macros::boxed;
use busbar_proto::{GroupName, Reason, TopicSelection, ops, v1};
use futures::{StreamExt as _, stream};

use super::effect;
use crate::{
    cluster::LocalNode,
    env::clock::deadline_after,
    service::{RequestContext, groups::admin::GroupAdminHandler},
};

/// How long the search for the groups may take.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(5);
const DESCRIPTIONS_AT_ONCE: usize = 16;

#[derive(Clone, Copy)]
pub(super) struct Search<'a> {
    /// The renamed topic is first.
    pub(super) changes: &'a [NameChange],
    /// The rules may let fewer principals read the topic afterwards. The shards do not know who their members are.
    pub(super) may_lose_rights: bool,
    /// This takes a description of every running group.
    pub(super) finds_new_readers: bool,
}

impl Search<'_> {
    fn is_renamed(&self, name: &str) -> bool {
        self.changes.iter().any(|change| change.from.as_str() == name)
    }

    /// What happens to a group, and whether that needs consent.
    fn fate_of(&self, group: &v1::DescribeGroupResponse) -> Option<(String, bool)> {
        let is_subscribed = |name: &str| group.members.iter().any(|it| it.topics.iter().any(|topic| topic == name));
        let selection = TopicSelection::parse(&group.patterns).ok();
        let asks_for = |name: &str| is_subscribed(name) || selection.as_ref().is_some_and(|it| it.matches(name));

        let topic = self.changes.first()?;
        let Some(read) = self.changes.iter().find(|change| is_subscribed(change.from.as_str())) else {
            return asks_for(topic.to.as_str()).then(|| (format!("starts to read {}", topic.to), false));
        };
        let NameChange { from, to, .. } = read;
        // Only Kafka's groups can't rewind. Their clients commit by name, even if an expression matches both names.
        if !group.can_rewind {
            return Some((format!("has Kafka clients that read {from}, which may repeat or skip records"), true));
        }
        if !asks_for(to.as_str()) {
            return Some((format!("stops reading {from} until its members ask for {to}"), true));
        }
        self.may_lose_rights.then(|| (format!("stops reading {from} unless the rules let its members read {to}"), true))
    }
}

/// The effects on groups, by name.
#[boxed]
pub(super) async fn effects(
    node: &Arc<LocalNode>,
    context: &RequestContext,
    search: Search<'_>,
) -> Vec<ops::RenameEffect> {
    let deadline = deadline_after(SEARCH_TIMEOUT);
    let admin = &GroupAdminHandler::new(node.clone());
    let direct = false;
    let listing = admin.list(context, direct).await;
    let mut is_complete = listing.unanswered_shards.is_empty();

    let mut lookups = Vec::new();
    for summary in &listing.groups {
        let is_concerned = search.finds_new_readers || summary.topics.iter().any(|name| search.is_renamed(name));
        if summary.members == 0 || !is_concerned {
            continue;
        }
        match GroupName::from_free_text(&summary.group) {
            Ok(group) => lookups.push(async move { admin.describe(context, &group, direct).await }),
            Err(_) => is_complete = false,
        }
    }

    let mut effects = Vec::new();
    let mut lookups_left = lookups.len();
    let mut descriptions = stream::iter(lookups).buffer_unordered(DESCRIPTIONS_AT_ONCE);
    while let Ok(Some(described)) = tokio::time::timeout_at(deadline, descriptions.next()).await {
        lookups_left -= 1;
        match described {
            Ok(group) => effects.extend(search.fate_of(&group).map(|(fate, needs_consent)| {
                of_group(&group.group, format!("group {} {fate}", group.group.escape_debug()), needs_consent)
            })),
            Err(refusal) => is_complete &= refusal.reason == Reason::UnknownGroup,
        }
    }

    effects.sort_by(|a, b| a.name.cmp(&b.name));
    if !is_complete || lookups_left > 0 {
        let text = "running groups may stop reading the topic, which can't be checked now".to_owned();
        effects.push(of_group("", text, true));
    }
    effects
}

fn of_group(name: &str, text: String, needs_consent: bool) -> ops::RenameEffect {
    let mut found = effect("group", name, text);
    found.needs_consent = needs_consent;
    found
}

//! The topics that patterns match, for members and for watches.

use std::{collections::BTreeSet, sync::Arc};

use busbar_proto::{TopicSelection, ops, v1};
use futures::Stream;
use tonic::Status;

use super::{Shared, State};

impl State {
    /// The matched topics, without those that were chosen for dead letters or journals.
    fn matching_topics(&self, selection: &TopicSelection) -> Vec<String> {
        let is_chosen = |name: &str| {
            self.companions.iter().any(|(_, companion)| companion == name)
                || self.queues.values().any(|queue| queue.has_chosen(name))
        };
        self.topics.keys().filter(|name| selection.matches(name) && !is_chosen(name)).cloned().collect()
    }

    /// The named and the matched topics of a member, and their replay topics. Once the group has begun, a topic that is
    /// new to the group starts at offset 0.
    pub(super) fn subscribe(&mut self, name: &str, selection: &TopicSelection, is_running: bool) -> Vec<String> {
        let matched = self.matching_topics(selection);
        let counts: Vec<usize> = matched.iter().map(|topic| self.topics[topic].partitions.len()).collect();

        let group = self.group(name);
        // A deleted topic takes its offsets with it, so a group that has had members may have none left.
        let has_no_topic_left = group.generation > 0 && group.committed.is_empty() && group.targets.is_empty();
        let has_begun = is_running
            || has_no_topic_left
            || group.committed.keys().any(|(topic, _)| matched.binary_search(topic).is_ok());
        let known: BTreeSet<String> = group.targets.keys().map(|(topic, _)| topic.clone()).collect();
        for (topic, count) in matched.iter().zip(counts).filter(|(topic, _)| has_begun && !known.contains(*topic)) {
            for partition in 0..count as u32 {
                group.committed.entry((topic.clone(), partition)).or_default();
            }
        }

        let mut topics: Vec<String> = selection.names().map(str::to_owned).chain(matched).collect();
        let replays: Vec<String> = topics.iter().filter_map(|origin| self.replay_topic(origin, name)).collect();
        topics.extend(replays);
        topics
    }

    /// Gives the members their current topics. Call it after each change that may affect a match.
    pub(super) fn follow_patterns(&mut self) {
        let mut members = Vec::new();
        for (name, group) in &self.coordinator.groups {
            members.extend(group.members.iter().map(|(id, member)| (name.clone(), *id, member.selection.clone())));
        }

        for (group, id, selection) in members {
            let is_running = true;
            let topics = self.subscribe(&group, &selection, is_running);
            if let Some(member) = self.group(&group).members.get_mut(&id).filter(|member| member.topics != topics) {
                member.topics = topics;
                self.rebalance(&group);
            }
        }
    }
}

/// The metadata of the matched topics, now and after each change.
pub(super) fn watch(
    shared: Arc<Shared>,
    selection: TopicSelection,
) -> impl Stream<Item = Result<ops::WatchTopicsResponse, Status>> {
    futures::stream::unfold((shared, selection, None), async |(shared, selection, last)| {
        let changed = |state: &mut State| {
            let topics = state.matching_topics(&selection).iter().filter_map(|name| state.topic(name)).collect();
            let metadata = v1::MetadataResponse { nodes: state.nodes().collect(), topics, ..Default::default() };
            (last.as_ref() != Some(&metadata)).then_some(metadata)
        };
        let metadata = shared.until(changed).await;

        let mut response = ops::WatchTopicsResponse::default();
        response.metadata = Some(metadata.clone());
        response.catalog_version = *shared.changes.borrow();
        Some((Ok(response), (shared, selection, Some(metadata))))
    })
}

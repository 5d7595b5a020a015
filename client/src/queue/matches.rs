//! The topics of a queue that patterns match.
//!
//! A start such as "latest" applies only to the topics that match when the queue begins. Their partitions are opened
//! first. All later requests set `from_first_record`, so a topic that starts to match loses no record.

use std::{collections::BTreeSet, sync::Arc};

use busbar_proto::{Reason, TopicId, TopicSelection};

use super::Queue;
use crate::{
    cluster::{
        staleness::Staleness,
        watch::{TopicSet, TopicWatch},
    },
    error::ClientError,
};

/// The selections whose topics one handle watches.
const SETS_MAX: usize = 8;

impl Queue {
    /// The matched topics to which the queue's start applies: all of them, until the queue has an offset in one. A queue
    /// that exists and has no offset left has begun too, because a deleted topic takes its offsets with it.
    ///
    /// Workers often begin together. So the start still applies to a topic that the first worker is opening, which that
    /// worker's heartbeat lists. A later topic is listed only once it is open.
    pub(crate) async fn starting_topics(&self, set: &TopicSet) -> Result<Vec<Arc<TopicWatch>>, ClientError> {
        let mut topics = set.topics();
        let described = match Staleness::allow(self.describe()).await {
            Err(error) if error.reason() == Some(Reason::UnknownGroup) => return Ok(topics),
            described => described?,
        };

        let mut begun: BTreeSet<&str> = described.partitions.iter().map(|it| it.topic.as_str()).collect();
        if begun.is_empty() || topics.iter().any(|topic| begun.contains(&*topic.name)) {
            begun.extend(described.workers.iter().flat_map(|worker| &worker.topics).map(String::as_str));
            topics.retain(|topic| begun.contains(&*topic.name));
        }
        Ok(topics)
    }

    /// The set of a selection whose start is fixed.
    pub(super) fn known_set(&self, selection: &TopicSelection) -> Option<Arc<TopicSet>> {
        self.shared.sets.lock().get(selection).cloned()
    }

    pub(crate) fn keep_set(&self, selection: TopicSelection, set: Arc<TopicSet>) {
        let mut sets = self.shared.sets.lock();
        if sets.len() >= SETS_MAX {
            sets.pop_first();
        }
        sets.insert(selection, set);
    }

    pub(super) fn matched_watch(&self, id: TopicId) -> Option<Arc<TopicWatch>> {
        self.shared.sets.lock().values().find_map(|set| set.get(id))
    }

    /// Whether a topic of a request was matched. It may have left its set since.
    pub(super) fn was_matched(&self, id: TopicId) -> bool {
        let has_patterns = !self.shared.sets.lock().is_empty();
        has_patterns && self.known_watch(id).is_none_or(|topic| topic.view().is_matched)
    }
}

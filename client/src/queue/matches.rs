//! The topics of a queue that patterns match.
//!
//! A start such as "latest" applies only to the topics that match when the queue begins. Their partitions are opened
//! first. All later requests set `from_first_record`, so a topic that starts to match loses no record.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use busbar_delivery::queue_settings;
use busbar_proto::{Reason, TopicId, TopicSelection, ops};

use super::{Queue, partitions_to_open};
use crate::{
    cluster::{
        staleness::Staleness,
        watch::{TopicSet, TopicWatch},
    },
    error::ClientError,
};

/// The selections whose topics one handle watches.
const SETS_MAX: usize = 8;

/// A queue's start, as a pull or [`Queue::start`] fixes it.
pub(super) struct Beginning {
    /// The matched topics to open with that start.
    pub(super) topics: Vec<Arc<TopicWatch>>,
    /// Has the caller's selection. If the queue was new, this heartbeat has created it.
    heartbeat: ops::WorkerHeartbeatRequest,
}

impl Queue {
    /// The matched topics to which the queue's start may be applied; `None` if the queue is new, which means all.
    ///
    /// Workers often begin together. So the start still applies to a topic that the first worker is opening, which that
    /// worker's heartbeat lists. A later topic is listed only once it is open, and then no start changes its offsets.
    pub(crate) async fn starting_topics(&self, set: &TopicSet) -> Result<Option<Vec<Arc<TopicWatch>>>, ClientError> {
        let described = match Staleness::allow(self.describe()).await {
            Err(error) if error.reason() == Some(Reason::UnknownGroup) => return Ok(None),
            described => described?,
        };

        let listed: BTreeSet<&str> = described.workers.iter().flat_map(|it| &it.topics).map(String::as_str).collect();
        let mut open_partitions: BTreeMap<&str, usize> = BTreeMap::new();
        for partition in &described.partitions {
            *open_partitions.entry(partition.topic.as_str()).or_default() += 1;
        }

        let mut topics = set.topics();
        topics.retain(|topic| {
            let is_open = open_partitions.get(&*topic.name).is_some_and(|count| *count >= partitions_to_open(topic));
            is_open || listed.contains(&*topic.name)
        });
        Ok(Some(topics))
    }

    /// Joins a new queue as its first worker would. That creates the queue even if nothing matches yet, and tells the
    /// callers that begin at the same time to which topics the start applies.
    pub(super) async fn begin(&self, set: &TopicSet) -> Result<Beginning, ClientError> {
        let mut heartbeat = ops::WorkerHeartbeatRequest::default();
        heartbeat.group = self.name().to_owned();
        heartbeat.worker = format!("{:016x}", self.cluster.env.random());
        heartbeat.selection = set.texts().to_vec();
        if let Some(topics) = self.starting_topics(set).await? {
            return Ok(Beginning { topics, heartbeat });
        }

        let topics = set.topics();
        heartbeat.has_patterns = true;
        heartbeat.matched_topics = topics.iter().map(|topic| topic.name.to_string()).collect();
        self.call("begin the queue", heartbeat.clone()).await?;
        Ok(Beginning { topics, heartbeat })
    }

    /// Leaves the queue once the topics are open, and has it store the patterns. After a failure the caller stays listed until its session timeout, so
    /// that a retry has the same start.
    pub(super) async fn finish_beginning(&self, beginning: Beginning) {
        let mut heartbeat = beginning.heartbeat;
        heartbeat.leave = true;
        if let Err(error) = self.call("leave the queue", heartbeat).await {
            tracing::debug!(queue = self.name(), %error, "the queue lists a worker until its session timeout");
        }
    }

    /// `set`, or a set without the queue's own dead-letter topic. The cluster excludes that only if it had no records.
    pub(crate) async fn without_dead_letters(
        &self,
        selection: &TopicSelection,
        set: Arc<TopicSet>,
    ) -> Result<Arc<TopicSet>, ClientError> {
        let chosen = match Staleness::allow(self.setting(queue_settings::DEAD_LETTER_TOPIC)).await {
            // A worker needs no right to read the settings.
            Err(ClientError::Refused(refusal)) if refusal.denies_access() => None,
            setting => setting?,
        };
        let Some(chosen) = chosen.filter(|name| set.topics().iter().any(|topic| *topic.name == **name)) else {
            return Ok(set);
        };

        let mut selection = selection.clone();
        selection.exclude(&chosen);
        Ok(TopicSet::open(&self.cluster, &selection).await?.unwrap_or(set))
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

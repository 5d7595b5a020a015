//! Searches a dead-letter topic for the dead letters of one record. A group stores no link to them.
//!
//! `busbar why` needs the search because a group's state shows a record as done whether the record was acknowledged or
//! given up. Only a dead letter tells the two apart.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use busbar_proto::Reason;

use super::report::{DeadLetterLocation, DeliveryState, GroupDelivery};
use crate::{
    admin::Admin,
    cluster::Cluster,
    patterns::dead_letters::{
        DeadLetterError, DeadLetterFilter, DeadLetterMetadata, DeadLetterRecord, DeadLetters, is_finished_since,
    },
};

/// Only about this many of a topic's newest dead letters are read, and only for this long.
const LETTERS_MAX: u64 = 100_000;
const TIMEOUT: Duration = Duration::from_secs(10);

/// The result of a search.
#[derive(Debug, Default)]
pub(super) struct Search {
    topic: String,
    by_group: BTreeMap<String, (DeadLetterLocation, DeadLetterRecord)>,
    /// The groups that have finished the record after a reset, although they have a dead letter.
    finished: BTreeSet<String>,
    /// Why a dead letter may have been missed.
    incomplete: Option<String>,
}

impl Search {
    /// Searches `topic` for the dead letters that `is_wanted` selects.
    pub(super) async fn run(
        cluster: &Arc<Cluster>,
        topic: &str,
        is_wanted: impl Fn(&DeadLetterMetadata) -> bool,
    ) -> Self {
        let mut search = Self { topic: topic.to_owned(), ..Self::default() };
        let searched = crate::time::timeout(TIMEOUT, search.read(cluster, topic, is_wanted)).await;
        search.incomplete = match searched {
            Ok(Ok(0)) => None,
            Ok(Ok(unread)) => Some(format!("the oldest {unread} records of {topic} were not searched")),
            Ok(Err(error)) => Some(format!("{topic} can't be searched: {error}")),
            Err(_) => Some(format!("the search of {topic} was stopped after {TIMEOUT:?}")),
        };
        search
    }

    /// Returns the number of records that were left out.
    async fn read(
        &mut self,
        cluster: &Arc<Cluster>,
        topic: &str,
        is_wanted: impl Fn(&DeadLetterMetadata) -> bool,
    ) -> Result<u64, DeadLetterError> {
        let partitions = match Admin::new(cluster.clone()).describe_topic(topic).await {
            Err(error) if error.reason() == Some(Reason::UnknownTopic) => return Ok(0),
            described => described?.partitions.len() as u64,
        };

        let newest = DeadLetterFilter::all().newest(LETTERS_MAX.div_ceil(partitions.max(1)));
        let mut letters = DeadLetters::new(cluster.clone(), topic.to_owned()).read(newest).await?;
        while let Some(letter) = letters.next().await? {
            let metadata = letter.metadata();
            let is_newest = || {
                self.by_group.get(&metadata.group).is_none_or(|(_, known)| known.metadata().last_ms <= metadata.last_ms)
            };
            if is_wanted(metadata) && is_newest() {
                let partition = letter.partition();
                let offset = letter.offset();
                let replayed = letter.was_replayed();
                let discarded = letter.was_discarded();
                let location = DeadLetterLocation { topic: topic.to_owned(), partition, offset, replayed, discarded };
                self.by_group.insert(metadata.group.clone(), (location, letter.clone()));
            }
        }

        for (group, (location, letter)) in &self.by_group {
            // The state of a replay is found elsewhere.
            if !location.replayed && is_finished_since(cluster, letter).await? {
                self.finished.insert(group.clone());
            }
        }
        Ok(letters.unread())
    }

    /// Adds the result to the state of a record that the group has finished. `named` is the group's dead-letter topic,
    /// if that is known, and empty if it has none.
    pub(super) fn apply(&self, delivery: &mut GroupDelivery, named: Option<&str>) {
        let Some((location, letter)) = self.by_group.get(&delivery.group) else {
            if let Some(doubt) = self.doubt(delivery, named) {
                delivery.unknown.push(doubt);
            }
            return;
        };

        if self.finished.contains(&delivery.group) {
            delivery.detail = format!("it was finished after a reset; its dead letter {location} is from before that");
            return;
        }

        let metadata = letter.metadata();
        delivery.state = DeliveryState::DeadLetter;
        delivery.detail = format!("stored at {location}{}", if location.replayed { ", and replayed" } else { "" });
        if location.discarded {
            delivery.detail.push_str(", and discarded");
        }
        delivery.dead_letter = Some(location.clone());
        delivery.attempts = metadata.attempts;
        delivery.last_reason = Some(metadata.reason.clone()).filter(|reason| !reason.is_empty());
        delivery.policy.clone_from(&metadata.policy);
    }

    /// Why the group may have given the record up although no dead letter was found; `None` if there is no such doubt.
    fn doubt(&self, delivery: &GroupDelivery, named: Option<&str>) -> Option<String> {
        // Only a Kafka group has this field set, and Kafka members make no dead letters.
        if delivery.committed_offset.is_some() {
            return None;
        }
        if let Some(why) = &self.incomplete {
            return Some(format!("it may be a dead letter: {why}"));
        }

        match named {
            None => {
                Some(format!("only {} was searched for a dead letter; the group may use another topic", self.topic))
            }
            Some("") => {
                let reader = if delivery.is_queue { "queue" } else { "member" };
                Some(format!("it may have been dropped: the {reader} has no dead-letter topic"))
            }
            Some(_) => None,
        }
    }
}

//! Topic lookup by name, with suggestions for misspelt names.

use busbar_proto::{PartitionId, Reason, Refusal};

use super::{Catalog, Partition, Topic, TopicKind, refusal};

impl Catalog {
    /// The name of the topic that was probably meant: at most a third of the characters differ.
    pub fn closest_topic_name(&self, name: &str) -> Option<&str> {
        self.closest_name_among(name, |_| true)
    }

    fn closest_name_among(&self, name: &str, is_visible: impl Fn(&str) -> bool) -> Option<&str> {
        let differences_max = (name.chars().count() / 3).max(1);
        let names = self.topics().filter(|topic| topic.kind == TopicKind::Records).map(|topic| topic.name.as_str());
        let near = names.filter(|known| {
            // A cheap filter: the difference in length alone can rule a name out.
            known.len().abs_diff(name.len()) <= differences_max * 4
        });
        near.map(|known| (strsim::osa_distance(&known.to_lowercase(), &name.to_lowercase()), known))
            .filter(|&(differences, known)| differences <= differences_max && is_visible(known))
            .min()
            .map(|(_, known)| known)
    }

    /// The error for an unknown topic, with a suggestion if a name is close.
    pub fn unknown_topic(&self, name: &str) -> Refusal {
        self.unknown_topic_among(name, |_| true)
    }

    /// Like [`Self::unknown_topic`], but suggests only a name for which `is_visible` holds.
    pub fn unknown_topic_among(&self, name: &str, is_visible: impl Fn(&str) -> bool) -> Refusal {
        let shown: String = name.chars().take(busbar_proto::limits::TOPIC_NAME_BYTES_MAX).collect();
        let advice = match self.closest_name_among(&shown, is_visible) {
            Some(closest) => format!("did you mean '{closest}'?"),
            None => "list the topics, or create it".to_owned(),
        };
        refusal(Reason::UnknownTopic, format!("there is no topic '{shown}': {advice}"))
    }

    /// The error for a partition that the topic does not have.
    pub fn unknown_partition(topic: &Topic, partition: PartitionId) -> Refusal {
        let last = topic.partitions.len().saturating_sub(1);
        let message = format!("topic '{}' has no partition {partition}: its partitions are 0 to {last}", topic.name);
        refusal(Reason::UnknownPartition, message)
    }

    /// The topic with this name.
    ///
    /// # Errors
    /// [`Reason::UnknownTopic`].
    pub fn require_topic(&self, name: &str) -> Result<&Topic, Refusal> {
        self.topic_by_name(name).ok_or_else(|| self.unknown_topic(name))
    }

    /// Like [`Self::require_topic`], but treats internal topics as unknown, because clients may not use them.
    ///
    /// # Errors
    /// [`Reason::UnknownTopic`].
    pub fn require_records_topic(&self, name: &str) -> Result<&Topic, Refusal> {
        let found = self.topic_by_name(name).filter(|topic| topic.kind == TopicKind::Records);
        found.ok_or_else(|| self.unknown_topic(name))
    }

    /// `topic/partition`, or `topic/0,3,6` for a shared group, for messages.
    pub fn partition_name(&self, partition: &Partition) -> String {
        match self.topics.get(&partition.topic) {
            Some(topic) => format!("{}/{}", topic.name, partition.members_text()),
            None => format!("{}/{}", partition.topic, partition.members_text()),
        }
    }
}

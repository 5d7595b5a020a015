//! Topic creation, growth and deletion. `changes` handles changes to a topic's settings.

use std::collections::BTreeSet;

use busbar_proto::{GroupId, NodeId, PartitionId, Reason, Refusal, TopicId, TopicName, limits};

use super::{
    Catalog, Changes, GROUPS_TOPIC, Outcome, PARTITIONS_MAX, Partition, RESERVED_PREFIX, Topic, TopicConfig, TopicKind,
    placement::Load, refusal,
};

/// The default replication factor, if there are enough nodes.
const REPLICAS_DEFAULT: usize = 3;

/// Number of deleted topic ids that are remembered. This is ample, because commands are delayed by seconds at most.
pub(super) const DELETED_TOPICS_KEPT: usize = 1_000;

/// The parameters of a new topic.
pub(super) struct NewTopic {
    pub(super) id: TopicId,
    pub(super) partitions: u32,
    pub(super) config: TopicConfig,
    /// Maximum average number of replicas per node; `None` = no limit.
    pub(super) node_replicas_max: Option<u32>,
}

impl Topic {
    /// Every partition count that the topic has had, ascending. The last is the current one.
    pub fn partition_counts(&self) -> impl Iterator<Item = u32> {
        self.earlier_counts.iter().copied().chain([self.partition_count()])
    }

    /// The number of partitions.
    pub fn partition_count(&self) -> u32 {
        self.partitions.len().try_into().unwrap_or(u32::MAX)
    }

    pub(super) fn has_valid_counts(&self) -> bool {
        [0].into_iter().chain(self.partition_counts()).is_sorted_by(|before, after| before < after)
    }
}

impl Catalog {
    pub(super) fn create_topic(
        &mut self,
        name: &str,
        wanted: NewTopic,
        unreachable: &[NodeId],
    ) -> Result<Outcome, Refusal> {
        let NewTopic { id, partitions, config, node_replicas_max } = wanted;
        let name: TopicName =
            name.parse().map_err(|error| refusal(Reason::InvalidName, format!("topic name refused: {error}")))?;
        check_not_reserved(&name)?;
        if let Some(&known) = self.topic_ids.get(&name) {
            return match known == id {
                true => Ok(Outcome::TopicCreated { id }),
                false => Err(refusal(Reason::TopicExists, format!("topic '{name}' exists: choose another name"))),
            };
        }
        self.check_new_topic(&name, id, partitions)?;
        config.validate()?;
        let eligible = self.eligible_nodes(unreachable);
        let replicas = self.replicas_of(&name, &config, &eligible, unreachable)?;
        if let Some(max) = node_replicas_max {
            self.check_load(&name, partitions as usize * replicas, &eligible, max)?;
        }
        self.place_topic(
            Topic {
                id,
                name,
                kind: TopicKind::Records,
                config: TopicConfig { replicas: replicas.try_into().unwrap_or(limits::REPLICAS_MAX), ..config },
                changes: Changes::default(),
                partitions: Vec::new(),
                earlier_counts: Vec::new(),
            },
            partitions,
            replicas,
            eligible,
        );
        self.version += 1;
        Ok(Outcome::TopicCreated { id })
    }

    /// Idempotent: existing shards are left unchanged.
    pub(super) fn create_group_shards(
        &mut self,
        id: TopicId,
        shards: u32,
        unreachable: &[NodeId],
    ) -> Result<Outcome, Refusal> {
        if let Some(known) = self.groups_topic() {
            return Ok(Outcome::TopicCreated { id: known.id });
        }
        let name: TopicName = GROUPS_TOPIC
            .parse()
            .map_err(|error| refusal(Reason::InvalidName, format!("topic name refused: {error}")))?;
        if self.topic_ids.contains_key(&name) {
            let message = format!(
                "topic '{name}' was created by a user, but the cluster needs that name: copy its records, then delete it"
            );
            return Err(refusal(Reason::TopicExists, message));
        }
        self.check_new_topic(&name, id, shards)?;
        // The shards are permanent, so a replica on a node that is briefly down is better than one replica fewer.
        let mut eligible = self.eligible_nodes(unreachable);
        if eligible.len() < REPLICAS_DEFAULT {
            eligible = self.eligible_nodes(&[]);
        }
        let replicas = self.replicas_of(&name, &TopicConfig::default(), &eligible, &[])?;
        let config =
            TopicConfig { replicas: replicas.try_into().unwrap_or(limits::REPLICAS_MAX), ..Default::default() };
        let (kind, changes) = (TopicKind::Groups, Changes::default());
        let topic = Topic { id, name, kind, config, changes, partitions: Vec::new(), earlier_counts: Vec::new() };
        self.place_topic(topic, shards, replicas, eligible);
        self.version += 1;
        Ok(Outcome::TopicCreated { id })
    }

    /// Idempotent: the command names the total, and a topic never shrinks.
    pub(super) fn grow_topic(
        &mut self,
        name: &str,
        expected: Option<TopicId>,
        partitions: u32,
        unreachable: &[NodeId],
        node_replicas_max: u32,
    ) -> Result<Outcome, Refusal> {
        let mut topic = self.require_user_topic(name, expected)?.clone();
        let (id, before) = (topic.id, topic.partition_count());
        if partitions == before {
            return Ok(Outcome::TopicGrown { id });
        }
        check_may_grow(&topic, partitions)?;
        check_partition_count(&topic.name, partitions)?;
        let added = partitions - before;
        self.check_partitions_left(&topic.name, added)?;
        let eligible = self.eligible_nodes(unreachable);
        let replicas = self.replicas_of(&topic.name, &topic.config, &eligible, unreachable)?;
        self.check_load(&topic.name, added as usize * replicas, &eligible, node_replicas_max)?;
        topic.earlier_counts.push(before);
        self.place_topic(topic, partitions, replicas, eligible);
        self.version += 1;
        Ok(Outcome::TopicGrown { id })
    }

    pub(super) fn delete_topic(&mut self, name: &str, expected: Option<TopicId>) -> Result<Outcome, Refusal> {
        // A retry: the topic was deleted, but the response was lost.
        let deleted = expected.filter(|expected| self.deleted_topics.contains(expected));
        if let Some(id) = deleted.filter(|_| self.topic_by_name(name).is_none()) {
            return Ok(Outcome::TopicDeleted { id });
        }
        let id = self.require_user_topic(name, expected)?.id;
        self.policies.check_topic_deletion(name)?;
        if let Some(topic) = self.topics.remove(&id) {
            self.topic_ids.remove(&topic.name);
            for group in &topic.partitions {
                self.partitions.remove(group);
            }
        }
        self.deleted_topics.push_back(id);
        if self.deleted_topics.len() > DELETED_TOPICS_KEPT {
            self.deleted_topics.pop_front();
        }
        self.version += 1;
        Ok(Outcome::TopicDeleted { id })
    }

    /// Looks up the user topic to delete or alter. `expected` keeps a retried or delayed command from affecting a newer
    /// topic with the same name.
    pub(super) fn require_user_topic(&self, name: &str, expected: Option<TopicId>) -> Result<&Topic, Refusal> {
        let topic = self.require_topic(name)?;
        if topic.kind != TopicKind::Records {
            let message =
                format!("topic '{name}' is internal: it holds the consumer groups and can't be changed or deleted");
            return Err(refusal(Reason::InvalidName, message));
        }
        if expected.is_some_and(|expected| expected != topic.id) {
            let message = format!("topic '{name}' was deleted and created again: the new topic is left unchanged");
            return Err(refusal(Reason::UnknownTopic, message));
        }
        Ok(topic)
    }

    fn check_new_topic(&self, name: &TopicName, id: TopicId, partitions: u32) -> Result<(), Refusal> {
        // A delayed duplicate of the command must not recreate a deleted topic.
        if self.deleted_topics.contains(&id) {
            let message = format!("topic '{name}' was already created and then deleted: create it again");
            return Err(refusal(Reason::UnknownTopic, message));
        }
        if let Some(other) = self.topics.get(&id) {
            let message = format!("the id generated for '{name}' already belongs to '{}': try again", other.name);
            return Err(refusal(Reason::InvalidArgument, message));
        }
        check_partition_count(name, partitions)?;
        if self.topics.len() >= limits::TOPICS_MAX {
            let message = format!(
                "the cluster has the maximum of {} topics: delete one that is no longer needed",
                self.topics.len()
            );
            return Err(refusal(Reason::LimitReached, message));
        }
        self.check_partitions_left(name, partitions)
    }

    fn check_partitions_left(&self, name: &TopicName, partitions: u32) -> Result<(), Refusal> {
        let left = PARTITIONS_MAX.saturating_sub(self.partitions.len());
        if partitions as usize > left {
            let message = format!(
                "topic '{name}' needs {partitions} partitions, but only {left} of the cluster's {PARTITIONS_MAX} are \
                 left: use fewer, or delete topics that are no longer needed"
            );
            return Err(refusal(Reason::LimitReached, message));
        }
        Ok(())
    }

    /// Each replica costs memory on its node, so the average number of replicas per node is limited.
    fn check_load(&self, name: &TopicName, more: usize, eligible: &BTreeSet<NodeId>, max: u32) -> Result<(), Refusal> {
        let capacity = u64::from(max) * eligible.len() as u64;
        let taken = Load::new(self, eligible.clone()).replicas();
        if taken + more as u64 <= capacity {
            return Ok(());
        }
        let message = format!(
            "topic '{name}' needs {more} replicas, but the nodes have {taken} of {capacity} already \
             (limits.replicas_max is {max} a node): use fewer partitions, add nodes, or delete unneeded topics"
        );
        Err(refusal(Reason::LimitReached, message))
    }

    fn replicas_of(
        &self,
        name: &TopicName,
        config: &TopicConfig,
        eligible: &BTreeSet<NodeId>,
        unreachable: &[NodeId],
    ) -> Result<usize, Refusal> {
        let wanted = match config.replicas as usize {
            0 => REPLICAS_DEFAULT.min(eligible.len()).max(1),
            wanted => wanted,
        };
        if wanted <= eligible.len() {
            return Ok(wanted);
        }
        let message = format!(
            "topic '{name}' needs {wanted} nodes for its replicas, but there are {}: add nodes, or use fewer replicas",
            self.describe_eligible(eligible, unreachable)
        );
        Err(refusal(Reason::FailedPrecondition, message))
    }

    /// Places the partitions that `topic` lacks to have `partitions` in all, and stores it.
    fn place_topic(&mut self, mut topic: Topic, partitions: u32, replicas: usize, eligible: BTreeSet<NodeId>) {
        let mut load = Load::for_topic(self, eligible, topic.id);
        for number in topic.partition_count()..partitions {
            let group = self.next_group_id;
            self.next_group_id = GroupId::new(group.get() + 1);
            let replicas = load.place(replicas);
            let placed = Partition {
                group,
                topic: topic.id,
                partition: PartitionId::new(number),
                replicas,
                moving_to: None,
                move_id: 0,
                abandoned: Vec::new(),
                first_move_turned: false,
                replicas_wanted: None,
            };
            let before = self.partitions.insert(group, placed);
            assert!(before.is_none(), "group {group} was already allocated");
            topic.partitions.push(group);
        }
        self.topic_ids.insert(topic.name.clone(), topic.id);
        self.topics.insert(topic.id, topic);
    }
}

fn check_partition_count(name: &TopicName, partitions: u32) -> Result<(), Refusal> {
    let most = limits::PARTITIONS_PER_TOPIC_MAX;
    if (1..=most).contains(&partitions) {
        return Ok(());
    }
    let message = format!("topic '{name}' can't have {partitions} partitions: it may have 1 to {most}");
    Err(refusal(Reason::InvalidArgument, message))
}

fn check_may_grow(topic: &Topic, partitions: u32) -> Result<(), Refusal> {
    let (name, before) = (&topic.name, topic.partition_count());
    if partitions < before {
        let message = format!(
            "topic '{name}' has {before} partitions and can't shrink to {partitions}, because that would remove \
             records: create another topic and publish there"
        );
        return Err(refusal(Reason::InvalidArgument, message));
    }
    if topic.config.cleanup.compacts() {
        let message = format!(
            "topic '{name}' is compacted and can't grow, because a key's older record would stay in its old \
             partition for good: create a topic with more partitions and copy the records there"
        );
        return Err(refusal(Reason::FailedPrecondition, message));
    }
    Ok(())
}

fn check_not_reserved(name: &TopicName) -> Result<(), Refusal> {
    match name.as_str().starts_with(RESERVED_PREFIX) {
        false => Ok(()),
        true => {
            let message = format!("topic name '{name}' refused: names that begin with {RESERVED_PREFIX} are reserved");
            Err(refusal(Reason::InvalidName, message))
        }
    }
}

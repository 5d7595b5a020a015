//! Topic creation, growth and deletion. `changes` handles changes to a topic's settings.

use std::collections::BTreeSet;

use busbar_proto::{GroupId, NodeId, PartitionId, Reason, Refusal, TopicId, TopicName, limits};

use super::{
    Catalog, Changes, GROUPS_TOPIC, Outcome, PARTITIONS_MAX, Partition, Properties, RESERVED_PREFIX, Sharing, Topic,
    TopicConfig, TopicKind, count, list, placement::Load, refusal, sets::check_raft_groups,
};

/// The default replication factor, if there are enough nodes.
const REPLICAS_DEFAULT: usize = 3;

/// Number of deleted topic ids that are remembered. This is ample, because commands are delayed by seconds at most.
pub(super) const DELETED_TOPICS_KEPT: usize = 1_000;

/// The parameters of a new topic.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NewTopic {
    /// How many partitions.
    pub partitions: u32,
    /// Its settings.
    pub config: TopicConfig,
    /// Its properties.
    pub properties: Properties,
    /// The replicas of each partition, preferred leader first. Empty = the catalog places them.
    pub assignments: Vec<Vec<NodeId>>,
    /// The number of Raft groups that the partitions share; `None` = one for each partition.
    pub raft_groups: Option<u32>,
}

impl NewTopic {
    /// The growth from no partitions to those of the new topic.
    pub fn growth(&self) -> Growth {
        Growth { partitions: self.partitions, assignments: self.assignments.clone(), raft_groups: self.raft_groups }
    }
}

/// The parameters of a topic's growth.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Growth {
    /// The new total.
    pub partitions: u32,
    /// The replicas of each new partition, as in [`NewTopic`].
    pub assignments: Vec<Vec<NodeId>>,
    /// The number of Raft groups that the new partitions share, as in [`NewTopic`].
    pub raft_groups: Option<u32>,
}

impl Topic {
    fn without_partitions(id: TopicId, name: TopicName, kind: TopicKind, config: TopicConfig) -> Self {
        let (properties, changes) = (Properties::new(), Changes::default());
        Self { id, name, kind, config, properties, changes, partitions: Vec::new(), earlier_counts: Vec::new() }
    }

    /// Every partition count that the topic has had, ascending. The last is the current one.
    pub fn partition_counts(&self) -> impl Iterator<Item = u32> {
        self.earlier_counts.iter().copied().chain([self.partition_count()])
    }

    /// The number of partitions.
    pub fn partition_count(&self) -> u32 {
        self.partitions.len().try_into().unwrap_or(u32::MAX)
    }

    /// The topic's Raft groups, each once, ascending.
    pub fn groups(&self) -> impl Iterator<Item = GroupId> {
        let mut newest = GroupId::CATALOG;
        self.partitions.iter().copied().filter(move |group| {
            let is_new = *group > newest;
            newest = newest.max(*group);
            is_new
        })
    }

    pub(super) fn has_valid_counts(&self) -> bool {
        [0].into_iter().chain(self.partition_counts()).is_sorted_by(|before, after| before < after)
    }
}

impl Catalog {
    pub(super) fn create_topic(
        &mut self,
        name: &str,
        id: TopicId,
        wanted: NewTopic,
        unreachable: &[NodeId],
        node_replicas_max: Option<u32>,
    ) -> Result<Outcome, Refusal> {
        let name: TopicName =
            name.parse().map_err(|error| refusal(Reason::InvalidName, format!("topic name refused: {error}")))?;
        check_not_reserved(&name)?;
        if self.topic_ids.get(&name) == Some(&id) {
            return Ok(Outcome::TopicCreated { id });
        }
        let config = self.check_creation(&name, id, &wanted, unreachable, node_replicas_max)?;
        let (growth, properties) = (wanted.growth(), wanted.properties);
        let topic = Topic { properties, ..Topic::without_partitions(id, name, TopicKind::Records, config) };
        self.place_topic(topic, growth, self.eligible_nodes(unreachable));
        self.version += 1;
        Ok(Outcome::TopicCreated { id })
    }

    /// Checks the creation of a topic without applying it. Returns the settings that the topic would have.
    ///
    /// # Errors
    /// The refusal that the command would get.
    pub fn check_creation(
        &self,
        name: &TopicName,
        id: TopicId,
        wanted: &NewTopic,
        unreachable: &[NodeId],
        node_replicas_max: Option<u32>,
    ) -> Result<TopicConfig, Refusal> {
        check_not_reserved(name)?;
        if self.topic_ids.contains_key(name) {
            return Err(refusal(Reason::TopicExists, format!("topic '{name}' exists: choose another name")));
        }
        self.check_new_topic(name, id, wanted.partitions)?;
        wanted.config.validate()?;
        self.check_properties(&wanted.properties, &Properties::new())?;
        let eligible = self.eligible_nodes(unreachable);
        let replicas = self.replicas_of(name, &wanted.config, &eligible, unreachable)?;
        check_assignments(&wanted.assignments, wanted.partitions, replicas, &eligible)?;
        let groups = check_raft_groups(name, &wanted.config, &wanted.growth(), wanted.partitions)?;
        if let Some(max) = node_replicas_max {
            self.check_load(name, groups as usize * replicas, &eligible, max)?;
        }
        Ok(TopicConfig { replicas: count(replicas), ..wanted.config })
    }

    /// The number of replicas of a new topic that asks for none.
    pub fn default_replicas(&self, unreachable: &[NodeId]) -> u32 {
        count(self.eligible_nodes(unreachable).len().clamp(1, REPLICAS_DEFAULT))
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
        let config = TopicConfig { replicas: count(replicas), ..Default::default() };
        let topic = Topic::without_partitions(id, name, TopicKind::Groups, config);
        self.place_topic(topic, Growth { partitions: shards, ..Growth::default() }, eligible);
        self.version += 1;
        Ok(Outcome::TopicCreated { id })
    }

    /// Idempotent: the command names the total, and a topic never shrinks.
    pub(super) fn grow_topic(
        &mut self,
        name: &str,
        expected: Option<TopicId>,
        growth: Growth,
        unreachable: &[NodeId],
        node_replicas_max: u32,
    ) -> Result<Outcome, Refusal> {
        let mut topic = self.require_user_topic(name, expected)?.clone();
        let (id, before) = (topic.id, topic.partition_count());
        if growth.partitions == before {
            return Ok(Outcome::TopicGrown { id });
        }
        self.check_growth(&topic, &growth, unreachable, node_replicas_max)?;
        topic.earlier_counts.push(before);
        self.place_topic(topic, growth, self.eligible_nodes(unreachable));
        self.version += 1;
        Ok(Outcome::TopicGrown { id })
    }

    /// Checks the growth of a topic without applying it.
    ///
    /// # Errors
    /// The refusal that the command would get.
    pub fn check_growth(
        &self,
        topic: &Topic,
        growth: &Growth,
        unreachable: &[NodeId],
        node_replicas_max: u32,
    ) -> Result<(), Refusal> {
        check_may_grow(topic, growth.partitions)?;
        check_partition_count(&topic.name, growth.partitions)?;
        let added = growth.partitions - topic.partition_count();
        self.check_partitions_left(&topic.name, added)?;
        let eligible = self.eligible_nodes(unreachable);
        let replicas = self.replicas_of(&topic.name, &topic.config, &eligible, unreachable)?;
        check_assignments(&growth.assignments, added, replicas, &eligible)?;
        let groups = check_raft_groups(&topic.name, &topic.config, growth, added)?;
        self.check_load(&topic.name, groups as usize * replicas, &eligible, node_replicas_max)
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
            for group in topic.groups() {
                self.partitions.remove(&group);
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
        let left = PARTITIONS_MAX.saturating_sub(self.partition_count());
        if partitions as usize > left {
            let message = format!(
                "topic '{name}' needs {partitions} partitions, but only {left} of the cluster's {PARTITIONS_MAX} are \
                 left: use fewer, or delete topics that are no longer needed"
            );
            return Err(refusal(Reason::LimitReached, message));
        }
        Ok(())
    }

    /// Each replica of a Raft group costs memory on its node, so their average number per node is limited.
    fn check_load(&self, name: &TopicName, more: usize, eligible: &BTreeSet<NodeId>, max: u32) -> Result<(), Refusal> {
        let capacity = u64::from(max) * eligible.len() as u64;
        let taken = Load::new(self, eligible.clone()).replicas();
        if taken + more as u64 <= capacity {
            return Ok(());
        }
        let message = format!(
            "topic '{name}' needs {more} replicas, but the nodes have {taken} of {capacity} already \
             (limits.replicas_max is {max} a node): use fewer partitions or Raft groups, add nodes, or delete \
             unneeded topics"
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

    /// Places the partitions that `topic` lacks, and stores it.
    fn place_topic(&mut self, mut topic: Topic, growth: Growth, eligible: BTreeSet<NodeId>) {
        let mut assignments = growth.assignments.into_iter();
        let mut load = Load::for_topic(self, eligible, topic.id);
        let before = topic.partition_count();
        let added = growth.partitions - before;
        let sets = growth.raft_groups.unwrap_or(added);
        let mut groups = Vec::new();
        for rank in 0..sets {
            let group = self.next_group_id;
            self.next_group_id = GroupId::new(group.get() + 1);
            let replicas = assignments.next().unwrap_or_else(|| load.place(topic.config.replicas as usize));
            let placed = Partition {
                group,
                topic: topic.id,
                partition: PartitionId::new(before + rank),
                shared: Sharing::dealt(added, sets, rank),
                replicas,
                moving_to: None,
                move_id: 0,
                abandoned: Vec::new(),
                first_move_turned: false,
                replicas_wanted: None,
            };
            let replaced = self.partitions.insert(group, placed);
            assert!(replaced.is_none(), "group {group} was already allocated");
            groups.push(group);
        }
        topic.partitions.extend(groups.iter().cycle().take(added as usize));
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

/// Checks the replicas that the proposer has chosen for `partitions` new partitions, if it has chosen any.
fn check_assignments(
    assignments: &[Vec<NodeId>],
    partitions: u32,
    replicas: usize,
    eligible: &BTreeSet<NodeId>,
) -> Result<(), Refusal> {
    let is_valid = |nodes: &Vec<NodeId>| {
        let distinct: BTreeSet<NodeId> = nodes.iter().copied().collect();
        nodes.len() == replicas && distinct.len() == replicas && distinct.is_subset(eligible)
    };
    if assignments.is_empty() || (assignments.len() == partitions as usize && assignments.iter().all(is_valid)) {
        return Ok(());
    }
    let message = format!(
        "assign each of the {partitions} new partitions to {replicas} different nodes that are running and not \
         draining: {}",
        list(eligible.iter().copied())
    );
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

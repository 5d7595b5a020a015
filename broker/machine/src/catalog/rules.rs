//! The catalog's rules that involve several of its parts. Each makes all its checks before it changes a part.
//!
//! A changed rule applies only from its feature level, and the old rule stays: see [`Catalog::apply`].

use std::sync::Arc;

use busbar_proto::{
    GroupId, NodeId, PartitionId, Reason, Refusal, TopicId, TopicName,
    limits::{self, REPLICAS_MAX},
};

use super::{
    Access, AclCommand, Applied, BucketCommand, Catalog, Changed, Claim, Command, Decision, Demand, Derivations,
    FeatureLevel, Growth, Load, NODES_MAX, NewTopic, Outcome, PARTITIONS_MAX, PlacedSet, PrincipalTag, Properties,
    REPLICAS_DEFAULT, Reassignment, ReplicaChange, Requester, Room, SweepCommand, Targets, Topic, TopicConfig,
    TopicKind, USERS_MAX, Unchanged, UserChange, UserCommand, bucket::EVIDENCE_BYTES_MAX, count, drain, refusal,
    replica_counts, topic_reserve::owner, topics,
};
use crate::capacity::{Usage, with_reserve};

/// After a lost quorum the survivor's catalog may lack the last changes. Its counters skip this many values, so that no
/// running producer's id is given out again, and no shard has seen a later version.
const COUNTER_GAP: u32 = 1 << 30;

/// Topics, nodes, users and access rules.
impl Catalog {
    /// Checks the creation of a topic without applying it. Returns the topic, without its partitions.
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
    ) -> Result<Topic, Refusal> {
        let replicas = match wanted.config.replicas {
            0 => self.nodes.default_replicas(unreachable),
            stated => stated,
        };
        let config_bytes = topics::property_bytes(&wanted.properties);
        let demand = Demand { topics: 1, config_bytes, ..Demand::of_growth(0, replicas, &wanted.growth()) };
        let room = self.room_for(name.as_str(), &demand, unreachable, node_replicas_max);
        self.check_creation_in(room, name, id, wanted, unreachable, node_replicas_max)
    }

    pub(super) fn check_creation_in(
        &self,
        room: Room,
        name: &TopicName,
        id: TopicId,
        wanted: &NewTopic,
        unreachable: &[NodeId],
        node_replicas_max: Option<u32>,
    ) -> Result<Topic, Refusal> {
        topics::check_not_reserved(name, self.feature_level)?;
        self.topics.check_creation(name, id, wanted, self.feature_level, room)?;
        let replicas = self.nodes.replicas_for(name, wanted.config.replicas, unreachable)?;
        let config = TopicConfig { replicas, ..wanted.config };
        let topic = Topic::without_partitions(id, name.clone(), TopicKind::Records, config);
        self.check_new_sets(&topic, &wanted.growth(), unreachable, node_replicas_max, room).map(|()| topic)
    }

    /// Checks the growth of a topic from [`Self::resolved`] without applying it.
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
        let demand = Demand::of_growth(topic.partition_count(), topic.config.replicas, growth);
        let room = self.room_for(topic.name.as_str(), &demand, unreachable, Some(node_replicas_max));
        self.topics.check_growth(topic, growth.partitions, self.feature_level, room)?;
        self.nodes.replicas_for(&topic.name, topic.config.replicas, unreachable)?;
        self.check_new_sets(topic, growth, unreachable, Some(node_replicas_max), room)
    }

    /// Checks that `topic` may get these settings and properties, without applying that.
    ///
    /// # Errors
    /// The refusal that the command would get.
    pub fn check_reconfiguration(
        &self,
        topic: &Topic,
        config: &TopicConfig,
        properties: &Properties,
    ) -> Result<(), Refusal> {
        self.topics.check_reconfiguration(topic, config, properties, self.feature_level)
    }

    /// The commands that redirect the moves which hold up a drain of `node`. Empty from feature level 2, where the
    /// drain does that itself. A dead node keeps the level from rising, so it must be possible to drain one below it.
    pub fn redirects_before_drain(&self, node: NodeId, unreachable: &[NodeId]) -> Vec<Command> {
        if self.feature_level >= FeatureLevel::V2 {
            return Vec::new();
        }

        let redirect = |(group, to): (GroupId, Vec<NodeId>)| {
            let set = self.placement.set(group).filter(|set| set.moving_to.is_some())?;
            let topic = self.topics.by_id(set.topic)?.name.to_string();
            Some(Command::MovePartition { topic, partition: set.partition, to })
        };
        let redirects = true;
        drain::plan(self, node, unreachable, redirects).unwrap_or_default().into_iter().filter_map(redirect).collect()
    }

    /// The sets whose move in progress takes a replica off a draining node.
    pub fn drain_moves(&self) -> impl Iterator<Item = &PlacedSet> {
        let moving = self.placement.sets().filter(|set| set.moving_to.is_some());
        moving
            .filter(|set| set.replicas.iter().any(|node| self.nodes.is_draining(*node) && !set.target().contains(node)))
    }

    /// Whether [`Command::AddReplicas`] would start a move.
    pub fn can_add_replicas(&self, unreachable: &[NodeId]) -> bool {
        replica_counts::lacking(self, unreachable).next().is_some()
    }

    /// Like [`Rights::decide`](super::Rights::decide), and also allows a relay's producer name unless another principal
    /// has it. Visits every topic, so it is not for each request.
    pub fn decide<'a>(&'a self, requester: impl Into<Requester<'a>>, access: Access<'_>) -> Decision<'a> {
        self.acls.rights_of(requester.into()).decide_with(access, &Derivations::of(&self.topics), Some(&self.producers))
    }

    pub(super) fn raise_level(&mut self, level: FeatureLevel, supporting: &[NodeId]) -> Result<Applied, Refusal> {
        if level <= self.feature_level {
            return Ok(Unchanged(Outcome::FeatureLevelRaised { level: self.feature_level }));
        }

        self.nodes.require_support(level, supporting)?;
        if self.feature_level < FeatureLevel::V5 && level >= FeatureLevel::V5 {
            self.topics.apply_deferred_properties();
        }
        if self.feature_level < FeatureLevel::V11 && level >= FeatureLevel::V11 {
            self.placement.pin_moved_sets(&self.topics);
        }
        if self.feature_level < FeatureLevel::V12 && level >= FeatureLevel::V12 {
            self.deleted_topics.distrust_uploads();
        }
        if self.feature_level < FeatureLevel::V13 && level >= FeatureLevel::V13 {
            self.topics.exclude_companions_from_patterns();
        }
        if self.feature_level < FeatureLevel::V14 && level >= FeatureLevel::V14 {
            self.topics.mark_orphans();
        }
        if self.feature_level < FeatureLevel::V15 && level >= FeatureLevel::V15 {
            self.migrate_ownership();
        }

        self.feature_level = level;
        Ok(Changed(Outcome::FeatureLevelRaised { level }))
    }

    pub(super) fn create_topic(
        &mut self,
        name: &str,
        id: TopicId,
        wanted: NewTopic,
        unreachable: &[NodeId],
        node_replicas_max: Option<u32>,
    ) -> Result<Applied, Refusal> {
        let name = topics::parse_name(name)?;
        topics::check_not_reserved(&name, self.feature_level)?;
        if self.topics.by_id(id).is_some_and(|known| known.name == name) {
            return Ok(Unchanged(Outcome::TopicCreated { id }));
        }

        let topic = self.check_creation(&name, id, &wanted, unreachable, node_replicas_max)?;
        let growth = wanted.growth();
        let properties = wanted.properties;
        self.set_leftovers_aside(&name, None);
        self.place_topic(Topic { properties, ..topic }, growth, unreachable);
        self.inherit_at_creation(id, topics::Spare { unreachable, max: node_replicas_max });
        Ok(Changed(Outcome::TopicCreated { id }))
    }

    /// Idempotent: existing shards are left unchanged.
    pub(super) fn create_group_shards(
        &mut self,
        id: TopicId,
        shards: u32,
        unreachable: &[NodeId],
    ) -> Result<Applied, Refusal> {
        if let Some(known) = self.topics.groups_topic() {
            return Ok(Unchanged(Outcome::TopicCreated { id: known.id }));
        }

        let name = self.topics.check_shards(id, shards, Room::widest(self.feature_level))?;
        // The shards are permanent, so a replica on a node that is briefly down is better than one replica fewer.
        let excluded = if self.nodes.eligible(unreachable).len() < REPLICAS_DEFAULT { &[] } else { unreachable };
        let config = TopicConfig { replicas: self.nodes.replicas_for(&name, 0, excluded)?, ..Default::default() };
        let topic = Topic::without_partitions(id, name, TopicKind::Groups, config);

        self.place_topic(topic, Growth { partitions: shards, ..Growth::default() }, excluded);
        Ok(Changed(Outcome::TopicCreated { id }))
    }

    /// Idempotent: the command names the total, and a topic never shrinks.
    pub(super) fn grow_topic(
        &mut self,
        name: &str,
        expected: Option<TopicId>,
        growth: Growth,
        unreachable: &[NodeId],
        node_replicas_max: u32,
    ) -> Result<Applied, Refusal> {
        let stored = self.topics.require_user(name, expected)?;
        let setting = stored.config.replicas;
        let mut topic = self.resolved_for_commands(stored);
        let id = topic.id;
        let before = topic.partition_count();
        if growth.partitions == before {
            return Ok(Unchanged(Outcome::TopicGrown { id }));
        }

        self.check_growth(&topic, &growth, unreachable, node_replicas_max)?;
        topic.earlier_counts.push(before);
        self.place_topic(topic, growth, unreachable);

        // `place_topic` has stored a number of replicas that includes those which moves have added. Put the setting
        // back, so that later moves can remove those replicas again.
        self.topics.set_replicas(id, setting);
        Ok(Changed(Outcome::TopicGrown { id }))
    }

    pub(super) fn move_partition(
        &mut self,
        topic: &str,
        partition: PartitionId,
        to: Vec<NodeId>,
    ) -> Result<Applied, Refusal> {
        let group = self.topics.require(topic)?.group_of(partition)?;
        let wanted = Reassignment { group, partitions: [partition].into(), to };
        self.move_and_hand_down(group, |it| it.placement.move_set(wanted, &it.nodes, &it.topics, it.feature_level))
    }

    pub(super) fn delete_topic(&mut self, name: &str, expected: Option<TopicId>) -> Result<Applied, Refusal> {
        // A retry: the topic was deleted, but the response was lost.
        if let Some(id) = expected.filter(|id| self.topics.is_deleted(*id) && self.topics.by_name(name).is_none()) {
            return Ok(Unchanged(Outcome::TopicDeleted { id }));
        }

        let topic = self.topics.require_user(name, expected)?;
        self.policies.check_topic_deletion(name)?;
        let opts_out = topic.origin_opted_out || self.topics.opts_out(name, &topic.config.remote);
        let resolved = self.resolved_for_commands(topic);
        self.deleted_topics.add(&resolved, self.version + 1, self.feature_level)?;

        self.placement.remove_sets(topic);
        let id = topic.id;
        let name = topic.name.clone();
        self.restores.remove(id);
        self.topics.remove(id);
        self.mark_leftovers(id, &name, opts_out);
        self.release_relations(id, &name);
        Ok(Changed(Outcome::TopicDeleted { id }))
    }

    pub(super) fn delete_topic_by(&mut self, name: &str, id: TopicId, principal: String) -> Result<Applied, Refusal> {
        let applied = self.delete_topic(name, Some(id))?;
        self.deleted_topics.note_deleter(id, self.version + 1, principal);
        Ok(applied)
    }

    pub(super) fn drain_node(&mut self, node: NodeId, unreachable: &[NodeId]) -> Result<Applied, Refusal> {
        let was_draining = self.nodes.require(node)?.draining;
        let targets = drain::plan(self, node, unreachable, self.feature_level >= FeatureLevel::V2)?;
        if was_draining && targets.is_empty() {
            return Ok(Unchanged(Outcome::DrainStarted { moves: 0 }));
        }
        self.nodes.set_draining(node, true);
        let moves = self.start_moves(targets);
        self.lower_replicas_of_set_aside();
        Ok(Changed(Outcome::DrainStarted { moves }))
    }

    /// Puts a node back in service. It keeps the replicas that have not left it yet.
    pub(super) fn undrain_node(&mut self, node: NodeId) -> Result<Applied, Refusal> {
        if !self.nodes.require(node)?.draining {
            return Ok(Unchanged(Outcome::DrainEnded { cancelled: 0 }));
        }
        let targets = drain::undo(self, node);
        self.nodes.set_draining(node, false);
        let cancelled = self.start_moves(targets);
        Ok(Changed(Outcome::DrainEnded { cancelled }))
    }

    pub(super) fn add_replicas(&mut self, unreachable: &[NodeId]) -> Applied {
        let targets = replica_counts::plan(self, unreachable);
        if targets.is_empty() {
            return Unchanged(Outcome::ReplicasAdded { moves: 0 });
        }
        let moves = self.start_moves(targets);
        Changed(Outcome::ReplicasAdded { moves })
    }

    pub(super) fn remove_node(&mut self, node: NodeId) -> Result<Applied, Refusal> {
        if self.nodes.is_draining(node) {
            self.placement.check_node_removal(node, &self.topics)?;
        }
        self.nodes.remove(node)
    }

    /// One surviving node becomes the whole cluster.
    pub(super) fn recover(&mut self, survivor: NodeId, seed: u64) -> Result<Applied, Refusal> {
        self.nodes.require(survivor)?;
        self.producers.skip_ids(COUNTER_GAP)?;
        // `apply` adds the last one.
        self.version += u64::from(COUNTER_GAP - 1);
        // No older node is left, and none could decode this command.
        self.feature_level = self.feature_level.max(FeatureLevel::V2);
        self.nodes.keep_only(survivor);
        self.placement.keep_only(survivor);
        self.topics.note_recovery(survivor, seed);
        if self.feature_level >= FeatureLevel::V15 {
            self.erasures.skip_ids(COUNTER_GAP);
        }
        Ok(Changed(Outcome::Recovered))
    }

    /// Changes a user. A deletion also releases the user's producer names and removes the user's ACL rules.
    pub(super) fn change_user(&mut self, command: UserCommand) -> Result<Applied, Refusal> {
        let deleted = (command.change == UserChange::Delete).then(|| command.name.clone());
        let is_changed = self.users.apply(command)?;
        let deleted = deleted.filter(|_| is_changed);

        // A replica of an older version keeps the owners, and can't decode a released name.
        if let Some(name) = &deleted
            && self.feature_level >= FeatureLevel::V12
        {
            self.producers.release_names_of(&PrincipalTag::of(name));
        }

        let removed = deleted.map_or(0, |name| Arc::make_mut(&mut self.acls).revoke(&name));
        // The removal of its rules is a change of its own.
        self.version += u64::from(removed > 0);
        Ok(Applied::changed_if(is_changed, Outcome::UserChanged { rules_removed: count(removed) }))
    }

    pub(super) fn apply_acl(&mut self, command: AclCommand) -> Result<Applied, Refusal> {
        let before = self.acls.version();
        match command {
            AclCommand::Add { effect, subject, permissions } => {
                Arc::make_mut(&mut self.acls).add(effect, &subject, permissions)?;
            }
            AclCommand::AddKafka { acls } => Arc::make_mut(&mut self.acls).add_kafka(acls)?,
            AclCommand::Remove { ids } => Arc::make_mut(&mut self.acls).remove(&ids),
            AclCommand::Barrier => {}
            AclCommand::ClaimProducer { name, instance, renews, now_ms, owner, may_take_over } => {
                let claim = Claim { instance, renews, now_ms, level: self.feature_level };
                return self.producers.claim_for(owner, may_take_over, name, claim);
            }
        }

        let is_changed = self.acls.version() != before;
        Ok(Applied::changed_if(is_changed, Outcome::AclsApplied { version: self.version + u64::from(is_changed) }))
    }

    /// Checks the sets that `growth` adds to `topic` against the nodes.
    fn check_new_sets(
        &self,
        topic: &Topic,
        growth: &Growth,
        unreachable: &[NodeId],
        node_replicas_max: Option<u32>,
        room: Room,
    ) -> Result<(), Refusal> {
        let eligible = self.nodes.eligible(unreachable);
        topic.check_assignments(growth, &eligible)?;
        let more = u64::from(topic.check_raft_groups(growth, self.feature_level)?) * u64::from(topic.config.replicas);
        node_replicas_max.map_or(Ok(()), |max| Load::new(self, eligible).check_room(&topic.name, more, max, room))
    }

    /// Places the partitions that `topic` lacks, and stores it.
    pub(super) fn place_topic(&mut self, mut topic: Topic, growth: Growth, unreachable: &[NodeId]) {
        let id = topic.id;
        let is_new = self.topics.by_id(id).is_none();
        if is_new {
            self.note_origins(&mut topic);
        }
        let load = Load::for_topic(self, self.nodes.eligible(unreachable), topic.id);
        self.placement.add_sets(&mut topic, growth, load, self.feature_level);
        self.topics.store(topic);
        if is_new {
            self.topics.link_new_topic(id);
        }
    }

    /// Starts moves that may change the number of replicas of the shards, which their topic's settings follow from
    /// feature level 2. Returns the number of moves.
    fn start_moves(&mut self, targets: Targets) -> u32 {
        let moves = count(targets.len());
        self.placement.start_moves(targets);
        if let Some(shards) = self.topics.groups_topic().filter(|_| self.feature_level >= FeatureLevel::V2)
            && let Some(fewest) = self.placement.sets_of(shards).map(|shard| shard.target().len()).min()
        {
            self.topics.set_replicas(shards.id, count(fewest));
        }
        moves
    }
}

/// A topic's number of replicas.
impl Catalog {
    /// A topic's number of replicas: the stored setting, or the size of its largest set if moves have added replicas.
    /// A move that removes replicas never takes the number below the setting, and the status reports that set.
    pub fn replicas_of(&self, topic: &Topic) -> u32 {
        self.placement.sets_of(topic).map(PlacedSet::planned_replicas).fold(topic.config.replicas, u32::max)
    }

    /// A topic's settings, with the number of replicas from [`Self::replicas_of`].
    pub fn config_of(&self, topic: &Topic) -> TopicConfig {
        TopicConfig { replicas: self.replicas_of(topic), ..topic.config }
    }

    /// A copy of a topic, with the settings from [`Self::config_of`].
    pub fn resolved(&self, topic: &Topic) -> Topic {
        Topic { config: self.config_of(topic), ..topic.clone() }
    }

    /// A copy of a topic as commands see it. Below feature level 12 they use the stored setting.
    pub(super) fn resolved_for_commands(&self, topic: &Topic) -> Topic {
        if self.feature_level >= FeatureLevel::V12 { self.resolved(topic) } else { topic.clone() }
    }

    pub(super) fn change_replicas(&mut self, change: &ReplicaChange) -> Result<Applied, Refusal> {
        let id = change.id;
        let topic = self.topics.require_user(&change.name, Some(id))?;
        let changes = topic.changes.count();
        if topic.changes.includes(change.number) {
            return Ok(Unchanged(Outcome::TopicAltered { id, changes }));
        }

        let before = self.replicas_of(topic);
        let targets = self.plan_replicas(topic, change)?;
        self.placement.forget_wanted_replicas(topic);
        self.placement.start_moves(targets);
        self.topics.set_replicas(id, change.to);
        self.topics.record_change(id, change.number);
        self.hand_down_replicas(change, before);
        Ok(Changed(Outcome::TopicAltered { id, changes: changes + 1 }))
    }

    pub(super) fn plan_replicas(&self, topic: &Topic, change: &ReplicaChange) -> Result<Targets, Refusal> {
        let ReplicaChange { name, from, to, unreachable, .. } = change;
        topic.require_restored()?;
        if !(1..=REPLICAS_MAX).contains(to) {
            let message = format!("topic '{name}' can't have {to} replicas: it may have 1 to {REPLICAS_MAX}");
            return Err(refusal(Reason::InvalidArgument, message));
        }
        if topic.config.replicas != *from {
            let message = format!("someone else has changed the replicas of topic '{name}' meanwhile");
            return Err(refusal(Reason::FailedPrecondition, message));
        }

        let count = *to as usize;
        let mut load = Load::for_topic(self, self.nodes.eligible(unreachable), topic.id);
        let added: usize = self.placement.sets_of(topic).map(|set| count.saturating_sub(set.target().len())).sum();
        if added > 0 {
            self.nodes.replicas_for(&topic.name, *to, unreachable)?;
            load.check_room(&topic.name, added as u64, change.node_replicas_max, Room::Limit)?;
        }

        let mut targets = Targets::new();
        for set in self.placement.sets_of(topic).filter(|set| set.target().len() != count) {
            let staying = load.reduce(set, count);
            targets.push((set.group, load.extend(staying, count)));
        }
        Ok(targets)
    }
}

/// How full one table is, and what a command would add.
struct TableDemand {
    limit: usize,
    used: usize,
    added: usize,
}

/// The room in the catalog's tables.
impl Catalog {
    /// How full the catalog's tables are.
    pub fn usage(&self, now_ms: i64) -> Vec<Usage> {
        let mut all = vec![
            Usage { table: "nodes", used: self.nodes.iter().len(), limit: NODES_MAX },
            Usage { table: "topics", used: self.topics.count(), limit: limits::TOPICS_MAX },
            Usage { table: "partitions", used: self.topics.partition_count(), limit: PARTITIONS_MAX },
            Usage { table: "deleted_topics", used: self.deleted_topics.versions.len(), limit: limits::TOPICS_MAX },
            Usage { table: "users", used: self.users.iter().count(), limit: USERS_MAX },
            self.topics.property_usage(),
            self.producers.usage(now_ms),
            self.entity_configs.usage(),
        ];

        all.extend(self.acls.usage());
        all.extend(self.policies.usage());
        all
    }

    pub(super) fn sweep(&mut self, command: SweepCommand) -> Applied {
        let is_changed = match command {
            SweepCommand::KeepNames { ids, now_ms } => self.producers.keep(&ids, now_ms),
            SweepCommand::ForgetNames { before_ms } => self.producers.forget_surplus(before_ms),
            SweepCommand::ForgetSettings { group, expected } => {
                Arc::make_mut(&mut self.entity_configs).forget_queue(&group, &expected)
            }
        };
        Applied::changed_if(is_changed, Outcome::Recorded)
    }

    /// How far the topic `name` may fill the tables. Each table has a reserve beyond its limit, so that one application
    /// can't lock out the others.
    ///
    /// Returns [`Room::Reserve`] if every table admits `more`, whether or not a reserve is needed.
    pub(super) fn room_for(&self, name: &str, more: &Demand, unreachable: &[NodeId], node_max: Option<u32>) -> Room {
        let level_has_reserves = Room::widest(self.feature_level) == Room::Reserve;
        if !level_has_reserves {
            return Room::Limit;
        }

        let topic_count = TableDemand { limit: limits::TOPICS_MAX, used: self.topics.count(), added: more.topics };
        let partitions =
            TableDemand { limit: PARTITIONS_MAX, used: self.topics.partition_count(), added: more.partitions };
        let nodes = self.nodes.eligible(unreachable);
        let stored: usize = nodes.iter().map(|node| self.placement.counts_of(*node).replicas as usize).sum();
        let trashed = self.trashed_sets().flat_map(PlacedSet::target).filter(|node| nodes.contains(node)).count();
        let replicas = TableDemand {
            limit: node_max.map_or(usize::MAX, |max| nodes.len().saturating_mul(max as usize)),
            used: stored.saturating_sub(trashed),
            added: more.replicas,
        };
        let Usage { limit, used, .. } = self.topics.property_usage();
        let config_bytes = TableDemand { limit, used, added: more.config_bytes };

        let replicas_of = |topic: &Topic| self.placement.sets_of(topic).map(|set| set.target().len()).sum::<usize>();
        let is_admitted = self.table_admits(name, topic_count, |_| 1)
            && self.table_admits(name, partitions, |topic| topic.partitions.len())
            && self.table_admits(name, replicas, replicas_of)
            && self.table_admits(name, config_bytes, |topic| topics::property_bytes(&topic.properties));
        if is_admitted { Room::Reserve } else { Room::Limit }
    }

    /// Whether one table admits a demand of the topic `name`. `used_by` gives an existing topic's use of that table.
    ///
    /// A topic's *owner* is its application, known by the common start of its names. Beyond the limit, the demand and
    /// all that the owner already has must fit into the rest of the reserve. So only small applications get in.
    fn table_admits(&self, name: &str, demand: TableDemand, used_by: impl Fn(&Topic) -> usize) -> bool {
        let TableDemand { limit, used, added } = demand;
        if added == 0 || used.saturating_add(added) <= limit {
            return true;
        }

        let reserve_left = with_reserve(limit).saturating_sub(used.max(limit));
        let applicant = owner(name);
        let mut needed = added;
        for topic in self.topics.iter().filter(|topic| owner(topic.name.as_str()) == applicant) {
            needed = needed.saturating_add(used_by(topic));
            if needed > reserve_left {
                return false;
            }
        }
        needed <= reserve_left
    }
}

/// The cluster's standing in its *bucket*, the object store of remote storage.
///
/// Another *history* is a copy of this cluster that writes to the same directory. Meeting one stops all writes there
/// until an operator *takes over*. Commands carry the number of take-overs that their proposer saw, so that a late
/// command changes nothing.
impl Catalog {
    pub(super) fn apply_to_bucket(&mut self, command: BucketCommand) -> Applied {
        let state = &mut self.bucket;
        // An announcement is no new version: that would be sent to every client, and call for the next backup.
        let is_new_version = match command {
            BucketCommand::AnnounceHeartbeat(announcement) => {
                state.heartbeats.announce(announcement);
                false
            }
            BucketCommand::AnnounceBackup(announcement) => {
                state.backups.announce(announcement);
                false
            }
            BucketCommand::Stop { mut evidence, take_overs }
                if take_overs == state.take_overs && state.other_history.is_none() =>
            {
                evidence.truncate(evidence.floor_char_boundary(EVIDENCE_BYTES_MAX));
                state.other_history = Some(evidence);
                true
            }
            BucketCommand::TakeOver { take_overs }
                if take_overs == state.take_overs && state.other_history.is_some() =>
            {
                state.other_history = None;
                state.take_overs += 1;
                true
            }
            BucketCommand::Stop { .. } | BucketCommand::TakeOver { .. } => false,
            BucketCommand::DateDeletions { now_ms } => self.deleted_topics.date(now_ms),
            BucketCommand::NoteUploaded(topic) => self.deleted_topics.note_uploaded(topic),
        };
        Applied::changed_if(is_new_version, Outcome::Recorded)
    }
}

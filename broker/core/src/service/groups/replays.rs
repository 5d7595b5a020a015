//! Prepares a group's replay topic, before dead letters are replayed to that group alone. Only the group's coordinator
//! serves the request. Any node tells a queue's workers of the topic.
//!
//! Invariant: after a preparation, the replay topic has a twin for each partition of its origin, and the group has an
//! offset in each. So a replayed record counts as lag at once, and no member starts behind it.

use std::{collections::BTreeSet, sync::Arc};

use busbar_machine::{
    catalog::{Access, Topic},
    group::{Command, Edit, PartitionKey, ResetEntry},
};
use busbar_macros::boxed;
use busbar_proto::{
    GroupName, Offset, PartitionId, Reason, Refusal, TopicId, TopicName,
    derived::ReplayTopic,
    limits,
    ops::{PrepareReplayResponse, prepare_replay_request::Record},
};

use super::{
    admin::{LedGroups, ResetOffsets},
    rereads::Passes,
    router::{ShardRouter, unknown_group},
};
use crate::{
    cluster::LocalNode,
    groups::{Shard, shard::no_leader},
    service::{
        RequestContext,
        authorization::{Authorizer, topics::unknown_topic},
        derived_topics,
        queues::{announce_replays, coordinator::has_only_kafka_workers},
        topic_matching::replay_topics,
    },
};

/// Serves `busbar dlq replay`.
pub struct ReplayHandler {
    node: Arc<LocalNode>,
    router: ShardRouter,
    authorizer: Arc<Authorizer>,
}

impl ReplayHandler {
    pub(crate) fn new(node: Arc<LocalNode>, authorizer: Arc<Authorizer>) -> Self {
        Self { router: ShardRouter::new(node.clone()), node, authorizer }
    }

    /// Checks that the group can get replays of `topic`, prepares its replay topic unless this is a dry run, and says
    /// whether members read that. `topic_id` is empty, or the id that `topic` must have. Idempotent.
    #[boxed]
    pub async fn prepare(
        &self,
        context: &RequestContext,
        group: &GroupName,
        topic: &TopicName,
        topic_id: &[u8],
        is_dry_run: bool,
    ) -> Result<PrepareReplayResponse, Refusal> {
        self.authorizer.require(context, Access::Publish(topic.as_str())).await?;
        let name = ReplayTopic { origin: topic.as_str(), group: group.as_str() }.name()?;
        self.authorizer.require(context, Access::Publish(name.as_str())).await?;

        // The origin may have just grown. A client believes in a deleted topic only if every node says so, so that
        // check comes before the refusal of a node that is not the coordinator.
        self.authorizer.catch_up().await?;
        let origin = self.find(topic).filter(|origin| topic_id.is_empty() || origin.id.as_bytes() == topic_id);
        let origin = origin.ok_or_else(|| unknown_topic(&self.authorizer, context, topic.as_str()))?;

        // A deposed coordinator would miss the group's offsets.
        let shard = self.router.led_shard_of_existing(group)?;
        shard.read_barrier().await?;
        let is_queue = shard.read().group(group).is_some_and(|found| found.queue().is_some());
        let is_share_group = is_queue && has_only_kafka_workers(&self.node, group, &origin).await;
        require_reader(&shard, group, &origin, self.find(&name).map(|topic| topic.id), is_share_group)?;

        if !is_dry_run {
            let resource = format!("{group} {topic}");
            let creation = self.create(&shard, group, &origin, &name);
            self.authorizer.audit().record(context, "dlq.prepare_replay", &resource, creation).await?;
        }
        self.status(&shard, group, &origin, &name)
    }

    /// Says which of these records of `topic` a reset has given to the group again.
    #[boxed]
    pub async fn find_rereads(
        &self,
        context: &RequestContext,
        group: &GroupName,
        topic: &TopicName,
        records: &[Record],
    ) -> Result<PrepareReplayResponse, Refusal> {
        self.authorizer.require(context, Access::Publish(topic.as_str())).await?;
        if records.len() > limits::REREAD_RECORDS_MAX {
            let message = format!("a request may ask about at most {} records", limits::REREAD_RECORDS_MAX);
            return Err(Refusal::new(Reason::InvalidArgument, message));
        }

        self.authorizer.catch_up().await?;
        let origin = self.find(topic).ok_or_else(|| unknown_topic(&self.authorizer, context, topic.as_str()))?;

        // A deposed coordinator would miss the latest reset.
        let shard = self.router.led_shard_of_existing(group)?;
        shard.read_barrier().await?;
        let passes = shard.read().group(group).map(|found| Passes::of(found, origin.id));
        Ok(passes.ok_or_else(|| unknown_group(group))?.answer(records))
    }

    /// The names of a queue's replay topics for `origins` that the caller may read, and that are not `known`.
    pub fn find_unknown(
        &self,
        context: &RequestContext,
        queue: &GroupName,
        origins: &BTreeSet<TopicId>,
        known: &BTreeSet<TopicId>,
    ) -> Vec<String> {
        self.node.catalog.read(|catalog| {
            let names = origins.iter().filter_map(|id| Some(catalog.topics().by_id(*id)?.name.as_str()));
            let found = replay_topics(&self.authorizer, context, catalog, queue, names);
            found.into_iter().filter(|topic| !known.contains(&topic.id)).map(|topic| topic.name.to_string()).collect()
        })
    }

    fn find(&self, name: &TopicName) -> Option<Topic> {
        self.node.catalog.read(|catalog| catalog.topics().require_records(name.as_str()).ok().cloned())
    }

    /// Creates or grows the replay topic, and starts the group at offset 0 wherever it has no offset.
    async fn create(&self, shard: &Shard, group: &GroupName, origin: &Topic, name: &TopicName) -> Result<(), Refusal> {
        // The group must not expire before its replays are stored, which then keep it.
        let edit = Edit::PostponeExpiry { group: group.clone(), now_ms: self.node.clock.unix_ms() };
        shard.propose(&Command::Edit(Box::new(edit))).await.map(drop)?;

        match self.find(name) {
            Some(topic) => {
                derived_topics::raise_batch_limit(&self.node, &topic, origin.config.max_batch_bytes).await?;
                derived_topics::grow(&self.node, &topic, origin.partition_count()).await?;
            }
            None => derived_topics::create(&self.node, origin, name.as_str()).await.map(drop)?,
        }
        let topic = self.find(name).filter(|topic| topic.partition_count() >= origin.partition_count());
        let topic = topic.ok_or_else(no_leader)?;

        let is_queue = shard.read().group(group).is_some_and(|found| found.queue().is_some());
        if is_queue {
            announce_replays(&self.node, group, origin, topic.id).await?;
        }

        let entries: Vec<ResetEntry> = {
            let machine = shard.read();
            let positions = machine.group(group).ok_or_else(|| unknown_group(group))?.partitions();
            let is_unstarted = |key: &PartitionKey| positions.get(key).is_none_or(|it| it.committed.is_none());
            keys_of(&topic).filter(is_unstarted).map(|key| ResetEntry { key, offset: Offset::ZERO }).collect()
        };
        if entries.is_empty() {
            return Ok(());
        }

        // Forcing the reset restarts only these partitions, in which no member has finished a record.
        LedGroups::new(self.node.clone()).reset(&ResetOffsets::new(group.clone(), entries, true)).await
    }

    fn status(
        &self,
        shard: &Shard,
        name: &GroupName,
        origin: &Topic,
        replay_topic: &TopicName,
    ) -> Result<PrepareReplayResponse, Refusal> {
        let replays = self.find(replay_topic);
        let now = self.node.clock.now();
        let machine = shard.read();
        let group = machine.group(name).ok_or_else(|| unknown_group(name))?;

        let mut status = PrepareReplayResponse::default();
        status.partitions = origin.partition_count();
        status.is_running = group.member_count() > 0;
        if group.queue().is_some() {
            // Workers that pull over HTTP never join.
            let sessions = shard.queue_sessions().lock();
            status.is_running |= sessions.was_asked(name, now);
            status.is_receiving = replays.is_some_and(|topic| sessions.were_replays_asked(topic.id, now));
        } else {
            let has_target =
                |key: PartitionKey| group.partitions().get(&key).is_some_and(|position| position.target.is_some());
            status.is_receiving =
                replays.is_some_and(|topic| keys_of(&topic).take(origin.partition_count() as usize).all(has_target));
        }
        Ok(status)
    }
}

fn keys_of(topic: &Topic) -> impl Iterator<Item = PartitionKey> + use<> {
    let id = topic.id;
    (0..topic.partition_count()).map(move |number| PartitionKey { topic: id, partition: PartitionId::new(number) })
}

/// Refuses a group that could not read its replay topic.
fn require_reader(
    shard: &Shard,
    name: &GroupName,
    origin: &Topic,
    replays: Option<TopicId>,
    is_share_group: bool,
) -> Result<(), Refusal> {
    let machine = shard.read();
    let group = machine.group(name).ok_or_else(|| unknown_group(name))?;
    let other_partitions = group.partitions().keys().filter(|key| Some(key.topic) != replays).count();

    let cause = if group.kafka().is_some() {
        "it is a Kafka group, whose consumers read only the topics that they name".to_owned()
    } else if is_share_group {
        "in the last minute it had only Kafka share consumers, which read only the topics that they name".to_owned()
    } else if !group.topics().any(|topic| topic == origin.id) {
        format!("it does not read topic '{}'", origin.name)
    } else if other_partitions + origin.partition_count() as usize > limits::GROUP_PARTITIONS_MAX {
        format!("it would read more than {} partitions", limits::GROUP_PARTITIONS_MAX)
    } else {
        return Ok(());
    };
    Err(Refusal::new(Reason::InvalidArgument, format!("group '{name}' can't get a replay of its own: {cause}")))
}

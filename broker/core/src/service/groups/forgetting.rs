//! Deletes a group's offsets in one topic. Only the group's coordinator serves this.
//!
//! The commands are those of Kafka's OffsetDelete and DeleteShareGroupOffsets, which work for every kind of group.

use std::{collections::BTreeSet, sync::Arc};

use busbar_machine::{
    catalog::{Access, Operation},
    group::{Command, Outcome, PartitionKey, kafka, queue},
};
use busbar_macros::boxed;
use busbar_proto::{GroupName, Reason, Refusal, TopicName};

use super::{
    offset_changes::OffsetChanges,
    router::{ShardRouter, unknown_group},
};
use crate::{
    cluster::LocalNode,
    groups::Shard,
    service::{RequestContext, authorization::Authorizer},
};

/// Serves `busbar group delete --topic`.
pub struct ForgetHandler {
    node: Arc<LocalNode>,
    router: ShardRouter,
    authorizer: Arc<Authorizer>,
}

impl ForgetHandler {
    pub(crate) fn new(node: Arc<LocalNode>, authorizer: Arc<Authorizer>) -> Self {
        Self { router: ShardRouter::new(node.clone()), node, authorizer }
    }

    /// Deletes the offsets or, in a dry run, only checks that it could.
    #[boxed]
    pub async fn forget(
        &self,
        context: &RequestContext,
        group: &GroupName,
        topic: &TopicName,
        dry_run: bool,
    ) -> Result<(), Refusal> {
        self.authorizer.require(context, Access::OnGroup(Operation::Delete, group.as_str())).await?;
        self.authorizer.require(context, Access::Subscribe(topic.as_str())).await?;

        let shard = self.router.led_shard_of_existing(group)?;
        shard.read_barrier().await?;
        let command = plan(&shard, group, topic, self.node.clock.unix_ms())?;
        if dry_run {
            return Ok(());
        }

        let deletion = async {
            match shard.propose(&command).await? {
                Outcome::Queue(_) => Ok(()),
                Outcome::Kafka(Ok(kafka::Reply::Each(results))) if results.iter().all(Result::is_ok) => Ok(()),
                // A member has joined meanwhile, or the subscription of a Kafka member can't be read.
                _ => Err(in_use(group, topic)),
            }
        };
        let id = self.node.catalog.read(|catalog| Some(catalog.topics().by_name(topic.as_str())?.id));
        let changes = OffsetChanges::of_deletion(&shard, group, |key| Some(key.topic) == id).audited(&self.node);
        let resource = format!("{group} {topic}");
        self.authorizer
            .audit()
            .record_changes(context, ("group.delete_offsets", resource.as_str()), changes, deletion)
            .await
    }
}

/// The command that deletes the offsets. The shard checks the members again when it applies the command.
fn plan(shard: &Shard, name: &GroupName, topic: &TopicName, now_ms: i64) -> Result<Command, Refusal> {
    let machine = shard.read();
    let group = machine.group(name).ok_or_else(|| unknown_group(name))?;
    let is_in_topic = |key: &PartitionKey| machine.topics().get(&key.topic).is_some_and(|known| known.name == *topic);
    let keys: BTreeSet<PartitionKey> = group.partitions().keys().copied().filter(is_in_topic).collect();
    let Some(id) = keys.first().map(|key| key.topic) else {
        let message = format!("group '{name}' has no offset in topic '{topic}': see `busbar group describe`");
        return Err(Refusal::new(Reason::UnknownPartition, message));
    };

    if group.queue().is_some() {
        if group.member_count() > 0 {
            return Err(Refusal::new(Reason::GroupActive, format!("queue '{name}' has workers: stop them first")));
        }
        let change = queue::Change::DeleteOffsets { group: name.clone(), topics: vec![id] };
        return Ok(Command::Queue(Box::new(queue::QueueCommand { now_ms, topics: None, change })));
    }

    let kafka_members = group.kafka().map(|kafka| kafka.members(machine.topics())).unwrap_or_default();
    let mut subscribed = group.subscriptions().chain(kafka_members.iter().flat_map(|member| &member.topics));
    if subscribed.any(|read| read == topic) {
        return Err(in_use(name, topic));
    }

    let change = kafka::Change::DeleteOffsets(keys);
    Ok(Command::Kafka(Box::new(kafka::KafkaCommand { group: name.clone(), now_ms, topics: None, change })))
}

fn in_use(group: &GroupName, topic: &TopicName) -> Refusal {
    Refusal::new(Reason::GroupActive, format!("members of group '{group}' read topic '{topic}': stop them first"))
}

//! Lists, describes and deletes the groups that this node coordinates. Native groups appear to Kafka clients as classic
//! groups of consumers, so that their tools show all lag. Topics that the caller may not see are left out,
//! unless only Kafka's ACLs apply to the caller. Then, as in Kafka, a classic group shows all its topics, and a group
//! of the new consumer protocol is not described if it has a hidden topic.

use std::collections::{BTreeMap, BTreeSet};

use busbar_machine::{
    catalog::{Access, Operation},
    group::{
        Command, Group, GroupShard,
        kafka::{
            ClassicGroup, Client, ConsumerGroup, GroupState, Identity, KafkaError, KafkaGroup, MemberView, embedded,
        },
    },
};
use busbar_macros::boxed;
use busbar_proto::{GroupName, Reason, Refusal, TopicId, TopicName, ops};
use bytes::Bytes;

use super::{GroupError, KafkaGroups};
use crate::{
    cluster::replay_topics,
    service::{
        RequestContext,
        authorization::topics::is_visible,
        groups::{offset_changes::OffsetChanges, router::unknown_group},
    },
};

/// The name of the assignor of native groups.
const NATIVE_ASSIGNOR: &str = "busbar";
/// The type of a queue.
const SHARE: &str = "share";

pub struct Listed {
    pub name: String,
    pub protocol: &'static str,
    pub protocol_type: String,
    pub state: GroupState,
}

impl Listed {
    fn new(name: &GroupName, group: &Group) -> Self {
        let native_state = if group.member_count() == 0 { GroupState::Empty } else { GroupState::Stable };
        let (protocol, protocol_type) = group.queue().map_or(("classic", embedded::CONSUMER), |_| (SHARE, SHARE));
        Self {
            name: name.to_string(),
            protocol: group.kafka().map_or(protocol, KafkaGroup::protocol),
            protocol_type: group.kafka().map_or(protocol_type, KafkaGroup::protocol_type).to_owned(),
            state: group.kafka().map_or(native_state, KafkaGroup::state),
        }
    }
}

/// Calls `visit` for each group that this node coordinates and the caller may see.
async fn visit_all(
    groups: &KafkaGroups,
    context: &RequestContext,
    mut visit: impl FnMut(&GroupName, &Group),
) -> Result<(), Refusal> {
    groups.authorizer.admit(context).await?;
    for shard in groups.node.replicas.shards().into_iter().filter(|shard| shard.group().leadership().is_self) {
        // No other node lists this shard's groups, so the client must ask again.
        shard.require_leading().map_err(|refusal| Refusal::new(Reason::Overloaded, refusal.message))?;
        for (name, group) in shard.read().groups() {
            if groups.authorizer.allows(context, Access::ListGroup(name.as_str())) {
                visit(name, group);
            }
        }
    }
    Ok(())
}

pub async fn list(groups: &KafkaGroups, context: &RequestContext) -> Result<Vec<Listed>, Refusal> {
    let mut listed = Vec::new();
    visit_all(groups, context, |name, group| listed.push(Listed::new(name, group))).await?;
    Ok(listed)
}

/// A classic or native group.
pub struct Described {
    pub summary: Listed,
    /// Empty unless the group is stable, as are the members' bytes.
    pub assignor: String,
    pub members: Vec<DescribedMember>,
}

pub struct DescribedMember {
    pub identity: Identity,
    pub client: Client,
    pub metadata: Bytes,
    pub assignment: Bytes,
}

pub async fn describe_classic(
    groups: &KafkaGroups,
    context: &RequestContext,
    name: &str,
) -> Result<Described, GroupError> {
    let led = groups.open(context, name, |name| Access::DescribeGroup(name)).await?;
    let mut described = led.read(|group, shard| {
        let group = group.filter(|group| group.queue().is_none()).ok_or(KafkaError::GroupIdNotFound)?;
        let (assignor, members) = match group.kafka() {
            Some(KafkaGroup::Classic(classic)) => (classic.protocol.as_str(), classic_members(classic)),
            Some(KafkaGroup::Consumer(_)) => return Err(KafkaError::GroupIdNotFound),
            None => (NATIVE_ASSIGNOR, native_members(group, shard)),
        };
        Ok(Described { summary: Listed::new(&led.name, group), assignor: assignor.to_owned(), members })
    })?;

    if described.summary.state != GroupState::Stable {
        described.assignor.clear();
        for member in &mut described.members {
            member.metadata = Bytes::new();
            member.assignment = Bytes::new();
        }
    } else if described.summary.protocol_type == embedded::CONSUMER && !groups.authorizer.is_kafka_only(context) {
        let is_visible = |topic: &str| is_visible(&groups.authorizer, context, topic);
        described.members.iter_mut().for_each(|member| hide_topics(member, is_visible));
    }
    Ok(described)
}

fn classic_members(group: &ClassicGroup) -> Vec<DescribedMember> {
    let members = group.members.values().map(|member| DescribedMember {
        identity: member.join.identity.clone(),
        client: member.join.client.clone(),
        metadata: member.join.metadata(&group.protocol).cloned().unwrap_or_default(),
        assignment: member.assignment.clone(),
    });
    members.collect()
}

fn native_members(group: &Group, shard: &GroupShard) -> Vec<DescribedMember> {
    let mut held: BTreeMap<_, BTreeMap<&str, Vec<u32>>> = BTreeMap::new();
    for (key, position) in group.partitions() {
        if let Some((holder, topic)) = position.holder.zip(shard.topics().get(&key.topic)) {
            held.entry(holder).or_default().entry(topic.name.as_str()).or_default().push(key.partition.get());
        }
    }

    let members = group.members().iter().map(|(id, member)| {
        let held = held.remove(id).unwrap_or_default();
        let instance_id = Some(member.name.clone()).filter(|name| !name.is_empty());
        DescribedMember {
            identity: Identity { member_id: format!("{NATIVE_ASSIGNOR}-{id}"), instance_id },
            client: Client::default(),
            metadata: embedded::subscription(member.topics.iter().map(TopicName::as_str)),
            assignment: embedded::assignment(held.iter().map(|(topic, numbers)| (*topic, numbers.as_slice()))),
        }
    });
    members.collect()
}

/// Rewrites a consumer's subscription and assignment if they name a hidden topic. The assignor's user data is then
/// dropped, because it may name the topic too.
fn hide_topics(member: &mut DescribedMember, is_visible: impl Fn(&str) -> bool) {
    let mut topics = embedded::topics(&member.metadata).unwrap_or_default();
    let mut partitions = embedded::partitions(&member.assignment).unwrap_or_default();
    if topics.iter().chain(partitions.iter().map(|(topic, _)| topic)).all(|topic| is_visible(topic)) {
        return;
    }

    topics.retain(|topic| is_visible(topic));
    partitions.retain(|(topic, _)| is_visible(topic));
    member.metadata = embedded::subscription(topics.iter().map(String::as_str));
    member.assignment = embedded::assignment(partitions.iter().map(|(topic, all)| (topic.as_str(), all.as_slice())));
}

/// A group of the consumer protocol.
pub struct DescribedConsumers {
    pub state: GroupState,
    pub group: ConsumerGroup,
    /// The names of the group's topics that the caller may see.
    pub topics: BTreeMap<TopicId, TopicName>,
}

/// Describes a group of Kafka's new consumer protocol, without the names of topics that the caller may not see.
#[boxed]
pub async fn describe_consumers(
    groups: &KafkaGroups,
    context: &RequestContext,
    name: &str,
) -> Result<DescribedConsumers, GroupError> {
    let led = groups.open(context, name, |name| Access::DescribeGroup(name)).await?;
    let is_visible = |topic: &TopicName| is_visible(&groups.authorizer, context, topic.as_str());
    let mut described = led.read(|found, shard| {
        // `with_topics` filters only the members' subscriptions. `slots` still has every partition of the group.
        let group = Group::consumer(found).map_err(|_| KafkaError::GroupIdNotFound)?.with_topics(is_visible);
        let ids: BTreeSet<TopicId> = group.slots.keys().map(|key| key.topic).collect();
        let named = ids.into_iter().filter_map(|id| Some((id, shard.topics().get(&id)?.name.clone())));
        let state = found.and_then(Group::kafka).map_or(GroupState::Empty, KafkaGroup::state);
        Ok(DescribedConsumers { state, group, topics: named.collect() })
    })?;

    // Under Kafka's ACLs alone, a hidden topic fails the request. Other callers only miss that topic's name.
    if groups.authorizer.is_kafka_only(context) && !described.topics.values().all(is_visible) {
        return Err(GroupError::TopicDenied);
    }
    described.topics.retain(|_, name| is_visible(name));
    Ok(described)
}

/// Deletes a group that has no members.
pub async fn delete(groups: &KafkaGroups, context: &RequestContext, name: &str) -> Result<(), Refusal> {
    let led = groups.open(context, name, |name| Access::OnGroup(Operation::Delete, name)).await?;
    let delete = async {
        let names = std::slice::from_ref(&led.name);
        let waiting = replay_topics::count_waiting(&groups.node, &led.shard, names);
        led.shard.propose(&Command::Delete { group: led.name.clone() }).await.map(drop)?;
        replay_topics::delete_of(&groups.node, names, &waiting).await
    };
    let changes = OffsetChanges::of_deletion(&led.shard, &led.name, |_| true).audited(&groups.node);
    groups.authorizer.audit().record_changes(context, ("group.delete", name), changes, delete).await
}

/// For native clients: one group with its members or, without a name, all groups without them.
pub async fn details(
    groups: &KafkaGroups,
    context: &RequestContext,
    name: Option<&str>,
) -> Result<ops::DescribeKafkaGroupsResponse, Refusal> {
    let mut response = ops::DescribeKafkaGroupsResponse::default();
    let Some(name) = name else {
        let now_ms = groups.node.clock.unix_ms();
        let add = |name: &GroupName, group: &Group| {
            response.idle.extend(idle_group(name, group, now_ms));
            response.groups.extend(group.kafka().map(|kafka| group_details(name, kafka, &[])));
            response.queues.extend(group.queue().map(|_| name.to_string()));
        };
        visit_all(groups, context, add).await?;
        return Ok(response);
    };

    let led = groups.open(context, name, |name| Access::DescribeGroup(name)).await?;
    let shard = led.shard.read();
    let group = shard.group(&led.name).ok_or_else(|| unknown_group(&led.name))?;
    response.groups.extend(group.kafka().map(|kafka| group_details(&led.name, kafka, &kafka.members(shard.topics()))));
    Ok(response)
}

/// `None` if the group is in use, or its time is not known: a reset leaves 0 or `i64::MAX` in place of a time.
fn idle_group(name: &GroupName, group: &Group, now_ms: i64) -> Option<ops::IdleGroup> {
    if !group.is_idle() || !(1..i64::MAX).contains(&group.idle_since_ms()) {
        return None;
    }

    let mut idle = ops::IdleGroup::default();
    idle.group = name.to_string();
    idle.idle_ms = u64::try_from(now_ms.saturating_sub(group.idle_since_ms())).unwrap_or(0);
    Some(idle)
}

fn group_details(name: &GroupName, group: &KafkaGroup, members: &[MemberView<'_>]) -> ops::KafkaGroup {
    let member_details = |member: &MemberView<'_>| {
        let mut details = ops::KafkaMember::default();
        details.member_id = member.number.get();
        details.kafka_member_id = printable(&member.identity.member_id);
        details.instance_id = member.identity.instance_id.as_deref().map(printable).unwrap_or_default();
        details.client_id = printable(&member.client.id);
        details.client_host = printable(&member.client.host);
        details
    };

    let mut details = ops::KafkaGroup::default();
    details.group = name.to_string();
    details.state = group.state().name().to_owned();
    details.protocol = group.protocol().to_owned();
    details.protocol_type = printable(group.protocol_type());
    details.assignor = printable(group.assignor());
    details.members = members.iter().map(member_details).collect();
    details
}

/// A client's text, shortened and escaped for a terminal.
pub(in crate::service) fn printable(text: &str) -> String {
    const BYTES_MAX: usize = 300;
    text[..text.floor_char_boundary(BYTES_MAX)].escape_debug().to_string()
}

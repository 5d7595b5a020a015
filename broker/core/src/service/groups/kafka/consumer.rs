//! The heartbeat of the consumer protocol (KIP-848), with which a member joins, gets partitions and leaves.

use std::{collections::BTreeSet, time::Duration};

use busbar_machine::{
    catalog::Access,
    group::{
        Group,
        kafka::{Change, ConsumerGroup, Heartbeat, HeartbeatReply, Identity, KafkaError, Reply},
    },
};
use busbar_macros::boxed;
use busbar_proto::{Reason, Refusal};

use super::{
    GroupError, KafkaGroups,
    led_group::{LedGroup, unexpected},
    migration, new_member_id,
};
use crate::{
    groups::consumer_times::ConsumerTimes,
    service::{RequestContext, authorization::topics::is_visible},
};

/// The heartbeat interval of a member that waits for a partition, which nobody reads until its next heartbeat. It is no
/// shorter, because librdkafka also takes the interval as the timeout of a heartbeat.
const WAITING_INTERVAL: Duration = Duration::from_secs(2);
/// Delays the response to a new subscription. librdkafka 2.16 never joins again if it unsubscribes with a revocation
/// pending, so that should not arrive between two calls that follow each other.
const SUBSCRIPTION_DELAY: Duration = Duration::from_millis(100);

pub struct Answered {
    pub member_id: String,
    pub reply: HeartbeatReply,
    /// When the member should send its next heartbeat.
    pub interval: Duration,
}

/// Handles one heartbeat. A heartbeat that changes nothing is answered from the applied state, and any other is
/// proposed to the group's Raft log. A member that joins without a member id gets one.
#[boxed]
pub async fn heartbeat(
    groups: &KafkaGroups,
    context: &RequestContext,
    name: &str,
    mut heartbeat: Heartbeat,
) -> Result<Answered, GroupError> {
    let led = groups.open(context, name, |name| Access::Group(name)).await?;
    if heartbeat.identity.member_id.is_empty() {
        heartbeat.identity.member_id = new_member_id(&heartbeat.client.id);
    }
    let member_id = heartbeat.identity.member_id.clone();

    let is_leaving = heartbeat.epoch < Heartbeat::JOIN;
    let subscribed = if is_leaving { Ok(()) } else { subscribe(&led, &mut heartbeat).await };
    // Extend the session, even after an error of the coordinator (`Group`). But a member whose subscription is refused
    // can't be told to give up partitions, so its session must expire.
    if matches!(subscribed, Ok(()) | Err(GroupError::Group(_))) {
        led.touch(&member_id);
    }
    subscribed?;

    // A response may have been lost with the member's previous connection. The member must then list its partitions.
    let address = context.remote_address.as_deref().unwrap_or_default();
    if led.shard.kafka_timers().lock().asks_for_partitions(&led.name, &heartbeat, address) {
        // The protocol has no such request, but clients repeat all fields after COORDINATOR_NOT_AVAILABLE.
        return Err(Refusal::new(Reason::NoLeader, "send a heartbeat with the member's partitions").into());
    }

    complete_list(&led, &mut heartbeat);
    let answer = answer_without_change(&led, &mut heartbeat)?;
    let resubscribes = answer.is_none() && heartbeat.epoch > Heartbeat::JOIN && heartbeat.topics.is_some();
    let reply = match answer {
        Some(reply) => reply,
        None => propose(&led, &heartbeat).await?,
    };

    led.touch(&member_id);
    let interval = interval(&led, &heartbeat.identity);
    if resubscribes {
        tokio::time::sleep(SUBSCRIPTION_DELAY.min(interval / 10)).await;
    }
    Ok(Answered { member_id, reply, interval })
}

/// Keeps a stale list from releasing partitions. A member that never takes them sees no change when they are revoked,
/// so it may have to be asked for another list.
fn complete_list(led: &LedGroup<'_>, heartbeat: &mut Heartbeat) {
    let was_stale = Group::consumer(led.shard.read().group(&led.name)).is_ok_and(|it| it.complete_list(heartbeat));
    if was_stale {
        led.shard.kafka_timers().lock().forget_list(&led.name, &heartbeat.identity.member_id);
    }
}

/// The reply from the applied state; `None` if the heartbeat changes the group, and must be proposed. Also corrects the
/// heartbeat's epoch if the member has only missed the response with its new epoch.
fn answer_without_change(led: &LedGroup<'_>, heartbeat: &mut Heartbeat) -> Result<Option<HeartbeatReply>, GroupError> {
    led.read(|group, _| {
        if heartbeat.epoch == Heartbeat::JOIN {
            return Ok(None);
        }
        let group = Group::consumer(group).map_err(|error| unless_expired(error, heartbeat))?;
        heartbeat.epoch = group.epoch_of(heartbeat);
        group.answer(heartbeat)
    })
}

fn interval(led: &LedGroup<'_>, member: &Identity) -> Duration {
    let node = &led.groups.node;
    let times = node.catalog.read(|catalog| ConsumerTimes::of(&led.name, catalog.entity_configs(), &node.config));
    let is_waiting = Group::consumer(led.shard.read().group(&led.name)).is_ok_and(|group| group.is_waiting(member));
    if is_waiting { times.heartbeat_interval.min(WAITING_INTERVAL) } else { times.heartbeat_interval }
}

/// Whether a member joins with named topics and a regular expression that is new to its group. As in Kafka, it then gets
/// the named topics first, and the others in its next heartbeat.
fn defers_matches(led: &LedGroup<'_>, heartbeat: &Heartbeat, regex: &str) -> bool {
    let has_regex = |group: &ConsumerGroup| group.members.values().any(|member| member.regex == regex);
    heartbeat.epoch == Heartbeat::JOIN
        && heartbeat.topics.as_ref().is_some_and(|topics| !topics.is_empty())
        && !Group::consumer(led.shard.read().group(&led.name)).is_ok_and(has_regex)
}

/// Authorizes the member's topics and finds those that match its regular expression. Each heartbeat does so anew, and
/// so follows new topics and changed rights.
async fn subscribe(led: &LedGroup<'_>, heartbeat: &mut Heartbeat) -> Result<(), GroupError> {
    let LedGroup { groups, context, .. } = led;
    let (hidden_topics, regex) = led.read(|group, _| {
        // A heartbeat leaves out the fields that have not changed.
        let known = Group::consumer(group).and_then(|group| group.member(&heartbeat.identity)).ok();
        let topics = heartbeat.topics.as_ref().or(known.map(|member| &member.topics));
        let hidden = topics.into_iter().flatten().filter(|it| !is_visible(&groups.authorizer, context, it.as_str()));
        Ok((
            hidden.cloned().collect::<BTreeSet<_>>(),
            heartbeat.regex.clone().or(known.map(|member| member.regex.clone())),
        ))
    })?;
    // This node's rules may lag, so the hidden topics are checked again with current rules.
    led.require_visible(&hidden_topics).await?;

    heartbeat.matched = match regex {
        None => None,
        Some(regex) if regex.is_empty() => Some(BTreeSet::new()),
        Some(regex) if defers_matches(led, heartbeat, &regex) => {
            groups.regexes.topics(&groups.node, regex).await?; // an invalid one is refused at once
            Some(BTreeSet::new())
        }
        Some(regex) => {
            let matching = groups.regexes.topics(&groups.node, regex).await?;
            let visible = matching.iter().filter(|it| is_visible(&groups.authorizer, context, it.as_str()));
            let visible: BTreeSet<_> = visible.cloned().collect();
            Some(groups.node.catalog.read(|catalog| super::regex::without_copies(catalog, &visible)))
        }
    };
    Ok(())
}

async fn propose(led: &LedGroup<'_>, heartbeat: &Heartbeat) -> Result<HeartbeatReply, GroupError> {
    let names = heartbeat.topics.iter().chain(&heartbeat.matched).flatten().cloned().collect();
    let reply = match led.propose_with_topics(Change::Heartbeat(heartbeat.clone()), &names).await {
        Err(GroupError::Protocol(KafkaError::OtherProtocol)) if heartbeat.epoch == Heartbeat::JOIN => {
            migration::upgrade(led, heartbeat).await
        }
        Err(GroupError::Protocol(error)) => Err(unless_expired(error, heartbeat).into()),
        other => other,
    };
    match reply? {
        Reply::Heartbeat(reply) => Ok(reply),
        other => Err(unexpected(&other)),
    }
}

/// A member whose session has expired may find that its group has become classic. It must join again, not give up.
fn unless_expired(error: KafkaError, heartbeat: &Heartbeat) -> KafkaError {
    match error {
        KafkaError::OtherProtocol if heartbeat.epoch != Heartbeat::JOIN => KafkaError::UnknownMemberId,
        other => other,
    }
}

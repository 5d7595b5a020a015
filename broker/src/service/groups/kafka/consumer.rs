//! The heartbeat of the consumer protocol (KIP-848), with which a member joins, gets partitions and leaves.

use std::{collections::BTreeSet, time::Duration};

use busbar_machine::{
    catalog::Access,
    group::{
        Group,
        kafka::{Change, Heartbeat, HeartbeatReply, Reply},
    },
};

use super::{
    GroupError, KafkaGroups,
    led_group::{LedGroup, unexpected},
    new_member_id,
};
use crate::{
    cluster::shard_topics::topic_updates,
    groups::shard::no_leader,
    service::{RequestContext, authorization::topics::is_visible},
};

/// The heartbeat interval while partitions move, because each step of a move takes a heartbeat.
const RECONCILING_INTERVAL: Duration = Duration::from_millis(500);

pub struct Answered {
    pub member_id: String,
    pub reply: HeartbeatReply,
    /// When the member should send its next heartbeat.
    pub interval: Duration,
}

/// A member that joins without a member id gets one.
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
    let subscribed = if heartbeat.epoch < Heartbeat::JOIN { Ok(()) } else { subscribe(&led, &mut heartbeat).await };
    // A member whose subscription is refused can't be told to give up partitions, so its session must expire.
    if matches!(subscribed, Ok(()) | Err(GroupError::Group(_))) {
        led.touch(&member_id);
    }
    subscribed?;
    let answer = led.read(|group, _| match heartbeat.epoch {
        Heartbeat::JOIN => Ok(None),
        _ => Group::consumer(group)?.answer(&heartbeat),
    })?;
    let reply = match answer {
        Some(reply) => reply,
        None => propose(&led, &heartbeat).await?,
    };
    led.touch(&member_id);
    let is_stable = Group::consumer(led.shard.read().group(&led.name)).is_ok_and(|group| group.is_stable());
    let interval = Duration::from_millis(groups.node.config.kafka.consumer_heartbeat_interval_ms.get());
    Ok(Answered { member_id, reply, interval: if is_stable { interval } else { interval.min(RECONCILING_INTERVAL) } })
}

/// Authorizes the member's topics and finds those that match its regular expression. Each heartbeat does so anew, and
/// so follows new topics and changed rights.
async fn subscribe(led: &LedGroup<'_>, heartbeat: &mut Heartbeat) -> Result<(), GroupError> {
    let LedGroup { groups, context, .. } = led;
    let (topics, regex) = led.read(|group, _| {
        let known = Group::consumer(group).and_then(|group| group.member(&heartbeat.identity)).ok();
        let topics = heartbeat.topics.as_ref().or(known.map(|member| &member.topics));
        let hidden = topics.into_iter().flatten().filter(|it| !is_visible(&groups.authorizer, context, it.as_str()));
        Ok((hidden.cloned().collect::<Vec<_>>(), heartbeat.regex.clone().or(known.map(|member| member.regex.clone()))))
    })?;
    for topic in &topics {
        groups.authorizer.require(context, Access::DescribeTopic(topic.as_str())).await.map_err(|refusal| {
            if refusal.denies_access() { GroupError::TopicDenied } else { GroupError::Group(refusal) }
        })?;
    }
    heartbeat.matched = match regex {
        None => None,
        Some(regex) if regex.is_empty() => Some(BTreeSet::new()),
        Some(regex) => {
            let matching = groups.regexes.topics(&groups.node, regex).await?;
            Some(matching.iter().filter(|it| is_visible(&groups.authorizer, context, it.as_str())).cloned().collect())
        }
    };
    Ok(())
}

async fn propose(led: &LedGroup<'_>, heartbeat: &Heartbeat) -> Result<HeartbeatReply, GroupError> {
    let prepare = || {
        let names = heartbeat.topics.iter().chain(&heartbeat.matched).flatten();
        let seen = led.groups.node.catalog.read(|catalog| topic_updates(catalog, &led.shard.read(), names, []));
        Ok((Change::Heartbeat(heartbeat.clone()), Some(seen.ok_or_else(no_leader)?)))
    };
    match led.propose_with(prepare).await? {
        Reply::Heartbeat(reply) => Ok(reply),
        other => Err(unexpected(&other)),
    }
}

//! The requests of a classic group's members. A join and a sync wait until the other members have done their part.

use std::collections::BTreeMap;

use busbar_machine::{
    catalog::Access,
    group::{
        Group,
        kafka::{Change, ClassicGroup, ClassicJoin, Identity, JoinProgress, KafkaError, Phase, Reply},
    },
};
use busbar_proto::{MemberId, Reason, Refusal};
use bytes::Bytes;

use super::{
    GroupError, KafkaGroups,
    led_group::{LedGroup, unexpected},
    migration, new_member_id,
};
use crate::service::RequestContext;

/// One request can remove all members of a group.
const LEAVING_MEMBERS_MAX: usize = busbar_proto::limits::LARGE_GROUP_MEMBERS_MAX;

pub struct JoinRequest {
    pub protocol_type: String,
    /// A new member has an empty member id.
    pub join: ClassicJoin,
    /// Whether the client can first ask for an id. A retry of its join then does not add a second member.
    pub can_reserve_id: bool,
}

/// A member's place in a generation.
pub struct Joined {
    pub member_id: String,
    pub generation: i32,
    pub protocol_type: String,
    pub protocol: String,
    pub leader_id: String,
    /// For the leader: the members and their metadata.
    pub members: Vec<(Identity, Bytes)>,
    /// Whether the generation has its assignments already.
    pub is_assigned: bool,
    /// The id of the static member that this one has replaced.
    pub replaced: Option<String>,
}

/// Handles JoinGroup: proposes the join to the group's shard (its Raft group), and waits until the rebalance has formed
/// a generation. Joins again if that generation is already over, or the group has changed to the consumer protocol.
pub async fn join(
    groups: &KafkaGroups,
    context: &RequestContext,
    name: &str,
    request: JoinRequest,
) -> Result<Joined, GroupError> {
    let JoinRequest { protocol_type, mut join, can_reserve_id } = request;
    let led = groups.open(context, name, |name| Access::Group(name)).await?;
    let config = &groups.node.config.kafka;
    let allowed = config.session_timeout_min_ms.get()..=config.session_timeout_max_ms.get();
    if !allowed.contains(&join.session_timeout_ms.into()) {
        return Err(GroupError::InvalidSessionTimeout);
    }

    let mut is_new = identify(&led, &protocol_type, &mut join, can_reserve_id)?;
    let identity = join.identity.clone();
    loop {
        led.touch(&identity.member_id);
        let replaced = match propose_join(&led, &protocol_type, &join, is_new).await? {
            Reply::Joined { replaced } => replaced,
            // A group of the consumer protocol handles the join as a heartbeat, and waits for nobody.
            Reply::Heartbeat(reply) => return Ok(joined_without_leader(protocol_type, join, reply.epoch)),
            other => return Err(unexpected(&other)),
        };

        match led.wait(&identity.member_id, |group| join_outcome(group, &identity)).await? {
            JoinOutcome::Joined(joined) => return Ok(Joined { replaced, ..joined }),
            JoinOutcome::MustJoinAgain => is_new = false,
        }
    }
}

enum JoinOutcome {
    Joined(Joined),
    MustJoinAgain,
}

/// How a member's join has ended. `None` while the rebalance waits for other members.
fn join_outcome(group: Option<&Group>, identity: &Identity) -> Result<Option<JoinOutcome>, KafkaError> {
    let has_changed_protocol = Group::consumer(group).is_ok();
    if has_changed_protocol {
        return Ok(Some(JoinOutcome::MustJoinAgain));
    }

    let classic = Group::classic(group)?;
    Ok(match classic.join_progress(identity)? {
        JoinProgress::Waiting => None,
        JoinProgress::Joined(number) => Some(JoinOutcome::Joined(joined(classic, number))),
        // A generation that has ended before the member heard of it is of no use to the member.
        JoinProgress::Outdated => Some(JoinOutcome::MustJoinAgain),
    })
}

/// Proposes a classic join or, if the group has members of the consumer protocol, a join of that *mixed* group.
async fn propose_join(
    led: &LedGroup<'_>,
    protocol_type: &str,
    join: &ClassicJoin,
    is_new: bool,
) -> Result<Reply, GroupError> {
    if !migration::is_mixed(led) {
        let gathers = led.groups.node.config.kafka.initial_rebalance_delay_ms.get() > 0;
        let change = Change::Join { protocol_type: protocol_type.to_owned(), join: join.clone(), is_new, gathers };
        match led.propose(change).await {
            // The group changed to the consumer protocol before the join was applied. Clients give up at this error, so
            // join the mixed group instead.
            Err(GroupError::Protocol(KafkaError::InconsistentGroupProtocol)) if migration::is_mixed(led) => {}
            result => return result,
        }
    }
    migration::join(led, protocol_type, join, is_new).await
}

/// The response to a classic member in a group of the consumer protocol. No member leads, because the coordinator
/// assigns.
fn joined_without_leader(protocol_type: String, join: ClassicJoin, generation: i32) -> Joined {
    Joined {
        member_id: join.identity.member_id,
        generation,
        protocol_type,
        protocol: join.protocols.into_iter().next().map(|preferred| preferred.name).unwrap_or_default(),
        leader_id: String::new(),
        members: Vec::new(),
        is_assigned: true,
        replaced: None,
    }
}

/// Gives a new member its id, and returns whether the member is new.
///
/// A client that `can_reserve_id` and is not static is first refused with its id (KIP-394), and joins again with that
/// id. The reservation is only in the coordinator's memory, and tells that this second join is of a new member.
fn identify(
    led: &LedGroup<'_>,
    protocol_type: &str,
    join: &mut ClassicJoin,
    can_reserve_id: bool,
) -> Result<bool, GroupError> {
    if !join.identity.member_id.is_empty() {
        return Ok(led.shard.kafka_timers().lock().take_reserved_id(&led.name, &join.identity.member_id));
    }

    led.read(|group, _| match Group::consumer(group) {
        Ok(consumer) if !consumer.members.is_empty() => consumer.check_protocols(protocol_type, join),
        _ => Group::classic_to_join(group)?.unwrap_or(&ClassicGroup::default()).check_protocols(protocol_type, join),
    })?;

    let member_id = new_member_id(join.identity.instance_id.as_ref().unwrap_or(&join.client.id));
    if can_reserve_id && join.identity.instance_id.is_none() {
        led.shard.kafka_timers().lock().reserve_id(&led.name, &member_id);
        return Err(GroupError::MemberIdRequired(member_id));
    }
    join.identity.member_id = member_id;
    Ok(true)
}

fn joined(group: &ClassicGroup, number: MemberId) -> Joined {
    let id_of = |number| group.members.get(&number).map(|member| member.join.identity.member_id.clone());
    let members = group.members.values().map(|member| {
        (member.join.identity.clone(), member.join.metadata(&group.protocol).cloned().unwrap_or_default())
    });
    Joined {
        member_id: id_of(number).unwrap_or_default(),
        generation: group.generation,
        protocol_type: group.protocol_type.clone(),
        protocol: group.protocol.clone(),
        leader_id: group.leader.and_then(id_of).unwrap_or_default(),
        members: if group.leader == Some(number) { members.collect() } else { Vec::new() },
        is_assigned: group.phase == Phase::Stable,
        replaced: None,
    }
}

pub struct SyncRequest {
    pub identity: Identity,
    pub generation: i32,
    /// The protocol type and the protocol that the member expects, if the request has them.
    pub protocol_type: Option<String>,
    pub protocol: Option<String>,
    /// From the leader, by member id.
    pub assignments: BTreeMap<String, Bytes>,
}

impl SyncRequest {
    /// The member's protocol that the request names, or else its preferred one.
    pub(super) fn check_protocol(&self, protocol_type: &str, join: &ClassicJoin) -> Result<String, KafkaError> {
        let has_type = self.protocol_type.as_ref().is_none_or(|named| named == protocol_type);
        let found = join.protocols.iter().find(|it| self.protocol.as_ref().is_none_or(|named| *named == it.name));
        found.filter(|_| has_type).map(|it| it.name.clone()).ok_or(KafkaError::InconsistentGroupProtocol)
    }
}

pub struct Synced {
    pub protocol_type: String,
    pub protocol: String,
    pub assignment: Bytes,
}

pub async fn sync(
    groups: &KafkaGroups,
    context: &RequestContext,
    name: &str,
    request: SyncRequest,
) -> Result<Synced, GroupError> {
    let led = groups.open(context, name, |name| Access::Group(name)).await?;
    led.touch(&request.identity.member_id);
    let step = led.read(|group, shard| match Group::consumer(group) {
        Ok(consumer) => migration::sync(&led, consumer, shard, &request).map(SyncStep::Done),
        Err(_) => start_sync(Group::classic(group)?, &request),
    })?;
    let (assigns, protocol_type, protocol) = match step {
        SyncStep::Done(synced) => return Ok(synced),
        SyncStep::Wait { assigns, protocol_type, protocol } => (assigns, protocol_type, protocol),
    };

    let SyncRequest { identity, generation, assignments, .. } = request;
    if assigns {
        led.propose(Change::Sync { identity: identity.clone(), generation, assignments }).await?;
    }

    let assigned = |group: Option<&Group>| match Group::consumer(group) {
        Ok(_) => Err(KafkaError::RebalanceInProgress),
        Err(_) => Ok(Group::classic(group)?.assignment(&identity, generation)?.cloned()),
    };
    let assignment = led.wait(&identity.member_id, assigned).await?;
    Ok(Synced { protocol_type, protocol, assignment })
}

enum SyncStep {
    Done(Synced),
    /// Wait for the leader's assignments. `assigns` says that this request is the leader's, and brings them.
    Wait {
        assigns: bool,
        protocol_type: String,
        protocol: String,
    },
}

fn start_sync(group: &ClassicGroup, request: &SyncRequest) -> Result<SyncStep, KafkaError> {
    let number = group.check_member(&request.identity, request.generation)?;
    request.check_protocol(&group.protocol_type, &group.members[&number].join)?;
    // In a group that has just become classic, each member was told its own protocol.
    if group.is_joining() {
        return Err(KafkaError::RebalanceInProgress);
    }
    if request.protocol.as_ref().is_some_and(|named| *named != group.protocol) {
        return Err(KafkaError::InconsistentGroupProtocol);
    }

    let assigns = group.phase == Phase::Syncing && group.leader == Some(number);
    Ok(SyncStep::Wait { assigns, protocol_type: group.protocol_type.clone(), protocol: group.protocol.clone() })
}

pub async fn heartbeat(
    groups: &KafkaGroups,
    context: &RequestContext,
    name: &str,
    (identity, generation): (&Identity, i32),
) -> Result<(), GroupError> {
    let led = groups.open(context, name, |name| Access::Group(name)).await?;
    led.touch(&identity.member_id);
    led.read(|group, _| {
        let must_rejoin = if let Ok(consumer) = Group::consumer(group) {
            consumer.must_rejoin(consumer.classic_member(identity, generation)?.0)
        } else {
            let classic = Group::classic(group)?;
            classic.check_member(identity, generation)?;
            classic.is_joining()
        };
        if must_rejoin { Err(KafkaError::RebalanceInProgress) } else { Ok(()) }
    })
}

/// Removes members of either protocol, and returns the result for each.
pub async fn leave(
    groups: &KafkaGroups,
    context: &RequestContext,
    name: &str,
    members: Vec<Identity>,
) -> Result<Vec<Result<(), KafkaError>>, GroupError> {
    let led = groups.open(context, name, |name| Access::Group(name)).await?;
    if members.len() > LEAVING_MEMBERS_MAX {
        let message = format!("a request removes at most {LEAVING_MEMBERS_MAX} members");
        return Err(Refusal::new(Reason::InvalidArgument, message).into());
    }

    let mut results = match led.propose(Change::Leave(members.clone())).await {
        Ok(Reply::Each(results)) => results,
        Ok(other) => return Err(unexpected(&other)),
        Err(GroupError::Protocol(error)) => vec![Err(error); members.len()],
        Err(error) => return Err(error),
    };

    for (Identity { member_id, instance_id }, result) in members.iter().zip(&mut results) {
        if led.shard.kafka_timers().lock().take_reserved_id(&led.name, member_id) {
            *result = Ok(());
        }
        // Only an operator names a static member without its member id.
        if let Some(instance) = instance_id.as_ref().filter(|_| member_id.is_empty() && result.is_ok()) {
            let resource = format!("{name}/{instance}");
            groups.authorizer.audit().change(context, "group.remove_member", &resource, &Ok(()));
        }
    }
    Ok(results)
}

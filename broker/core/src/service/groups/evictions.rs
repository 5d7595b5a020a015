//! Takes one member out of a group or a queue for a time. The group's coordinator serves an eviction.
//!
//! An eviction first stores a [ban](crate::groups::bans), which ends a member's stream and refuses its joins. The
//! coordinator then edits the member's commits, so that they look like an orderly release, and removes the member. In a
//! queue the ban is all: the partitions' leaders take the worker's leases back, and give it no others.

use std::{ops::RangeInclusive, sync::Arc, time::Duration};

use busbar_delivery::skip;
use busbar_machine::{
    catalog::{Access, Catalog, Operation},
    group::{Command, Committed, Edit, Group, Outcome, PartitionKey, ReplaceCommit, queue::Queue},
};
use busbar_macros::boxed;
use busbar_proto::{
    GroupName, MemberId, Reason, Refusal,
    ops::{EvictMemberResponse, GroupBan},
};
use futures::{StreamExt as _, stream};

use super::router::{ShardRouter, unknown_group};
use crate::{
    cluster::LocalNode,
    groups::{
        Shard,
        bans::{self, Ban, Subject},
    },
    queue::settings::{KEY_ORDER, Settings},
    service::{RequestContext, audit::Changes, authorization::Authorizer},
};

const DURATIONS: RangeInclusive<Duration> = Duration::from_secs(1)..=Duration::from_secs(7 * 86_400);
/// The bans of one group. They are stored by one command of the catalog, and searched at each heartbeat.
const BANS_MAX: usize = 100;
/// How long an eviction waits for its ban to reach this node's catalog.
const BAN_WAIT: Duration = Duration::from_secs(5);
/// An edit that a commit has overtaken still ends the member's claim, so the second attempt succeeds.
const ATTEMPTS_MAX: usize = 3;
/// The partitions whose commits are edited at once.
const EDITS_MAX: usize = 32;

/// A request to evict a member.
pub struct EvictMember {
    pub group: GroupName,
    /// An id or a name.
    pub member: String,
    pub duration: Duration,
    pub dry_run: bool,
}

/// Whom an eviction hits.
#[derive(Default)]
struct Plan {
    subjects: Vec<Subject>,
    /// `None` in a queue, and for a name that is kept out already.
    native_member: Option<MemberId>,
    response: EvictMemberResponse,
}

/// Serves `busbar group evict`.
pub struct EvictionHandler {
    node: Arc<LocalNode>,
    router: ShardRouter,
    authorizer: Arc<Authorizer>,
}

impl EvictionHandler {
    pub(crate) fn new(node: Arc<LocalNode>, authorizer: Arc<Authorizer>) -> Self {
        Self { router: ShardRouter::new(node.clone()), node, authorizer }
    }

    /// Evicts a member. Evicting a name again replaces the end of its ban.
    #[boxed]
    pub async fn evict(&self, context: &RequestContext, request: &EvictMember) -> Result<EvictMemberResponse, Refusal> {
        let name = &request.group;
        self.authorizer.require(context, Access::OnGroup(Operation::AlterConfigs, name.as_str())).await?;
        if !DURATIONS.contains(&request.duration) {
            return Err(Refusal::new(Reason::InvalidArgument, "an eviction lasts from a second to a week"));
        }

        let shard = self.router.led_shard_of_existing(name)?;
        shard.read_barrier().await?;
        let current = self.bans(name);
        let Plan { subjects, native_member, mut response } = self.plan(&shard, request, &current)?;
        let until_ms = self.node.clock.unix_ms().saturating_add(request.duration.as_millis() as i64);
        response.until_ms = until_ms;

        let (replaced, kept): (Vec<Ban>, Vec<Ban>) =
            current.into_iter().partition(|ban| subjects.contains(&ban.subject));
        if kept.len() + subjects.len() > BANS_MAX {
            let message =
                format!("at most {BANS_MAX} names and processes can be kept out of a group: pause it instead");
            return Err(Refusal::new(Reason::LimitReached, message));
        }
        self.node.catalog.read(|catalog| catalog.entity_configs().check_room_for(name.as_str()))?;
        if request.dry_run {
            return Ok(response);
        }

        let added: Vec<Ban> = subjects.into_iter().map(|subject| Ban { subject, until_ms }).collect();
        let eviction = async {
            self.store(name, &replaced, &added).await?;
            match native_member {
                Some(member) => self.remove(&shard, name, member).await,
                None => Ok(0),
            }
        };
        let resource = format!("{name} {}", request.member);
        let mut changes = Changes::default();
        changes.set("duration_ms", request.duration.as_millis());
        response.unreleased_partitions = self
            .authorizer
            .audit()
            .record_changes(context, ("group.evict", resource.as_str()), changes, eviction)
            .await?;

        tracing::warn!(group = %name, member = ?request.member, duration = ?request.duration, "evicted a member");
        Ok(response)
    }

    /// Ends all bans of a group, and returns whether it had any. Any node serves this.
    #[boxed]
    pub async fn lift(&self, context: &RequestContext, group: &GroupName) -> Result<bool, Refusal> {
        self.authorizer.require(context, Access::OnGroup(Operation::AlterConfigs, group.as_str())).await?;
        self.authorizer.catch_up().await?;
        let current = self.bans(group);
        if current.is_empty() {
            return Ok(false);
        }

        let removal = self.store(group, &current, &[]);
        let mut changes = Changes::default();
        for ban in &current {
            let (Subject::Name(subject) | Subject::Process(subject)) = &ban.subject;
            changes.replace(&format!("{subject} banned until_ms"), Some(ban.until_ms), None);
        }
        self.authorizer
            .audit()
            .record_changes(context, ("group.lift_evictions", group.as_str()), changes, removal)
            .await?;
        Ok(true)
    }

    /// Who is kept out of a group. The caller has checked the right to describe it.
    pub fn describe(&self, group: &GroupName) -> Vec<GroupBan> {
        let to_wire = |ban: Ban| {
            let mut wire = GroupBan::default();
            wire.until_ms = ban.until_ms;
            wire.is_name = matches!(ban.subject, Subject::Name(_));
            let (Subject::Name(subject) | Subject::Process(subject)) = ban.subject;
            wire.subject = subject;
            wire
        };
        self.bans(group).into_iter().map(to_wire).collect()
    }

    fn bans(&self, group: &GroupName) -> Vec<Ban> {
        let now_ms = self.node.clock.unix_ms();
        self.node.catalog.read(|catalog| bans::in_force(catalog.entity_configs(), group, now_ms))
    }

    fn plan(&self, shard: &Shard, request: &EvictMember, current: &[Ban]) -> Result<Plan, Refusal> {
        let EvictMember { group: name, member: wanted, .. } = request;
        let has_key_order = self.node.catalog.read(|all| Settings::of(all.entity_configs(), name).flag(KEY_ORDER));
        let machine = shard.read();
        let group = machine.group(name).ok_or_else(|| unknown_group(name))?;
        if group.kafka().is_some() {
            let message = format!(
                "'{name}' is a Kafka consumer group, whose members join again at once and read without naming their \
                 group: stop the client, or deny its principal the group with `busbar acl`"
            );
            return Err(Refusal::new(Reason::FailedPrecondition, message));
        }

        let mut plan = match group.queue() {
            Some(queue) => plan_workers(queue, wanted),
            None => plan_member(group, wanted),
        };
        let by_name = Subject::Name(wanted.clone());
        if plan.subjects.is_empty() && current.iter().any(|ban| ban.subject == by_name) {
            plan.subjects.push(by_name);
        }
        if plan.subjects.is_empty() {
            let message = format!("group '{name}' has no member with this id or name: see `busbar group describe`");
            return Err(Refusal::new(Reason::FailedPrecondition, message));
        }

        for subject in &plan.subjects {
            if let Subject::Name(banned) = subject {
                plan.response.banned_name.clone_from(banned);
            }
        }

        // An evicted worker stays listed.
        let is_banned =
            |id: &&String| current.iter().any(|ban| matches!(&ban.subject, Subject::Process(it) if it == *id));
        let workers = group.queue().into_iter().flat_map(|queue| queue.workers().keys());
        let evicted_earlier = workers.filter(is_banned).filter(|id| !plan.response.members.contains(*id)).count();
        plan.response.remaining = (group.member_count() - plan.response.members.len() - evicted_earlier) as u32;
        plan.response.keeps_leases = has_key_order && plan.response.is_queue;
        Ok(plan)
    }

    /// Changes a group's bans, and waits until this node enforces the change.
    async fn store(&self, group: &GroupName, removed: &[Ban], added: &[Ban]) -> Result<(), Refusal> {
        self.node.catalog.submit(bans::replace(group.as_str(), removed, added)).await.map(drop)?;

        let is_applied = |catalog: &Catalog| {
            let now_ms = self.node.clock.unix_ms();
            let current = bans::in_force(catalog.entity_configs(), group, now_ms);
            added.iter().all(|ban| ban.until_ms <= now_ms || current.contains(ban))
        };
        if self.node.catalog.wait_until(BAN_WAIT, is_applied).await {
            return Ok(());
        }
        Err(Refusal::new(Reason::OutcomeUnknown, "the ban is stored, but has not reached the group's coordinator yet"))
    }

    /// Removes a banned member, and returns the number of its partitions whose commits still look like a crash.
    async fn remove(&self, shard: &Shard, name: &GroupName, member: MemberId) -> Result<u32, Refusal> {
        let held: Vec<PartitionKey> = {
            let machine = shard.read();
            let positions = machine.group(name).into_iter().flat_map(Group::partitions);
            positions.filter(|(_, position)| position.holder == Some(member)).map(|(key, _)| *key).collect()
        };
        let edits: Vec<_> = held.into_iter().map(|key| release(shard, name, member, key)).collect();
        let results: Vec<bool> = stream::iter(edits).buffer_unordered(EDITS_MAX).collect().await;

        let joins = shard.read().group(name).and_then(|group| group.members().get(&member)).map(|found| found.joins);
        if let Some(joins) = joins {
            let command = Command::Remove { group: name.clone(), member, joins, now_ms: self.node.clock.unix_ms() };
            shard.propose(&command).await.map(drop)?;
        }
        Ok(results.into_iter().filter(|is_released| !is_released).count() as u32)
    }
}

/// Selects a native member by its id, or else by its name.
fn plan_member(group: &Group, wanted: &str) -> Plan {
    let by_id = wanted.parse::<u64>().ok().and_then(|id| group.members().get_key_value(&MemberId::new(id)));
    let by_name = || group.members().iter().find(|(_, member)| !wanted.is_empty() && member.name == wanted);

    let mut plan = Plan::default();
    if let Some((id, member)) = by_id.or_else(by_name) {
        plan.subjects.push(Subject::of_member(&member.name, &member.instance));
        plan.native_member = Some(*id);
        plan.response.members.push(id.to_string());
    }
    plan
}

/// Selects one worker by its id, or all workers of a name. An id does not ban the worker's name, which is often a
/// default that all workers share, such as the program's name.
fn plan_workers(queue: &Queue, wanted: &str) -> Plan {
    let mut plan = Plan::default();
    let mut selected = vec![wanted.to_owned()];
    if !queue.workers().contains_key(wanted) {
        let named = queue.workers().iter().filter(|(_, (_, worker))| !wanted.is_empty() && worker.client.id == wanted);
        selected = named.map(|(id, _)| id.clone()).collect();
        if !selected.is_empty() {
            plan.subjects.push(Subject::Name(wanted.to_owned()));
        }
    }

    plan.subjects.extend(selected.iter().cloned().map(Subject::Process));
    plan.response.members = selected;
    plan.response.is_queue = true;
    plan
}

/// Edits a banned member's commit to that of an orderly release, and returns whether that has worked. Otherwise the
/// partition's next member would count a delivery of each record in flight, and suspect it of a crash.
async fn release(shard: &Shard, name: &GroupName, member: MemberId, key: PartitionKey) -> bool {
    for _ in 0..ATTEMPTS_MAX {
        let position = shard.read().group(name).and_then(|group| group.partitions().get(&key).cloned());
        let held = position.filter(|position| position.holder == Some(member));
        let Some(current) = held.and_then(|position| position.committed) else { return true };
        let state = if current.state.is_empty() {
            Ok(current.state.clone())
        } else {
            skip::as_released(current.offset, &current.state)
        };
        // A state that this node can't read is that of another client, which counts deliveries in its own way.
        let Ok(state) = state else { return false };

        // Even an unchanged commit is stored again, because that ends the claim under which the member could commit.
        let expected = current.digest();
        let committed = Committed { state, ..current };
        let edit = Edit::Replace(ReplaceCommit { group: name.clone(), key, expected, committed, force: false });
        match shard.propose(&Command::Edit(Box::new(edit))).await {
            Ok(Outcome::Edited) => return true,
            Ok(_) => {}
            Err(refusal) => {
                tracing::warn!(group = %name, %refusal, "an evicted member's commit could not be edited");
                return false;
            }
        }
    }
    false
}

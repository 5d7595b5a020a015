//! One member's session on its coordinator: heartbeats, assignments, releases and leaving.
//!
//! Invariant: a membership ends when another stream joins with its id, when its session expires, when the member is
//! evicted, or when this node stops leading the shard. The error tells the member which.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};

use busbar_machine::group::{Command, Committed, HeldClaim};
use busbar_proto::{Generation, GroupName, MemberId, Reason, Refusal};
use bytes::Bytes;

use super::{router::ShardRouter, subscription::Subscription};
use crate::{
    groups::{MemberWatch, Shard, bans::Subject},
    raft::LeadershipWatch,
};

/// Heartbeats per session timeout.
const HEARTBEATS_PER_SESSION: u64 = 4;

/// A member's session on one stream.
pub struct Membership {
    pub(super) router: ShardRouter,
    pub(super) shard: Arc<Shard>,
    pub(super) group: GroupName,
    pub(super) member: MemberId,
    /// The member's join count. A later join on another stream increments it.
    pub(super) joins: u64,
    pub(super) instance: Bytes,
    /// The member's name or, without one, its process.
    pub(super) subject: Subject,
    /// The member has sent `Leave`, so the end of its session is no crash.
    pub(super) has_left: Arc<AtomicBool>,
    pub(super) session_timeout_ms: u64,
    pub(super) watch: Arc<MemberWatch>,
    /// Only if the member has patterns, or reads replay topics.
    pub(super) subscription: Option<Subscription>,
}

/// The partitions that a member should hold, and those that it should release.
pub struct Assignment {
    pub generation: Generation,
    pub partitions: Vec<AssignedPartition>,
    pub to_release: Vec<HeldClaim>,
    pub waits_for_filter: bool,
}

/// One partition of an [`Assignment`].
pub struct AssignedPartition {
    pub held: HeldClaim,
    pub topic: String,
    pub committed: Option<Committed>,
}

/// Follows the leadership of a member's shard.
pub struct CoordinatorWatch(LeadershipWatch);

impl CoordinatorWatch {
    /// Waits for a change. Fails when this node's replica of the shard has stopped. Cancel safe.
    pub async fn changed(&mut self) -> Result<(), Refusal> {
        if self.0.changed().await {
            Ok(())
        } else {
            Err(Refusal::new(Reason::ShuttingDown, "the shard left this node: find it again"))
        }
    }
}

impl Membership {
    pub fn member(&self) -> MemberId {
        self.member
    }

    pub fn session_timeout_ms(&self) -> u64 {
        self.session_timeout_ms
    }

    pub fn heartbeat_interval_ms(&self) -> u64 {
        (self.session_timeout_ms / HEARTBEATS_PER_SESSION).max(1)
    }

    pub fn watch_coordinator(&self) -> CoordinatorWatch {
        CoordinatorWatch(self.shard.group().watch_leadership())
    }

    /// Waits until the assignment may have changed, or the membership may have ended. Cancel safe.
    pub async fn changed(&mut self) {
        let Some(subscription) = &mut self.subscription else { return self.watch.changed().await };
        tokio::select! {
            biased;
            () = self.watch.changed() => {}
            () = subscription.changed() => {}
        }
    }

    /// Subscribes the member to the topics that its patterns match now. Call it before [`Self::assignment`].
    ///
    /// # Errors
    /// The membership has ended.
    pub async fn follow_topics(&mut self) -> Result<(), Refusal> {
        let Some(subscription) = &mut self.subscription else { return Ok(()) };
        let Some(command) = subscription.change(&self.shard, self.member, self.joins)? else { return Ok(()) };
        match subscription.propose(&self.shard, &command).await {
            // The member keeps its current topics, and the subscription has logged that.
            Err(refusal) if refusal.reason == Reason::LimitReached => Ok(()),
            result => result.map(drop),
        }
    }

    /// Extends the member's session.
    ///
    /// # Errors
    /// The membership has ended.
    pub fn heartbeat(&self) -> Result<(), Refusal> {
        self.check()?;
        self.shard.touch(&self.group, self.member);
        // Without a quorum there may be a newer leader that has reassigned this member's partitions.
        self.router.require_quorum(&self.shard)
    }

    /// Checks that this stream still holds the membership, and otherwise says who or what has ended it.
    fn check(&self) -> Result<(), Refusal> {
        self.shard.require_leading()?;
        if let Some(ban) = self.router.ban(&self.group, &self.subject) {
            return Err(ban.refusal(Reason::UnknownMember, &self.group));
        }

        let machine = self.shard.read();
        let member = machine.group(&self.group).and_then(|group| group.members().get(&self.member));
        let (reason, message) = match member {
            Some(member) if member.joins == self.joins => return Ok(()),
            Some(member) if member.instance != self.instance => {
                let message = format!(
                    "another instance has joined group '{}' as '{}' and replaced this one: stop this instance",
                    self.group, member.name
                );
                (Reason::FencedMember, message)
            }
            Some(_) => (Reason::FailedPrecondition, "the member has opened another stream".to_owned()),
            None => {
                let message = format!(
                    "group '{}' has no member {}: its session has expired, join again",
                    self.group, self.member
                );
                (Reason::UnknownMember, message)
            }
        };
        Err(Refusal::new(reason, message))
    }

    /// The member's assignment, if it differs from the last one sent.
    ///
    /// # Errors
    /// The membership has ended.
    pub fn assignment(&mut self) -> Result<Option<Assignment>, Refusal> {
        self.check()?;
        let machine = self.shard.read();
        let Some(group) = machine.group(&self.group) else { return Ok(None) };
        if !self.watch.update(group) {
            return Ok(None);
        }

        let partitions = group.assignment(self.member).map(|(key, position)| AssignedPartition {
            held: HeldClaim { key, claim: position.claim },
            topic: machine.topics().get(&key.topic).map_or_else(String::new, |topic| topic.name.as_str().to_owned()),
            committed: position.committed.clone(),
        });
        let assignment = Assignment {
            generation: group.generation(),
            partitions: partitions.collect(),
            // This includes claims that were assigned and revoked before the member saw them. Only the member can
            // release them.
            to_release: group.to_release(self.member).map(|(key, claim)| HeldClaim { key, claim }).collect(),
            waits_for_filter: group.waits_for_filter(self.member),
        };
        Ok(Some(assignment))
    }

    /// Releases partitions that the member has stopped processing. The caller records a heartbeat first.
    pub async fn release(&self, held: Vec<HeldClaim>) -> Result<(), Refusal> {
        if held.is_empty() {
            return Ok(());
        }
        let command = Command::Release { group: self.group.clone(), member: self.member, held };
        self.shard.propose(&command).await.map(drop)
    }

    /// Removes the member from its group. A named member keeps its partitions until its session expires.
    ///
    /// # Errors
    /// This node does not lead the shard.
    pub async fn leave(&self, now_ms: i64) -> Result<(), Refusal> {
        self.has_left.store(true, Ordering::Release);
        if matches!(self.subject, Subject::Name(_)) {
            return Ok(());
        }

        let group = self.group.clone();
        let member = self.member;
        let joins = self.joins;
        self.shard.propose(&Command::Remove { group, member, joins, now_ms }).await.map(drop)
    }
}

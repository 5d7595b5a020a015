//! The consumer group members that a node runs for HTTP pulls, from a member's first pull until it is idle.
//!
//! All pulls of a group are forwarded to one node. There the callers of one principal share a member, which holds each
//! delivered record under a lease until a worker settles the record with its receipt. A member outlives the credentials
//! that started it, so `renew` gives its client those of a later caller if they last longer.

use std::{
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use busbar_client::StartAt;

use super::{
    member::{Member, MemberKey},
    renewal::RenewingClient,
};
use crate::{backend::IdentityKey, cache::Cache, caller::Caller, problem::Problem, state::Gateway};

const MEMBERS_MAX: usize = 128;
/// A member that nobody pulls from keeps its partitions from the group's other members.
const IDLE_MAX: Duration = Duration::from_secs(30);
/// A member that can't deliver its large batches, as in a paused group, would keep their memory from others for ever.
const BLOCKING_MAX: Duration = Duration::from_secs(10);
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

pub(crate) struct Members {
    running: Cache<MemberKey, Member>,
    /// The members' clients, by the caller that started each client, and by the `rights` of its members. So a client
    /// that matches patterns never takes the credentials of a caller with other rights.
    clients: Cache<(IdentityKey, Option<String>), RenewingClient>,
}

impl Default for Members {
    fn default() -> Self {
        Self {
            running: Cache::new("members of groups", MEMBERS_MAX),
            clients: Cache::new("clients of members", MEMBERS_MAX),
        }
    }
}

impl Members {
    /// Returns the running member for `key`, or joins the group. `key` must have the principal of `caller`. The
    /// caller's rights are checked first, because the caller shares the member and may renew the member's credentials.
    pub(super) async fn get_or_join(
        gateway: &Gateway,
        caller: &Caller,
        key: &MemberKey,
        from: StartAt,
    ) -> Result<Arc<Member>, Problem> {
        caller.identity().require_membership(&key.group, &key.topics).await?;

        let join = || Self::join(gateway, caller, key, from);
        let member = gateway.members.running.get_or_open(key, join).await?;

        member.client.renew(caller);
        // Only the member's first pull starts the task that expires its leases and closes it.
        let was_kept = member.is_kept.swap(true, Relaxed);
        if !was_kept {
            tokio::spawn(keep(gateway.clone(), member.clone()));
        }
        Ok(member)
    }

    /// Joins the group, through the client that all members started by `caller` share.
    async fn join(gateway: &Gateway, caller: &Caller, key: &MemberKey, from: StartAt) -> Result<Member, Problem> {
        let client_key = (caller.key(), key.rights.clone());
        let client = gateway.members.clients.get_or_open(&client_key, || RenewingClient::connect(caller)).await?;
        client.renew(caller);

        let joined = Member::join(key.clone(), client.clone(), from, gateway.pulled_batches.for_new_holder()).await;
        if joined.as_ref().is_err_and(|problem| !problem.is_retryable()) {
            // The client may have taken the credentials of a caller with other rights, so the next attempt gets a new
            // client.
            gateway.members.clients.remove(&client_key, &client);
        }
        joined
    }

    /// Finds a member of the caller's principal, checks the caller's rights, and renews the member's credentials.
    ///
    /// The caller must also be allowed to read the topics of the leases in `numbers`. A pattern may have matched those
    /// with another caller's credentials, and a principal's rights may differ by host.
    pub(super) async fn find(
        &self,
        id: u64,
        numbers: &[u64],
        caller: &Caller,
        group: &str,
    ) -> Result<Option<Arc<Member>>, Problem> {
        let principal = caller.identity().principal();
        let found = self
            .running
            .find(|member| member.id == id && member.key.principal == principal && member.key.group == group);
        if let Some(member) = &found {
            let mut topics = member.leased_topics(numbers);
            topics.extend(member.key.topics.iter().cloned());
            let topics = Vec::from_iter(topics);
            caller.identity().require_membership(group, &topics).await?;
            if member.key.rights.as_ref().is_none_or(|rights| *rights == caller.identity().rights_key()) {
                member.client.renew(caller);
            }
        }
        Ok(found)
    }

    /// Closes the clients that have had no member for `idle`.
    pub(crate) fn evict_idle(&self, idle: Duration) {
        self.clients.evict_idle(idle);
    }

    /// Makes the next pull join anew. The member's receipts become stale.
    pub(super) fn retire(&self, member: &Arc<Member>) {
        self.running.remove(&member.key, member);
    }
}

/// Expires a member's leases, and closes it when it is idle, retired, or no longer on its group's node.
async fn keep(gateway: Gateway, member: Arc<Member>) {
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        let idle = member.expire();
        // `home_of` names a node only if another node now serves the group. The member first finishes its leases.
        let has_moved = idle >= CHECK_INTERVAL && gateway.backend.home_of(&member.key.group).is_some();
        let is_unused = idle >= IDLE_MAX || member.blocking_time() >= BLOCKING_MAX;
        if has_moved || is_unused || gateway.members.running.find(|cached| cached.id == member.id).is_none() {
            gateway.members.retire(&member);
            return member.close().await;
        }
    }
}

//! The members that a node runs for pulls, from their first pull until they are idle.

use std::{
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use busbar_client::StartAt;

use super::member::{Member, MemberKey};
use crate::{cache::Cache, caller::Caller, problem::Problem, state::Gateway};

const MEMBERS_MAX: usize = 128;
/// A member that nobody pulls from keeps its partitions from the group's other members.
const IDLE_MAX: Duration = Duration::from_secs(30);
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

pub(crate) struct Members(Cache<MemberKey, Member>);

impl Default for Members {
    fn default() -> Self {
        Self(Cache::new("members of groups", MEMBERS_MAX))
    }
}

impl Members {
    /// A new member has the credentials of `caller`. Its key has the principal, so all who share it have its rights.
    pub(super) async fn get_or_join(
        gateway: &Gateway,
        caller: &Caller,
        key: &MemberKey,
        from: StartAt,
    ) -> Result<Arc<Member>, Problem> {
        let join = || Member::join(key.clone(), caller.client().group(&key.group).from(from));
        let member = gateway.members.0.get_or_open(key, join).await?;
        if !member.is_kept.swap(true, Relaxed) {
            tokio::spawn(keep(gateway.clone(), member.clone()));
        }
        Ok(member)
    }

    pub(super) fn find(&self, id: u64, principal: &str, group: &str) -> Option<Arc<Member>> {
        self.0.find(|member| member.id == id && member.key.principal == principal && member.key.group == group)
    }

    /// Makes the next pull join anew. The member's receipts become stale.
    pub(super) fn retire(&self, member: &Arc<Member>) {
        self.0.remove(&member.key, member);
    }
}

/// Expires a member's leases, and closes it when it is idle, retired, or no longer on its group's node.
async fn keep(gateway: Gateway, member: Arc<Member>) {
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        let idle = member.expire();
        let has_moved = idle >= CHECK_INTERVAL && gateway.backend.home_of(&member.key.group).is_some();
        if has_moved || idle >= IDLE_MAX || gateway.members.0.find(|cached| cached.id == member.id).is_none() {
            gateway.members.retire(&member);
            return member.close().await;
        }
    }
}

//! A queue's workers as members in the native description of a group.

use std::time::Instant;

use busbar_machine::group::Group;
use busbar_proto::{GroupName, v1};

use super::kafka::admin::printable;
use crate::groups::Shard;

/// A worker's member id is the epoch of its last join. It owns no partition.
pub(super) fn add_members(
    shard: &Shard,
    (name, group): (&GroupName, &Group),
    now: Instant,
    response: &mut v1::DescribeGroupResponse,
) {
    let Some(queue) = group.queue() else { return };
    let sessions = shard.queue_sessions().lock();
    response.members.extend(queue.workers().iter().map(|(id, (epoch, worker))| {
        let silence = now.saturating_duration_since(sessions.last_seen(name, id).unwrap_or(now));
        v1::describe_group_response::Member {
            member_id: epoch.unsigned_abs().into(),
            member_name: printable(if worker.client.id.is_empty() { id } else { &worker.client.id }),
            topics: worker.topics.iter().map(ToString::to_string).collect(),
            session_timeout_ms: worker.session_timeout_ms,
            silent_ms: silence.as_millis().try_into().unwrap_or(u64::MAX),
        }
    }));
    response.members.sort_by_key(|member| member.member_id);
}

//! What keeps a member from its work although it is in contact with a cluster. A service waits for any of these to
//! pass, but a command with an end must neither report success nor wait for ever.

use super::{
    handle::{GroupHandle, MemberHandle},
    health::HealthStatus,
};

/// Why a member leaves records undone.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Hindrance {
    /// The details, for an error.
    pub cause: String,
    /// Waiting does not help, because somebody must correct the member or the cluster. A pause is meant to end.
    pub is_lasting: bool,
}

/// What hinders the member, lasting causes first. An outage is no hindrance. The call asks no broker.
pub fn hindrance(handle: &GroupHandle) -> Option<Hindrance> {
    let joined = handle.joined().ok()?;
    let health = handle.health();
    let cause_of = |status| (health.status == status).then(|| health.cause.clone());

    let lasting = cause_of(HealthStatus::WrongCluster)
        .or_else(|| changed_filter(joined))
        .or_else(|| deleted_topic(joined))
        .or_else(|| dead_letter_error(joined, true));
    if let Some(cause) = lasting {
        return Some(Hindrance { cause, is_lasting: true });
    }

    let cause =
        pause(joined).or_else(|| dead_letter_error(joined, false)).or_else(|| cause_of(HealthStatus::OverLimit))?;
    Some(Hindrance { cause, is_lasting: false })
}

fn changed_filter(MemberHandle { member, .. }: &MemberHandle) -> Option<String> {
    let group = &member.options.group;
    member.membership.lock().waits_for_filter.then(|| {
        format!(
            "the filter of group {group} has changed, so this member gets no records; `busbar group describe {group}` \
             shows the filter"
        )
    })
}

/// A topic that only a pattern selects may come and go.
fn deleted_topic(MemberHandle { member, worker }: &MemberHandle) -> Option<String> {
    let name = match worker {
        Some(worker) => worker.deleted_topic()?,
        None => {
            // The lock is taken only while a partition opens, and the caller asks again.
            let cores = member.cores.try_lock().ok()?;
            let is_missed = |name: &str| member.options.wanted.is_named(name);
            let is_replaced =
                |name: &str| cores.values().any(|core| *core.topic.name == *name && !core.topic.view().gone);
            let mut names = cores.values().map(|core| &core.topic.name);
            names.find(|name| is_missed(name) && !is_replaced(name))?.clone()
        }
    };
    Some(format!("topic {name} was deleted or renamed"))
}

fn dead_letter_error(MemberHandle { member, .. }: &MemberHandle, needs_operator: bool) -> Option<String> {
    let controls = member.controls.all();
    controls.iter().find_map(|(_, control)| control.unreported.waiting_dead_letter(needs_operator))
}

fn pause(MemberHandle { member, .. }: &MemberHandle) -> Option<String> {
    let group = &member.options.group;
    let is_paused = member.cluster.policies.watch().borrow().set.pause_of(group).is_some();
    is_paused.then(|| format!("group {group} is paused; `busbar group resume {group}` ends the pause"))
}

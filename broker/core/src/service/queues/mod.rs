//! Queues: a partition's leader leases its records to workers of any protocol.
//!
//! ```text
//!  worker ── settle, lease ──▶ partition's leader ── commit ──▶ the queue's shard
//!         ◀── once committed ──        └── dead letter ──▶ the leader of its partition
//! ```
//!
//! An acknowledgement crosses three tasks, which share the queue's `QueueState` under one lock:
//!
//! ```text
//!  request (handler)          partition (leader)       committer                   shard
//!  QueueState::settle
//!    ├── Handle::wake ──────▶ Leader::step
//!  Handle::committed            └── request ─────────▶ QueueState::take_commit
//!    ┆ waits for the                                     ├── Call::Update ───────▶ checks the claim,
//!    ┆ settled version                                   │◀─ Accepted ──────────── stores the state
//!    │◀─ Stage::Open(version) ──────────────────────── QueueState::finish_commit
//!  responds to the worker
//! ```
//! If the call fails, `QueueState::fail_commit` leaves the partition with changes to commit, and its task asks again.
//! If the shard refuses the commit, `QueueState::close` fails the waiting requests.
//!
//! | file | contents |
//! |---|---|
//! | `handler` | settles and leases for a worker |
//! | `unsent` | a request's leases until they are in its response, and their payment under a rate limit |
//! | `admin` | workers' sessions, descriptions, settings and offsets |
//! | `leader` | the task of an open partition: its claim, its reads and its timers |
//! | `policies` | keeps the open partitions under the current policies, and reports on canaries |
//! | `timers` | drops the timers that a later record of their key has replaced |
//! | `erasure` | finishes the jobs whose records are erased |
//! | `turns` | under key order, lets a partition and its replays lease in turn |
//! | `committer` | combines the commits of a node for each shard |
//! | `dead_letters` | copies the records that are given up |
//! | `letter_target` | where they may go, and who has allowed that |
//! | `calls`, `coordinator` | reach the leader of a shard or a partition; serve those calls |
//!
//! Invariant: neither a lease nor the result of a settlement leaves the node before the shard has committed it under the
//! leader's claim. So a leader that was replaced hands out nothing.

mod admin;
pub(crate) mod calls;
mod committer;
pub(crate) mod coordinator;
mod dead_letters;
mod erasure;
mod handler;
pub(crate) mod kind;
mod leader;
mod letter_target;
mod policies;
mod timers;
mod turns;
mod unsent;

use std::sync::Arc;

use busbar_delivery::window::Clock;
use busbar_proto::{GroupName, Reason, Refusal, derived::ReplayTopic, policy::Scope};

pub use self::{
    admin::{Heartbeat, Membership, QueueAdmin, SettingChanges},
    handler::{Exchange, Exchanged, Leased, QueueHandler, Worker},
};
pub(super) use self::{letter_target::configure, turns::announce as announce_replays};
use super::authorization::Authorizer;
pub use crate::queue::{Action, LeasedRecord, Settled, Settlement, WorkerKind, settings};
use crate::{
    cluster::LocalNode,
    env::clock::timer_now,
    queue::settings::{Rules, Settings},
    telemetry::LogRateLimiter,
};

/// What the handler and the tasks of its partitions share.
struct Shared {
    node: Arc<LocalNode>,
    authorizer: Arc<Authorizer>,
    committer: Arc<committer::Committer>,
    /// Limit the warnings about dead letters that are not backed up or not in the chosen topic, and about lost records.
    local_letters_log: LogRateLimiter,
    redirected_letters_log: LogRateLimiter,
    dropped_log: LogRateLimiter,
    /// Limits the warnings about jobs that wait for the bucket.
    bucket_log: LogRateLimiter,
    outage_log: LogRateLimiter,
    /// Limits the warnings about timers that wait for the key index.
    timer_log: LogRateLimiter,
    /// Limits the warnings about scheduled jobs that wait for the index of due times.
    due_log: LogRateLimiter,
}

impl Shared {
    fn rules(&self, group: &GroupName, topic: &str, principal: &str, kind: WorkerKind) -> Rules {
        let scope = Scope::new(source_of(topic, group), principal, Some(group.as_str()));
        self.node
            .catalog
            .read(|all| Settings::of(all.entity_configs(), group).rules(all.policies().active(), scope, kind))
    }
}

/// The topic whose policies, settings and dead letters apply to `topic`. For the queue's replay topic, that is its origin.
fn source_of<'a>(topic: &'a str, group: &GroupName) -> &'a str {
    ReplayTopic::origin_for(topic, group.as_str()).unwrap_or(topic)
}

fn clock(node: &LocalNode) -> Clock {
    let unix_ms = node.clock.unix_ms();
    Clock { now: timer_now(), unix_ms, shared_ms: unix_ms, random: rand::random() }
}

/// Closes a partition that the next request may open again.
fn reopen(why: &str) -> Refusal {
    Refusal::new(Reason::StaleClaim, why)
}

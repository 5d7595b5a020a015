//! Consumer groups on this node: one [`Shard`] for each shard replica, and the member [`sessions`] of the shards that
//! this node leads.
//!
//! ```text
//!   member stream ─▶ Join, Released, Leave ─┐
//!   commit ─────────────────────────────────┼─▶ Raft group ─▶ GroupShard (pure) ─▶ assignments pushed to members
//!   session timeout, changed topic ─────────┘
//! ```

pub(crate) mod bans;
pub mod canary;
pub mod consumer_times;
mod deliveries;
pub mod failure_rate;
mod handover;
pub(crate) mod queue_canary;
pub(crate) mod queue_sessions;
pub mod sessions;
pub mod shard;
mod watchers;

pub use sessions::{Session, Sessions};
pub use shard::{Shard, ShardOptions};
pub(crate) use watchers::MemberWatch;

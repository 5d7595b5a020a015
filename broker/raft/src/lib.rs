//! Raft groups on top of openraft. This is the only code that names openraft. It connects openraft's traits to Busbar's
//! log engine, state machines and peer links, and works around openraft's faults (see `workarounds.rs`).
//!
//! ```text
//!   partition, catalog ──▶ Group ──▶ openraft core ──▶ LogStore ──▶ busbar_storage::GroupLog
//!                                      │      └──────▶ StateMachine ──▶ a pure Machine + checkpoints
//!                                      └─ Network ──▶ peer links (one task per peer and lane)
//!
//!   failover, hibernation, peer server ──▶ Registry ──▶ RaftControl (one per replica) ──▶ openraft core
//! ```

#![allow(missing_docs, reason = "public only to the workspace: a name that says it all needs no comment")]

pub mod adapter;
mod control;
mod core_handle;
pub mod failover;
mod follower_reads;
pub mod group;
mod guarded_raft;
pub mod handle;
pub mod hibernation;
mod leadership;
pub mod machine;
mod machines;
mod membership;
pub mod network;
mod proposal;
pub mod recovery;
pub mod registry;
#[cfg(test)]
mod tests;
mod timers;
pub mod types;
mod workarounds;

pub use adapter::applied_machine::{AppliedMachine, AppliedState};
pub use follower_reads::ReaderGuard;
pub use group::{Group, GroupOptions};
pub use handle::{GroupHandle, Lag, Progress};
pub use leadership::{Leadership, LeadershipWatch};
pub use machine::{Applied, Machine};
pub use proposal::{ProposeError, Proposed};
pub use registry::{Recovering, Registry};
pub use types::{GroupError, Proposal, RaftTiming};

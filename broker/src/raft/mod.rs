//! The raft adapter: the only code that names openraft. Owns the mapping between openraft's traits and Busbar's
//! log engine, state machines and peer links, and every hazard that comes with it (each named where it is met).
//!
//! ```text
//!   partition, catalog ──▶ Group ──▶ openraft core ──▶ LogStore ──▶ busbar_storage::GroupLog
//!                                      │      └──────▶ StateMachine ──▶ a pure Machine + checkpoints
//!                                      └─ Network ──▶ peer links (one task per peer and lane)
//!   liveness ──▶ succession: elections when a node is lost          hibernation ──▶ pulse: groups without work sleep
//! ```

pub mod adapter;
#[cfg(test)]
mod ending_tests;
pub mod failover;
mod follower_reads;
pub mod group;
pub mod handle;
#[cfg(test)]
mod hazard_tests;
#[cfg(test)]
mod heir_tests;
pub mod hibernation;
pub mod machine;
mod membership;
pub mod network;
mod pulse;
pub mod recovery;
pub mod registry;
#[cfg(test)]
mod suite_tests;
pub mod types;

pub use adapter::shared::{AppliedState, Shared};
pub use follower_reads::ReaderGuard;
pub use group::{Group, GroupHandle, GroupOptions, ProposeError, Proposed};
pub use machine::{Applied, Machine};
pub use registry::Registry;
pub use types::{Proposal, RaftTiming};

//! The raft adapter: the only code that names openraft. Owns the mapping between openraft's traits and Busbar's
//! log engine, state machines and peer links, and every hazard that comes with it (each named where it is met).
//!
//! ```text
//!   partition, catalog ──▶ Group ──▶ openraft core ──▶ LogStore ──▶ busbar_storage::GroupLog
//!                                      │      └──────▶ StateMachine ──▶ a pure Machine + checkpoints
//!                                      └─ Network ──▶ peer links (one task per peer and lane)
//!   liveness ──▶ succession: elections when a node is lost          hibernation ──▶ pulse: groups without work sleep
//! ```

mod audience;
pub mod checkpoint;
pub mod convert;
pub mod copies;
mod ending;
#[cfg(test)]
mod ending_tests;
pub mod group;
pub mod handle;
#[cfg(test)]
mod hazard_tests;
#[cfg(test)]
mod heir_tests;
pub mod hibernation;
mod installing;
pub mod liveness;
pub mod log_store;
pub mod machine;
mod members;
pub mod network;
mod overruled;
pub mod pace;
pub mod pledge;
mod pulse;
pub mod rebuild;
pub mod registry;
mod replay;
mod rest;
pub mod runtime;
pub mod shared;
pub mod state_machine;
pub mod succession;
#[cfg(test)]
mod suite_tests;
pub mod types;

pub use audience::Seat;
pub use group::{Group, GroupHandle, GroupOptions, ProposeError, Proposed};
pub use machine::{Applied, Machine};
pub use registry::Registry;
pub use shared::{AppliedState, Shared};
pub use types::{Proposal, RaftTiming};

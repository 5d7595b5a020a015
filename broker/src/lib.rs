//! Busbar's broker: a replicated log in partitions, each its own raft group.
//!
//! ```text
//!   listener ──▶ service ─────┬─▶ cluster ──▶ partition ──▶ raft ──▶ busbar-storage (log engine), peer links
//!   (gRPC)       (handlers)   │   (shared     groups        (openraft adapter)
//!                controller ──┘    state)     admission              env (injected dependencies)
//!                (loops)
//! ```
//! [`node`] wires these together. Imports go downward only. Only [`mod@raft`] names `openraft`, and only [`listener`]
//! and `raft::network` name `tonic`. `tests/tests/tidy/layers.rs` checks these rules.

pub mod admission;
pub mod cluster;
pub mod config;
mod controller;
pub mod data_dir;
pub mod env;
pub mod groups;
pub mod listener;
pub mod node;
pub mod partition;
pub mod raft;
pub mod service;
pub mod telemetry;
pub mod tls;
pub mod util;

pub use node::{Node, StartError};

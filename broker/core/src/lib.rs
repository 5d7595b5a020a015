//! Busbar's broker: a replicated log whose partitions live in Raft groups. This crate has a node's state, its request
//! handlers and its background loops.
//!
//! ```text
//!   busbar-listener ──▶ service ─────┬─▶ cluster ──▶ partition ──▶ busbar-raft ──▶ busbar-storage, peer links
//!   (gRPC, Kafka,       (handlers)   │   (shared     groups        (openraft)
//!    HTTP)              controller ──┘    state)     admission     busbar-env (injected dependencies)
//!                       (loops)                      queue
//! ```
//! `busbar-node` wires these together. Imports go downward only, which `tests/tests/tidy/layers.rs` checks.

#![allow(missing_docs, reason = "public only to the workspace: a name that says it all needs no comment")]

pub mod admission;
pub mod cluster;
pub mod config;
pub mod controller;
pub mod data_dir;
pub mod groups;
pub mod offline;
pub mod partition;
pub mod queue;
pub mod remote;
pub mod service;
pub mod telemetry;
pub mod tls;
mod yaml;

use busbar_env::{self as env, util};
use busbar_raft as raft;

//! Recovers a replica whose log, checkpoint or Raft core has failed.

pub(crate) mod divergence;
pub(crate) mod fatal;
pub mod rebuild;
pub mod repair;
pub(crate) mod replay;
pub mod replica_tombstone;

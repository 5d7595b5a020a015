//! Recovers a replica whose log, checkpoint or Raft core has failed, or whose log went back.

pub mod conflict;
pub(crate) mod divergence;
pub(crate) mod fatal;
pub mod rebuild;
pub mod repair;
pub(crate) mod replay;
pub mod replica_tombstone;
pub mod rollback;
pub mod sections;
pub mod single_voter;

//! Recovers a replica whose log, checkpoint or Raft core has failed, or whose log went back.

pub(crate) mod conflict;
pub(crate) mod divergence;
pub(crate) mod fatal;
pub mod rebuild;
pub mod repair;
pub(crate) mod replay;
pub mod replica_tombstone;
pub(crate) mod rollback;
pub(crate) mod sections;
pub(crate) mod single_voter;

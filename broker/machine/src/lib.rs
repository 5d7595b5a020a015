//! Busbar's replicated state machines: the state that every replica computes from the same log.
//!
//! | module | owns |
//! |---|---|
//! | [`partition`] | a partition's offsets, log start and producer table, and the leader's speculative copy of them |
//! | [`catalog`] | cluster metadata: nodes, topics, placement, moves, producer ids |
//! | [`group`] | consumer groups: members, partition assignment, committed offsets |
//! | [`transaction`] | transactional ids: their epochs, participants and decisions |
//! | [`remote`] | what a partition has in the bucket, and the formats there |
//! | [`retention`] | the new log start that a topic's retention limits allow |
//! | [`capacity`] | how applications share a bounded table |
//! | [`codec`] | encoding primitives for entries and checkpoints |
//! | `field` | binary formats that are declared as lists of fields |
//!
//! Invariant: equal inputs give equal states and equal bytes on every replica. This crate therefore reads no clock,
//! generates no random number, touches no file, starts no task and never iterates in hash order. Time and randomness
//! are arguments.

#[macro_use]
mod field;

pub mod capacity;
pub mod catalog;
pub mod codec;
pub mod group;
pub mod partition;
pub mod remote;
pub mod retention;
pub mod transaction;

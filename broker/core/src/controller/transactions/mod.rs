//! The work of coordinators and participants for transactions. Nothing is authorized here.
//!
//! | file | contents |
//! |---|---|
//! | `calls` | reaches a coordinator from any node |
//! | `leader` | serves those calls on a shard's leader |
//! | `handover` | forwards Kafka's requests when a coordinator has just moved |
//! | `markers` | takes a decision to the participants |
//! | `coordinator` | the loops of a shard's leader: markers, timeouts and expiry |

mod calls;
mod coordinator;
pub(crate) mod handover;
mod leader;
mod markers;

pub(crate) use calls::{change, describe, enlist, finished, is_transient, unexpected};
pub(super) use coordinator::coordinate;
pub(crate) use leader::{describe_led, serve};

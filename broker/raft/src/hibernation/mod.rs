//! Saves the heartbeats of groups that do not need them. Idle groups sleep, and busy groups stop their timers.
//!
//! Rejected options, beside those of decision 0007:
//! - A longer heartbeat interval tolerates fewer lost heartbeats.
//! - Stopping the timers only while the log grows takes much more CPU under a trickle of records.
//! - Hibernating sooner adds a round trip to most records of such a trickle.
//! - With a limit on the groups that have entries in flight (not measured), groups without a quorum would hold the
//!   permits.

mod contact;
pub(crate) mod peer_restart;
pub(crate) mod replica;
mod scheduler;
mod state;
mod timer_scan;

pub use scheduler::{Hibernation, HibernationOptions};
pub use timer_scan::switch_timers;

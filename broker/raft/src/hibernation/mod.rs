//! Saves the heartbeats of groups that do not need them. Idle groups sleep, and busy groups stop their timers.

mod contact;
pub(crate) mod peer_restart;
pub(crate) mod replica;
mod scheduler;
mod state;
mod timer_scan;

pub use scheduler::{Hibernation, HibernationOptions};
pub use timer_scan::switch_timers;

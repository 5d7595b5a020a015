//! Saves the ticks and heartbeats of groups that do not need them. Idle groups sleep, and busy groups skip their ticks.

mod contact;
pub(crate) mod peer_restart;
mod scheduler;
mod state;
pub mod tick_suppression;
pub(crate) mod ticks;

pub use scheduler::{Hibernation, HibernationOptions};

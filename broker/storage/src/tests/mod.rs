//! The engine as a whole: on a simulated disk, driven by hand, and on a real one with its threads.

mod basic;
mod calls;
mod crashes;
mod faults;
mod forged;
mod gaps;
mod left;
mod lost;
mod model;
mod pressure;
mod real;
mod repair;
mod restart;
mod rewrite;
mod shares;
mod takeover;
mod unreadable;

//! The engine as a whole: on a simulated disk, driven by hand, and on a real one with its threads.

mod basic;
mod calls;
mod crashes;
mod faults;
mod forged;
mod gaps;
mod lost;
mod model;
mod pressure;
mod promote;
mod real;
mod repair;
mod replica_tombstone;
mod restart;
mod rewrite;
mod shared_files;
mod unreadable;

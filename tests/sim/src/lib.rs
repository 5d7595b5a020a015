//! Deterministic simulation of Busbar: the real brokers and clients run in one thread, and a seed controls time,
//! randomness, disks and the network. The same seed gives the same run, bit for bit. See `docs/internals/SIMULATION.md`
//! for usage.
//!
//! ```text
//!   campaign ─▶ one process per seed ─▶ run: world + workload + faults ─▶ invariants during it, checker at its end
//!
//!   world ── machine (owns its tasks; a crash drops them) ── disk (loses unsynced data)
//!        └── net (delays, cuts, resets)               └── os (the C library's clock and randomness)
//! ```

pub mod campaign;
pub mod content;
pub mod disk;
pub mod drills;
pub mod faults;
pub mod fork_server;
pub mod history;
pub mod invariants;
pub mod kafka;
pub mod kubernetes;
pub mod machine;
pub mod net;
pub mod os;
pub mod outcome;
pub mod remote;
pub mod replicas;
pub mod rng;
pub mod rounds;
pub mod run;
pub mod scale;
pub mod speed;
pub mod summary;
pub mod tasks;
pub mod timeline;
pub mod trace;
pub mod workload;
pub mod world;

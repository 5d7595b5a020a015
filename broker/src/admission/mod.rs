//! Admission control: the limits that a publish passes before it reaches the disk.

pub(crate) mod budget;
pub mod disk_space;
pub(crate) mod fairness;
pub mod inflight;

//! Tests that run a real openraft core or openraft's storage suite on the adapter.

pub(crate) mod fixture;
mod hibernation;
mod leader_change;
mod openraft_contract;
mod restart;
mod storage_suite;
mod two_histories;

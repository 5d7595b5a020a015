//! Fuzzes the formats of shared Raft groups.
#![no_main]

use libfuzzer_sys::fuzz_target;

fuzz_target!(|bytes: &[u8]| {
    busbar_fuzz::shared_group::check(bytes);
});

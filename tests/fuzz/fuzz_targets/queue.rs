//! Fuzzes the formats of queues.
#![no_main]

use libfuzzer_sys::fuzz_target;

fuzz_target!(|bytes: &[u8]| {
    busbar_fuzz::queue::check(bytes);
});

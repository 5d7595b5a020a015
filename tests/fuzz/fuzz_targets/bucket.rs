//! Fuzzes the formats in the bucket.
#![no_main]

use libfuzzer_sys::fuzz_target;

fuzz_target!(|bytes: &[u8]| {
    busbar_fuzz::bucket::check(bytes);
});

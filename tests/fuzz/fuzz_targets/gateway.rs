//! Fuzzes the gateway's parsers and encoders. Any request gives records or a problem, and any record gives valid JSON.
#![no_main]

use libfuzzer_sys::fuzz_target;

fuzz_target!(|bytes: &[u8]| {
    busbar_gateway::fuzz::request(bytes);
});

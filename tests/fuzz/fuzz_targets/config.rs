//! Fuzzes configuration loading. Any text, as a file or as variables, gives a valid configuration or a list of errors.
//! A valid configuration round-trips through TOML.
#![no_main]

use std::{fs::File, io::Write as _, os::fd::AsRawFd as _};

use busbar_broker::config::{Config, ConfigErrors};
use libfuzzer_sys::fuzz_target;
use rustix::fs::{MemfdFlags, memfd_create};

/// Loads from an in-memory file, because disk I/O would dominate the run.
fn load(text: &str) -> Result<Config, ConfigErrors> {
    let mut file = File::from(memfd_create("config", MemfdFlags::CLOEXEC).expect("a file in memory"));
    file.write_all(text.as_bytes()).expect("writing to memory succeeds");
    Config::load(Some(format!("/proc/self/fd/{}", file.as_raw_fd()).as_ref()), std::iter::empty(), &[])
}

fuzz_target!(|text: &str| {
    if let Ok(config) = load(text) {
        let written = config.to_toml();
        assert_eq!(load(&written).expect("a printed configuration is valid").to_toml(), written);
    }
    let variables = text.lines().filter_map(|line| line.split_once('='));
    let variables = variables.map(|(name, value)| (format!("BUSBAR_{name}"), value.to_owned()));
    if let Err(errors) = Config::load(None, variables, &[]) {
        assert!(!errors.to_string().is_empty());
    }
});

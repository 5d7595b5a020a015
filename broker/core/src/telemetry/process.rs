//! The resources that the process uses, as Linux reports them. Only reports read them, and nothing depends on them,
//! so they are not injected. A value that can't be read is left out.

use std::fs;

use rustix::{
    process::{Resource, getrlimit},
    time::{ClockId, clock_gettime},
};

use super::exposition::{Exposition, Labels};

/// Adds the metrics of the process, which started at `started_unix_ms`.
pub fn export(out: &mut Exposition, started_unix_ms: i64) {
    let unlabelled = |value: Option<u64>| value.map(|value| (Labels::new(), value));
    let cpu = clock_gettime(ClockId::ProcessCPUTime);
    let cpu_seconds = cpu.tv_sec as f64 + cpu.tv_nsec as f64 / 1e9;
    let open_files = fs::read_dir("/proc/self/fd").ok().map(|entries| entries.count() as u64);
    let files_max = getrlimit(Resource::Nofile).current;
    let started = started_unix_ms as f64 / 1e3;

    out.gauge("busbar_process_start_time_seconds", "When the node started, since the Unix epoch.", started);
    out.counter("busbar_process_cpu_seconds_total", "User and system CPU time.", cpu_seconds);
    out.gauges("busbar_process_resident_memory_bytes", "Resident memory.", unlabelled(resident_bytes()));
    out.gauges("busbar_process_open_fds", "Open file descriptors.", unlabelled(open_files));
    out.gauges("busbar_process_max_fds", "The limit of open file descriptors.", unlabelled(files_max));
}

pub(crate) fn resident_bytes() -> Option<u64> {
    let pages: u64 = fs::read_to_string("/proc/self/statm").ok()?.split(' ').nth(1)?.parse().ok()?;
    Some(pages * rustix::param::page_size() as u64)
}

//! Measures the CPU time and the resident memory of processes on this machine.

use std::time::Duration;

use anyhow::Context as _;
use busbar_tests::node::resident_bytes;
use tokio::time::{Instant, sleep};

use crate::matrix::counters::cpu_ticks;

/// What one process has used during a period.
#[derive(Clone, Copy, Debug)]
pub(super) struct Usage {
    pid: u32,
    core_percent: f64,
    /// At the end of the period.
    megabytes: f64,
}

impl Usage {
    /// Measures this process, and then each of `nodes`.
    pub(super) async fn during(period: Duration, nodes: &[u32]) -> anyhow::Result<Vec<Self>> {
        let mut before = Vec::new();
        for pid in std::iter::once(std::process::id()).chain(nodes.iter().copied()) {
            before.push((pid, cpu_seconds(pid)?));
        }
        let began = Instant::now();
        sleep(period).await;

        let mut all = Vec::new();
        for (pid, seconds) in before {
            let core_percent = 100.0 * (cpu_seconds(pid)? - seconds) / began.elapsed().as_secs_f64();
            all.push(Self { pid, core_percent, megabytes: resident_bytes(pid)? as f64 / 1e6 });
        }
        Ok(all)
    }

    /// The figures, and what they add to those of `before`.
    pub(super) fn text(&self, before: &Self) -> String {
        let Self { pid, core_percent, megabytes } = *self;
        let name = if pid == std::process::id() { "client".to_owned() } else { format!("process {pid}") };
        let more_percent = core_percent - before.core_percent;
        let more_megabytes = megabytes - before.megabytes;
        format!("{name}: {core_percent:.2} % of a core ({more_percent:+.2}), {megabytes:.0} MB ({more_megabytes:+.0})")
    }
}

fn cpu_seconds(pid: u32) -> anyhow::Result<f64> {
    let path = format!("/proc/{pid}/stat");
    let stat = std::fs::read_to_string(&path).with_context(|| format!("read {path}"))?;
    let ticks = cpu_ticks(&stat).with_context(|| format!("{path} is not as expected"))?;
    Ok(ticks as f64 / rustix::param::clock_ticks_per_second() as f64)
}

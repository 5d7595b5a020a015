//! What a phase costs the brokers, and the controls that tell a slower broker from a slower machine.

use std::{fs, time::Duration};

use serde::Serialize;

use super::{
    clients::{LoadReport, WARM_UP},
    cluster::LocalCluster,
};
use crate::{disk::DiskBaseline, matrix::counters};

const DISK_TIME: Duration = Duration::from_secs(1);

/// The costs of one phase. A figure is absent if the system does not count it.
#[derive(Debug, Serialize)]
pub(super) struct Costs {
    broker_cpu_us_per_record: Option<f64>,
    /// Each phase has new clients, so only the machine can make them slower.
    client_cpu_us_per_record: Option<f64>,
    written_bytes_per_record: Option<f64>,
    idle_percent: Option<f64>,
    steal_percent: Option<f64>,
    /// The disk alone, right after the phase.
    disk_megabytes_per_second: f64,
}

impl Costs {
    /// Measures the disk, and combines that with the phase's results.
    pub(super) async fn measure(
        cluster: &LocalCluster,
        rates: Option<Rates>,
        clients: &[&LoadReport],
    ) -> anyhow::Result<Self> {
        let dirs = vec![cluster.dir(); cluster.pids().count()];
        let disk = tokio::task::spawn_blocking(move || DiskBaseline::measure(&dirs, true, DISK_TIME)).await??;
        let sum = |of: fn(&LoadReport) -> f64| clients.iter().map(|report| of(report)).sum::<f64>();
        let per_record = |rate: f64| ratio(rate, sum(|report| report.publish.records_per_second));
        let client_us = sum(|report| report.client_cpu_seconds) * 1e6;
        Ok(Self {
            broker_cpu_us_per_record: rates.and_then(|rates| per_record(rates.cores * 1e6)),
            client_cpu_us_per_record: ratio(client_us, sum(|report| report.publish.records as f64)),
            written_bytes_per_record: rates.and_then(|rates| per_record(rates.written_bytes?)),
            idle_percent: rates.map(|rates| rates.idle * 100.0),
            steal_percent: rates.map(|rates| rates.steal * 100.0),
            disk_megabytes_per_second: disk.megabytes_per_second,
        })
    }

    pub(super) fn line(&self) -> String {
        let shown =
            |value: Option<f64>, places: usize| value.map_or("-".to_owned(), |value| format!("{value:.places$}"));
        format!(
            "per record: brokers {} us, clients {} us, {} B written; cores {} % idle, {} % stolen; disk alone {:.0} MB/s",
            shown(self.broker_cpu_us_per_record, 2),
            shown(self.client_cpu_us_per_record, 2),
            shown(self.written_bytes_per_record, 0),
            shown(self.idle_percent, 0),
            shown(self.steal_percent, 0),
            self.disk_megabytes_per_second,
        )
    }
}

/// What all brokers use in a second, and the shares of the machine's time.
#[derive(Clone, Copy)]
pub(super) struct Rates {
    cores: f64,
    written_bytes: Option<f64>,
    idle: f64,
    steal: f64,
}

impl Rates {
    /// Watches the measured time of clients that start now.
    pub(super) async fn watch(cluster: &LocalCluster, duration: Duration) -> Option<Self> {
        tokio::time::sleep(WARM_UP).await;
        let before = Counters::read(cluster)?;
        tokio::time::sleep(duration).await;
        let after = Counters::read(cluster)?;
        let per_second = |after: u64, before: u64| after.saturating_sub(before) as f64 / duration.as_secs_f64();
        let machine: [f64; 8] = std::array::from_fn(|at| per_second(after.machine[at], before.machine[at]));
        let [_, _, _, idle, io_wait, _, _, steal] = machine;
        Some(Self {
            cores: per_second(after.ticks, before.ticks) / rustix::param::clock_ticks_per_second() as f64,
            written_bytes: after
                .written_bytes
                .zip(before.written_bytes)
                .map(|(after, before)| per_second(after, before)),
            idle: ratio(idle + io_wait, machine.iter().sum())?,
            steal: ratio(steal, machine.iter().sum())?,
        })
    }
}

struct Counters {
    ticks: u64,
    written_bytes: Option<u64>,
    machine: [u64; 8],
}

impl Counters {
    fn read(cluster: &LocalCluster) -> Option<Self> {
        let sum = |file: &str, parse: fn(&str) -> Option<u64>| -> Option<u64> {
            cluster.pids().map(|pid| parse(&fs::read_to_string(format!("/proc/{pid}/{file}")).ok()?)).sum()
        };
        Some(Self {
            ticks: sum("stat", counters::cpu_ticks)?,
            written_bytes: sum("io", counters::write_bytes),
            machine: counters::machine_ticks(&fs::read_to_string("/proc/stat").ok()?)?,
        })
    }
}

fn ratio(part: f64, whole: f64) -> Option<f64> {
    (whole > 0.0).then(|| part / whole)
}

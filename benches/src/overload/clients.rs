//! The well-behaved clients. Each is a separate process of this program's load tool, so that one can't delay another.

use std::{collections::BTreeMap, process::Stdio, time::Duration};

use anyhow::{Context as _, ensure};
use serde::{Deserialize, Serialize};
use tokio::{process::Command, time::timeout};

use crate::load::credentials;

/// Time to connect and warm up the disks before measuring.
pub(super) const WARM_UP: Duration = Duration::from_secs(2);
/// Time after measuring to read all acknowledged records.
const DRAIN: Duration = Duration::from_secs(30);
/// Extra time to create the topic and to exit.
const SLACK: Duration = Duration::from_secs(30);
/// In production, clients don't share the brokers' cores, so the full-load clients run at a lower priority.
const NICE: &str = "10";

/// One run of the load tool.
#[derive(Clone, Debug)]
pub(super) struct Run<'a> {
    pub(super) servers: &'a str,
    pub(super) topic: String,
    pub(super) partitions: u32,
    pub(super) size: u32,
    pub(super) producers: u16,
    /// `None` means full load.
    pub(super) rate: Option<u32>,
    pub(super) duration: Duration,
}

/// The JSON report of a run.
#[derive(Clone, Debug, Deserialize)]
pub(super) struct LoadReport {
    pub(super) publish: Publish,
    pub(super) ack_ms: Option<Percentiles>,
    pub(super) end_to_end_ms: Option<Percentiles>,
    pub(super) client_cpu_seconds: f64,
    pub(super) errors: u64,
    pub(super) error_messages: BTreeMap<String, u64>,
    pub(super) unresolved: u64,
    pub(super) lost: u64,
    pub(super) duplicates: u64,
    pub(super) reordered: u64,
    pub(super) corrupt: u64,
}

#[derive(Clone, Copy, Debug, Deserialize)]
pub(super) struct Publish {
    pub(super) records_per_second: f64,
    pub(super) records: u64,
}

/// Latency percentiles in milliseconds.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
pub(super) struct Percentiles {
    pub(super) p50: f64,
    pub(super) p99: f64,
    pub(super) max: f64,
}

impl Run<'_> {
    /// Runs the load tool to completion.
    ///
    /// # Errors
    /// The process can't start, does not exit, or prints no report.
    pub(super) async fn execute(self) -> anyhow::Result<LoadReport> {
        let tool = std::env::current_exe().context("find the path of this program")?;
        let mut command = match self.rate {
            Some(_) => Command::new(tool),
            None => {
                let mut nice = Command::new("nice");
                nice.args(["-n", NICE]).arg(tool);
                nice
            }
        };
        let millis = |time: Duration| format!("{}ms", time.as_millis());
        let Self { servers, topic, partitions, size, producers, rate, duration } = self;
        for (option, value) in [
            ("--server", servers.to_owned()),
            ("--topic", topic.clone()),
            ("--partitions", partitions.to_string()),
            ("--size", size.to_string()),
            ("--producers", producers.to_string()),
            ("--duration", millis(duration)),
            ("--warmup", millis(WARM_UP)),
            ("--drain", millis(DRAIN)),
            ("--output", "json".to_owned()),
        ] {
            command.args([option, &value]);
        }
        if let Some(rate) = rate {
            command.args(["--rate", &rate.to_string()]);
        }
        // The cluster is open, whatever credentials the user has for another.
        for variable in credentials::VARIABLES {
            command.env_remove(variable);
        }
        command.stdin(Stdio::null()).kill_on_drop(true);
        let ended = timeout(WARM_UP + duration + DRAIN + SLACK, command.output()).await;
        let output =
            ended.with_context(|| format!("the load on {topic} did not exit"))?.context("run the load tool")?;
        let errors = String::from_utf8_lossy(&output.stderr);
        ensure!(!output.stdout.is_empty(), "the load on {topic} printed no report: {}", errors.trim());
        serde_json::from_slice(&output.stdout).context("parse the load tool's report")
    }
}

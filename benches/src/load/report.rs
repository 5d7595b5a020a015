//! Formats the output of a run: the first line, one line per second, the summary, and the JSON object.
//!
//! The JSON keys are public (docs/reference/BENCH.md): keys may be added but not changed. 1 MB is 1,000,000 bytes of
//! record values, without keys, headers, framing or replication.

use std::{collections::BTreeMap, fmt::Write as _, time::Duration};

use serde::Serialize;

use super::{
    meter::Percentiles,
    options::{Compression, Durability, Options, TargetKind},
    target::TopicInfo,
};

const BYTES_PER_MEGABYTE: f64 = 1e6;

/// The parameters of a run.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub(crate) struct Setup {
    /// The broker under test.
    pub(crate) target: TargetKind,
    /// The topic's actual durability.
    pub(crate) durability: Durability,
    /// The topic's actual number of replicas.
    pub(crate) replicas: u32,
    /// Name of the topic.
    pub(crate) topic: String,
    /// The topic's actual number of partitions.
    pub(crate) partitions: u32,
    /// Bytes of each value.
    pub(crate) size: u32,
    /// The client's maximum batch size.
    pub(crate) batch_bytes: u32,
    /// The longest that the client waits to fill a batch.
    pub(crate) linger_ms: u64,
    /// The client's compression.
    pub(crate) compression: Compression,
    /// The most batches in flight per partition.
    pub(crate) in_flight: u32,
    /// The most bytes of unacknowledged records per producer.
    pub(crate) buffer_bytes: u32,
    /// Whether records had keys.
    pub(crate) keyed: bool,
    /// Whether records went to the partitions round-robin.
    pub(crate) even: bool,
    /// Whether each producer had its own connections.
    pub(crate) own_connections: bool,
    /// The number of producers.
    pub(crate) producers: u16,
    /// Consumers that had a partition to read.
    pub(crate) consumers: u32,
    /// The requested records per second. `None` means full load.
    pub(crate) rate: Option<u32>,
    /// The length of the warm-up.
    pub(crate) warmup_seconds: f64,
    /// The length of the measured period.
    pub(crate) duration_seconds: f64,
}

impl Setup {
    /// The setup of these options on this topic.
    pub(crate) fn new(options: &Options, info: &TopicInfo) -> Self {
        Self {
            target: options.target,
            durability: info.durability,
            replicas: info.replicas,
            topic: options.topic.clone(),
            partitions: info.partitions,
            size: options.size,
            batch_bytes: options.batch_bytes,
            linger_ms: options.linger,
            compression: options.compression,
            in_flight: options.in_flight,
            buffer_bytes: options.buffer_bytes,
            keyed: options.keyed,
            even: options.even,
            own_connections: options.own_connections || options.target != TargetKind::Busbar,
            producers: options.producers.get(),
            consumers: info.partitions.min(u32::from(options.consumers)),
            rate: options.rate.map(std::num::NonZeroU32::get),
            warmup_seconds: options.warmup.as_secs_f64(),
            duration_seconds: options.duration.as_secs_f64(),
        }
    }

    /// The first line.
    pub(crate) fn line(&self) -> String {
        let Self { replicas, topic, partitions, size, batch_bytes, linger_ms, .. } = self;
        let load = self.rate.map_or("full load".to_owned(), |rate| format!("{} records/s", grouped(u64::from(rate))));
        format!(
            "{}: durability {}, replicas {replicas}, partitions {partitions}{}, size {size} B, batch {batch_bytes} B, \
             linger {linger_ms} ms, compression {}, topic {topic}, producers {}, consumers {}, {load}",
            name(self.target),
            self.durability(),
            if self.even { " round-robin" } else { "" },
            name(self.compression),
            self.producers,
            self.consumers,
        )
    }

    /// Describes the durability. For Kafka it also names the settings, because Kafka's default is the weaker one.
    fn durability(&self) -> String {
        let how = match (self.target, self.durability) {
            (TargetKind::Kafka, Durability::Fsync) => " (acks=all, flush.messages=1)",
            (TargetKind::Kafka, Durability::Replicated) => " (acks=all, no fsync)",
            (TargetKind::Busbar | TargetKind::Nats, _) => "",
        };
        name(self.durability) + how
    }
}

/// The name of a value as it appears in `--help` and in the JSON.
pub(crate) fn name(value: impl clap::ValueEnum) -> String {
    value.to_possible_value().map_or_else(String::new, |value| value.get_name().to_owned())
}

/// One second of a run.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Tick {
    /// Time since the start of the run.
    pub(crate) elapsed: Duration,
    /// Length of the interval.
    pub(crate) interval: Duration,
    /// Whether any part of the interval was warm-up.
    pub(crate) warmup: bool,
    /// Records sent in the interval.
    pub(crate) sent: u64,
    /// Records acknowledged in the interval.
    pub(crate) acknowledged: u64,
    /// Bytes of a record.
    pub(crate) size: u32,
    /// Acknowledgement latency in the interval.
    pub(crate) ack: Option<Percentiles>,
    /// Acknowledged and not consumed at its end; `None` without consumers.
    pub(crate) backlog: Option<u64>,
    /// Failed deliveries since the start.
    pub(crate) errors: u64,
}

impl Tick {
    /// The line of this second.
    pub(crate) fn line(&self) -> String {
        let seconds = self.interval.as_secs_f64().max(f64::MIN_POSITIVE);
        let acknowledged = self.acknowledged as f64 / seconds;
        let (p50, p99) =
            self.ack.map_or(("-".into(), "-".into()), |ack| (format!("{:.3}", ack.p50), format!("{:.3}", ack.p99)));
        let mut line = format!(
            "{:>5.1} s  sent {:>9}/s  acked {:>9}/s  {:>8.2} MB/s  ack p50 {p50} ms  p99 {p99} ms  backlog {}",
            self.elapsed.as_secs_f64(),
            grouped((self.sent as f64 / seconds).round() as u64),
            grouped(acknowledged.round() as u64),
            acknowledged * f64::from(self.size) / BYTES_PER_MEGABYTE,
            self.backlog.map_or("-".to_owned(), grouped),
        );
        if self.errors > 0 {
            let _ = write!(line, "  errors {}", grouped(self.errors));
        }
        if self.warmup {
            line.push_str("  (warm-up)");
        }
        line
    }
}

/// The publish rate.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub(crate) struct Publish {
    /// Acknowledged records per second.
    pub(crate) records_per_second: f64,
    /// The same in millions of bytes of values.
    pub(crate) megabytes_per_second: f64,
    /// The number of acknowledged records.
    pub(crate) records: u64,
}

impl Publish {
    /// The rate of this many records of this size acknowledged over this time.
    pub(crate) fn new(records: u64, size: u32, over: Duration) -> Self {
        let per_second = records as f64 / over.as_secs_f64();
        Self {
            records_per_second: tenths(per_second),
            megabytes_per_second: (per_second * f64::from(size) / BYTES_PER_MEGABYTE * 1_000.0).round() / 1_000.0,
            records,
        }
    }
}

fn tenths(value: f64) -> f64 {
    (value * 10.0).round() / 10.0
}

/// The outcome of a run.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub(crate) struct Report {
    /// The parameters.
    #[serde(flatten)]
    pub(crate) setup: Setup,
    /// Acknowledged in the measured period.
    pub(crate) publish: Publish,
    /// From a record's scheduled time (full load: from the call of send) to its acknowledgement.
    pub(crate) ack_ms: Option<Percentiles>,
    /// From the same moment until a consumer receives the record.
    pub(crate) end_to_end_ms: Option<Percentiles>,
    /// Deliveries that failed, in any phase.
    pub(crate) errors: u64,
    /// The count of each error message.
    pub(crate) error_messages: BTreeMap<String, u64>,
    /// Sent, and neither acknowledged nor failed when the drain ended.
    pub(crate) unresolved: u64,
    /// Scheduled and never sent: the rate was not reached.
    pub(crate) unsent: u64,
    /// Acknowledged and never consumed, although the consumers had become idle.
    pub(crate) lost: u64,
    /// Consumed more than once.
    pub(crate) duplicates: u64,
    /// Consumed after a later record of the same producer and partition.
    pub(crate) reordered: u64,
    /// Records of this run that differ from what was sent.
    pub(crate) corrupt: u64,
    /// Whether consumers checked the records. It is `false` with `--consumers 0`.
    pub(crate) verified: bool,
    /// Batches that the client sent again.
    pub(crate) retries: u64,
    /// Acknowledged and not consumed at the end of the measured period.
    pub(crate) backlog_at_end: u64,
    /// The same after the drain.
    pub(crate) backlog: u64,
    /// How long the drain took.
    pub(crate) drain_seconds: f64,
    /// CPU time of this process, user and system, in the measured period.
    pub(crate) client_cpu_seconds: f64,
}

impl Report {
    /// Whether a record was lost, duplicated, reordered or corrupt.
    pub(crate) fn has_wrong_records(&self) -> bool {
        self.lost + self.duplicates + self.reordered + self.corrupt > 0
    }

    /// The reason why the run failed, if it did.
    pub(crate) fn failure(&self) -> Option<String> {
        let Self { lost, duplicates, reordered, corrupt, .. } = self;
        let topic = &self.setup.topic;
        if self.has_wrong_records() {
            return Some(format!(
                "topic {topic}: {lost} records lost, {duplicates} duplicated, {reordered} out of order, {corrupt} corrupt; \
                 keep the brokers' data directories and logs and compare the topic with busbar sub {topic}"
            ));
        }
        (self.publish.records == 0).then(|| {
            format!(
                "topic {topic}: no record was acknowledged in {} s; see the errors above and busbar cluster status",
                self.setup.duration_seconds
            )
        })
    }

    /// The object of `-o json`, on one line.
    ///
    /// # Errors
    /// A figure is not a number, which does not happen.
    pub(crate) fn json(&self) -> serde_json::Result<String> {
        serde_json::to_string(self)
    }

    /// The summary as text.
    pub(crate) fn text(&self) -> String {
        let mut out = String::new();
        let mut row = |label: &str, text: String| {
            let _ = writeln!(out, "{label:<11} {text}");
        };
        row(
            "publish",
            format!(
                "{} records/s  {:.2} MB/s  ({} records acknowledged in {} s)",
                grouped(self.publish.records_per_second.round() as u64),
                self.publish.megabytes_per_second,
                grouped(self.publish.records),
                self.setup.duration_seconds,
            ),
        );
        row("ack", latencies(self.ack_ms));
        row("end to end", latencies(self.end_to_end_ms));
        if self.verified {
            let at_end = grouped(self.backlog_at_end);
            let after = grouped(self.backlog);
            row("backlog", format!("{at_end} at the end, {after} after {:.1} s of drain", self.drain_seconds));
            row(
                "checks",
                format!(
                    "lost {}  duplicates {}  reordered {}  corrupt {}",
                    self.lost, self.duplicates, self.reordered, self.corrupt
                ),
            );
        } else {
            row("checks", "none: no consumer read the records (--consumers 0)".to_owned());
        }
        let Self { errors, retries, unresolved, unsent, .. } = self;
        row("faults", format!("errors {errors}  retries {retries}  unresolved {unresolved}  unsent {unsent}"));
        for (message, times) in &self.error_messages {
            row("", format!("{} x {message}", grouped(*times)));
        }
        let per_record = match self.publish.records {
            0 => String::new(),
            records => format!("  ({:.2} us per record)", self.client_cpu_seconds * 1e6 / records as f64),
        };
        row("client", format!("{:.2} CPU seconds{per_record}", self.client_cpu_seconds));
        if *unsent > 0 {
            row("note", "the rate was not reached: latencies grow with the length of the run".to_owned());
        }
        if self.backlog > self.lost {
            row("note", "the consumers did not catch up within --drain".to_owned());
        }
        row("", "1 MB = 1,000,000 bytes of record values; latencies count from the scheduled time".to_owned());
        out
    }
}

fn latencies(of: Option<Percentiles>) -> String {
    of.map_or("nothing was measured".to_owned(), |of| {
        format!(
            "p50 {:.3} ms  p95 {:.3} ms  p99 {:.3} ms  p99.9 {:.3} ms  max {:.3} ms",
            of.p50, of.p95, of.p99, of.p999, of.max
        )
    })
}

/// Formats a count with thousands separators: 1,234,567.
pub(crate) fn grouped(count: u64) -> String {
    let digits = count.to_string();
    let mut out = String::with_capacity(digits.len() + digits.len() / 3);
    for (at, digit) in digits.chars().enumerate() {
        if at > 0 && (digits.len() - at).is_multiple_of(3) {
            out.push(',');
        }
        out.push(digit);
    }
    out
}

/// Formats a byte count as whole MiB.
pub(crate) fn mebibytes(bytes: u64) -> String {
    format!("{:.0}", bytes as f64 / f64::from(1 << 20))
}

#[cfg(test)]
pub(crate) mod tests;

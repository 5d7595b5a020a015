//! Producers that send at a constant rate and record each outcome. After a fixed number of records a producer is
//! replaced by one with a new identity.

use std::{sync::Arc, time::Duration};

use busbar_checker::{Key, Kind, Op};
use futures::{StreamExt as _, future::BoxFuture, stream::FuturesUnordered};
use tokio::time::{MissedTickBehavior, interval};

use super::{Stop, retry_until};
use crate::{
    recorder::Recorder,
    target::{Clients, Publisher, SendOutcome},
};

/// The rate and limits of one producer.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ProducerConfig {
    per_second: f64,
    partitions: u32,
    /// The interval between bursts of sends.
    tick: Duration,
    missed_ticks: MissedTickBehavior,
    /// The producer waits when this many records have no response yet.
    in_flight_max: usize,
    /// The producer is replaced after this many records.
    records_max: u32,
}

impl ProducerConfig {
    /// One of `producers` that share `rate`. It is replaced regularly, and does not catch up after a stall.
    pub(crate) fn for_faults(rate: u32, producers: u32, partitions: u32) -> Self {
        Self {
            per_second: f64::from(rate) / f64::from(producers),
            partitions,
            tick: Duration::from_millis(10),
            missed_ticks: MissedTickBehavior::Delay,
            in_flight_max: 10_000,
            records_max: 20_000,
        }
    }

    /// A producer that adds no pauses of its own: it is not replaced, and it catches up after a stall.
    pub(crate) fn for_benchmark(rate: u32, producers: u32, partitions: u32) -> Self {
        Self {
            tick: Duration::from_millis(2),
            missed_ticks: MissedTickBehavior::Burst,
            in_flight_max: 1 << 18,
            records_max: u32::MAX,
            ..Self::for_faults(rate, producers, partitions)
        }
    }
}

type InFlight = FuturesUnordered<BoxFuture<'static, (u32, Key, u64, SendOutcome)>>;

/// Runs one producer after another until `stop`, then waits for the outstanding responses.
pub(crate) async fn run<C: Clients>(
    clients: C,
    recorder: Arc<Recorder>,
    config: ProducerConfig,
    mut stop: Stop,
) -> anyhow::Result<()> {
    let mut in_flight = InFlight::new();
    while let Some(publisher) = retry_until(&mut stop, || clients.publisher()).await {
        produce(&publisher, &recorder, config, &mut in_flight, &mut stop).await;
        // Record all outcomes of this producer before the next one starts as a new process.
        finish(&recorder, &mut in_flight).await;
    }
    Ok(())
}

/// Sends until the record limit is reached, the publisher fails, or `stop` is signalled.
async fn produce(
    publisher: &impl Publisher,
    recorder: &Recorder,
    config: ProducerConfig,
    in_flight: &mut InFlight,
    stop: &mut Stop,
) {
    let process = recorder.process();
    let mut ticks = interval(config.tick);
    ticks.set_missed_tick_behavior(config.missed_ticks);
    let mut due = 0.0;
    let mut sent = 0;
    while sent < config.records_max {
        tokio::select! {
            biased;
            () = stop.signalled() => return,
            Some(response) = in_flight.next() => record(recorder, response),
            _ = ticks.tick(), if in_flight.len() < config.in_flight_max => {
                due += config.per_second * config.tick.as_secs_f64();
                while f64::from(sent) < due {
                    let value = recorder.value();
                    let partition = (value % u64::from(config.partitions)) as u32;
                    let key = Key::new("chaos", partition);
                    let op = Op::Send { key: key.clone(), value, offset: None };
                    recorder.record(process, Kind::Invoke, op.clone());
                    let Ok(outcome) = publisher.publish(partition, value).await else {
                        recorder.record(process, Kind::Fail, op);
                        return;
                    };
                    in_flight.push(Box::pin(async move { (process, key, value, outcome.await) }));
                    sent += 1;
                }
            }
        }
    }
}

async fn finish(recorder: &Recorder, in_flight: &mut InFlight) {
    while let Some(response) = in_flight.next().await {
        record(recorder, response);
    }
}

fn record(recorder: &Recorder, (process, key, value, outcome): (u32, Key, u64, SendOutcome)) {
    let (kind, offset) = match outcome {
        SendOutcome::Stored(offset) => (Kind::Ok, Some(offset)),
        #[cfg(feature = "kafka")]
        SendOutcome::StoredEarlier => (Kind::Ok, None),
        SendOutcome::Rejected => (Kind::Fail, None),
        SendOutcome::Unknown => (Kind::Info, None),
    };
    recorder.record(process, kind, Op::Send { key, value, offset });
}

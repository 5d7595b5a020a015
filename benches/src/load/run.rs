//! One load run: opens the clients, starts all workers on one timeline, prints progress, drains, and builds the report.
//!
//! Invariants: consumers are positioned before the first record is sent. A worker's failure fails the run immediately.
//! Every wait has a limit.

use std::{collections::BTreeMap, num::NonZeroU32, sync::Arc, time::Duration};

use anyhow::Context as _;
use tokio::{
    task::JoinSet,
    time::{Instant, MissedTickBehavior, interval_at, sleep_until, timeout, timeout_at},
};
use tokio_util::sync::CancellationToken;

use super::{
    clock::{Clock, Nanos, process_cpu_time},
    ledger::{Ledger, Tally},
    meter::{AckMeter, Failures, Latencies},
    options::Options,
    payload::{Filler, Keys, PayloadBuilder, RunId},
    report::{Publish, Report, Setup, Tick},
    schedule::{Schedule, Timeline},
    target::{Producer, Target, TopicInfo, TopicRequest},
    worker_consumer::{ConsumerJob, consume},
    worker_producer::{Pace, ProducerJob, produce},
};

/// The delay before the first record, so that every worker has started.
const START_DELAY: Duration = Duration::from_millis(20);
/// After all records have arrived, the consumers keep reading until nothing arrives for this long. This catches a
/// duplicate of the very last batch.
const QUIET: Duration = Duration::from_millis(200);

/// A boundary of the measured period.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Boundary {
    /// The measured period starts.
    Begin,
    /// The measured period ends.
    End,
}

/// Callbacks for the progress of a run. The run calls them inline, so they must be quick.
pub(crate) struct Progress<'a> {
    /// Receives each line of output.
    pub(crate) print: &'a mut (dyn FnMut(&str) + Send),
    /// Called at the start and the end of the measured period.
    pub(crate) on_boundary: &'a mut (dyn FnMut(Boundary) + Send),
}

/// Runs the workload of `options` against `target`.
///
/// # Errors
/// The topic can't be created, a client can't be opened, or a worker fails. Lost or reordered records are not an error
/// here: see [`Report::failure`].
pub(crate) async fn run<T: Target>(target: &T, options: &Options, progress: Progress<'_>) -> anyhow::Result<Report> {
    let Progress { print, on_boundary } = progress;
    let &Options { partitions, replicas, durability, .. } = options;
    let info = target.prepare(TopicRequest { partitions, replicas, durability }).await?;
    let setup = Setup::new(options, &info);
    print(&setup.line());
    if let Some(note) = differences(options, &info) {
        print(&note);
    }
    let mut run = Run::start(target, options, setup).await?;
    run.watch(run.timeline.measure_from(), print).await?;
    on_boundary(Boundary::Begin);
    let cpu_before = process_cpu_time();
    run.watch(run.timeline.measure_until(), print).await?;
    let cpu = process_cpu_time().saturating_sub(cpu_before);
    on_boundary(Boundary::End);

    let backlog_at_end = run.ledger.tally().backlog();
    run.stop_producers.cancel();
    let drained = run.drain(options.drain).await?;
    let end_to_end = run.stop_consumers().await?;
    Ok(run.report(Totals { cpu, backlog_at_end, drained, end_to_end }))
}

/// A note for the user if an existing topic differs from the options.
fn differences(options: &Options, info: &TopicInfo) -> Option<String> {
    let differs = options.partitions.is_some_and(|wanted| wanted != info.partitions)
        || options.replicas.is_some_and(|wanted| wanted != info.replicas)
        || options.durability.is_some_and(|wanted| wanted != info.durability);
    differs.then(|| {
        format!(
            "note: topic {0} exists and is used unchanged; choose another topic to get the requested settings",
            options.topic
        )
    })
}

/// The result of a worker.
enum WorkerResult {
    Producer,
    Consumer(Latencies),
}

/// How the drain ended.
#[derive(Clone, Copy)]
struct Drained {
    took: Duration,
    /// No record was consumed in the second half of the time allowed.
    consumers_idle: bool,
}

/// The measurements of the phases, for the report.
struct Totals {
    cpu: Duration,
    backlog_at_end: u64,
    drained: Drained,
    end_to_end: Latencies,
}

/// A run in progress.
struct Run<P> {
    setup: Setup,
    clock: Clock,
    timeline: Timeline,
    ledger: Arc<Ledger>,
    producers: Vec<Arc<P>>,
    meters: Vec<Arc<AckMeter>>,
    workers: JoinSet<anyhow::Result<WorkerResult>>,
    producers_left: usize,
    consumers_left: usize,
    end_to_end: Latencies,
    stop_producers: CancellationToken,
    stop_consumers: CancellationToken,
    /// The time and the counts of the last printed line.
    printed: (Instant, Tally),
}

impl<P: Producer> Run<P> {
    /// Opens consumers, then producers, then fixes the timeline and starts all of them.
    async fn start<T: Target<Producer = P>>(target: &T, options: &Options, setup: Setup) -> anyhow::Result<Self> {
        let mut consumers = Vec::new();
        for index in 0..setup.consumers {
            let share: Vec<u32> = (index..setup.partitions).step_by(setup.consumers as usize).collect();
            consumers.push(target.consumer(&share).await.with_context(|| format!("open consumer {index}"))?);
        }
        let mut producers = Vec::new();
        for index in 0..setup.producers {
            producers.push(Arc::new(target.producer().await.with_context(|| format!("open producer {index}"))?));
        }
        let id = RunId::random();
        let size = options.size as usize;
        let filler = Filler::new(id.0, size);
        let keys = options.keyed.then(|| Arc::new(Keys::new()));

        let clock = Clock::start();
        let timeline = Timeline::new(Nanos::default().after(START_DELAY), options.warmup, options.duration);
        let ledger = Arc::new(Ledger::new(setup.producers.into(), setup.partitions));
        let mut run = Self {
            clock,
            timeline,
            meters: producers.iter().map(|_| Arc::new(AckMeter::new(timeline))).collect(),
            workers: JoinSet::new(),
            producers_left: producers.len(),
            consumers_left: consumers.len(),
            end_to_end: Latencies::new(),
            stop_producers: CancellationToken::new(),
            stop_consumers: CancellationToken::new(),
            printed: (clock.instant(timeline.start()), Tally::default()),
            setup,
            ledger,
            producers,
        };
        for (index, consumer) in (0..).zip(consumers) {
            let ledger = Arc::clone(&run.ledger);
            let stop = run.stop_consumers.clone();
            let job = ConsumerJob { index, consumer, timeline, clock, run: id, size, ledger, stop };
            run.workers.spawn(async move { consume(job).await.map(WorkerResult::Consumer) });
        }
        for (index, producer) in (0u32..).zip(&run.producers) {
            let schedule = |rate| Schedule::new(&timeline, rate, index, NonZeroU32::from(options.producers));
            let job = ProducerJob {
                index,
                producer: Arc::clone(producer),
                pace: options.rate.map_or(Pace::FullLoad, |rate| Pace::Scheduled(schedule(rate))),
                timeline,
                clock,
                run: id,
                payload: PayloadBuilder::new(filler.clone(), size, index),
                keys: keys.clone(),
                partitions: NonZeroU32::new(run.setup.partitions).filter(|_| options.even),
                ledger: Arc::clone(&run.ledger),
                meter: Arc::clone(&run.meters[index as usize]),
                stop: run.stop_producers.clone(),
            };
            run.workers.spawn(async move {
                produce(job).await.with_context(|| format!("producer {index} failed"))?;
                Ok(WorkerResult::Producer)
            });
        }
        Ok(run)
    }

    /// Prints one line per second until `until`. Fails as soon as a worker fails.
    async fn watch(&mut self, until: Nanos, print: &mut (dyn FnMut(&str) + Send)) -> anyhow::Result<()> {
        let second = Duration::from_secs(1);
        let mut ticks = interval_at(self.printed.0 + second, second);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
        let end = self.clock.instant(until);
        loop {
            tokio::select! {
                biased;
                Some(ended) = self.workers.join_next() => self.worker_finished(ended)?,
                () = sleep_until(end) => break,
                _ = ticks.tick() => print(&self.tick().line()),
            }
        }
        // Print the last partial second, unless it is negligible.
        if self.printed.0.elapsed() > second / 10 {
            print(&self.tick().line());
        }
        Ok(())
    }

    /// What happened since the last line.
    fn tick(&mut self) -> Tick {
        let now = Instant::now();
        let tally = self.ledger.tally();
        let (then, before) = std::mem::replace(&mut self.printed, (now, tally));
        let mut latencies = Latencies::new();
        self.meters.iter().for_each(|meter| meter.take_interval(&mut latencies));
        Tick {
            elapsed: now.saturating_duration_since(self.clock.instant(self.timeline.start())),
            interval: now.saturating_duration_since(then),
            warmup: then < self.clock.instant(self.timeline.measure_from()),
            sent: tally.issued - before.issued,
            acknowledged: tally.acknowledged - before.acknowledged,
            size: self.setup.size,
            ack: latencies.summary(),
            backlog: self.verified().then(|| tally.backlog()),
            errors: self.meters.iter().map(|meter| meter.failed()).sum(),
        }
    }

    fn verified(&self) -> bool {
        self.setup.consumers > 0
    }

    fn worker_finished(
        &mut self,
        ended: Result<anyhow::Result<WorkerResult>, tokio::task::JoinError>,
    ) -> anyhow::Result<()> {
        match ended.context("a worker of the load tool stopped; this is a bug in the tool, please report it")?? {
            WorkerResult::Producer => self.producers_left -= 1,
            WorkerResult::Consumer(latencies) => {
                self.consumers_left -= 1;
                self.end_to_end.merge(&latencies);
            }
        }
        Ok(())
    }

    /// Waits up to `limit` until every send has an outcome and every acknowledged record is consumed.
    async fn drain(&mut self, limit: Duration) -> anyhow::Result<Drained> {
        let begin = Instant::now();
        let deadline = begin + limit;
        let mut last_read = begin;
        while self.producers_left > 0 || (self.verified() && self.ledger.tally().backlog() > 0) {
            tokio::select! {
                biased;
                Some(ended) = self.workers.join_next() => self.worker_finished(ended)?,
                () = sleep_until(deadline) => break,
                () = self.ledger.progress() => last_read = Instant::now(),
            }
        }
        let took = begin.elapsed();
        let consumers_idle = last_read.elapsed() >= limit / 2;
        while self.verified()
            && matches!(timeout_at(deadline, timeout(QUIET, self.ledger.progress())).await, Ok(Ok(())))
        {}
        Ok(Drained { took, consumers_idle })
    }

    /// Stops the consumers and returns their latencies. Producers that are still waiting are aborted on drop.
    async fn stop_consumers(&mut self) -> anyhow::Result<Latencies> {
        self.stop_consumers.cancel();
        while self.consumers_left > 0 {
            let Some(ended) = self.workers.join_next().await else { break };
            self.worker_finished(ended)?;
        }
        Ok(std::mem::replace(&mut self.end_to_end, Latencies::new()))
    }

    fn report(&self, totals: Totals) -> Report {
        let Totals { cpu, backlog_at_end, drained, end_to_end } = totals;
        let mut ack = Latencies::new();
        let mut failures = Failures::default();
        let mut acknowledged = 0;
        let mut unsent = 0;
        let mut cancelled = 0;
        for meter in &self.meters {
            let readings = meter.readings();
            ack.merge(&readings.measured);
            failures.merge(&readings.failures);
            acknowledged += readings.acknowledged_in_time;
            unsent += readings.unsent;
            cancelled += readings.cancelled;
        }
        if self.setup.rate.is_some() {
            unsent += cancelled;
        }
        let tally = self.ledger.tally();
        let verified = self.verified();
        let backlog = if verified { tally.backlog() } else { 0 };
        let measured = Duration::from_secs_f64(self.setup.duration_seconds);
        Report {
            setup: self.setup.clone(),
            publish: Publish::new(acknowledged, self.setup.size, measured),
            ack_ms: ack.summary(),
            end_to_end_ms: end_to_end.summary(),
            errors: failures.count(),
            error_messages: BTreeMap::clone(failures.by_message()),
            unresolved: tally.issued.saturating_sub(tally.acknowledged + failures.count() + cancelled),
            unsent,
            lost: if drained.consumers_idle { backlog } else { 0 },
            duplicates: tally.duplicates,
            reordered: tally.reordered,
            corrupt: tally.corrupt,
            verified,
            retries: self.producers.iter().map(|producer| producer.retries()).sum(),
            backlog_at_end: if verified { backlog_at_end } else { 0 },
            backlog,
            drain_seconds: (drained.took.as_secs_f64() * 1e3).round() / 1e3,
            client_cpu_seconds: (cpu.as_secs_f64() * 1e3).round() / 1e3,
        }
    }
}

#[cfg(test)]
mod tests;

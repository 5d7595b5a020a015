//! The steps of the demo. Each applies a policy, measures its effect on the traffic, and judges the measurement.
//!
//! Invariants: each effect is measured once; no verdict depends on the speed of the machine.

use std::{
    collections::HashSet,
    fmt,
    time::{Duration, Instant},
};

use anyhow::Context;
use busbar_client::{
    Client,
    ops::{CanaryStatus, PolicyUse},
};
use serde::Serialize;
use tokio::time::sleep;

use super::traffic::{self, GROUP, PARTITIONS, SHADOW_TOPIC, Seen, TOPIC, Traffic};
use crate::demo::Progress;

const LIMIT_PER_SECOND: u32 = 100;
/// Long enough that a burst and the records already in flight, under two seconds of the limit, are within the tolerance.
const LIMIT_WINDOW: Duration = Duration::from_secs(10);
const SHADOW_PERCENT: u32 = 50;
/// Copies are drawn at random. In this many records, the tolerance is nine standard deviations.
const SHADOW_SAMPLE_RECORDS: u64 = 2000;
/// How far a measurement may be from the policy's value, as a share of it.
const TOLERANCE: f64 = 0.2;
/// How long the fault goes on after the breaker has opened.
const OUTAGE: Duration = Duration::from_secs(3);
/// How long a step waits for an effect.
const EFFECT_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// A measurement, and whether it shows what was expected.
#[derive(Serialize)]
pub(super) struct Measured<T> {
    pub(super) ok: bool,
    #[serde(flatten)]
    pub(super) result: T,
}

impl<T: fmt::Display> fmt::Display for Measured<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:<7} {}", if self.ok { "ok" } else { "FAILED" }, self.result)
    }
}

/// Polls `is_done`, and returns whether it became true in time.
pub(super) async fn wait_until(mut is_done: impl AsyncFnMut() -> anyhow::Result<bool>) -> anyhow::Result<bool> {
    let started = Instant::now();
    while !is_done().await? {
        if started.elapsed() > EFFECT_TIMEOUT {
            return Ok(false);
        }
        sleep(POLL_INTERVAL).await;
    }
    Ok(true)
}

pub(super) struct Steps<'a> {
    pub(super) operator: &'a Client,
    pub(super) traffic: &'a mut Traffic,
    pub(super) progress: &'a Progress,
}

impl Steps<'_> {
    /// Applies the policy `name`, which has these lines beside its name and topic.
    async fn apply(&self, name: &str, lines: &[&str]) -> anyhow::Result<()> {
        let document = format!("name: {name}\ntopics: [{TOPIC}]\n{}", lines.join("\n"));
        self.operator.admin().policies().apply(document).await.with_context(|| format!("can't apply policy {name}"))?;
        self.progress.print(format_args!("applied policy {name}: {}", lines.join(", ")));
        Ok(())
    }

    async fn delete(&self, name: &str) -> anyhow::Result<()> {
        self.operator.admin().policies().delete(name).await.with_context(|| format!("can't delete policy {name}"))?;
        Ok(())
    }

    fn measured<T: fmt::Display>(&self, ok: bool, result: T) -> Measured<T> {
        self.progress.print(format_args!("  {result}"));
        Measured { ok, result }
    }

    /// The records acknowledged per second during the next `window`.
    async fn rate(&self, window: Duration) -> f64 {
        let count = || self.traffic.seen.lock().acknowledged.len();
        let started = Instant::now();
        let before = count();
        sleep(window).await;
        (count() - before) as f64 / started.elapsed().as_secs_f64()
    }

    /// Whether a client has reported that it runs the policy `name`.
    async fn is_in_use(&self, name: &str) -> bool {
        let nodes = self.operator.admin().policies().status(None).await.unwrap_or_default();
        let is_named = |used: &PolicyUse| used.policy.as_ref().is_some_and(|policy| policy.name == name);
        nodes.iter().flat_map(|node| &node.clients).any(|clients| clients.uses.iter().any(is_named))
    }

    pub(super) async fn limit(&self) -> anyhow::Result<Measured<LimitResult>> {
        let seen = &self.traffic.seen;
        let before = self.rate(Duration::from_secs(2)).await;

        self.apply("limit", &[&format!("rate_limit: {{publish_records_per_second: {LIMIT_PER_SECOND}}}")]).await?;
        wait_until(async || Ok(self.is_in_use("limit").await)).await?;

        // Records from before the limit must not be counted under it.
        let sent = seen.lock().sent;
        wait_until(async || Ok(seen.lock().acknowledged.len() as u64 >= sent)).await?;
        let limited = self.rate(LIMIT_WINDOW).await;
        self.delete("limit").await?;

        let ok = limited > 0.0 && limited <= f64::from(LIMIT_PER_SECOND) * (1.0 + TOLERANCE);
        let result =
            LimitResult { limit: LIMIT_PER_SECOND, records_per_second_before: before, records_per_second: limited };
        Ok(self.measured(ok, result))
    }

    /// Measures which share of a sample of records is copied. The sample begins once the first copy has arrived.
    pub(super) async fn shadow(&self) -> anyhow::Result<Measured<ShadowResult>> {
        let seen = &self.traffic.seen;
        self.apply("shadow", &[&format!("shadow: {{topic: {SHADOW_TOPIC}, percent: {SHADOW_PERCENT}}}")]).await?;
        wait_until(async || Ok(!seen.lock().copies.is_empty())).await?;

        let started = Instant::now();
        let first = seen.lock().sent;
        wait_until(async || Ok(seen.lock().sent >= first + SHADOW_SAMPLE_RECORDS)).await?;
        let seconds = started.elapsed().as_secs_f64();
        let sample = first..seen.lock().sent;

        // Partitions keep the order, so the sample's copies have arrived once each partition has a later one.
        let partitions_past_sample = || -> HashSet<u32> {
            seen.lock().copies.iter().filter(|copy| copy.number >= sample.end).map(|copy| copy.partition).collect()
        };
        wait_until(async || Ok(partitions_past_sample().len() == PARTITIONS as usize)).await?;
        self.delete("shadow").await?;

        let copies = seen.lock().copies.iter().filter(|copy| sample.contains(&copy.number)).count() as f64;
        let records = (sample.end - sample.start) as f64;
        let percent = 100.0 * copies / records.max(1.0);
        let result =
            ShadowResult { records_per_second: records / seconds, copies_per_second: copies / seconds, percent };
        let deviation = (percent / f64::from(SHADOW_PERCENT) - 1.0).abs();
        Ok(self.measured(deviation <= TOLERANCE, result))
    }

    /// Makes all deliveries fail for a while. The breaker must open and close again, without any dead letter.
    pub(super) async fn breaker(&self) -> anyhow::Result<Measured<BreakerResult>> {
        let groups = format!("groups: [{GROUP}]");
        self.apply("breaker", &[&groups, "breaker: {failures: 5, open_for: 500ms}"]).await?;
        self.apply("outage", &[&groups, "fault: {abort_percent: 100, expires_after: 10m}"]).await?;

        let seen = &self.traffic.seen;
        wait_until(async || Ok(seen.lock().breaker_opened.is_some())).await?;
        let opened = seen.lock().breaker_opened.clone();
        if let Some((_, event)) = &opened {
            self.progress.print(format_args!("  the member reports: {event}"));
            sleep(OUTAGE).await;
        }

        self.delete("outage").await?;
        wait_until(async || Ok(opened.is_none() || seen.lock().breaker_closed.is_some())).await?;
        self.delete("breaker").await?;

        let dead_letters = traffic::dead_letters(self.operator).await?;
        let Seen { aborts, breaker_closed, .. } = *seen.lock();
        let open_seconds = match (&opened, breaker_closed) {
            (Some((opened_at, _)), Some(closed_at)) => Some((closed_at - *opened_at).as_secs_f64()),
            _ => None,
        };
        let result = BreakerResult { aborts, opened: opened.is_some(), open_seconds, dead_letters };
        Ok(self.measured(open_seconds.is_some() && dead_letters == 0, result))
    }

    /// Adds a failing member of version v2, and waits for the rollback.
    pub(super) async fn canary(&mut self) -> anyhow::Result<Measured<CanaryResult>> {
        let canary = format!("canary: {{group: {GROUP}, version: v2, percent: 25, rollback_above_failure_percent: 5}}");
        self.apply("canary", &[&canary]).await?;

        let admin = self.operator.admin();
        let status =
            async || anyhow::Ok(admin.describe_canary(GROUP).await.context("can't describe the canary")?.canary);
        wait_until(async || Ok(status().await?.is_some())).await?;

        let started = Instant::now();
        let handler_works = false;
        self.traffic.add_member("v2", handler_works).await?;
        self.progress.print(format_args!("  a member of version v2 has joined; it fails every record"));

        let is_out = |status: CanaryStatus| status.rollback.is_some() && status.partitions == 0;
        let rolled_back = wait_until(async || Ok(status().await?.is_some_and(is_out))).await?;
        let seconds = started.elapsed().as_secs_f64();

        let status = status().await?.unwrap_or_default();
        let (deliveries, failures) =
            status.rollback.map_or((status.deliveries, status.failures), |end| (end.deliveries, end.failures));
        let result = CanaryResult { rolled_back, seconds, deliveries, failures, partitions: status.partitions };
        Ok(self.measured(rolled_back, result))
    }
}

#[derive(Serialize)]
pub(super) struct LimitResult {
    limit: u32,
    records_per_second_before: f64,
    records_per_second: f64,
}

impl fmt::Display for LimitResult {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { limit, records_per_second_before: before, records_per_second: after } = self;
        write!(f, "{before:.0} records/s before, {after:.0} records/s under a limit of {limit}")?;
        if *before <= f64::from(*limit) {
            f.write_str("; this machine was too busy to reach the limit")?;
        }
        Ok(())
    }
}

#[derive(Serialize)]
pub(super) struct ShadowResult {
    records_per_second: f64,
    copies_per_second: f64,
    percent: f64,
}

impl fmt::Display for ShadowResult {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { records_per_second: records, copies_per_second: copies, percent } = self;
        write!(f, "{copies:.0} marked copies/s in {SHADOW_TOPIC}: {percent:.0} % of {records:.0} records/s")
    }
}

#[derive(Serialize)]
pub(super) struct BreakerResult {
    aborts: u64,
    opened: bool,
    /// Null unless the breaker has closed again.
    open_seconds: Option<f64>,
    dead_letters: u64,
}

impl fmt::Display for BreakerResult {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} deliveries aborted; the breaker ", self.aborts)?;
        match self.open_seconds {
            Some(seconds) => write!(f, "opened, and closed {seconds:.1} s later")?,
            None => f.write_str(if self.opened { "opened and did not close" } else { "did not open" })?,
        }
        write!(f, "; {} dead letters", self.dead_letters)
    }
}

#[derive(Serialize)]
pub(super) struct CanaryResult {
    rolled_back: bool,
    /// The time from the start of the canary's member to the end of the wait for the rollback.
    seconds: f64,
    deliveries: u64,
    failures: u64,
    partitions: u32,
}

impl fmt::Display for CanaryResult {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { rolled_back, seconds, deliveries, failures, partitions } = self;
        let outcome = if *rolled_back { "was rolled back" } else { "was not rolled back" };
        write!(
            f,
            "v2 failed {failures} of {deliveries} deliveries and {outcome} after {seconds:.1} s; \
             it has {partitions} partitions"
        )
    }
}

//! The steps of the demo. Each applies a policy, measures its effect on the traffic, and judges the measurement.

use std::{
    fmt,
    time::{Duration, Instant},
};

use anyhow::Context;
use busbar_client::{Client, ops::CanaryStatus};
use serde::Serialize;
use tokio::time::sleep;

use super::traffic::{self, GROUP, SHADOW_TOPIC, Seen, TOPIC, Traffic};
use crate::demo::Progress;

const LIMIT_PER_SECOND: u32 = 100;
const SHADOW_PERCENT: u32 = 50;
/// How far a measurement may be from the policy's value, as a share of it. The samples are small.
const TOLERANCE: f64 = 0.2;
const MEASUREMENTS_MAX: u32 = 3;
/// How long a step waits for an effect.
const EFFECT_TIMEOUT: Duration = Duration::from_secs(15);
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

fn is_near(measured: f64, expected: u32) -> bool {
    (measured / f64::from(expected) - 1.0).abs() <= TOLERANCE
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

    /// The records and the shadow copies per second, over `seconds`.
    async fn rates(&self, seconds: u64) -> (f64, f64) {
        let counts = |seen: &Seen| (seen.acknowledged.len() as f64, seen.copies as f64);
        let (started, before) = (Instant::now(), counts(&self.traffic.seen.lock()));
        sleep(Duration::from_secs(seconds)).await;
        let (took, after) = (started.elapsed().as_secs_f64(), counts(&self.traffic.seen.lock()));
        ((after.0 - before.0) / took, (after.1 - before.1) / took)
    }

    /// Like [`Self::rates`], but repeats a measurement that is off, because one stall of the machine distorts it.
    async fn steady_rates(&self, seconds: u64, is_expected: impl Fn(f64, f64) -> bool) -> (f64, f64) {
        for _ in 1..MEASUREMENTS_MAX {
            let (records, copies) = self.rates(seconds).await;
            if is_expected(records, copies) {
                return (records, copies);
            }
            self.progress.print(format_args!("  {records:.0} records/s and {copies:.0} copies/s; measuring again"));
        }
        self.rates(seconds).await
    }

    pub(super) async fn limit(&self) -> anyhow::Result<Measured<LimitResult>> {
        let is_above_limit = |records: f64| records > f64::from(LIMIT_PER_SECOND) * (1.0 + TOLERANCE);
        let (before, _) = self.steady_rates(2, |records, _| is_above_limit(records)).await;
        self.apply("limit", &[&format!("rate_limit: {{publish_records_per_second: {LIMIT_PER_SECOND}}}")]).await?;
        sleep(Duration::from_secs(2)).await;
        let (limited, _) = self.steady_rates(6, |records, _| is_near(records, LIMIT_PER_SECOND)).await;
        self.delete("limit").await?;
        let ok = is_near(limited, LIMIT_PER_SECOND) && is_above_limit(before);
        let result =
            LimitResult { limit: LIMIT_PER_SECOND, records_per_second_before: before, records_per_second: limited };
        Ok(self.measured(ok, result))
    }

    pub(super) async fn shadow(&self) -> anyhow::Result<Measured<ShadowResult>> {
        self.apply("shadow", &[&format!("shadow: {{topic: {SHADOW_TOPIC}, percent: {SHADOW_PERCENT}}}")]).await?;
        wait_until(async || Ok(self.traffic.seen.lock().copies > 0)).await?;
        sleep(Duration::from_secs(1)).await;
        let percent_of = |records: f64, copies: f64| 100.0 * copies / records.max(1.0);
        let is_expected = |records, copies| is_near(percent_of(records, copies), SHADOW_PERCENT);
        let (records, copies) = self.steady_rates(4, is_expected).await;
        self.delete("shadow").await?;
        let percent = percent_of(records, copies);
        let result = ShadowResult { records_per_second: records, copies_per_second: copies, percent };
        Ok(self.measured(is_near(percent, SHADOW_PERCENT), result))
    }

    pub(super) async fn breaker(&self) -> anyhow::Result<Measured<BreakerResult>> {
        let (groups, breaker) = (format!("groups: [{GROUP}]"), "breaker: {failures: 5, open_for: 500ms}");
        self.apply("outage", &[&groups, breaker, "fault: {abort_percent: 100, expires_after: 4s}"]).await?;
        let seen = &self.traffic.seen;
        wait_until(async || Ok(seen.lock().breaker_opened.is_some())).await?;
        let opened = seen.lock().breaker_opened.clone();
        if let Some((_, event)) = &opened {
            self.progress.print(format_args!("  the member reports: {event}"));
            wait_until(async || Ok(seen.lock().breaker_closed.is_some())).await?;
        }
        self.delete("outage").await?;
        let dead_letters = traffic::dead_letters(self.operator).await?;
        let Seen { aborts, breaker_closed, .. } = *seen.lock();
        let open_seconds = opened.as_ref().zip(breaker_closed).map(|((from, _), to)| (to - *from).as_secs_f64());
        let result = BreakerResult { aborts, opened: opened.is_some(), open_seconds, dead_letters };
        Ok(self.measured(open_seconds.is_some() && dead_letters == 0, result))
    }

    /// The policy stays, because without it the bad version would get partitions again.
    pub(super) async fn canary(&mut self) -> anyhow::Result<Measured<CanaryResult>> {
        let canary = format!("canary: {{group: {GROUP}, version: v2, percent: 25, rollback_above_failure_percent: 5}}");
        self.apply("canary", &[&canary]).await?;
        let admin = self.operator.admin();
        let status =
            async || anyhow::Ok(admin.describe_canary(GROUP).await.context("can't describe the canary")?.canary);
        wait_until(async || Ok(status().await?.is_some())).await?;
        let started = Instant::now();
        self.traffic.add_member("v2", false).await?;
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
        write!(f, "{before:.0} records/s before, {after:.0} records/s under a limit of {limit}")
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
    /// `None` unless it has closed again.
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
    /// From the start of the canary's member.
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

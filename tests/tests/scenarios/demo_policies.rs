//! `busbar demo policies` measures the effect of each of its policies.

use std::time::Duration;

use anyhow::ensure;
use busbar_tests::{cli::command, node::free_base_port, wait::within};
use serde_json::Value;

/// The demo takes half a minute on an idle machine.
const LIMIT: Duration = Duration::from_secs(400);

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs an optimised build"]
async fn the_demo_shows_a_limit_a_shadow_a_breaker_and_a_rollback() -> anyhow::Result<()> {
    let port = free_base_port()?.to_string();
    let mut demo = command(&["demo", "policies", "--base-port", &port, "-o", "json"]);
    let ran = within(LIMIT, "the demo", async { Ok(demo.output().await?) }).await?;
    ensure!(ran.status.success(), "{ran:?}");
    let report: Value = serde_json::from_slice(&ran.stdout)?;
    let number = |step: &str, key: &str| report[step][key].as_f64().unwrap_or(f64::NAN);
    ensure!(number("limit", "records_per_second") <= 1.2 * number("limit", "limit"), "{report}");
    ensure!((40.0..=60.0).contains(&number("shadow", "percent")), "the shadow's share is not 40 to 60%: {report}");
    ensure!(number("breaker", "aborts") >= 5.0, "the breaker has fewer than 5 aborts: {report}");
    ensure!(number("canary", "failures") >= 5.0, "the canary has fewer than 5 failures: {report}");
    ensure!(number("canary", "partitions") == 0.0, "the canary still has partitions: {report}");
    ensure!(number("records", "acknowledged") > 0.0, "no record is acknowledged: {report}");
    ensure!(number("records", "unhandled") == 0.0, "records are unhandled: {report}");
    Ok(())
}

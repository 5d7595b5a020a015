//! `busbar demo policies` measures the effect of each of its policies.

use anyhow::ensure;
use busbar_tests::{cli::run, node::free_base_port};

#[tokio::test(flavor = "multi_thread")]
async fn the_demo_shows_a_limit_a_shadow_a_breaker_and_a_rollback() -> anyhow::Result<()> {
    let port = free_base_port()?.to_string();
    let ran = run(&["demo", "policies", "--base-port", &port, "-o", "json"]).await?;
    ensure!(ran.code == Some(0), "{ran:?}");
    let report = ran.json()?;
    let number = |step: &str, key: &str| report[step][key].as_f64().unwrap_or(f64::NAN);
    ensure!(number("limit", "records_per_second") < number("limit", "records_per_second_before"), "{report}");
    ensure!(number("shadow", "copies_per_second") > 0.0 && number("breaker", "aborts") >= 5.0, "{report}");
    ensure!(number("canary", "failures") >= 5.0 && number("canary", "partitions") == 0.0, "{report}");
    ensure!(number("records", "acknowledged") > 1000.0 && number("records", "unhandled") == 0.0, "{report}");
    Ok(())
}

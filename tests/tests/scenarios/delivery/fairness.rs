//! Whatever goes first leaves the others a share. A wait is measured in the calls that overtake a record.

use std::time::Duration;

use anyhow::ensure;

use super::{
    HOUR,
    app::{App, Health, Status},
    differences::{ONE_AT_A_TIME, REPLIES_WITH_ERRORS, SUSPECTS_IN_ORDER},
    fixture::{Fixture, Scenario, delivery_limit, numbered, poll_until},
    ways::{Options, Way},
};

/// Longer than the backoff, so that a retry is always due when a call ends.
const JOB_TIME: Duration = Duration::from_millis(25);
const LONG_JOB_TIME: Duration = Duration::from_millis(200);

/// Waits until `value` is done, and fails if more than `calls_max` calls come before its last one.
async fn expect_done_within(app: &App, value: &str, calls_max: usize) -> anyhow::Result<()> {
    app.wait_until(value, |calls| calls.is_done(value) || calls.total() > 2 * calls_max).await?;

    let calls = app.calls();
    ensure!(calls.is_done(value), "{value} still waits after {} calls", calls.total());

    let earlier = calls.values().iter().rposition(|called| *called == value);
    ensure!(earlier <= Some(calls_max), "{value} has waited for {earlier:?} calls");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_retry_does_not_wait_for_the_backlog() -> anyhow::Result<()> {
    let steps = async |fixture: &mut Fixture<'_>| {
        fixture.apply(&[&delivery_limit(100)]).await?;
        let backlog = (0..150).flat_map(|number| ["busy", "job"].map(|kind| format!("{kind}-{number}")));
        fixture.publish(&Vec::from_iter(backlog)).await?;

        let app = App::slow(JOB_TIME);
        let _consumer = fixture.start(&app)?;
        for refused in numbered("busy", 3) {
            expect_done_within(&app, &refused, 80).await?;
        }
        Ok(())
    };
    Scenario::for_all_ways().except(&REPLIES_WITH_ERRORS).run(steps).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_record_does_not_wait_for_endless_retries() -> anyhow::Result<()> {
    let steps = async |fixture: &mut Fixture<'_>| {
        fixture.apply(&[&delivery_limit(100)]).await?;
        fixture.publish(&numbered("bad", 6)).await?;
        fixture.publish(&["good"]).await?;

        let app = App::slow(JOB_TIME);
        let _consumer = fixture.start(&app)?;
        expect_done_within(&app, "good", 150).await
    };
    Scenario::for_all_ways().except(&REPLIES_WITH_ERRORS).run(steps).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_suspect_and_a_backlog_of_long_jobs_both_get_a_share() -> anyhow::Result<()> {
    let steps = async |fixture: &mut Fixture<'_>| {
        // With two deliveries, one lost lease makes a suspect. A Kafka worker loses its lease as soon as it crashes.
        fixture.set_lease(HOUR).await?;
        fixture.apply(&[&delivery_limit(2)]).await?;
        fixture.publish(&["suspect"]).await?;
        let hung = App::new(Health::Hung);
        let holder = Options { way: Way::KafkaShare, concurrency: 1, ..fixture.options() }.start(&hung)?;
        hung.wait_for_calls(1).await?;

        let app = App::slow(LONG_JOB_TIME);
        let _consumer = fixture.start(&app)?;
        fixture.publish(&["long"]).await?;
        app.wait_for_status("long", Status::Running).await?;

        holder.crash();
        poll_until("only the long job is leased", async || {
            let partitions = fixture.queue().describe().await?.partitions;
            Ok(partitions.iter().flat_map(|partition| &partition.backlog).any(|backlog| backlog.leased == 1))
        })
        .await?;

        let backlog = numbered("job", 1000);
        fixture.publish(&backlog).await?;
        if !fixture.has(&ONE_AT_A_TIME) {
            app.wait_until_done(&backlog[..3]).await?;
        }

        app.finish("long");
        expect_done_within(&app, "suspect", 500).await?;
        app.wait_until_done(&backlog[..6]).await
    };
    Scenario::for_all_ways().except(&SUSPECTS_IN_ORDER).run(steps).await
}

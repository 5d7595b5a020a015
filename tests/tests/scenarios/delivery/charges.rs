//! Only real work is charged to a breaker or a rate limit.

use std::time::Duration;

use busbar_client::{PullOptions, Settle};

use super::{
    HOUR,
    app::{App, Health, Status},
    differences::{CANNOT_PAUSE, OWNS_PARTITIONS},
    fixture::{Fixture, Scenario, numbered, poll},
    ways::Options,
};

#[tokio::test(flavor = "multi_thread")]
async fn a_graceful_stop_opens_no_breaker() -> anyhow::Result<()> {
    let steps = async |fixture: &mut Fixture<'_>| {
        fixture.apply(&["breaker: {failures: 2, open_for: 10m}"]).await?;
        // After the quick jobs, a worker leases ahead. So the stop finds untried records behind the long job.
        let untried = numbered("untried", 6);
        fixture.publish(&numbered("quick", 4)).await?;
        fixture.publish(&["long"]).await?;
        fixture.publish(&untried).await?;

        let app = App::new(Health::Up);
        let first = Options { concurrency: 1, poll_records: 20, ..fixture.options() }.start(&app)?;
        app.wait_for_status("long", Status::Running).await?;
        first.stop();
        app.finish("long");
        first.wait_until_stopped().await?;

        let _second = fixture.start(&app)?;
        fixture.publish(&["last"]).await?;
        app.wait_until_done(&untried).await?;
        app.wait_until_done(&["long", "last"]).await
    };
    Scenario::for_all_ways().run(steps).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_released_record_uses_no_rate_limit() -> anyhow::Result<()> {
    let steps = async |fixture: &mut Fixture<'_>| {
        fixture.limit_rate("consume_records_per_hour: 1").await?;
        fixture.publish(&["job"]).await?;

        let queue = fixture.queue();
        for _ in 0..4 {
            let pull = async || Ok(queue.pull(&[&fixture.name], PullOptions::default()).await?.pop());
            let leased = poll("a lease", pull).await?;
            let release = Settle::Release { after: Duration::ZERO };
            queue.settle(vec![(leased.receipt, release)]).await.remove(0)?;
        }

        let app = App::new(Health::Up);
        let _consumer = fixture.start(&app)?;
        app.wait_until_done(&["job"]).await
    };
    Scenario::for_all_ways().except(&OWNS_PARTITIONS).run(steps).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_throttled_attempt_uses_the_rate_limit() -> anyhow::Result<()> {
    let steps = async |fixture: &mut Fixture<'_>| {
        fixture.limit_rate("consume_records_per_hour: 1").await?;
        fixture.publish(&["job"]).await?;

        let queue = fixture.queue();
        let pull = async || Ok(queue.pull(&[&fixture.name], PullOptions::default()).await?.pop());
        let mut next = Some(poll("a lease", pull).await?);
        let mut attempts = 0;
        while let Some(leased) = next {
            attempts += 1;
            // A lease is paid for afterwards, so one may be on credit.
            anyhow::ensure!(attempts <= 2, "{attempts} attempts under a limit of one");
            queue.settle(vec![(leased.receipt, Settle::Throttled { after: Duration::ZERO })]).await.remove(0)?;
            next = pull().await?;
        }
        Ok(())
    };
    Scenario::for_all_ways().except(&OWNS_PARTITIONS).run(steps).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_paused_worker_holds_no_job() -> anyhow::Result<()> {
    let steps = async |fixture: &mut Fixture<'_>| {
        fixture.set_lease(HOUR).await?;
        let app = App::new(Health::Up);
        let paused = fixture.start(&app)?;
        fixture.warm_up(&app).await?;

        paused.pause();
        let jobs = fixture.publish_until_one_waits(&app).await?;

        let _other = fixture.start(&app)?;
        app.wait_until_done(&jobs).await
    };
    Scenario::for_all_ways().except(&OWNS_PARTITIONS).except(&CANNOT_PAUSE).run(steps).await
}

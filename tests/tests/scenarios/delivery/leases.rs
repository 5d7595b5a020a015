//! A lease is the time to notice a crash. Only a policy's lease limits a handler's time.

use std::time::Duration;

use anyhow::ensure;
use tokio::time::sleep;

use super::{
    SECOND,
    app::{App, Health, Status},
    differences::{KEEPS_REQUESTS, NO_LEASE_OPTION, ONE_AT_A_TIME, OWN_LOOP},
    fixture::{Fixture, Scenario, delivery_limit, poll_until},
};

const LEASE: Duration = Duration::from_secs(2);

#[tokio::test(flavor = "multi_thread")]
async fn a_job_outlasts_its_lease_also_after_the_lease_was_lowered() -> anyhow::Result<()> {
    let steps = async |fixture: &mut Fixture<'_>| {
        // A member keeps the lease of its start. A queue's workers start under a longer one.
        fixture.apply(&[&delivery_limit(100)]).await?;
        fixture.set_lease(LEASE).await?;
        fixture.configure_queue("share.record.lock.duration.ms", "60000").await?;

        // A lost lease shows as a second call, which needs a free handler.
        let app = App::new(Health::Up);
        let _consumer = fixture.start(&app)?;
        let _spare = fixture.has(&ONE_AT_A_TIME).then(|| fixture.start(&app)).transpose()?;
        fixture.warm_up(&app).await?;
        fixture.set_lease(LEASE).await?;

        // A stall may cost one job its lease. Without timely renewals, every job loses it.
        poll_until("a long job is delivered only once", async || {
            let job = format!("long-{}", app.calls().total());
            fixture.publish(&[&job]).await?;
            app.wait_for_status(&job, Status::Running).await?;

            sleep(2 * LEASE).await;
            app.finish(&job);
            app.wait_until_done(&[&job]).await?;
            Ok(app.calls().count(&job) == 1)
        })
        .await
    };
    Scenario::for_all_ways().except(&NO_LEASE_OPTION).run(steps).await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_job_of_a_crashed_consumer_goes_to_another() -> anyhow::Result<()> {
    let steps = async |fixture: &mut Fixture<'_>| {
        fixture.apply(&[&delivery_limit(100)]).await?;
        fixture.set_lease(LEASE).await?;
        fixture.publish(&["job"]).await?;

        // The crash follows the first renewal, which must not extend the lease by the handler's whole timeout.
        let hung = App::new(Health::Hung);
        let first = fixture.start(&hung)?;
        hung.wait_for_calls(1).await?;
        sleep(SECOND).await;
        first.crash();

        let app = App::new(Health::Up);
        let _second = fixture.start(&app)?;
        app.wait_until_done(&["job"]).await
    };
    Scenario::for_all_ways().short_sessions().run(steps).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_consumer_that_is_cut_off_cancels_its_handler() -> anyhow::Result<()> {
    let steps = async |fixture: &mut Fixture<'_>| {
        fixture.apply(&[&delivery_limit(100)]).await?;
        fixture.set_lease(LEASE).await?;
        fixture.publish(&["long"]).await?;
        let app = App::new(Health::Up);
        let _consumer = fixture.start(&app)?;
        app.wait_for_calls(1).await?;

        if fixture.has(&KEEPS_REQUESTS) {
            // The node stays frozen until the other ways have cancelled their handlers.
            fixture.with_frozen_node(async { Ok(()) }).await?;
            ensure!(!app.calls().has("long", Status::Cancelled), "the sidecar has closed its request");
        } else {
            fixture.with_frozen_node(app.wait_for_status("long", Status::Cancelled)).await?;
        }

        app.finish("long");
        app.wait_until_done(&["long"]).await
    };
    Scenario::for_all_ways().except(&OWN_LOOP).short_sessions().run(steps).await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_lease_of_a_policy_limits_a_handler() -> anyhow::Result<()> {
    let steps = async |fixture: &mut Fixture<'_>| {
        fixture.apply(&["redelivery: {lease: 1s, max_deliveries: 100}"]).await?;
        fixture.publish(&["long"]).await?;
        let app = App::new(Health::Up);
        let _consumer = fixture.start(&app)?;
        app.wait_for_status("long", Status::Cancelled).await?;

        app.finish("long");
        app.wait_until_done(&["long"]).await
    };
    Scenario::for_all_ways().except(&OWN_LOOP).run(steps).await
}

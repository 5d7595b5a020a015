//! Every runner of handlers has the worker's protections.

use anyhow::ensure;
use busbar_client::Record;

use super::{
    app::{App, Health, Status},
    differences::{NO_KEY_ORDER, OWN_LOOP, REPLIES_WITH_ERRORS},
    fixture::{Fixture, QUICK_RETRIES, Scenario},
};

#[tokio::test(flavor = "multi_thread")]
async fn a_key_stays_in_order_through_a_retry() -> anyhow::Result<()> {
    let steps = async |fixture: &mut Fixture<'_>| {
        fixture.configure_queue("busbar.key.order", "true").await?;
        fixture.publish_records(["flaky", "long", "last"].map(|value| Record::new(value).key("k")).into()).await?;
        let app = App::new(Health::Up);
        let _consumer = fixture.start(&app)?;
        app.wait_for_status("long", Status::Running).await?;

        if fixture.has(&NO_KEY_ORDER) {
            return app.wait_until_done(&["last"]).await;
        }

        app.finish("long");
        app.wait_until_done(&["flaky", "long", "last"]).await?;
        ensure!(app.calls().values() == ["flaky", "flaky", "long", "last"], "wrong order: {:?}", app.calls());
        Ok(())
    };
    Scenario::for_all_ways().run(steps).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_panic_fails_only_its_own_delivery() -> anyhow::Result<()> {
    let steps = async |fixture: &mut Fixture<'_>| {
        fixture.publish(&["panic", "next"]).await?;
        let app = App::new(Health::Up);
        let _consumer = fixture.start(&app)?;

        if fixture.has(&REPLIES_WITH_ERRORS) {
            fixture.expect_error_replies(1).await?;
        } else {
            app.wait_until_done(&["panic"]).await?;
        }

        fixture.publish(&["last"]).await?;
        app.wait_until_done(&["next", "last"]).await?;
        ensure!(app.calls().count("next") == 1, "the next record came again: {:?}", app.calls());
        Ok(())
    };
    Scenario::for_all_ways().except(&OWN_LOOP).run(steps).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deleted_dead_letter_topic_is_created_again() -> anyhow::Result<()> {
    let steps = async |fixture: &mut Fixture<'_>| {
        fixture.apply(&[QUICK_RETRIES]).await?;
        fixture.publish(&["invalid-1"]).await?;
        let app = App::new(Health::Up);
        let _consumer = fixture.start(&app)?;
        fixture.expect_dead_letters(1).await?;

        ensure!(app.calls().total() == 1, "wrong number of deliveries: {:?}", app.calls());

        // A dead letter whose acknowledgement is still on its way would be stored again in the new topic.
        fixture.wait_for_commit(1).await?;
        fixture.client.admin().delete_topic(format!("{}.dlq", fixture.name)).await?;
        fixture.publish(&["invalid-2"]).await?;
        fixture.expect_dead_letters(1).await?;

        fixture.publish(&["last"]).await?;
        app.wait_until_done(&["last"]).await?;
        ensure!(app.calls().count("invalid-2") == 1, "the consumer has started again: {:?}", app.calls());
        Ok(())
    };
    Scenario::for_all_ways().except(&REPLIES_WITH_ERRORS).run(steps).await
}

//! A dead letter is kept whole, and is replayed to the group that gave it up, and to no other reader.

use anyhow::{Context as _, ensure};
use busbar_client::{DeadLetterError, DeadLetterFilter, TopicChanges, TopicOptions};
use busbar_tests::http::Scrape;
use rand::RngExt as _;

use super::{
    app::{App, Health},
    differences::{GETS_NO_REPLAY, REPLIES_WITH_ERRORS},
    fixture::{Fixture, Scenario, poll_until},
};

#[tokio::test(flavor = "multi_thread")]
async fn a_replay_reaches_only_the_group_that_failed() -> anyhow::Result<()> {
    let steps = async |fixture: &mut Fixture<'_>| {
        let app = App::new(Health::Up);
        let _consumer = fixture.start(&app)?;
        fixture.publish(&["invalid"]).await?;
        fixture.expect_dead_letters(1).await?;

        let dead = fixture.client.dead_letters(format!("{}.dlq", fixture.name));
        let result = dead.replay(DeadLetterFilter::pending(), None).await;
        if fixture.has(&GETS_NO_REPLAY) {
            ensure!(matches!(result, Err(DeadLetterError::Incomplete(_))), "{result:?}");
        } else {
            ensure!(result?.replayed() == 1, "no replay");
            fixture.expect_dead_letters(2).await?;
        }

        let topic = fixture.client.admin().describe_topic(&fixture.name).await?;
        ensure!(topic.partitions[0].high_watermark == 1, "the topic got the replay: {topic:?}");
        Ok(())
    };
    Scenario::for_all_ways().except(&REPLIES_WITH_ERRORS).run(steps).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_record_waits_until_its_dead_letter_fits_whole() -> anyhow::Result<()> {
    let steps = async |fixture: &mut Fixture<'_>| {
        let name = &fixture.name;
        let admin = fixture.client.admin();
        let dead = fixture.client.dead_letters(format!("{name}.dlq"));
        let small = TopicOptions { replicas: 1, max_batch_bytes: Some(4096), ..TopicOptions::default() };
        admin.create_topic(dead.topic(), small).await?;

        // Compression must not make it fit.
        let noise: String = (0..1000).map(|_| format!("{:016x}", rand::rng().random::<u64>())).collect();
        let value = format!("invalid-{noise}");
        let _consumer = fixture.start(&App::new(Health::Up))?;
        fixture.publish(&[&value]).await?;

        let kind = if fixture.options().way.is_queue() { "queue" } else { "group" };
        let series = format!("busbar_{kind}_dead_letters_failing{{group=\"{name}\",topic=\"{name}\"}}");
        let address = [fixture.options().http_address];
        poll_until("the alert's metric", async || Ok(Scrape::of(&address).await?.sum(&series) >= 1.0)).await?;
        poll_until("why names the cause", async || {
            let report = admin.why(name, 0, 0).run().await?;
            Ok(report.groups.iter().any(|group| group.detail.contains("exceeds the batch limit")))
        })
        .await?;

        // The topic has stated its limit, so it does not follow its owner's.
        let larger = TopicChanges { max_batch_bytes: Some(2 << 20), ..TopicChanges::default() };
        admin.alter_topic(dead.topic(), larger).await?;
        fixture.expect_dead_letters(1).await?;
        let letter = dead.read(DeadLetterFilter::all()).await?.next().await?.context("no dead letter")?;
        ensure!(letter.value() == value.as_bytes(), "the dead letter has another value");
        Ok(())
    };
    Scenario::for_all_ways().except(&REPLIES_WITH_ERRORS).run(steps).await
}

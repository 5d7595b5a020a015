//! Replays of dead letters to the group or queue that gave them up.

use anyhow::{Context as _, ensure};
use busbar_client::{
    Client, DeadLetterError, DeadLetterFilter, Dedup, DeliveryState, GroupReplay, PullOptions, Record, ReplayReport,
    Settle,
};

use super::{LIMIT, SHORT, dead_letters, next, text, topic_with};

async fn replay(client: &Client, topic: &str, options: GroupReplay) -> anyhow::Result<ReplayReport> {
    Ok(client.dead_letters(format!("{topic}.dlq")).replay_to_group(DeadLetterFilter::pending(), options).await?)
}

async fn publish(client: &Client, topic: &str, record: impl Into<Record>) -> anyhow::Result<()> {
    client.producer(topic).build().await?.send_and_wait(record).await?;
    Ok(())
}

pub(super) async fn only_the_failing_group_gets_a_replay(client: &Client, name: &str) -> anyhow::Result<()> {
    let order = |value| Record::new(value).key("carol").header("order", "7");
    topic_with(client, name, [Record::new("first"), order("7,25"), order("sent again")]).await?;
    let builder = client.group(name).topics([name]).dedup(Dedup::by_header("order"));
    let mut billing = builder.clone().build().await?;
    let mut shipping = client.group(format!("{name}-shipping")).topics([format!("{name}*")]).build().await?;

    next(&mut billing).await?.ack()?;
    let original = next(&mut billing).await?;
    let timestamp_ms = original.timestamp_ms();
    original.reject("malformed")?;
    // The group now remembers the order's identity.
    next(&mut billing).await?.ack()?;
    dead_letters(client, name, 1).await?;
    billing.close().await?;

    // Without a member, the replay waits.
    let report = replay(client, name, GroupReplay::default()).await?;
    ensure!(report.replayed() == 1, "{report:?}");
    ensure!(report.waiting_groups.contains(name), "{report:?}");
    ensure!(replay(client, name, GroupReplay::default()).await?.replayed() == 0, "a second replay");
    ensure!(billing.handle().lag().await? == Some(1), "the replay is no lag");
    let why = async || client.admin().why(name, 0, 1).group(name).run().await?.groups.pop().context("no group");
    let waiting = why().await?;
    ensure!(waiting.state == DeliveryState::Waiting, "{waiting:?}");

    let mut billing = builder.build().await?;
    let again = next(&mut billing).await?;
    ensure!((again.topic(), again.offset(), again.timestamp_ms()) == (name, 1, timestamp_ms), "{again:?}");
    ensure!((again.is_replay(), again.attempt(), text(&again)) == (true, 1, "7,25".to_owned()), "{again:?}");
    ensure!(again.key().is_some_and(|key| key == "carol"), "no key: {again:?}");
    ensure!(again.header("order").is_some_and(|id| id == "7"), "no header: {again:?}");
    ensure!(Some(again.claim()) == billing.claim_of(name, 0), "another claim than the partition's");
    ensure!(billing.assignment() == [(name.to_owned(), 0)], "{:?}", billing.assignment());

    // A second failure is an ordinary dead letter, whose value can be corrected.
    again.reject("still malformed")?;
    let letters = dead_letters(client, name, 2).await?;
    ensure!((letters[1].metadata().topic.as_str(), letters[1].metadata().offset) == (name, 1), "{letters:?}");
    let dead = client.dead_letters(format!("{name}.dlq"));
    let for_both = dead.replay_to_group(DeadLetterFilter::all(), GroupReplay::default().value("7.25")).await;
    ensure!(for_both.is_err(), "one value for two dead letters: {for_both:?}");
    ensure!(replay(client, name, GroupReplay::default().value("7.25")).await?.replayed() == 1);
    let corrected = next(&mut billing).await?;
    ensure!((text(&corrected), corrected.stored_at().2) == ("7.25".to_owned(), 1), "{corrected:?}");
    corrected.ack()?;
    billing.commit().await?;
    let done = why().await?;
    ensure!(done.state == DeliveryState::Done, "{done:?}");

    // An acknowledged replay is no reason to drop the next one.
    dead.replay_to_group(DeadLetterFilter::all().at_offset(0), GroupReplay::default()).await?;
    ensure!(text(&*next(&mut billing).await?) == "7,25");

    publish(client, name, "last").await?;
    for value in ["first", "7,25", "sent again", "last"] {
        let record = next(&mut shipping).await?;
        ensure!(text(&record) == value, "shipping got {record:?}");
        record.ack()?;
    }
    ensure!(shipping.assignment() == [(name.to_owned(), 0)], "a pattern matched {:?}", shipping.assignment());
    Ok(())
}

pub(super) async fn a_replay_waits_for_its_key(client: &Client, name: &str) -> anyhow::Result<()> {
    topic_with(client, name, ["bad", "slow", "later"].map(|value| Record::new(value).key("k"))).await?;
    let mut member = client.group(name).topics([name]).lease(LIMIT).key_order().build().await?;
    let handle = member.handle();

    let (sender, mut running) = tokio::sync::mpsc::unbounded_channel();
    let work = async {
        while let Some(record) = member.next().await? {
            drop(sender.send(record));
        }
        anyhow::Ok(())
    };
    let script = async {
        running.recv().await.context("no record")?.reject("malformed")?;
        let slow = running.recv().await.context("no record")?;
        dead_letters(client, name, 1).await?;
        replay(client, name, GroupReplay::default()).await?;

        // A correct member passes however long this takes. A wrong one gets time to show.
        tokio::time::sleep(25 * SHORT).await;
        ensure!(running.is_empty(), "a record runs beside another of its key");
        slow.ack()?;

        let mut rest = Vec::new();
        for _ in 0..2 {
            let record = running.recv().await.context("no record")?;
            tokio::time::sleep(5 * SHORT).await;
            ensure!(running.is_empty(), "a record runs beside {record:?}");
            rest.push(text(&record));
            record.ack()?;
        }
        rest.sort();
        ensure!(rest == ["bad", "later"], "{rest:?}");
        handle.stop();
        Ok(())
    };
    tokio::try_join!(work, script).map(drop)
}

pub(super) async fn only_the_failing_queue_gets_a_replay(client: &Client, name: &str) -> anyhow::Result<()> {
    topic_with(client, name, ["first", "bad"]).await?;
    let mut worker = client.group(name).topics([name]).queue().build().await?;
    next(&mut worker).await?.ack()?;
    next(&mut worker).await?.reject("malformed")?;
    dead_letters(client, name, 1).await?;

    ensure!(replay(client, name, GroupReplay::default()).await?.replayed() == 1);
    let again = next(&mut worker).await?;
    ensure!((again.topic(), again.offset(), again.attempt(), again.is_replay()) == (name, 1, 1, true), "{again:?}");
    again.reject("still malformed")?;
    let letters = dead_letters(client, name, 2).await?;
    ensure!((letters[1].metadata().topic.as_str(), letters[1].metadata().offset) == (name, 1), "{letters:?}");
    worker.close().await?;

    // The first pull of a new handle finds the replay topic too.
    replay(client, name, GroupReplay::default().value("good")).await?;
    let mut options = PullOptions::default();
    options.wait = LIMIT;
    let queue = client.queue(name);
    let leased = queue.pull(&[name], options).await?.pop().context("no job")?;
    ensure!((leased.record.topic(), text(&leased.record)) == (name, "good".to_owned()), "{leased:?}");
    queue.settle(vec![(leased.receipt, Settle::Ack)]).await.remove(0)?;

    let described = client.admin().describe_topic(name).await?;
    ensure!(described.partitions[0].high_watermark == 2, "the topic got a replay: {described:?}");
    Ok(())
}

pub(super) async fn a_queues_replay_waits_for_its_key(client: &Client, name: &str) -> anyhow::Result<()> {
    topic_with(client, name, ["bad", "slow"].map(|value| Record::new(value).key("k"))).await?;
    let queue = client.queue(name);
    let settings = [("busbar.key.order", "true"), ("share.record.lock.duration.ms", "600000")];
    queue.configure(settings.map(|(name, value)| (name.to_owned(), Some(value.to_owned()))).into()).await?;
    let pull = async |wait| {
        let mut options = PullOptions::default();
        options.wait = wait;
        anyhow::Ok(queue.pull(&[name], options).await?.pop())
    };

    let bad = pull(LIMIT).await?.context("no job")?;
    queue.settle(vec![(bad.receipt, Settle::Reject { reason: "malformed".into() })]).await.remove(0)?;
    let slow = pull(LIMIT).await?.context("no job")?;
    dead_letters(client, name, 1).await?;
    replay(client, name, GroupReplay::default()).await?;

    // A correct queue passes however long this is. A wrong one gets time to show.
    let early = pull(50 * SHORT).await?;
    ensure!(early.is_none(), "{early:?} runs beside another job of its key");
    queue.settle(vec![(slow.receipt, Settle::Ack)]).await.remove(0)?;
    ensure!(pull(LIMIT).await?.is_some_and(|job| job.record.is_replay()));
    Ok(())
}

pub(super) async fn a_replay_to_the_topic_names_the_other_groups(client: &Client, name: &str) -> anyhow::Result<()> {
    topic_with(client, name, ["bad"]).await?;
    let other = format!("{name}-shipping");
    let mut shipping = client.group(&other).topics([name]).build().await?;
    next(&mut shipping).await?.ack()?;
    let mut billing = client.group(name).topics([name]).build().await?;
    next(&mut billing).await?.reject("malformed")?;
    // This group's dead letter is a repeat, and the group is no bystander.
    let auditors = format!("{name}-audit");
    let mut audit = client.group(&auditors).topics([name]).build().await?;
    next(&mut audit).await?.reject("malformed")?;
    dead_letters(client, name, 2).await?;

    let dead = client.dead_letters(format!("{name}.dlq"));
    let planned = dead.plan_republish(DeadLetterFilter::pending()).await?;
    for report in [planned, dead.republish(DeadLetterFilter::pending()).await?] {
        ensure!(report.other_groups == [other.clone()].into(), "{report:?}");
        ensure!(report.warnings.iter().any(|warning| warning.contains(&other)), "{report:?}");
    }

    // Nothing would ever read the replay topic of a group that does not exist.
    let letter = Record::new("x").header("busbar-dlq-group", "gone").header("busbar-dlq-topic", name.to_owned());
    let letter = letter.header("busbar-dlq-partition", "0").header("busbar-dlq-offset", "0");
    publish(client, dead.topic(), letter).await?;
    let refused = dead.replay(DeadLetterFilter::pending(), None).await;
    ensure!(refused.as_ref().is_err_and(|error| error.to_string().contains("`republish`")), "{refused:?}");
    let result = dead.replay(DeadLetterFilter::all(), None).await;
    let Err(DeadLetterError::Incomplete(report)) = result else { anyhow::bail!("{result:?}") };
    ensure!((report.replayed(), report.refused.len()) == (2, 1), "{report:?}");
    Ok(())
}

pub(super) async fn a_replay_passes_a_changed_filter(client: &Client, name: &str) -> anyhow::Result<()> {
    topic_with(client, name, [Record::new("order").header("region", "eu")]).await?;
    let mut old = client.group(name).topics([name]).build().await?;
    next(&mut old).await?.reject("malformed")?;
    dead_letters(client, name, 1).await?;
    old.close().await?;

    client.admin().set_group_filter(name, Some("region = 'us'")).await?;
    replay(client, name, GroupReplay::default()).await?;
    let mut new = client.group(name).topics([name]).filter("region = 'us'").build().await?;
    let again = next(&mut new).await?;
    ensure!(again.is_replay(), "{again:?}");
    Ok(())
}

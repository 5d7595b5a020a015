//! Queues: leases, retries, dead letters and key order.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use busbar_client::{Client, HandlerError, Job, LeasedRecord, PullOptions, Queue, Reason, Record, Settle, Settled};

use super::{LIMIT, dead_letters, summaries, text, topic_with, until};

fn setting(name: &str, value: &str) -> (String, Option<String>) {
    (name.to_owned(), Some(value.to_owned()))
}

/// Leases a record of the topic with the queue's name.
async fn pull(queue: &Queue, wait: Duration) -> anyhow::Result<Option<LeasedRecord>> {
    let mut options = PullOptions::default();
    options.wait = wait;
    Ok(queue.pull(&[queue.name()], options).await?.pop())
}

async fn lease(queue: &Queue, value: &str) -> anyhow::Result<LeasedRecord> {
    let leased = pull(queue, LIMIT).await?.context("no job")?;
    ensure!(text(&leased.record) == value, "{leased:?} instead of {value}");
    Ok(leased)
}

async fn settle(queue: &Queue, leased: &LeasedRecord, settle: Settle) -> anyhow::Result<Settled> {
    Ok(queue.settle(vec![(leased.receipt.clone(), settle)]).await.pop().context("no result")??)
}

fn nack(after: Duration) -> Settle {
    Settle::Nack { after: Some(after), reason: "busy".to_owned() }
}

pub(super) async fn a_job_is_leased_to_one_worker(client: &Client, name: &str) -> anyhow::Result<()> {
    topic_with(client, name, ["a", "b", "c"]).await?;
    let queue = client.queue(name);
    let first = lease(&queue, "a").await?;
    let second = lease(&queue, "b").await?;
    ensure!((first.attempt, first.max_deliveries) == (1, 5), "{first:?}");
    ensure!(settle(&queue, &first, Settle::Ack).await? == Settled::Applied);
    ensure!(settle(&queue, &first, Settle::Ack).await? == Settled::AlreadyDone);
    ensure!(settle(&queue, &second, Settle::Extend { by: Some(LIMIT) }).await? == Settled::Applied);
    let status = queue.describe().await?.partitions.pop().context("no partition")?;
    let backlog = status.backlog.context("no backlog")?;
    ensure!((status.offset, backlog.leased, backlog.waiting) == (1, 1, 1), "at {}: {backlog:?}", status.offset);
    lease(&queue, "c").await?;
    ensure!(pull(&queue, Duration::ZERO).await?.is_none());
    ensure!(settle(&queue, &second, Settle::Release { after: Duration::ZERO }).await? == Settled::Applied);
    let again = lease(&queue, "b").await?;
    ensure!((again.attempt, again.deliveries) == (1, 2), "a release uses up no delivery: {again:?}");
    Ok(())
}

pub(super) async fn a_job_is_retried_after_its_delay(client: &Client, name: &str) -> anyhow::Result<()> {
    let hour = Duration::from_secs(3600);
    let not_due = Record::new("not due").deliver_after(hour);
    topic_with(
        client,
        name,
        [not_due, Record::new("expired").header("busbar-expires-at", "1000000000000"), "later".into(), "soon".into()],
    )
    .await?;
    let queue = client.queue(name);
    settle(&queue, &lease(&queue, "later").await?, nack(hour)).await?;
    settle(&queue, &lease(&queue, "soon").await?, nack(Duration::from_millis(100))).await?;
    let again = lease(&queue, "soon").await?;
    ensure!((again.attempt, again.last_failure.as_deref()) == (2, Some("busy")), "{again:?}");
    ensure!(pull(&queue, Duration::ZERO).await?.is_none());
    Ok(())
}

pub(super) async fn an_expired_lease_is_lost(client: &Client, name: &str) -> anyhow::Result<()> {
    topic_with(client, name, ["slow"]).await?;
    let queue = client.queue(name);
    queue.configure(vec![setting("share.record.lock.duration.ms", "300")]).await?;
    let first = lease(&queue, "slow").await?;
    let second = lease(&queue, "slow").await?;
    ensure!(second.attempt > first.attempt, "{second:?}");
    ensure!(settle(&queue, &first, Settle::Ack).await? == Settled::NotHeld);
    Ok(())
}

pub(super) async fn jobs_that_fail_become_dead_letters(client: &Client, name: &str) -> anyhow::Result<()> {
    topic_with(client, name, ["bad", "flaky", "good"]).await?;
    let queue = client.queue(name);
    queue.configure(vec![setting("share.delivery.count.limit", "3"), setting("busbar.backoff.ms", "10")]).await?;
    let worker = client.group(name).topics([name]).queue().worker().build().await?;
    let handle = worker.handle();
    let work = async |job: Job| match &job.value()[..] {
        b"bad" => Err(HandlerError::reject("malformed")),
        b"flaky" => Err(HandlerError::retry("timeout")),
        _ => Ok(()),
    };
    let watch = async {
        until(async || Ok(handle.lag().await? == Some(0))).await?;
        ensure!(queue.describe().await?.workers.len() == 1);
        handle.stop();
        Ok(())
    };
    tokio::try_join!(async { Ok(worker.run(work, std::future::pending::<()>()).await?) }, watch)?;
    let letters = summaries(&dead_letters(client, name, 2).await?);
    ensure!(letters == ["bad malformed Some(1)", "flaky timeout Some(3)"], "{letters:?}");
    Ok(())
}

pub(super) async fn an_outage_uses_up_no_deliveries(client: &Client, name: &str) -> anyhow::Result<()> {
    let limit = setting("share.delivery.count.limit", "5");
    let window = setting("share.partition.max.record.locks", "100");
    let grace = |ms| setting("busbar.outage.grace.ms", ms);
    let cases = [
        ("default", vec![], 2),
        ("limit", vec![limit.clone()], 3),
        ("window", vec![window], 3),
        ("on", vec![limit, grace("300000")], 2),
        ("off", vec![grace("0")], 3),
    ];

    for (case, settings, expected) in cases {
        let queue = client.queue(format!("{name}-{case}"));
        if !settings.is_empty() {
            queue.configure(settings).await?;
        }
        topic_with(client, queue.name(), ["a", "b", "c"]).await?;

        settle_three_jobs(&queue, nack(Duration::ZERO)).await?;
        settle_three_jobs(&queue, nack(Duration::ZERO)).await?;
        let attempt = pull(&queue, LIMIT).await?.context("no job")?.attempt;
        ensure!(attempt == expected, "{case}: the third delivery is attempt {attempt}");
    }
    Ok(())
}

pub(super) async fn one_failing_job_starts_the_grace_period(client: &Client, name: &str) -> anyhow::Result<()> {
    topic_with(client, name, ["lone"]).await?;
    let queue = client.queue(name);
    for _ in 0..2 {
        settle(&queue, &lease(&queue, "lone").await?, nack(Duration::ZERO)).await?;
    }

    let third = lease(&queue, "lone").await?;
    ensure!((third.attempt, third.deliveries) == (2, 3), "only the first failure counts: {third:?}");
    Ok(())
}

async fn settle_three_jobs(queue: &Queue, settlement: Settle) -> anyhow::Result<()> {
    let mut jobs = Vec::new();
    for _ in 0..3 {
        jobs.push(pull(queue, LIMIT).await?.context("no job")?);
    }

    for job in &jobs {
        settle(queue, job, settlement.clone()).await?;
    }
    Ok(())
}

pub(super) async fn keys_stay_in_order(client: &Client, name: &str) -> anyhow::Result<()> {
    topic_with(client, name, ["a1", "a2", "b1"].map(|value| Record::new(value).key(&value[..1]))).await?;
    let queue = client.queue(name);
    queue.configure(vec![setting("busbar.key.order", "true")]).await?;
    let first = lease(&queue, "a1").await?;
    lease(&queue, "b1").await?;
    ensure!(pull(&queue, Duration::ZERO).await?.is_none());
    settle(&queue, &first, nack(Duration::from_millis(50))).await?;
    settle(&queue, &lease(&queue, "a1").await?, Settle::Ack).await?;
    lease(&queue, "a2").await.map(drop)
}

pub(super) async fn settings_change_together(client: &Client, name: &str) -> anyhow::Result<()> {
    let queue = client.queue(name);
    let valid = setting("busbar.backoff.ms", "10");
    let refused = queue.configure(vec![valid.clone(), setting("share.delivery.count.limit", "many")]).await.err();
    ensure!(refused.as_ref().and_then(|error| error.reason()) == Some(Reason::InvalidArgument), "{refused:?}");
    ensure!(queue.settings().await?.contains(&(valid.0.clone(), None)));
    queue.configure(vec![valid.clone()]).await?;
    ensure!(queue.settings().await?.contains(&valid));
    ensure!(queue.describe().await.err().and_then(|error| error.reason()) == Some(Reason::UnknownGroup));
    Ok(())
}

pub(super) async fn settings_keep_members_out_until_they_are_reset(client: &Client, name: &str) -> anyhow::Result<()> {
    topic_with(client, name, [Record::new("a")]).await?;
    let queue = client.queue(name);
    queue.configure(vec![setting("busbar.backoff.ms", "10")]).await?;
    let refused = client.group(name).topics([name]).build().await.err();
    ensure!(refused.as_ref().is_some_and(|error| error.to_string().contains("a queue's settings")), "{refused:?}");

    queue.configure(vec![("busbar.backoff.ms".to_owned(), None)]).await?;
    Ok(client.group(name).topics([name]).build().await?.close().await?)
}

//! The table of situations that the rule for outages must tell apart. Every row runs in-process on paused time, for
//! groups and queues, and for quiet and busy topics. Some rows also run briefly with real processes, for every way.

use std::{collections::BTreeMap, time::Duration};

use anyhow::{Context as _, ensure};
use busbar_client::{
    Client, GroupBreaker, GroupConsumer, HandlerError, Reason, Record, TopicOptions, testing::TestBroker,
};
use tokio::time::{Instant, sleep_until};

use super::{
    SECOND,
    app::{App, Calls, Health},
    differences::{BELIEVES_ANY_SUCCESS, FIXED_GRACE, NEEDS_A_SUCCESS, REPLIES_WITH_ERRORS},
    fixture::{Fixture, Scenario},
};

/// Why records fail, and so what must become of them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Cause {
    /// They fail for less than the grace period, and none becomes a dead letter.
    Outage,
    /// They always fail, and become dead letters without waiting for the grace period.
    FewBadRecords,
    /// They always fail, and look like an outage for one grace period. Later they delay no good record.
    ManyBadRecords,
}

struct Situation {
    name: &'static str,
    cause: Cause,
    /// Whether the record with this number fails.
    fails: fn(u32) -> bool,
    has_real_run: bool,
}

const fn row(name: &'static str, cause: Cause, fails: fn(u32) -> bool) -> Situation {
    Situation { name, cause, fails, has_real_run: false }
}

const fn real_row(name: &'static str, cause: Cause, fails: fn(u32) -> bool) -> Situation {
    Situation { name, cause, fails, has_real_run: true }
}

const TABLE: &[Situation] = &[
    row("a total outage", Cause::Outage, |_| true),
    real_row("an outage in which one record in ten succeeds", Cause::Outage, |number| number % 10 != 9),
    real_row("an outage in which every second record succeeds", Cause::Outage, |number| number.is_multiple_of(2)),
    row("an outage in which five records in a row succeed", Cause::Outage, |number| number % 10 < 5),
    real_row("one bad record", Cause::FewBadRecords, |number| number == 0),
    row("three bad records in a row", Cause::FewBadRecords, |number| number < 3),
    row("one bad record in ten", Cause::FewBadRecords, |number| number.is_multiple_of(10)),
    row("one bad record in five", Cause::FewBadRecords, |number| number.is_multiple_of(5)),
    real_row("every second record is bad", Cause::ManyBadRecords, |number| number.is_multiple_of(2)),
    row("nine bad records in ten", Cause::ManyBadRecords, |number| number % 10 != 9),
];

#[derive(Clone, Copy, Debug)]
struct Traffic {
    name: &'static str,
    interval: Duration,
    grace: Duration,
    /// How long a bad record among good ones may take to become a dead letter.
    soon: Duration,
}

/// The grace periods and the backoff are short, because a simulated second costs real requests.
const TRAFFIC: [Traffic; 2] = [
    Traffic {
        name: "quiet",
        interval: Duration::from_secs(2),
        grace: Duration::from_secs(60),
        soon: Duration::from_secs(45),
    },
    Traffic {
        name: "busy",
        interval: Duration::from_millis(100),
        grace: Duration::from_secs(15),
        soon: Duration::from_secs(7),
    },
];
const BACKOFF: Duration = Duration::from_millis(100);
const BACKOFF_MAX: Duration = Duration::from_secs(2);

/// On the busy topic, half of the records of a grace period fill this window, also while it reads on.
const WINDOW_RECORDS: usize = 30;
/// Each retry of a bad record needs a success, so a window must reach from a bad record to the fourth good one after it.
/// The smaller window is too short for that if only one record in ten is good.
const WIDE_WINDOW_RECORDS: usize = 100;
/// Many bad records arrive for this many grace periods. Good records follow for one more.
const BAD_PERIODS: u32 = 5;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Group,
    GroupWithBreaker,
    Queue,
}

async fn join(client: &Client, kind: Kind, grace: Duration, window: usize) -> anyhow::Result<GroupConsumer> {
    let group = client.group("g").topics(["t"]);
    let group = match kind {
        Kind::Group => group.outage_grace(grace).backoff(BACKOFF, BACKOFF_MAX).window_records(window),
        Kind::GroupWithBreaker => {
            group.outage_grace(grace).backoff(BACKOFF, BACKOFF_MAX).breaker(GroupBreaker::default())
        }
        Kind::Queue => {
            let times = [("outage.grace", grace), ("backoff", BACKOFF), ("backoff.max", BACKOFF_MAX)];
            let settings = times.map(|(name, time)| (format!("busbar.{name}.ms"), Some(time.as_millis().to_string())));
            client.queue("g").configure(settings.into()).await?;
            group.queue().into()
        }
    };
    Ok(group.build().await?)
}

/// The last delivery of a record.
struct LastCall {
    /// The time since the record was published.
    age: Duration,
    has_failed: bool,
}

/// Runs one cell of the table on paused time.
async fn simulate(situation: &Situation, traffic: Traffic, kind: Kind) -> anyhow::Result<()> {
    let Traffic { interval, grace, .. } = traffic;
    let client = TestBroker::start().client().await;
    client.ensure_topic("t", TopicOptions { partitions: 1, ..TopicOptions::default() }).await?;
    let producer = client.producer("t").build().await?;
    let has_few_good = (0..10).filter(|number| !(situation.fails)(*number)).count() < 2;
    let needs_width = has_few_good && situation.cause == Cause::ManyBadRecords;
    let window = if needs_width { WIDE_WINDOW_RECORDS } else { WINDOW_RECORDS };
    let mut consumer = join(&client, kind, grace, window).await?;

    let is_outage = situation.cause == Cause::Outage;
    let failing_time = if situation.cause == Cause::ManyBadRecords { grace * BAD_PERIODS } else { grace / 2 };
    let records_in = |time: Duration| (time.as_millis() / interval.as_millis()) as u32;
    let records = records_in(failing_time + grace);
    let start = Instant::now();

    let publishing = async {
        for number in 0..records {
            sleep_until(start + interval * number).await;
            producer.send(Record::new("order")).await?.await?;
        }
        sleep_until(start + failing_time + grace + 2 * BACKOFF_MAX).await;
        anyhow::Ok(())
    };
    let mut last_calls = BTreeMap::new();
    let handling = async {
        while let Some(record) = consumer.next().await? {
            let number = u32::try_from(record.offset())?;
            let is_affected =
                if is_outage { start.elapsed() < failing_time } else { number < records_in(failing_time) };
            let has_failed = is_affected && (situation.fails)(number);

            last_calls.insert(number, LastCall { age: (start + interval * number).elapsed(), has_failed });
            record.finish(if has_failed { Err(HandlerError::retry("failed")) } else { Ok(()) });
        }
        anyhow::Ok(())
    };
    tokio::select! {
        published = publishing => published?,
        handled = handling => handled?,
    }
    consumer.close().await?;

    ensure!(last_calls.len() == records as usize, "{} of {records} records were delivered", last_calls.len());
    let failed = last_calls.values().filter(|call| call.has_failed).count() as u64;
    let dead_letters = dead_letters(&client).await?;
    ensure!(dead_letters == failed, "{dead_letters} dead letters of {failed} records that never succeeded");

    let checked_from = match situation.cause {
        Cause::Outage => return (failed == 0).then_some(()).with_context(|| format!("{failed} dead letters")),
        Cause::FewBadRecords => 0,
        Cause::ManyBadRecords => records_in(failing_time - grace),
    };
    for (number, call) in last_calls.range(checked_from..) {
        let limit = match (call.has_failed, situation.cause) {
            (false, _) => SECOND,
            (true, Cause::FewBadRecords) => traffic.soon,
            // Each delivery needs a success since the last, and those are rare here.
            (true, _) => 2 * traffic.soon,
        };
        ensure!(call.age <= limit, "record {number} was last delivered after {:?}", call.age);
    }
    Ok(())
}

async fn dead_letters(client: &Client) -> anyhow::Result<u64> {
    match client.admin().describe_topic("t.dlq").await {
        Err(error) if error.reason() == Some(Reason::UnknownTopic) => Ok(0),
        described => Ok(described?.partitions.iter().map(|partition| partition.high_watermark).sum()),
    }
}

async fn simulate_table(kind: Kind, causes: &[Cause]) -> anyhow::Result<()> {
    let mut failures = Vec::new();
    for situation in TABLE.iter().filter(|situation| causes.contains(&situation.cause)) {
        for traffic in TRAFFIC {
            if let Err(error) = simulate(situation, traffic, kind).await {
                failures.push(format!("{}, on a {} topic: {error:#}", situation.name, traffic.name));
            }
        }
    }
    ensure!(failures.is_empty(), "{}", failures.join("\n"));
    Ok(())
}

#[tokio::test(start_paused = true)]
#[ignore = "takes minutes without optimisation"]
async fn a_simulated_group_tells_outages_from_few_bad_records() -> anyhow::Result<()> {
    simulate_table(Kind::Group, &[Cause::Outage, Cause::FewBadRecords]).await?;
    // A breaker pauses the good records too, so it keeps only the promise about outages.
    simulate_table(Kind::GroupWithBreaker, &[Cause::Outage]).await
}

#[tokio::test(start_paused = true)]
#[ignore = "takes minutes without optimisation"]
async fn a_simulated_group_gives_many_bad_records_one_grace_period() -> anyhow::Result<()> {
    simulate_table(Kind::Group, &[Cause::ManyBadRecords]).await
}

#[tokio::test(start_paused = true)]
#[ignore = "takes minutes without optimisation"]
async fn a_simulated_queue_tells_outages_from_few_bad_records() -> anyhow::Result<()> {
    simulate_table(Kind::Queue, &[Cause::Outage, Cause::FewBadRecords]).await
}

#[tokio::test(start_paused = true)]
#[ignore = "takes minutes without optimisation"]
async fn a_simulated_queue_gives_many_bad_records_one_grace_period() -> anyhow::Result<()> {
    simulate_table(Kind::Queue, &[Cause::ManyBadRecords]).await
}

/// The records of a round with real processes.
const ROUND_RECORDS: u32 = 10;
/// If each round cost a record one delivery, these would use up the default limit.
const OUTAGE_ROUNDS: u32 = 5;
const ROUNDS_MAX: u32 = 60;
const PACED_RETRIES: &str = "redelivery: {backoff: 100ms, backoff_max: 1s}";

/// Publishes the records of a round, waits until the good ones are done, and returns all values.
async fn play_round(
    fixture: &Fixture<'_>,
    app: &App,
    situation: &Situation,
    round: u32,
) -> anyhow::Result<Vec<String>> {
    let failing_kind = if situation.cause == Cause::Outage { "job" } else { "bad" };
    let value = |number| format!("{}-{number}", if (situation.fails)(number) { failing_kind } else { "ignored" });
    let values = Vec::from_iter((round * ROUND_RECORDS..(round + 1) * ROUND_RECORDS).map(value));

    fixture.publish(&values).await?;
    app.wait_until_done(&Vec::from_iter(values.iter().filter(|value| value.starts_with("ignored")))).await?;
    Ok(values)
}

async fn outlast(fixture: &Fixture<'_>, situation: &Situation) -> anyhow::Result<()> {
    let app = App::new(Health::Down);
    let _consumer = fixture.start(&app)?;

    let mut values = Vec::new();
    for round in 0..OUTAGE_ROUNDS {
        values.extend(play_round(fixture, &app, situation, round).await?);

        // A paused sidecar probes one record after another, so the first record's turn would take long to come.
        let retries = |calls: &Calls| if fixture.has(&NEEDS_A_SUCCESS) { calls.total() } else { calls.count("job-0") };
        let retries_before = retries(&app.calls());
        app.wait_until("a retry after the round's successes", |calls| retries(calls) > retries_before).await?;
    }

    app.set_health(Health::Up);
    app.wait_until_done(&values).await?;
    fixture.expect_dead_letters(0).await
}

async fn play_until_a_dead_letter(fixture: &Fixture<'_>, situation: &Situation) -> anyhow::Result<()> {
    let app = App::new(Health::Up);
    let _consumer = fixture.start(&app)?;

    for round in 0..ROUNDS_MAX {
        play_round(fixture, &app, situation, round).await?;
        if fixture.dead_letters().await? > 0 {
            return Ok(());
        }
        tokio::time::sleep(SECOND).await;
    }
    anyhow::bail!("no dead letter after {ROUNDS_MAX} rounds")
}

async fn run_real_rows(cause: Cause) -> anyhow::Result<()> {
    for situation in TABLE.iter().filter(|situation| situation.has_real_run && situation.cause == cause) {
        let steps = async |fixture: &mut Fixture<'_>| {
            fixture.apply(&[PACED_RETRIES]).await?;
            if cause == Cause::ManyBadRecords {
                fixture.set_outage_grace(SECOND).await?;
            }

            if cause == Cause::Outage {
                outlast(fixture, situation).await
            } else {
                play_until_a_dead_letter(fixture, situation).await
            }
        };

        let scenario = Scenario::for_all_ways().except(&REPLIES_WITH_ERRORS);
        let scenario = match cause {
            Cause::Outage => scenario.except(&BELIEVES_ANY_SUCCESS),
            Cause::FewBadRecords => scenario,
            Cause::ManyBadRecords => scenario.except(&FIXED_GRACE).except(&NEEDS_A_SUCCESS),
        };
        scenario.run(steps).await.context(situation.name)?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_partial_outage_makes_no_dead_letters() -> anyhow::Result<()> {
    run_real_rows(Cause::Outage).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_bad_record_among_good_ones_needs_no_grace_period() -> anyhow::Result<()> {
    run_real_rows(Cause::FewBadRecords).await
}

#[tokio::test(flavor = "multi_thread")]
async fn many_bad_records_become_dead_letters_after_the_grace_period() -> anyhow::Result<()> {
    run_real_rows(Cause::ManyBadRecords).await
}

//! `busbar group skip` gives up exactly one record, and `busbar group reset` copies and restores offsets.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use busbar_client::{DeliveryState, GroupConsumer, PullOptions, Received, Settle, SettleError, StartAt, v1};
use busbar_tests::{
    cli::{Busbar, CommandOutput},
    process::ProcessCluster,
    wait::{eventually, within},
};
use rustix::process::Signal;
use serde_json::Value;

const LIMIT: Duration = Duration::from_secs(60);

async fn attempt(busbar: &Busbar, line: &str) -> anyhow::Result<CommandOutput> {
    busbar.run(&Vec::from_iter(line.split(' '))).await
}

async fn run(busbar: &Busbar, line: &str) -> anyhow::Result<CommandOutput> {
    attempt(busbar, line).await?.success()
}

async fn json(busbar: &Busbar, line: &str) -> anyhow::Result<Value> {
    run(busbar, &format!("{line} -o json")).await?.json()
}

/// The group's lag and its delayed records.
async fn unfinished(busbar: &Busbar, group: &str) -> anyhow::Result<u64> {
    let described = json(busbar, &format!("group describe {group}")).await?;
    let lag = described["lag"].as_u64().context("no lag")?;
    Ok(lag + described["delayed"].as_u64().context("no count of delayed records")?)
}

/// One node whose topic `t` has the records `a` to `d`, all with one key.
async fn start() -> anyhow::Result<(ProcessCluster, Busbar)> {
    let cluster = ProcessCluster::start_with(1, &[("groups.shards", "1")]).await?;
    let busbar = Busbar::new(cluster.servers());
    run(&busbar, "topic create t --replicas 1").await?;
    run(&busbar, "pub t --key k a b c d").await?;
    Ok((cluster, busbar))
}

async fn next(member: &mut GroupConsumer) -> anyhow::Result<Received> {
    within(LIMIT, "a record", async { member.next().await?.context("the member has stopped") }).await
}

#[tokio::test(flavor = "multi_thread")]
async fn audit_records_have_the_old_and_new_values() -> anyhow::Result<()> {
    let (cluster, busbar) = start().await?;
    for line in [
        "group reset g --topic t --to latest",
        "group reset g --topic t --to earliest",
        "topic trim t --before end",
        "topic create u --replicas 1",
        "topic set u --retention 1d",
    ] {
        run(&busbar, line).await?;
    }

    eventually(LIMIT, "the changes are audited", || async {
        let log = cluster.node(1)?.log();
        for change in ["t/0 offset: 4 -> 0", "t/0 first offset: 0 -> 4", "retention_ms: unset -> 86400000"] {
            ensure!(log.contains(change), "no {change:?} in: {log}");
        }
        Ok(())
    })
    .await?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_live_member_loses_only_the_skipped_record() -> anyhow::Result<()> {
    let (cluster, busbar) = start().await?;
    let client = cluster.client().await?;
    let mut member = client.group("g").topics(["t"]).from(StartAt::Earliest).lease(10 * LIMIT).build().await?;
    let stuck = next(&mut member).await?;
    next(&mut member).await?.ack()?;
    let unfinished = next(&mut member).await?;
    next(&mut member).await?.ack()?;
    member.commit().await?;

    assert_eq!(json(&busbar, "group skip g t/0/0 --dry-run").await?["committed"], 2);
    assert_eq!(json(&busbar, "group skip g t/0/1").await?["skipped"], false);
    assert_eq!(json(&busbar, "group describe g").await?["lag"], 2);
    assert!(attempt(&busbar, "group skip g t/0/4").await?.stderr.contains("has no offset 4"));
    run(&busbar, "group reset copy --to-group g").await?;
    assert_eq!(json(&busbar, "group describe copy").await?["lag"], 2);

    let skipped = run(&busbar, "group skip g t/0/0").await?;
    assert_eq!(skipped.stdout, "skipped t/0/0 in group g\n");
    assert_eq!(skipped.stderr, "");
    assert_eq!(json(&busbar, "group describe g").await?["partitions"][0]["committed"], 2);
    assert!(matches!(stuck.ack(), Err(SettleError::Skipped { offset: 0, .. })));
    unfinished.ack()?;
    member.commit().await?;
    assert_eq!(json(&busbar, "group describe g").await?["partitions"][0]["committed"], 4);

    eventually(LIMIT, "the skip is audited", || async {
        ensure!(cluster.node(1)?.log().contains("g t/0/0"));
        Ok(())
    })
    .await?;
    member.close().await?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn skips_pauses_and_trims_leave_a_running_handler_alone() -> anyhow::Result<()> {
    let (cluster, busbar) = start().await?;
    run(&busbar, "group set q --lease 10m --key-order true").await?;
    let client = cluster.client().await?;
    let mut member = client.group("g").topics(["t"]).lease(10 * LIMIT).build().await?;
    let mut worker = client.group("q").topics(["t"]).queue().build().await?;
    let running = [next(&mut member).await?, next(&mut worker).await?];
    next(&mut member).await?.nack(10 * LIMIT)?;

    for group in ["g", "q"] {
        for action in [format!("skip {group} t/0/1"), format!("skip {group} t/0/2"), format!("pause {group}")] {
            run(&busbar, &format!("group {action}")).await?;
        }
    }
    run(&busbar, "topic trim t --before end").await?;

    for (record, consumer) in running.into_iter().zip([&member, &worker]) {
        record.ack()?;
        consumer.commit().await?;
        assert_eq!(consumer.stats().stale, 0);
    }
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_worker_gives_back_a_trimmed_job_that_it_has_not_started() -> anyhow::Result<()> {
    let (cluster, busbar) = start().await?;
    run(&busbar, "topic create one --replicas 1 --partitions 1").await?;
    run(&busbar, "group set q --lease 10m").await?;
    let client = cluster.client().await?;
    let mut worker = client.group("q").topics(["one"]).queue().build().await?;
    let status = async || anyhow::Ok(client.queue("q").describe().await?.partitions.remove(0));

    // The worker leases the job for a call that has given up.
    ensure!(tokio::time::timeout(Duration::from_millis(10), worker.next()).await.is_err());
    run(&busbar, "pub one trimmed").await?;
    eventually(LIMIT, "the lease", || async {
        ensure!(status().await?.backlog.is_some_and(|backlog| backlog.leased == 1));
        Ok(())
    })
    .await?;

    run(&busbar, "topic trim one --before end").await?;
    eventually(LIMIT, "the job is dropped", || async {
        ensure!(status().await?.dropped == 1);
        Ok(())
    })
    .await?;

    run(&busbar, "pub one kept").await?;
    let job = next(&mut worker).await?;
    assert_eq!(job.value(), "kept");
    job.ack()?;
    worker.close().await?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restart_by_a_skip_or_a_reset_is_no_crash() -> anyhow::Result<()> {
    let (cluster, busbar) = start().await?;
    let command = "echo got $BUSBAR_OFFSET >&2; exec sleep 600";
    let mut sub = busbar.start(&["sub", "t", "--group", "g", "--exec", command])?;
    sub.wait_for_stderr("got 0").await?;
    let client = cluster.client().await?;
    let suspects = async || {
        let partition = client.admin().describe_group("g").await?.partitions.remove(0);
        let committed = partition.committed.context("nothing is committed")?;
        let state =
            busbar_delivery::state::State::decode(busbar_proto::Offset::new(committed.offset), &committed.state)?;
        anyhow::Ok(state.delivered_up_to.get() - committed.offset)
    };
    assert_ne!(suspects().await?, 0);

    // A frozen member can't skip the record itself.
    sub.signal(Signal::STOP)?;
    assert!(run(&busbar, "group skip g t/0/2").await?.stderr.contains("restarts from its last commit"));
    assert_eq!(suspects().await?, 0);
    run(&busbar, "group reset g --to 0 --force").await?;
    assert_eq!(suspects().await?, 0);

    for signal in [Signal::TERM, Signal::INT, Signal::CONT] {
        sub.signal(signal)?;
    }
    sub.wait().await?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn forced_resets_use_up_no_delivery_and_make_no_dead_letter() -> anyhow::Result<()> {
    let (cluster, busbar) = start().await?;
    run(&busbar, "topic create one --replicas 1 --partitions 1").await?;
    run(&busbar, "pub one a").await?;
    run(&busbar, "group set q --lease 10m --max-deliveries 1").await?;
    let client = cluster.client().await?;
    let member = client.group("g").topics(["one"]).lease(10 * LIMIT).max_deliveries(1).build().await?;
    let worker = client.group("q").topics(["one"]).queue().build().await?;

    for (group, mut consumer) in [("g", member), ("q", worker)] {
        let mut held = next(&mut consumer).await?;
        // More often than the crashes after which a record is tried alone.
        for _ in 0..4 {
            run(&busbar, &format!("group reset {group} --to 0 --force")).await?;
            let again = next(&mut consumer).await?;
            assert_eq!(again.attempt(), 1, "{group}");
            // The failure of the earlier delivery would make a dead letter, if it counted.
            drop(std::mem::replace(&mut held, again));
        }
        held.ack()?;
        consumer.commit().await?;

        assert_eq!(consumer.stats().tried, 0, "{group}");
        let delivery = client.admin().why("one", 0, 0).group(group).run().await?.groups.remove(0);
        assert_eq!((delivery.state, delivery.dead_letter), (DeliveryState::Done, None), "{group}");
        consumer.close().await?;
    }
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_skip_frees_a_queues_key() -> anyhow::Result<()> {
    let (cluster, busbar) = start().await?;
    run(&busbar, "group set q --key-order true --lease 10m").await?;
    let client = cluster.client().await?;
    let queue = client.queue("q");
    let mut pull = PullOptions::default();
    pull.wait = LIMIT;
    assert_eq!(queue.pull(&["t"], pull.clone()).await?.len(), 1);

    assert_eq!(json(&busbar, "group skip q t/0/2").await?["committed"], 0);
    assert_eq!(json(&busbar, "group skip q t/0/0").await?["committed"], 1);
    let lease = || async { queue.pull(&["t"], pull.clone()).await?.pop().context("no job") };
    let job = eventually(LIMIT, "the key is free", lease).await?;
    queue.settle(vec![(job.receipt, Settle::Ack)]).await.remove(0)?;
    assert_eq!(json(&busbar, "group describe q").await?["partitions"][0]["committed"], 3);

    assert!(run(&busbar, "group set q --from latest").await?.stderr.contains("busbar group reset"));
    cluster.finish().await
}

/// Gives the group `g` and the queue `q` a scheduled record at offset 0 of topic `s`, and three finished ones after it.
/// These are in one batch, and are stamped at the first three minutes of 1970.
async fn read_past_a_scheduled_record(busbar: &Busbar) -> anyhow::Result<()> {
    run(busbar, "topic create s --replicas 1 --partitions 1").await?;
    let job = br#"{"value":"job","timestamp":1}"#;
    busbar.run_with_input(&["pub", "s", "--input", "json", "--deliver-after", "1h"], job).await?.success()?;
    let records = [1, 2, 3].map(|minute| format!("{{\"value\":\"{minute}\",\"timestamp\":{}}}\n", minute * 60_000));
    busbar.run_with_input(&["pub", "s", "--input", "json"], records.concat().as_bytes()).await?.success()?;
    for member in ["g", "q --queue"] {
        assert_eq!(run(busbar, &format!("sub s --group {member} -n 3")).await?.stdout, "1\n2\n3\n");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rewind_goes_to_the_first_record_of_its_time_and_keeps_scheduled_records() -> anyhow::Result<()> {
    let (cluster, busbar) = start().await?;
    read_past_a_scheduled_record(&busbar).await?;
    let admin = cluster.client().await?.admin();
    let topic_id = admin.describe_topic("s").await?.id;

    for (group, member) in [("g", "g"), ("q", "q --queue")] {
        let reset = async |to: &str| json(&busbar, &format!("group reset {group} --force --to {to}")).await;

        // Nothing was published in the last minute, so this is the offset of `latest`.
        assert_eq!(reset("1m").await?["skipped"], 0, "{group}");
        assert_eq!(unfinished(&busbar, group).await?, 1, "{group}");

        let rewound = reset("1970-01-01T00:02Z").await?;
        assert_eq!(rewound["offsets"][0]["offset"], 2, "{group}");
        assert_eq!(rewound["skipped"], 0, "{group}");
        assert_eq!(unfinished(&busbar, group).await?, 3, "{group}");
        assert_eq!(run(&busbar, &format!("sub s --group {member} -n 2")).await?.stdout, "2\n3\n");

        let entry = v1::reset_group_request::Entry { topic_id: topic_id.clone(), partition: 0, offset: 3 };
        admin.reset_group(group, vec![entry], true).await?;
        assert_eq!(unfinished(&busbar, group).await?, 2, "{group}");

        assert_eq!(reset("latest").await?["skipped"], 2, "{group}");
        assert_eq!(unfinished(&busbar, group).await?, 0, "{group}");
    }
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_reset_to_a_time_beyond_the_read_records_keeps_scheduled_ones() -> anyhow::Result<()> {
    let (cluster, busbar) = start().await?;
    read_past_a_scheduled_record(&busbar).await?;
    // The transaction's marker ends the log.
    let unread = br#"{"value":"unread","timestamp":240000}"#;
    busbar.run_with_input(&["pub", "s", "--input", "json", "--atomic"], unread).await?.success()?;

    assert_eq!(json(&busbar, "group reset g --force --to 1m").await?["skipped"], 1);
    assert_eq!(unfinished(&busbar, "g").await?, 1);
    run(&busbar, "pub s next").await?;
    assert_eq!(run(&busbar, "sub s --group g -n 1").await?.stdout, "next\n");
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn offsets_are_copied_and_restored_and_mistakes_get_warnings() -> anyhow::Result<()> {
    let (cluster, busbar) = start().await?;
    run(&busbar, "sub t --group old -n 2").await?;
    let mut saved = json(&busbar, "group describe old").await?;

    assert_eq!(json(&busbar, "group reset new --to-group old --dry-run").await?["new_group"], true);
    assert_ne!(attempt(&busbar, "group describe new").await?.code, Some(0));
    run(&busbar, "group reset new --to-group old").await?;
    assert_eq!(run(&busbar, "sub t --group new -n 2").await?.stdout, "c\nd\n");

    let file = tempfile::NamedTempFile::new()?;
    let restore = ["group", "reset", "new", "--force", "--to-file", file.path().to_str().context("the path")?];
    assert!(busbar.run(&restore).await?.stderr.contains("expected the output of"));
    std::fs::write(file.path(), saved.to_string())?;
    busbar.text(&restore).await?;
    assert_eq!(run(&busbar, "sub t --group new -n 1").await?.stdout, "c\n");

    saved["partitions"][0]["committed"] = 5.into();
    std::fs::write(file.path(), saved.to_string())?;
    assert!(busbar.run(&restore).await?.stderr.contains("has no offset 5"));

    for (line, warning) in [
        ("group reset old --to 0 --topic t --topic typo --dry-run", "nothing is reset in topic typo"),
        ("group reset old --to 2200-01-01T00:00Z --dry-run", "in the future"),
        ("group set old --lease 1m", "is not a queue"),
        ("group set q --dead-letter off", "drops"),
        ("group delete old", "2 unfinished records"),
    ] {
        let output = run(&busbar, line).await?;
        assert!(output.stderr.contains(warning), "{line}: {output:?}");
    }
    cluster.finish().await
}

//! A command with an end fails with the cause if something keeps it from working, and waits only for what can pass.

use std::time::Duration;

use anyhow::ensure;
use busbar_tests::{
    cli::{Busbar, CommandOutput},
    process::ProcessCluster,
    wait::eventually,
};
use futures::future::try_join_all;
use rustix::process::Signal;

const LIMIT: Duration = Duration::from_secs(60);
/// No run of these tests reaches one of these ends.
const DISTANT_ENDS: [&str; 3] = ["--idle 1h", "--until 1000", "--count 1000"];

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

async fn run(busbar: &Busbar, line: &str) -> anyhow::Result<CommandOutput> {
    busbar.run(&words(line)).await?.success()
}

fn expect_failure(line: &str, output: &CommandOutput, cause: &str) -> anyhow::Result<()> {
    ensure!(output.code == Some(1), "{line} has not failed: {output:?}");
    let error = output.stderr.lines().rfind(|text| text.starts_with("error:")).unwrap_or_default();
    ensure!(error.contains(cause), "{line} does not say {cause:?}: {output:?}");
    Ok(())
}

async fn fails(busbar: &Busbar, line: &str, cause: &str) -> anyhow::Result<()> {
    expect_failure(line, &busbar.run(&words(line)).await?, cause)
}

/// Starts a node with the topic `t`, which has one partition with the record `a`.
async fn start() -> anyhow::Result<(ProcessCluster, Busbar)> {
    let cluster = ProcessCluster::start_with(1, &[("groups.shards", "1")]).await?;
    let busbar = Busbar::new(cluster.servers());
    run(&busbar, "topic create t --replicas 1 --partitions 1").await?;
    run(&busbar, "pub t a -H region=eu").await?;
    Ok((cluster, busbar))
}

async fn wait_for_group(busbar: &Busbar, group: &str) -> anyhow::Result<()> {
    run(busbar, &format!("group wait {group} --topic t --timeout 1m")).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_run_with_the_previous_filter_fails() -> anyhow::Result<()> {
    let (cluster, busbar) = start().await?;
    let line = "reply t --group responders --from earliest --exec true --count 1000";
    let responder = busbar.start(&words(line))?;
    run(&busbar, "sub t --group g --filter region='eu' --until end").await?;
    wait_for_group(&busbar, "responders").await?;

    for group in ["g", "responders"] {
        run(&busbar, &format!("group set {group} --filter exists(region)")).await?;
    }
    expect_failure(line, &responder.wait().await?, "the filter of group responders has changed")?;

    run(&busbar, "pub t b -H region=eu").await?;
    let ends = DISTANT_ENDS.into_iter().chain(["--idle 0s", "--until end", "--until end --exec true"]);
    let lines = Vec::from_iter(ends.map(|end| format!("sub t --group g --filter region='eu' {end}")));
    try_join_all(lines.iter().map(|line| fails(&busbar, line, "the filter of group g has changed"))).await?;

    let mut service = busbar.start(&words("sub t --group g --filter region='eu'"))?;
    service.wait_for_stderr("filter has changed").await?;
    fails(&busbar, "group wait g --timeout 0", "members with the previous filter").await?;
    assert_eq!(run(&busbar, "sub t --group g --filter exists(region) --until end").await?.stdout, "b\n");

    service.signal(Signal::TERM)?;
    service.wait().await?.success()?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pause_fails_an_idle_run_and_delays_the_others() -> anyhow::Result<()> {
    let (cluster, busbar) = start().await?;
    for (group, flags) in [("g", "--group g"), ("q", "--group q --queue")] {
        run(&busbar, &format!("group pause {group}")).await?;
        fails(&busbar, &format!("sub t {flags} --idle 1s"), &format!("group {group} is paused")).await?;
        fails(&busbar, &format!("group wait {group} --topic t --timeout 0"), "it is paused").await?;

        let mut waiting = busbar.start(&words(&format!("sub t {flags} --count 1")))?;
        waiting.wait_for_stderr("the group is paused").await?;
        run(&busbar, &format!("group resume {group}")).await?;
        assert_eq!(waiting.wait().await?.success()?.stdout, "a\n");
    }
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_run_of_a_version_that_was_rolled_back_fails() -> anyhow::Result<()> {
    let (cluster, busbar) = start().await?;
    let client = cluster.client().await?;
    run(&busbar, &format!("pub t{}", " more".repeat(20))).await?;

    for (group, flags) in [("g", "--group g"), ("q", "--group q --queue")] {
        let canary = format!("{{group: {group}, version: v2, percent: 100, rollback_above_failure_percent: 5}}");
        client.admin().policies().apply(format!("name: try-{group}\ncanary: {canary}")).await?;

        let cause = format!("version v2 of group {group} was rolled back");
        fails(&busbar, &format!("sub t {flags} --version v2 --exec false --count 1000"), &cause).await?;
        fails(&busbar, &format!("sub t {flags} --version v2 --idle 0s"), &cause).await?;
    }
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rate_limit_is_no_end() -> anyhow::Result<()> {
    let (cluster, busbar) = start().await?;
    let client = cluster.client().await?;
    let limit = |per_hour| format!("name: slow\ntopics: [t]\nrate_limit: {{consume_records_per_hour: {per_hour}}}");
    for value in ["b", "c", "d"] {
        run(&busbar, &format!("pub t {value}")).await?;
    }

    client.admin().policies().apply(&limit(3600)).await?;
    for flags in ["--group g", "--group q --queue"] {
        assert_eq!(run(&busbar, &format!("sub t {flags} --idle 0s")).await?.stdout, "a\nb\nc\nd\n", "{flags}");
    }

    // The limit keeps the copy from reaching its end before the signal.
    client.admin().policies().apply(&limit(1)).await?;
    run(&busbar, "topic create copy --replicas 1").await?;
    let line = "shadow t copy --until end";
    let mut shadow = busbar.start(&words(line))?;
    shadow.wait_for_stderr("copying").await?;
    shadow.signal(Signal::TERM)?;
    expect_failure(line, &shadow.wait().await?, "before --until was reached")?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn an_idle_run_fails_if_it_leaves_a_failed_record_unfinished() -> anyhow::Result<()> {
    let (cluster, busbar) = start().await?;
    let policy = "name: slow\ntopics: [t]\nredelivery: {backoff: 1h, backoff_max: 1h}";
    cluster.client().await?.admin().policies().apply(policy).await?;

    for (number, kind) in ["", " --queue"].into_iter().enumerate() {
        let line = |group: &str| format!("sub t --group {group}{number}{kind} --idle 5s --exec false");
        let cause = "t/0/0: its command ended with exit status: 1";
        fails(&busbar, &line("failing"), cause).await?;
        run(&busbar, &format!("{} --reject-exit-code 1", line("rejecting"))).await?;
    }
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_run_fails_if_a_dead_letter_needs_an_operator() -> anyhow::Result<()> {
    let (cluster, busbar) = start().await?;
    run(&busbar, "topic create small --replicas 1 --partitions 1 --max-batch-bytes 1KiB").await?;
    // Compression can't make random digits fit.
    let value: String = (0..1000).map(|_| format!("{:x}", rand::random::<u64>())).collect();
    run(&busbar, &format!("pub t {value}")).await?;

    let line =
        |(number, end)| format!("sub t --group g{number} --dead-letter small --reject-exit-code 1 --exec false {end}");
    let lines = Vec::from_iter(DISTANT_ENDS.into_iter().enumerate().map(line));
    try_join_all(lines.iter().map(|line| fails(&busbar, line, "record t/0/1 waits for its dead letter"))).await?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_run_fails_if_its_topic_is_deleted() -> anyhow::Result<()> {
    let (cluster, busbar) = start().await?;
    let mut runs = Vec::new();
    let ends = DISTANT_ENDS.into_iter().chain(["--queue --idle 1h", "--queue --count 1000"]);
    for (number, end) in ends.enumerate() {
        let line = format!("sub t --group g{number} --exec true {end}");
        runs.push((busbar.start(&words(&line))?, line));
        wait_for_group(&busbar, &format!("g{number}")).await?;
    }

    run(&busbar, "topic delete t").await?;
    for (running, line) in runs {
        expect_failure(&line, &running.wait().await?, "topic t was deleted")?;
    }
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_run_fails_if_another_cluster_takes_the_address() -> anyhow::Result<()> {
    let (mut cluster, busbar) = start().await?;
    let mut runs = Vec::new();
    for (group, end) in [("g", "--until 1000"), ("q", "--queue --count 1000")] {
        let line = format!("sub t --group {group} --exec true {end}");
        runs.push((busbar.start(&words(&line))?, line));
        wait_for_group(&busbar, group).await?;
    }
    for line in ["sub t --count 1000", "sub t* --idle 1h"] {
        let running = busbar.start(&words(line))?;
        eventually(LIMIT, "the first record", || async {
            ensure!(running.unread_stdout()? > 0, "{line} has printed nothing");
            Ok(())
        })
        .await?;
        runs.push((running, line.to_owned()));
    }

    cluster.kill(1).await?;
    std::fs::remove_dir_all(cluster.node(1)?.data())?;
    cluster.restart(1).await?;
    for (running, line) in runs {
        expect_failure(&line, &running.wait().await?, "that cluster")?;
    }
    cluster.finish().await
}

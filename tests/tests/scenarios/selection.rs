//! The command's selection of topics and groups by names, patterns and filters, and its changes of many topics at once.

use std::path::Path;

use anyhow::ensure;
use busbar_tests::{
    cli::{Busbar, CommandOutput, command, wait_for_output},
    process::ProcessCluster,
};
use serde_json::{Value, json};

/// Runs a command whose arguments have no spaces.
async fn run(busbar: &Busbar, line: &str) -> anyhow::Result<CommandOutput> {
    busbar.run(&line.split(' ').collect::<Vec<_>>()).await
}

/// Runs a command with the contexts in `config`.
async fn run_in(config: &Path, variables: &[(&str, &str)], line: &str) -> anyhow::Result<CommandOutput> {
    let mut busbar = command(&line.split(' ').collect::<Vec<_>>());
    let child = busbar.env("XDG_CONFIG_HOME", config).envs(variables.iter().copied()).spawn()?;
    wait_for_output(child, line).await
}

fn column<'a>(rows: impl IntoIterator<Item = &'a Value>, key: &str) -> Value {
    rows.into_iter().map(|row| row[key].clone()).collect()
}

/// The names that a `topic list` or a `group list` prints.
async fn listed(busbar: &Busbar, line: &str) -> anyhow::Result<Value> {
    let (list, key) = if line.starts_with("topic") { ("topics", "name") } else { ("groups", "group") };
    let document = run(busbar, &format!("{line} -o json")).await?.success()?.json()?;
    Ok(column(document[list].as_array().into_iter().flatten(), key))
}

#[tokio::test(flavor = "multi_thread")]
async fn names_patterns_and_filters_select_topics_and_groups() -> anyhow::Result<()> {
    let cluster = ProcessCluster::start(1).await?;
    let busbar = Busbar::new(cluster.servers());
    run(&busbar, "topic create orders a.eu a.us a.keep a.eu.dlq --replicas 1 --partitions 2 --raft-groups 1")
        .await?
        .success()?;
    run(&busbar, "topic create a.failed --replicas 1 --set busbar.match.patterns=false").await?.success()?;
    run(&busbar, "pub orders --partition 1 x").await?.success()?;
    run(&busbar, "pub a.eu x").await?.success()?;

    select_groups(&busbar).await?;
    use_a_context(&cluster.servers()).await?;
    select_topics(&busbar).await?;
    create_many(&busbar).await?;
    cluster.finish().await
}

async fn select_groups(busbar: &Busbar) -> anyhow::Result<()> {
    for (topic, group) in [("orders", "billing"), ("orders", "test-1"), ("a.eu", "test-2")] {
        run(busbar, &format!("sub {topic} --group {group} --until end")).await?.success()?;
    }

    for (line, expected) in [
        ("group list billing --match test-* --match !test-1", json!(["billing", "test-2"])),
        ("group list test-*", json!([])),
        ("group list --topic a.*", json!(["test-2"])),
        ("group list --topic orders --state empty --idle 0", json!(["billing", "test-1"])),
        ("group list --state active", json!([])),
        ("group list --idle 1d", json!([])),
    ] {
        assert_eq!(listed(busbar, line).await?, expected, "{line}");
    }
    let described = run(busbar, "group describe billing --match test-* -o json").await?.success()?.json_lines()?;
    assert_eq!(column(&described, "group"), json!(["billing", "test-1", "test-2"]));

    // A name is literal, and a pattern needs consent.
    assert_eq!(run(busbar, "group delete test-* --yes").await?.code, Some(1));
    assert_eq!(run(busbar, "group delete billing --match test-*").await?.code, Some(2));
    assert_eq!(listed(busbar, "group list").await?, json!(["billing", "test-1", "test-2"]));
    run(busbar, "group delete --match test-* --yes").await?.success()?;
    assert_eq!(listed(busbar, "group list").await?, json!(["billing"]));
    Ok(())
}

async fn use_a_context(servers: &str) -> anyhow::Result<()> {
    let temp = tempfile::tempdir()?;
    let config = temp.path();
    run_in(config, &[], &format!("context add prod --server {servers} --use")).await?.success()?;
    run_in(config, &[], &format!("context add other --server {servers}")).await?.success()?;

    let shown = run_in(config, &[("BUSBAR_CONTEXT", "other")], "context show -o json").await?.success()?.json()?;
    assert_eq!(shown["name"], "other");
    assert_eq!(run_in(config, &[("BUSBAR_SERVER", servers)], "context show").await?.code, Some(1));

    let notice = format!("cluster: prod ({servers})\n");
    for line in
        ["topic delete none", "topic trim none --before end", "group delete none", "dlq discard none.dlq --offset 0"]
    {
        let ran = run_in(config, &[], line).await?;
        ensure!(ran.stderr.starts_with(&notice), "{line} does not name the cluster: {ran:?}");
    }

    let by_flag = format!("topic describe --server {servers} or");
    for (line, names) in [(by_flag.as_str(), "orders\n"), ("group describe ", "billing\n"), ("ctx use p", "prod\n")] {
        let ran = run_in(config, &[], &format!("completions bash -- busbar {line}")).await?.success()?;
        assert_eq!(ran.stdout, names, "{line}");
    }
    Ok(())
}

async fn select_topics(busbar: &Busbar) -> anyhow::Result<()> {
    assert_eq!(listed(busbar, "topic list orders a.e*").await?, json!(["a.eu", "a.eu.dlq", "orders"]));
    let described = run(busbar, "topic describe orders a.u* -o json").await?.success()?.json_lines()?;
    assert_eq!(column(&described, "name"), json!(["orders", "a.us"]));
    let partitions = &described[0]["partitions"];
    assert_eq!(partitions[0]["local_bytes"], 0);
    ensure!(partitions[1]["local_bytes"].as_u64() > Some(0), "the partition with a record has no size: {partitions}");

    let changed =
        run(busbar, "topic set a.* --retention 7d --allow-data-loss --yes -o json").await?.success()?.json_lines()?;
    assert_eq!(column(&changed, "name"), json!(["a.eu", "a.keep", "a.us"]));
    assert_eq!(changed[2]["retention_ms"], 604_800_000);

    let unconfirmed = run(busbar, "topic delete a.* !a.keep").await?;
    assert_eq!(unconfirmed.code, Some(2));
    ensure!(unconfirmed.stderr.contains("selected 2 topics:\n  a.eu\n  a.us\n"), "no list: {unconfirmed:?}");
    run(busbar, "topic delete a.* !a.keep --yes").await?.success()?;
    assert_eq!(listed(busbar, "topic list a.*").await?, json!(["a.failed", "a.keep"]));

    run(busbar, "topic delete a.* --dead-letters --yes").await?.success()?;
    assert_eq!(listed(busbar, "topic list a.*").await?, json!([]));
    assert_eq!(run(busbar, "topic delete a.* --yes").await?.code, Some(0), "nothing is left to do");
    Ok(())
}

/// Creates more topics than are created together.
async fn create_many(busbar: &Busbar) -> anyhow::Result<()> {
    let names = |prefix: &str| (0..70).map(|number| format!("{prefix}{number:02}")).collect::<Vec<_>>();

    let created = run(busbar, &format!("topic create orders {} --replicas 1 -o json", names("c").join(" "))).await?;
    assert_eq!(created.code, Some(1), "orders exists");
    assert_eq!(column(&created.json_lines()?, "name"), json!(names("c")));

    let file = format!("topics: {{{}: {{replicas: 1}}}}", names("d").join(": {replicas: 1}, "));
    let applied = busbar.run_with_input(&["apply", "-f", "-"], file.as_bytes()).await?.success()?;
    assert_eq!(applied.stdout.matches("created topic d").count(), 70);
    assert_eq!(listed(busbar, "topic list d*").await?, json!(names("d")));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn replicas_are_set_with_the_checks_of_apply() -> anyhow::Result<()> {
    let cluster = ProcessCluster::start(3).await?;
    let busbar = Busbar::new(cluster.servers());
    run(&busbar, "topic create up --replicas 1").await?.success()?;
    run(&busbar, "topic create down --replicas 3").await?.success()?;

    let raised = run(&busbar, "topic set up --replicas 3 --retention 1d -o json").await?.success()?.json()?;
    assert_eq!(raised["replicas"], 3);
    assert_eq!(raised["retention_ms"], 86_400_000);

    let refused = run(&busbar, "topic set down --replicas 1").await?;
    assert_eq!(refused.code, Some(1));
    ensure!(refused.stderr.contains("--allow-data-loss"), "the flag is not named: {refused:?}");
    let lowered = run(&busbar, "topic set down --replicas 1 --allow-data-loss -o json").await?.success()?.json()?;
    assert_eq!(lowered["replicas"], 1);

    assert_eq!(run(&busbar, "topic set missing --replicas 3").await?.code, Some(1));
    assert_eq!(listed(&busbar, "topic list").await?, json!(["down", "up"]));
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_search_by_pattern_names_the_topics_that_it_leaves_out() -> anyhow::Result<()> {
    let cluster = ProcessCluster::start(1).await?;
    let busbar = Busbar::new(cluster.servers());
    run(&busbar, "topic create a.posts a.posts.dlq a.replies --replicas 1").await?.success()?;
    run(&busbar, "pub a.posts.dlq letter").await?.success()?;
    run(&busbar, "pub a.replies reply").await?.success()?;

    let found = run(&busbar, "sub a.* --until end").await?.success()?;
    assert_eq!(found.stdout, "reply\n");
    ensure!(found.stderr.contains("name them: a.posts.dlq\n"), "{found:?}");

    run(&busbar, "topic config a.posts.dlq --set busbar.match.patterns=true").await?.success()?;
    let found = run(&busbar, "sub a.p* --until end").await?.success()?;
    assert_eq!(found.stdout, "letter\n");
    cluster.finish().await
}

//! A command that a warning recommends works on the topic that the warning is about.

use anyhow::{Context as _, ensure};
use busbar_tests::{cli::Busbar, process::ProcessCluster};

#[tokio::test(flavor = "multi_thread")]
async fn the_advice_about_a_tombstone_works_on_each_kind_of_topic() -> anyhow::Result<()> {
    let dir = tempfile::tempdir()?;
    let url = format!("file://{}", dir.path().display());
    let cluster = ProcessCluster::start_with(1, &[("remote.url", &url)]).await?;
    let busbar = Busbar::new(cluster.servers());
    let run = async |line: &str| busbar.run(&Vec::from_iter(line.split_whitespace())).await?.success();

    for (topic, flags, wanted) in [
        ("plain", "", "topic config plain --set cleanup.policy=compact"),
        ("expiring", "--retention 7d", "topic config expiring --set cleanup.policy=compact,delete"),
        ("tiered", "--remote", "topic trim tiered --before POSITION"),
        ("plain.dlq", "", "topic trim plain.dlq --before POSITION"),
    ] {
        run(&format!("topic create {topic} --replicas 1 {flags}")).await?;
        let warning = run(&format!("pub {topic} --key alice --tombstone")).await?.stderr;
        let advice = warning.split('`').nth(1).and_then(|it| it.strip_prefix("busbar ")).context("no advice")?;
        assert_eq!(advice, wanted);
        run(&advice.replace("POSITION", "end")).await?;
    }

    let described = run("topic describe expiring -o json").await?.json()?;
    ensure!(described["retention_ms"] == 604_800_000, "the advice has lifted the retention: {described}");
    cluster.finish().await
}

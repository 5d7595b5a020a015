//! What a recovery in a container needs: `busbar data-dir`, and a node that waits in maintenance.

use std::{fs, os::unix::fs::MetadataExt as _, path::Path, time::Duration};

use anyhow::ensure;
use busbar_tests::{
    cli::{self, CommandOutput},
    process::ProcessCluster,
    wait::eventually,
};

async fn data_dir(command: &str, paths: &[&Path]) -> anyhow::Result<CommandOutput> {
    let paths = paths.iter().filter_map(|path| path.to_str());
    cli::run(&["data-dir"].into_iter().chain(command.split(' ')).chain(paths).collect::<Vec<_>>()).await
}

async fn expect_refusal(command: &str, paths: &[&Path], why: &str) -> anyhow::Result<()> {
    let output = data_dir(command, paths).await?;
    ensure!(output.code == Some(1), "exit code is not 1: {command}: {output:?}");
    ensure!(output.stderr.contains(why), "no {why:?}: {command}: {output:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn no_file_of_a_node_is_open_to_everyone() -> anyhow::Result<()> {
    let mut cluster = ProcessCluster::start(1).await?;
    cluster.stop(1).await?;
    let mut paths = vec![cluster.node(1)?.data()];
    let mut files = 0;
    while let Some(path) = paths.pop() {
        let metadata = path.metadata()?;
        if metadata.is_file() {
            ensure!(metadata.mode() & 0o007 == 0, "{} has the mode {:o}", path.display(), metadata.mode());
            files += 1;
            continue;
        }
        for entry in fs::read_dir(&path)? {
            paths.push(entry?.path());
        }
    }
    assert!(files > 3, "only {files} files");
    cluster.restart(1).await?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_directory_is_copied_in_maintenance_and_its_copy_serves() -> anyhow::Result<()> {
    let mut cluster = ProcessCluster::start(1).await?;
    cli::run(&["topic", "create", "t", "--replicas", "1", "--server", &cluster.servers()]).await?.success()?;
    cli::run(&["pub", "t", "kept", "--server", &cluster.servers()]).await?.success()?;
    let data = cluster.node(1)?.data();
    let copy = data.with_file_name("copy");
    expect_refusal("copy", &[&data, &copy], "is running").await?;
    expect_refusal("move", &[&data, &copy], "is running").await?;
    expect_refusal("delete --accept-data-loss", &[&data], "is running").await?;

    cluster.kill(1).await?;
    let maintenance = data.with_file_name("maintenance");
    fs::write(&maintenance, "")?;
    let node = cluster.node_mut(1)?;
    node.variables.extend([("BUSBAR_MAINTENANCE_FILE".into(), maintenance.display().to_string())]);
    node.spawn()?;
    let is_waiting = || async {
        ensure!(cluster.node(1)?.log().contains("in maintenance"));
        Ok(())
    };
    eventually(Duration::from_secs(60), "the node is in maintenance", is_waiting).await?;
    expect_refusal("accept-data-loss", &[&data], "is stopped").await?;
    expect_refusal("resolve", &[&data], "not the directory of a conflict").await?;
    expect_refusal("copy", &[&data, &data.join("log/copy")], "is inside it").await?;
    expect_refusal("delete --accept-data-loss", &[&data.join("..")], "not a node's").await?;
    expect_refusal("delete", &[&data], "--accept-data-loss").await?;

    fs::write(data.join("refused"), "by an earlier cluster")?;
    fs::hard_link(data.join("refused"), data.join("link"))?;
    data_dir("copy", &[&data, &copy]).await?.success()?;
    assert_eq!(copy.join("link").metadata()?.nlink(), 2);
    expect_refusal("move", &[&copy, &data], "exists already").await?;
    data_dir("delete --accept-data-loss", &[&data]).await?.success()?;
    data_dir("move", &[&copy, &data]).await?.success()?;
    data_dir("clear-refusal", &[&data]).await?.success()?;

    cluster.kill(1).await?;
    fs::remove_file(maintenance)?;
    cluster.restart(1).await?;
    assert_eq!(cli::run(&["sub", "t", "-n", "1", "--server", &cluster.servers()]).await?.stdout, "kept\n");
    cluster.finish().await
}

//! Named contexts with the real program: the commands that manage them, and which cluster a command uses.

use std::{fs, os::unix::fs::PermissionsExt, path::Path};

use anyhow::ensure;
use busbar_tests::{
    cli::{CommandOutput, command, wait_for_output},
    node::free_address,
    process::ProcessCluster,
};
use serde_json::json;

async fn run(config: &Path, variables: &[(&str, &str)], arguments: &[&str]) -> anyhow::Result<CommandOutput> {
    let child = command(arguments).env("XDG_CONFIG_HOME", config).envs(variables.iter().copied()).spawn()?;
    wait_for_output(child, &arguments.join(" ")).await
}

#[tokio::test(flavor = "multi_thread")]
async fn contexts_are_added_chosen_and_removed() -> anyhow::Result<()> {
    let temp = tempfile::tempdir()?;
    let context = async |arguments: &[&str]| run(temp.path(), &[], &[&["ctx"], arguments].concat()).await;
    let listed = async || anyhow::Ok(context(&["list", "-o", "json"]).await?.success()?.json()?["contexts"].take());
    assert_eq!(listed().await?, json!([]));
    context(&["add", "a", "--server", "127.0.0.1:1, 127.0.0.1:2"]).await?.success()?;
    context(&["add", "b", "--server", "127.0.0.1:3", "--use"]).await?.success()?;
    for (arguments, code, words) in [
        (&["add", "a", "--server", "127.0.0.1:4"][..], 1, "--force"),
        (&["add", "c", "--server", "127.0.0.1:port"], 2, "127.0.0.1:port"),
        (&["use", "c"], 2, "the contexts are a,b"),
        (&["remove", "c"], 2, "no context \"c\""),
    ] {
        let refused = context(arguments).await?;
        ensure!(refused.code == Some(code), "wrong exit code: {arguments:?}: {refused:?}");
        ensure!(refused.stderr.contains(words), "no {words:?}: {arguments:?}: {refused:?}");
    }
    context(&["add", "b", "--server", "127.0.0.1:4", "--force"]).await?.success()?;
    let shown = context(&["show", "-o", "json"]).await?.json()?;
    assert_eq!(shown, json!({"name": "b", "server": "127.0.0.1:4", "current": true}));
    context(&["remove", "b"]).await?.success()?;
    assert_eq!(listed().await?, json!([{"name": "a", "server": "127.0.0.1:1,127.0.0.1:2", "current": false}]));
    context(&["use", "a"]).await?.success()?;
    context(&["use", "--none"]).await?.success()?;
    assert_eq!(context(&["show"]).await?.code, Some(1));
    assert_eq!(fs::metadata(temp.path().join("busbar/contexts.toml"))?.permissions().mode() & 0o777, 0o600);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_flag_beats_a_variable_which_beats_the_current_context() -> anyhow::Result<()> {
    let cluster = ProcessCluster::start(1).await?;
    let temp = tempfile::tempdir()?;
    let live = cluster.servers();
    let dead = free_address()?;
    let config = temp.path();
    run(config, &[], &["context", "add", "live", "--server", &live, "--use"]).await?.success()?;
    run(config, &[], &["context", "add", "dead", "--server", &dead]).await?.success()?;
    for (variables, flags, code) in [
        (&[][..], &[][..], 0),
        (&[("BUSBAR_CONTEXT", "dead")], &[], 1),
        (&[("BUSBAR_CONTEXT", "dead"), ("BUSBAR_SERVER", &live)], &[], 0),
        (&[("BUSBAR_SERVER", &dead)], &[], 1),
        (&[("BUSBAR_SERVER", &dead)], &["--context", "live"], 0),
        (&[], &["--context", "dead", "--server", &live], 0),
        (&[("BUSBAR_CONTEXT", "misspelt")], &[], 2),
    ] {
        let ran = run(config, variables, &[&["topic", "list"], flags].concat()).await?;
        ensure!(ran.code == Some(code), "wrong exit code: {variables:?} {flags:?}: {ran:?}");
        ensure!(code != 1 || ran.stderr.contains(&dead), "no {dead:?}: {variables:?} {flags:?}: {ran:?}");
    }

    // A misspelt current context does not fall back to another cluster.
    let path = config.join("busbar/contexts.toml");
    fs::write(&path, fs::read_to_string(&path)?.replace("current = \"live\"", "current = \"Live\""))?;
    for (arguments, code) in [(["topic", "list"], 2), (["context", "list"], 0)] {
        let ran = run(config, &[], &arguments).await?;
        ensure!(ran.code == Some(code), "wrong exit code: {arguments:?}: {ran:?}");
        ensure!(ran.stderr.contains("no context \"Live\""), "no \"no context \"Live\"\": {arguments:?}: {ran:?}");
    }

    // A broken file stops only the commands that need it, and is never overwritten.
    fs::write(&path, "current = live")?;
    run(config, &[], &["topic", "list", "--server", &live]).await?.success()?;
    for arguments in [&["context", "list"][..], &["context", "use", "--none"], &["topic", "list", "--context", "live"]]
    {
        let ran = run(config, &[], arguments).await?;
        ensure!(ran.code == Some(2), "exit code is not 2: {arguments:?}: {ran:?}");
        ensure!(ran.stderr.contains("contexts.toml: line 1"), "no \"contexts.toml: line 1\": {arguments:?}: {ran:?}");
    }
    assert_eq!(fs::read_to_string(&path)?, "current = live");
    cluster.finish().await
}

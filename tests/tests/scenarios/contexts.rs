//! Named contexts with the real program: the commands that manage them, and which cluster a command or a
//! program with `Client::from_env` uses.

use std::{fs, os::unix::fs::PermissionsExt, path::Path, process::Stdio};

use anyhow::ensure;
use busbar_client::{Client, Permission};
use busbar_tests::{
    cli::{CommandOutput, command, wait_for_output},
    dev::DevCluster,
    node::free_address,
    process::ProcessCluster,
    secure::create_user,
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

#[tokio::test(flavor = "multi_thread")]
async fn the_running_cluster_of_the_directory_beats_the_current_context() -> anyhow::Result<()> {
    let production = ProcessCluster::start(1).await?;
    let temp = tempfile::tempdir()?;
    let dir = temp.path().canonicalize()?;
    let here = async |variables: &[(&str, &str)], arguments: &[&str]| {
        let mut command = command(arguments);
        command.current_dir(&dir).env("XDG_CONFIG_HOME", &dir).envs(variables.iter().copied());
        wait_for_output(command.spawn()?, &arguments.join(" ")).await?.success()
    };
    let mut local = DevCluster::new()?;
    local.dir = dir.join(".busbar-dev").display().to_string();
    local.up(&["-n", "1"]).await?.success()?;
    let added = here(&[], &["context", "add", "prod", "--server", &production.servers(), "--use"]).await?;
    ensure!(added.stderr.contains("not the current context prod"), "no warning: {added:?}");

    let created = here(&[], &["topic", "create", "trial"]).await?;
    let line = format!("cluster: the local one in .busbar-dev ({}), not the current context prod", local.server());
    assert_eq!(created.stderr.lines().next(), Some(line.as_str()));
    assert!(here(&[], &["topic", "list"]).await?.stdout.contains("trial"));
    let said = application(&dir, &[]).await?;
    ensure!(said.contains("servers from the local cluster"), "the application: {said}");

    for (variables, flags) in [(&[][..], &["--context", "prod"][..]), (&[("BUSBAR_CONTEXT", "prod")], &[])] {
        let listed = here(variables, &[&["topic", "list"], flags].concat()).await?;
        ensure!(!listed.stdout.contains("trial"), "the named context is not used: {listed:?}");
        ensure!(!listed.stderr.contains("cluster:"), "a named context needs no line: {listed:?}");
    }

    let mut below = command(&["topic", "list"]);
    below.current_dir(&local.dir).env("XDG_CONFIG_HOME", &dir);
    let listed = wait_for_output(below.spawn()?, "topic list").await?;
    ensure!(listed.stderr.starts_with("cluster: prod ("), "in a subdirectory: {listed:?}");

    local.dev(&["down"]).await?.success()?;
    let listed = here(&[], &["topic", "list"]).await?;
    ensure!(listed.stderr.starts_with("cluster: prod ("), "the context is not named: {listed:?}");
    production.finish().await
}

/// Set for a copy of the next test that acts as an application, since a test can't change its own environment.
const APPLICATION: &str = "TEST_AS_APPLICATION";

/// What an application in `dir` logs and prints, with only these variables.
async fn application(dir: &Path, variables: &[(&str, &str)]) -> anyhow::Result<String> {
    let mut copy = tokio::process::Command::new(std::env::current_exe()?);
    copy.args(["--exact", "contexts::from_env_chooses_as_the_command_does", "--nocapture"]).current_dir(dir);
    copy.env_clear().env(APPLICATION, "1").env("XDG_CONFIG_HOME", dir).envs(variables.iter().copied());
    let child = copy.stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true).spawn()?;
    let output = wait_for_output(child, "the application").await?;
    Ok(output.stdout + &output.stderr)
}

#[tokio::test(flavor = "multi_thread")]
async fn from_env_chooses_as_the_command_does() -> anyhow::Result<()> {
    if std::env::var_os(APPLICATION).is_some() {
        tracing_subscriber::fmt().with_ansi(false).init();
        println!("connected as {}", Client::from_env().await?.whoami().await?.principal);
        return Ok(());
    }

    let cluster = ProcessCluster::start_secure(1, &[]).await?;
    let admin = cluster.client().await?;
    let ada = create_user(&admin, "ada", &[Permission::Monitor]).await?;
    let bob = create_user(&admin, "bob", &[Permission::Monitor]).await?;
    let servers = cluster.servers();
    let ca = cluster.certificates()?.file("ca.pem");
    let temp = tempfile::tempdir()?;
    let dir = temp.path();
    for (name, token) in [("other", &bob), ("prod", &ada)] {
        let add = ["context", "add", name, "--server", &servers, "--tls-ca", &ca, "--from-env", "--use"];
        run(dir, &[("BUSBAR_TOKEN", token)], &add).await?.success()?;
    }

    let direct = [("BUSBAR_SERVER", &*servers), ("BUSBAR_TLS_CA", &*ca), ("BUSBAR_TOKEN", &*bob)];
    for (variables, principal, logged) in [
        (&[][..], "ada", "servers from the context prod"),
        (&[("BUSBAR_CONTEXT", "other")], "bob", "servers from the context other"),
        (&direct[2..], "bob", "token from BUSBAR_TOKEN, CA from the context"),
        (&direct, "bob", "servers from BUSBAR_SERVER"),
    ] {
        let whoami = run(dir, variables, &["whoami", "-o", "json"]).await?.success()?.json()?;
        assert_eq!(whoami["principal"], principal);
        let said = application(dir, variables).await?;
        ensure!(said.contains(&format!("connected as {principal}")), "not {principal}: {said}");
        ensure!(said.contains(logged), "no {logged:?}: {said}");
        ensure!([&ada, &bob].iter().all(|token| !said.contains(*token)), "a token is logged");
    }

    // The current context serves one of its own nodes.
    run(dir, &[], &["health", "--ready", "--server", &servers]).await?.success()?;

    // A context's token does not go to the addresses of a variable.
    let said = application(dir, &direct[..2]).await?;
    ensure!(said.contains("NO_CREDENTIALS"), "{said}");
    let said = application(dir, &[("BUSBAR_CONTEXT", "misspelt")]).await?;
    ensure!(said.contains("the contexts are other,prod"), "{said}");
    cluster.finish().await
}

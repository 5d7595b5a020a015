//! The commands that set up a secure cluster, `cert` and `dev up --secure`, and where commands find credentials.

use std::{fs, os::unix::fs::PermissionsExt, path::Path, process::Stdio, time::Duration};

use anyhow::ensure;
use busbar_tests::{
    cli::{CommandOutput, command, run, wait_for_output},
    dev::DevCluster,
    node::busbar,
    process::ProcessCluster,
    secure::Certificates,
    wait::eventually,
};
use serde_json::json;
use tokio::process::Command;

const LIMIT: Duration = Duration::from_secs(90);

fn mode(path: impl AsRef<Path>) -> anyhow::Result<u32> {
    Ok(fs::metadata(path)?.permissions().mode() & 0o777)
}

fn fails(ran: &CommandOutput, code: i32, words: &str) -> anyhow::Result<()> {
    ensure!(ran.code == Some(code), "{words:?} should come with exit code {code}: {ran:?}");
    ensure!(ran.stderr.contains(words), "no failure with {words:?}: {ran:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs an optimised build"]
async fn cert_keeps_keys_private_and_replaces_nothing_without_force() -> anyhow::Result<()> {
    let certificates = Certificates::new().await?;
    let dir = certificates.file("");
    let keys = ["ca", "peer-ca", "clients/admin", "nodes/localhost/server", "nodes/localhost/peer"];
    let keys = keys.map(|stem| certificates.file(&format!("{stem}.key")));
    let contents = || keys.iter().map(fs::read).collect::<Result<Vec<_>, _>>();
    let before = contents()?;
    for (arguments, code, words) in [
        (&["init"][..], 1, "ca.pem exists"),
        (&["node", "localhost"], 1, "--force"),
        (&["client", "admin"], 1, "--force"),
        (&["client", "../ca", "--force"], 2, "1 to 64 characters"),
        (&["client", "shop", "--valid-for", "0s"], 2, "write 1s to"),
        (&["node", "a", "--host", "a:7400"], 2, "without a port"),
    ] {
        fails(&run(&[&["cert"], arguments, &["--dir", &dir]].concat()).await?, code, words)?;
    }
    fails(&run(&["cert", "client", "shop", "--dir", &certificates.file("none")]).await?, 1, "busbar cert init")?;
    assert!(contents()? == before);
    certificates.cert(&["node", "localhost", "--force"]).await?;
    let is_kept: Vec<bool> = contents()?.iter().zip(&before).map(|(now, before)| now == before).collect();
    assert_eq!(is_kept, [true, true, true, false, false]);
    assert_eq!(keys.iter().map(mode).collect::<Result<Vec<_>, _>>()?, [0o600; 5]);

    let node =
        certificates.cert(&["node", "--host", "b.example", "--host", "192.0.2.1", "-o", "json"]).await?.json()?;
    assert_eq!(node["hosts"], json!(["b.example", "192.0.2.1", "localhost", "127.0.0.1", "::1"]));
    let config = certificates.file("node.toml");
    fs::write(&config, certificates.cert(&["node", "c"]).await?.stdout)?;
    let checked = run(&["check-config", "--config", &config]).await?.success()?.stdout;
    assert!(checked.contains("mode = \"enforced\""), "{checked}");
    assert!(checked.contains("nodes/c/peer.key"), "{checked}");

    let shortened = certificates.cert(&["client", "lasting", "--valid-for", "9000d"]).await?;
    assert!(shortened.stderr.contains("expires early"), "{shortened:?}");
    let replaced = certificates.cert(&["init", "--force"]).await?;
    assert!(replaced.stderr.contains("earlier certificates"), "{replaced:?}");
    Ok(())
}

/// Runs `busbar` in another directory, from a shell that has read `admin.env`.
async fn as_admin(dir: &str, arguments: &[&str]) -> anyhow::Result<CommandOutput> {
    let mut shell = Command::new("sh");
    shell.args(["-c", r#". "$0/admin.env" && exec "$@""#, dir]).arg(busbar()).args(arguments).current_dir("/");
    wait_for_output(shell.stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true).spawn()?, "in a shell").await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs an optimised build"]
async fn a_secure_local_cluster_has_an_admin_and_stays_secure() -> anyhow::Result<()> {
    let cluster = DevCluster::new()?;
    let dir = cluster.dir.as_str();
    let env_file = format!("{dir}/admin.env");
    let ca = format!("{dir}/certs/ca.pem");
    let server = cluster.server();
    let dev = async |arguments: &[&str]| cluster.dev(arguments).await?.success();
    let is_admin = async || {
        let caller = as_admin(dir, &["whoami", "-o", "json"]).await?.success()?.json()?;
        ensure!(caller["principal"] == "admin", "principal is not \"admin\": {caller}");
        ensure!(caller["method"] == "token", "method is not \"token\": {caller}");
        fails(&run(&["topic", "list", "--server", &server]).await?, 1, "BUSBAR_TLS_CA")?;
        fails(&run(&["topic", "list", "--server", &server, "--tls-ca", &ca]).await?, 1, "NO_CREDENTIALS")
    };
    cluster.up(&["--secure", "-n", "2"]).await?.success()?;
    is_admin().await?;
    ensure!(mode(&env_file)? == 0o600, "admin.env is not private");
    as_admin(dir, &["topic", "create", "orders", "--replicas", "2"]).await?.success()?;
    as_admin(dir, &["pub", "orders", "first"]).await?.success()?;
    as_admin(dir, &["health", "--ready"]).await?.success()?;
    dev(&["stop", "2", "--kill"]).await?;
    dev(&["start", "2"]).await?;
    let status = dev(&["status", "-o", "json"]).await?.json()?;
    ensure!(status["secure"] == true, "secure is not true: {status}");
    ensure!(status["nodes"][1]["state"] == "running", "state is not \"running\": {status}");

    for is_rotated in [false, true] {
        let before = fs::read(&env_file)?;
        if is_rotated {
            as_admin(dir, &["user", "rotate", "admin"]).await?.success()?;
        }
        dev(&["down"]).await?;
        cluster.up(if is_rotated { &["--secure"] } else { &[] }).await?.success()?;
        ensure!((fs::read(&env_file)? != before) == is_rotated, "the token is replaced exactly if it is invalid");
        is_admin().await?;
    }
    let read = as_admin(dir, &["sub", "orders", "--from", "earliest", "-n", "1"]).await?.success()?;
    ensure!(read.stdout == "first\n", "{read:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs an optimised build"]
async fn credentials_come_from_flags_variables_and_the_context_of_the_cluster() -> anyhow::Result<()> {
    let cluster = ProcessCluster::start_secure(1, &[]).await?;
    let home = tempfile::tempdir()?;
    let server = cluster.servers();
    let certificates = cluster.certificates()?;
    let users = cluster.client().await?.admin().users();
    let create = async |name| eventually(LIMIT, name, || async { Ok(users.create(name).await?.token) }).await;
    let saved = create("admin").await?;
    let variable = create("variable").await?;
    let flag = create("flag").await?;
    let run = async |variables: &[(&str, &str)], arguments: &[&str]| {
        let mut command = command(arguments);
        command.env("XDG_CONFIG_HOME", home.path()).envs(variables.iter().copied()).current_dir(home.path());
        let ran = wait_for_output(command.spawn()?, &arguments.join(" ")).await?;
        ensure!(!format!("{ran:?}").contains(&saved), "{arguments:?} shows the context's token");
        anyhow::Ok(ran)
    };
    fs::write(home.path().join("token"), format!("{flag}\n"))?;
    let [ca, cert, key] = ["ca.pem", "clients/own.pem", "clients/own.key"].map(|name| certificates.file(name));
    certificates.client("own").await?;
    let add = ["context", "add", "prod", "--server", &server, "--use", "--from-env", "--tls-ca", &ca];
    run(&[("BUSBAR_TOKEN", &saved)], &add).await?.success()?;
    assert_eq!(run(&[], &["context", "show", "-o", "json"]).await?.json()?["credentials"]["has_token"], true);
    run(&[], &["context", "list"]).await?.success()?;

    let token = [("BUSBAR_TOKEN", variable.as_str())];
    for (variables, flags, principal) in [
        (&[][..], &[][..], "admin"),
        (&token, &[], "variable"),
        (&token, &["--context", "prod"], "admin"),
        (&token, &["--context", "prod", "--token-file", "token"], "flag"),
        (&token, &["--tls-cert", &cert, "--tls-key", &key], "own"),
        (&[("BUSBAR_TOKEN", ""), ("BUSBAR_TLS_CERT", &cert), ("BUSBAR_TLS_KEY", &key)], &[], "own"),
        (&[], &["--context", "prod", "--server", &server], "admin"),
    ] {
        let caller = run(variables, &[&["whoami", "-o", "json"], flags].concat()).await?.success()?.json()?;
        assert_eq!(caller["principal"], principal, "{flags:?}");
    }
    // The context does not know the node by this name.
    let other = server.replace("127.0.0.1", "localhost");
    for (variables, flags, code, words) in [
        (&[][..], &["--server", &other][..], 1, "NO_CREDENTIALS"),
        (&[], &["--server", &other, "--context", "prod"], 1, "NO_CREDENTIALS"),
        (&[("BUSBAR_SERVER", other.as_str())], &[], 1, "NO_CREDENTIALS"),
        (&[], &["--tls-cert", &cert], 2, "--tls-key"),
        (&[], &["--token-file", &saved], 2, "can't read the token file"),
    ] {
        fails(&run(variables, &[&["health", "--tls-ca", &ca], flags].concat()).await?, code, words)?;
    }

    run(&[], &["topic", "create", "orders", "--replicas", "1"]).await?.success()?;
    run(&[], &["pub", "orders", "first"]).await?.success()?;
    let child = run(&[], &["sub", "orders", "--from", "earliest", "-n", "1", "--group", "g", "--exec", "env"])
        .await?
        .success()?
        .stdout;
    assert!(child.contains("BUSBAR_TOPIC=orders"));
    assert!(!child.contains("BUSBAR_TOKEN"));
    assert!(!child.contains("BUSBAR_TLS"));
    cluster.finish().await
}

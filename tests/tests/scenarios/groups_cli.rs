//! `busbar sub --group` acknowledges what it prints, resumes at the committed offset, and can run a command per record.

use std::{process::Stdio, time::Duration};

use anyhow::{Context, ensure};
use busbar_tests::{
    cli::{CommandOutput, command, run, wait_for_output},
    http::{HTTP_PORT, Scrape},
    process::ProcessCluster,
    wait::{eventually, within},
};
use rustix::process::{Pid, Signal, kill_process};
use tokio::io::{AsyncBufReadExt as _, BufReader};

const LIMIT: Duration = Duration::from_secs(60);

struct Busbar {
    servers: String,
}

impl Busbar {
    fn arguments<'a>(&'a self, arguments: &[&'a str]) -> Vec<&'a str> {
        [arguments, &["--server", &self.servers]].concat()
    }

    async fn ran(&self, arguments: &[&str]) -> anyhow::Result<CommandOutput> {
        run(&self.arguments(arguments)).await
    }

    async fn text(&self, arguments: &[&str]) -> anyhow::Result<String> {
        Ok(self.ran(arguments).await?.success()?.stdout)
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_of_a_group_on_the_command_line() -> anyhow::Result<()> {
    let cluster = ProcessCluster::start(3).await?;
    let busbar = Busbar { servers: cluster.servers() };
    busbar.text(&["topic", "create", "orders"]).await?;
    busbar.text(&["pub", "orders", "a", "b", "c"]).await?;
    let group = ["sub", "orders", "--group", "billing"];
    assert_eq!(busbar.text(&[&group[..], &["-n", "2"]].concat()).await?, "a\nb\n");
    busbar.text(&["pub", "orders", "d"]).await?;
    assert_eq!(busbar.text(&[&group[..], &["-n", "2"]].concat()).await?, "c\nd\n");
    // SIGTERM commits what was printed.
    busbar.text(&["pub", "orders", "e", "f"]).await?;
    let mut child = command(&busbar.arguments(&group)).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
    let mut lines = BufReader::new(child.stdout.as_mut().context("its stdout")?).lines();
    for want in ["e", "f"] {
        let line = within(LIMIT, "a line", async { Ok(lines.next_line().await?) }).await?;
        ensure!(line.as_deref() == Some(want), "got {line:?}, expected {want}");
    }
    let pid = child.id().and_then(|id| Pid::from_raw(id as i32)).context("its pid")?;
    kill_process(pid, Signal::TERM)?;
    wait_for_output(child, "sub").await?.success()?;
    busbar.text(&["pub", "orders", "g"]).await?;
    assert_eq!(busbar.text(&[&group[..], &["-n", "1"]].concat()).await?, "g\n");

    // Another group passes each record to a command, and dead-letters the one on which the command fails.
    let command = r#"read -r value; echo "$BUSBAR_TOPIC/$BUSBAR_PARTITION/$BUSBAR_OFFSET $value"; test "$value" != c"#;
    let arguments = ["sub", "orders", "--group", "checks", "--exec", command, "--max-deliveries", "1", "-n", "6"];
    let out = busbar.text(&arguments).await?;
    let want: String =
        "abcdefg".chars().enumerate().map(|(offset, value)| format!("orders/0/{offset} {value}\n")).collect();
    assert_eq!(out, want);
    let letter = busbar.ran(&["sub", "orders.dlq", "-n", "1", "-o", "json"]).await?.success()?.json()?;
    assert_eq!(letter["value"], "c");
    let headers = letter["headers"].as_array().context("headers")?;
    let header_value =
        |name: &str| headers.iter().find(|header| header["name"] == name).map(|header| header["value"].clone());
    assert_eq!(header_value("busbar-dlq-offset"), Some("2".into()));
    let reason = header_value("busbar-dlq-reason").context("a reason")?;
    ensure!(reason.as_str().is_some_and(|reason| reason.contains("exit status: 1")), "{reason}");

    // Invalid options fail at once, and the error names them.
    for (wrong, want) in [
        (&["sub", "orders", "--exec", "true"][..], "--group"),
        (&["sub", "orders", "--group=g", "--exec=true", "--reject-exit-code=3", "--unavailable-exit-code=2,3"], "both"),
        (&["sub", "orders", "--group", "a b"][..], "a b"),
        (&["sub", "orders", "--group", "g", "--partition", "0"][..], "--partition"),
        (&["sub", "orders", "--group", "g", "--dead-letter", "none"][..], "none"),
        (&["sub", "none", "--group", "g"][..], "none"),
    ] {
        let ran = busbar.ran(wrong).await?;
        ensure!(ran.code != Some(0), "exit code is 0: {wrong:?}: {ran:?}");
        ensure!(ran.stderr.contains(want), "no {want:?}: {wrong:?}: {ran:?}");
    }
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_closed_stdout_and_a_second_signal_use_up_no_delivery() -> anyhow::Result<()> {
    let cluster = ProcessCluster::start(1).await?;
    let busbar = Busbar { servers: cluster.servers() };
    busbar.text(&["topic", "create", "t", "--replicas", "1"]).await?;
    busbar.text(&["pub", "t", "a"]).await?;

    for member in [&["sub", "t", "--group", "g"][..], &["sub", "t", "--group", "q", "--queue"]] {
        for handler in [&["--exec", "cat"][..], &[]] {
            let (reader, writer) = std::io::pipe()?;
            drop(reader);
            let child = command(&busbar.arguments(&[member, handler].concat())).stdout(writer).spawn()?;
            wait_for_output(child, "sub").await?.success()?;
        }

        let hanging = [member, &["--exec", "echo started >&2; exec sleep 600"]].concat();
        let mut sub = busbar_tests::cli::Busbar::new(cluster.servers()).start(&hanging)?;
        sub.wait_for_stderr("started").await?;
        sub.signal(Signal::TERM)?;
        sub.wait_for_stderr("waiting for the command for t/0/0").await?;
        sub.signal(Signal::TERM)?;
        // A command that still ran would keep the output open.
        assert_eq!(sub.wait().await?.code, Some(1));

        let attempt = busbar.text(&[member, &["-n", "1", "--exec", "echo $BUSBAR_ATTEMPT"]].concat()).await?;
        assert_eq!(attempt, "1\n", "{member:?}");
    }
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn an_expired_group_is_logged_and_counted() -> anyhow::Result<()> {
    let cluster =
        ProcessCluster::start_with(1, &[HTTP_PORT, ("groups.offsets_retention_ms", "200"), ("groups.shards", "1")])
            .await?;
    let busbar = Busbar { servers: cluster.servers() };
    busbar.text(&["topic", "create", "orders", "--replicas", "1"]).await?;
    busbar.text(&["pub", "orders", "a"]).await?;
    busbar.text(&["sub", "orders", "--group", "report", "-n", "1"]).await?;
    eventually(LIMIT, "the group expires", || async {
        ensure!(Scrape::of(&cluster.http_addresses()).await?.sum("busbar_expired_groups_total") == 1.0);
        let log = cluster.node(1)?.log();
        ensure!(log.lines().any(|line| line.contains("deleted the offsets") && line.contains("report")), "{log}");
        Ok(())
    })
    .await?;
    cluster.finish().await
}

//! `busbar health`: checks that a node responds or, with `--ready`, that it passes the checks of `/readyz`. For
//! containers and service managers.

use std::{process::ExitCode, time::Duration};

use anyhow::bail;
use busbar_client::Address;
use futures::{StreamExt as _, stream::FuturesUnordered};
use serde::Serialize;

use crate::{
    connection,
    credentials::Credentials,
    output::{self, Format, OutputArgs},
    server::{ServerArgs, Target},
    units,
};

#[derive(clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    server: ServerArgs,
    /// Also require that the node is ready for requests, as /readyz does; with several servers, that one of them is
    #[arg(long)]
    ready: bool,
    /// Readiness checks to leave out
    #[arg(long, requires = "ready", value_delimiter = ',', value_name = "CHECK,..")]
    exclude: Vec<String>,
    /// How long to wait for a response
    #[arg(long, default_value = "2s", value_parser = units::duration, value_name = "DURATION")]
    timeout: Duration,
    #[command(flatten)]
    output: OutputArgs,
}

#[derive(Serialize)]
struct Health<'a> {
    healthy: bool,
    server: &'a str,
}

/// The response of one node to `--ready`.
#[derive(Serialize)]
struct Readiness {
    healthy: bool,
    ready: bool,
    server: String,
    checks: Vec<Check>,
}

#[derive(Serialize)]
struct Check {
    name: String,
    ok: bool,
    reason: Option<String>,
}

pub(crate) async fn run(args: Args) -> anyhow::Result<ExitCode> {
    let Target { servers, credentials, .. } = args.server.target()?;
    if args.ready {
        return require_ready(&args, &servers, &credentials).await;
    }

    connection::probe(&servers, &credentials, args.timeout).await?;
    let several = servers.contains(',');
    args.output.print(&Health { healthy: true, server: &servers }, |health| {
        format!("{}{} is responding", if several { "one of " } else { "" }, health.server)
    })?;
    Ok(ExitCode::SUCCESS)
}

/// Asks all servers at once, and succeeds with the first one that is ready.
async fn require_ready(args: &Args, servers: &str, credentials: &Credentials) -> anyhow::Result<ExitCode> {
    let servers = servers.split(',').map(str::trim).filter(|server| !server.is_empty());
    let mut responses: FuturesUnordered<_> = servers.map(|server| ask(args, server, credentials)).collect();

    let mut unready = None;
    let mut failure = anyhow::anyhow!("--server names no node");
    while let Some(response) = responses.next().await {
        match response {
            Ok(readiness) if readiness.ready => {
                args.output.print(&readiness, |readiness| format!("{} is ready", readiness.server))?;
                return Ok(ExitCode::SUCCESS);
            }
            Ok(readiness) => unready = unready.or(Some(readiness)),
            Err(error) => failure = error,
        }
    }

    // No server is ready. The failed checks of one that has responded say more than another's connection error.
    let Some(readiness) = unready else { return Err(failure) };
    if args.output.format == Format::Json {
        // A closed stdout must not turn this into a success.
        let _ = output::json(&readiness);
    }
    let line = |check: &Check| Some(format!("\n  {}: {}", check.name, check.reason.as_ref()?));
    bail!("{} is not ready:{}", readiness.server, readiness.checks.iter().filter_map(line).collect::<String>())
}

async fn ask(args: &Args, server: &str, credentials: &Credentials) -> anyhow::Result<Readiness> {
    let address: Address = server.parse()?;
    let exclude: Vec<&str> = args.exclude.iter().map(String::as_str).collect();
    let client = connection::probe(server, credentials, args.timeout).await?;
    let response = client.monitoring().readiness(&address, &exclude).await?;

    let checks = response.checks.into_iter().map(|check| {
        let reason = (!check.ok).then_some(check.reason);
        Check { name: check.name, ok: check.ok, reason }
    });
    Ok(Readiness {
        healthy: response.ready,
        ready: response.ready,
        server: server.to_owned(),
        checks: checks.collect(),
    })
}

//! `busbar health`: checks that a node responds, for containers and service managers.

use std::{process::ExitCode, time::Duration};

use serde::Serialize;

use crate::{connection, output::OutputArgs, server::ServerArgs};

#[derive(clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    server: ServerArgs,
    /// How long to wait for a response
    #[arg(long, default_value = "2s", value_parser = humantime::parse_duration, value_name = "DURATION")]
    timeout: Duration,
    #[command(flatten)]
    output: OutputArgs,
}

#[derive(Serialize)]
struct Health<'a> {
    healthy: bool,
    server: &'a str,
}

pub(crate) async fn run(args: Args) -> anyhow::Result<ExitCode> {
    let servers = args.server.servers();
    connection::probe(&servers, args.timeout).await?;
    let several = servers.contains(',');
    args.output.print(&Health { healthy: true, server: &servers }, |health| {
        format!("{}{} is responding", if several { "one of " } else { "" }, health.server)
    })?;
    Ok(ExitCode::SUCCESS)
}

//! `busbar shadow`: copies a share of one topic's records to another, whichever client has published them.

use std::{cell::Cell, process::ExitCode, time::Duration};

use anyhow::Context as _;
use busbar_client::{Client, ShadowStats};
use busbar_proto::{
    TopicName,
    policy::{Percent, Scope},
};
use serde::Serialize;

use crate::{
    output::{self, OutputArgs, count},
    server::ServerArgs,
    signals::ShutdownSignals,
    subscribe::ending,
};

/// How long the copies in flight may take after a signal.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(clap::Args)]
pub(crate) struct Args {
    /// The topic to read
    #[arg(value_name = "FROM")]
    source: TopicName,
    /// The topic that gets the copies
    #[arg(value_name = "TO")]
    target: TopicName,
    /// The share of the records to copy
    #[arg(long, default_value = "100", value_name = "N", value_parser = percent)]
    percent: Percent,
    /// Where the first run starts; later runs continue
    #[arg(long, default_value = "earliest", value_name = "WHERE", value_parser = ["earliest", "latest"])]
    from: String,
    /// Exit with 0 after what is stored now [default: run until Ctrl-C]
    #[arg(long, value_name = "WHERE", value_parser = ["end"])]
    until: Option<String>,
    #[command(flatten)]
    server: ServerArgs,
    #[command(flatten)]
    output: OutputArgs,
}

#[derive(Serialize)]
struct Summary<'a> {
    from: &'a str,
    to: &'a str,
    read: u64,
    copied: u64,
    /// The records that retention removed before they were read.
    removed: u64,
}

fn percent(text: &str) -> Result<Percent, String> {
    Percent::try_from(text.parse::<f64>().map_err(|_| "write a number from 0 to 100".to_owned())?)
}

pub(crate) async fn run(args: Args) -> anyhow::Result<ExitCode> {
    let source = args.source.as_str();
    let target = args.target.as_str();
    let failed = || format!("can't copy {source} to {target}");
    let client = args.server.connect().await?;
    let builder = client.shadow(source, target).percent(args.percent);
    let builder = builder.start_at_end(args.from == "latest").stop_at_end(args.until.is_some());
    let follower = builder.build().await.with_context(failed)?;
    warn_of_mistakes(&args, &client).await;

    // Both listeners get every signal. The first signal stops the copying; a second one, or the timeout, abandons the
    // copies in flight.
    let mut stop = ShutdownSignals::listen()?;
    let mut give_up = ShutdownSignals::listen()?;
    output::diagnose(format_args!("copying {} % of {source} to {target}", args.percent));
    let abandoned = async {
        give_up.next().await;
        let _timed_out = tokio::time::timeout(STOP_TIMEOUT, give_up.next()).await;
    };
    let is_interrupted = Cell::new(false);
    let interrupted = async {
        stop.next().await;
        is_interrupted.set(true);
    };
    let ShadowStats { read, copied, removed, .. } = tokio::select! {
        stats = follower.run(interrupted) => stats.with_context(failed)?,
        error = ending::reader_is_stuck(&client), if args.until.is_some() => return Err(error.context(failed())),
        () = abandoned => anyhow::bail!("stopped before the cluster confirmed the last copies; the next run continues"),
    };

    if read == 0 && args.from == "latest" && args.until.is_some() {
        output::diagnose("warning: --from latest --until end found no records: omit --until to wait for new ones");
    }
    let summary = Summary { from: source, to: target, read, copied, removed };
    args.output.print(&summary, |_| format!("copied {copied} of {}", count(read, "record")))?;
    anyhow::ensure!(removed == 0, "a trim or retention removed {} before they were read", count(removed, "record"));
    let is_unfinished = args.until.is_some() && is_interrupted.get();
    anyhow::ensure!(!is_unfinished, "interrupted by a signal before --until was reached; the next run continues");
    Ok(ExitCode::SUCCESS)
}

async fn warn_of_mistakes(args: &Args, client: &Client) {
    if args.percent.per_million() == 0 {
        output::diagnose("warning: --percent 0 copies nothing: name a share from above 0 to 100");
    }

    let Ok(running) = client.policies().await else { return };
    let policies = running.current();
    let principal = running.principal();
    let scope = Scope::new(args.source.as_str(), &principal, None);
    if let Some((shadow, active)) = policies.find(scope, |policy| policy.shadow.as_ref())
        && shadow.topic == args.target.as_str()
    {
        output::diagnose(format_args!(
            "warning: {} also copies to {}, so records can arrive twice: remove the policy's `shadow`",
            active.id, args.target
        ));
    }
}

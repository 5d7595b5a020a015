//! `busbar serve`: runs one node in the foreground. Prints `ready node=N address=.. peer=..` on stdout once it is
//! serving. The first signal stops it gracefully, the second at once. It exits with 1 if the node reports a fatal
//! error.

use std::{io::IsTerminal, process::ExitCode, sync::Arc, time::Duration};

use anyhow::Context;
use busbar_broker::{
    config::Config,
    env::{Env, SystemDisk},
    node::Node,
};
use busbar_rocks::RocksState;
use tracing_subscriber::{EnvFilter, fmt};

use crate::{config_flags::ConfigArgs, output, signals::ShutdownSignals};

/// The variable with the log filter, such as `info,busbar_broker::raft=debug`.
const LOG_VARIABLE: &str = "BUSBAR_LOG";
/// Openraft logs every step of every group at `info`, and harmless events at `warn`. The broker logs the relevant ones
/// itself.
const LOG_DEFAULT: &str = "info,openraft=error";
/// How long remaining tasks may take to exit after the node has shut down.
const TASK_EXIT_TIMEOUT: Duration = Duration::from_secs(2);
const DISK: SystemDisk = SystemDisk { open_state: |dir| Ok(Arc::new(RocksState::open(dir)?)) };

#[derive(clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    config: ConfigArgs,
    /// Format of the log on stderr; BUSBAR_LOG sets the filter, such as `debug` or `info,busbar_broker::raft=debug`
    #[arg(long, value_enum, default_value_t, value_name = "FORMAT")]
    log_format: LogFormat,
}

#[derive(Clone, Copy, Debug, Default, clap::ValueEnum)]
enum LogFormat {
    #[default]
    Text,
    Json,
}

/// Why the node stopped.
enum Stop {
    Graceful,
    Forced,
    Fatal(String),
}

pub(crate) fn run(args: Args) -> anyhow::Result<ExitCode> {
    let config = args.config.load()?;
    abort_on_panic();
    start_logging(args.log_format)?;
    let runtime = crate::runtime().context("can't start the runtime: out of threads or memory")?;
    match runtime.block_on(serve(config))? {
        Stop::Graceful => {
            runtime.shutdown_timeout(TASK_EXIT_TIMEOUT);
            Ok(ExitCode::SUCCESS)
        }
        Stop::Forced => {
            output::diagnose("stopped immediately on the second signal");
            runtime.shutdown_background();
            Ok(ExitCode::FAILURE)
        }
        Stop::Fatal(reason) => {
            output::diagnose(format_args!("error: the node stopped on a fatal error: {reason}"));
            runtime.shutdown_background();
            Ok(ExitCode::FAILURE)
        }
    }
}

async fn serve(config: Config) -> anyhow::Result<Stop> {
    let mut signals = ShutdownSignals::listen().context("can't listen for signals")?;
    let node = tokio::select! {
        biased;
        () = signals.next() => return Ok(Stop::Graceful),
        started = Node::start(config, Env::system(DISK)) => started?,
    };
    output::line(format_args!("ready node={} address={} peer={}", node.id(), node.address(), node.peer_address()))?;
    tokio::select! {
        biased;
        reason = node.wait_fatal() => return Ok(Stop::Fatal(reason)),
        () = signals.next() => {}
    }
    tracing::info!("stopping; a second signal stops at once");
    tokio::select! {
        biased;
        () = node.shutdown() => Ok(Stop::Graceful),
        () = signals.next() => Ok(Stop::Forced),
    }
}

/// A panic means a broken invariant, and the node must not keep running without one of its tasks. Aborting is as safe
/// for the journal as a kill, and the other replicas take over.
fn abort_on_panic() {
    let report = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        report(panic);
        std::process::abort();
    }));
}

fn start_logging(format: LogFormat) -> anyhow::Result<()> {
    let wanted = std::env::var(LOG_VARIABLE).ok().filter(|text| !text.is_empty());
    let wanted = wanted.as_deref().unwrap_or(LOG_DEFAULT);
    let filter = EnvFilter::builder().parse(wanted).with_context(|| {
        format!("{LOG_VARIABLE}={wanted:?} is not a valid log filter: write `info` or `busbar_broker=debug`")
    })?;
    let layer = fmt().with_env_filter(filter).with_writer(std::io::stderr).with_ansi(std::io::stderr().is_terminal());
    match format {
        LogFormat::Text => layer.init(),
        LogFormat::Json => layer.json().init(),
    }
    Ok(())
}

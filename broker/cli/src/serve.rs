//! `busbar serve`: runs one node in the foreground. Prints `ready node=N address=.. peer=..` on stdout once a
//! topic can be created, or as soon as it is clear that there is no quorum yet. The first signal stops it gracefully,
//! the second at once. It exits with 1 if the node reports a fatal error.

use std::{
    path::{Path, PathBuf},
    process::ExitCode,
    sync::Arc,
    time::Duration,
};

use anyhow::{Context, bail};
use busbar_broker::{config::Config, tls::Tls};
use busbar_env::{Env, SystemDisk};
use busbar_listener::http::HttpServer;
use busbar_node::Node;
use busbar_rocks::RocksState;

use crate::{
    bucket,
    config_flags::{self, ConfigArgs},
    gateway::{Gateway, browser_check},
    logging::{self, FilterHandle, LogFormat},
    output, private_file,
    signals::ShutdownSignals,
    stderr,
};

/// How long remaining tasks may take to exit after the node has shut down.
const TASK_EXIT_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a start may go on after a signal. A Raft core that has just started must be stopped, not dropped.
const START_GRACE: Duration = Duration::from_secs(1);
/// The variable with which the container image sets its default data directory.
const DEFAULT_DATA_DIR_VARIABLE: &str = "BUSBAR_DEFAULT_NODE__DATA_DIR";
pub(crate) const DISK: SystemDisk = SystemDisk {
    open_state: |dir| Ok(Arc::new(RocksState::open(dir)?)),
    open_index: |dir| Ok(Arc::new(RocksState::open_index(dir)?)),
};

#[derive(clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    config: ConfigArgs,
    /// Format of the log on stderr; BUSBAR_LOG sets the filter, such as `debug` or `info,busbar_raft=debug`
    #[arg(long, value_enum, default_value_t, value_name = "FORMAT")]
    log_format: LogFormat,
    /// If this file exists at the start, only respond to probes, and leave the data directory to other commands
    #[arg(long, env = "BUSBAR_MAINTENANCE_FILE", value_name = "FILE")]
    maintenance_file: Option<PathBuf>,
}

/// Why the node stopped.
enum Stop {
    Graceful,
    Forced,
    Fatal(String),
}

pub(crate) fn run(args: Args) -> anyhow::Result<ExitCode> {
    let (config, memory) = args.config.load()?;
    if let Some(default) = std::env::var_os(DEFAULT_DATA_DIR_VARIABLE).filter(|path| !path.is_empty()) {
        check_data_not_left_behind(Path::new(&default), &config.node.data_dir)?;
    }

    abort_on_panic();
    private_file::hide_new_files_from_others();
    let log_filter = logging::start(args.log_format)?;
    config_flags::log_memory(&config, memory);

    let runtime = crate::runtime_builder().max_blocking_threads(config.budgets().blocking_threads).build();
    let runtime = runtime.context("can't start the runtime: out of threads or memory")?;
    if let Some(file) = &args.maintenance_file
        && file.try_exists().with_context(|| format!("can't look for {}", file.display()))?
    {
        return runtime.block_on(wait_in_maintenance(&config, file));
    }

    let code = match runtime.block_on(serve(config, log_filter))? {
        Stop::Graceful => {
            runtime.shutdown_timeout(TASK_EXIT_TIMEOUT);
            0
        }
        Stop::Forced => {
            output::diagnose("stopped immediately on the second signal");
            1
        }
        Stop::Fatal(reason) => {
            output::diagnose(format_args!("error: the node stopped on a fatal error: {reason}"));
            1
        }
    };

    stderr::flush(stderr::EXIT_WAIT);
    // A normal exit would run RocksDB's static destructors, and a thread that still uses it would abort the process.
    signal_hook::low_level::exit(code)
}

/// Starts the HTTP port and the node, and runs until a signal or a fatal error. The HTTP port opens first, so that
/// probes get responses during a long recovery.
async fn serve(config: Config, log_filter: FilterHandle) -> anyhow::Result<Stop> {
    let mut signals = ShutdownSignals::listen().context("can't listen for signals")?;
    bucket::mark_directory_of_new_cluster(&config);
    let env = Env { buckets: bucket::buckets(&config.remote), ..Env::system(DISK) };
    let tls = Tls::load(&config, &env)?;

    let http_address = config.listen.http_address.as_ref();
    let gateway = Gateway::start(&config);
    let api = config.serves_http_api().then(|| gateway.router());
    let idle_timeout = config.listen.http_idle_timeout_ms.duration();
    let start_http = |address| HttpServer::start(address, idle_timeout, &env, tls.clone(), browser_check(&config), api);
    let http = http_address.map(start_http).transpose()?;

    // Recovery blocks this thread. The runtime's workers serve the HTTP port meanwhile.
    let mut starting = Node::start_with_tls(config, env, tls);
    let node = tokio::select! {
        biased;
        // After a signal, let a start that is nearly done finish, so that the node can be stopped in order.
        () = signals.next() => return match tokio::time::timeout(START_GRACE, starting).await {
            Ok(Ok(node)) => Ok(stop(node, &mut signals).await),
            _ => Ok(Stop::Graceful),
        },
        started = &mut starting => started?,
    };

    node.broker().diagnostics.attach_recent_log(log_filter.recent.clone());
    node.broker().diagnostics.attach_log_filter(Box::new(log_filter));
    node.broker().monitoring.watch_log(stderr::dropped);
    gateway.attach(&node);
    if let Some(http) = &http {
        http.attach(node.broker().clone());
    }

    tokio::select! {
        biased;
        reason = node.wait_fatal() => return Ok(Stop::Fatal(reason)),
        () = signals.next() => {}
        // A successful announcement does not match, so the node runs on until a branch above ends the wait.
        Err(error) = announce(&node, http.as_ref()) => return Err(error.into()),
    }
    Ok(stop(node, &mut signals).await)
}

/// Keeps a container alive and not ready until a signal, so that commands can run in it while its node is stopped.
async fn wait_in_maintenance(config: &Config, file: &Path) -> anyhow::Result<ExitCode> {
    let mut signals = ShutdownSignals::listen().context("can't listen for signals")?;
    let env = Env::system(DISK);
    let tls = Tls::load(config, &env)?;
    let http_address = config.listen.http_address.as_ref();
    let idle_timeout = config.listen.http_idle_timeout_ms.duration();
    let start_http = |address| HttpServer::start(address, idle_timeout, &env, tls, browser_check(config), None);
    let _probes = http_address.map(start_http).transpose()?;
    tracing::warn!("in maintenance: the node stays stopped until it is restarted without {}", file.display());
    signals.next().await;
    Ok(ExitCode::SUCCESS)
}

/// Stops the node gracefully. The node first reports that it is not ready, but goes on serving until no Raft group
/// would lose its quorum and no other node is stopping, for at most `node.stop_wait_ms`.
async fn stop(node: Node, signals: &mut ShutdownSignals) -> Stop {
    node.broker().monitoring.set_stopping();
    tracing::info!("stopping; a second signal stops at once");

    tokio::select! {
        biased;
        () = node.wait_safe_to_stop() => {}
        reason = node.wait_fatal() => return Stop::Fatal(reason),
        () = signals.next() => return Stop::Forced,
    }

    tokio::select! {
        biased;
        () = node.shutdown() => Stop::Graceful,
        () = signals.next() => Stop::Forced,
    }
}

/// Prints the `ready` line.
async fn announce(node: &Node, http: Option<&HttpServer>) -> std::io::Result<()> {
    node.broker().monitoring.wait_for_cluster().await;
    let http = http.map(|http| format!(" http={}", http.address())).unwrap_or_default();
    let kafka = node.kafka_address().map(|address| format!(" kafka={address}")).unwrap_or_default();
    let line = format!("ready node={} address={} peer={}{http}{kafka}", node.id(), node.address(), node.peer_address());
    // A reader that hangs must not keep this task from signals and fatal errors.
    tokio::task::spawn_blocking(|| output::line(line)).await?
}

/// Refuses to start as a new node while the default directory holds one. Images of the first release used that
/// directory whatever the configuration file said, so an upgraded container would otherwise seem to have lost its data.
fn check_data_not_left_behind(default: &Path, configured: &Path) -> anyhow::Result<()> {
    let holds_node = |dir: &Path| dir.join("node.json").exists();
    if holds_node(default) && !holds_node(configured) {
        let default = default.display();
        let configured = configured.display();
        bail!(
            "node.data_dir is {configured}, which holds no node, but the default directory {default} does: set \
             node.data_dir to {default} to keep using it. To start another node instead, set \
             {DEFAULT_DATA_DIR_VARIABLE} to {configured}"
        );
    }
    Ok(())
}

/// A panic means a broken invariant, and the node must not keep running without one of its tasks. Aborting is as safe
/// for the journal as a kill, and the other replicas take over.
fn abort_on_panic() {
    let report = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        // The report waits for the reader of stderr, which may hang.
        let (_reporting, reported) = std::sync::mpsc::sync_channel::<()>(0);
        drop(std::thread::Builder::new().spawn(move || {
            let _ = reported.recv_timeout(2 * stderr::EXIT_WAIT);
            std::process::abort();
        }));
        stderr::flush(stderr::EXIT_WAIT);
        report(panic);
        std::process::abort();
    }));
}

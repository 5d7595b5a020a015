//! `busbar-bench`, Busbar's load tool. This file parses the command line, runs a subcommand and prints its results.

mod calls;
mod chaos;
mod disk;
mod http;
mod keys;
mod limits;
mod load;
mod matrix;
mod overload;
mod propagation;
mod queue;
mod read;
mod scheduled;

use std::{io::Write as _, path::PathBuf, process::ExitCode};

use anyhow::Context as _;
use clap::{Parser, Subcommand};

use crate::load::{
    options::{Options, Output},
    report::Report,
    run::Progress,
    session::{Measured, connected},
};

/// The tool shares the brokers' cores, and with many small batches the system allocator is its largest cost.
#[cfg(feature = "jemalloc")]
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// Enough threads to drive a cluster from a second machine, and few enough to leave a shared machine to the brokers.
const THREADS: usize = 2;

/// Busbar's load tool: publishes at full load or at a constant rate, reads everything back, checks that each
/// acknowledged record arrives once and in order, and prints rates and latencies.
#[derive(Parser)]
#[command(
    name = "busbar-bench",
    version,
    args_conflicts_with_subcommands = true,
    after_help = "Exit codes: 0 done; 1 failed, or a record was lost, duplicated \
    or out of order; 2 usage.\nFigures are described in docs/reference/BENCH.md"
)]
struct Cli {
    #[command(subcommand)]
    command: Option<Command>,
    #[command(flatten)]
    load: Options,
}

#[derive(Subcommand)]
enum Command {
    /// Measure a consumer group while brokers are killed, members join and leave, or another group stalls
    Chaos(chaos::Options),
    /// Overload a cluster and add misbehaving clients; measure the service that a normal client still gets
    Overload(overload::Options),
    /// Measure how long running clients take to have a changed policy
    Propagation(propagation::Options),
    /// Run the load over a grid of partition counts, record sizes and durabilities; write a table, JSON and plots
    Matrix(Box<matrix::Options>),
    /// Measure the disk alone, with sequential writers that sync each write
    Disk(disk::Options),
    /// Measure how closely a policy's rate limit is kept, and another principal's latency meanwhile
    Limits(limits::Options),
    /// Compare publishing single records over HTTP with the Rust client
    Http(http::Options),
    /// Read a topic's backlog as fast as possible, and measure the rate and the lag
    Read(read::Options),
    /// Work on a topic's backlog with slow workers of one queue, and measure their share of the ideal rate
    Queue(queue::Options),
    /// Measure gets, histories and conditional puts on a topic with a key index
    Keys(keys::Options),
    /// Increment one key from several processes, and measure each one's updates
    HotKey(keys::hot_key::Options),
    /// Measure what waiting scheduled records cost, and how late due ones are delivered, in a group and a queue
    Scheduled(scheduled::Options),
    /// Put keys that expire together, and measure how late their tombstones are
    Expiry(scheduled::expiry::Options),
    /// Put given records through one call of the Rust client, and print their totals (for benches/width.sh)
    Calls(calls::Options),
}

fn main() -> ExitCode {
    let Cli { command, load } = Cli::parse();
    let outcome = match command {
        None => measure(&load).and_then(|report| print_report(&report, load.output)),
        Some(Command::Chaos(options)) => run_chaos(&options),
        Some(Command::Overload(options)) => run_overload(&options),
        Some(Command::Propagation(options)) => propagation::run(&options),
        Some(Command::Matrix(options)) => run_matrix(&options),
        Some(Command::Limits(options)) => run_limits(&options),
        Some(Command::Http(options)) => http::run(&options),
        Some(Command::Read(options)) => read::run(&options),
        Some(Command::Queue(options)) => queue::run(&options),
        Some(Command::Keys(options)) => keys::run(&options),
        Some(Command::HotKey(options)) => keys::hot_key::run(&options),
        Some(Command::Scheduled(options)) => scheduled::run(&options),
        Some(Command::Expiry(options)) => scheduled::expiry::run(&options),
        Some(Command::Calls(options)) => calls::run(&options),
        Some(Command::Disk(options)) => disk::run(&options).and_then(|results| show(&results)),
    };
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("busbar-bench: {}", error_text(&error));
            ExitCode::FAILURE
        }
    }
}

/// Formats an error and its causes, omitting causes that the text already contains.
fn error_text(error: &anyhow::Error) -> String {
    error.chain().map(ToString::to_string).fold(String::new(), |error_text, cause| match error_text.as_str() {
        "" => cause,
        so_far if so_far.contains(&cause) => error_text,
        so_far => format!("{so_far}: {cause}"),
    })
}

fn runtime() -> anyhow::Result<tokio::runtime::Runtime> {
    tokio::runtime::Builder::new_multi_thread()
        .worker_threads(THREADS)
        .enable_all()
        .build()
        .context("start the tool's threads; raise the limit on processes (ulimit -u)")
}

/// The `busbar` binary next to this program, for the commands that start their own cluster.
fn broker_binary() -> anyhow::Result<PathBuf> {
    let busbar = std::env::current_exe().context("find the path of this program")?.with_file_name("busbar");
    anyhow::ensure!(
        busbar.exists(),
        "{} is missing: keep both programs in one directory, as `make build` does",
        busbar.display()
    );
    Ok(busbar)
}

fn show(results: &str) -> anyhow::Result<()> {
    std::io::stdout().write_all(results.as_bytes()).context("write the results to stdout")
}

fn measure(options: &Options) -> anyhow::Result<Report> {
    let runtime = runtime()?;
    let output = options.output;
    let mut print_line = |line: &str| print(output, line);
    let progress = Progress { print: &mut print_line, on_boundary: &mut |_| {} };
    let report = runtime.block_on(connected(options, Measured { options, progress }));
    // Producers may still be waiting for an unresponsive broker. Don't wait for them.
    runtime.shutdown_background();
    report
}

fn run_chaos(options: &chaos::Options) -> anyhow::Result<()> {
    let runtime = runtime()?;
    let output = options.output;
    let report = runtime.block_on(chaos::run(options, &mut |line| print(output, line)));
    runtime.shutdown_background();
    let report = report?;
    let results = match output {
        Output::Text => report.text(),
        Output::Json => report.json().context("write the results as JSON")? + "\n",
    };
    show(&results)?;
    report.failure().map_or(Ok(()), |failure| Err(anyhow::Error::msg(failure)))
}

fn run_overload(options: &overload::Options) -> anyhow::Result<()> {
    let runtime = runtime()?;
    let output = options.output;
    let report = runtime.block_on(overload::run(options, &mut |line| print(output, line)));
    runtime.shutdown_background();
    let report = report?;
    let results = match output {
        Output::Text => report.text(),
        Output::Json => report.json().context("write the results as JSON")? + "\n",
    };
    show(&results)?;
    report.failure().map_or(Ok(()), |failure| Err(anyhow::Error::msg(failure)))
}

fn run_limits(options: &limits::Options) -> anyhow::Result<()> {
    let report = runtime()?.block_on(limits::run(options, &mut |line| print(options.output, line)))?;
    show(&match options.output {
        Output::Text => report.text(),
        Output::Json => serde_json::to_string(&report).context("write the results as JSON")? + "\n",
    })
}

fn run_matrix(options: &matrix::Options) -> anyhow::Result<()> {
    let runtime = runtime()?;
    let outcome = runtime.block_on(matrix::run(options, &mut |line| print(Output::Text, line)));
    runtime.shutdown_background();
    outcome?.map_or(Ok(()), |failure| Err(anyhow::Error::msg(failure)))
}

/// Prints a progress line: to stdout with text output, and to stderr with JSON output.
fn print(output: Output, line: &str) {
    // A closed pipe must not abort the run.
    let _ = match output {
        Output::Text => writeln!(std::io::stdout(), "{line}"),
        Output::Json => writeln!(std::io::stderr(), "{line}"),
    };
}

/// Prints the results. Returns an error if the run failed.
fn print_report(report: &Report, output: Output) -> anyhow::Result<()> {
    let results = match output {
        Output::Text => report.text(),
        Output::Json => report.json().context("write the results as JSON")? + "\n",
    };
    show(&results)?;
    report.failure().map_or(Ok(()), |failure| Err(anyhow::Error::msg(failure)))
}

//! The `busbar-chaos` command: parses the options, runs, and prints the report.

use std::process::ExitCode;

use anyhow::Context as _;
use busbar_chaos::{Options, run, run_teller};
use busbar_checker::Verdict;
use clap::Parser as _;

fn main() -> ExitCode {
    match run_and_report(&Options::parse()) {
        Ok(verdict) => ExitCode::from(verdict.exit_code()),
        Err(error) => {
            eprintln!("busbar-chaos: {error:#}");
            ExitCode::from(Verdict::Void.exit_code())
        }
    }
}

fn run_and_report(options: &Options) -> anyhow::Result<Verdict> {
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build().context("start the runtime")?;
    if let [name, servers] = &options.teller[..] {
        runtime.block_on(run_teller(name, servers));
        return Ok(Verdict::Clean);
    }
    let outcome = runtime.block_on(run(options, &mut |line| eprintln!("{line}")));
    runtime.shutdown_background();
    let outcome = outcome?;
    println!("{outcome}");
    if let Some(file) = &options.out {
        std::fs::write(file, outcome.markdown()).with_context(|| format!("write {}", file.display()))?;
    }
    Ok(outcome.verdict())
}

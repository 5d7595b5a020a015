//! `busbar-bench chaos`: measures a consumer group while brokers are killed, members join and leave, or another group
//! stalls. This module is only the command line and the report; [`busbar_chaos::benchmark`] does the run.

mod options;
mod report;

use busbar_chaos::benchmark;

pub(crate) use self::{options::Options, report::Report};

/// Runs the benchmark on a new local cluster. `print` receives progress lines.
///
/// # Errors
/// The cluster does not start, a client fails, or the user interrupts. Lost records are not an error here: see
/// [`Report::failure`].
pub(crate) async fn run(options: &Options, print: &mut (dyn FnMut(&str) + Send)) -> anyhow::Result<Report> {
    let config = options.config(crate::broker_binary()?);
    print(&format!("{} nodes, {} partitions, fsync; {}", options.nodes, options.partitions, options.trouble.text()));
    tokio::select! {
        results = benchmark::run(&config, print) => Ok(Report::new(options, results?)),
        // Dropping the benchmark kills its nodes and removes their data.
        Ok(()) = tokio::signal::ctrl_c() => anyhow::bail!("interrupted"),
    }
}

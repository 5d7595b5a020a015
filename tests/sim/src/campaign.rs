//! Runs many seeds, each in its own process, so that runs cannot affect each other and a panic only fails one seed.
//! Each job forks its runs from a [`ForkServer`].

use std::{
    io,
    sync::{
        Mutex,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    thread,
    time::{Duration, Instant},
};

use crate::{fork_server::ForkServer, summary::Summary};

/// Time limit for shrinking a failure. A single run can take minutes.
const SHRINK_MAX: Duration = Duration::from_secs(900);

/// A range of seeds to run.
#[derive(Clone, Debug)]
pub struct Campaign {
    /// The first seed.
    pub first: u64,
    /// The number of seeds. `None` runs until the time limit.
    pub seeds: Option<u64>,
    /// No seed is started after this time.
    pub limit: Option<Duration>,
    /// The number of concurrent processes.
    pub jobs: usize,
    /// Stop at the first failing seed.
    pub until_first: bool,
    /// Arguments of each run besides its seed.
    pub arguments: Vec<String>,
}

impl Campaign {
    /// Runs the seeds and calls `on_done` after each. Returns the summaries in seed order.
    ///
    /// # Errors
    /// This executable cannot be started.
    pub fn run(&self, on_done: impl Fn(&Summary) + Sync) -> io::Result<Vec<Summary>> {
        let started = Instant::now();
        let next = AtomicU64::new(0);
        let done = Mutex::new(Vec::new());
        let is_found = AtomicBool::new(false);
        let is_over = || is_found.load(Ordering::Relaxed) || self.limit.is_some_and(|limit| started.elapsed() >= limit);
        let work = || -> io::Result<()> {
            let mut fork_server = ForkServer::start(&std::env::current_exe()?)?;
            while !is_over() {
                let number = next.fetch_add(1, Ordering::Relaxed);
                if self.seeds.is_some_and(|seeds| number >= seeds) {
                    break;
                }
                let summary = fork_server.run(self.first + number, &self.arguments)?;
                on_done(&summary);
                if self.until_first && summary.exit_code == 1 {
                    is_found.store(true, Ordering::Relaxed);
                }
                done.lock().unwrap_or_else(|poisoned| poisoned.into_inner()).push(summary);
            }
            Ok(())
        };
        thread::scope(|scope| {
            let workers: Vec<_> = (0..self.jobs.max(1)).map(|_| scope.spawn(work)).collect();
            workers
                .into_iter()
                .try_for_each(|worker| worker.join().unwrap_or_else(|_| Err(io::Error::other("a panic"))))
        })?;
        let mut done = done.into_inner().unwrap_or_else(|poisoned| poisoned.into_inner());
        done.sort_by_key(|summary| summary.seed);
        Ok(done)
    }
}

/// The `--only` argument that keeps these faults of a plan.
pub fn only(kept: &[usize]) -> String {
    let list: Vec<String> = kept.iter().map(ToString::to_string).collect();
    format!("--only={}", if list.is_empty() { "none".to_owned() } else { list.join(",") })
}

/// Removes the faults that `summary`'s failure does not need, as time permits. Returns the numbers of the rest.
///
/// # Errors
/// This executable cannot be started.
pub fn shrink(summary: &Summary, arguments: &[String]) -> io::Result<Vec<usize>> {
    let mut fork_server = ForkServer::start(&std::env::current_exe()?)?;
    let mut fails = |kept: &[usize]| {
        let arguments: Vec<String> = arguments.iter().cloned().chain([only(kept)]).collect();
        let again = fork_server.run(summary.seed, &arguments)?;
        io::Result::Ok(
            again.exit_code == 1 && again.anomalies.keys().any(|class| summary.anomalies.contains_key(class)),
        )
    };
    let started = Instant::now();
    let mut kept = (0..summary.planned).collect::<Vec<usize>>();
    let mut chunk = kept.len().div_ceil(2);
    while chunk > 0 {
        let mut at = 0;
        while at < kept.len() && started.elapsed() < SHRINK_MAX {
            let end = (at + chunk).min(kept.len());
            let without: Vec<usize> = kept[..at].iter().chain(&kept[end..]).copied().collect();
            if fails(&without)? { kept = without } else { at = end }
        }
        chunk = if chunk == 1 { 0 } else { chunk.div_ceil(2) };
    }
    Ok(kept)
}

//! `busbar-bench matrix`: runs the same load over a grid of partition counts, record sizes and durabilities. This file
//! sequences the cells. [`load`](crate::load) runs and checks each one.
//!
//! ```text
//!   grid ─▶ cell ─▶ new topic ─▶ load run ─▶ topic deleted ─▶ pause ─▶ next
//!                   gauge: counters of brokers and disk ▲ at the start and end of the measured period
//!   all cells ─▶ medians of the rounds ─▶ matrix.md, matrix.json, plots
//! ```
//! Invariants: a failed cell becomes a row with the reason and does not stop the matrix. Each cell's topic is deleted
//! whatever the outcome. The results so far are written after each cell.

mod brokers;
pub(crate) mod counters;
mod figures;
mod gauge;
mod grid;
mod options;
mod outcome;
mod plot;
mod table;

use std::{fs, path::PathBuf, time::Duration};

use anyhow::Context as _;
use tokio::{task::spawn_blocking, time::timeout};
use tokio_util::sync::CancellationToken;

pub(crate) use self::options::Options;
use self::{
    brokers::Brokers,
    figures::Figures,
    gauge::{Reading, Usage},
    grid::Cell,
    outcome::{Round, Row},
    table::Results,
};
use crate::{
    disk::DiskBaseline,
    load::{
        clock::Clock,
        options::Options as Load,
        payload::RunId,
        report::{Report, name},
        run::{Boundary, Progress, run as run_load},
        session::{Session, connected},
        target::Target,
    },
};

/// The time allowed for a cell beyond its phases, to create thousands of partitions and to open and close clients.
const OVERHEAD_LIMIT: Duration = Duration::from_secs(300);
const DELETE_LIMIT: Duration = Duration::from_secs(180);
/// How long the disk is measured.
const BASELINE_TIME: Duration = Duration::from_secs(3);
/// The default number of replicas.
const REPLICAS_DEFAULT: usize = 3;

/// Runs the grid of `options`. `print` receives a line after each cell. Returns the reason why the matrix failed, if it
/// did.
///
/// # Errors
/// The brokers to watch don't exist, or the results can't be written.
pub(crate) async fn run(options: &Options, print: &mut (dyn FnMut(&str) + Send)) -> anyhow::Result<Option<String>> {
    let brokers = Brokers::find(options)?;
    fs::create_dir_all(&options.out).with_context(|| format!("create the directory {}", options.out.display()))?;
    print(&Results::setup(options));
    let baseline = match &brokers {
        Some(brokers) if options.dir.is_some() => Some(measure_disk(options, brokers).await?),
        _ => None,
    };
    if let Some(baseline) = &baseline {
        print(&baseline.line());
    }
    let servers = options.servers(brokers.as_ref().and_then(|brokers| brokers.servers.clone()));
    let mut matrix = Matrix {
        options,
        servers,
        id: RunId::random(),
        peaks_per_cell: brokers.as_ref().is_some_and(gauge::reset_peaks),
        brokers,
        baseline,
        stop: CancellationToken::new(),
    };
    let stop = matrix.stop.clone();
    tokio::spawn(async move {
        if tokio::signal::ctrl_c().await.is_ok() {
            stop.cancel();
        }
    });
    let rows = matrix.cells(print).await?;
    for line in table::flatness(&rows) {
        print(&format!("flatness: {line}"));
    }
    print(&format!("written to {}", options.out.display()));
    let interrupted = matrix.stop.is_cancelled().then(|| "interrupted before all cells were run".to_owned());
    Ok(outcome::failure(&rows).or(interrupted))
}

/// Measures the disk with one writer per replica, next to the data directories.
async fn measure_disk(options: &Options, brokers: &Brokers) -> anyhow::Result<DiskBaseline> {
    let beside = brokers.data.iter().map(|data| data.parent().unwrap_or(data).to_path_buf());
    let writers = options.replicas.map_or(REPLICAS_DEFAULT.min(brokers.data.len()), |replicas| replicas as usize);
    let dirs: Vec<PathBuf> = beside.collect::<Vec<_>>().into_iter().cycle().take(writers).collect();
    spawn_blocking(move || DiskBaseline::measure(&dirs, false, BASELINE_TIME)).await?
}

/// A matrix in progress.
struct Matrix<'a> {
    options: &'a Options,
    servers: String,
    /// Part of the topic names, to make them unique.
    id: RunId,
    brokers: Option<Brokers>,
    peaks_per_cell: bool,
    baseline: Option<DiskBaseline>,
    /// Cancelled by Ctrl-C, which aborts the current cell and deletes its topic.
    stop: CancellationToken,
}

impl Matrix<'_> {
    /// Runs the whole grid once per round, so that drift over time affects all cells equally.
    async fn cells(&mut self, print: &mut (dyn FnMut(&str) + Send)) -> anyhow::Result<Vec<Row>> {
        let Options { durability, sizes, partitions, rounds, .. } = self.options;
        let grid = grid::cells(durability, sizes, partitions);
        let mut done: Vec<(Cell, Vec<Round>)> = grid.into_iter().map(|cell| (cell, Vec::new())).collect();
        let total = done.len() * *rounds as usize;
        let mut nth = 0;
        for round in 1..=*rounds {
            for index in 0..done.len() {
                if self.stop.is_cancelled() {
                    break;
                }
                nth += 1;
                let Some((cell, outcomes)) = done.get_mut(index) else { continue };
                let outcome = self.cell(*cell, round, print).await;
                print(&table::line(nth, total, &Row::new(*cell, vec![outcome.clone()])));
                outcomes.push(outcome);
                self.store(&rows(&done))?;
                if nth < total {
                    // Ends early on Ctrl-C.
                    let _ = timeout(self.options.pause, self.stop.cancelled()).await;
                }
            }
        }
        Ok(rows(&done))
    }

    /// One run of one cell.
    async fn cell(&mut self, cell: Cell, round: u32, print: &mut (dyn FnMut(&str) + Send)) -> Round {
        let Cell { durability, size, partitions } = cell;
        let id = self.id.0;
        let size = size.bytes();
        let durability = name(durability);
        let topic = format!("matrix-{id:016x}-{durability}-{size}-{partitions}-{round}");
        let load = self.options.load(cell, &self.servers, topic);
        let mut watch = Watch::new(self.brokers.as_ref());
        let session = CellSession { load: &load, watch: &mut watch, stop: self.stop.clone(), print: &mut *print };
        let outcome = connected(&load, session).await;
        let usage = watch.usage.transpose().unwrap_or_else(|error| {
            print(&format!("note: the brokers could not be watched: {error:#}"));
            None
        });
        match outcome {
            Ok(report) => {
                let disk = self.baseline.map(|baseline| baseline.each());
                let figures = Figures::of(cell, &report, usage.as_ref(), disk);
                Round::Ran { report: Box::new(report), usage, figures }
            }
            Err(error) => Round::Failed { reason: crate::error_text(&error) },
        }
    }

    /// Writes the results so far.
    fn store(&self, rows: &[Row]) -> anyhow::Result<()> {
        let Self { options, brokers, peaks_per_cell, baseline, .. } = self;
        let brokers = brokers.as_ref();
        let peaks_per_cell = *peaks_per_cell;
        let results = Results { options, brokers, peaks_per_cell, baseline: *baseline, rows };
        let plots = plot::all(rows)?;
        let files: Vec<String> = plots.iter().map(|plot| plot.file.clone()).collect();
        let json = results.json().context("write the results as JSON")? + "\n";
        let mut contents = vec![("matrix.md".to_owned(), results.markdown(&files)), ("matrix.json".to_owned(), json)];
        contents.extend(plots.into_iter().map(|plot| (plot.file, plot.svg)));
        for (file, text) in contents {
            let path = options.out.join(file);
            fs::write(&path, text).with_context(|| format!("write {}", path.display()))?;
        }
        Ok(())
    }
}

/// The rows of the cells that have run at least once.
fn rows(done: &[(Cell, Vec<Round>)]) -> Vec<Row> {
    let run = done.iter().filter(|(_, rounds)| !rounds.is_empty());
    run.map(|(cell, rounds)| Row::new(*cell, rounds.clone())).collect()
}

/// Reads the brokers' counters at the start and end of the measured period.
struct Watch<'a> {
    brokers: Option<&'a Brokers>,
    clock: Clock,
    begin: Option<anyhow::Result<Reading>>,
    usage: Option<anyhow::Result<Usage>>,
}

impl<'a> Watch<'a> {
    fn new(brokers: Option<&'a Brokers>) -> Self {
        Self { brokers, clock: Clock::start(), begin: None, usage: None }
    }

    fn on_boundary(&mut self, on_boundary: Boundary) {
        let Some(brokers) = self.brokers else { return };
        match on_boundary {
            Boundary::Begin => {
                // If this is not permitted, the table says that peaks cover the process lifetime.
                gauge::reset_peaks(brokers);
                self.begin = Some(Reading::take(brokers, &self.clock));
            }
            Boundary::End => {
                let end = Reading::take(brokers, &self.clock);
                self.usage = self.begin.take().map(|begin| Ok(end?.since(&begin?)));
            }
        }
    }
}

/// The session of one cell: runs the load and deletes the topic.
struct CellSession<'a, 'b> {
    load: &'a Load,
    watch: &'a mut Watch<'b>,
    stop: CancellationToken,
    print: &'a mut (dyn FnMut(&str) + Send),
}

impl Session for CellSession<'_, '_> {
    type Outcome = Report;

    async fn with<T: Target>(self, target: &T) -> anyhow::Result<Report> {
        let Self { load, watch, stop, print } = self;
        let limit = OVERHEAD_LIMIT + load.warmup + load.duration + load.drain;
        // Progress lines for every second of every cell would bury the results.
        let progress = Progress { print: &mut |_| {}, on_boundary: &mut |on_boundary| watch.on_boundary(on_boundary) };
        let ran = tokio::select! {
            ran = timeout(limit, run_load(target, load, progress)) => {
                ran.unwrap_or_else(|_| Err(anyhow::anyhow!("not done within {} s", limit.as_secs())))
            }
            () = stop.cancelled() => Err(anyhow::anyhow!("interrupted")),
        };
        let deleted = timeout(DELETE_LIMIT, target.discard()).await;
        if let Err(error) = deleted.context("timed out").flatten() {
            print(&format!("note: topic {} was not deleted: {error:#}", load.topic));
        }
        ran
    }
}

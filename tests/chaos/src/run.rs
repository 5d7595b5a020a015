//! One run, from an empty cluster to the verdict.

use std::{
    fs::File,
    io::BufReader,
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::Context as _;
use busbar_checker::{Judged, Verdict, check_lines};
use tokio::time::sleep;

use crate::{
    faults, last,
    load::Load,
    options::{Options, Target},
    plan::Plan,
    recorder::Recorder,
    report::Outcome,
    target::{Clients, Nodes, busbar::BusbarNodes},
};

/// Before the first fault.
const SETTLE: Duration = Duration::from_secs(2);
/// How often progress is told.
const TELL_EVERY: Duration = Duration::from_secs(15);

/// Runs everything that `options` ask for; `print` is given progress, line by line.
///
/// # Errors
/// The cluster does not start, a node does not come back, or it does not heal; of several runs, such a one is void, and the
/// others go on. That records are lost is no error here: see the outcome's verdict.
pub async fn run(options: &Options, print: &mut (dyn FnMut(&str) + Send)) -> anyhow::Result<Outcome> {
    // Room for the seeds that follow.
    let first = options.seed.unwrap_or_else(|| u64::from(rand::random::<u32>()));
    if options.runs == 1 {
        return once(options, first, print).await;
    }
    let mut outcomes: Option<Outcome> = None;
    for seed in (first..).take(options.runs as usize) {
        let next = once(options, seed, print).await.unwrap_or_else(|error| {
            let judged = Judged::void(format!("seed {seed}: {error:#}"));
            Outcome { judged, seed, runs: 1, options: options.clone(), kept: Vec::new() }
        });
        outcomes = Some(match outcomes {
            None => next,
            Some(before) => before.join(next),
        });
    }
    outcomes.context("no run was asked for")
}

async fn once(options: &Options, seed: u64, print: &mut (dyn FnMut(&str) + Send)) -> anyhow::Result<Outcome> {
    match options.target {
        Target::Busbar => {
            let (nodes, clients) = BusbarNodes::start(options).await?;
            on(nodes, &clients, options, seed, print).await
        }
        #[cfg(feature = "nats")]
        Target::Nats | Target::NatsSync => {
            let sync_always = options.target == Target::NatsSync;
            let (nodes, clients) = crate::target::nats::NatsNodes::start(options, sync_always).await?;
            on(nodes, &clients, options, seed, print).await
        }
    }
}

async fn on<N: Nodes, C: Clients>(
    mut nodes: N,
    clients: &C,
    options: &Options,
    seed: u64,
    print: &mut (dyn FnMut(&str) + Send),
) -> anyhow::Result<Outcome> {
    let history = History::new(options.history.as_deref())?;
    let recorder = Arc::new(Recorder::create(&history.file)?);
    print(&format!("seed {seed}, {} nodes, history {}", options.nodes, history.file.display()));

    let mut load = Load::start(clients, &recorder, options);
    sleep(SETTLE).await;
    let faulted = trouble(&mut nodes, &recorder, options, seed, print).await;
    let ended = async {
        faulted?;
        load.stop_producing().await?;
        print("healing, and reading everything");
        nodes.healed().await.context("all replicas get everything")?;
        last::read_all(&nodes, clients, &recorder, options.partitions).await?;
        load.stop_reading().await?;
        nodes.finish().await
    };
    let ended = ended.await;
    recorder.finish().context("write the history")?;
    if let Err(error) = ended {
        let place = history.keep()?;
        return Err(error.context(format!("the run did not get to its end; its history is in {}", place.display())));
    }
    let judged = check_lines(BufReader::new(File::open(&history.file)?)).context("read the history")?;
    let kept = if judged.report.verdict == Verdict::Clean { Vec::new() } else { vec![history.keep()?] };
    Ok(Outcome { judged, seed, runs: 1, options: options.clone(), kept })
}

/// Faults, until there were enough and the time is over.
async fn trouble(
    nodes: &mut impl Nodes,
    recorder: &Recorder,
    options: &Options,
    seed: u64,
    print: &mut (dyn FnMut(&str) + Send),
) -> anyhow::Result<()> {
    let mut plan = Plan::new(seed, &options.faults());
    let (begun, mut kills, mut told) = (Instant::now(), 0, Instant::now());
    while begun.elapsed() < options.lasting() || kills < options.kills {
        let mut step = plan.next().stretched(options.stretch);
        if options.single {
            step.faults.truncate(1);
        }
        kills += faults::play(&step, nodes, recorder).await?;
        if told.elapsed() >= TELL_EVERY {
            told = Instant::now();
            let (seconds, acknowledged) = (begun.elapsed().as_secs(), recorder.acknowledged());
            print(&format!("{seconds} s: {acknowledged} acknowledged, {kills} processes killed"));
        }
    }
    Ok(())
}

/// The file that a history is written to.
struct History {
    file: PathBuf,
    /// Removed at the end, unless it is kept.
    folder: Option<tempfile::TempDir>,
}

impl History {
    fn new(wanted: Option<&Path>) -> anyhow::Result<Self> {
        if let Some(file) = wanted {
            return Ok(Self { file: file.to_owned(), folder: None });
        }
        let folder = tempfile::Builder::new().prefix("busbar-chaos-").tempdir()?;
        Ok(Self { file: folder.path().join("history.jsonl"), folder: Some(folder) })
    }

    /// It stays where it is; where that is.
    fn keep(self) -> anyhow::Result<PathBuf> {
        self.folder.map(tempfile::TempDir::keep);
        Ok(self.file)
    }
}

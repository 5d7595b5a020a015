//! Drives a run from an empty cluster to the verdict.

use std::{
    fs::File,
    io::BufReader,
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::Context as _;
use busbar_checker::{HashedReport, Verdict, check_lines};
use busbar_tests::node::prefer_ports;
use tokio::time::sleep;

use crate::{
    attached, fault_policy, faults, final_read,
    load::Load,
    options::{Options, Target},
    paced,
    plan::Plan,
    recorder::Recorder,
    report::Outcome,
    target::{Clients, Nodes, busbar::BusbarNodes},
    transfers::Bank,
};

/// Time under load before the first fault.
const WARM_UP: Duration = Duration::from_secs(2);
/// How often progress is printed.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(15);
/// The ports from `--base-port` on.
const PORTS: u16 = 200;

/// Receives progress lines.
type Print<'a> = &'a mut (dyn FnMut(&str) + Send);

/// Performs the runs that `options` describe. `print` receives progress lines.
///
/// # Errors
/// The cluster does not start, a node does not restart, or the cluster does not recover. With several runs, such a run
/// is void and the others continue. Lost records are not an error here: see the outcome's verdict.
pub async fn run(options: &Options, print: &mut (dyn FnMut(&str) + Send)) -> anyhow::Result<Outcome> {
    anyhow::ensure!(!options.fault_policy || options.target.uses_kafka_port(), "--fault-policy needs Kafka clients");
    // 32 bits, so that the following seeds can't overflow.
    let first = options.seed.unwrap_or_else(|| u64::from(rand::random::<u32>()));
    if options.runs == 1 {
        return run_once(options, first, print).await;
    }
    let mut outcomes: Option<Outcome> = None;
    for seed in (first..).take(options.runs as usize) {
        let next = run_once(options, seed, print).await.unwrap_or_else(|error| {
            let checked = HashedReport::void(format!("seed {seed}: {error:#}"));
            Outcome { checked, seed, runs: 1, options: options.clone(), kept: Vec::new() }
        });
        outcomes = Some(match outcomes {
            None => next,
            Some(before) => before.join(next),
        });
    }
    outcomes.context("no run was requested")
}

async fn run_once(options: &Options, seed: u64, print: Print<'_>) -> anyhow::Result<Outcome> {
    if let Some(first) = options.base_port {
        prefer_ports(first..first.saturating_add(PORTS));
    }
    if let Some(servers) = &options.attach {
        let mut history = History::new(options.history.as_deref())?;
        let recorder = Arc::new(Recorder::create(&history.file)?);
        let ended = attached::run(servers, &recorder, options, print).await;
        let checked = history.check(&recorder, ended)?;
        return Ok(history.into_outcome(checked, seed, options));
    }
    match options.target {
        Target::Busbar if options.transfers => run_transfers(options, seed, print).await,
        Target::Busbar if options.paced => {
            let (nodes, clients) = BusbarNodes::start(options).await?;
            let disrupt = async |nodes: &mut BusbarNodes, recorder: &Recorder, _: Print<'_>| {
                paced::inject_faults(nodes, recorder, options, seed).await
            };
            run_on(nodes, &clients, options, seed, print, disrupt).await
        }
        Target::Busbar => {
            let (nodes, clients) = BusbarNodes::start(options).await?;
            run_faults(nodes, &clients, options, seed, print).await
        }
        #[cfg(feature = "kafka")]
        Target::BusbarKafka => {
            anyhow::ensure!(!options.secure, "--secure needs --target busbar");
            let (nodes, native) = BusbarNodes::start(options).await?;
            let clients = crate::target::busbar::librdkafka::KafkaClients::new(&nodes.cluster, native, options);
            run_faults(nodes, &clients, options, seed, print).await
        }
        #[cfg(feature = "nats")]
        Target::Nats | Target::NatsSync => {
            anyhow::ensure!(!options.secure, "--secure needs --target busbar");
            let sync_always = options.target == Target::NatsSync;
            let (nodes, clients) = crate::target::nats::NatsNodes::start(options, sync_always).await?;
            run_faults(nodes, &clients, options, seed, print).await
        }
    }
}

async fn run_faults<N: Nodes>(
    nodes: N,
    clients: &impl Clients,
    options: &Options,
    seed: u64,
    print: Print<'_>,
) -> anyhow::Result<Outcome> {
    let disrupt = async |nodes: &mut N, recorder: &Recorder, print: Print<'_>| {
        inject_faults(nodes, recorder, options, seed, print).await
    };
    run_on(nodes, clients, options, seed, print, disrupt).await
}

async fn run_transfers(options: &Options, seed: u64, print: Print<'_>) -> anyhow::Result<Outcome> {
    let (nodes, clients) = BusbarNodes::start(options).await?;
    let mut bank = Bank::open(nodes.client.clone(), nodes.cluster.servers(), options, seed).await?;
    let mut books = None;
    let disrupt = async |nodes: &mut BusbarNodes, recorder: &Recorder, print: Print<'_>| {
        tokio::select! {
            done = inject_faults(nodes, recorder, options, seed, print) => done?,
            failed = bank.run(recorder) => failed?,
        }
        books = Some(bank.close().await?);
        anyhow::Ok(())
    };
    let mut outcome = run_on(nodes, &clients, options, seed, print, disrupt).await?;
    let books = books.context("the books were not read")?;
    print(&books.totals());
    books.add_to(&mut outcome.checked.report);
    Ok(outcome)
}

/// Runs `disrupt` under load, then reads all data and checks the history.
async fn run_on<N: Nodes, C: Clients>(
    mut nodes: N,
    clients: &C,
    options: &Options,
    seed: u64,
    print: Print<'_>,
    disrupt: impl AsyncFnOnce(&mut N, &Recorder, Print<'_>) -> anyhow::Result<()>,
) -> anyhow::Result<Outcome> {
    let mut history = History::new(options.history.as_deref())?;
    let recorder = Arc::new(Recorder::create(&history.file)?);
    print(&format!("seed {seed}, {} nodes, history {}", options.nodes, history.file.display()));

    let mut load = Load::start(clients, &recorder, options);
    sleep(WARM_UP).await;
    let policies = nodes.policies().filter(|_| options.fault_policy);
    let disrupted = disrupt(&mut nodes, &recorder, print);
    let mut injected = None;
    let faulted = match &policies {
        Some(policies) => fault_policy::during(policies, disrupted).await.map(|counts| injected = Some(counts)),
        None => disrupted.await,
    };
    let ended = async {
        faulted?;
        load.stop_producing().await?;
        print("waiting for the replicas to catch up, then reading all data");
        nodes.caught_up().await.context("wait for the replicas to catch up")?;
        final_read::read_all(|partition, end| nodes.replicas(partition, end), clients, &recorder, options.partitions)
            .await?;
        load.stop_reading().await?;
        nodes.finish().await
    };
    let ended = ended.await;
    let mut checked = history.check(&recorder, ended)?;
    if let Some(injected) = injected {
        injected.add_to(&mut checked.report);
    }
    Ok(history.into_outcome(checked, seed, options))
}

/// Injects faults until both the minimum duration and the minimum number of kills are reached.
async fn inject_faults(
    nodes: &mut impl Nodes,
    recorder: &Recorder,
    options: &Options,
    seed: u64,
    print: Print<'_>,
) -> anyhow::Result<()> {
    let mut plan = Plan::new(seed, &options.faults());
    let started = Instant::now();
    let mut kills = 0;
    let mut last_progress = Instant::now();
    while started.elapsed() < options.duration() || kills < options.kills {
        let mut step = plan.next().stretched(options.stretch);
        if options.single {
            step.faults.truncate(1);
        }
        kills += faults::run_step(&step, nodes, recorder).await?;
        if last_progress.elapsed() >= PROGRESS_INTERVAL {
            last_progress = Instant::now();
            let seconds = started.elapsed().as_secs();
            let acknowledged = recorder.acknowledged();
            print(&format!("{seconds} s: {acknowledged} acknowledged, {kills} processes killed"));
        }
    }
    Ok(())
}

/// The file that a history is written to.
struct History {
    file: PathBuf,
    /// The temporary directory, which is removed unless the history is kept.
    dir: Option<tempfile::TempDir>,
}

impl History {
    fn new(wanted: Option<&Path>) -> anyhow::Result<Self> {
        if let Some(file) = wanted {
            return Ok(Self { file: file.to_owned(), dir: None });
        }
        let dir = tempfile::Builder::new().prefix("busbar-chaos-").tempdir()?;
        Ok(Self { file: dir.path().join("history.jsonl"), dir: Some(dir) })
    }

    /// Checks the history of a run that has `ended` well. That of any other run is kept.
    fn check(&mut self, recorder: &Recorder, ended: anyhow::Result<()>) -> anyhow::Result<HashedReport> {
        recorder.finish().context("write the history")?;
        ended.with_context(|| format!("the run did not complete; its history is in {}", self.keep().display()))?;
        check_lines(BufReader::new(File::open(&self.file)?)).context("read the history")
    }

    fn into_outcome(mut self, checked: HashedReport, seed: u64, options: &Options) -> Outcome {
        let kept = if checked.report.verdict == Verdict::Clean { Vec::new() } else { vec![self.keep()] };
        Outcome { checked, seed, runs: 1, options: options.clone(), kept }
    }

    /// Keeps the file and returns its path.
    fn keep(&mut self) -> PathBuf {
        self.dir.take().map(tempfile::TempDir::keep);
        self.file.clone()
    }
}

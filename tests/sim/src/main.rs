//! `busbar-sim` runs seeds and reports the results. It exits with 0 if all were clean, 1 after an anomaly, and 2 if a
//! run was inconclusive.

use std::{
    fs::File,
    io::Read as _,
    process::{Command, ExitCode},
    time::{Duration, Instant},
};

use anyhow::Context;
use busbar_client::Durability;
use busbar_planted::Bug;
use busbar_sim::{
    campaign::{Campaign, only, shrink},
    drills::{self, Drill},
    faults::LastingFault,
    fork_server,
    remote::RemoteLoad,
    rng::SimRng,
    rounds::Length,
    run::{Options, run, run_erasures, run_operations},
    scale, speed,
    summary::Summary,
    workload::{Action, Load, QueueLoad},
};
use clap::{Parser, ValueEnum as _};
use tracing_subscriber::{EnvFilter, fmt::format::Writer};
use twox_hash::XxHash3_128;

/// Cluster sizes to draw from. Larger clusters cost more and find less.
const NODES: [u8; 6] = [3, 3, 3, 3, 4, 5];
/// The same for faults that overlap.
const OVERLAP_NODES: [u8; 3] = [5, 5, 7];
/// The fewest nodes with which three are usable beside two that are full or draining.
const PLACEMENT_NODES: u8 = 5;
/// Choices for the longest delay between a producer's records. Most runs are not busy, because records cost time.
const PAUSE_MS: [u64; 4] = [100, 300, 300, 1_500];
/// The share of seeds whose topic has a retention limit.
const RETENTION_PERCENT: u64 = 30;
const RETENTION_BYTES: u64 = 200_000;
/// The share of seeds in which an operator changes policies.
const POLICIES_PERCENT: u64 = 30;
/// The topic's Raft groups. Without sharing, each has one partition.
const RAFT_GROUPS: u32 = 2;
/// The share of seeds in which partitions share groups, and the choices for their number. Three leave one alone.
const SHARED_PERCENT: u64 = 50;
const SHARED_PARTITIONS: [u32; 3] = [3, 5, 8];
/// The share of those seeds that get a retention limit in addition to [`RETENTION_PERCENT`].
const SHARED_RETENTION_PERCENT: u64 = 30;
/// The share of seeds whose topic acknowledges from memory. They have fewer kinds of faults.
const REPLICATED_PERCENT: u64 = 10;
/// The share of short runs with a compacted topic. Its log is never purged.
const COMPACTION_PERCENT: u64 = 20;
/// The share of seeds with Kafka clients.
const KAFKA_PERCENT: u64 = 30;
/// The share of seeds with transactions, of those whose topic acknowledges from disk and that check no availability.
const TRANSACTIONS_PERCENT: u64 = 25;
/// The share of short runs with a queue, of those that have no transactions and check no availability.
const QUEUES_PERCENT: u64 = 15;
/// The share of seeds whose nodes run as on Kubernetes, of those that check no availability and acknowledge from disk.
const KUBERNETES_PERCENT: u64 = 15;
/// The share of seeds that check availability, of those without policies whose topic acknowledges from disk.
const AVAILABILITY_PERCENT: u64 = 8;
/// The share of seeds with remote storage, of those that check no availability. Lower seeds than the first have none,
/// because tests and the documentation rely on what they do.
const REMOTE_PERCENT: u64 = 20;
const REMOTE_SEED_MIN: u64 = 2_500;
/// The share of seeds from [`REMOTE_SEED_MIN`] on with a rise of the feature level, of those that acknowledge from disk.
/// With an operator, it is the share of all seeds.
const UPGRADE_PERCENT: u64 = 20;
/// Long runs always have retention, by size and by age, to bound their memory.
const LONG_RETENTION_BYTES: u64 = 1_000_000;
const LONG_RETENTION_MINUTES: [u64; 3] = [5, 15, 40];
/// The range of records that a plain consumer reads. In long runs it needs thousands to reach the end.
const CONSUMER_RECORDS: (u64, u64) = (200, 2_000);
const LONG_CONSUMER_RECORDS: (u64, u64) = (5_000, 20_000);

/// Runs brokers and clients in a deterministic simulation
#[derive(Parser)]
struct Args {
    /// Run only this seed and print its timeline
    #[arg(long)]
    seed: Option<u64>,
    /// Number of seeds to run
    #[arg(long, conflicts_with = "seed")]
    seeds: Option<u64>,
    /// First seed
    #[arg(long, default_value_t = 1)]
    from: u64,
    /// Start no seed after this many minutes
    #[arg(long, conflicts_with = "seed")]
    minutes: Option<f64>,
    /// Number of concurrent processes [default: number of cores]
    #[arg(long)]
    jobs: Option<usize>,
    /// Do not shrink a failing seed's faults to those that it needs
    #[arg(long, conflicts_with = "seed")]
    no_shrink: bool,
    #[command(flatten)]
    run: RunArgs,
    /// Instead, print a node's traffic and work in clusters of these sizes, such as 3,10,30
    #[arg(long, value_name = "NODES", value_delimiter = ',', value_parser = clap::value_parser!(u8).range(3..100))]
    #[arg(conflicts_with_all = ["seed", "seeds", "minutes", "nodes"])]
    scale: Vec<u8>,
    /// Raft groups that each node leads, with --scale
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u32).range(1..=100))]
    groups_per_node: u32,
    /// Instead, compare speeds with their budgets: `latency`, `recovery` or one check; only --seed and --planted apply
    #[arg(long, value_name = "CHECK", num_args = 0..=1, default_missing_value = "all")]
    #[arg(conflicts_with_all = ["seeds", "minutes", "nodes", "scale", "drill"])]
    speed: Option<String>,
    /// List the bugs that can be planted
    #[arg(long)]
    list_planted: bool,
    /// Print one line of JSON for each seed
    #[arg(long, hide = true)]
    json: bool,
    /// Act as a fork server for the runs requested on standard input
    #[arg(long = "nursery", hide = true)]
    fork_server: bool,
}

/// What a run depends on besides its seed.
#[derive(clap::Args)]
struct RunArgs {
    /// Simulated seconds with faults
    #[arg(long, default_value_t = 30)]
    seconds: u64,
    /// Simulated hours instead, with minutes of idle time between bursts of traffic and faults
    #[arg(long, conflicts_with = "seconds", value_parser = clap::value_parser!(u64).range(1..))]
    hours: Option<u64>,
    /// Number of brokers [default: 3 to 5, by seed]
    #[arg(long, value_parser = clap::value_parser!(u8).range(3..=9))]
    nodes: Option<u8>,
    /// Inject only the planned faults with these numbers, or `none`
    #[arg(long, value_parser = numbers)]
    only: Option<Only>,
    /// Longest delay between two records of a producer, in milliseconds [default: by seed]
    #[arg(long, value_parser = clap::value_parser!(u64).range(6..))]
    pause_ms: Option<u64>,
    /// Change policies during the run [default: by seed]
    #[arg(long)]
    policies: Option<bool>,
    /// Let the topic's partitions share Raft groups [default: by seed]
    #[arg(long)]
    shared: Option<bool>,
    /// Give the topic the durability `replicated`, and inject faults on one node only [default: by seed]
    #[arg(long)]
    replicated: Option<bool>,
    /// Add a Kafka producer and a Kafka consumer [default: by seed]
    #[arg(long)]
    kafka: Option<bool>,
    /// Add native and Kafka transactions [default: by seed]
    #[arg(long, num_args = 0..=1, default_missing_value = "true", conflicts_with_all = ["availability", "replicated"])]
    transactions: Option<bool>,
    /// Add a queue with workers and a dead-letter topic [default: by seed]
    #[arg(long, num_args = 0..=1, default_missing_value = "true", conflicts_with = "availability")]
    queues: Option<bool>,
    /// Give the topics remote storage, in a bucket with faults [default: by seed]
    #[arg(long, num_args = 0..=1, default_missing_value = "true", conflicts_with = "availability")]
    remote: Option<bool>,
    /// Give all nodes one configuration, with seeds, replacement and safe stops [default: by seed]
    #[arg(long, num_args = 0..=1, default_missing_value = "true", conflicts_with_all = ["availability", "replicated"])]
    kubernetes: Option<bool>,
    /// First check that the cluster keeps serving while this fault lasts [default: by seed]
    #[arg(long, value_enum, value_name = "FAULT", conflicts_with_all = ["policies", "replicated"])]
    availability: Option<LastingFault>,
    /// Turn healing on, and first lose five to seven nodes one after another until three are left
    #[arg(long, conflicts_with_all = ["availability", "replicated"])]
    healing: bool,
    /// First move, create and drain beside slow and full disks, with five nodes [default: by seed]
    #[arg(long, num_args = 0..=1, default_missing_value = "true")]
    #[arg(conflicts_with_all = ["availability", "replicated", "kubernetes", "healing", "nodes"])]
    placement: Option<bool>,
    /// Found the cluster at the previous release's feature level, and let it rise during the faults [default: by seed]
    #[arg(long, num_args = 0..=1, default_missing_value = "true", conflicts_with = "replicated")]
    upgrade: Option<bool>,
    /// Also write a compacted topic, and check each of its replicas [default: by seed]
    #[arg(long, num_args = 0..=1, default_missing_value = "true")]
    compaction: Option<bool>,
    /// Also race for the keys of topics with a key index and for a lock, and check that the calls are linearizable
    #[arg(long, conflicts_with_all = ["hours", "replicated", "upgrade"])]
    keys: bool,
    /// Also schedule records and timers for a group and a queue, and check that none is early, lost or cancelled
    #[arg(long, conflicts_with_all = ["hours", "replicated"])]
    scheduled: bool,
    /// Instead, rehearse a mishap with the bucket and then a restore; no other option but --planted applies
    #[arg(long, value_enum, value_name = "MISHAP", num_args = 0..=1, default_missing_value = "any")]
    drill: Option<Drill>,
    /// Instead, let an operator take these actions at random; only --seconds, --nodes, --upgrade and --only apply [default: all]
    #[arg(long, value_enum, value_name = "ACTION,..", num_args = 0..=1, value_delimiter = ',')]
    #[arg(conflicts_with_all = ["drill", "hours"])]
    operator: Option<Vec<Action>>,
    /// Instead, erase planted records and search all stored bytes; only --seconds, --nodes, --shared, --remote and --only apply
    #[arg(long, conflicts_with_all = ["drill", "hours", "operator"])]
    erasure: bool,
    /// Run with this bug planted; with --seeds, stop when it is found
    #[arg(long, value_parser = bug_named)]
    planted: Option<Bug>,
}

/// Numbers of faults in a plan.
#[derive(Clone, Debug)]
struct Only(Vec<usize>);

fn numbers(text: &str) -> Result<Only, String> {
    let list = text.split(',').filter(|number| *number != "none").map(str::parse);
    list.collect::<Result<_, _>>().map(Only).map_err(|_| "expected a comma-separated list of numbers".to_owned())
}

fn bug_named(name: &str) -> Result<Bug, String> {
    let found = Bug::ALL.iter().copied().find(|bug| bug.name() == name);
    found.ok_or_else(|| "no such bug: see --list-planted".to_owned())
}

impl RunArgs {
    fn options(&self, seed: u64) -> Options {
        let mut rng = SimRng::new(seed ^ 0xc0f);
        let nodes =
            *rng.pick(if self.availability == Some(LastingFault::Overlap) { &OVERLAP_NODES[..] } else { &NODES });
        let mut load = Load {
            partitions: RAFT_GROUPS,
            raft_groups: RAFT_GROUPS,
            durability: Durability::Fsync,
            producers: 2,
            consumers: 1,
            members: 2,
            pause_ms: (5, self.pause_ms.unwrap_or(*rng.pick(&PAUSE_MS))),
            retention_bytes: rng.percent(RETENTION_PERCENT).then_some(RETENTION_BYTES),
            retention_ms: None,
            consumer_records: CONSUMER_RECORDS,
            has_policies: self.policies.unwrap_or(rng.percent(POLICIES_PERCENT)),
            has_compaction: self
                .compaction
                .unwrap_or(self.hours.is_none() && SimRng::new(seed ^ 0xc0a7).percent(COMPACTION_PERCENT)),
            has_kafka: self.kafka.unwrap_or(SimRng::new(seed ^ 0xcafca).percent(KAFKA_PERCENT)),
            has_transactions: self.transactions == Some(true),
            has_keys: self.keys,
            has_scheduled: self.scheduled,
            queue: None,
            remote: None,
        };
        if self.hours.is_some() {
            load.retention_bytes = Some(LONG_RETENTION_BYTES);
            load.retention_ms = Some(*rng.pick(&LONG_RETENTION_MINUTES) * 60_000);
            load.consumer_records = LONG_CONSUMER_RECORDS;
        }
        self.draw_layout(&mut load, SimRng::new(seed ^ 0x5e75));
        let lasting_fault = self.draw_lasting_fault(&mut load, SimRng::new(seed ^ 0xa7a1));
        if self.transactions.is_none() && !load.is_lazy() && lasting_fault.is_none() {
            load.has_transactions = SimRng::new(seed ^ 0x7a5).percent(TRANSACTIONS_PERCENT);
        }
        let mut queue_rng = SimRng::new(seed ^ 0x9164);
        let is_plain = self.hours.is_none() && !load.has_transactions && lasting_fault.is_none();
        let has_queue = self.queues.unwrap_or(queue_rng.percent(QUEUES_PERCENT) && is_plain);
        load.queue = has_queue.then(|| QueueLoad::draw(&mut queue_rng));
        let mut remote_rng = SimRng::new(seed ^ 0xb0c7);
        let is_drawn = remote_rng.percent(REMOTE_PERCENT) && seed >= REMOTE_SEED_MIN && lasting_fault.is_none();
        load.remote = self.remote.unwrap_or(is_drawn).then(|| RemoteLoad::draw(&mut remote_rng, self.hours.is_some()));
        let only = self.only.clone().map(|Only(numbers)| numbers);
        let length = match self.hours {
            None => Length::Short(Duration::from_secs(self.seconds)),
            Some(hours) => Length::Long(Duration::from_secs(hours * 3600)),
        };
        let is_drawn = SimRng::new(seed ^ 0x8e7e5).percent(KUBERNETES_PERCENT) && self.placement != Some(true);
        let is_on_kubernetes = self.kubernetes.unwrap_or(is_drawn && !load.is_lazy() && lasting_fault.is_none());
        let nodes = if self.healing { 5 + (seed % 3) as u8 } else { nodes };
        let nodes = if self.placement == Some(true) { PLACEMENT_NODES } else { self.nodes.unwrap_or(nodes) };
        let has_other_phase = lasting_fault.is_some() || is_on_kubernetes || self.healing;
        let suits_placement = nodes >= PLACEMENT_NODES && !has_other_phase && !load.is_lazy();
        let may_upgrade = self.operator.is_some() || (seed >= REMOTE_SEED_MIN && !load.is_lazy() && !self.keys);
        Options {
            seed,
            nodes,
            length,
            only,
            lasting_fault,
            is_on_kubernetes,
            has_healing: self.healing,
            has_upgrade: self.upgrade.unwrap_or(may_upgrade && SimRng::new(seed ^ 0x09d).percent(UPGRADE_PERCENT)),
            checks_placement: self.placement.unwrap_or(suits_placement),
            load,
        }
    }

    /// Chooses the partitions and the durability of the topic.
    fn draw_layout(&self, load: &mut Load, mut rng: SimRng) {
        let needs_fsync = load.has_transactions
            || load.has_keys
            || load.has_scheduled
            || [self.kubernetes, self.placement, self.upgrade].contains(&Some(true))
            || self.healing;
        if self.replicated.unwrap_or(rng.percent(REPLICATED_PERCENT)) && !needs_fsync {
            load.durability = Durability::Replicated;
        }
        if self.shared.unwrap_or(rng.percent(SHARED_PERCENT)) {
            load.partitions = *rng.pick(&SHARED_PARTITIONS);
            let bytes = load.retention_bytes.or(rng.percent(SHARED_RETENTION_PERCENT).then_some(RETENTION_BYTES));
            // The topic keeps the same total, so that its logs are purged as often.
            load.retention_bytes = bytes.map(|bytes| bytes * u64::from(RAFT_GROUPS) / u64::from(load.partitions));
        }
    }

    /// Policies refuse requests on purpose, and open transactions hold readers back. A route that stays relayed makes
    /// one node's fault affect the others, which a topic that acknowledges from memory does not survive.
    fn draw_lasting_fault(&self, load: &mut Load, mut rng: SimRng) -> Option<LastingFault> {
        if self.availability.is_some() {
            load.has_policies = false;
            load.durability = Durability::Fsync;
            return self.availability;
        }
        let is_checked =
            !load.has_transactions && !load.has_policies && !load.is_lazy() && rng.percent(AVAILABILITY_PERCENT);
        (is_checked
            && !self.healing
            && ![self.queues, self.kubernetes, self.remote, self.placement].contains(&Some(true)))
        .then(|| *rng.pick(&LastingFault::SINGLE))
    }

    /// The operator's actions, in a run that has an operator.
    fn actions(&self) -> Option<&[Action]> {
        self.operator.as_deref().map(|named| if named.is_empty() { Action::value_variants() } else { named })
    }

    /// These options as command-line arguments.
    fn repeated(&self) -> Vec<String> {
        let length = self.hours.map_or(format!("--seconds={}", self.seconds), |hours| format!("--hours={hours}"));
        let mut arguments = vec![length];
        arguments.extend(self.nodes.map(|nodes| format!("--nodes={nodes}")));
        arguments.extend(self.pause_ms.map(|pause| format!("--pause-ms={pause}")));
        arguments.extend(self.policies.map(|policies| format!("--policies={policies}")));
        arguments.extend(self.shared.map(|shared| format!("--shared={shared}")));
        arguments.extend(self.replicated.map(|replicated| format!("--replicated={replicated}")));
        arguments.extend(self.kafka.map(|kafka| format!("--kafka={kafka}")));
        arguments.extend(self.transactions.map(|transactions| format!("--transactions={transactions}")));
        arguments.extend(self.queues.map(|queues| format!("--queues={queues}")));
        arguments.extend(self.remote.map(|remote| format!("--remote={remote}")));
        arguments.extend(self.kubernetes.map(|kubernetes| format!("--kubernetes={kubernetes}")));
        let fault = self.availability.and_then(|fault| fault.to_possible_value());
        arguments.extend(fault.map(|fault| format!("--availability={}", fault.get_name())));
        arguments.extend(self.compaction.map(|compaction| format!("--compaction={compaction}")));
        arguments.extend(self.keys.then(|| "--keys".to_owned()));
        arguments.extend(self.scheduled.then(|| "--scheduled".to_owned()));
        arguments.extend(self.erasure.then(|| "--erasure".to_owned()));
        arguments.extend(self.healing.then(|| "--healing".to_owned()));
        arguments.extend(self.placement.map(|placement| format!("--placement={placement}")));
        arguments.extend(self.upgrade.map(|upgrade| format!("--upgrade={upgrade}")));
        let drill = self.drill.and_then(|drill| drill.to_possible_value());
        arguments.extend(drill.map(|drill| format!("--drill={}", drill.get_name())));
        let actions = self.actions().map(|actions| actions.iter().map(|action| action.name()).collect::<Vec<_>>());
        arguments.extend(actions.map(|names| format!("--operator={}", names.join(","))));
        arguments.extend(self.only.iter().map(|Only(numbers)| only(numbers)));
        arguments.extend(self.planted.map(|bug| format!("--planted={}", bug.name())));
        arguments
    }
}

fn main() -> anyhow::Result<ExitCode> {
    let mut args = Args::parse();
    let logged = EnvFilter::try_from_env("BUSBAR_LOG").unwrap_or_else(|_| EnvFilter::new("off"));
    let timer: fn(&mut Writer<'_>) -> std::fmt::Result =
        |out| write!(out, "{:.3}", busbar_sim::os::elapsed().as_secs_f64());
    tracing_subscriber::fmt().with_env_filter(logged).with_writer(std::io::stderr).with_timer(timer).init();
    exit_on_panic();
    if args.fork_server {
        let Some(requested) = fork_server::serve()? else { return Ok(ExitCode::SUCCESS) };
        args = Args::parse_from(std::iter::once(String::new()).chain(requested));
    }
    if args.list_planted {
        Bug::ALL.iter().for_each(|bug| println!("{:24} {}", bug.name(), bug.story()));
        return Ok(ExitCode::SUCCESS);
    }
    let is_too_small = args.run.availability == Some(LastingFault::Overlap) && args.run.nodes.is_some_and(|it| it < 5);
    anyhow::ensure!(!is_too_small, "--availability overlap needs at least five nodes");
    if args.run.planted.is_some_and(|bug| !busbar_planted::choose(bug)) {
        // Not 1, which would say that the bug was found.
        eprintln!("this build has no planted bugs: build it with `--features planted`");
        return Ok(ExitCode::from(2));
    }
    if args.run.planted == Some(Bug::IsolateAfterOneCrash) {
        busbar_delivery::planted::isolate_after_one_crash();
    }
    if let Some(name) = &args.speed {
        return check_speed(&args, name);
    }
    let exit_code = match args.seed {
        Some(seed) => one(&args, seed)?,
        None if !args.scale.is_empty() => print_scale(&args).map(|()| 0)?,
        None => many(&args)?,
    };
    Ok(ExitCode::from(exit_code))
}

/// The commit of the checkout that this was built in.
fn commit() -> String {
    let git = Command::new("git").args(["-C", env!("CARGO_MANIFEST_DIR"), "describe", "--always", "--dirty"]).output();
    let stdout = git.ok().filter(|output| output.status.success()).map(|output| output.stdout);
    stdout.map_or_else(|| "unknown".to_owned(), |name| String::from_utf8_lossy(&name).trim().to_owned())
}

/// A hash of this executable. A seed only repeats with the same one.
fn program_hash() -> std::io::Result<String> {
    let mut program = File::open(std::env::current_exe()?)?;
    let mut part = Vec::new();
    let mut hash = 0;
    while program.by_ref().take(1 << 20).read_to_end(&mut part)? > 0 {
        hash = XxHash3_128::oneshot_with_seed(hash as u64, &part);
        part.clear();
    }
    Ok(format!("{hash:032x}"))
}

/// As in the broker, a panic in any task is a violated invariant: it ends the run as an anomaly.
fn exit_on_panic() {
    let report = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        eprintln!("after {:?} of simulated time:", busbar_sim::os::elapsed());
        report(panic);
        #[expect(clippy::disallowed_methods, reason = "the other tasks must not keep running")]
        std::process::exit(1);
    }));
}

fn print_scale(args: &Args) -> anyhow::Result<()> {
    let mut rows = Vec::new();
    for &nodes in &args.scale {
        rows.extend(scale::measure(nodes, args.groups_per_node).with_context(|| format!("with {nodes} nodes"))?);
    }
    rows.sort_by_key(|row| row.load);
    println!("{}", scale::TABLE_HEAD);
    rows.iter().for_each(|row| println!("{row}"));
    Ok(())
}

/// Several checks run in a process each, so that a check gives the same figures as it does alone.
fn check_speed(args: &Args, name: &str) -> anyhow::Result<ExitCode> {
    let seed = args.seed.unwrap_or(1);
    let checks = match speed::select(name) {
        Ok(checks) => checks,
        Err(error) => {
            eprintln!("{error}");
            return Ok(ExitCode::from(2));
        }
    };

    let mut has_passed = true;
    if let [check] = &checks[..] {
        for figure in check.run(seed).with_context(|| format!("{name} measured nothing"))? {
            println!("{name:24} {figure}");
            has_passed &= figure.is_within_budget();
        }
    } else {
        for check in checks {
            let mut command = Command::new(std::env::current_exe()?);
            command.args([format!("--speed={}", check.name), format!("--seed={seed}")]);
            command.args(args.run.planted.map(|bug| format!("--planted={}", bug.name())));
            has_passed &= command.status().context("a check can't be started")?.success();
        }
    }
    Ok(if has_passed { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn one(args: &Args, seed: u64) -> anyhow::Result<u8> {
    let (summary, story) = match (args.run.drill, args.run.actions()) {
        (Some(drill), _) => drills::run(seed, drill),
        (None, Some(actions)) => run_operations(&args.run.options(seed), actions),
        (None, None) if args.run.erasure => run_erasures(&args.run.options(seed)),
        (None, None) => {
            let options = args.run.options(seed);
            let outcome = run(&options);
            (Summary::new(&options, &outcome), format!("{}{}", outcome.timeline, outcome.report))
        }
    };
    if args.json {
        println!("{}", serde_json::to_string(&summary)?);
    } else {
        println!("{story}\n");
        println!("seed         {seed}  trace {}\n{summary}", summary.trace);
    }
    Ok(summary.exit_code)
}

fn many(args: &Args) -> anyhow::Result<u8> {
    let arguments = args.run.repeated();
    let campaign = Campaign {
        first: args.from,
        seeds: args.seeds.or(args.minutes.is_none().then_some(100)),
        limit: args.minutes.map(|minutes| Duration::from_secs_f64(minutes * 60.0)),
        jobs: args.jobs.or_else(|| std::thread::available_parallelism().ok().map(Into::into)).unwrap_or(1),
        until_first: args.run.planted.is_some(),
        arguments: arguments.clone(),
    };
    let report_failure = |summary: &Summary| {
        if summary.exit_code != 0 {
            let found: Vec<&str> = summary.anomalies.keys().map(String::as_str).collect();
            eprintln!("seed {}: {}", summary.seed, if found.is_empty() { "void".to_owned() } else { found.join(", ") });
        }
    };
    let began = Instant::now();
    let done = campaign.run(report_failure).context("a run can't be started")?;
    let took = began.elapsed().as_secs_f64();
    if args.json {
        for summary in &done {
            println!("{}", serde_json::to_string(summary)?);
        }
    }
    let mut total = Summary::default();
    done.iter().for_each(|summary| total.add(summary));
    if let Some(failed) = done.iter().find(|summary| summary.exit_code == 1) {
        let mut replay = arguments.clone();
        // A run that panicked has not reported its plan.
        if !args.no_shrink && failed.planned > 0 {
            replay.push(only(&shrink(failed, &arguments)?));
        }
        println!("{}\n", failed.story);
        println!("replay       busbar-sim --seed {} {}\n", failed.seed, replay.join(" "));
    }
    println!("seeds        {} from {} with {}", done.len(), args.from, arguments.join(" "));
    println!("build        commit {}, program {}", commit(), program_hash()?);
    println!("took         {:.1} minutes, {:.0} times real time", took / 60.0, total.seconds / took);
    println!("{total}");
    Ok(total.exit_code)
}

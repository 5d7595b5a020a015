//! `busbar-sim`: runs seeds and says what came of them. Ends with 0 when all were clean, 1 after an anomaly, 2 when a run
//! proves nothing.

use std::{
    fs::File,
    io::Read as _,
    process::{Command, ExitCode},
    time::{Duration, Instant},
};

use anyhow::Context;
use busbar_planted::Bug;
use busbar_sim::{
    campaign::{Campaign, only, shrink},
    dice::Dice,
    nursery,
    rounds::Length,
    run::{Options, run},
    summary::Summary,
    workload::Load,
};
use clap::Parser;
use tracing_subscriber::EnvFilter;
use twox_hash::XxHash3_128;

/// How many brokers seeds have: more cost more, and find less.
const NODES: [u8; 6] = [3, 3, 3, 3, 4, 5];
/// Milliseconds between two records of a producer, below: some are busy, most are not. Each record costs time.
const PAUSE_MS: [u64; 4] = [100, 300, 300, 1_500];
/// So many seeds have a topic whose old records go.
const RETENTION_PERCENT: u64 = 30;
const RETENTION_BYTES: u64 = 200_000;
/// All of those that take hours, also by age, in minutes: else they would need more and more memory.
const LONG_RETENTION_BYTES: u64 = 1_000_000;
const LONG_RETENTION_MINUTES: [u64; 3] = [5, 15, 40];
/// Records that a plain consumer reads, from and below; and where each has to read some thousand before it is at the end.
const CONSUMER_RECORDS: (u64, u64) = (200, 2_000);
const LONG_CONSUMER_RECORDS: (u64, u64) = (5_000, 20_000);

/// Runs brokers and clients in simulation, under seeds that repeat bit for bit
#[derive(Parser)]
struct Args {
    /// Run this seed alone and tell its story
    #[arg(long)]
    seed: Option<u64>,
    /// Run so many seeds
    #[arg(long, conflicts_with = "seed")]
    seeds: Option<u64>,
    /// The first of them
    #[arg(long, default_value_t = 1)]
    from: u64,
    /// Begin no seed after so many minutes
    #[arg(long, conflicts_with = "seed")]
    minutes: Option<f64>,
    /// Processes at one time; as many as there are cores if not set
    #[arg(long)]
    jobs: Option<usize>,
    /// Do not look for the faults that a failing seed does without
    #[arg(long, conflicts_with = "seed")]
    no_shrink: bool,
    #[command(flatten)]
    run: RunArgs,
    /// List the bugs that can be planted
    #[arg(long)]
    list_planted: bool,
    /// Print one line of JSON for each seed
    #[arg(long, hide = true)]
    json: bool,
    /// Run what is asked for on the standard input
    #[arg(long, hide = true)]
    nursery: bool,
}

/// What a run depends on besides its seed.
#[derive(clap::Args)]
struct RunArgs {
    /// Simulated seconds with faults
    #[arg(long, default_value_t = 30)]
    seconds: u64,
    /// Simulated hours instead, in which a cluster rests for minutes between bursts of traffic and faults
    #[arg(long, conflicts_with = "seconds", value_parser = clap::value_parser!(u64).range(1..))]
    hours: Option<u64>,
    /// Brokers; 3 to 5, as the seed says, if not set
    #[arg(long, value_parser = clap::value_parser!(u8).range(3..=9))]
    nodes: Option<u8>,
    /// Of the plan's faults only those with these numbers, or `none`
    #[arg(long, value_parser = numbers)]
    only: Option<Only>,
    /// Milliseconds between two records of a producer, at most; as the seed says if not set
    #[arg(long, value_parser = clap::value_parser!(u64).range(6..))]
    pause_ms: Option<u64>,
    /// Run with this bug on purpose; with --seeds, until it is found
    #[arg(long, value_parser = bug_named)]
    planted: Option<Bug>,
}

/// Numbers of faults in a plan.
#[derive(Clone, Debug)]
struct Only(Vec<usize>);

fn numbers(text: &str) -> Result<Only, String> {
    let list = text.split(',').filter(|number| *number != "none").map(str::parse);
    list.collect::<Result<_, _>>().map(Only).map_err(|_| "numbers are expected, with commas between them".to_owned())
}

fn bug_named(name: &str) -> Result<Bug, String> {
    let found = Bug::ALL.iter().copied().find(|bug| bug.name() == name);
    found.ok_or_else(|| "no such bug: see --list-planted".to_owned())
}

impl RunArgs {
    fn options(&self, seed: u64) -> Options {
        let mut dice = Dice::new(seed ^ 0xc0f);
        let nodes = *dice.pick(&NODES);
        let mut load = Load {
            partitions: 2,
            producers: 2,
            consumers: 1,
            members: 2,
            pause_ms: (5, self.pause_ms.unwrap_or(*dice.pick(&PAUSE_MS))),
            retention_bytes: dice.percent(RETENTION_PERCENT).then_some(RETENTION_BYTES),
            retention_ms: None,
            consumer_records: CONSUMER_RECORDS,
        };
        if self.hours.is_some() {
            load.retention_bytes = Some(LONG_RETENTION_BYTES);
            load.retention_ms = Some(*dice.pick(&LONG_RETENTION_MINUTES) * 60_000);
            load.consumer_records = LONG_CONSUMER_RECORDS;
        }
        let only = self.only.clone().map(|Only(numbers)| numbers);
        let length = match self.hours {
            None => Length::Short(Duration::from_secs(self.seconds)),
            Some(hours) => Length::Long(Duration::from_secs(hours * 3600)),
        };
        Options { seed, nodes: self.nodes.unwrap_or(nodes), length, only, load }
    }

    /// The same as arguments.
    fn repeated(&self) -> Vec<String> {
        let length = self.hours.map_or(format!("--seconds={}", self.seconds), |hours| format!("--hours={hours}"));
        let mut arguments = vec![length];
        arguments.extend(self.nodes.map(|nodes| format!("--nodes={nodes}")));
        arguments.extend(self.pause_ms.map(|pause| format!("--pause-ms={pause}")));
        arguments.extend(self.only.iter().map(|Only(numbers)| only(numbers)));
        arguments.extend(self.planted.map(|bug| format!("--planted={}", bug.name())));
        arguments
    }
}

fn main() -> anyhow::Result<ExitCode> {
    let mut args = Args::parse();
    let logged = EnvFilter::try_from_env("BUSBAR_LOG").unwrap_or_else(|_| EnvFilter::new("off"));
    tracing_subscriber::fmt().with_env_filter(logged).with_writer(std::io::stderr).without_time().init();
    end_on_panic();
    if args.nursery {
        let Some(ordered) = nursery::serve()? else { return Ok(ExitCode::SUCCESS) };
        args = Args::parse_from(std::iter::once(String::new()).chain(ordered));
    }
    if args.list_planted {
        Bug::ALL.iter().for_each(|bug| println!("{:24}{}", bug.name(), bug.story()));
        return Ok(ExitCode::SUCCESS);
    }
    if let Some(bug) = args.run.planted {
        anyhow::ensure!(
            busbar_planted::choose(bug),
            "this build has no planted bugs: build it with `--features planted`"
        );
    }
    let exit_code = match args.seed {
        Some(seed) => one(&args, seed)?,
        None => many(&args)?,
    };
    Ok(ExitCode::from(exit_code))
}

/// The commit of the checkout that this was built in.
fn commit() -> String {
    let git = Command::new("git").args(["-C", env!("CARGO_MANIFEST_DIR"), "describe", "--always", "--dirty"]).output();
    let told = git.ok().filter(|output| output.status.success()).map(|output| output.stdout);
    told.map_or_else(|| "unknown".to_owned(), |name| String::from_utf8_lossy(&name).trim().to_owned())
}

/// A seed repeats with the same program only: this tells programs apart.
fn program_hash() -> std::io::Result<String> {
    let (mut program, mut part, mut hash) = (File::open(std::env::current_exe()?)?, Vec::new(), 0);
    while program.by_ref().take(1 << 20).read_to_end(&mut part)? > 0 {
        hash = XxHash3_128::oneshot_with_seed(hash as u64, &part);
        part.clear();
    }
    Ok(format!("{hash:032x}"))
}

/// A panic in any task is a broken invariant, as in the broker itself: the run ends there, as an anomaly.
fn end_on_panic() {
    let report = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        eprintln!("after {:?} of simulated time:", busbar_sim::os::elapsed());
        report(panic);
        #[expect(clippy::disallowed_methods, reason = "the tasks beside it must not run on")]
        std::process::exit(1);
    }));
}

fn one(args: &Args, seed: u64) -> anyhow::Result<u8> {
    let options = args.run.options(seed);
    let outcome = run(&options);
    let summary = Summary::new(&options, &outcome);
    if args.json {
        println!("{}", serde_json::to_string(&summary)?);
    } else {
        println!("{}{}\n", outcome.timeline, outcome.report);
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
    let told = |summary: &Summary| {
        if summary.exit_code != 0 {
            let found: Vec<&str> = summary.anomalies.keys().map(String::as_str).collect();
            eprintln!("seed {}: {}", summary.seed, if found.is_empty() { "void".to_owned() } else { found.join(", ") });
        }
    };
    let began = Instant::now();
    let done = campaign.run(told).context("a run can't be started")?;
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
        // A run that panicked has not told its plan.
        if !args.no_shrink && failed.planned > 0 {
            replay.push(only(&shrink(failed, &arguments)?));
        }
        println!("{}\n", failed.story);
        println!("replay       busbar-sim --seed {} {}\n", failed.seed, replay.join(" "));
    }
    println!("seeds        {} from {} with {}", done.len(), args.from, arguments.join(" "));
    println!("build        commit {}, program {}", commit(), program_hash()?);
    println!("took         {:.1} minutes, {:.0} times as fast as time goes by", took / 60.0, total.seconds / took);
    println!("{total}");
    Ok(total.exit_code)
}

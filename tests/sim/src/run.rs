//! One run of one seed: trouble, then healing, then a look at everything that is left; and rest, and trouble again, where it
//! is a long one.

use std::{thread, time::Duration};

use busbar_checker::{Kind as End, Op, Report, Verdict};
use busbar_storage::sim::Loss;
use futures::FutureExt as _;
use tokio::task::JoinHandle;

use crate::{
    dice::Dice,
    faults::{Character, Fault, Trouble},
    history::History,
    invariants::Invariants,
    machine::Machine,
    net::Place,
    os,
    replicas::{self, Watermarks},
    rounds::{Length, Round},
    timeline::Timeline,
    workload::{self, Bench, Load},
    world::World,
};

/// Time for the cluster and its topic to come up.
const BEGIN_LIMIT: Duration = Duration::from_secs(60);
/// From the end of all trouble until everything works again.
const HEAL_LIMIT: Duration = Duration::from_secs(60);
/// Between the last answer and the last look.
const QUIET: Duration = Duration::from_secs(2);
/// How often invariants are looked at, and whether a phase is over.
const LOOK_EVERY: Duration = Duration::from_millis(10);
/// How often while nothing is written.
const LOOK_IDLY_EVERY: Duration = Duration::from_millis(100);
/// Whoever looks after a process starts it again after this long.
const RESTART_AFTER: Duration = Duration::from_millis(700);
/// The process number of whoever does harm, in the history.
const TROUBLEMAKER: u32 = u32::MAX;

/// What to run.
#[derive(Clone, Debug)]
pub struct Options {
    /// Everything follows from it.
    pub seed: u64,
    /// Brokers.
    pub nodes: u8,
    /// Simulated time until the last healing.
    pub length: Length,
    /// Of the plan, only faults with these numbers; all when `None`.
    pub only: Option<Vec<usize>>,
    /// What the clients do.
    pub load: Load,
}

/// What a run came to.
pub struct Outcome {
    /// Two runs with the same did the same.
    pub trace: u64,
    /// Simulated time in all.
    pub simulated: Duration,
    /// How many faults the plan had.
    pub planned: usize,
    /// What the history proves.
    pub report: Report,
    /// An invariant that did not hold, or a phase that did not end.
    pub broken: Option<Broken>,
    /// What happened.
    pub timeline: Timeline,
}

/// Why a run is no success, whatever its history says.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Broken {
    /// Something that must always hold did not.
    Invariant(String),
    /// Everything was healed, and yet it did not work again in time.
    Liveness(String),
    /// The run did not get to its end.
    Unfinished(String),
}

impl Outcome {
    /// 0 clean, 1 anomalies, 2 void.
    pub fn exit_code(&self) -> u8 {
        match &self.broken {
            Some(Broken::Invariant(_) | Broken::Liveness(_)) => 1,
            Some(Broken::Unfinished(_)) if self.report.verdict != Verdict::Anomalies => 2,
            _ => self.report.verdict.exit_code(),
        }
    }
}

struct Run {
    world: World,
    bench: Bench,
    dice: Dice,
    invariants: Invariants,
    watermarks: Watermarks,
    timeline: Timeline,
    /// When invariants were looked at last, and what had happened by then.
    looked: (Duration, u64),
    /// Who comes back when.
    restarts: Vec<(Duration, Place)>,
    /// Somebody takes lost nodes out of the cluster.
    is_tended: bool,
}

/// Runs a seed on a thread of its own. It repeats in a process that has run nothing else before: some libraries count.
pub fn run(options: &Options) -> Outcome {
    let ended = thread::scope(|scope| scope.spawn(|| run_here(options)).join());
    ended.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

fn run_here(options: &Options) -> Outcome {
    let world = World::new(options.seed, options.nodes, options.length.housekeeping());
    let mut dice = Dice::new(options.seed ^ 0x5eed);
    let history = History::new(world.trace.clone());
    let bench = Bench::new(history, options.load, world.network.clone(), &world.machines, dice.split());
    let plan_dice = dice.split();
    let mut run = Run {
        world,
        bench,
        dice,
        invariants: Invariants::new(true),
        watermarks: Watermarks::default(),
        timeline: Timeline::default(),
        looked: (Duration::ZERO, 0),
        restarts: Vec::new(),
        is_tended: false,
    };
    let mut planned = 0;
    let broken = run.all_phases(options, plan_dice, &mut planned).err();
    if let Some(broken) = &broken {
        run.timeline.note(format!("{broken:?}"));
    }
    let outcome = Outcome {
        trace: run.world.trace.hash(),
        simulated: run.world.now(),
        planned,
        report: run.bench.history.judge(),
        broken,
        timeline: run.timeline,
    };
    // Taking the world apart takes time and proves nothing: the process is about to end.
    std::mem::forget((run.world, run.bench));
    outcome
}

impl Run {
    fn all_phases(&mut self, options: &Options, mut dice: Dice, planned: &mut usize) -> Result<(), Broken> {
        let character = Character::draw(&mut dice, options.nodes, options.load.partitions);
        let mut rounds = options.length.rounds(&mut dice, &character);
        *planned = rounds.iter().map(|round| round.plan.len()).sum();
        if let Some(only) = &options.only {
            let mut number = 0..;
            let mut is_kept = |_: &Fault| number.next().is_some_and(|number| only.contains(&number));
            rounds.iter_mut().for_each(|round| round.plan.retain(&mut is_kept));
        }
        let may_rot = rounds.iter().flat_map(|round| &round.plan).any(|fault| fault.kind.spoils());
        self.invariants = Invariants::new(may_rot);
        self.world.machines.iter_mut().for_each(|machine| machine.start());
        let beginning = self.world.clients.spawn(self.bench.clone().begin());
        self.until(BEGIN_LIMIT, "the topic is made", |_| beginning.is_finished())?;
        self.timeline.note("the cluster is up");
        let last = rounds.len() - 1;
        for (number, round) in rounds.into_iter().enumerate() {
            self.rest(&round)?;
            self.bench.open(round.is_busy);
            self.trouble(round)?;
            self.heal()?;
            self.examine(number == last)?;
        }
        Ok(())
    }

    /// Nobody sends anything.
    fn rest(&mut self, round: &Round) -> Result<(), Broken> {
        if round.rest.is_zero() {
            return Ok(());
        }
        self.timeline.note(format!("rest for {:?} and {} days", round.rest, round.holiday));
        self.bench.open(false);
        let end = self.world.now() + round.rest;
        while self.world.now() < end {
            self.step(end)?;
        }
        os::skip_days(round.holiday);
        Ok(())
    }

    /// The safety phase: the plan's faults come and go.
    fn trouble(&mut self, round: Round) -> Result<(), Broken> {
        let (from, mut plan, mut trouble) = (self.world.now(), round.plan, Trouble::default());
        let until = from + round.trouble;
        while self.world.now() < until {
            let now = self.world.now();
            for (kind, places) in trouble.end_due(&mut self.world, now) {
                self.timeline.note(format!("over: {} on {places:?}", kind.name()));
            }
            let begun = plan.partition_point(|fault| from + fault.at <= now);
            let due: Vec<Fault> = plan.extract_if(..begun, |fault| fault.is_due(&self.world)).collect();
            let next = plan.get(begun - due.len()).map(|fault| from + fault.at);
            for fault in due {
                self.strike(&mut trouble, fault, round.is_busy)?;
            }
            let next = next.into_iter().chain(trouble.next_end()).fold(until, Duration::min);
            self.step(next)?;
        }
        trouble.end_due(&mut self.world, Duration::MAX);
        Ok(())
    }

    fn strike(&mut self, trouble: &mut Trouble, fault: Fault, is_busy: bool) -> Result<(), Broken> {
        self.look_closely()?;
        let led = self.world.machines.iter().map(|machine| (machine.place, machine.led())).collect::<Vec<_>>();
        let met = trouble.begin(&mut self.world, &self.bench, &mut self.dice, fault);
        self.timeline.note(format!("{fault} meets {met:?}"));
        if !met.is_empty() {
            // Without traffic nobody could say when they accept something again.
            let takes_leaders = is_busy && fault.kind.takes_leaders();
            let lost = led.into_iter().filter(|(place, _)| takes_leaders && met.contains(place));
            let leaderless = lost.flat_map(|(_, led)| led).map(Bench::key).collect();
            let op = Op::Fault { name: fault.kind.name().into(), leaderless };
            self.bench.history.note(TROUBLEMAKER, End::Invoke, op.clone());
            self.bench.history.note(TROUBLEMAKER, End::Ok, op);
        }
        Ok(())
    }

    /// The liveness phase: everything is whole again, and has to work again in time.
    fn heal(&mut self) -> Result<(), Broken> {
        self.timeline.note("healed");
        self.world.network.heal();
        self.bench.open(true);
        let (partitions, healed) = (self.bench.load.partitions, self.bench.progress.sent());
        let works = |run: &Self| {
            run.bench.progress.is_everywhere_past(healed) && replicas::are_whole(&run.world.machines, partitions)
        };
        self.until(HEAL_LIMIT, "every partition has its replicas and a leader, and takes records", works)
    }

    /// No more records, for now or for good; then every replica, and a new client, is asked for all there is.
    fn examine(&mut self, is_last: bool) -> Result<(), Broken> {
        self.bench.open(false);
        if is_last {
            self.bench.stop.cancel();
        }
        self.until(HEAL_LIMIT, "every record has a fate", |run| run.bench.unanswered() == 0)?;
        // A copy of a record whose producer has given it up may still be under way.
        let quiet = self.world.now() + QUIET;
        self.until(HEAL_LIMIT, "time passes", |run| run.world.now() >= quiet)?;
        self.until(HEAL_LIMIT, "all replicas are equally far", |run| replicas::are_level(&run.world.machines))?;
        replicas::compare_producers(&self.world.machines).map_err(Broken::Invariant)?;
        self.read_replicas(is_last)?;
        let reading = self.world.clients.spawn(workload::read_all(self.bench.clone()));
        self.until(HEAL_LIMIT, "a new client reads everything", |_| reading.is_finished())?;
        let read = result_of(reading)?;
        replicas::note_log_starts(&self.world.machines, &self.bench.history);
        read.map_err(|error| Broken::Liveness(format!("the final read failed: {error}")))
    }

    /// Each node reads by itself what it has.
    fn read_replicas(&mut self, is_last: bool) -> Result<(), Broken> {
        let mut readings = Vec::new();
        for machine in &self.world.machines {
            let Some(node) = machine.node() else { continue };
            let id = node.id().get();
            let reading = machine.spawn(replicas::read_own(id, node.broker().partitions()));
            readings.extend(reading.map(|reading| (id, reading)));
        }
        self.until(HEAL_LIMIT, "every replica is read", |_| readings.iter().all(|(_, reading)| reading.is_finished()))?;
        let mut held = Vec::new();
        for (replica, reading) in readings {
            let read = result_of(reading)?.map_err(Broken::Invariant)?;
            // Others may hold the partition when it is asked again.
            for (partition, records) in read.iter().filter(|_| is_last).cloned() {
                let op = Op::Replica { key: Bench::key(partition), replica, records };
                self.bench.history.note(0, End::Ok, op);
            }
            held.extend(read);
        }
        replicas::compare_content(&held).map_err(Broken::Invariant)
    }

    /// Steps until something is so, which it has to be in time.
    fn until(&mut self, limit: Duration, what: &str, is_so: impl Fn(&Self) -> bool) -> Result<(), Broken> {
        let end = self.world.now() + limit;
        while !is_so(self) {
            if self.world.now() > end {
                let state = replicas::describe(&self.world.machines);
                return Err(Broken::Liveness(format!("{what}: not within {limit:?}{state}")));
            }
            let next = self.world.now() + LOOK_EVERY;
            while self.world.now() < next {
                self.step(end)?;
            }
        }
        Ok(())
    }

    /// Lets the world go on, until `latest` at most.
    fn step(&mut self, latest: Duration) -> Result<(), Broken> {
        self.restart_the_dead()?;
        self.world.step(self.restarts.iter().map(|(at, _)| *at).fold(latest, Duration::min));
        if self.bench.history.is_unmarked() {
            self.watermarks.meet(&self.world.machines);
            self.bench.history.mark_polls(|partition| self.watermarks.of(partition));
        }
        let (now, deeds) = (self.world.now(), self.world.trace.deeds());
        let pause = if deeds == self.looked.1 { LOOK_IDLY_EVERY } else { LOOK_EVERY };
        if now < self.looked.0 + pause {
            return Ok(());
        }
        self.looked = (now, deeds);
        self.look()
    }

    /// Looks at everything that must always hold.
    fn look(&mut self) -> Result<(), Broken> {
        if self.is_tended {
            self.bench.tell(&self.world.machines);
        }
        self.invariants.check(&self.world.machines).map_err(Broken::Invariant)
    }

    /// The same, before something is lost that one node alone may know.
    fn look_closely(&mut self) -> Result<(), Broken> {
        self.watermarks.meet(&self.world.machines);
        self.look()
    }

    /// A process that has ended by itself is started again, by whoever looks after it. One that has lost its data is told so
    /// by the others, and ends; then another node takes its place.
    fn restart_the_dead(&mut self) -> Result<(), Broken> {
        let now = self.world.now();
        let due: Vec<Place> = self.restarts.extract_if(.., |(at, _)| *at <= now).map(|(_, place)| place).collect();
        for place in due {
            if self.world.machine(place).is_on() {
                continue;
            }
            if self.world.machine(place).is_bare() {
                self.replace(place);
            }
            self.timeline.note(format!("node {} is started again", place.0));
            self.world.machine(place).start();
        }
        let ended = |machine: &Machine| Some((machine.place, machine.ended()?));
        let ended: Vec<(Place, String)> = self.world.machines.iter().filter_map(ended).collect();
        for (place, reason) in ended {
            self.look_closely()?;
            self.timeline.note(format!("node {} has ended: {reason}", place.0));
            let loss = Loss::Some(self.dice.draw());
            self.world.machine(place).crash(loss);
            self.restarts.push((now + RESTART_AFTER, place));
        }
        Ok(())
    }

    /// Another node takes the place of one that is gone for good.
    fn replace(&mut self, place: Place) {
        self.timeline.note(format!("another node takes the place of node {}", place.0));
        let others = self.world.machines.iter().filter(|machine| machine.place != place);
        let others = others.map(|machine| machine.peer_address().clone()).collect();
        self.world.machine(place).begin_anew(others);
        if !std::mem::replace(&mut self.is_tended, true) {
            self.world.clients.spawn(self.bench.clone().keep_tidy());
        }
    }
}

/// What a task has brought that has ended.
fn result_of<T>(task: JoinHandle<T>) -> Result<T, Broken> {
    let result = task.now_or_never().map(|result| result.map_err(|error| error.to_string()));
    result.unwrap_or_else(|| Err("a task goes on".to_owned())).map_err(Broken::Unfinished)
}

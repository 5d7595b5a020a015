//! One run of one seed: faults, healing, then verification of all remaining data. A long run repeats this, with idle
//! phases in between.

mod attrition;
mod availability;
mod endings;
mod erasures;
mod keys;
mod operations;
mod placement;
mod remote;
mod scheduled;
mod upgrade;

use std::{thread, time::Duration};

use busbar_checker::{Kind as End, Op, Verdict};
use busbar_storage::sim::Loss;
use futures::FutureExt as _;
use tokio::task::JoinHandle;

pub use self::{erasures::run_erasures, operations::run_operations};
use crate::{
    content,
    faults::{self, Fault, FaultInjector, FaultProfile, LastingFault},
    history::History,
    invariants::{Availability, HonestStatus, Invariants, unfinished_transactions},
    kubernetes,
    machine::Machine,
    net::MachineId,
    os,
    outcome::{Failure, Outcome},
    remote::SimBucket,
    replicas::{self, Watermarks},
    rng::SimRng,
    rounds::{Length, Round},
    timeline::Timeline,
    workload::{self, Load, SHADOW, Workload, has_own_oracle},
    world::World,
};

/// Time limit for starting the cluster and creating the topic.
const BEGIN_LIMIT: Duration = Duration::from_secs(60);
/// Time limit for recovery after the last fault.
const HEAL_LIMIT: Duration = Duration::from_secs(60);
/// Time limit for the queue's backlog, in which each job that crashes its workers holds up its key for several leases.
/// It includes an idle period.
const QUEUE_LIMIT: Duration = Duration::from_secs(240);
/// The delay between the last response and the verification.
const QUIET: Duration = Duration::from_secs(2);
/// The same with policies, whose rate limits make brokers hold abandoned requests for longer.
const QUIET_WITH_POLICIES: Duration = Duration::from_secs(10);
/// The interval between checks of the invariants and of a phase's end condition.
const CHECK_INTERVAL: Duration = Duration::from_millis(10);
/// The interval between invariant checks while nothing is written.
const IDLE_CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// The supervisor's delay before it restarts an exited process.
const RESTART_AFTER: Duration = Duration::from_millis(700);
/// The share of runs with transactions in which epochs soon run out, and partitions soon forget ended transactions.
const SMALL_BOUNDS_PERCENT: u64 = 90;
/// The fault injector's process number in the history.
const INJECTOR_PROCESS: u32 = u32::MAX;

/// The parameters of a run.
#[derive(Clone, Debug)]
pub struct Options {
    /// The seed, which determines the whole run.
    pub seed: u64,
    /// Brokers.
    pub nodes: u8,
    /// Simulated time until the last healing.
    pub length: Length,
    /// The numbers of the planned faults to inject. `None` injects all.
    pub only: Option<Vec<usize>>,
    /// The fault under which availability is checked, before the planned faults.
    pub lasting_fault: Option<LastingFault>,
    /// Whether the nodes run as the Helm chart runs them.
    pub is_on_kubernetes: bool,
    /// Whether the nodes have `cluster.heal_after_ms`.
    pub has_healing: bool,
    /// Whether a move, a creation and a drain meet slow and full disks, before the planned faults.
    pub checks_placement: bool,
    /// Whether the feature level rises from the floor during the planned faults.
    pub has_upgrade: bool,
    /// What the clients do.
    pub load: Load,
}

struct Run {
    world: World,
    workload: Workload,
    rng: SimRng,
    invariants: Invariants,
    status: HonestStatus,
    /// Set during a lasting fault.
    availability: Option<Availability>,
    watermarks: Watermarks,
    timeline: Timeline,
    /// The time and the trace's change count at the last invariant check.
    last_check: (Duration, u64),
    /// Scheduled restarts.
    restarts: Vec<(Duration, MachineId)>,
    /// The operator task that removes lost nodes is running.
    has_operator: bool,
    /// When to try next to turn remote storage on.
    enable_remote_at: Option<Duration>,
    upgrade: Option<upgrade::Upgrade>,
}

/// Runs a seed on its own thread. It only repeats in a fresh process, because some libraries have global counters.
pub fn run(options: &Options) -> Outcome {
    let ended = thread::scope(|scope| scope.spawn(|| run_here(options)).join());
    ended.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

fn run_here(options: &Options) -> Outcome {
    let (mut run, plan_rng) = Run::new(options);
    let mut planned = 0;
    let failure = run.all_phases(options, plan_rng, &mut planned).err();
    run.timeline.note(run.status.summary());
    if let Some(failure) = &failure {
        run.timeline.note(format!("{failure:?}"));
    }
    let report = run.workload.history.finish();
    let transactions = std::mem::take(&mut *run.workload.transactions.lock());
    if failure.is_some() || report.verdict != Verdict::Clean {
        transactions.explain(&report).into_iter().for_each(|steps| run.timeline.note(steps));
    }
    let outcome = Outcome {
        trace: run.world.trace.hash(),
        simulated: run.world.now(),
        planned,
        report,
        failure,
        policies: run.workload.progress.policies(),
        transactions: transactions.counts,
        queues: std::mem::take(&mut run.workload.queue.lock().counts),
        keys: run.workload.key_counts(),
        scheduled: std::mem::take(&mut run.workload.scheduled.lock().counts),
        remote: run.workload.bucket.iter().flat_map(|bucket| std::mem::take(&mut bucket.audit().counts)).collect(),
        timeline: run.timeline,
    };
    // Skip the teardown, which is slow and checks nothing. The process is about to exit.
    std::mem::forget((run.world, run.workload));
    outcome
}

impl Run {
    /// Returns the run with its machines switched off, and the generator of its plan.
    fn new(options: &Options) -> (Self, SimRng) {
        let world = World::new(options.seed, options.nodes, options.length.job_intervals());
        let mut rng = SimRng::new(options.seed ^ 0x5eed);
        let history = History::new(world.trace.clone());
        let mut workload =
            Workload::new(history.clone(), options.load, world.network.clone(), &world.machines, rng.split());
        let plan_rng = rng.split();
        workload.bucket =
            options.load.remote.map(|load| SimBucket::new(load, rng.split(), world.trace.clone(), history));
        let run = Self {
            world,
            workload,
            rng,
            invariants: Invariants::new(true),
            status: HonestStatus::default(),
            availability: None,
            watermarks: Watermarks::default(),
            timeline: Timeline::default(),
            last_check: (Duration::ZERO, 0),
            restarts: Vec::new(),
            has_operator: false,
            enable_remote_at: None,
            upgrade: None,
        };
        (run, plan_rng)
    }

    fn all_phases(&mut self, options: &Options, mut rng: SimRng, planned: &mut usize) -> Result<(), Failure> {
        let profile = FaultProfile::draw(&mut rng, options.nodes, options.load.partitions);
        let profile = profile.confined(options.load.is_lazy());
        let mut rounds = options.length.rounds(&mut rng, &profile);
        self.attach_bucket(&mut rounds, &mut rng);
        self.plan_key_faults(&mut rounds, &mut rng);
        *planned = rounds.iter().map(|round| round.plan.len()).sum();
        if let Some(only) = &options.only {
            let mut number = 0..;
            let mut is_kept = |_: &Fault| number.next().is_some_and(|number| only.contains(&number));
            rounds.iter_mut().for_each(|round| round.plan.retain(&mut is_kept));
        }
        let may_rot = rounds.iter().flat_map(|round| &round.plan).any(|fault| fault.kind.corrupts());
        self.invariants = Invariants::new(may_rot);
        if options.load.has_compaction || options.load.has_keys || options.load.has_scheduled {
            self.world.machines.iter_mut().for_each(Machine::compact_often);
        }
        if options.load.has_transactions {
            // So a transaction and its group may be in different shards.
            self.world.machines.iter_mut().for_each(|machine| machine.config_mut().groups.shards = 2);
            if self.rng.percent(SMALL_BOUNDS_PERCENT) {
                busbar_planted::shrink_bounds();
            }
        }
        if options.has_healing {
            self.turn_healing_on();
        }
        if options.has_upgrade {
            self.hold_level();
        }
        if options.is_on_kubernetes {
            kubernetes::configure(&mut self.world.machines);
            kubernetes::found(&mut self.world, &mut self.rng, &mut self.timeline)?;
        } else {
            self.world.machines.iter_mut().for_each(|machine| machine.start());
        }
        let beginning = self.world.clients.spawn(self.workload.clone().begin());
        self.until(BEGIN_LIMIT, "the topic is created", |_| beginning.is_finished())?;
        self.enable_remote_at = options.load.remote.map(|load| self.world.now() + load.enabled_after);
        let Load { partitions, raft_groups, durability, .. } = options.load;
        self.timeline
            .note(format!("the cluster is up: {partitions} partitions in {raft_groups} groups, {durability:?}"));
        if options.checks_placement {
            self.placement_phase()?;
        }
        if let Some(fault) = options.lasting_fault {
            self.availability_phase(fault)?;
        }
        if options.is_on_kubernetes {
            self.stop_all()?;
        }
        if options.has_healing {
            self.attrition_phase()?;
        }
        let last = rounds.len() - 1;
        for (number, round) in rounds.into_iter().enumerate() {
            self.idle(&round)?;
            self.workload.open(round.is_busy);
            if options.has_upgrade && number == 0 {
                self.plan_upgrade(round.fault_phase);
            }
            self.fault_phase(round)?;
            self.heal()?;
            self.block_key_index()?;
            self.finish_upgrade()?;
            if options.has_healing {
                self.settle()?;
            }
            self.verify(number == last)?;
        }
        if may_rot && !options.load.is_lazy() {
            self.read_damaged()?;
        }
        if options.is_on_kubernetes {
            kubernetes::wipe_all_but_one(&mut self.world, &mut self.rng, &mut self.timeline)?;
        }
        self.end_remote(options, may_rot)
    }

    /// Tells all nodes to stop at once, under load. They must take turns.
    fn stop_all(&mut self) -> Result<(), Failure> {
        self.heal()?;
        self.until(HEAL_LIMIT, "all nodes are ready", |run| kubernetes::is_complete(&run.world.machines))?;
        self.world.machines.iter_mut().for_each(Machine::stop);
        self.until(HEAL_LIMIT, "all nodes are restarted", |run| {
            kubernetes::is_complete(&run.world.machines) || kubernetes::check_quorums(&run.world.machines).is_err()
        })?;
        kubernetes::check_quorums(&self.world.machines).map_err(Failure::Invariant)?;
        self.heal()
    }

    /// Damages the replicas, and has each node read its own at once. The damage of the fault phases is nearly always
    /// cached or repaired before anyone reads it. This comes last, because nothing waits for the repairs.
    fn read_damaged(&mut self) -> Result<(), Failure> {
        let mut readings = Vec::new();
        for machine in &self.world.machines {
            let Some(node) = machine.node() else { continue };
            faults::rot_partitions(machine, self.world.machines.len(), &mut self.rng);
            readings.extend(machine.spawn(content::read_damaged(node.id().get(), node.broker().partitions())));
        }
        self.until(HEAL_LIMIT, "the damaged replicas are read", |_| readings.iter().all(JoinHandle::is_finished))?;
        readings.into_iter().try_for_each(|reading| result_of(reading)?.map_err(Failure::Invariant))
    }

    /// The idle phase: no records are sent.
    fn idle(&mut self, round: &Round) -> Result<(), Failure> {
        if round.idle.is_zero() {
            return Ok(());
        }
        self.timeline.note(format!("idle for {:?}, then skipping {} days", round.idle, round.skipped_days));
        self.workload.open(false);
        self.status.is_idle = true;
        let end = self.world.now() + round.idle;
        while self.world.now() < end {
            self.step(end)?;
        }
        self.status.is_idle = false;
        os::skip_days(round.skipped_days);
        Ok(())
    }

    /// The safety phase: injects and clears the planned faults.
    fn fault_phase(&mut self, round: Round) -> Result<(), Failure> {
        let from = self.world.now();
        let mut plan = round.plan;
        let mut injector = FaultInjector::default();
        let until = from + round.fault_phase;
        while self.world.now() < until {
            let now = self.world.now();
            for (kind, machine_ids) in injector.end_due(&mut self.world, now) {
                self.timeline.note(format!("cleared: {} on {machine_ids:?}", kind.name()));
            }
            let begun = plan.partition_point(|fault| from + fault.at <= now);
            let due: Vec<Fault> = plan.extract_if(..begun, |fault| fault.is_due(&self.world)).collect();
            let next = plan.get(begun - due.len()).map(|fault| from + fault.at);
            for fault in due {
                self.inject(&mut injector, fault, round.is_busy)?;
            }
            let next = next.into_iter().chain(injector.next_end()).fold(until, Duration::min);
            self.step(next)?;
        }
        // A node that has forgotten acknowledged records must not return early.
        while let Some(end) = injector.next_end().filter(|_| self.workload.load.is_lazy()) {
            self.step(end)?;
            let now = self.world.now();
            injector.end_due(&mut self.world, now);
        }
        injector.end_due(&mut self.world, Duration::MAX);
        Ok(())
    }

    fn inject(&mut self, injector: &mut FaultInjector, fault: Fault, is_busy: bool) -> Result<(), Failure> {
        self.check_invariants()?;
        let led = self.world.machines.iter().map(|machine| (machine.machine_id, machine.led())).collect::<Vec<_>>();
        let hit = injector.begin(&mut self.world, &self.workload, &mut self.rng, fault);
        self.timeline.note(format!("{fault} hits {hit:?}"));
        if !hit.is_empty() {
            // Unavailability can only be measured while there is traffic.
            let takes_leaders = is_busy && fault.kind.takes_leaders();
            let lost = led.into_iter().filter(|(machine_id, _)| takes_leaders && hit.contains(machine_id));
            let leaderless = lost.flat_map(|(_, led)| led).map(Workload::key).collect();
            let op = Op::Fault { name: fault.kind.name().into(), leaderless };
            self.workload.history.note(INJECTOR_PROCESS, End::Invoke, op.clone());
            self.workload.history.note(INJECTOR_PROCESS, End::Ok, op);
        }
        Ok(())
    }

    /// The liveness phase: with all faults cleared, the cluster must recover in time.
    fn heal(&mut self) -> Result<(), Failure> {
        self.timeline.note("healed");
        self.world.network.heal();
        self.workload.bucket.iter().for_each(SimBucket::heal);
        self.workload.open(true);
        let load = self.workload.load;
        let healed = self.workload.progress.sent();
        let partitions = load.all_partitions();
        let works = |run: &Self| {
            run.workload.progress.is_everywhere_past(healed) && replicas::are_healthy(&run.world.machines, partitions)
        };
        self.until(HEAL_LIMIT, "every partition has its replicas and a leader, and accepts records", works)?;
        let commits =
            |run: &Self| !load.has_transactions || run.workload.transactions.lock().is_everywhere_past(healed);
        self.until(HEAL_LIMIT, "every protocol commits a transaction", commits)
    }

    /// Stops the producers, permanently in the last round. Then reads everything from each replica and with a new
    /// client.
    fn verify(&mut self, is_last: bool) -> Result<(), Failure> {
        self.workload.open(false);
        if is_last {
            self.workload.stop.cancel();
        }
        self.until(HEAL_LIMIT, "every record has an outcome", |run| run.workload.in_flight() == 0)?;
        // A request that its producer has abandoned may still be in flight.
        let quiet = self.world.now() + if self.workload.load.has_policies { QUIET_WITH_POLICIES } else { QUIET };
        self.until(HEAL_LIMIT, "time passes", |run| run.world.now() >= quiet)?;
        self.finish_queue()?;
        self.finish_scheduled()?;
        self.until(HEAL_LIMIT, "all transactions end", |run| unfinished_transactions(&run.world.machines).is_empty())?;
        self.verify_bucket()?;
        self.until(HEAL_LIMIT, "all replicas are caught up", |run| replicas::are_caught_up(&run.world.machines))?;
        replicas::compare_producers(&self.world.machines).map_err(Failure::Invariant)?;
        self.read_replicas(is_last)?;
        self.check_compacted_replicas()?;
        self.verify_keys()?;
        let reading = self.world.clients.spawn(workload::read_all(self.workload.clone()));
        self.until(HEAL_LIMIT, "a new client reads everything", |_| reading.is_finished())?;
        let read = result_of(reading)?;
        workload::note_processed(&self.workload, &self.world.machines);
        replicas::note_log_starts(&self.world.machines, &self.workload.history);
        read.map_err(|error| Failure::Liveness(format!("the final read failed: {error}")))
    }

    /// Lets the workers finish the queue, and checks how each job has ended.
    fn finish_queue(&mut self) -> Result<(), Failure> {
        let Some(load) = self.workload.load.queue else { return Ok(()) };
        let began = self.world.now();
        let idle = self.world.clients.spawn(workload::check_idle_queue(self.workload.clone(), load));
        self.until(QUEUE_LIMIT, "the queue is checked without workers", |_| idle.is_finished())?;
        if result_of(idle)? {
            self.wait_for_open_partitions()?;
        }

        let check = self.world.clients.spawn(workload::check_queue(self.workload.clone()));
        let limit = QUEUE_LIMIT.saturating_sub(self.world.now() - began);
        let finished = self.until(limit, "the queue is finished", |_| check.is_finished());
        let backlog = finished.is_err().then(|| self.workload.queue.lock().backlog.clone());
        self.timeline.note(format!("{load:?}: {}", backlog.as_deref().unwrap_or("finished")));
        finished.and_then(|()| self.check_invariants())
    }

    fn wait_for_open_partitions(&mut self) -> Result<(), Failure> {
        let start = |machine: &Machine| {
            let broker = machine.node()?.broker().clone();
            machine.spawn(workload::wait_for_open_partitions(broker))
        };
        let waiting = self.world.machines.iter().find_map(start);
        let waiting = waiting.ok_or_else(|| Failure::Liveness("no node is running".to_owned()))?;
        self.until(HEAL_LIMIT, "the queue's partitions are open without workers", |_| waiting.is_finished())?;
        result_of(waiting)?.map_err(|error| Failure::Unfinished(error.to_string()))
    }

    /// Each node reads its own replicas.
    fn read_replicas(&mut self, is_last: bool) -> Result<(), Failure> {
        let mut starts = content::LogStarts::default();
        for node in self.world.machines.iter().filter_map(Machine::node) {
            starts.add(&node.broker().partitions());
        }

        let mut readings = Vec::new();
        for machine in &self.world.machines {
            let Some(node) = machine.node() else { continue };
            let id = node.id().get();
            let reading = machine.spawn(content::read_own(id, node.broker().partitions(), starts.clone()));
            readings.extend(reading.map(|reading| (id, reading)));
        }
        self.until(HEAL_LIMIT, "every replica is read", |_| readings.iter().all(|(_, reading)| reading.is_finished()))?;
        let mut held = Vec::new();
        for (replica, reading) in readings {
            let read = result_of(reading)?.map_err(Failure::Invariant)?;
            // Only the last round goes into the history, because the partition may move between rounds.
            // Nothing waits for shadow copies, so their topic may still grow before the final read.
            let is_final = |(number, _): &&(u32, _)| is_last && *number != SHADOW.number && !has_own_oracle(*number);
            // Retention may have emptied a partition, which the checker would take for an incomplete read.
            for (partition, records) in read.iter().filter(is_final).filter(|it| !it.1.is_empty()).cloned() {
                let op = Op::Replica { key: Workload::key(partition), replica, records };
                self.workload.history.note(0, End::Ok, op);
            }
            held.extend(read);
        }
        content::compare(&held).map_err(Failure::Invariant)
    }

    /// Each node checks its replica of the compacted topic.
    fn check_compacted_replicas(&mut self) -> Result<(), Failure> {
        let mut checks = Vec::new();
        for machine in &self.world.machines {
            let Some(node) = machine.node() else { continue };
            for replica in node.broker().partitions().into_iter().filter(|replica| workload::is_of_states(replica)) {
                let check = machine.spawn(workload::check_states(self.workload.clone(), replica));
                checks.extend(check.map(|check| (node.id(), check)));
            }
        }
        self.until(HEAL_LIMIT, "compacted replicas are read", |_| checks.iter().all(|(_, check)| check.is_finished()))?;
        for (node, check) in checks {
            let of_node = |text| format!("compacted on node {node}: {text}");
            self.timeline.note(result_of(check)?.map(of_node).map_err(of_node).map_err(Failure::Invariant)?);
        }
        Ok(())
    }

    /// Steps until `condition` holds. Exceeding `limit` is a liveness failure.
    fn until(&mut self, limit: Duration, what: &str, condition: impl Fn(&Self) -> bool) -> Result<(), Failure> {
        let end = self.world.now() + limit;
        while !condition(self) {
            if self.world.now() > end {
                let state = replicas::describe(&self.world.machines);
                return Err(Failure::Liveness(format!("{what}: not within {limit:?}{state}")));
            }
            let next = self.world.now() + CHECK_INTERVAL;
            while self.world.now() < next {
                self.step(end)?;
            }
        }
        Ok(())
    }

    /// Runs one step, which advances time to `latest` at most.
    fn step(&mut self, latest: Duration) -> Result<(), Failure> {
        self.step_upgrade()?;
        self.restart_exited()?;
        if self.world.machines.iter().any(Machine::is_clock_ahead) {
            self.workload.queue.lock().clock_ahead_at = self.world.now();
            let ahead_ms = self.world.machines.iter().map(Machine::clock_ahead_ms).max().unwrap_or(0);
            self.workload.scheduled.lock().clocks_ahead.insert(ahead_ms, self.world.now());
        }
        self.world.step(self.restarts.iter().map(|(at, _)| *at).fold(latest, Duration::min));
        if self.workload.history.is_unmarked() {
            self.watermarks.update(&self.world.machines);
            self.workload.history.mark_polls(|partition| self.watermarks.of(partition));
        }
        let now = self.world.now();
        let changes = self.world.trace.changes();
        let pause = if changes == self.last_check.1 { IDLE_CHECK_INTERVAL } else { CHECK_INTERVAL };
        if now < self.last_check.0 + pause {
            return Ok(());
        }
        self.last_check = (now, changes);
        self.check_invariants()
    }

    /// Checks the invariants and updates the watermarks. Call it before destroying state that only one node may have.
    fn check_invariants(&mut self) -> Result<(), Failure> {
        if self.has_operator {
            self.workload.update_nodes(&self.world.machines);
        }
        self.watermarks.update(&self.world.machines);
        if let Some(availability) = &mut self.availability {
            let checked = availability.check(&mut self.world);
            checked
                .map_err(|text| Failure::Invariant(format!("{text}{}", replicas::describe(&self.world.machines))))?;
        }
        self.status.check(&self.world).map_err(Failure::Invariant)?;
        self.check_bucket()?;
        let of_queue = self.workload.queue.lock().violation.take();
        let of_workload = of_queue.or_else(|| self.workload.scheduled.lock().violation.take());
        of_workload.map_or_else(|| self.invariants.check(&self.world.machines), Err).map_err(Failure::Invariant)
    }

    /// Restarts exited processes, like a supervisor. A node that has lost its data is rejected by its peers and exits;
    /// it is replaced by a new node.
    fn restart_exited(&mut self) -> Result<(), Failure> {
        let now = self.world.now();
        let due: Vec<MachineId> =
            self.restarts.extract_if(.., |(at, _)| *at <= now).map(|(_, machine_id)| machine_id).collect();
        for machine_id in due {
            if self.world.machine(machine_id).is_on() {
                continue;
            }
            if self.world.machine(machine_id).has_lost_data() {
                self.replace(machine_id);
            }
            self.timeline.note(format!("node {} is restarted", machine_id.0));
            self.world.machine(machine_id).start();
        }
        let ended = |machine: &Machine| Some((machine.machine_id, machine.ended()?));
        let ended: Vec<(MachineId, String)> = self.world.machines.iter().filter_map(ended).collect();
        for (machine_id, reason) in ended {
            self.check_invariants()?;
            self.timeline.note(format!("node {} has exited: {reason}", machine_id.0));
            let loss = Loss::Some(self.rng.draw());
            self.world.machine(machine_id).crash(loss);
            self.restarts.push((now + RESTART_AFTER, machine_id));
        }
        Ok(())
    }

    /// Replaces a permanently lost node with a new one.
    fn replace(&mut self, machine_id: MachineId) {
        self.timeline.note(format!("a new node replaces node {}", machine_id.0));
        let others = self.world.machines.iter().filter(|machine| machine.machine_id != machine_id);
        let others = others.map(|machine| machine.peer_address().clone()).collect();
        self.world.machine(machine_id).replace_node(others);
        if !std::mem::replace(&mut self.has_operator, true) {
            self.world.clients.spawn(self.workload.clone().remove_lost_nodes());
        }
    }
}

/// The result of a finished task.
fn result_of<T>(task: JoinHandle<T>) -> Result<T, Failure> {
    let result = task.now_or_never().map(|result| result.map_err(|error| error.to_string()));
    result.unwrap_or_else(|| Err("a task is still running".to_owned())).map_err(Failure::Unfinished)
}

//! A run in which an operator erases records. It has the usual faults, and its own workload and verdict.
//!
//! ```text
//!  erasures under faults ─▶ all close ─▶ search the disks ─▶ one more in each topic ─▶ all close
//!      ─▶ search the disks and the topics' objects at once ─▶ read everything ─▶ search the whole bucket
//! ```
//! The bucket gets time for the earlier erasures: a write that a fault has delayed may outlast their sweep. So may the
//! backups of the shards, which their receipts state.

use std::{path::Path, thread, time::Duration};

use busbar_env::Disk as _;
use busbar_machine::catalog::{Catalog, Erasure, RemainderKind};
use busbar_storage::vfs::Vfs as _;
use bytes::Bytes;
use tokio::task::JoinHandle;

use super::{BEGIN_LIMIT, HEAL_LIMIT, Options, Run, result_of};
use crate::{
    faults::{BlockFault, FaultProfile, Kind, add_key_faults},
    invariants::Invariants,
    machine::Machine,
    outcome::Failure,
    remote::SimBucket,
    rng::SimRng,
    rounds::Round,
    summary::Summary,
    workload::{Contents, Erasures, Load},
};

/// Enough to replace a lost node, and for a record to time out.
const CLOSE_LIMIT: Duration = Duration::from_secs(180);
const CLOSE_INTERVAL: Duration = Duration::from_millis(50);
/// A node with a restored disk has reopened its erasures by then.
const REOPEN_TIME: Duration = Duration::from_secs(8);
/// A search takes much real time.
const SEARCH_INTERVAL: Duration = Duration::from_secs(2);

/// Runs a seed on its own thread, with an operator who erases records. Returns its summary and its timeline.
pub fn run_erasures(options: &Options) -> (Summary, String) {
    let ended = thread::scope(|scope| scope.spawn(|| run_here(options)).join());
    ended.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

fn run_here(options: &Options) -> (Summary, String) {
    let partitions = Erasures::PARTITIONS;
    let raft_groups = if options.load.partitions > options.load.raft_groups { 1 } else { partitions };
    let load = Load { partitions, raft_groups, remote: options.load.remote, ..Load::default() };
    let options = &Options { load, ..options.clone() };
    let (mut run, rng) = Run::new(options);
    let erasures = Erasures::new(run.workload.clone());

    let mut summary = Summary { seed: options.seed, ..Summary::default() };
    let round = run.plan_erasures(options, rng, &mut summary.planned);
    let ended = run.erase(round, &erasures);
    let failure = erasures.take_violation().map(Failure::Invariant).or(ended.err());

    run.timeline.merge(erasures.take_timeline());
    if let Some((class, text)) = failure.as_ref().map(Failure::class_and_text) {
        run.timeline.note(format!("{class}: {text}"));
        summary.anomalies.insert(class.to_owned(), 1);
        summary.exit_code = 1;
        summary.story = run.timeline.to_string();
    }
    summary.trace = format!("{:016x}", run.world.trace.hash());
    summary.seconds = run.world.now().as_secs_f64();
    summary.acknowledged = erasures.acknowledged();
    summary.faults = run.workload.history.finish().totals.faults;
    summary.operations = erasures.counts();
    let timeline = run.timeline.to_string();
    // The teardown is slow, and checks nothing.
    std::mem::forget((run, erasures));
    (summary, timeline)
}

impl Run {
    fn plan_erasures(&mut self, options: &Options, mut rng: SimRng, planned: &mut usize) -> Round {
        let profile = FaultProfile::draw(&mut rng, options.nodes, Erasures::PARTITIONS);
        let mut round = options.length.rounds(&mut rng, &profile).swap_remove(0);
        let topics = Erasures::topics();
        self.attach_bucket(std::slice::from_mut(&mut round), &mut rng);
        add_key_faults(&mut round.plan, &mut rng, round.fault_phase, options.nodes, &topics);
        for fault in &mut round.plan {
            fault.kind = match fault.kind {
                Kind::Move(_) => Kind::MoveTopic(rng.pick(&topics).name),
                // A misdirected write copies records into a file of which no broker can know that it has them.
                Kind::Block(machine_id, BlockFault::Misdirected) => Kind::Block(machine_id, BlockFault::Stale),
                kind => kind,
            };
        }
        // The history has no acknowledgements by which to measure unavailability.
        round.is_busy = false;

        *planned = round.plan.len();
        if let Some(only) = &options.only {
            let mut numbers = 0..;
            round.plan.retain(|_| numbers.next().is_some_and(|number| only.contains(&number)));
        }
        self.invariants = Invariants::new(round.plan.iter().any(|fault| fault.kind.corrupts()));
        round
    }

    fn erase(&mut self, round: Round, erasures: &Erasures) -> Result<(), Failure> {
        self.world.machines.iter_mut().for_each(Machine::compact_often);
        self.world.machines.iter_mut().for_each(Machine::start);
        let beginning = self.world.clients.spawn(erasures.clone().begin());
        self.until(BEGIN_LIMIT, "the topics are created", |_| beginning.is_finished())?;
        let acting = result_of(beginning)?;
        self.fault_phase(round)?;

        self.timeline.note("healed");
        self.world.network.heal();
        self.workload.bucket.iter().for_each(SimBucket::heal);
        self.workload.stop.cancel();
        self.until(CLOSE_LIMIT, "each request has an outcome", |_| acting.iter().all(JoinHandle::is_finished))?;
        self.await_closed(REOPEN_TIME)?;
        erasures.search(&on_disks(&self.world.machines), Duration::ZERO).map_err(Failure::Invariant)?;

        let is_calm = |run: &Self| !run.workload.bucket.as_ref().is_some_and(SimBucket::has_late_writes);
        self.until(HEAL_LIMIT, "late writes arrive", is_calm)?;
        let calm_since = self.world.now();
        let erasing = self.world.clients.spawn(erasures.clone().erase_in_each_topic());
        self.until(HEAL_LIMIT, "each topic has one more erasure", |_| erasing.is_finished())?;
        self.await_closed(Duration::ZERO)?;
        erasures.search(&on_disks(&self.world.machines), Duration::ZERO).map_err(Failure::Invariant)?;
        erasures.search(&self.in_bucket("/topics/"), calm_since).map_err(Failure::Invariant)?;

        let checking = self.world.clients.spawn(erasures.clone().check());
        self.until(2 * CLOSE_LIMIT, "the final check ends", |_| checking.is_finished())?;
        result_of(checking)?.map_err(Failure::Invariant)?;
        self.await_clean_bucket(erasures)?;

        let on_disks = on_disks(&self.world.machines);
        erasures.search(&on_disks, Duration::ZERO).map_err(Failure::Invariant)?;
        erasures.search_survivors(&[on_disks, self.in_bucket("")].concat()).map_err(Failure::Invariant)
    }

    /// Waits until every node has served for `time` without an open erasure.
    fn await_closed(&mut self, time: Duration) -> Result<(), Failure> {
        let began = self.world.now();
        let mut open_at = began;
        loop {
            let now = self.world.now();
            match self.world.machines.iter().find_map(open_work) {
                Some(work) if now > began + CLOSE_LIMIT => return Err(Failure::Liveness(work)),
                Some(_) => open_at = now,
                None if now >= open_at + time => break,
                None => {}
            }
            self.world.machines.iter().for_each(delete_reported_torn_tails);
            self.step_for(CLOSE_INTERVAL)?;
        }
        self.timeline.note("every erasure is closed");
        Ok(())
    }

    fn await_clean_bucket(&mut self, erasures: &Erasures) -> Result<(), Failure> {
        let Some(load) = self.workload.load.remote else { return Ok(()) };
        let end = self.world.now() + HEAL_LIMIT + 2 * load.erase_within;
        while let Err(found) = erasures.search(&self.in_bucket(""), Duration::ZERO) {
            if self.world.now() > end {
                return Err(Failure::Invariant(found));
            }
            self.step_for(SEARCH_INTERVAL)?;
        }
        Ok(())
    }

    fn step_for(&mut self, time: Duration) -> Result<(), Failure> {
        let end = self.world.now() + time;
        while self.world.now() < end {
            self.step(end)?;
        }
        Ok(())
    }

    /// The objects whose paths have `part`.
    fn in_bucket(&self, part: &str) -> Contents {
        let Some(bucket) = &self.workload.bucket else { return Vec::new() };
        let objects = bucket.objects();
        objects.iter().filter(|(path, _)| path.contains(part)).map(|(path, it)| (path.clone(), it.clone())).collect()
    }
}

/// Describes an erasure that is open on the machine's node, or that the node can't tell.
fn open_work(machine: &Machine) -> Option<String> {
    let Some(node) = machine.node().filter(|_| machine.is_ready() && !machine.has_lost_data()) else {
        return Some(format!("the node on machine {} is not ready", machine.machine_id.0));
    };
    node.broker().catalog().read(|catalog: &Catalog| {
        let erasure = catalog.erasures().iter().find(|erasure| erasure.is_open())?;
        Some(format!("an erasure stays open, and waits for {:?}: {erasure:?}", catalog.erasure_waits(erasure)))
    })
}

/// Does what a receipt asks of the operator. A torn tail that no receipt names stays for the search.
fn delete_reported_torn_tails(machine: &Machine) {
    let Some(node) = machine.node() else { return };
    let names_one = |erasure: &Erasure| {
        let reports = erasure.removed.get(&node.id()).into_iter().chain(erasure.verified.get(&node.id()));
        reports.flat_map(|report| &report.remains).any(|remainder| remainder.kind == RemainderKind::TornTail)
    };
    if node.broker().catalog().read(|catalog: &Catalog| catalog.erasures().iter().any(names_one)) {
        let files = machine.disk.sim_files();
        for path in files.paths().iter().filter(|path| path.to_string_lossy().contains("/torn-")) {
            drop(files.remove_file(path));
        }
    }
}

/// Every file of every machine, and every row of its stores.
fn on_disks(machines: &[Machine]) -> Contents {
    let mut contents = Vec::new();
    for machine in machines {
        let number = machine.machine_id.0;
        let files = machine.disk.sim_files();
        for path in files.paths() {
            let content = files.content(&path).unwrap_or_default();
            contents.push((format!("{} on machine {number}", path.display()), Bytes::from(content)));
        }

        let stores = [machine.disk.open_state(Path::new("")), machine.disk.open_index(Path::new(""))];
        for store in stores.into_iter().flatten() {
            for (key, value) in store.scan(Vec::new()..=vec![u8::MAX; 64]).unwrap_or_default() {
                contents
                    .push((format!("row {} on machine {number}", key.escape_ascii()), [key, value].concat().into()));
            }
        }
    }
    contents
}

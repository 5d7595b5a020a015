//! A run in which an operator acts at random. It has the usual faults, but for those that destroy stored data, and its
//! own workload and verdict.

use std::{collections::BTreeMap, thread, time::Duration};

use busbar_broker::config::Millis;

use super::{BEGIN_LIMIT, Options, Run, result_of};
use crate::{
    faults::{FaultProfile, Kind, add_bucket_faults},
    invariants::Invariants,
    machine::Machine,
    net::RoundTrips,
    outcome::Failure,
    remote::{RemoteLoad, SimBucket, URL},
    rng::SimRng,
    summary::Summary,
    workload::{Action, Finding, Load, Operations},
};

/// The share of runs whose links stay slow, and their round trips.
const SLOW_LINKS_PERCENT: u64 = 35;
const ROUND_TRIP_MS: std::ops::Range<u64> = 20..400;
/// The share of runs with quotas whose segments are larger than a quota, as the default size often is.
const LARGE_SEGMENTS_PERCENT: u64 = 50;
/// The share of runs with undeletes and without an upgrade that have a bucket.
const BUCKET_PERCENT: u64 = 40;
/// The longer one is the default, with which a short run has no periodic upload.
const UPLOAD_WITHIN_MS: [u64; 2] = [2_000, 60_000];
const BUCKET_TIMEOUT_MS: u64 = 3_000;
/// More than the limits of the final check together.
const FINISH_LIMIT: Duration = Duration::from_secs(1_200);

/// Runs a seed on its own thread, with an operator who takes these actions. Returns its summary and its timeline.
pub fn run_operations(options: &Options, actions: &[Action]) -> (Summary, String) {
    let ended = thread::scope(|scope| scope.spawn(|| run_here(options, actions)).join());
    ended.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

fn run_here(options: &Options, actions: &[Action]) -> (Summary, String) {
    let options = &Options { load: Load::default(), ..options.clone() };
    let (mut run, mut rng) = Run::new(options);
    run.invariants = Invariants::under_operator();
    // Below level 15, an undelete needs a bucket.
    if actions.contains(&Action::Undelete) && (options.has_upgrade || rng.percent(BUCKET_PERCENT)) {
        run.add_bucket(&mut rng);
    }
    if options.has_upgrade {
        run.hold_level();
    }
    let operations = Operations::new(run.workload.clone());
    let mut summary = Summary { seed: options.seed, ..Summary::default() };
    let findings = run.operate(options, actions, &operations, rng, &mut summary.planned).unwrap_or_else(|failure| {
        let (class, text) = failure.class_and_text();
        vec![Finding { class, text: text.to_owned() }]
    });

    run.timeline.merge(operations.take_timeline());
    let mut anomalies = BTreeMap::new();
    for Finding { class, text } in findings {
        *anomalies.entry(class.to_owned()).or_default() += 1;
        run.timeline.note(format!("{class}: {text}"));
    }
    let timeline = run.timeline.to_string();
    if !anomalies.is_empty() {
        summary.exit_code = 1;
        summary.story.clone_from(&timeline);
    }
    summary.anomalies = anomalies;
    summary.trace = format!("{:016x}", run.world.trace.hash());
    summary.seconds = run.world.now().as_secs_f64();
    summary.acknowledged = operations.acknowledged();
    summary.faults = run.workload.history.finish().totals.faults;
    summary.operations = operations.counts();
    // The teardown is slow, and checks nothing.
    std::mem::forget((run, operations));
    (summary, timeline)
}

impl Run {
    fn add_bucket(&mut self, rng: &mut SimRng) {
        let load = RemoteLoad::draw(rng, false);
        let bucket = SimBucket::new(load, rng.split(), self.world.trace.clone(), self.workload.history.clone());
        let upload_within_ms = *rng.pick(&UPLOAD_WITHIN_MS);
        self.timeline.note(format!("the cluster uploads within {upload_within_ms} ms"));
        for machine in &mut self.world.machines {
            machine.buckets = bucket.access(machine.machine_id);
            let remote = &mut machine.config_mut().remote;
            remote.url = Some(URL.to_owned());
            remote.upload_within_ms = Millis::new(upload_within_ms);
            remote.request_timeout_ms = Millis::new(BUCKET_TIMEOUT_MS);
        }
        self.workload.bucket = Some(bucket);
    }

    fn operate(
        &mut self,
        options: &Options,
        actions: &[Action],
        operations: &Operations,
        mut rng: SimRng,
        planned: &mut usize,
    ) -> Result<Vec<Finding>, Failure> {
        let profile = FaultProfile::draw(&mut rng, options.nodes, 1).without_damage();
        let mut round = options.length.rounds(&mut rng, &profile).swap_remove(0);
        if self.workload.bucket.is_some() {
            add_bucket_faults(&mut round.plan, &mut rng, round.fault_phase, options.nodes, 1);
        }
        // Moves are of the usual workload's topic.
        round.plan.retain(|fault| !matches!(fault.kind, Kind::Move(_)));
        // The history has no acknowledgements by which to measure unavailability.
        round.is_busy = false;
        *planned = round.plan.len();
        if let Some(only) = &options.only {
            let mut numbers = 0..;
            round.plan.retain(|_| numbers.next().is_some_and(|number| only.contains(&number)));
        }
        if round.plan.iter().any(|fault| may_purge_trash(&fault.kind)) {
            operations.allow_loss_of_trash();
        }

        if actions.contains(&Action::Quota) && rng.percent(LARGE_SEGMENTS_PERCENT) {
            self.timeline.note("the segments are large");
            self.world.machines.iter().for_each(|machine| machine.disk.use_large_segments());
        }
        self.world.machines.iter_mut().for_each(Machine::start);
        let beginning = self.world.clients.spawn(operations.clone().begin(actions.to_vec()));
        self.until(BEGIN_LIMIT, "the topics are created", |_| beginning.is_finished())?;
        let acting = result_of(beginning)?;
        if rng.percent(SLOW_LINKS_PERCENT) {
            let round_trips = RoundTrips { client: rng.ms(ROUND_TRIP_MS), peer: rng.ms(ROUND_TRIP_MS) };
            self.timeline.note(format!("the links are slow: {round_trips:?}"));
            self.world.network.set_round_trips(round_trips);
        }
        if options.has_upgrade {
            self.plan_upgrade(round.fault_phase);
        }
        self.fault_phase(round)?;

        self.timeline.note("healed");
        self.world.network.heal();
        self.workload.bucket.iter().for_each(SimBucket::heal);
        let finishing = self.world.clients.spawn(operations.clone().finish(acting));
        self.until(FINISH_LIMIT, "the final check ends", |_| finishing.is_finished())?;
        if options.has_upgrade {
            self.await_latest_level()?;
        }
        result_of(finishing)
    }
}

/// The trash gives way to live data on a full disk, and to the removal of a lost node.
fn may_purge_trash(fault: &Kind) -> bool {
    matches!(fault, Kind::FullDisk(..) | Kind::LostDisk(_) | Kind::WipedFirstNode(_))
}

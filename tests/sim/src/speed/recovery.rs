//! After a fault has ended, every application must return to [`SHARE`] of its earlier rate, and stay there.
//!
//! ```text
//!   warm-up ──▶ the earlier rates ──▶ the fault ──▶ the measured time ──▶ every window has the rate again
//! ```

use std::{collections::BTreeMap, time::Duration};

use anyhow::{Context as _, ensure};

use super::{
    Budget::AtMost,
    Check, Figure, Figures,
    applications::{Application, LEDGER, PARTITIONS},
    cluster::{Cluster, Process},
    meter::Meter,
    simulate,
};
use crate::{
    faults::{BlockFault, Fault, FaultInjector, Kind, Victim},
    machine::Machine,
    net::{MachineId, RoundTrips},
    remote::BucketFault,
    workload::TOPIC,
};

/// The share of the earlier rate that counts as recovered.
pub(super) const SHARE: f64 = 0.8;
const ROUND_TRIPS: RoundTrips = RoundTrips { client: Duration::from_millis(120), peer: Duration::from_millis(60) };
const WARM_UP: Duration = Duration::from_secs(2);
/// A rate is the average over this time.
const WINDOW: Duration = Duration::from_secs(3);
const SAMPLE_INTERVAL: Duration = Duration::from_millis(200);
/// How long the rates must have held, with all nodes ready, for a check to end.
const HOLD: Duration = Duration::from_secs(5);
const GIVE_UP_AFTER: Duration = Duration::from_secs(45);
/// Outlasts a failover.
const SHORT: Duration = Duration::from_secs(4);
/// Outlasts a member's session.
const PAST_SESSION: Duration = Duration::from_secs(15);
/// Outlasts a lease and a producer's delivery timeout, and lets backoffs grow.
const PAST_LEASE: Duration = Duration::from_secs(40);
/// The usual budget, in seconds.
const BUDGET: f64 = 5.0;
/// A member that vanishes keeps its partitions for its session of 10 s.
const TAKEOVER_BUDGET: f64 = 10.0 + BUDGET;
/// After two crashes on the same records, up to a dozen of each partition are tried alone, in about 0.55 s each.
const ISOLATION_BUDGET: f64 = TAKEOVER_BUDGET + 20.0;
/// The time in which a successor finishes its suspects, after which a crash is a first one again.
const PAST_SUSPECTS: Duration = Duration::from_secs(15);

#[derive(Clone, Copy)]
enum Mishap {
    /// A fault of the ordinary runs.
    Cluster(Kind, Duration),
    /// The process is killed, and another starts at once.
    Killed(Application),
    /// The same twice, with a recovery and this pause in between.
    KilledTwice(Application, Duration),
    /// The process freezes for good with its connections open, and another starts at once.
    Hung(Application),
    Frozen(Application, Duration),
    CutOff(Application, Duration),
}

impl Mishap {
    fn victim(self) -> Option<Application> {
        match self {
            Self::Cluster(..) => None,
            Self::Killed(victim)
            | Self::KilledTwice(victim, _)
            | Self::Hung(victim)
            | Self::Frozen(victim, _)
            | Self::CutOff(victim, _) => Some(victim),
        }
    }

    /// The least time for which the rates are watched. A lost worker's jobs only return when their leases end.
    fn aftermath(self) -> Duration {
        match self {
            Self::Killed(Application::Worker) | Self::Hung(Application::Worker) => PAST_LEASE,
            _ => Duration::ZERO,
        }
    }
}

pub(super) fn checks() -> Vec<Check> {
    use Application::{Consumer, Member, Producer, Transactions, Worker};

    let named = [
        ("member-killed", Mishap::Killed(Member), TAKEOVER_BUDGET),
        ("member-killed-twice", Mishap::KilledTwice(Member, PAST_SUSPECTS), TAKEOVER_BUDGET),
        ("member-killed-in-batch", Mishap::KilledTwice(Member, Duration::ZERO), ISOLATION_BUDGET),
        ("member-hung", Mishap::Hung(Member), TAKEOVER_BUDGET),
        ("member-frozen", Mishap::Frozen(Member, PAST_SESSION), BUDGET),
        ("member-cut-off", Mishap::CutOff(Member, PAST_SESSION), BUDGET),
        ("worker-killed", Mishap::Killed(Worker), BUDGET),
        ("worker-hung", Mishap::Hung(Worker), BUDGET),
        ("worker-frozen", Mishap::Frozen(Worker, PAST_LEASE), BUDGET),
        ("worker-cut-off", Mishap::CutOff(Worker, PAST_LEASE), BUDGET),
        ("consumer-frozen", Mishap::Frozen(Consumer, PAST_SESSION), BUDGET),
        ("producer-cut-off", Mishap::CutOff(Producer, PAST_LEASE), BUDGET),
        ("transaction-killed", Mishap::Killed(Transactions), BUDGET),
        ("long-outage", Mishap::Cluster(Kind::PowerLoss(Victim::All), PAST_LEASE), BUDGET),
    ];
    let ordinary = cluster_faults().into_iter().map(|kind| (kind.name(), Mishap::Cluster(kind, SHORT), BUDGET));
    let check = |(name, mishap, budget)| Check::new(name, move |seed| simulate(|| measure(seed, mishap, budget)));
    named.into_iter().chain(ordinary).map(check).collect()
}

/// Each node leads a partition, so any victim matters.
fn cluster_faults() -> Vec<Kind> {
    let node = MachineId(1);
    let peer = MachineId(2);
    vec![
        Kind::Kill(Victim::Node(node)),
        Kind::Kill(Victim::All),
        Kind::Restart(node),
        Kind::PowerLoss(Victim::Node(node)),
        Kind::DamagingPowerLoss(Victim::Node(node)),
        Kind::Freeze(Victim::Node(node)),
        Kind::Clock(node, 3_600_000),
        Kind::Cut(node, peer, true),
        Kind::Cut(node, peer, false),
        Kind::Isolate(node),
        Kind::LossyLink(node, peer),
        Kind::SlowLink(node, peer),
        Kind::Reset(node, peer),
        Kind::NewAddresses(Victim::Node(node)),
        Kind::SlowDisk(node),
        Kind::SlowNode(node),
        Kind::SyncError(node),
        Kind::FullDisk(node, 0),
        Kind::ReadErrors(node),
        Kind::Rot(node),
        Kind::Block(node, BlockFault::Stale),
        Kind::LostState(node),
        Kind::LostDisk(node),
        Kind::Restore(node),
        Kind::Move(0),
        Kind::Bucket(BucketFault::Outage(None)),
    ]
}

fn measure(seed: u64, mishap: Mishap, budget: f64) -> Figures {
    // A client's fault concerns no other application, and leaving those out saves time.
    let applications = mishap.victim().map_or(Application::ALL.to_vec(), |victim| vec![Application::Producer, victim]);
    let cluster = Cluster::new(seed, 3);
    if let Mishap::Cluster(Kind::Bucket(_), _) = mishap {
        cluster.attach_bucket();
    }

    let mut trial = Trial::start(cluster, &applications)?;
    trial.suffer(mishap)?;

    let (time, slowest) = trial.recover(mishap.aftermath())?;
    let what = slowest.map_or("no rate is low".to_owned(), |slowest| format!("the last rate to return: {slowest:?}"));
    Ok(vec![Figure::new(what, time.as_secs_f64(), "s", AtMost(budget))])
}

/// Allows for one piece of work that ends just outside the window.
fn is_low(application: Application, rate: f64, earlier_rate: f64) -> bool {
    rate + application.piece_of_work() / WINDOW.as_secs_f64() < SHARE * earlier_rate
}

struct Trial {
    cluster: &'static mut Cluster,
    meters: BTreeMap<Application, Meter>,
    earlier_rates: BTreeMap<Application, f64>,
}

impl Trial {
    fn start(cluster: &'static mut Cluster, applications: &[Application]) -> anyhow::Result<Self> {
        cluster.start()?;
        cluster.create_topic(TOPIC, PARTITIONS)?;
        cluster.create_topic(LEDGER, 1)?;
        cluster.world.network.set_round_trips(ROUND_TRIPS);

        let mut trial = Self { cluster, meters: BTreeMap::new(), earlier_rates: BTreeMap::new() };
        for application in applications {
            trial.launch(*application);
        }
        trial.cluster.until("all applications work", |_| trial.meters.values().all(|meter| meter.total() > 0))?;
        trial.cluster.run_for(WARM_UP + WINDOW);

        trial.earlier_rates = trial.rates();
        let would_show_a_stall = trial.earlier_rates.iter().all(|(application, rate)| is_low(*application, 0.0, *rate));
        ensure!(would_show_a_stall, "stalled: {:?}", trial.earlier_rates);
        Ok(trial)
    }

    /// Starts a process, and returns its predecessor, which runs no more.
    fn launch(&mut self, application: Application) -> Option<Process> {
        let meter = self.meters.entry(application).or_default().clone();
        let process = Process::default();
        process.tasks.spawn(application.run(self.cluster.workload.clone(), meter));
        self.cluster.processes.insert(application.machine_id(), process)
    }

    fn rates(&self) -> BTreeMap<Application, f64> {
        let rates = self.meters.iter().map(|(application, meter)| (*application, meter.rate(WINDOW))).collect();
        tracing::debug!("rates: {rates:.1?}");
        rates
    }

    /// Returns when the mishap has ended.
    fn suffer(&mut self, mishap: Mishap) -> anyhow::Result<()> {
        match mishap {
            Mishap::Cluster(kind, lasts) => self.inject(kind, lasts)?,
            Mishap::Killed(victim) => drop(self.launch(victim)),
            Mishap::KilledTwice(victim, pause) => {
                drop(self.launch(victim));
                self.recover(Duration::ZERO)?;
                self.cluster.run_for(pause);
                drop(self.launch(victim));
            }
            Mishap::Hung(victim) => std::mem::forget(self.launch(victim)),
            Mishap::Frozen(victim, lasts) => {
                let process =
                    self.cluster.processes.get_mut(&victim.machine_id()).context("the victim does not run")?;
                process.frozen_until = self.cluster.world.now() + lasts;
                self.cluster.run_for(lasts);
            }
            Mishap::CutOff(victim, lasts) => {
                self.cluster.world.network.cut_off(victim.machine_id(), true);
                self.cluster.run_for(lasts);
                self.cluster.world.network.cut_off(victim.machine_id(), false);
            }
        }
        tracing::debug!("the fault has ended");
        Ok(())
    }

    fn inject(&mut self, kind: Kind, lasts: Duration) -> anyhow::Result<()> {
        if let Kind::Restore(node) = kind {
            self.inject(Kind::Copy(node), lasts)?;
        }

        let cluster = &mut *self.cluster;
        let fault = Fault { at: Duration::ZERO, lasts, kind };
        cluster.until("the fault can begin", |world| fault.is_due(world))?;

        let mut injector = FaultInjector::default();
        let hit = injector.begin(&mut cluster.world, &cluster.workload, &mut cluster.rng, fault);
        ensure!(!hit.is_empty(), "the fault did not apply");

        // These faults are over as soon as they have happened.
        if !matches!(kind, Kind::Reset(..) | Kind::Move(_)) {
            cluster.run_for(lasts);
        }
        injector.end_due(&mut cluster.world, Duration::MAX);
        Ok(())
    }

    /// Returns the time after which no window with a low rate begins, and the application that had the last one.
    fn recover(&mut self, aftermath: Duration) -> anyhow::Result<(Duration, Option<Application>)> {
        let mut elapsed = Duration::ZERO;
        let mut ready_after = Duration::ZERO;
        let mut recovered_after = Duration::ZERO;
        let mut slowest = None;
        while elapsed < aftermath.max(recovered_after.max(ready_after) + HOLD) && recovered_after < GIVE_UP_AFTER {
            self.cluster.restart_exited();
            self.cluster.run_for(SAMPLE_INTERVAL);
            elapsed += SAMPLE_INTERVAL;

            if !self.cluster.world.machines.iter().all(Machine::is_ready) {
                ensure!(elapsed < GIVE_UP_AFTER, "a node is not ready after {GIVE_UP_AFTER:?}");
                ready_after = elapsed;
            }

            let low = self.rates().into_iter().find(|(it, rate)| is_low(*it, *rate, self.earlier_rates[it]));
            if let Some((application, _)) = low
                && let Some(window_start) = elapsed.checked_sub(WINDOW)
            {
                recovered_after = window_start + SAMPLE_INTERVAL;
                slowest = Some(application);
            }
        }
        Ok((recovered_after, slowest))
    }
}

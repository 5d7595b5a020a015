//! The parts of a run that only remote storage needs.

use std::time::Duration;

use busbar_machine::catalog::{Command, Reconfiguration, Topic, TopicConfig};

use super::{HEAL_LIMIT, Run};
use crate::{
    faults::add_bucket_faults,
    machine::Machine,
    outcome::Failure,
    remote::{RemoteLoad, SimBucket, Subject},
    rng::SimRng,
    rounds::Round,
    workload::{self, Target},
};

/// The delay between two attempts to turn remote storage on.
const ENABLE_INTERVAL: Duration = Duration::from_millis(300);
/// By then a request that began under a fault has timed out, and its failure is forgotten.
const QUIET: Duration = Duration::from_secs(4);

impl Run {
    /// Gives all nodes the bucket before they start, and plans its faults.
    pub(super) fn attach_bucket(&mut self, rounds: &mut [Round], rng: &mut SimRng) {
        let Some((load, bucket)) = self.workload.load.remote.zip(self.workload.bucket.as_ref()) else { return };
        self.timeline.note(format!("{load:?}"));
        for machine in &mut self.world.machines {
            load.configure(machine.config_mut());
            machine.buckets = bucket.access(machine.machine_id);
        }
        let nodes = self.world.machines.len() as u8;
        let partitions = self.workload.load.partitions;
        for round in rounds {
            add_bucket_faults(&mut round.plan, rng, round.fault_phase, nodes, partitions);
        }
        if load.has_small_bounds {
            busbar_planted::shrink_bounds();
        }
    }

    /// Turns remote storage on when that is due, and checks the bucket's invariants.
    pub(super) fn check_bucket(&mut self) -> Result<(), Failure> {
        let Some((load, bucket)) = self.workload.load.remote.zip(self.workload.bucket.clone()) else { return Ok(()) };
        if self.enable_remote_at.is_some() {
            self.watch_topics(&bucket);
        }
        if self.enable_remote_at.is_some_and(|at| at <= self.world.now()) {
            self.enable_remote_at = (!self.enable_remote(load)).then(|| self.world.now() + ENABLE_INTERVAL);
        }
        bucket.apply_due();
        bucket.audit().check(&self.world.machines).map_err(Failure::Invariant)
    }

    /// Audits the topics before they get remote storage, because they start with a backup.
    fn watch_topics(&self, bucket: &SimBucket) {
        for node in self.world.machines.iter().filter_map(Machine::node) {
            for Target { name, number } in self.workload.load.remote_topics() {
                let found = node.broker().catalog().read(|it| it.topics().by_name(name).map(|it| (it.id, it.config)));
                let Some((id, config)) = found else { continue };
                let expires = config.retention_bytes.or(config.retention_ms).is_some();
                bucket.audit().watch(id, Subject { number, is_compacted: config.cleanup.compacts(), expires });
            }
        }
    }

    /// Has a random node reconfigure the topics. Returns whether it knows that all have remote storage.
    fn enable_remote(&mut self, load: RemoteLoad) -> bool {
        let machine = self.rng.pick(&self.world.machines);
        let Some(node) = machine.node() else { return false };
        let mut is_done = true;
        for target in self.workload.load.remote_topics() {
            let topic = node.broker().catalog().read(|catalog| catalog.topics().by_name(target.name).cloned());
            let Some(topic) = topic else { return false };
            if !topic.config.remote.has_remote_storage() {
                let config = TopicConfig { remote: load.topic_config(), ..topic.config };
                reconfigure(machine, topic, config, self.rng.clone().draw());
                is_done = false;
            }
        }
        is_done
    }

    /// With nothing written, the bucket must catch up and become tidy. Then all its earlier states can be judged.
    pub(super) fn verify_bucket(&mut self) -> Result<(), Failure> {
        let Some((load, bucket)) = self.workload.load.remote.zip(self.workload.bucket.clone()) else { return Ok(()) };
        let snapshots = |run: &Self| {
            let snapshots = std::mem::take(&mut bucket.audit().snapshots);
            snapshots.into_iter().try_for_each(|(manifest, partition, end, batches)| {
                let checked = workload::check_restored_states(&run.workload, partition, end, &batches);
                checked
                    .map_err(|text| Failure::Invariant(format!("manifest {manifest}, partition {partition}: {text}")))
            })
        };
        snapshots(self)?;
        self.until(HEAL_LIMIT, "remote storage is turned on", |run| run.enable_remote_at.is_none())?;
        let quiet = self.world.now() + QUIET;
        self.until(HEAL_LIMIT, "late writes arrive", |run| run.world.now() >= quiet && !bucket.has_late_writes())?;
        let settled = |run: &Self| bucket.audit().check_settled(&run.world.machines);
        match self.until(HEAL_LIMIT + 2 * load.erase_within, "the bucket settles", |run| settled(run).is_ok()) {
            Ok(()) => self.timeline.note("the bucket has settled"),
            Err(failure) => {
                settled(self).err().into_iter().for_each(|error| self.timeline.note(format!("{error:#}")));
                return Err(failure);
            }
        }
        snapshots(self)
    }
}

fn reconfigure(machine: &Machine, topic: Topic, config: TopicConfig, number: u64) {
    let Some(broker) = machine.node().map(|node| node.broker().clone()) else { return };
    let name = topic.name.to_string();
    let after_changes = topic.changes.count();
    let properties = topic.properties;
    let wanted = Reconfiguration { name, id: topic.id, number, after_changes, config, properties };
    machine.spawn(async move {
        if let Err(refusal) = broker.catalog().submit(Command::ReconfigureTopic(wanted)).await {
            tracing::debug!(%refusal, "remote storage can't be turned on yet");
        }
    });
}

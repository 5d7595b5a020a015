//! How some runs with remote storage end, under further faults: all disks are lost and a new cluster restores the topics,
//! or the topics are deleted.
//!
//! Invariant: a restore changes nothing in the first cluster's directory.

use std::{collections::BTreeMap, ops::Range, time::Duration};

use busbar_broker::config::Millis;
use busbar_storage::sim::Loss;

use super::{CHECK_INTERVAL, HEAL_LIMIT, Options, Run, result_of};
use crate::{
    machine::Machine,
    net::MachineId,
    outcome::Failure,
    remote::{BucketFault, RemoteLoad, SimBucket},
    replicas,
    workload::{self, Workload},
};

const RESTORE_PERCENT: u64 = 40;
/// The share of new clusters with a bucket of their own. The others append the records to their logs.
const OWN_BUCKET_PERCENT: u64 = 70;
const FAULTS: Range<u64> = 0..8;
const FAULT_MS: Range<u64> = 100..2_000;
const BUCKET_FAULTS: [BucketFault; 5] = [
    BucketFault::Outage(None),
    BucketFault::Hang,
    BucketFault::LostResponses,
    BucketFault::LateWrites,
    BucketFault::PartialDeletes,
];

impl Run {
    /// This comes last. The invariants know only the first cluster, and are no longer checked.
    pub(super) fn end_remote(&mut self, options: &Options, is_damaged: bool) -> Result<(), Failure> {
        let Some((load, bucket)) = self.workload.load.remote.zip(self.workload.bucket.clone()) else { return Ok(()) };
        if self.rng.percent(RESTORE_PERCENT) {
            self.restore_elsewhere(options, load, bucket)
        } else if is_damaged || options.is_on_kubernetes {
            // The last checks of those runs leave no working cluster.
            Ok(())
        } else {
            self.delete_topics(&bucket)
        }
    }

    fn delete_topics(&mut self, bucket: &SimBucket) -> Result<(), Failure> {
        self.timeline.note("the topics are deleted");
        bucket.audit().unwatch_all();
        self.world.clients.spawn(workload::delete_topics(self.workload.clone()));
        self.disturb(bucket);
        self.await_unchecked("the deleted topics leave the bucket", |_| !bucket.has_topics())?;
        bucket.audit().count("deletions-of-topics");
        Ok(())
    }

    fn restore_elsewhere(&mut self, options: &Options, load: RemoteLoad, bucket: SimBucket) -> Result<(), Failure> {
        let has_bucket = self.rng.percent(OWN_BUCKET_PERCENT);
        self.timeline.note(format!("a new cluster restores the topics; it has a bucket: {has_bucket}"));
        self.replace_cluster(options, &bucket, has_bucket.then_some(load));
        let workload = self.workload.for_new_cluster();
        let restoring = self.world.clients.spawn(workload::restore(workload.clone()));
        self.await_unchecked("the new cluster is ready", |run| run.world.machines.iter().all(Machine::is_ready))?;
        self.disturb(&bucket);
        self.await_unchecked("the topics are restored", |_| restoring.is_finished())?;
        let complete_until_ms = result_of(restoring)?;
        self.read_restored(&workload, &bucket, complete_until_ms)?;
        bucket.audit().count(if has_bucket { "restores" } else { "restores-into-logs" });
        if has_bucket {
            self.await_unchecked("the source's objects are copied", |run| is_independent(&run.world.machines))?;
            bucket.delete_source();
            // A restart empties the caches. By then all that is acknowledged is on disk.
            self.pass(Duration::from_secs(2));
            for machine in &mut self.world.machines {
                machine.crash(Loss::None);
                machine.start();
            }
            self.read_restored(&workload, &bucket, complete_until_ms)?;
        }
        self.finish_restored_scheduled(&workload)?;
        bucket.audit().take_violation().map_err(Failure::Invariant)
    }

    fn replace_cluster(&mut self, options: &Options, bucket: &SimBucket, load: Option<RemoteLoad>) {
        self.world.machines.iter_mut().for_each(|machine| machine.crash(Loss::All));
        self.pass(Duration::from_secs(1));
        bucket.apply_due();
        bucket.audit().freeze_source();
        let ids: Vec<MachineId> = self.world.machines.iter().map(|machine| machine.machine_id).collect();
        for machine in &mut self.world.machines {
            machine.disk.lose_all();
            let disk = machine.disk.clone();
            let network = self.world.network.clone();
            *machine = Machine::new(machine.machine_id, &ids, options.length.job_intervals(), disk, network);
            machine.buckets = bucket.access(machine.machine_id);
            load.iter().for_each(|load| load.configure(machine.config_mut()));
            if options.load.has_scheduled {
                // The run skips days so that the waiting records become due, and a node delays such a step.
                machine.config_mut().clock.step_delay_ms = Millis::new(1_000);
            }
            machine.start();
        }
        self.workload.update_nodes(&self.world.machines);
    }

    fn disturb(&mut self, bucket: &SimBucket) {
        for _ in 0..self.rng.within(FAULTS) {
            let pause = self.rng.ms(FAULT_MS) / 4;
            let lasts = self.rng.ms(FAULT_MS);
            self.pass(pause);
            if self.rng.percent(50) {
                let fault = *self.rng.pick(&BUCKET_FAULTS);
                self.timeline.note(format!("{} for {lasts:?}", fault.name()));
                bucket.disturb(fault, lasts);
                continue;
            }
            let machine_id = self.rng.pick(&self.world.machines).machine_id;
            self.timeline.note(format!("node {} is killed for {lasts:?}", machine_id.0));
            self.world.machine(machine_id).crash(Loss::None);
            // As in the first cluster, a topic that acknowledges from memory needs time between two crashes.
            self.pass(if self.workload.load.is_lazy() { lasts + Duration::from_secs(4) } else { lasts });
            self.world.machine(machine_id).start();
        }
    }

    fn read_restored(
        &mut self,
        workload: &Workload,
        bucket: &SimBucket,
        complete_until_ms: i64,
    ) -> Result<(), Failure> {
        // A node reports the offsets of a partition some time after they have changed.
        self.pass(Duration::from_secs(6));
        let reading =
            self.world.clients.spawn(workload::check_restored(workload.clone(), bucket.clone(), complete_until_ms));
        self.await_unchecked("the restored topics are read", |_| reading.is_finished())?;
        result_of(reading)?.map_err(|error| Failure::Invariant(format!("{error:#}")))
    }

    /// Like [`Self::until`], without the invariants.
    pub(super) fn await_unchecked(&mut self, what: &str, condition: impl Fn(&Self) -> bool) -> Result<(), Failure> {
        let end = self.world.now() + 2 * HEAL_LIMIT;
        while !condition(self) {
            if self.world.now() > end {
                return Err(Failure::Liveness(format!(
                    "{what}: not in time{}",
                    replicas::describe(&self.world.machines)
                )));
            }
            self.pass(CHECK_INTERVAL);
        }
        Ok(())
    }

    fn pass(&mut self, time: Duration) {
        let end = self.world.now() + time;
        while self.world.now() < end {
            self.world.step(end);
        }
    }
}

/// Whether each leader has a manifest that needs nothing of the source.
fn is_independent(machines: &[Machine]) -> bool {
    let sets = machines.iter().filter_map(Machine::node).flat_map(|node| replicas::sets(&node.broker().partitions()));
    let mut groups = BTreeMap::<_, bool>::new();
    for set in sets.filter(|set| set.config().remote.is_enabled) {
        let is_empty = set.bounds().iter().all(|(_, start, end)| start == end);
        let is_copied = set.remote().status.lock().bytes > 0 && !set.remote().reads_source(&set.config());
        *groups.entry(set.group_id()).or_default() |= is_empty || is_copied;
    }
    groups.into_values().all(|is_independent| is_independent)
}

//! Consumer group members. Each acknowledges and commits what it reads, and is periodically replaced: after a clean
//! close, after a crash, or while it is disconnected. A disconnected member still believes that it owns its partitions,
//! and acts on that when it reconnects.

use std::{collections::BTreeMap, time::Duration};

use busbar_checker::{Kind, Op};
use busbar_client::{DeadLetterPolicy, GroupConsumer, Received, StartAt};
use tokio::time::{Instant, timeout};

use super::{TOPIC, Workload, sends::value_of};
use crate::{net::MachineId, rng::SimRng};

/// The group.
const GROUP: &str = "readers";
/// The records that a member reads before it is replaced.
const LIFETIME_RECORDS: std::ops::Range<u64> = 50..500;
/// The session timeout.
const SESSION: Duration = Duration::from_secs(2);
const COMMIT_EVERY: Duration = Duration::from_millis(500);
/// After this time, the outcome of a commit is unknown.
const COMMIT_LIMIT: Duration = Duration::from_secs(5);
/// How long a replaced member stays disconnected, in milliseconds.
const LOST_MS: std::ops::Range<u64> = 200..5_000;

struct Member {
    workload: Workload,
    process: u32,
    machine_id: MachineId,
    consumer: GroupConsumer,
    /// By partition: the claim, and the offset after the last acknowledged record.
    held: BTreeMap<u32, (u64, u64)>,
    /// The value of `held` at the last commit.
    committed: BTreeMap<u32, (u64, u64)>,
    commit_at: Instant,
}

/// Runs one member after another.
pub(super) async fn run(workload: Workload, number: u32) {
    let mut rng = workload.rng();
    // A named member takes over its predecessor's partitions at once.
    let name = if rng.percent(50) { format!("reader-{number}") } else { String::new() };
    while !workload.stop.is_cancelled() {
        match Member::join(&workload, &name).await {
            Some(mut member) => {
                let ended = member.work(rng.within(LIFETIME_RECORDS)).await.is_none();
                match rng.within(0..3) {
                    _ if ended => tokio::time::sleep(rng.ms(50..500)).await,
                    0 => drop(member.consumer.close().await),
                    1 => drop(member),
                    _ => drop(tokio::spawn(member.disconnect(rng.split()))),
                }
            }
            None => tokio::time::sleep(rng.ms(50..500)).await,
        }
    }
}

impl Member {
    async fn join(workload: &Workload, name: &str) -> Option<Self> {
        let process = workload.next_process();
        let machine_id = MachineId::of_client(process);
        let group = workload.client_at(machine_id).await.group(GROUP).topics([TOPIC]).member_name(name);
        let group = group.from(StartAt::Earliest).session_timeout(SESSION).dead_letter(DeadLetterPolicy::Off);
        let consumer = group.build().await.ok()?;
        let held = BTreeMap::new();
        let committed = BTreeMap::new();
        let commit_at = Instant::now() + COMMIT_EVERY;
        Some(Self { workload: workload.clone(), process, machine_id, consumer, held, committed, commit_at })
    }

    /// Reads this many records. Returns `None` if the member cannot continue.
    async fn work(&mut self, records: u64) -> Option<()> {
        let mut read = 0;
        while read < records {
            let stop = self.workload.stop.clone();
            let has_uncommitted = self.held != self.committed;
            tokio::select! {
                biased;
                () = stop.cancelled() => return Some(()),
                record = self.consumer.next() => {
                    self.take(record.ok()??)?;
                    read += 1;
                }
                () = tokio::time::sleep_until(self.commit_at), if has_uncommitted => {}
            }
            if self.held != self.committed && Instant::now() >= self.commit_at {
                self.commit().await;
                self.commit_at = Instant::now() + COMMIT_EVERY;
            }
        }
        Some(())
    }

    /// Records and acknowledges a delivery. A late ack ends the member, because its assignment is then uncertain.
    fn take(&mut self, record: Received) -> Option<()> {
        let partition = record.partition();
        let offset = record.offset();
        let claim = record.claim();
        if self.held.get(&partition).is_none_or(|(held, _)| *held != claim) {
            let consumer = &self.consumer;
            self.held.retain(|partition, (claim, _)| consumer.claim_of(TOPIC, *partition) == Some(*claim));
            self.held.insert(partition, (claim, offset));
            let keys = self.held.iter().map(|(partition, (claim, _))| (Workload::key(*partition), *claim)).collect();
            self.workload.history.note(self.process, Kind::Ok, Op::Assign { group: Some(GROUP.into()), keys });
        }
        self.workload.history.note_poll(self.process, partition, offset, value_of(&record));
        record.ack().ok()?;
        self.held.insert(partition, (claim, offset + 1));
        Some(())
    }

    /// Commits the acknowledged records. The commit succeeded for a partition that is still held under the same claim;
    /// for any other the outcome is unknown.
    async fn commit(&mut self) {
        let op = |partition: u32, offset, generation| Op::Commit { key: Workload::key(partition), offset, generation };
        for (partition, (claim, next)) in &self.held {
            self.workload.history.note(self.process, Kind::Invoke, op(*partition, *next, *claim));
        }
        let committed = matches!(timeout(COMMIT_LIMIT, self.consumer.commit()).await, Ok(Ok(())));
        for (partition, (claim, next)) in &self.held {
            let is_held = committed && self.consumer.claim_of(TOPIC, *partition) == Some(*claim);
            let kind = if is_held { Kind::Ok } else { Kind::Info };
            self.workload.history.note(self.process, kind, op(*partition, *next, *claim));
        }
        if committed {
            self.committed = self.held.clone();
        }
    }

    /// Disconnects, keeps processing buffered records, and reconnects after a delay.
    async fn disconnect(mut self, mut rng: SimRng) {
        self.workload.network.cut_off(self.machine_id, true);
        let lost = timeout(rng.ms(LOST_MS), self.work(u64::MAX)).await;
        self.workload.network.cut_off(self.machine_id, false);
        if lost.is_err() {
            // Long enough to learn that it has been replaced.
            let _ = timeout(SESSION * 2, self.work(u64::MAX)).await;
        }
    }
}

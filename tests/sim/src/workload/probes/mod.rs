//! The clients that test availability. A probe is configured with the address of one node, repeats a few operations,
//! and retries each until its time limit.

mod kafka;
mod native;

use std::{collections::BTreeSet, ops::Range, sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio::time::sleep;

use self::{kafka::KafkaProbe, native::NativeProbe};
use super::{Workload, kafka::BACKOFF};
use crate::os;

/// The delay between two operations.
const PAUSE_MS: Range<u64> = 100..2_000;

#[derive(Clone, Copy, Debug)]
enum Operation {
    /// Stores a record in the partition.
    Publish(u32),
    /// Reads the partition up to that record.
    Read(u32),
    /// Commits as the member of a group, which the first one joins.
    Commit,
    CreateTopic,
    DeleteTopic,
}

impl Operation {
    fn subject(self) -> Subject {
        match self {
            Self::Publish(partition) | Self::Read(partition) => Subject::Partition(partition),
            Self::Commit => Subject::Groups,
            Self::CreateTopic | Self::DeleteTopic => Subject::Catalog,
        }
    }
}

/// The quorum that an operation needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Subject {
    /// That of the catalog.
    Catalog,
    /// That of the consumer groups' shard.
    Groups,
    /// That of a partition of the main topic.
    Partition(u32),
}

/// What the probes may expect. A further fault changes it while they run.
#[derive(Debug, Default)]
pub struct Promise {
    /// No operation starts after this time.
    pub until: Duration,
    /// The time limit of an operation, with its retries.
    pub limit: Duration,
    /// The limit counts from this time at the earliest.
    pub last_fault: Duration,
    /// What has lost its quorum, and need not work.
    pub lost: BTreeSet<Subject>,
}

impl Promise {
    fn time_left(&self, start: Duration) -> Duration {
        (start.max(self.last_fault) + self.limit).saturating_sub(os::elapsed())
    }
}

/// A client of one protocol.
trait Protocol: Send {
    const NAME: &'static str;

    /// Tries an operation once. `name` is that of the probe's group or topic.
    fn attempt(&mut self, operation: Operation, name: &str) -> impl Future<Output = anyhow::Result<()>> + Send;
}

/// The probes of one node.
pub struct Probes {
    /// The run's workload.
    pub workload: Workload,
    /// The node's client address.
    pub server: String,
    /// What must work, and how soon.
    pub promise: Arc<Mutex<Promise>>,
}

impl Probes {
    /// Runs each operation in both protocols, and returns how long each took.
    ///
    /// # Errors
    /// The first operation that has exceeded the limit.
    pub async fn run(self) -> Result<Vec<Duration>, String> {
        let mut scripts = vec![[Operation::Commit; 2], [Operation::CreateTopic, Operation::DeleteTopic]];
        // The first partitions are all in different Raft groups.
        for partition in 0..self.workload.load.raft_groups {
            scripts.push([Operation::Publish(partition), Operation::Read(partition)]);
        }
        let mut probes: Vec<futures::future::BoxFuture<'_, Result<Vec<Duration>, String>>> = Vec::new();
        for script in scripts {
            probes.push(Box::pin(self.repeat(NativeProbe::new(&self.workload, &self.server), script)));
            probes.push(Box::pin(self.repeat(KafkaProbe::new(&self.workload, &self.server), script)));
        }
        Ok(futures::future::try_join_all(probes).await?.concat())
    }

    fn is_excused(&self, operation: Operation) -> bool {
        self.promise.lock().lost.contains(&operation.subject())
    }

    async fn until_late_or_excused(&self, start: Duration, operation: Operation) {
        loop {
            let left = self.promise.lock().time_left(start);
            if left.is_zero() || self.is_excused(operation) {
                return;
            }
            sleep(left.min(Duration::from_secs(1))).await;
        }
    }

    async fn repeat<P: Protocol>(&self, mut client: P, script: [Operation; 2]) -> Result<Vec<Duration>, String> {
        let mut rng = self.workload.rng();
        let mut times = Vec::new();
        loop {
            let name = format!("probe-{:x}", rng.draw());
            for operation in script {
                let start = os::elapsed();
                let mut last_error = "none".to_owned();
                let is_over = start > self.promise.lock().until;
                if is_over || self.is_excused(operation) {
                    return Ok(times);
                }
                let attempts = async {
                    while let Err(error) = client.attempt(operation, &name).await {
                        last_error = format!("{error:#}, at {:?}", os::elapsed());
                        tracing::debug!("{} {operation:?} through {}: {last_error}", P::NAME, self.server);
                        sleep(BACKOFF).await;
                    }
                };
                let is_done = tokio::select! {
                    biased;
                    () = attempts => true,
                    () = self.until_late_or_excused(start, operation) => false,
                };
                if self.is_excused(operation) {
                    return Ok(times);
                }
                if !is_done {
                    let protocol = P::NAME;
                    let server = &self.server;
                    let limit = self.promise.lock().limit;
                    return Err(format!(
                        "{protocol} {operation:?} through {server}: not within {limit:?}; last error: {last_error}"
                    ));
                }
                times.push(os::elapsed() - start);
                sleep(rng.ms(PAUSE_MS)).await;
            }
        }
    }
}

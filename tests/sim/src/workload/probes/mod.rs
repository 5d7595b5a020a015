//! The clients that test availability. A probe is configured with the address of one node, repeats a few operations,
//! and retries each until its time limit.

mod kafka;
mod native;

use std::{ops::Range, time::Duration};

use tokio::time::{sleep, timeout};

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
    /// No operation starts after this time.
    pub until: Duration,
    /// The time limit of an operation, with its retries.
    pub limit: Duration,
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

    async fn repeat<P: Protocol>(&self, mut client: P, script: [Operation; 2]) -> Result<Vec<Duration>, String> {
        let (mut rng, mut times) = (self.workload.rng(), Vec::new());
        loop {
            let name = format!("probe-{:x}", rng.draw());
            for operation in script {
                let (start, mut last_error) = (os::elapsed(), "none".to_owned());
                if start > self.until {
                    return Ok(times);
                }
                let attempts = async {
                    while let Err(error) = client.attempt(operation, &name).await {
                        last_error = format!("{error:#}, at {:?}", os::elapsed());
                        tracing::debug!("{} {operation:?} through {}: {last_error}", P::NAME, self.server);
                        sleep(BACKOFF).await;
                    }
                };
                if timeout(self.limit, attempts).await.is_err() {
                    let (protocol, Self { server, limit, .. }) = (P::NAME, self);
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

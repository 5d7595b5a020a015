//! Consumer group members that join and leave; some close gracefully and some just disappear. Each records its claims,
//! the records that it reads, and its commits.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use busbar_checker::{Key, Kind, Op};
use busbar_client::{GroupConsumer, Received};
use tokio::time::{Instant, sleep, timeout};

use super::{TOPIC, clients::BusbarClients, clients::decode};
use crate::{load::Stop, recorder::Recorder};

pub(super) const GROUP: &str = "chaos";
/// The session timeout, after which a member that disappeared is removed.
const SESSION: Duration = Duration::from_secs(6);
/// The lifetime of the first member. The others live for multiples of it, so that they leave at different times.
const LIFETIME: Duration = Duration::from_secs(11);
const COMMIT_EVERY: Duration = Duration::from_millis(500);
/// After this timeout the outcome of a commit is unknown.
const COMMIT_LIMIT: Duration = Duration::from_secs(5);
const POLL_RECORDS_MAX: usize = 64;
/// Delay before another attempt to join.
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// Runs one member after another until `stop`.
pub(super) async fn run(
    clients: BusbarClients,
    number: usize,
    recorder: Arc<Recorder>,
    mut stop: Stop,
) -> anyhow::Result<()> {
    for round in 0.. {
        if stop.is_signalled() {
            break;
        }
        let joined = async {
            let client = clients.connect().await?;
            anyhow::Ok(client.group(GROUP).topics([TOPIC]).session_timeout(SESSION).build().await?)
        };
        let consumer = tokio::select! {
            () = stop.signalled() => break,
            joined = joined => joined,
        };
        let Ok(consumer) = consumer else {
            sleep(RETRY_DELAY).await;
            continue;
        };
        let process = recorder.process();
        let held = BTreeMap::new();
        let mut member = Member { consumer, process, recorder: recorder.clone(), held };
        let lifetime = LIFETIME * (number as u32 + 1);
        let ended = tokio::select! {
            () = stop.signalled() => true,
            () = sleep(lifetime) => false,
            // The member was removed from the group or can't read a partition: replace it.
            _ = member.work() => false,
        };
        if ended || round % 2 == 0 {
            // Records that it could not commit are redelivered.
            let _ = member.consumer.close().await;
        }
    }
    Ok(())
}

struct Member {
    consumer: GroupConsumer,
    process: u32,
    recorder: Arc<Recorder>,
    /// For each partition that it has read: the claim, and the offset after the last acknowledged record.
    held: BTreeMap<u32, (u64, u64)>,
}

impl Member {
    /// Consumes and commits until a permanent error.
    async fn work(&mut self) -> anyhow::Result<()> {
        let mut commit_at = Instant::now() + COMMIT_EVERY;
        loop {
            tokio::select! {
                record = self.consumer.next() => {
                    let Some(record) = record? else { return Ok(()) };
                    let mut records = vec![record];
                    while records.len() < POLL_RECORDS_MAX
                        && let Ok(Some(record)) = self.consumer.try_next()
                    {
                        records.push(record);
                    }
                    records.into_iter().try_for_each(|record| self.take(record))?;
                }
                () = tokio::time::sleep_until(commit_at) => {}
            }
            if Instant::now() >= commit_at {
                self.commit().await;
                commit_at = Instant::now() + COMMIT_EVERY;
            }
        }
    }

    /// Records and acknowledges one record. A late acknowledgement stops the member, because its view of its claims is
    /// stale.
    fn take(&mut self, record: Received) -> anyhow::Result<()> {
        let read = decode(&record);
        let claim = record.claim();
        if self.held.get(&read.partition).is_none_or(|(held, _)| *held != claim) {
            let consumer = &self.consumer;
            self.held.retain(|partition, (claim, _)| consumer.claim_of(TOPIC, *partition) == Some(*claim));
            self.held.insert(read.partition, (claim, read.offset));
            let keys = self.held.iter().map(|(partition, (claim, _))| (Key::new(TOPIC, *partition), *claim)).collect();
            self.recorder.record(self.process, Kind::Ok, Op::Assign { group: Some(GROUP.into()), keys });
        }
        let key = Key::new(TOPIC, read.partition);
        let records = vec![(read.offset, read.value)];
        self.recorder.record(self.process, Kind::Ok, Op::Poll { key, records, watermark: None });
        record.ack()?;
        self.held.insert(read.partition, (claim, read.offset + 1));
        Ok(())
    }

    /// Commits the acknowledged offsets. The commit of a partition succeeded if the member still has the same claim
    /// afterwards. Otherwise its outcome is unknown.
    async fn commit(&self) {
        let op =
            |partition: u32, offset, generation| Op::Commit { key: Key::new(TOPIC, partition), offset, generation };
        for (partition, (claim, next)) in &self.held {
            self.recorder.record(self.process, Kind::Invoke, op(*partition, *next, *claim));
        }
        let committed = matches!(timeout(COMMIT_LIMIT, self.consumer.commit()).await, Ok(Ok(())));
        for (partition, (claim, next)) in &self.held {
            let is_held = committed && self.consumer.claim_of(TOPIC, *partition) == Some(*claim);
            let kind = if is_held { Kind::Ok } else { Kind::Info };
            self.recorder.record(self.process, kind, op(*partition, *next, *claim));
        }
    }
}

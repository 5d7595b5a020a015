//! An in-memory broker with injectable faults, for testing that the tool's checks detect them.

use std::{
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::{Consumer, Message, Producer, Received, Sent, Target, TopicInfo, TopicRequest};
use crate::load::options::Durability;

/// A fault that affects one record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fault {
    /// Acknowledged and not stored.
    Lose,
    /// Stored twice.
    Double,
    /// Stored, and stored again after this delay, like a retry that was delayed in the network.
    DoubleLate(Duration),
    /// Stored after the record that follows it.
    Swap,
    /// Stored truncated.
    Cut,
    /// Rejected and not stored.
    Refuse,
    /// Stored and never acknowledged.
    Silence,
    /// Stored and acknowledged after this delay. The producer is not given partitions in this mode.
    AckLate(Duration),
    /// The send blocks for this long.
    Stall(Duration),
    /// The consumers' subscriptions end.
    EndSubscriptions,
}

/// The broker; clones share it.
#[derive(Clone)]
pub(crate) struct Loopback(Arc<Inner>);

struct Inner {
    partitions: Vec<Mutex<Vec<Bytes>>>,
    held: Mutex<Option<(usize, Bytes)>>,
    appended: Notify,
    sent: AtomicU64,
    /// The index of the affected record (from 0), and its fault.
    fault: Option<(u64, Fault)>,
    ended: AtomicU64,
}

impl Loopback {
    /// An empty topic that applies `fault.1` to record `fault.0`.
    pub(crate) fn new(partitions: usize, fault: Option<(u64, Fault)>) -> Self {
        Self(Arc::new(Inner {
            partitions: (0..partitions).map(|_| Mutex::default()).collect(),
            held: Mutex::new(None),
            appended: Notify::new(),
            sent: AtomicU64::new(0),
            fault,
            ended: AtomicU64::new(0),
        }))
    }

    /// Whether no partition holds a record.
    pub(crate) fn is_empty(&self) -> bool {
        self.0.partitions.iter().all(|partition| partition.lock().is_empty())
    }

    /// Appends a value to a partition.
    pub(crate) fn store(&self, partition: usize, value: Bytes) {
        self.0.partitions[partition].lock().push(value);
        self.0.appended.notify_waiters();
    }
}

impl Target for Loopback {
    type Producer = Loopback;
    type Consumer = Reader;

    async fn prepare(&self, _: TopicRequest) -> anyhow::Result<TopicInfo> {
        let partitions = u32::try_from(self.0.partitions.len())?;
        Ok(TopicInfo { durability: Durability::Replicated, replicas: 1, partitions })
    }

    async fn producer(&self) -> anyhow::Result<Loopback> {
        Ok(self.clone())
    }

    async fn consumer(&self, partitions: &[u32]) -> anyhow::Result<Reader> {
        let at = |&partition: &u32| (partition, self.0.partitions[partition as usize].lock().len());
        Ok(Reader { broker: self.clone(), positions: partitions.iter().map(at).collect() })
    }

    async fn discard(&self) -> anyhow::Result<()> {
        self.0.partitions.iter().for_each(|partition| partition.lock().clear());
        Ok(())
    }
}

impl Producer for Loopback {
    type Ack = Pin<Box<dyn Future<Output = Result<(), String>> + Send>>;

    async fn send(&self, message: Message) -> anyhow::Result<Sent<Self::Ack>> {
        let nth = self.0.sent.fetch_add(1, Ordering::Relaxed);
        let partition = match (message.partition, &message.key) {
            (Some(partition), _) => partition as usize,
            (None, Some(key)) => key.iter().map(|&byte| usize::from(byte)).sum::<usize>() % self.0.partitions.len(),
            // Like a client that fills one batch after another.
            (None, None) => (nth / 10) as usize % self.0.partitions.len(),
        };
        let fault = self.0.fault.filter(|(at, _)| *at == nth).map(|(_, fault)| fault);
        let mut result = Ok(());
        match fault {
            Some(Fault::Lose) => {}
            Some(Fault::Double) => {
                self.store(partition, message.value.clone());
                self.store(partition, message.value);
            }
            Some(Fault::DoubleLate(time)) => {
                self.store(partition, message.value.clone());
                let broker = self.clone();
                tokio::spawn(async move {
                    tokio::time::sleep(time).await;
                    broker.store(partition, message.value);
                });
            }
            Some(Fault::Swap) => *self.0.held.lock() = Some((partition, message.value)),
            Some(Fault::Cut) => self.store(partition, message.value.slice(..message.value.len() - 1)),
            Some(Fault::Refuse) => result = Err("refused by the loopback".to_owned()),
            Some(Fault::Stall(time)) => {
                tokio::time::sleep(time).await;
                self.store(partition, message.value);
            }
            Some(Fault::EndSubscriptions) => {
                self.0.ended.store(1, Ordering::Relaxed);
                self.store(partition, message.value);
            }
            Some(Fault::Silence | Fault::AckLate(_)) | None => {
                self.store(partition, message.value);
                let held = self.0.held.lock().take_if(|(held, _)| *held == partition);
                if let Some((partition, value)) = held {
                    self.store(partition, value);
                }
            }
        }
        let ack: Self::Ack = match fault {
            Some(Fault::Silence) => Box::pin(std::future::pending()),
            Some(Fault::AckLate(time)) => Box::pin(async move {
                tokio::time::sleep(time).await;
                result
            }),
            _ => Box::pin(async move {
                tokio::task::yield_now().await;
                result
            }),
        };
        let known = !matches!(self.0.fault, Some((_, Fault::AckLate(_))));
        Ok(Sent { partition: known.then_some(u32::try_from(partition)?), ack })
    }

    async fn flush(&self) -> anyhow::Result<()> {
        Ok(())
    }

    fn retries(&self) -> u64 {
        3
    }
}

/// Reads its partitions in turn.
pub(crate) struct Reader {
    broker: Loopback,
    positions: Vec<(u32, usize)>,
}

impl Consumer for Reader {
    async fn next(&mut self) -> anyhow::Result<Option<Received>> {
        loop {
            let appended = self.broker.0.appended.notified();
            if self.broker.0.ended.load(Ordering::Relaxed) > 0 {
                return Ok(None);
            }
            for (partition, position) in &mut self.positions {
                if let Some(value) = self.broker.0.partitions[*partition as usize].lock().get(*position) {
                    *position += 1;
                    return Ok(Some(Received { partition: *partition, value: value.clone() }));
                }
            }
            appended.await;
        }
    }
}

//! The copies for a shadow topic, to which a policy mirrors a producer's records. `send` only moves the record into a
//! bounded queue, or drops it. A task marks the copies and publishes them through a core with its own buffer, breakers
//! and connections.
//!
//! Invariants: nothing here makes `send` or `flush` wait or fail. Every copy is counted once, as stored or as dropped.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering},
};

use busbar_proto::policy::{self, Percent, PolicyRef};
use tokio::sync::{mpsc, oneshot};

use super::target::{Opener, Target};
use crate::{
    policy_effect::PolicyAction,
    producer::{ProducerBuilder, core::Core, enqueue::Enqueue, policy::EffectTotals},
    record::Record,
    runtime::task::Kind,
};

/// Names the policy and version that made a copy, as in `orders/3`.
const POLICY_HEADER: &str = "busbar-shadow-policy";
/// With these headers, a reader of the shadow topic would reply to the real requester.
pub(crate) const REPLY_HEADERS: [&str; 3] = ["busbar-reply-to", "busbar-reply-partition", "busbar-correlation-id"];

/// A shadow topic and the queue of its copies.
#[derive(Debug)]
pub(super) struct ShadowQueue {
    pub(super) target: Target,
    messages: mpsc::Sender<Message>,
    queued_bytes: AtomicUsize,
    queued_bytes_max: usize,
    totals: Arc<EffectTotals>,
}

/// A policy's shadow section, in force.
#[derive(Debug)]
pub(super) struct ShadowRule {
    pub(super) policy: PolicyRef,
    pub(super) percent: Percent,
    pub(super) queue: Arc<ShadowQueue>,
}

#[derive(Debug)]
enum Message {
    Copy(Record, Pending),
    /// Asks for a signal once the earlier copies have left the queue.
    Barrier(oneshot::Sender<()>),
}

/// A copy's space in the queue. However the copy is lost before the core accepts it, this counts it as dropped.
#[derive(Debug)]
struct Pending {
    rule: Arc<ShadowRule>,
    bytes: usize,
    is_accepted: bool,
}

impl Drop for Pending {
    fn drop(&mut self) {
        let ShadowRule { policy, queue, .. } = &*self.rule;
        queue.queued_bytes.fetch_sub(self.bytes, Ordering::Relaxed);
        if !self.is_accepted {
            queue.totals.count(&queue.target.opener.topic, policy, PolicyAction::ShadowDropped, 1);
        }
    }
}

impl ShadowRule {
    /// Queues a copy if there is space.
    pub(super) fn offer(self: Arc<Self>, mut record: Record, now_ms: i64) {
        record.timestamp_ms.get_or_insert(now_ms);
        let bytes = size_of::<Message>() + record.bytes_max();
        let queued = self.queue.queued_bytes.fetch_add(bytes, Ordering::Relaxed);
        let pending = Pending { rule: self.clone(), bytes, is_accepted: false };
        // A record may be larger than the queue.
        if queued == 0 || queued + bytes <= self.queue.queued_bytes_max {
            let _ = self.queue.messages.try_send(Message::Copy(record, pending));
        }
    }
}

impl ShadowQueue {
    /// Starts to copy records of `parent` to the topic of `builder`. The queue is as large as the parent's buffer, so
    /// that a burst which the producer accepts without waiting is not dropped at once.
    pub(super) fn start(builder: ProducerBuilder, parent: &Arc<Core>) -> Self {
        let queued_bytes_max = parent.options.buffer_bytes;
        // Unused capacity costs no memory.
        let (messages, receiver) = mpsc::channel(queued_bytes_max / size_of::<Message>());
        let target = Target::start(builder, parent);
        parent.tasks.spawn(Kind::ProducerMaintenance, run(receiver, target.opener.clone(), parent.topic.name.clone()));
        Self { target, messages, queued_bytes: AtomicUsize::new(0), queued_bytes_max, totals: parent.effects.clone() }
    }

    /// Waits until the copies so far have an outcome. Cancel safe.
    pub(super) async fn flush(&self) {
        let (signal, passed) = oneshot::channel();
        if self.messages.send(Message::Barrier(signal)).await.is_ok() {
            let _ = passed.await;
        }
        for delivery in self.target.opener.core().map(|core| core.expedite()).unwrap_or_default() {
            // The core counts the outcome.
            let _ = delivery.await;
        }
    }
}

/// Publishes the queued copies in order.
async fn run(mut messages: mpsc::Receiver<Message>, opener: Arc<Opener>, source: Arc<str>) {
    while let Some(message) = messages.recv().await {
        match message {
            Message::Barrier(signal) => drop(signal.send(())),
            Message::Copy(record, mut pending) => {
                let Ok(core) = opener.open().await else { continue };
                let policy = &pending.rule.policy;
                let mut record = marked(record, &source, policy, core.partitions());
                // A topic with a key index takes a record only in the partition of its key.
                record.partition = record.partition.filter(|_| !core.options.key_index);
                let enqueue = Enqueue {
                    core: &core,
                    record: &record,
                    routed_by: Some(policy),
                    unsplit_by: None,
                    sender: None,
                    is_counted: false,
                };
                let is_accepted = matches!(enqueue.run().await, Ok(Some(_)));
                pending.is_accepted = is_accepted;
            }
        }
    }
}

/// The copy of a record that was sent to `source`, for a topic with this many partitions.
fn marked(mut record: Record, source: &str, policy: &PolicyRef, partitions: u32) -> Record {
    record.headers.retain(|(name, _)| !REPLY_HEADERS.contains(&name.as_str()));
    record.partition = record.partition.map(|partition| partition % partitions);
    let version = format!("{}/{}", policy.name, policy.version);
    record.header(policy::Shadow::HEADER, source.to_owned()).header(POLICY_HEADER, version)
}

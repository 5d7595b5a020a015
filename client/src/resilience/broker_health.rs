//! The health of the brokers that producers send to. Each broker has one circuit breaker and one retry budget, shared
//! by all its partitions and all producers of a client. A struggling broker therefore gets bounded extra load from the
//! whole client. The caller passes in the partition's own breaker, and a batch is sent only if both allow it.
//!
//! ```text
//!  producer A --sent, failed, succeeded--> [ node 1: breaker, budget ] --notifies--> every waiting producer
//!  producer B --sent, failed, succeeded--> [ node 2: breaker, budget ]
//! ```
//! Invariants: the lock is taken after a partition queue's, never before, and nothing waits under it. Every change that
//! may unblock a batch early notifies the subscribers.

use std::collections::BTreeMap;

use busbar_delivery::budget::Budget;
use busbar_proto::{ErrorCode, NodeId, Reason, Refusal};
use parking_lot::Mutex;
use tokio::{sync::watch, time::Instant};

use crate::resilience::{
    breaker::{Breaker, BreakerState, CircuitBreaker, Failure},
    budget::RetryBudget,
};

/// A broker's health, as seen by all producers that share its circuit breaker and retry budget.
///
/// ```no_run
/// # fn example(producer: busbar_client::Producer) {
/// for broker in producer.brokers() {
///     println!("node {}: {:?}, {:?} retries left", broker.node, broker.breaker, broker.retries_left);
/// }
/// # }
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct BrokerStats {
    /// The broker's node id.
    pub node: u64,
    /// The state of the broker's circuit breaker.
    pub breaker: BreakerState,
    /// The retries that the budget allows now; `None` without a retry budget.
    pub retries_left: Option<u64>,
}

/// The retry budget and circuit breaker for brokers and partitions; `None` turns one off.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct HealthPolicy {
    pub(crate) retry_budget: Option<RetryBudget>,
    pub(crate) circuit_breaker: Option<CircuitBreaker>,
}

impl Default for HealthPolicy {
    fn default() -> Self {
        Self { retry_budget: Some(RetryBudget::default()), circuit_breaker: Some(CircuitBreaker::default()) }
    }
}

/// What keeps a batch from being sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum BlockReason {
    PartitionBreaker,
    BrokerBreaker(NodeId),
    RetryBudget(NodeId),
}

impl std::fmt::Display for BlockReason {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::PartitionBreaker => f.write_str("the partition's circuit breaker is open"),
            Self::BrokerBreaker(node) => write!(f, "the circuit breaker of node {node} is open"),
            Self::RetryBudget(node) => write!(f, "the retry budget of node {node} is spent"),
        }
    }
}

/// Why a batch may not be sent now, and for how long.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Blocked {
    pub(crate) blocked_by: BlockReason,
    /// When to check again.
    pub(crate) until: Instant,
}

#[derive(Debug)]
struct NodeHealth {
    budget: Option<Budget>,
    breaker: Option<Breaker>,
}

#[derive(Debug)]
pub(crate) struct BrokerHealth {
    health_policy: HealthPolicy,
    /// Bounded by the number of nodes in the cluster.
    nodes: Mutex<BTreeMap<NodeId, NodeHealth>>,
    /// Counts the changes that may affect blocked batches.
    changes: watch::Sender<u64>,
}

impl BrokerHealth {
    pub(crate) fn new(health_policy: HealthPolicy) -> Self {
        Self { health_policy, nodes: Mutex::default(), changes: watch::Sender::new(0) }
    }

    pub(crate) fn health_policy(&self) -> HealthPolicy {
        self.health_policy
    }

    /// Changes when blocked batches should be checked again: a breaker opened or closed, or a spent budget was
    /// refunded.
    pub(crate) fn subscribe(&self) -> watch::Receiver<u64> {
        self.changes.subscribe()
    }

    fn notify(&self) {
        self.changes.send_modify(|count| *count += 1);
    }

    fn with<T>(&self, node: NodeId, now: Instant, update: impl FnOnce(&mut NodeHealth) -> T) -> T {
        let mut nodes = self.nodes.lock();
        let HealthPolicy { retry_budget, circuit_breaker } = self.health_policy;
        let fresh = || NodeHealth {
            budget: retry_budget.map(|policy| policy.start(now)),
            breaker: circuit_breaker.map(|policy| Breaker::new(policy, now)),
        };
        update(nodes.entry(node).or_insert_with(fresh))
    }

    /// Checks whether a batch may be sent to a node now, and if so counts it as sent. `again` means that the batch was
    /// sent to that node before. Such a retry draws on the node's retry budget, and a first attempt adds to the budget.
    pub(crate) fn admit(
        &self,
        node: NodeId,
        mut partition_breaker: Option<&mut Breaker>,
        again: bool,
        now: Instant,
    ) -> Result<(), Blocked> {
        if let Some(breaker) = &mut partition_breaker {
            breaker.check(now).map_err(|until| Blocked { blocked_by: BlockReason::PartitionBreaker, until })?;
        }

        self.with(node, now, |health| {
            if let Some(breaker) = &mut health.breaker {
                breaker.check(now).map_err(|until| Blocked { blocked_by: BlockReason::BrokerBreaker(node), until })?;
            }

            if let Some(budget) = &mut health.budget {
                if again {
                    budget.check(now).map_err(|until| Blocked { blocked_by: BlockReason::RetryBudget(node), until })?;
                    budget.withdraw(now);
                } else {
                    budget.deposit(now);
                }
            }

            // The breakers are told last, so that a blocked batch does not use up the probe of a half-open breaker.
            if let Some(breaker) = &mut health.breaker {
                breaker.sent(now);
            }
            if let Some(breaker) = partition_breaker {
                breaker.sent(now);
            }
            Ok(())
        })
    }

    /// Refunds retries that were acknowledged, refused by a rate limit, or never sent.
    pub(crate) fn refund(&self, node: NodeId, retries: usize, now: Instant) {
        let had_none = self.with(node, now, |health| {
            let Some(budget) = health.budget.as_mut() else { return false };
            let was_spent = budget.left(now) == 0;
            (0..retries).for_each(|_| budget.refund(now));
            was_spent && retries > 0
        });
        if had_none {
            self.notify();
        }
    }

    /// Records a success of the node.
    pub(crate) fn succeeded(&self, node: NodeId, now: Instant) {
        let breaker_closed =
            self.with(node, now, |health| health.breaker.as_mut().is_some_and(|breaker| breaker.succeeded(now)));
        if breaker_closed {
            self.notify();
        }
    }

    /// Records a failure of the node. Returns whether it opened the breaker.
    pub(crate) fn failed(&self, node: NodeId, failure: Failure, now: Instant, random: u64) -> bool {
        let opened = self.with(node, now, |health| {
            health.breaker.as_mut().is_some_and(|breaker| breaker.failed(failure, now, random))
        });
        if opened {
            // Other producers may be waiting for the result of this probe.
            self.notify();
        }
        opened
    }

    /// The health of each node.
    pub(crate) fn stats(&self, now: Instant) -> Vec<BrokerStats> {
        let stats = |(node, health): (&NodeId, &mut NodeHealth)| BrokerStats {
            node: node.get(),
            breaker: health.breaker.as_ref().map_or(BreakerState::Closed, Breaker::state),
            retries_left: health.budget.as_mut().map(|budget| budget.left(now)),
        };
        self.nodes.lock().iter_mut().map(stats).collect()
    }
}

/// What a response says about the health of a broker or partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum HealthSignal {
    Healthy,
    Failed(Failure),
    /// The refusal concerns another batch or a deadline.
    Neutral,
}

/// What a refusal says about the node that sent it.
pub(crate) fn broker_signal(refusal: &Refusal) -> HealthSignal {
    if let Some(signal) = code_signal(refusal) {
        return signal;
    }
    match refusal.reason {
        Reason::DiskFull | Reason::ShuttingDown | Reason::Internal => HealthSignal::Failed(Failure::Hard),
        Reason::Overloaded | Reason::OutcomeUnknown | Reason::NoLeader | Reason::StorageCorrupt => {
            HealthSignal::Failed(Failure::Soft)
        }
        Reason::SequenceGap | Reason::DeadlineExceeded => HealthSignal::Neutral,
        // The node processed the request and found an error in it, or knows that another node leads.
        _ => HealthSignal::Healthy,
    }
}

/// What a refusal says about the partition.
pub(crate) fn partition_signal(refusal: &Refusal) -> HealthSignal {
    if let Some(signal) = code_signal(refusal) {
        return signal;
    }
    match refusal.reason {
        Reason::Overloaded => HealthSignal::Failed(Failure::Soft),
        Reason::NotLeader | Reason::NoLeader | Reason::OutcomeUnknown | Reason::StorageCorrupt | Reason::Internal => {
            HealthSignal::Failed(Failure::Hard)
        }
        Reason::CorruptBatch | Reason::BatchTooLarge | Reason::ProducerFenced => HealthSignal::Healthy,
        _ => HealthSignal::Neutral,
    }
}

/// What a refusal says if its error code decides that.
fn code_signal(refusal: &Refusal) -> Option<HealthSignal> {
    match refusal.error_code()? {
        ErrorCode::Throttled | ErrorCode::ConcurrentTransactions | ErrorCode::QuorumDiskFull | ErrorCode::TopicFull => {
            Some(HealthSignal::Neutral)
        }
        ErrorCode::FaultInjected => Some(HealthSignal::Failed(Failure::Hard)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    const NODE: NodeId = NodeId::new(1);

    fn broker_health(retries_per_second: u32) -> BrokerHealth {
        BrokerHealth::new(HealthPolicy {
            retry_budget: Some(RetryBudget::new(retries_per_second, 0)),
            circuit_breaker: Some(CircuitBreaker::after(1)),
        })
    }

    #[test]
    fn only_its_own_full_disk_counts_against_a_broker() {
        assert_eq!(broker_signal(&Refusal::new(Reason::DiskFull, "full")), HealthSignal::Failed(Failure::Hard));
        assert_eq!(broker_signal(&ErrorCode::QuorumDiskFull.refusal("full")), HealthSignal::Neutral);
        assert_eq!(broker_signal(&ErrorCode::TopicFull.refusal("full")), HealthSignal::Neutral);
    }

    fn blocked_by(admitted: Result<(), Blocked>) -> Option<BlockReason> {
        admitted.err().map(|hold| hold.blocked_by)
    }

    #[test]
    fn every_check_must_pass_and_a_blocked_batch_consumes_no_budget() {
        let now = Instant::now();
        let broker_health = broker_health(1);
        let mut partition = Breaker::new(CircuitBreaker::after(1), now);
        assert!(partition.failed(Failure::Hard, now, 0));
        for _ in 0..100 {
            let admitted = broker_health.admit(NODE, Some(&mut partition), true, now);
            assert_eq!(blocked_by(admitted), Some(BlockReason::PartitionBreaker));
        }
        assert_eq!(broker_health.admit(NODE, None, true, now).map_err(|hold| hold.blocked_by), Ok(()));
        assert_eq!(broker_health.stats(now)[0].retries_left, Some(9));
        assert!(broker_health.failed(NODE, Failure::Hard, now, 0));
        assert_eq!(blocked_by(broker_health.admit(NODE, None, true, now)), Some(BlockReason::BrokerBreaker(NODE)));
        assert_eq!(broker_health.stats(now)[0].retries_left, Some(9));
        // Another node has its own breaker and budget.
        assert_eq!(blocked_by(broker_health.admit(NodeId::new(2), None, true, now)), None);
    }

    #[test]
    fn a_spent_budget_blocks_only_retries_and_does_not_use_up_the_probe() {
        let now = Instant::now();
        let broker_health = broker_health(0);
        assert!(broker_health.failed(NODE, Failure::Hard, now, 0));
        let later = now + Duration::from_secs(1);
        assert_eq!(blocked_by(broker_health.admit(NODE, None, true, later)), Some(BlockReason::RetryBudget(NODE)));
        assert_eq!(blocked_by(broker_health.admit(NODE, None, false, later)), None, "it is the probe");
        assert_eq!(blocked_by(broker_health.admit(NODE, None, false, later)), Some(BlockReason::BrokerBreaker(NODE)));
        broker_health.succeeded(NODE, later);
        assert_eq!(blocked_by(broker_health.admit(NODE, None, false, later)), None);
    }

    #[test]
    fn subscribers_are_notified_of_changes_that_may_unblock_them() {
        let now = Instant::now();
        let broker_health = broker_health(1);
        let mut changes = broker_health.subscribe();
        let mut notified =
            || std::mem::replace(&mut changes, broker_health.subscribe()).has_changed().expect("a sender");
        broker_health.succeeded(NODE, now);
        broker_health.refund(NODE, 1, now);
        assert!(!notified(), "nothing was blocked");
        assert!(broker_health.failed(NODE, Failure::Hard, now, 0));
        assert!(notified(), "it opened");
        assert!(!broker_health.failed(NODE, Failure::Hard, now, 0));
        assert!(!notified(), "it is open already");
        let later = now + Duration::from_secs(1);
        assert_eq!(blocked_by(broker_health.admit(NODE, None, false, later)), None);
        broker_health.succeeded(NODE, later);
        assert!(notified(), "it closed");
        while broker_health.admit(NODE, None, true, later).is_ok() {}
        broker_health.refund(NODE, 1, later);
        assert!(notified(), "the spent budget was refunded");
    }
}

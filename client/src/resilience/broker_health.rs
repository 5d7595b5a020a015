//! The brokers that producers send to: how each has fared, and whether it may be sent more. A broker's circuit breaker
//! and retry budget live here, shared by all partitions that it leads and by all producers of a client: a broker that
//! struggles gets a bounded extra load from the whole client, however many producers it has. A partition's own breaker
//! comes along from its shard, so that both say yes or nothing is sent.
//!
//! ```text
//!  producer A --sent, failed, succeeded--> [ node 1: breaker, budget ] --news--> every producer that waits
//!  producer B --sent, failed, succeeded--> [ node 2: breaker, budget ]
//! ```
//! Invariants: the lock is taken under a shard's, never around one, and nothing waits under it; whatever may let a parked
//! batch go on earlier than it was told is news.

use std::collections::BTreeMap;

use busbar_proto::{NodeId, Reason};
use parking_lot::Mutex;
use tokio::{sync::watch, time::Instant};

use crate::resilience::{
    breaker::{Breaker, BreakerState, CircuitBreaker, Failure},
    budget::{Budget, RetryBudget},
};

/// How a broker fares, as all producers see it that share its guards.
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
    /// Its node id.
    pub node: u64,
    /// Its circuit breaker.
    pub breaker: BreakerState,
    /// Batches that may be sent to it again now; `None` without a retry budget.
    pub retries_left: Option<u64>,
}

/// What brokers and partitions are guarded by; `None` = not.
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

/// Not now.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Blocked {
    pub(crate) blocked_by: BlockReason,
    /// Ask again then.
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
    /// Grows with the nodes of the cluster only.
    nodes: Mutex<BTreeMap<NodeId, NodeHealth>>,
    /// Counts what may matter to batches that are held back.
    changes: watch::Sender<u64>,
}

impl BrokerHealth {
    pub(crate) fn new(health_policy: HealthPolicy) -> Self {
        Self { health_policy, nodes: Mutex::default(), changes: watch::Sender::new(0) }
    }

    pub(crate) fn health_policy(&self) -> HealthPolicy {
        self.health_policy
    }

    /// Changes when what is held back should be looked at again: a breaker opened or closed, a spent budget got
    /// something back.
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
            budget: retry_budget.map(|policy| Budget::new(policy, now)),
            breaker: circuit_breaker.map(|policy| Breaker::new(policy, now)),
        };
        update(nodes.entry(node).or_insert_with(fresh))
    }

    /// Whether a batch may be sent to a node now; if so it counts as sent. `again` = that node has had it before.
    pub(crate) fn admit(
        &self,
        node: NodeId,
        partition: Option<&mut Breaker>,
        again: bool,
        now: Instant,
    ) -> Result<(), Blocked> {
        let held_by = |blocked_by| move |until| Blocked { blocked_by, until };
        let mut partition = partition;
        if let Some(breaker) = &mut partition {
            breaker.check(now).map_err(held_by(BlockReason::PartitionBreaker))?;
        }
        self.with(node, now, |health| {
            let NodeHealth { budget, breaker } = health;
            if let Some(breaker) = breaker {
                breaker.check(now).map_err(held_by(BlockReason::BrokerBreaker(node)))?;
            }
            match budget {
                Some(budget) if again => {
                    budget.check(now).map_err(held_by(BlockReason::RetryBudget(node)))?;
                    budget.withdraw(now);
                }
                Some(budget) => budget.deposit(now),
                None => {}
            }
            breaker.iter_mut().chain(partition).for_each(|breaker| breaker.sent(now));
            Ok(())
        })
    }

    /// So many retries at a node did no harm.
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

    /// A node did what it was asked.
    pub(crate) fn succeeded(&self, node: NodeId, now: Instant) {
        let breaker_closed =
            self.with(node, now, |health| health.breaker.as_mut().is_some_and(|breaker| breaker.succeeded(now)));
        if breaker_closed {
            self.notify();
        }
    }

    /// A node failed. Whether that opened its breaker.
    pub(crate) fn failed(&self, node: NodeId, failure: Failure, now: Instant, random: u64) -> bool {
        let opened = self.with(node, now, |health| {
            health.breaker.as_mut().is_some_and(|breaker| breaker.failed(failure, now, random))
        });
        if opened {
            // Others may wait for the verdict on a probe that was not theirs.
            self.notify();
        }
        opened
    }

    /// How each node fares.
    pub(crate) fn stats(&self, now: Instant) -> Vec<BrokerStats> {
        let stats = |(node, health): (&NodeId, &mut NodeHealth)| BrokerStats {
            node: node.get(),
            breaker: health.breaker.as_ref().map_or(BreakerState::Closed, Breaker::state),
            retries_left: health.budget.as_mut().map(|budget| budget.left(now)),
        };
        self.nodes.lock().iter_mut().map(stats).collect()
    }
}

/// What an answer says of who gave it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum HealthSignal {
    Healthy,
    Failed(Failure),
    /// It is about another batch, or about time.
    Neutral,
}

/// What a refusal says of the node that answered.
pub(crate) fn broker_signal(reason: Reason) -> HealthSignal {
    match reason {
        Reason::DiskFull | Reason::ShuttingDown | Reason::Internal => HealthSignal::Failed(Failure::Hard),
        Reason::Overloaded | Reason::OutcomeUnknown | Reason::NoLeader | Reason::StorageCorrupt => {
            HealthSignal::Failed(Failure::Soft)
        }
        Reason::SequenceGap | Reason::DeadlineExceeded => HealthSignal::Neutral,
        // It looked at the request and had nothing against it but the request, or knew that another leads.
        _ => HealthSignal::Healthy,
    }
}

/// What a refusal says of the partition.
pub(crate) fn partition_signal(reason: Reason) -> HealthSignal {
    match reason {
        Reason::Overloaded => HealthSignal::Failed(Failure::Soft),
        Reason::NotLeader | Reason::NoLeader | Reason::OutcomeUnknown | Reason::StorageCorrupt | Reason::Internal => {
            HealthSignal::Failed(Failure::Hard)
        }
        Reason::CorruptBatch | Reason::BatchTooLarge | Reason::ProducerFenced => HealthSignal::Healthy,
        _ => HealthSignal::Neutral,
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
        // Another node has guards of its own.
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
        assert!(!notified(), "nobody was held back");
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
        assert!(notified(), "the spent budget got something back");
    }
}

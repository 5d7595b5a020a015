//! The faults that a node injects for Kafka clients. Busbar's own clients inject theirs.
//!
//! Invariants: an abort stores nothing. A batch whose response is lost is never reported as not stored. A delay ends
//! with its policy's version, or when the fault expires.

use std::{sync::Arc, time::Duration};

use busbar_proto::{
    Reason, Refusal, TopicId,
    policy::{Fault, FaultTarget, PolicyRef, Scope},
};
use tokio::time::Instant;

use crate::{
    cluster::LocalNode,
    env::clock::{deadline_after, timer_now},
    service::RequestContext,
};

/// How often a delay checks that its policy is still in force.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// What happens to one batch.
#[derive(Default)]
pub struct BatchFaults {
    /// The delay of the batch's response.
    pub delay: Option<Delay>,
    /// The error with which the batch is refused.
    pub abort: Option<Refusal>,
    /// The error that the producer gets instead of the acknowledgement, although the batch is stored.
    pub lost_response: Option<Refusal>,
}

impl BatchFaults {
    pub(super) fn draw(node: &Arc<LocalNode>, context: &RequestContext, topic: TopicId) -> Self {
        let Some(fault) = ActiveFault::find(node, context, topic, FaultTarget::Publish) else { return Self::default() };
        let aborts = fault.section.draw_abort(rand::random());
        let loses = !aborts && fault.section.draw_lost_response(rand::random());
        Self {
            delay: fault.draw_delay("produce_delay"),
            abort: aborts.then(|| fault.refuse("produce_abort", Reason::Overloaded, "aborted the attempt")),
            lost_response: loses.then(|| fault.refuse("lost_response", Reason::OutcomeUnknown, "lost the response")),
        }
    }
}

/// The faults of a partition's next read. They are drawn once, because a delay can outlast several requests.
#[derive(Default)]
pub(crate) struct ReadFaults {
    is_drawn: bool,
    delay: Option<Delay>,
}

impl ReadFaults {
    /// Whether the read must wait.
    ///
    /// A Kafka fetch asks before it reads the partition, and replaces its `ReadFaults` once a read has returned
    /// records. So the faults are drawn anew for the next records, and not for each poll.
    ///
    /// # Errors
    /// `NOT_LEADER` if it is aborted.
    pub(crate) fn holds(
        &mut self,
        node: &Arc<LocalNode>,
        context: &RequestContext,
        topic: TopicId,
    ) -> Result<bool, Refusal> {
        let is_first_call = !self.is_drawn;
        self.is_drawn = true;
        if is_first_call && let Some(fault) = ActiveFault::find(node, context, topic, FaultTarget::Delivery) {
            if fault.section.draw_abort(rand::random()) {
                return Err(fault.refuse("fetch_abort", Reason::NotLeader, "aborted the read"));
            }
            self.delay = fault.draw_delay("fetch_delay");
        }
        Ok(self.delay.as_ref().is_some_and(|delay| !delay.is_over()))
    }

    /// Waits until the read may proceed. Cancel safe.
    pub(crate) async fn released(&self) {
        if let Some(delay) = &self.delay {
            delay.wait().await;
        }
    }
}

/// An injected delay that has started.
pub struct Delay {
    node: Arc<LocalNode>,
    policy: PolicyRef,
    until: Instant,
}

impl Delay {
    /// Waits for the end of the delay. Cancel safe.
    pub async fn wait(&self) {
        while !self.is_over() {
            tokio::time::sleep_until(self.until.min(deadline_after(CHECK_INTERVAL))).await;
        }
    }

    fn is_over(&self) -> bool {
        self.until <= timer_now() || !is_in_force(&self.node, &self.policy)
    }
}

/// The section that applies to a request now.
struct ActiveFault<'a> {
    node: &'a Arc<LocalNode>,
    policy: PolicyRef,
    section: Fault,
    remaining: Duration,
}

impl<'a> ActiveFault<'a> {
    /// The first unexpired fault whose policy selects this caller and topic, and that acts on `target`.
    ///
    /// A Fetch names no group, so a policy that names groups never applies.
    fn find(node: &'a Arc<LocalNode>, context: &RequestContext, topic: TopicId, target: FaultTarget) -> Option<Self> {
        node.catalog.read(|catalog| {
            for active in catalog.policies().active().policies().iter() {
                let Some(section) = &active.policy.fault else { continue };
                if !section.acts_on(&active.policy, target) {
                    continue;
                }
                let Some(remaining) = section.remaining(active.applied_at_ms, node.clock.unix_ms()) else { continue };
                let Some(topic) = catalog.topics().by_id(topic) else { continue };

                let scope = Scope::new(topic.name.as_str(), context.caller.principal(), None);
                if scope.is_selected_by(&active.policy) {
                    return Some(Self { node, policy: active.id.clone(), section: section.clone(), remaining });
                }
            }
            None
        })
    }

    fn draw_delay(&self, kind: &'static str) -> Option<Delay> {
        let until = deadline_after(self.section.draw_delay(rand::random())?.min(self.remaining));
        self.count(kind);
        Some(Delay { node: self.node.clone(), policy: self.policy.clone(), until })
    }

    fn refuse(&self, kind: &'static str, reason: Reason, action: &str) -> Refusal {
        self.count(kind);
        Refusal::new(reason, format!("FAULT_INJECTED: {} {action}", self.policy))
    }

    fn count(&self, kind: &'static str) {
        count(self.node, self.policy.clone(), kind);
    }
}

/// Counts a fault that this node has injected.
pub(crate) fn count(node: &LocalNode, policy: PolicyRef, kind: &'static str) {
    let key = (policy, kind);
    let mut counts = node.metrics.injected_faults.lock();
    if !counts.contains_key(&key) {
        counts.retain(|(policy, _), _| is_in_force(node, policy));
    }
    *counts.entry(key).or_default() += 1;
}

/// How many faults of each kind this node has injected under the policies in force.
pub(crate) fn injected(node: &LocalNode) -> Vec<((PolicyRef, &'static str), u64)> {
    let counts = node.metrics.injected_faults.lock().clone();
    counts.into_iter().filter(|((policy, _), _)| is_in_force(node, policy)).collect()
}

pub(super) fn is_in_force(node: &LocalNode, policy: &PolicyRef) -> bool {
    node.catalog.read(|catalog| catalog.policies().active().policies().iter().any(|active| active.id == *policy))
}

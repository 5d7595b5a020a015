//! Where one record goes: the core that takes it, and the shadow that gets a copy.
//!
//! Invariant: a record that a split selects goes to the target or is refused. A failure never sends it to the
//! producer's own topic, which would put its key on both sides. A record that no split may move is counted as *unsplit*.

use std::sync::Arc;

use busbar_proto::{
    Reason, Refusal,
    policy::{PolicyRef, SplitTable},
};
use futures::future::BoxFuture;
use tokio::time::Instant;

use super::{shadow::ShadowRule, target::Target};
use crate::{
    cluster::Cluster,
    error::SendError,
    producer::{completion::Delivery, core::Core, enqueue::Enqueue, sender::Sender},
    record::{Record, last_header},
};

/// An entry of a policy's split, in force.
#[derive(Debug)]
pub(super) struct SplitRule {
    pub(super) policy: PolicyRef,
    /// `None` if the producer's role exempts it from splits.
    pub(super) target: Option<Arc<Target>>,
}

/// The route of one record.
pub(in crate::producer) struct Route<'a> {
    own: &'a Arc<Core>,
    split: Option<Diversion>,
    unsplit_by: Option<PolicyRef>,
    shadow: Option<Arc<ShadowRule>>,
    sender: Sender,
    /// As [`Enqueue::is_counted`].
    pub(in crate::producer) is_counted: bool,
}

/// The way to a split's target. Holding the target keeps it from being retired.
struct Diversion {
    policy: PolicyRef,
    target: Arc<Target>,
    state: TargetState,
}

enum TargetState {
    Opening,
    Open(Arc<Core>),
    Refused(Box<Refusal>),
}

impl<'a> Route<'a> {
    /// A route to the producer's own topic only.
    pub(super) fn direct(own: &'a Arc<Core>, sender: Sender) -> Self {
        Self { own, split: None, unsplit_by: None, shadow: None, sender, is_counted: false }
    }

    pub(super) fn new(
        own: &'a Arc<Core>,
        record: &Record,
        sender: Sender,
        split: Option<&SplitRule>,
        shadow: Option<Arc<ShadowRule>>,
    ) -> Self {
        let mut route = Self { shadow, ..Self::direct(own, sender) };
        let Some(SplitRule { policy, target }) = split else { return route };
        let Some(target) = target.as_ref().filter(|_| may_leave(own, record)) else {
            route.unsplit_by = Some(policy.clone());
            return route;
        };

        route.split = Some(Diversion { policy: policy.clone(), target: target.clone(), state: TargetState::Opening });
        if let Some(opened) = target.opener.try_open() {
            route.opened(opened, record);
        }
        route
    }

    /// Applies the result of opening the split's target.
    fn opened(&mut self, opened: Result<Arc<Core>, Refusal>, record: &Record) {
        let Some(Diversion { state, .. }) = &mut self.split else { return };
        match opened {
            Ok(core) if !may_enter(&core, record) => self.unsplit_by = self.split.take().map(|split| split.policy),
            Ok(core) => *state = TargetState::Open(core),
            Err(refusal) => *state = TargetState::Refused(Box::new(refusal)),
        }
    }

    /// Whether the record must wait for [`Self::wait_for_target`].
    pub(in crate::producer) fn is_opening(&self) -> bool {
        matches!(self.split, Some(Diversion { state: TargetState::Opening, .. }))
    }

    /// Waits for the target's metadata, at most for the delivery timeout or until the record's deadline. Cancel safe.
    pub(in crate::producer) fn wait_for_target<'b>(&'b mut self, record: &'b Record) -> BoxFuture<'b, ()> {
        Box::pin(async move {
            let Some(split) = &self.split else { return };
            let env = &self.own.cluster.env;
            let opener = &split.target.opener;
            let deadline = env.now() + self.own.settings().delivery_timeout;
            let deadline = record.send_before_ms.map_or(deadline, |own_ms| deadline.min(env.at_unix_ms(own_ms)));

            let opened = tokio::select! {
                biased;
                opened = opener.open() => opened,
                () = self.own.closed() => return,
                () = crate::time::sleep_until(deadline) => Err(opener.timeout_refusal()),
            };
            self.opened(opened, record);
        })
    }

    /// The topic that gets the record.
    pub(in crate::producer) fn topic(&self) -> &str {
        self.split.as_ref().map_or(&self.own.topic.name, |split| &split.target.opener.topic)
    }

    /// As [`Enqueue::run`].
    pub(in crate::producer) fn accept<'b>(
        &'b self,
        record: &'b Record,
    ) -> BoxFuture<'b, Result<Option<Delivery>, SendError>> {
        // Boxed, because few records wait, and every `send` would have to move this large future.
        Box::pin(async move { self.enqueue(record)?.run().await.map_err(|error| self.explain(error)) })
    }

    /// Accepts the record if that needs no wait and no request. Otherwise call [`Self::accept`].
    #[inline]
    pub(in crate::producer) fn accept_now(&self, record: &Record) -> Result<Option<Delivery>, SendError> {
        let enqueue = self.enqueue(record)?;
        if record.partition.is_some_and(|partition| partition >= enqueue.core.partitions()) {
            return Ok(None);
        }
        match enqueue.try_run() {
            // `accept` confirms the topic's settings first.
            Err(SendError::Undeliverable { .. } | SendError::NoKeyExpiry { .. }) => Ok(None),
            accepted => accepted.map_err(|error| self.explain(error)),
        }
    }

    /// As [`Enqueue::try_run`]. A target that is being opened has no space yet.
    pub(in crate::producer) fn try_accept(&self, record: &Record) -> Result<Option<Delivery>, SendError> {
        if self.is_opening() && !self.own.is_closed() {
            return Ok(None);
        }
        self.enqueue(record)?.try_run().map_err(|error| self.explain(error))
    }

    /// As [`Enqueue::expired_before_enqueue`].
    pub(in crate::producer) fn expired(&self, record: &Record, begun: Option<Instant>) -> Result<Delivery, SendError> {
        self.enqueue(record)?.expired_before_enqueue(begun)
    }

    /// Takes all steps for a record that needs no span.
    pub(in crate::producer) async fn send(mut self, record: &Record) -> Result<Delivery, SendError> {
        let begun = record.send_before_ms.map(|_| self.own.cluster.env.now());
        if self.is_opening() {
            self.wait_for_target(record).await;
        }

        let accepted = match self.accept_now(record)? {
            None => self.accept(record).await?,
            accepted => accepted,
        };
        let Some(delivery) = accepted else { return self.expired(record, begun) };
        self.copy(|| record.clone());
        Ok(delivery)
    }

    /// Offers the shadow a copy of the accepted record, if it is to get one.
    pub(in crate::producer) fn copy(self, record: impl FnOnce() -> Record) {
        if let Some(shadow) = self.shadow {
            shadow.offer(record(), self.own.cluster.env.unix_ms());
        }
    }

    fn enqueue<'b>(&'b self, record: &'b Record) -> Result<Enqueue<'b>, SendError> {
        let direct = Enqueue {
            core: self.own,
            record,
            routed_by: None,
            unsplit_by: self.unsplit_by.as_ref(),
            sender: Some(self.sender),
            is_counted: self.is_counted,
        };
        let Some(split) = &self.split else { return Ok(direct) };
        match &split.state {
            TargetState::Open(core) => Ok(Enqueue { core, routed_by: Some(&split.policy), ..direct }),
            TargetState::Refused(refusal) if !self.own.is_closed() => Err(split.error((**refusal).clone())),
            _ => Err(SendError::Closed),
        }
    }

    /// Reports a deleted target as an error of the split. `TopicGone` would tell the application that its own topic is
    /// gone.
    fn explain(&self, error: SendError) -> SendError {
        match (&self.split, error) {
            (Some(split), SendError::TopicGone { .. }) => {
                split.error(Refusal::new(Reason::UnknownTopic, "the topic was deleted"))
            }
            (_, error) => error,
        }
    }
}

impl Diversion {
    fn error(&self, refusal: Refusal) -> SendError {
        SendError::SplitTarget { topic: self.target.opener.topic.clone(), policy: self.policy.clone(), refusal }
    }
}

/// Whether a split may take a record from its producer's topic. A partition's number means nothing in another topic.
/// And a policy must not change whether a record is valid, so one stays if either topic would refuse its key.
pub(super) fn may_leave(own: &Core, record: &Record) -> bool {
    record.partition.is_none() && own.check_key(record).is_ok()
}

/// The other half of [`may_leave`].
pub(super) fn may_enter(target: &Core, record: &Record) -> bool {
    target.check_key(record).is_ok()
}

/// How many of these records the split of `topic` selects, for a publish that passes no router.
pub(crate) fn selected_by_split(cluster: &Cluster, topic: &str, records: &[Record]) -> u32 {
    let policies = cluster.policies.current();
    let Some(active) = policies.set.split(policies.scope(topic, None)) else { return 0 };
    let table = SplitTable::new(&active.policy.split, |_| ());
    let is_selected = |record: &&Record| {
        table.select(record.key.as_deref(), |name| last_header(record, name), || cluster.env.random()).is_some()
    };
    records.iter().filter(is_selected).count() as u32
}

//! A request for records, and its leases until they are in a response.
//!
//! A request can be cancelled after records were leased to it, and those records must not wait for their leases to
//! expire. Under a rate limit, a lease is handed out first and paid afterwards. Until that *debt* is paid, the
//! principal gets no further lease in the topic.

use std::{sync::Arc, time::Duration};

use busbar_proto::Offset;
use futures::FutureExt as _;
use tokio::{sync::oneshot, time::Instant};

use super::clock;
use crate::{
    admission::quotas::Cost,
    cluster::LocalNode,
    queue::{Action, Grant, LocalQueue, Payer, Settled, Settlement, Version, Want, WorkerKind},
    service::{RequestContext, fetch::pacer::FetchPacer},
};

/// The delay for a record that must be delivered alone, after such a delivery could not be sent.
const ISOLATION_RETRY: Duration = Duration::from_millis(100);

/// The leases that are left are released on drop.
pub(super) struct Unsent<'a> {
    node: &'a Arc<LocalNode>,
    queue: &'a Arc<LocalQueue>,
    lease_id: u64,
    receiver: Option<oneshot::Receiver<Vec<Grant>>>,
    pub(super) grants: Vec<Grant>,
}

impl<'a> Unsent<'a> {
    pub(super) fn new(node: &'a Arc<LocalNode>, queue: &'a Arc<LocalQueue>, want: &Want) -> Self {
        let receiver = Some(queue.state.lock().request(want.clone(), &clock(node)));
        Self { node, queue, lease_id: want.lease_id, receiver, grants: Vec::new() }
    }

    /// Waits for leases, and begins to pay for their records. Cancel safe.
    pub(super) async fn wait(&mut self, context: &RequestContext, until: Instant) {
        let Some(receiver) = &mut self.receiver else { return };
        self.grants = match tokio::time::timeout_at(until, &mut *receiver).await {
            Ok(grants) => grants.unwrap_or_default(),
            Err(_) => self.queue.state.lock().cancel(receiver),
        };

        self.receiver = None;
        for index in 0..self.grants.len() {
            if let Some(payer) = self.grants[index].debtor.take() {
                let grant = &self.grants[index];
                self.pay(context, grant, payer, grant.leases.records.len(), 0);
            }
        }
    }

    /// Begins to pay for the bytes of a lease, which are known only once its batches are read.
    pub(super) fn pay_bytes(&self, context: &RequestContext, grant: &Grant, bytes: usize) {
        let payer: Payer = (grant.handle.key.topic, context.caller.principal().into());
        self.queue.state.lock().add_debt(payer.clone());
        self.pay(context, grant, payer, 0, bytes);
    }

    /// Ends one debt of `payer` once the rate limits allow that much.
    fn pay(&self, context: &RequestContext, grant: &Grant, payer: Payer, records: usize, bytes: usize) {
        let pacer =
            FetchPacer::new(self.node.clone(), context, &grant.handle.batches.replica, Some(self.queue.name.as_str()));
        // Note the cost with the leases, so that the partition can refund the records that are handed back untried.
        if let Ok(pacer) = &pacer
            && let Some(partition) = self.queue.state.lock().partition(&grant.handle)
        {
            let cost = Cost { records: records as u64, bytes: bytes as u64 };
            partition.charge(&grant.leases, self.lease_id, &pacer.account(), cost);
        }

        let queue = self.queue.clone();
        let mut payment = Box::pin(async move {
            // There is no pacer if a new limit on connections is exceeded. The debt then ends unpaid, and that limit
            // refuses the next request.
            if let Ok(mut pacer) = pacer {
                pacer.pay(records, bytes).await;
            }
            queue.state.lock().remove_debt(&payer);
        });

        // Only a payment that has to wait needs a task.
        let is_paid = (&mut payment).now_or_never().is_some();
        if !is_paid {
            self.node.tasks.spawn("pay for a lease", payment);
        }
    }

    /// Starts a grant's leases anew. Returns the version to commit, unless one of them has ended.
    pub(super) fn renew(
        &self,
        grant: &Grant,
        offsets: impl Iterator<Item = Offset>,
        lease: Duration,
    ) -> Option<Version> {
        let (results, version) = self.settle(grant, offsets, &Action::Extend { by: Some(lease) })?;
        results.iter().all(|result| *result == Settled::Applied).then_some(version)
    }

    fn settle(
        &self,
        grant: &Grant,
        offsets: impl Iterator<Item = Offset>,
        action: &Action,
    ) -> Option<(Vec<Settled>, Version)> {
        let lease_id = Some(self.lease_id);
        let settlements: Vec<_> =
            offsets.map(|at| Settlement { offsets: at..at.advance(1), lease_id, action: action.clone() }).collect();
        let mut state = self.queue.state.lock();
        state.slot(&grant.handle)?;
        state.settle(grant.handle.key, &settlements, (0, WorkerKind::Native), None, &clock(self.node))
    }
}

impl Drop for Unsent<'_> {
    fn drop(&mut self) {
        if let Some(receiver) = &mut self.receiver {
            self.grants.extend(self.queue.state.lock().cancel(receiver));
        }
        for grant in &self.grants {
            let after = if grant.leases.isolation.is_some() { ISOLATION_RETRY } else { Duration::ZERO };
            let offsets = grant.leases.records.iter().map(|record| record.offset);
            self.settle(grant, offsets, &Action::Release { after, reason: None });
            if let Some(payer) = &grant.debtor {
                self.queue.state.lock().remove_debt(payer);
            }
        }
    }
}

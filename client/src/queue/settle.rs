//! Sends the settlements of a queue's leased records to their partitions' leaders. A lease's receipt has the topic's id
//! but not its name. So if the topic's metadata is not cached, any node is asked, and its refusal names the leader.

use std::{collections::BTreeMap, time::Duration};

use busbar_proto::{
    NodeId, Reason,
    ops::{self, SettlementKind, SettlementResult},
};
use futures::{StreamExt as _, future::BoxFuture};

use super::{
    Queue, Receipt, Settle, Settled,
    exchange::{PartitionKey, wire_partition},
};
use crate::{cluster::address::Address, error::ClientError, resilience::RETRY_BACKOFF};

/// The most acknowledgements in one call, which is as many records as a call leases.
const ACKS_MAX: usize = 5_000;
/// Any other settlement may have a reason, and so counts as this many acknowledgements. So does the first of a
/// partition, which adds an element to the request's lists.
const OTHER_WEIGHT: usize = 3;
/// The timeout of the first attempt, because a leader that is cut off never responds. Each timeout doubles the next.
pub(crate) const FIRST_TIMEOUT: Duration = Duration::from_secs(2);
/// A node that does not know a topic or partition may only lag, so it takes this many such refusals to give up.
const UNKNOWN_REFUSALS_MAX: u32 = 3;
const CALLS_MAX: usize = 32;
const REASON_BYTES_MAX: usize = 1 << 10;

/// How many of the first settlements fit into one call.
pub(crate) fn count_fitting<'a>(settlements: impl Iterator<Item = (&'a Receipt, &'a Settle)>) -> usize {
    let mut weight = 0;
    let mut last_key = None;
    let fitting = settlements.take_while(|(receipt, settle)| {
        let is_same_partition = last_key.replace(receipt.key()) == Some(receipt.key());
        weight += if is_same_partition && matches!(settle, Settle::Ack) { 1 } else { OTHER_WEIGHT };
        weight < ACKS_MAX + OTHER_WEIGHT
    });
    fitting.count()
}

pub(crate) fn wire_settlement(receipt: &Receipt, settle: &Settle) -> ops::Settlement {
    let (kind, duration, reason) = match settle {
        Settle::Ack => (SettlementKind::Ack, None, ""),
        Settle::Nack { after, reason } => (SettlementKind::Nack, *after, &**reason),
        Settle::NackUncounted { after, reason } => (SettlementKind::NackUncounted, *after, &**reason),
        Settle::Unavailable { reason } => (SettlementKind::NackUncounted, None, &**reason),
        Settle::Release { after } => (SettlementKind::Release, Some(*after), ""),
        Settle::Throttled { after } => (SettlementKind::Release, Some(*after), "the worker's service is throttling"),
        Settle::Reject { reason } => (SettlementKind::Reject, None, &**reason),
        Settle::Extend { by } => (SettlementKind::Extend, *by, ""),
    };

    let mut wire = ops::Settlement::default();
    wire.offset = receipt.offset;
    wire.lease_id = receipt.lease_id;
    wire.kind = kind as i32;
    wire.is_unavailable = matches!(settle, Settle::Unavailable { .. });
    wire.duration_ms = duration.map(|duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX));
    reason[..reason.floor_char_boundary(REASON_BYTES_MAX)].clone_into(&mut wire.reason);
    wire
}

pub(crate) fn of_partition(key: PartitionKey, settlements: Vec<ops::Settlement>) -> ops::PartitionSettlements {
    let mut wire = ops::PartitionSettlements::default();
    wire.partition = Some(wire_partition(key));
    wire.settlements = settlements;
    wire
}

/// Sends the settlements in concurrent calls, each for one partition. A settlement keeps its index in `all`, so that
/// the results are in the caller's order.
pub(super) fn settle(queue: &Queue, all: Vec<(Receipt, Settle)>) -> BoxFuture<'_, Vec<Result<Settled, ClientError>>> {
    let mut partitions: BTreeMap<PartitionKey, Vec<usize>> = BTreeMap::new();
    for (index, (receipt, settle)) in all.iter().enumerate() {
        if let Settle::Nack { after: Some(delay), .. }
        | Settle::NackUncounted { after: Some(delay), .. }
        | Settle::Throttled { after: delay }
        | Settle::Release { after: delay } = settle
            && let Some(topic) = queue.known_watch(receipt.topic)
        {
            // This only counts and logs. The window, or a queue's leader, shortens the delay.
            let retention = topic.view().retention;
            queue.shared.long_delays.check(&topic.name, retention, *delay);
        }

        partitions.entry(receipt.key()).or_default().push(index);
    }

    let mut calls = Vec::new();
    let settlement_at = |index: &usize| (&all[*index].0, &all[*index].1);
    for (key, mut rest) in partitions {
        while !rest.is_empty() {
            let indexes: Vec<usize> = rest.drain(..count_fitting(rest.iter().map(settlement_at))).collect();
            let chunk = indexes.iter().map(settlement_at);
            let settlements = chunk.map(|(receipt, settle)| wire_settlement(receipt, settle)).collect();
            calls.push(async move { (indexes, queue.settle_in(key, settlements).await) });
        }
    }

    let mut results = vec![Err(ClientError::Closed); all.len()];
    Box::pin(async move {
        let mut calls = futures::stream::iter(calls).buffer_unordered(CALLS_MAX);
        while let Some((indexes, settled)) = calls.next().await {
            for (at, index) in indexes.into_iter().enumerate() {
                results[index] = settled.as_ref().map(|settled| settled[at]).map_err(ClientError::clone);
            }
        }
        results
    })
}

impl Queue {
    /// Sends one partition's settlements, and returns a result for each. Retries until the request timeout.
    async fn settle_in(&self, key: PartitionKey, all: Vec<ops::Settlement>) -> Result<Vec<Settled>, ClientError> {
        let cluster = &self.cluster;
        let watch = self.known_watch(key.0);
        let count = all.len();
        let mut request = ops::LeaseRequest::default();
        request.group = self.name().to_owned();
        request.settlements = vec![of_partition(key, all)];

        let deadline = cluster.env.now() + cluster.request_timeout;
        let mut backoff = RETRY_BACKOFF;
        let mut timeout = FIRST_TIMEOUT;
        // The leader that the last refusal named.
        let mut hint = None;
        let mut unknown_refusals = 0;
        loop {
            let leader = hint.or_else(|| watch.as_ref()?.view().leader(key.1));
            let (node, address) = self.leader_or_any_node(leader)?;

            let started = cluster.env.now();
            let limit = timeout.min(deadline.saturating_duration_since(started));
            let response = self.exchange_at(&address, node, request.clone(), limit).await;
            let error = match response.and_then(|response| self.settled(node, key, response.settled.first(), count)) {
                Ok(settled) => return Ok(settled),
                Err(error) => error,
            };

            let was_first_attempt = hint.is_none() && backoff.failures() == 0;
            hint = if let ClientError::Refused(refusal) = &error { refusal.leader } else { None };
            if hint.is_none() {
                // Nobody has named the leader, so look for it elsewhere.
                cluster.avoid(&address);
                if let Some(watch) = &watch {
                    watch.request_refresh();
                }
            }

            let now = cluster.env.now();
            let has_timed_out = now >= started + timeout;
            if has_timed_out {
                timeout *= 2;
            }

            // Only the first redirect skips the backoff, because nodes may name each other during an election.
            let skips_backoff = was_first_attempt && hint.is_some();
            let delay = if skips_backoff { Duration::ZERO } else { backoff.next_jittered(cluster.env.random(), None) };

            let is_unknown = matches!(error.reason(), Some(Reason::UnknownTopic | Reason::UnknownPartition));
            if is_unknown {
                unknown_refusals += 1;
            }
            let may_retry = error.is_retryable() || (is_unknown && unknown_refusals < UNKNOWN_REFUSALS_MAX);
            if !may_retry || now + delay >= deadline {
                return Err(error);
            }
            crate::time::sleep(delay).await;
        }
    }

    /// The leader's id and address if both are known, or else the address of any node, without an id.
    fn leader_or_any_node(&self, leader: Option<NodeId>) -> Result<(Option<NodeId>, Address), ClientError> {
        if let Some(node) = leader
            && let Some(address) = self.cluster.address_of(node)
        {
            return Ok((Some(node), address));
        }

        let any_address = self.cluster.candidates().into_iter().next().ok_or(ClientError::Closed)?;
        Ok((None, any_address))
    }

    /// The results of `count` settlements in one partition, from the response of `node`.
    pub(crate) fn settled(
        &self,
        node: Option<NodeId>,
        key: PartitionKey,
        wire: Option<&ops::SettledPartition>,
        count: usize,
    ) -> Result<Vec<Settled>, ClientError> {
        if let Some(error) = wire.and_then(|wire| wire.error.as_ref()) {
            return Err(self.refused(node, key, error).into());
        }

        let results = wire.into_iter().flat_map(ops::SettledPartition::results).filter_map(|result| match result {
            SettlementResult::Applied => Some(Settled::Applied),
            SettlementResult::AlreadyDone => Some(Settled::AlreadyDone),
            SettlementResult::NotHeld => Some(Settled::NotHeld),
            _ => None,
        });
        let missing = || ClientError::Protocol("a broker's response lacks the results of settlements".to_owned());
        Some(results.collect::<Vec<_>>()).filter(|results| results.len() == count).ok_or_else(missing)
    }
}

#[cfg(test)]
mod tests {
    use busbar_proto::{PartitionId, TopicId, limits};

    use super::*;

    fn fitting(settle: &Settle, partitions: u32) -> usize {
        let topic = TopicId::from_bytes([1; 16]);
        let receipt =
            |at: u32| Receipt { topic, partition: PartitionId::new(at % partitions), offset: at.into(), lease_id: 1 };
        let receipts: Vec<Receipt> = (0..10_000).map(receipt).collect();
        count_fitting(receipts.iter().map(|receipt| (receipt, settle)))
    }

    #[test]
    fn a_call_takes_the_acknowledgements_of_a_whole_lease_and_stays_within_the_limits() {
        assert_eq!(fitting(&Settle::Ack, 1), ACKS_MAX);

        let elements = 2 * fitting(&Settle::Ack, 10_000) + limits::GROUP_PARTITIONS_MAX;
        assert!(elements <= limits::REQUEST_ELEMENTS_MAX, "{elements} elements");

        let reason_bytes = fitting(&Settle::Reject { reason: String::new() }, 1) * REASON_BYTES_MAX;
        assert!(reason_bytes <= 2 << 20, "{reason_bytes} bytes");
    }
}

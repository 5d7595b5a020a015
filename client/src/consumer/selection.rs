//! Which records a consumer wants, and which replicas it reads from. The choice of replica is pure: the caller supplies
//! the live replicas, their load and a random number.

use std::{collections::BTreeMap, sync::Arc};

use busbar_proto::{
    NodeId,
    batch::RecordView,
    filter::{Filter, FilterError},
};
use bytes::Bytes;

use super::{fetch_budget::FetchBudget, filter_check::FilterCheck, shared_credit::SharedCredit};

/// If a record has more headers than this, they are read once for all of a filter's tests, instead of once for each.
const SEARCHED_HEADERS_MAX: usize = 64;

/// Which replica of a partition is read.
///
/// A follower learns of a commit up to 1 s after the producer if it has no other readers, and a consumer's `lag` goes
/// by the follower's end. The leader always resolves a start at `Latest` or at a time.
///
/// ```no_run
/// # async fn example(client: busbar_client::Client) -> Result<(), Box<dyn std::error::Error>> {
/// use busbar_client::ReadFrom;
///
/// let consumer = client.consumer("orders").read_from(ReadFrom::Any).build().await?;
/// # Ok(()) }
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ReadFrom {
    /// The leader: acknowledged records are readable at once. If it is set explicitly, it also holds for a client with a
    /// [rack](crate::ClientBuilder::rack).
    #[default]
    Leader,
    /// The replica that serves the fewest of this consumer's partitions, and another if it fails. Records are as
    /// durable as from the leader, but arrive slightly later (about one heartbeat when traffic is low). A replica that
    /// loses contact with the leader closes its subscriptions, which move to another replica. A replica in the
    /// client's rack comes first.
    Any,
}

/// The settings that apply to every subscription of a consumer.
#[derive(Clone, Debug, Default)]
pub(crate) struct Selection {
    pub(crate) filter: Option<Arc<Filter>>,
    /// Only records with this key are wanted.
    pub(super) key: Option<Bytes>,
    /// The number of records that are wanted of each partition; 0 for all. A broker may stop after them.
    pub(super) limit: u32,
    pub(super) check: Arc<FilterCheck>,
    pub(crate) read_from: ReadFrom,
    /// Whether a replica in the client's rack comes before `read_from`.
    pub(crate) prefers_rack: bool,
    pub(crate) budget: Option<FetchBudget>,
    /// Set by a reader of several topics. Only its matched topics count against it.
    pub(crate) shared_credit: Option<SharedCredit>,
}

impl Selection {
    /// Applies the application's explicit choice.
    pub(crate) fn set_read_from(&mut self, read_from: ReadFrom) {
        self.read_from = read_from;
        self.prefers_rack = read_from == ReadFrom::Any;
    }

    /// Adds the filter, and the budget of the task that builds the consumer.
    pub(crate) fn complete(self, filter: Option<&str>) -> Result<Self, FilterError> {
        let filter = filter.map(str::parse::<Filter>).transpose()?.map(Arc::new);
        let budget = FetchBudget::current();

        // A reader with a budget serves a gateway's caller, who would not see the warning in the node's log.
        let check = match &filter {
            Some(filter) if budget.is_none() => FilterCheck::new(filter),
            _ => FilterCheck::default(),
        };
        Ok(Self { filter, check: Arc::new(check), budget, ..self })
    }

    /// Whether a record has the key and matches the filter. This check is exact; the broker checks only the batch's
    /// digest.
    pub(crate) fn wants(&self, record: &RecordView) -> bool {
        if self.key.is_some() && self.key != record.key {
            return false;
        }

        let Some(filter) = &self.filter else { return true };
        self.check.note(record.header_slices());

        if record.header_slices().len() <= SEARCHED_HEADERS_MAX {
            return filter.matches(|name| record.header(name).map(|value| &value[..]));
        }

        let mut values: BTreeMap<&str, Option<&[u8]>> = filter.names().into_iter().map(|name| (name, None)).collect();
        for (name, value) in record.header_slices() {
            values.entry(name).and_modify(|last| *last = value);
        }
        filter.matches(|name| values.get(name).copied().flatten())
    }
}

/// The next replica to read from: the one that `serves` the fewest partitions, chosen at random among equals. Avoids
/// the replica that just failed if there is another.
pub(crate) fn choose(
    replicas: &[NodeId],
    failed: Option<NodeId>,
    serves: impl Fn(NodeId) -> usize,
    random: u64,
) -> Option<NodeId> {
    let others: Vec<_> = replicas.iter().copied().filter(|&node| Some(node) != failed).collect();
    let candidates = if others.is_empty() { replicas } else { &others };
    let fewest = candidates.iter().map(|&node| serves(node)).min()?;
    let best: Vec<_> = candidates.iter().copied().filter(|&node| serves(node) == fewest).collect();
    best.get((random % best.len() as u64) as usize).copied()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_least_loaded_replica_is_chosen_and_a_failed_one_avoided() {
        let nodes = [1, 2, 3].map(NodeId::new);
        let pick = |nodes: &[NodeId], failed, load: [usize; 3], random| {
            let serves = |node: NodeId| load[node.get() as usize - 1];
            choose(nodes, failed, serves, random).map(NodeId::get)
        };
        assert_eq!(pick(&nodes, None, [2, 1, 3], 7), Some(2));
        assert_eq!(pick(&nodes, Some(nodes[1]), [2, 1, 3], 7), Some(1));
        assert_eq!(pick(&nodes[..1], Some(nodes[0]), [9, 0, 0], 7), Some(1), "better than none");
        assert_eq!(pick(&[], None, [0; 3], 7), None);
        let drawn: std::collections::BTreeSet<_> = (0..9).filter_map(|n| pick(&nodes, None, [1, 1, 1], n)).collect();
        assert_eq!(drawn.len(), 3, "chance among equals");
    }
}

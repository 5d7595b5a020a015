//! The metrics of transactions. A coordinator names the slow ones, and a partition's leader the topics whose readers
//! they hold back.

use std::{collections::BTreeMap, sync::atomic::Ordering::Relaxed};

use busbar_proto::TopicId;

use crate::{
    cluster::LocalNode,
    telemetry::exposition::{Exposition, Labels},
};

/// Younger transactions get no series, because each scrape would find other ids.
const AGE_MS_MIN: i64 = 5_000;
const SERIES_MAX: usize = 20;

pub(super) fn export(node: &LocalNode, out: &mut Exposition) {
    let now = node.clock.now();
    let now_ms = node.clock.unix_ms();
    let mut ids = 0_usize;
    let mut open = 0_usize;
    let mut ended = Vec::new();
    let mut starts = Vec::new();
    for shard in node.replicas.shards() {
        if !node.leaders.leads_with_quorum(shard.group(), now) {
            continue;
        }

        let machine = shard.read();
        let coordinator = machine.transactions();
        let totals = machine.transactions().totals();
        ids += coordinator.id_count();
        open += coordinator.unfinished().len();
        starts.extend(coordinator.unfinished().take(SERIES_MAX).map(|(id, it)| (it.began_ms, id.to_string())));
        let aborted = totals.aborted.saturating_sub(totals.timed_out);
        for (outcome, count) in [("committed", totals.committed), ("aborted", aborted), ("timed_out", totals.timed_out)]
        {
            ended.push((vec![("shard", shard.partition().to_string()), ("outcome", outcome.to_owned())], count));
        }
    }

    out.gauge("busbar_transactional_ids", "Transactional ids that this node coordinates.", ids);
    let help = "Transactions that this node coordinates and that are open or ending.";
    out.gauge("busbar_open_transactions", help, open);
    let help = "Transactions that a shard has decided as `committed`, `aborted` or `timed_out`.";
    out.counters("busbar_transactions_total", help, ended);
    let help = "Transactions that this node had aborted, because they blocked retention on a full disk.";
    out.counter("busbar_retention_aborted_transactions_total", help, node.metrics.retention_aborts.load(Relaxed));
    let help =
        "The age of a transaction that is open or ending. A node exports its 20 oldest that are at least 5 s old.";
    out.gauges("busbar_transaction_age_seconds", help, oldest("transactional_id", starts, now_ms));
    let help = "How long a slow transaction has held back the readers of a partition that this node leads.";
    out.gauges("busbar_topic_transaction_age_seconds", help, oldest("topic", starts_by_topic(node), now_ms));
}

/// When each topic's oldest open transaction first wrote to a partition that this node leads.
fn starts_by_topic(node: &LocalNode) -> Vec<(i64, String)> {
    let mut starts: BTreeMap<TopicId, i64> = BTreeMap::new();
    for set in node.replicas.sets().iter().filter(|set| set.group().leadership().is_self) {
        let machine = set.group().machine().read();
        for open in machine.partitions().filter_map(|(_, partition)| partition.open_transactions().next()) {
            let start_ms = starts.entry(set.topic()).or_insert(open.since_ms);
            *start_ms = open.since_ms.min(*start_ms);
        }
    }

    node.catalog.read(|catalog| {
        let named =
            |(topic, start_ms): (TopicId, i64)| Some((start_ms, catalog.topics().by_id(topic)?.name.to_string()));
        starts.into_iter().filter_map(named).collect()
    })
}

/// The ages of the oldest of `starts`, in seconds.
fn oldest(label: &'static str, mut starts: Vec<(i64, String)>, now_ms: i64) -> Vec<(Labels, f64)> {
    starts.sort_unstable();
    let ages = starts.into_iter().take(SERIES_MAX).map(|(start_ms, name)| (name, now_ms.saturating_sub(start_ms)));
    let slow = ages.filter(|(_, age_ms)| *age_ms >= AGE_MS_MIN);
    slow.map(|(name, age_ms)| (vec![(label, name)], age_ms as f64 / 1e3)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_oldest_slow_transactions_get_a_series() {
        let starts = || (0..100).rev().map(|second: i64| (second * 1000, format!("t{second}"))).collect();
        let series = |name: &str, seconds: f64| (vec![("id", name.to_owned())], seconds);
        assert_eq!(oldest("id", starts(), 6_000), [series("t0", 6.0), series("t1", 5.0)]);
        assert_eq!(oldest("id", starts(), 200_000).last(), Some(&series("t19", 181.0)));
    }
}

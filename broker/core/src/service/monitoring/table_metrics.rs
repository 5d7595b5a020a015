//! The metrics of the bounded tables in the catalog, the shards and the partitions.

use std::sync::atomic::Ordering::Relaxed;

use busbar_machine::capacity::Usage;

use crate::{
    cluster::{
        LocalNode,
        table_usage::{self, Holder},
        trash::PurgeCause,
    },
    telemetry::exposition::{Exposition, Labels},
};

pub(super) fn export(node: &LocalNode, out: &mut Exposition) {
    let all = table_usage::all(node);
    let used = all.iter().map(|(holder, usage)| (labels(*holder, usage), usage.used));
    let help = "The entries or bytes of a table that are in use. Producer names count for a week after their last use, \
                and transactional ids for an hour. A partition's producers count for an hour too, once they fill half \
                of the table.";
    out.gauges("busbar_table_used", help, used);
    let limits = all.iter().map(|(holder, usage)| (labels(*holder, usage), usage.limit));
    out.gauges("busbar_table_limit", "The limit of a table, without its reserve.", limits);

    let evicted = table_usage::evicted_ids(node).into_iter();
    let evicted = evicted.map(|(shard, count)| (vec![("shard", shard.to_string())], count));
    let help = "Idle transactional ids that a full shard has forgotten early.";
    out.counters("busbar_evicted_transactional_ids_total", help, evicted);
    let expired = node.metrics.expired_groups.load(Relaxed);
    let help = "Groups and queues whose offsets this node has expired. The log names them.";
    out.counter("busbar_expired_groups_total", help, expired);
    let help = "Groups and queues that the retention of offsets has expired with unfinished records.";
    out.counter("busbar_expired_unfinished_groups_total", help, node.metrics.expired_unfinished_groups.load(Relaxed));
    let help = "Groups and queues that a nearly full table has evicted after an idle week.";
    out.counter("busbar_evicted_groups_total", help, node.metrics.evicted_groups.load(Relaxed));
    let replays = node.metrics.deleted_replays.load(Relaxed);
    out.counter("busbar_deleted_replays_total", "Replays that still waited when their group was deleted.", replays);

    let trashed = node.catalog.read(|catalog| catalog.topics().trash().len());
    out.gauge("busbar_trash_topics", "Deleted topics in the cluster that still have their replicas.", trashed);
    let purges = PurgeCause::ALL.map(|it| (vec![("cause", it.label().to_owned())], node.catalog.trash.purges(it)));
    let help = "Deleted topics that this node has purged without a request: at their `expiry`, or early for a `disk`, \
                a `limit`, a `drain` or a `transaction`.";
    out.counters("busbar_trash_purges_total", help, purges);
}

fn labels(holder: Holder, usage: &Usage) -> Labels {
    vec![("table", usage.table.to_owned()), ("shard", holder.label())]
}

//! The metrics of the bounded tables in the catalog and in the shards.

use busbar_machine::capacity::Usage;
use busbar_proto::PartitionId;

use crate::{
    cluster::{LocalNode, table_usage},
    telemetry::exposition::{Exposition, Labels},
};

pub(super) fn export(node: &LocalNode, out: &mut Exposition) {
    let all = table_usage::all(node);
    let used = all.iter().map(|(shard, usage)| (labels(*shard, usage), usage.used));
    out.gauges("busbar_table_used", "The entries or bytes of a table that are in use.", used);
    let limits = all.iter().map(|(shard, usage)| (labels(*shard, usage), usage.limit));
    out.gauges("busbar_table_limit", "The limit of a table, without its reserve.", limits);
    let evicted = table_usage::evicted_ids(node).into_iter();
    let evicted = evicted.map(|(shard, count)| (vec![("shard", shard.to_string())], count));
    out.counters("busbar_evicted_transactional_ids_total", "Idle ids that a full shard has forgotten.", evicted);
}

fn labels(shard: Option<PartitionId>, usage: &Usage) -> Labels {
    let shard = shard.map_or_else(|| "catalog".to_owned(), |shard| shard.to_string());
    vec![("table", usage.table.to_owned()), ("shard", shard)]
}

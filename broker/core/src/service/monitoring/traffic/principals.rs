//! The metrics and the rates of what each principal publishes to and reads from each topic.

use std::{collections::BTreeMap, sync::Arc};

use busbar_proto::{TopicId, ops};

use super::{Selection, window::RateWindow};
use crate::{
    cluster::LocalNode,
    service::monitoring::node_metrics::OTHER_TOPICS,
    telemetry::{
        Metrics,
        accounts::{Balance, Totals},
        exposition::{Exposition, Labels},
    },
};

/// An account is listed until this many samples have found it unchanged.
const IDLE_SAMPLES_MAX: u32 = 60;

/// The name and the help text of each total's metric.
const METRICS: Totals<(&str, &str)> = [
    ("busbar_principal_published_records_total", "Records that a principal has published, without duplicates."),
    ("busbar_principal_published_bytes_total", "Bytes of the batches that a principal has published, as it sent them."),
    ("busbar_principal_read_records_total", "Records that this node sent to a principal, each time it sent them."),
    ("busbar_principal_read_bytes_total", "Bytes of the batches that this node sent to a principal."),
];

#[derive(Default)]
struct Rates {
    window: RateWindow<4, 5>,
    /// The number of further samples for which the account is listed.
    samples_left: u32,
}

/// The rates of the node's accounts, by topic and principal.
#[derive(Default)]
pub(super) struct PrincipalRates(BTreeMap<(Option<TopicId>, Arc<str>), Rates>);

impl PrincipalRates {
    /// Ends an interval. The map is rebuilt, which drops the rates of accounts that no longer exist.
    pub(super) fn sample(&mut self, metrics: &Metrics, seconds: f64) {
        metrics.tick_accounts();
        let mut old = std::mem::take(&mut self.0);
        for Balance { topic, principal, totals } in metrics.balances() {
            let key = (topic, principal);
            let mut rates = old.remove(&key).unwrap_or_default();
            let is_idle = rates.window.sample(seconds, totals) == [0; 4];
            rates.samples_left = if is_idle { rates.samples_left.saturating_sub(1) } else { IDLE_SAMPLES_MAX };
            self.0.insert(key, rates);
        }
    }

    /// The accounts that were used in the last minute. Those without a topic are listed only with `has_all_topics`.
    pub(super) fn list(&self, selection: &Selection<'_>, has_all_topics: bool) -> Vec<ops::PrincipalTraffic> {
        let mut listed = Vec::new();
        for ((topic, principal), rates) in self.0.iter().filter(|(_, rates)| rates.samples_left > 0) {
            let name = match topic {
                Some(id) => selection.topics.get(id).map(String::as_str),
                None => has_all_topics.then_some(OTHER_TOPICS),
            };
            let is_visible = selection.principal.is_none_or(|own| own == &**principal);
            let Some(name) = name.filter(|_| is_visible) else { continue };

            let mut wire = ops::PrincipalTraffic::default();
            wire.principal = principal.to_string();
            wire.topic = name.to_owned();
            [
                wire.records_per_second,
                wire.bytes_per_second,
                wire.read_records_per_second,
                wire.read_bytes_per_second,
            ] = rates.window.rates();
            listed.push(wire);
        }
        listed
    }
}

/// Adds the totals. A scrape needs the right to monitor, with which the list of clients shows the same names.
pub(super) fn export(node: &LocalNode, out: &mut Exposition) {
    let balances = node.metrics.balances();
    let series: Vec<(Labels, Totals<u64>)> = node.catalog.read(|catalog| {
        let labelled = |balance: &Balance| {
            let topic = match balance.topic {
                Some(id) => catalog.topics().by_id(id)?.name.to_string(),
                None => OTHER_TOPICS.to_owned(),
            };
            Some((vec![("principal", balance.principal.to_string()), ("topic", topic)], balance.totals))
        };
        balances.iter().filter_map(labelled).collect()
    });

    for (position, (name, help)) in METRICS.into_iter().enumerate() {
        let used = series.iter().filter(|(_, totals)| totals[position] > 0);
        out.counters(name, help, used.map(|(labels, totals)| (labels.clone(), totals[position])));
    }
}

//! The rates of topics and of the whole node, the node's latency, and its last minutes.

use std::collections::{BTreeMap, VecDeque};

use busbar_proto::{TopicId, ops};

use super::{
    HISTORY_SECONDS,
    producers::Published,
    window::{RateWindow, per_second, sum},
};
use crate::telemetry::{Metrics, metrics::TopicCounters};

/// Stored records, their bytes, refused records, read records and their bytes.
type Counts<T> = [T; 5];

#[derive(Default)]
pub(super) struct Throughput {
    /// The read records and bytes of each topic. `None` stands for the topics that share their counters.
    reads: BTreeMap<Option<TopicId>, RateWindow<2, 5>>,
    node: RateWindow<5, 5>,
    latency: RateWindow<32, 5>,
    history: VecDeque<ops::NodeSample>,
}

impl Throughput {
    /// Ends an interval. `published` is what all producers have published in the interval.
    pub(super) fn sample(&mut self, metrics: &Metrics, published: &Published<u64>, time_ms: i64, seconds: f64) {
        let [read_records, read_bytes] = self.sample_reads(metrics, seconds);
        let [records, bytes, failures, ..] = *published;
        let counts = [records, bytes, failures, read_records, read_bytes];
        self.node.push(seconds, counts);
        let latency = self.latency.sample(seconds, metrics.publish_duration.snapshot().counts);

        // Drop the old samples, and any from the future in case the clock has gone back.
        let oldest_ms = time_ms - i64::from(HISTORY_SECONDS) * 1_000;
        self.history.retain(|sample| sample.time_ms > oldest_ms && sample.time_ms < time_ms);
        self.history.push_back(node_sample(time_ms, per_second(counts, seconds), &per_second(latency, seconds)));
    }

    /// Advances each topic's window of reads, and returns the records and bytes read from all topics in the interval.
    fn sample_reads(&mut self, metrics: &Metrics, seconds: f64) -> [u64; 2] {
        let read_totals = |counters: &TopicCounters| [counters.read.records(), counters.read.bytes()];
        let topics = metrics.topics().into_iter().map(|(id, counters)| (Some(id), read_totals(&counters)));
        let other_topics = (None, read_totals(&metrics.other_topics));

        // The map is rebuilt, which drops the windows of topics that no longer have counters.
        let mut old_windows = std::mem::take(&mut self.reads);
        let mut read_in_interval = [0; 2];
        for (topic, [records, bytes]) in topics.chain([other_topics]) {
            if records == 0 {
                continue;
            }
            let mut window = old_windows.remove(&topic).unwrap_or_default();
            read_in_interval = sum(read_in_interval, window.sample(seconds, [records, bytes]));
            self.reads.insert(topic, window);
        }
        read_in_interval
    }

    /// The node's rates, and its samples from a time on.
    pub(super) fn of_node(&self, from_ms: i64) -> (Option<ops::NodeSample>, Vec<ops::NodeSample>) {
        let time_ms = self.history.back().map_or(0, |last| last.time_ms);
        let history = self.history.iter().filter(|sample| sample.time_ms >= from_ms).copied().collect();
        (Some(node_sample(time_ms, self.node.rates(), &self.latency.rates())), history)
    }

    /// The rates of a topic. `published` has the summed rates of the topic's producers.
    pub(super) fn of_topic(&self, id: TopicId, published: Option<&Published<f64>>) -> ops::TopicTraffic {
        let mut topic = ops::TopicTraffic::default();
        let [records, bytes, failures, _, batches] = published.copied().unwrap_or_default();
        topic.records_per_second = records;
        topic.bytes_per_second = bytes;
        topic.failures_per_second = failures;
        topic.batches_per_second = Some(batches);
        [topic.read_records_per_second, topic.read_bytes_per_second] =
            self.reads.get(&Some(id)).map(RateWindow::rates).unwrap_or_default();
        topic
    }
}

fn node_sample(time_ms: i64, rates: Counts<f64>, latency: &[f64]) -> ops::NodeSample {
    let mut sample = ops::NodeSample::default();
    sample.time_ms = time_ms;
    [
        sample.records_per_second,
        sample.bytes_per_second,
        sample.failures_per_second,
        sample.read_records_per_second,
        sample.read_bytes_per_second,
    ] = rates;
    [sample.latency_p50_ms, sample.latency_p99_ms] = [0.5, 0.99].map(|quantile| quantile_ms(latency, quantile));
    sample
}

/// Interpolates in a histogram whose bucket `n` ends at 2^n microseconds. `None` if it is empty.
fn quantile_ms(buckets: &[f64], quantile: f64) -> Option<f64> {
    // The rank of the wanted observation, counted from the start of the current bucket.
    let mut rank = buckets.iter().sum::<f64>() * quantile;
    let mut end_us = 1.0;
    for &count in buckets {
        if count > 0.0 && rank <= count {
            // A bucket reaches from its start to twice its start.
            let start_us = end_us / 2.0;
            let fraction = rank / count;
            return Some(start_us * (1.0 + fraction) / 1e3);
        }
        rank -= count;
        end_us *= 2.0;
    }
    None
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::env::SystemClock;

    #[test]
    fn a_quantile_lies_within_its_bucket() {
        let mut buckets = [0.0; 32];
        assert_eq!(quantile_ms(&buckets, 0.5), None);
        buckets[10] = 3.0;
        buckets[13] = 1.0;
        assert_eq!([0.375, 0.875].map(|quantile| quantile_ms(&buckets, quantile)), [Some(0.768), Some(6.144)]);
    }

    #[test]
    fn the_history_is_bounded_and_ascends_even_if_the_clock_goes_back() {
        let mut throughput = Throughput::default();
        let metrics = Metrics::new(Arc::new(SystemClock));
        for second in (0..400).chain([398]) {
            throughput.sample(&metrics, &[2, 0, 0, 0, 0], second * 1_000, 1.0);
        }
        let times: Vec<i64> = throughput.of_node(0).1.iter().map(|sample| sample.time_ms / 1_000).collect();
        assert_eq!(times, (100..=398).collect::<Vec<_>>());
    }
}

//! The samples of one scrape, and their text in Prometheus's format. Each scrape builds its series from the current
//! state, so the series of a deleted topic or group need no cleanup.

use std::fmt;

use prometheus_client::{
    collector::Collector,
    encoding::{DescriptorEncoder, MetricEncoder, NoLabelSet, prometheus_text},
    metrics::MetricType,
    registry::Registry,
};

use super::histogram::HistogramSnapshot;

/// The media type of [`Exposition::into_text`].
pub const CONTENT_TYPE: &str = prometheus_text::CONTENT_TYPE;

/// The names and values of a series' labels.
pub(crate) type Labels = Vec<(&'static str, String)>;

/// The value of one series.
#[derive(Clone, Copy, Debug)]
pub enum Value {
    Whole(u64),
    Real(f64),
}

impl From<u64> for Value {
    fn from(value: u64) -> Self {
        Self::Whole(value)
    }
}

impl From<usize> for Value {
    fn from(value: usize) -> Self {
        Self::Whole(value as u64)
    }
}

impl From<bool> for Value {
    fn from(value: bool) -> Self {
        Self::Whole(value.into())
    }
}

impl From<f64> for Value {
    fn from(value: f64) -> Self {
        Self::Real(value)
    }
}

/// The metrics of one scrape, in the order in which they were added.
#[derive(Debug, Default)]
pub struct Exposition(Vec<Family>);

#[derive(Debug)]
struct Family {
    name: &'static str,
    help: &'static str,
    samples: Samples,
}

#[derive(Debug)]
enum Samples {
    Gauges(Vec<(Labels, Value)>),
    Counters(Vec<(Labels, Value)>),
    Histogram(Box<HistogramSnapshot>),
}

impl Exposition {
    /// Adds a gauge without labels.
    pub(crate) fn gauge(&mut self, name: &'static str, help: &'static str, value: impl Into<Value>) {
        self.gauges(name, help, [(Labels::new(), value)]);
    }

    /// Adds a gauge with one series for each set of labels.
    pub fn gauges<V: Into<Value>>(
        &mut self,
        name: &'static str,
        help: &'static str,
        series: impl IntoIterator<Item = (Labels, V)>,
    ) {
        self.0.push(Family { name, help, samples: Samples::Gauges(values(series)) });
    }

    /// Adds a counter without labels. Its name ends with `_total`.
    pub(crate) fn counter(&mut self, name: &'static str, help: &'static str, value: impl Into<Value>) {
        self.counters(name, help, [(Labels::new(), value)]);
    }

    /// Adds a counter with one series for each set of labels. Its name ends with `_total`.
    pub(crate) fn counters<V: Into<Value>>(
        &mut self,
        name: &'static str,
        help: &'static str,
        series: impl IntoIterator<Item = (Labels, V)>,
    ) {
        // The encoder appends the suffix.
        let name = name.strip_suffix("_total").unwrap_or(name);
        self.0.push(Family { name, help, samples: Samples::Counters(values(series)) });
    }

    /// Adds a histogram of seconds.
    pub(crate) fn histogram(&mut self, name: &'static str, help: &'static str, snapshot: HistogramSnapshot) {
        self.0.push(Family { name, help, samples: Samples::Histogram(Box::new(snapshot)) });
    }

    pub fn into_text(self) -> Result<String, fmt::Error> {
        let mut registry = Registry::default();
        let mut text = String::new();
        registry.register_collector(Box::new(self));
        prometheus_text::encode(&mut text, &registry)?;
        Ok(text)
    }
}

fn values<V: Into<Value>>(series: impl IntoIterator<Item = (Labels, V)>) -> Vec<(Labels, Value)> {
    series.into_iter().map(|(labels, value)| (labels, value.into())).collect()
}

impl Collector for Exposition {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        for Family { name, help, samples } in &self.0 {
            let kind = match samples {
                Samples::Gauges(_) => MetricType::Gauge,
                Samples::Counters(_) => MetricType::Counter,
                Samples::Histogram(_) => MetricType::Histogram,
            };
            samples.encode(encoder.encode_descriptor(name, help, None, kind)?)?;
        }
        Ok(())
    }
}

impl Samples {
    fn encode(&self, mut encoder: MetricEncoder<'_>) -> fmt::Result {
        match self {
            Self::Gauges(series) => series.iter().try_for_each(|(labels, value)| match value {
                Value::Whole(value) => encoder.encode_family(labels)?.encode_gauge(value),
                Value::Real(value) => encoder.encode_family(labels)?.encode_gauge(value),
            }),
            Self::Counters(series) => series.iter().try_for_each(|(labels, value)| match value {
                Value::Whole(value) => encoder.encode_family(labels)?.encode_counter::<NoLabelSet, _, f64>(value, None),
                Value::Real(value) => encoder.encode_family(labels)?.encode_counter::<NoLabelSet, _, f64>(value, None),
            }),
            Self::Histogram(snapshot) => {
                let sum = snapshot.sum_us as f64 / 1e6;
                let count = snapshot.counts.iter().sum();
                encoder.encode_histogram::<NoLabelSet>(sum, count, &snapshot.buckets(), None)
            }
        }
    }
}

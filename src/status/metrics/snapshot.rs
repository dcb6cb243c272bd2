//! A registry of constant metrics, filled from one report and encoded once.

use std::collections::BTreeMap;
use std::fmt::{self, Debug, Display};

use prometheus_client::encoding::{
    EncodeGaugeValue, EncodeMetric, MetricEncoder, NoLabelSet, prometheus_text,
};
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::metrics::{MetricType, TypedMetric};
use prometheus_client::registry::Registry;
use weave_common::types::PeerId;
use weave_dns::AnswerTimes;

/// Label names with their values.
pub(super) type Labels = Vec<(&'static str, String)>;

/// The metrics of one scrape. Each method takes the exposed name, and help text without a final
/// period.
#[derive(Debug, Default)]
pub(super) struct Snapshot(Registry);

impl Snapshot {
    /// Adds a gauge without labels.
    pub(super) fn gauge<V>(&mut self, name: &str, help: &str, value: V)
    where
        V: EncodeGaugeValue + Debug + Send + Sync + 'static,
    {
        self.0.register(name, help, ConstGauge::new(value));
    }

    /// Adds a gauge with one series for each sample.
    pub(super) fn gauges<V>(
        &mut self,
        name: &str,
        help: &str,
        samples: impl IntoIterator<Item = (Labels, V)>,
    ) where
        V: EncodeGaugeValue + Debug + Send + Sync + 'static,
    {
        self.0
            .register(name, help, Series::new(samples, ConstGauge::new));
    }

    /// Adds a counter without labels.
    pub(super) fn counter(&mut self, name: &str, help: &str, value: u64) {
        self.counters(name, help, [(Labels::new(), value)]);
    }

    /// Adds a counter with one series for each sample.
    pub(super) fn counters(
        &mut self,
        name: &str,
        help: &str,
        samples: impl IntoIterator<Item = (Labels, u64)>,
    ) {
        // The encoder appends the suffix.
        let name = name.trim_end_matches("_total");
        self.0
            .register(name, help, Series::new(samples, ConstCounter::new));
    }

    /// Adds a histogram in seconds.
    pub(super) fn histogram(&mut self, name: &str, help: &str, times: &AnswerTimes) {
        self.0.register(name, help, Histogram(times.clone()));
    }

    /// Encodes the metrics in the Prometheus text format, version 0.0.4.
    pub(super) fn encode(&self) -> Result<String, fmt::Error> {
        let mut text = String::new();
        prometheus_text::encode(&mut text, &self.0)?;
        Ok(text)
    }
}

/// Returns the labels that identify a peer.
pub(super) fn peer_labels(nickname: &str, id: PeerId) -> Labels {
    labels(&[("peer", &nickname), ("id", &id.short())])
}

/// Formats the values of labels.
pub(super) fn labels(pairs: &[(&'static str, &dyn Display)]) -> Labels {
    pairs
        .iter()
        .map(|(name, value)| (*name, value.to_string()))
        .collect()
}

/// The series of a metric. Unlike the library's `Family`, it has a stable order, and its metric is
/// described even if there are no series.
#[derive(Debug)]
struct Series<M>(BTreeMap<Labels, M>);

impl<M> Series<M> {
    fn new<V>(samples: impl IntoIterator<Item = (Labels, V)>, metric: fn(V) -> M) -> Self {
        let series = samples
            .into_iter()
            .map(|(labels, value)| (labels, metric(value)));
        Self(series.collect())
    }
}

impl<M: EncodeMetric + TypedMetric> EncodeMetric for Series<M> {
    fn encode(&self, mut encoder: MetricEncoder<'_>) -> fmt::Result {
        for (labels, metric) in &self.0 {
            metric.encode(encoder.encode_family(labels)?)?;
        }
        Ok(())
    }

    fn metric_type(&self) -> MetricType {
        M::TYPE
    }
}

/// A histogram whose observations have already been counted.
#[derive(Debug)]
struct Histogram(AnswerTimes);

impl EncodeMetric for Histogram {
    fn encode(&self, mut encoder: MetricEncoder<'_>) -> fmt::Result {
        let times = &self.0;

        // The report's buckets are cumulative, but the encoder accumulates them itself.
        let mut buckets = Vec::new();
        let mut below = 0;
        for bucket in &times.buckets {
            buckets.push((bucket.bound.as_secs_f64(), bucket.count - below));
            below = bucket.count;
        }
        buckets.push((f64::INFINITY, times.count - below));

        encoder.encode_histogram::<NoLabelSet>(times.sum.as_secs_f64(), times.count, &buckets, None)
    }

    fn metric_type(&self) -> MetricType {
        MetricType::Histogram
    }
}

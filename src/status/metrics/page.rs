//! A writer for the Prometheus text format.

use std::fmt::{Display, Write};

use super::METRICS;
use crate::common::types::PeerId;
use crate::dns::AnswerTimes;

/// The output written so far.
#[derive(Debug, Default)]
pub(super) struct Page(pub(super) String);

/// A metric's name and a function that reads its value from a `T`.
type Metric<T> = (&'static str, fn(&T) -> u64);

impl Page {
    /// Writes a metric and its samples, given as pairs of formatted labels and value.
    pub(super) fn all<V: Display>(
        &mut self,
        name: &str,
        samples: impl IntoIterator<Item = (String, V)>,
    ) {
        self.declare(name);
        for (labels, value) in samples {
            self.sample(name, &labels, value);
        }
    }

    /// Writes the same metrics for several objects, each given with its labels.
    pub(super) fn each<T, const N: usize>(
        &mut self,
        all: &[(String, &T)],
        metrics: [Metric<T>; N],
    ) {
        for (name, value) in metrics {
            let samples = all
                .iter()
                .map(|(labels, object)| (labels.clone(), value(object)));
            self.all(name, samples);
        }
    }

    pub(super) fn one(&mut self, name: &str, value: impl Display) {
        self.all(name, [(String::new(), value)]);
    }

    pub(super) fn histogram(&mut self, name: &str, times: &AnswerTimes) {
        self.declare(name);
        let bucket = format!("{name}_bucket");
        for (bound, count) in &times.buckets {
            let labels = labels(&[("le", &bound.as_secs_f64())]);
            self.sample(&bucket, &labels, count);
        }
        self.sample(&bucket, &labels(&[("le", &"+Inf")]), times.count);
        self.sample(&format!("{name}_sum"), "", times.sum.as_secs_f64());
        self.sample(&format!("{name}_count"), "", times.count);
    }

    fn declare(&mut self, name: &str) {
        let mut known = METRICS.lines().filter_map(|line| line.strip_prefix(name));
        let found = known.find_map(|rest| rest.strip_prefix(' ')?.split_once(' '));
        if let Some((kind, help)) = found {
            // Writing to a `String` cannot fail.
            let _ = writeln!(self.0, "# HELP {name} {help}\n# TYPE {name} {kind}");
        }
    }

    fn sample(&mut self, name: &str, labels: &str, value: impl Display) {
        let _ = if labels.is_empty() {
            writeln!(self.0, "{name} {value}")
        } else {
            writeln!(self.0, "{name}{{{labels}}} {value}")
        };
    }
}

/// Formats the labels that identify a peer.
pub(super) fn peer_labels(nickname: &str, id: PeerId) -> String {
    labels(&[("peer", &nickname), ("id", &id.short())])
}

/// Formats a list of labels, escaping the values.
pub(super) fn labels(pairs: &[(&str, &dyn Display)]) -> String {
    let escaped = |value: &dyn Display| {
        let text = value.to_string();
        text.replace('\\', "\\\\")
            .replace('"', "\\\"")
            .replace('\n', "\\n")
    };
    let pairs: Vec<_> = pairs
        .iter()
        .map(|(name, value)| format!("{name}=\"{}\"", escaped(*value)))
        .collect();
    pairs.join(",")
}

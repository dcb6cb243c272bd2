//! The metrics, the benchmark cases and their results.

use std::collections::BTreeMap;

use crate::lab::{Underlay, is_installed};
use crate::network::Kind;

/// A metric that is measured for each network.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Metric {
    /// TCP, one stream, Gb/s.
    Tcp,
    /// TCP, four streams, Gb/s.
    TcpFour,
    /// TCP, one stream in the reverse direction, Gb/s.
    Reverse,
    /// TCP, four streams in the reverse direction, Gb/s.
    ReverseFour,
    /// TCP, one simultaneous stream in each direction, total Gb/s.
    Bidirectional,
    /// CPU seconds of the whole machine per gigabyte, one stream.
    Cpu,
    /// CPU seconds of both daemons per gigabyte, one stream.
    DaemonCpu,
    /// 64-byte datagrams sent, kpps.
    Sent,
    /// 64-byte datagrams received by the other container, kpps.
    Received,
    /// Minimum RTT without other traffic, in microseconds.
    IdleMin,
    /// Median.
    IdleMedian,
    /// 99th percentile.
    IdleTail,
    /// Minimum RTT alongside one TCP stream, in microseconds.
    LoadMin,
    /// Median.
    LoadMedian,
    /// 99th percentile.
    LoadTail,
    /// Peak resident memory of the larger daemon, MB.
    Memory,
}

/// Whether higher or lower values are better.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Better {
    Higher,
    Lower,
}

impl Metric {
    pub(crate) const ALL: [Self; 16] = [
        Self::Tcp,
        Self::TcpFour,
        Self::Reverse,
        Self::ReverseFour,
        Self::Bidirectional,
        Self::Cpu,
        Self::DaemonCpu,
        Self::Sent,
        Self::Received,
        Self::IdleMin,
        Self::IdleMedian,
        Self::IdleTail,
        Self::LoadMin,
        Self::LoadMedian,
        Self::LoadTail,
        Self::Memory,
    ];

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Tcp => "TCP 1, Gb/s",
            Self::TcpFour => "TCP 4",
            Self::Reverse => "reverse 1",
            Self::ReverseFour => "reverse 4",
            Self::Bidirectional => "bidirectional",
            Self::Cpu => "CPU s/GB",
            Self::DaemonCpu => "daemons s/GB",
            Self::Sent => "64 B sent, kpps",
            Self::Received => "received, kpps",
            Self::IdleMin => "idle RTT min, us",
            Self::IdleMedian => "median",
            Self::IdleTail => "p99",
            Self::LoadMin => "busy RTT min, us",
            Self::LoadMedian => "busy median",
            Self::LoadTail => "busy p99",
            Self::Memory => "RSS, MB",
        }
    }

    /// Returns a name that is unambiguous outside the table.
    pub(crate) fn long_name(self) -> &'static str {
        match self {
            Self::IdleMedian => "idle RTT median",
            _ => self.name(),
        }
    }

    /// Returns which direction is better, or `None` if the metric is not compared between networks.
    pub(crate) fn better(self) -> Option<Better> {
        match self {
            Self::Tcp
            | Self::TcpFour
            | Self::Reverse
            | Self::ReverseFour
            | Self::Bidirectional
            | Self::Received => Some(Better::Higher),
            Self::Cpu | Self::IdleMedian | Self::LoadMedian => Some(Better::Lower),
            _ => None,
        }
    }
}

/// The target of a flood of invalid packets.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum FloodTo {
    /// A port that the receiver's firewall drops. This is the baseline for the cost of sending.
    Firewall,
    /// The tunnel's port.
    Tunnel,
}

/// One network on one underlay.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Case {
    pub(crate) underlay: Underlay,
    pub(crate) kind: Kind,
    pub(crate) flood: Option<FloodTo>,
    /// Whether three hosts send to one receiver at the same time.
    pub(crate) fan_in: bool,
}

impl Case {
    const fn new(kind: Kind, underlay: Underlay) -> Self {
        Self {
            underlay,
            kind,
            flood: None,
            fan_in: false,
        }
    }

    pub(crate) fn name(&self) -> String {
        let flood = match self.flood {
            None => "",
            Some(FloodTo::Firewall) => ", flood to a closed port",
            Some(FloodTo::Tunnel) => ", flood to the tunnel",
        };
        let fan_in = if self.fan_in {
            ", from three hosts"
        } else {
            ""
        };
        let (kind, underlay) = (self.kind.name(), self.underlay.name());
        format!("{kind}{flood}{fan_in} ({underlay})")
    }

    pub(crate) fn hosts(&self) -> u8 {
        match (self.fan_in, self.kind, self.flood) {
            (true, ..) => 4,
            (_, Kind::Relayed, _) | (.., Some(_)) => 3,
            _ => 2,
        }
    }

    /// Returns the reason why this case cannot run on this machine, if any.
    pub(crate) fn missing(&self) -> Option<String> {
        let program = self.kind.program()?;
        (!is_installed(program)).then(|| format!("{program} is not installed"))
    }
}

/// Returns all cases in the order in which they run.
pub(crate) fn cases() -> impl Iterator<Item = Case> {
    let both = |kind| [Underlay::Plain, Underlay::Wire].map(|on| Case::new(kind, on));
    let lossy = |kind| [1, 10].map(|lost| Case::new(kind, Underlay::Lossy(lost)));
    let mut cases = vec![Case::new(Kind::Veth, Underlay::Plain)];
    for kind in [
        Kind::Overlay,
        Kind::Clear,
        Kind::Encrypted,
        Kind::Relayed,
        Kind::WireGuardGo,
        Kind::GotaTun,
    ] {
        cases.extend(both(kind));
    }
    for kind in [Kind::Clear, Kind::Encrypted] {
        cases.extend(lossy(kind));
    }
    for flood in [FloodTo::Firewall, FloodTo::Tunnel] {
        cases.push(Case {
            flood: Some(flood),
            ..Case::new(Kind::Encrypted, Underlay::Plain)
        });
    }
    cases.push(Case {
        fan_in: true,
        ..Case::new(Kind::Encrypted, Underlay::Plain)
    });
    cases.sort();
    cases.into_iter()
}

/// The measurements from all rounds.
#[derive(Debug, Default)]
pub(crate) struct Results {
    metrics: BTreeMap<Case, BTreeMap<Metric, Vec<f64>>>,
    pub(crate) skipped: BTreeMap<Case, String>,
}

impl Results {
    pub(crate) fn add(&mut self, case: Case, metrics: BTreeMap<Metric, f64>) {
        let all = self.metrics.entry(case).or_default();
        for (metric, value) in metrics {
            all.entry(metric).or_default().push(value);
        }
    }

    pub(crate) fn skip(&mut self, case: Case, reason: &str) {
        self.skipped.insert(case, reason.to_owned());
    }

    pub(crate) fn cases(&self) -> impl Iterator<Item = &Case> {
        self.metrics.keys()
    }

    /// Returns the median over all rounds.
    pub(crate) fn median(&self, case: &Case, metric: Metric) -> Option<f64> {
        quantile(self.metrics.get(case)?.get(&metric)?, 0.5)
    }

    /// Returns the median for the two-host case without a flood.
    pub(crate) fn plain(&self, kind: Kind, underlay: Underlay, metric: Metric) -> Option<f64> {
        self.median(&Case::new(kind, underlay), metric)
    }
}

/// Returns the quantile `fraction` (0 to 1) of `values`, or `None` if there are none.
pub(crate) fn quantile(values: &[f64], fraction: f64) -> Option<f64> {
    let mut sorted = values.to_vec();
    sorted.sort_by(f64::total_cmp);
    let last = sorted.len().checked_sub(1)?;
    #[expect(
        clippy::cast_possible_truncation,
        clippy::cast_sign_loss,
        reason = "an index"
    )]
    let at = (last as f64 * fraction).round() as usize;
    sorted.get(at).copied()
}

/// Formats a value with about three significant digits.
pub(crate) fn number(value: f64) -> String {
    match value {
        v if v >= 100.0 => format!("{v:.0}"),
        v if v >= 10.0 => format!("{v:.1}"),
        v => format!("{v:.2}"),
    }
}

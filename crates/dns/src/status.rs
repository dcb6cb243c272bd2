//! Status types for weaveDNS.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use weave_common::types::{DnsName, PeerId, SegmentId};

use super::answer::QueryOutcome;
use super::owners::Standby;
use super::table::Entry;

/// The status of weaveDNS.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct DnsStatus {
    /// The domain that weaveDNS is authoritative for.
    pub domain: DnsName,
    /// The TTL of answers in seconds.
    #[serde(rename = "ttl_seconds")]
    pub ttl: u32,
    /// The listen address, or the reason why the server is not listening.
    #[serde(flatten, with = "weave_common::json::listening")]
    #[cfg_attr(
        feature = "schema",
        schemars(with = "weave_common::json::listening::Fields")
    )]
    pub listening: Result<SocketAddr, String>,
    /// Whether it is a problem if the server is not listening: its address was set explicitly, or a
    /// running container was started with it.
    pub server_required: bool,
    /// Number of local containers whose queries to Docker's embedded DNS server are intercepted.
    #[serde(rename = "intercepted_containers")]
    pub intercepted: usize,
    /// The servers to which external names are forwarded.
    pub upstreams: Vec<SocketAddr>,
    /// The name servers that containers use when weaveDNS does not respond.
    pub fallbacks: Vec<IpAddr>,
    /// Query counters since startup.
    pub counters: DnsCounters,
    /// Number of deleted name records that are retained for replication.
    pub tombstones: usize,
    /// Total number of entries, counting each name once per address.
    #[serde(rename = "known_entries")]
    pub known: usize,
    /// Number of entries registered on this host.
    #[serde(rename = "local_entries")]
    pub local: usize,
    /// Number of entries whose host is unreachable.
    #[serde(rename = "unreachable_entries")]
    pub unreachable: usize,
    /// The containers that stand by, on this host and on the reachable ones.
    #[serde(default)]
    pub standbys: Vec<Standby>,
    /// All entries, if they were requested.
    pub entries: Vec<DnsEntry>,
}

impl DnsStatus {
    /// Error in `listening` until the server has first tried to bind its address.
    pub const STARTING: &str = "not started";
}

/// Labels for query outcomes, in the order of [`QueryOutcome`].
pub(super) const OUTCOMES: [&str; QueryOutcome::Failed as usize + 1] = [
    "found",
    "empty",
    "unknown",
    "refused",
    "ignored",
    "forwarded",
    "failed",
];

/// Query counters since startup.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct DnsCounters {
    /// Number of queries by type (`A`, `AAAA`, `PTR` or `other`) and outcome.
    pub by_type: BTreeMap<String, BTreeMap<String, u64>>,
    /// Response times of the queries that this server answered itself.
    pub answer_times: AnswerTimes,
    /// Number of failed queries per upstream server.
    pub upstream_failures: BTreeMap<SocketAddr, u64>,
    /// The most recent reason why a query could not be forwarded.
    pub last_failure: Option<String>,
}

/// A histogram of answer times.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct AnswerTimes {
    /// Cumulative buckets, in ascending order.
    pub buckets: Vec<AnswerTimeBucket>,
    /// The number of answers.
    pub count: u64,
    /// The sum of all answer times.
    #[serde(rename = "sum_seconds", with = "weave_common::json::seconds")]
    #[cfg_attr(feature = "schema", schemars(with = "f64"))]
    pub sum: Duration,
}

/// A bucket of the histogram of answer times.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct AnswerTimeBucket {
    /// The upper bound.
    #[serde(rename = "up_to_seconds", with = "weave_common::json::seconds")]
    #[cfg_attr(feature = "schema", schemars(with = "f64"))]
    pub bound: Duration,
    /// The number of answers that took at most this long.
    pub count: u64,
}

impl AnswerTimes {
    pub(super) fn record(&mut self, elapsed: Duration) {
        for bucket in &mut self.buckets {
            if elapsed <= bucket.bound {
                bucket.count += 1;
            }
        }
        self.count += 1;
        self.sum += elapsed;
    }
}

impl DnsCounters {
    /// Returns the number of queries per outcome, summed over all types.
    pub fn total(&self) -> [(&'static str, u64); OUTCOMES.len()] {
        OUTCOMES.map(|outcome| {
            let counts = self
                .by_type
                .values()
                .filter_map(|by_outcome| by_outcome.get(outcome));
            (outcome, counts.sum())
        })
    }
}

/// A name with one of its addresses.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct DnsEntry {
    /// The name.
    pub name: DnsName,
    /// The address.
    pub address: IpAddr,
    /// The name of the container that has the address, if any.
    pub container: Option<String>,
    /// The segment whose containers can resolve the name. `None` means that all can.
    pub segment: Option<SegmentId>,
    /// The peer where the name was registered.
    pub peer: PeerId,
    /// Whether that peer is reachable. If not, the entry resolves for another 30 seconds, and only
    /// if no reachable peer has the name.
    pub reachable: bool,
}

impl DnsEntry {
    /// Returns `None` if the entry's host has sent a malformed name or segment.
    pub(super) fn new(entry: &Entry<'_>) -> Option<Self> {
        Some(Self {
            name: entry.name.parse().ok()?,
            address: entry.address,
            container: entry.container.map(str::to_owned),
            segment: entry.segment.map(SegmentId::parse).transpose().ok()?,
            peer: entry.owner,
            reachable: entry.presence.is_current(),
        })
    }
}

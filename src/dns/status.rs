//! What weaveDNS says of itself.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::answer::Outcome;
use crate::types::{DnsName, PeerId, SegmentId};

/// The state of weaveDNS, with all names that it knows.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DnsStatus {
    /// The domain of all names.
    pub domain: DnsName,
    /// How long answers may be remembered, in seconds.
    pub ttl: u32,
    /// Where queries are answered, or why they are not.
    pub listening: Result<SocketAddr, String>,
    /// The name servers that are asked for names outside the domain.
    pub upstreams: Vec<SocketAddr>,
    /// The name servers that containers use when weaveDNS does not respond.
    #[serde(default)]
    pub fallbacks: Vec<IpAddr>,
    /// Queries since the start.
    pub counters: DnsCounters,
    /// Records of names that are gone, of which others may still have to be told.
    #[serde(default)]
    pub tombstones: usize,
    /// How many addresses of names this host knows.
    #[serde(default)]
    pub known: usize,
    /// Number of entries registered on this host.
    #[serde(default)]
    pub local: usize,
    /// How many of them are not answered, as their hosts cannot be reached.
    #[serde(default)]
    pub unreachable: usize,
    /// All names that this host knows, where they are asked for.
    pub entries: Vec<DnsEntry>,
}

impl DnsStatus {
    /// Error in `listening` until the server has first tried to bind its address.
    pub const STARTING: &str = "not started";
}

/// The results of queries, as reports call them; in the order of [`Outcome`].
pub(super) const OUTCOMES: [&str; Outcome::Failed as usize + 1] = [
    "found",
    "empty",
    "unknown",
    "refused",
    "ignored",
    "forwarded",
    "failed",
];

/// Queries since the start.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DnsCounters {
    /// Their number by what they asked for, `A`, `AAAA`, `PTR` or `other`, and by result.
    pub by_type: BTreeMap<String, BTreeMap<String, u64>>,
    /// The times that this server's own answers took.
    pub answer_times: AnswerTimes,
    /// How often each of the host's servers was asked and did not answer.
    pub upstream_failures: BTreeMap<SocketAddr, u64>,
    /// Why the host's servers did not answer, the last time that none did.
    pub last_failure: Option<String>,
}

/// A histogram of answer times.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AnswerTimes {
    /// How many took no longer than each of these times.
    pub within: Vec<(Duration, u64)>,
    /// The number of answers.
    pub count: u64,
    /// The sum of all answer times.
    pub sum: Duration,
}

impl DnsCounters {
    /// The number of all queries, by result.
    pub fn total(&self) -> [(&'static str, u64); OUTCOMES.len()] {
        OUTCOMES.map(|outcome| {
            let of_types = self.by_type.values();
            (outcome, of_types.filter_map(|all| all.get(outcome)).sum())
        })
    }
}

/// A name with one of its addresses.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DnsEntry {
    /// The name.
    pub name: DnsName,
    /// The address.
    pub address: IpAddr,
    /// The container that has the address, if a container has it.
    pub container: Option<String>,
    /// The segment whose containers are told of it; `None` when all are.
    pub segment: Option<SegmentId>,
    /// The peer where the name was registered.
    pub peer: PeerId,
    /// Whether that peer can be reached; the name is not answered while it cannot.
    pub reachable: bool,
}

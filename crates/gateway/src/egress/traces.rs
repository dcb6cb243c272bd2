//! The runs of `weave trace` from one restricted container. Sans-IO.
//!
//! A trace sends real queries and probes from the container's namespace, but must neither open an
//! address nor appear in the flows. The container could imitate any mark on them, so the trace first
//! announces them over the control socket. The container could also forge the responses that the
//! trace gets, so only the answers that the daemon has seen let a probe pass.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};
use weave_common::types::DnsName;
use weave_policy::{Decision, Traffic};

use super::answers::MAX_ANSWERS;

/// How long an announcement lasts. A probe's closed socket can linger for as long
/// (`tcp_fin_timeout`).
pub(super) const TRACE_LIFETIME: Duration = Duration::from_secs(60);

/// A connection with which `weave trace` is about to test an external destination.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Probe {
    /// The destination.
    pub address: IpAddr,
    /// The protocol and the destination port.
    pub traffic: Traffic,
    /// The source port, or the identifier of a ping.
    pub source_port: u16,
}

/// What outbound policy does with the connection that a [`Probe`] stands for.
#[derive(Debug, Serialize, Deserialize)]
pub struct Explanation {
    /// The decision, for a program that first looks up the traced name, if there is one.
    pub decision: Decision,
    /// What else the user should know.
    pub notes: Vec<String>,
}

/// The announced lookups, by the name as the user has typed it.
#[derive(Debug, Default)]
pub(super) struct Traces(BTreeMap<DnsName, Trace>);

#[derive(Debug)]
struct Trace {
    announced: Instant,
    /// The addresses in the answers, each with the full name that was looked up.
    answers: BTreeMap<IpAddr, DnsName>,
}

impl Traces {
    pub(super) fn announce(&mut self, typed: DnsName, now: Instant) {
        // A concurrent trace of the same name still needs its answers.
        let answers = self.0.remove(&typed).map(|trace| trace.answers);
        let trace = Trace {
            announced: now,
            answers: answers
                .filter(|all| all.len() < MAX_ANSWERS / 2)
                .unwrap_or_default(),
        };
        self.0.insert(typed, trace);
    }

    pub(super) fn expire(&mut self, now: Instant) {
        self.0
            .retain(|_, trace| now < trace.announced + TRACE_LIFETIME);
    }

    /// Returns whether a trace may look up the full name `name`.
    pub(super) fn expects(&self, name: &DnsName) -> bool {
        self.0.keys().any(|typed| completes(name, typed))
    }

    pub(super) fn handle_answer(&mut self, name: &DnsName, addresses: &[IpAddr]) {
        for (typed, trace) in &mut self.0 {
            if completes(name, typed) && trace.answers.len() < MAX_ANSWERS {
                trace
                    .answers
                    .extend(addresses.iter().map(|address| (*address, name.clone())));
            }
        }
    }

    /// Returns the full name for which the trace of `typed` has got `address`.
    pub(super) fn full_name(&self, typed: &DnsName, address: IpAddr) -> Option<DnsName> {
        self.0.get(typed)?.answers.get(&address).cloned()
    }
}

/// Returns whether `name` is `typed`, with or without a search domain.
fn completes(name: &DnsName, typed: &DnsName) -> bool {
    let domain = name.as_str().strip_prefix(typed.as_str());
    domain.is_some_and(|domain| domain.is_empty() || domain.starts_with('.'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_announcement_covers_one_name_for_a_while() {
        let [typed, full, other] = ["db", "db.corp.example", "db2.corp.example"]
            .map(|name| name.parse::<DnsName>().unwrap());
        let (address, now) = (IpAddr::from([192, 0, 2, 1]), Instant::now());

        let mut traces = Traces::default();
        traces.announce(typed.clone(), now);
        assert!(traces.expects(&full) && !traces.expects(&other));

        traces.handle_answer(&other, &[address]);
        assert_eq!(traces.full_name(&typed, address), None);
        traces.handle_answer(&full, &[address]);
        assert_eq!(traces.full_name(&typed, address).as_ref(), Some(&full));

        traces.expire(now + TRACE_LIFETIME);
        assert!(!traces.expects(&full));
    }
}

//! The log of outbound flows, which outlives their containers. Sans-IO.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Instant;

use weave_common::types::SegmentId;
use weave_linux::nftables::Counter;
use weave_policy::{
    Allowlist, Destination, FLOW_LIFETIME, Flow, FlowKey, Identity, Protocol, Traffic, Usage, Use,
    Verdict,
};
use weave_resolver::DNS_PORT;

/// Maximum number of flows for each client and verdict. Beyond that, the older half is dropped.
const MAX_FLOWS: usize = 2048;

/// Maximum number of stopped clients and their flows together. The oldest clients are dropped.
const MAX_STOPPED: usize = 16_384;

/// The destination of an outbound flow or DNS query.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Target {
    /// A name that the container has looked up.
    Lookup(Destination),
    /// The reverse lookups of all addresses that the container has not got from DNS.
    ReverseLookup,
    /// The description of a denied lookup, whose name need not be valid in a label.
    DeniedLookup(String),
    /// A port of a name or an address.
    Connection(Destination, Traffic),
    /// One of the container's DNS servers, to which Docker can forward queries from inside the
    /// container. It is never suggested, because allowing it would permit queries for any name.
    NameServer(IpAddr, Traffic),
}

/// The flows of each service, and of each container that belongs to none.
#[derive(Debug, Default)]
pub(super) struct FlowLog(BTreeMap<Identity, Client>);

#[derive(Debug, Default)]
struct Client {
    /// The allowlist of the most recently started container.
    allowlist: Allowlist,
    running: usize,
    /// When the last container stopped, if none is running.
    stopped: Option<Instant>,
    /// Whether allowed flows are missing.
    has_lost_flows: bool,
    /// The number of denied packets and lookups.
    denials: u64,
    flows: BTreeMap<Verdict, Flows>,
}

/// The traffic to each target, and when it was last seen.
type Flows = BTreeMap<(SegmentId, Target), (Counter, Instant)>;

impl FlowLog {
    pub(super) fn handle_start(&mut self, container: &Identity, allowlist: &Allowlist) {
        let client = self.0.entry(container.without_replica()).or_default();
        client.has_lost_flows &= client.running > 0;
        client.running += 1;
        client.stopped = None;

        // Verdicts that were recorded under a different allowlist would be misleading.
        if client.allowlist != *allowlist {
            client.allowlist = allowlist.clone();
            client.flows.clear();
        }
    }

    pub(super) fn handle_stop(&mut self, container: &Identity, now: Instant) {
        if let Some(client) = self.0.get_mut(&container.without_replica()) {
            client.running -= 1;
            client.stopped = (client.running == 0).then_some(now);
        }
        self.expire(now);
    }

    /// Records that allowed flows of a container may have gone unnoticed.
    pub(super) fn handle_loss(&mut self, container: &Identity) {
        if let Some(client) = self.0.get_mut(&container.without_replica()) {
            client.has_lost_flows = true;
        }
    }

    pub(super) fn handle_flow(
        &mut self,
        container: &Identity,
        flow: (SegmentId, Target),
        verdict: Verdict,
        increase: Counter,
        now: Instant,
    ) {
        let Some(client) = self.0.get_mut(&container.without_replica()) else {
            return;
        };

        if verdict == Verdict::Denied {
            client.denials += increase.packets;
        }

        let flows = client.flows.entry(verdict).or_default();
        let (total, seen) = flows.entry(flow).or_insert((Counter::default(), now));
        total.packets += increase.packets;
        total.bytes += increase.bytes;
        *seen = now;

        if flows.len() > MAX_FLOWS {
            let mut times: Vec<_> = flows.values().map(|(_, seen)| *seen).collect();
            let (_, median, _) = times.select_nth_unstable(MAX_FLOWS / 2);
            flows.retain(|_, (_, seen)| seen > median);
            client.has_lost_flows |= verdict == Verdict::Allowed;
        }
    }

    /// Returns the connections and the denied lookups that have been active recently.
    pub(super) fn flows(&self, now: Instant) -> Vec<Flow> {
        let mut all = Vec::new();
        for (identity, client) in &self.0 {
            for (&verdict, flows) in &client.flows {
                for ((segment, target), (total, seen)) in flows {
                    let idle = now.duration_since(*seen);
                    if total.packets > 0
                        && idle < FLOW_LIFETIME
                        && let Some((server, port)) = target.listed_as()
                    {
                        all.push(Flow {
                            key: FlowKey {
                                client: identity.clone(),
                                server: Identity::stand_in(&server),
                                port,
                                verdict,
                                segment: segment.clone(),
                            },
                            network: String::new(),
                            packets: total.packets,
                            bytes: total.bytes,
                            idle_seconds: idle.as_secs(),
                        });
                    }
                }
            }
        }
        all
    }

    /// Returns the number of denials for each service. Other containers share the empty name.
    pub(super) fn denials(&self) -> BTreeMap<String, u64> {
        let mut denials = BTreeMap::new();
        for (identity, client) in &self.0 {
            let service = identity.service.is_some().then(|| identity.to_string());
            *denials.entry(service.unwrap_or_default()).or_default() += client.denials;
        }
        denials
    }

    /// Returns the lookups and connections that a suggested label must allow for each client.
    pub(super) fn usage(&mut self, now: Instant) -> BTreeSet<Usage> {
        self.expire(now);

        let mut all = BTreeSet::new();
        for (identity, client) in &self.0 {
            let mut uses = vec![Use::Nothing];
            if client.has_lost_flows {
                uses.push(Use::Lost);
            }
            for ((_, target), _) in client.flows.get(&Verdict::Allowed).into_iter().flatten() {
                match target.clone() {
                    Target::Lookup(name) => uses.push(Use::Lookup(name)),
                    Target::ReverseLookup => uses.push(Use::ReverseLookup),
                    Target::Connection(to, traffic) => uses.push(Use::Connection(to, traffic)),
                    Target::NameServer(address, _) => uses.push(Use::NameServer(address)),
                    Target::DeniedLookup(_) => {}
                }
            }

            for used in uses {
                let client = identity.clone();
                all.insert(Usage { client, used });
            }
        }
        all
    }

    /// Drops stopped clients once they expire, and the oldest ones beyond [`MAX_STOPPED`].
    fn expire(&mut self, now: Instant) {
        let mut stopped = Vec::new();
        for (identity, client) in &self.0 {
            if let Some(since) = client.stopped {
                let flows: usize = client.flows.values().map(BTreeMap::len).sum();
                stopped.push((now.duration_since(since), 1 + flows, identity.clone()));
            }
        }
        stopped.sort_unstable();

        let mut total = 0;
        for (age, size, identity) in stopped {
            total += size;
            if total > MAX_STOPPED || age >= FLOW_LIFETIME {
                self.0.remove(&identity);
            }
        }
    }
}

impl Target {
    /// Returns the server and the port of the target's flow, if it is worth listing.
    fn listed_as(&self) -> Option<(String, Traffic)> {
        match self {
            Self::Lookup(_) | Self::ReverseLookup => None,
            Self::DeniedLookup(description) => {
                Some((description.clone(), Traffic::Port(Protocol::Udp, DNS_PORT)))
            }
            Self::Connection(destination, traffic) => Some((destination.to_string(), *traffic)),
            Self::NameServer(address, traffic) => Some((address.to_string(), *traffic)),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn start(log: &mut FlowLog, name: &str, label: &str) -> Identity {
        let identity = Identity::stand_in(name);
        log.handle_start(&identity, &label.parse().unwrap());
        identity
    }

    fn connect(log: &mut FlowLog, client: &Identity, port: u16, verdict: Verdict, now: Instant) {
        let traffic = Traffic::Port(Protocol::Tcp, port);
        let target = Target::Connection("a.example".parse().unwrap(), traffic);
        let packet = Counter {
            packets: 1,
            bytes: 60,
        };
        log.handle_flow(
            client,
            (SegmentId::of_name("web"), target),
            verdict,
            packet,
            now,
        );
    }

    fn has_lost(log: &mut FlowLog, now: Instant) -> bool {
        log.usage(now).iter().any(|usage| usage.used == Use::Lost)
    }

    #[test]
    fn a_scan_displaces_only_its_own_flows_of_that_verdict() {
        let now = Instant::now();
        let mut log = FlowLog::default();
        let scanner = start(&mut log, "scanner", "*");
        connect(&mut log, &scanner, 443, Verdict::Allowed, now);
        let other = start(&mut log, "other", "*");
        connect(&mut log, &other, 443, Verdict::Denied, now);

        for port in 1..10_000 {
            connect(
                &mut log,
                &scanner,
                port,
                Verdict::Denied,
                now + Duration::from_micros(port.into()),
            );
        }
        let flows = log.flows(now);
        assert!(flows.len() <= MAX_FLOWS + 2);
        assert_eq!(
            flows
                .iter()
                .filter(|flow| flow.key.port.to_string() == "443/tcp")
                .count(),
            2
        );
        assert!(!has_lost(&mut log, now));

        for port in 1..10_000 {
            connect(&mut log, &scanner, port, Verdict::Allowed, now);
        }
        assert!(has_lost(&mut log, now));

        log.handle_stop(&scanner, now);
        start(&mut log, "scanner", "*");
        assert!(!has_lost(&mut log, now));
    }

    #[test]
    fn flows_outlive_their_container_but_not_its_label() {
        let now = Instant::now();
        let mut log = FlowLog::default();
        for (label, expected) in [("*", 0), ("*", 1), ("none", 0)] {
            let job = start(&mut log, "job", label);
            assert_eq!(log.flows(now).len(), expected);
            connect(&mut log, &job, 443, Verdict::Allowed, now);
            log.handle_stop(&job, now);
        }
        assert!(log.usage(now + FLOW_LIFETIME).is_empty());
    }

    #[test]
    fn stopped_containers_take_bounded_room() {
        let mut now = Instant::now();
        let mut log = FlowLog::default();
        for number in 0..20 {
            let job = start(&mut log, &format!("job{number}"), "*");
            for port in 1..2000 {
                connect(&mut log, &job, port, Verdict::Allowed, now);
            }
            now += Duration::from_secs(1);
            log.handle_stop(&job, now);
        }

        let flows = log.flows(now);
        assert!(flows.len() <= MAX_STOPPED);
        assert!(flows.iter().any(|flow| &*flow.key.client.name == "job19"));
    }
}

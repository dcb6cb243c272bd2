//! Accumulates the kernel's counters into flows between named parties. Sans-IO.
//!
//! The kernel counts by address, and addresses are reused, so a counter is attributed to containers
//! when it is first read.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use ipnet::IpNet;
use tracing::debug;
use weave_common::types::SegmentId;
use weave_linux::nftables::Counter;

use super::counters::{CounterSet, FLOW_SET_SIZE, Reason, Subject};
use super::losses::{Losses, Servers};
use super::party::{Party, Verdict};
use super::rule::Traffic;
use super::status::{Flow, FlowKey, Violations};
use super::survey::{BlindSpot, Cause, Findings, Observation};
use super::workload::Identity;

/// Maximum number of denied flows, and of all other flows. Neither kind can displace the other.
const MAX_FLOWS: usize = 4096;

/// How long an idle flow is listed. Suggestions include it for as long as its server is running, so
/// that they cover weekly jobs.
pub const FLOW_LIFETIME: Duration = Duration::from_secs(24 * 3600);

/// How long a flow counts as active after its last packet: Linux's longest retransmission timeout.
pub(super) const ACTIVITY_TIMEOUT: Duration = Duration::from_secs(120);

/// How long an idle counter stays in the kernel. It knows which side of the flow is the client.
const COUNTER_LIFETIME: Duration = Duration::from_secs(3600);

/// The size of a set above which idle counters are deleted at once. A full set misses new flows,
/// and a large one is slow to read.
const CROWDED: usize = 8192;

/// How long a warning about a violation lasts after its last packet.
const WARNING_LIFETIME: Duration = Duration::from_secs(600);

/// How many unexplained increases a counter remembers, and their minimum interval. They span more
/// than the minute that one cause can explain, so an increase from before that is not forgotten.
const MAX_UNEXPLAINED: usize = 8;
const UNEXPLAINED_INTERVAL: Duration = Duration::from_secs(10);

/// The flow or violation to which a counter contributes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Attribution {
    Flow(Box<Sighting>),
    /// The violations of a segment and service.
    Violation((SegmentId, String), Reason),
    /// Nothing: the port is unknown, or the flow is also counted at its destination.
    None,
}

/// A flow with all that is needed to decide on it again, even after its parties are gone.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Sighting {
    pub key: FlowKey,
    /// `None` if the client is known only by its address.
    pub client: Option<Arc<Party>>,
    pub client_address: IpAddr,
    pub server_address: IpAddr,
    /// The server's bridge port, if the flow was counted there.
    pub server_port: Option<String>,
    /// The last verdict of the server's policy, or `None` if the server has no policy.
    pub decision: Option<Verdict>,
    /// For outside clients, the subnets from which the server's policy allowed the flow's port.
    pub allowed_subnets: Vec<IpNet>,
}

/// A total or a spoofed address whose counter has grown recently.
#[derive(Debug)]
pub(super) struct RecentViolation {
    pub subject: Subject,
    /// For a spoofed address, whether all recent increases had a harmless cause.
    pub is_explained: bool,
}

/// The flows and violations that this host has seen.
#[derive(Debug, Default)]
pub(super) struct FlowLog {
    counters: BTreeMap<CounterSet, BTreeMap<Vec<u8>, Reading>>,
    /// The sets that a previous daemon has filled, until they are first read.
    inherited: BTreeSet<CounterSet>,
    flows: BTreeMap<FlowId, Record>,
    violations: BTreeMap<(SegmentId, String), BTreeMap<Reason, u64>>,
    losses: Losses,
}

/// Identifies a flow, whose verdict may change.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct FlowId {
    segment: SegmentId,
    client: Identity,
    server: Identity,
    port: Traffic,
    /// A rule for a subnet decides differently for each IP version.
    is_ipv6: bool,
    /// A rule for a subnet also admits only some of the outside clients.
    outside_verdict: Option<Verdict>,
}

/// The history of a flow.
#[derive(Debug)]
pub(super) struct Record {
    pub sighting: Sighting,
    total: Counter,
    pub seen: Instant,
    /// Since when the flow has had no pause of [`ACTIVITY_TIMEOUT`].
    pub active_since: Instant,
    /// Whether the flow was denied even while all sources for its port matched a container.
    pub is_unwanted: bool,
}

/// The last value of a counter.
#[derive(Debug)]
struct Reading {
    counter: Counter,
    changed: Instant,
    /// Whether the value dates from before this daemon, and so may be much older than `changed`.
    is_inherited: bool,
    /// When the counter has recently grown without a known cause. See [`FlowLog::explain`].
    unexplained: Vec<Instant>,
    attribution: Attribution,
}

impl Sighting {
    /// Adopts the decision of `server` if it differs from the last one. Otherwise the verdict stays
    /// as the kernel has reported it, which may be for a reason that the rules do not show.
    pub(super) fn update_verdict(&mut self, server: &Party) {
        let mut decision = None;
        if server.guard.is_some() {
            let client = self.client.as_deref();
            decision = Some(
                server
                    .decide(client, self.client_address, self.key.port)
                    .verdict,
            );
        }

        if decision != self.decision {
            self.decision = decision;
            self.key.verdict = decision.unwrap_or(Verdict::Allowed);
        }
    }

    /// Returns the clients that a suggested label must allow for this flow.
    fn clients(&self) -> Vec<Identity> {
        // A port that only admits some subnets must not be opened to everyone.
        if self.key.verdict == Verdict::Allowed
            && self.decision != Some(Verdict::Allowed)
            && !self.allowed_subnets.is_empty()
        {
            let subnets = self.allowed_subnets.iter().copied();
            return subnets.map(Identity::of_subnet).collect();
        }
        vec![self.key.client.clone()]
    }

    /// Records that the flow, or others like it, will be missing from suggestions.
    fn record_loss(&self, losses: &mut Losses, cause: Cause, now: Instant) {
        // The host of the server is responsible for its flows, and denied ones are not suggested.
        if let Some(port) = &self.server_port
            && self.key.verdict != Verdict::Denied
        {
            losses.record(port, Some(&self.key.server), cause, now);
        }
    }
}

impl FlowLog {
    /// Notes that the kernel still has the counters of a previous daemon.
    pub(super) fn inherit_counters(&mut self) {
        self.inherited = CounterSet::all().collect();
    }

    /// Adds the current contents of a set, and returns the keys to delete from it.
    ///
    /// `attribute` returns `None` if the counter's port no longer exists, and otherwise the
    /// counter's current attribution. The sets of one pass should have the same `now`.
    pub(super) fn handle_counters(
        &mut self,
        set: CounterSet,
        counters: Vec<(Vec<u8>, Counter)>,
        mut attribute: impl FnMut(&Subject) -> Option<Attribution>,
        now: Instant,
    ) -> Vec<Vec<u8>> {
        // A dump repeats elements if the set grows meanwhile.
        let counters: BTreeMap<_, _> = counters.into_iter().collect();
        let is_full = counters.len() >= FLOW_SET_SIZE;
        let lifetime = if counters.len() > CROWDED {
            Duration::ZERO
        } else {
            COUNTER_LIFETIME
        };

        let is_inherited = self.inherited.remove(&set);
        let mut previous = self.counters.remove(&set).unwrap_or_default();
        let mut readings = BTreeMap::new();
        let mut expired = Vec::new();
        for (key, counter) in counters {
            // A lower value means that the element was recreated.
            let last = previous
                .remove(&key)
                .filter(|last| last.counter.packets <= counter.packets);
            let mut reading = match last {
                Some(last) if last.counter == counter => last,
                last => {
                    let current = set.decode(&key).and_then(|subject| attribute(&subject));
                    self.handle_increase(last, counter, current, now)
                }
            };
            reading.is_inherited |= is_inherited;

            if is_full && let Attribution::Flow(sighting) = &reading.attribution {
                sighting.record_loss(&mut self.losses, Cause::CountersFull, now);
            }
            if now.duration_since(reading.changed) > lifetime {
                expired.push(key);
            } else {
                readings.insert(key, reading);
            }
        }

        self.counters.insert(set, readings);
        for is_denied in [false, true] {
            self.evict(is_denied, now);
        }
        expired
    }

    /// Forgets the last readings, because the kernel's counters were deleted.
    pub(super) fn handle_reset(&mut self) {
        self.counters.clear();
        self.inherited.clear();
    }

    /// Records that flows to any of `servers` may have gone unnoticed.
    pub(super) fn handle_loss(&mut self, servers: &Servers, cause: Cause, now: Instant) {
        for (port, server) in servers {
            self.losses.record(port, server.as_ref(), cause, now);
        }
    }

    /// Forgets the idle flows and the losses that no longer concern any of the local `servers`.
    pub(super) fn handle_servers(&mut self, servers: &Servers, now: Instant) {
        let running: BTreeSet<_> = servers.values().flatten().map(Identity::group).collect();
        let is_expired = |_: &FlowId, record: &mut Record| {
            let key = &record.sighting.key;
            let is_needed = key.verdict != Verdict::Denied && running.contains(&key.server.group());
            !is_needed && now.duration_since(record.seen) >= FLOW_LIFETIME
        };
        for (_, Record { sighting, .. }) in self.flows.extract_if(.., is_expired) {
            sighting.record_loss(&mut self.losses, Cause::Expired, now);
        }

        self.losses.handle_servers(servers, FLOW_LIFETIME, now);
    }

    pub(super) fn has_flows(&self) -> bool {
        !self.flows.is_empty()
    }

    pub(super) fn records_mut(&mut self) -> impl Iterator<Item = &mut Record> {
        self.flows.values_mut()
    }

    /// Returns all flows, so that their verdicts can be brought up to date.
    pub(super) fn sightings_mut(&mut self) -> impl Iterator<Item = &mut Sighting> {
        self.flows.values_mut().map(|record| &mut record.sighting)
    }

    /// Returns the flows that have been active recently.
    pub(super) fn flows(&self, now: Instant) -> Vec<Flow> {
        let mut flows = BTreeMap::new();
        for record in self.flows.values() {
            let idle = now.duration_since(record.seen);
            if idle >= FLOW_LIFETIME {
                continue;
            }

            // Both IP versions share a row if they have the same verdict.
            let key = &record.sighting.key;
            let flow = flows.entry(key).or_insert_with(|| Flow {
                key: key.clone(),
                network: String::new(),
                packets: 0,
                bytes: 0,
                idle_seconds: u64::MAX,
            });
            flow.packets += record.total.packets;
            flow.bytes += record.total.bytes;
            flow.idle_seconds = flow.idle_seconds.min(idle.as_secs());
        }
        flows.into_values().collect()
    }

    /// Returns the flows to named servers, and the servers whose flows are known to be incomplete.
    pub(super) fn findings(&self) -> Findings {
        let mut findings = Findings {
            blind_spots: self.losses.blind_spots(),
            ..Findings::default()
        };

        for Record { sighting, .. } in self.flows.values() {
            let key = &sighting.key;
            // A server that is known only by its address has no container to label.
            if key.server.subnet().is_some() {
                continue;
            }

            for client in sighting.clients() {
                let flow = (&client, key.port, key.verdict);
                let observation = Observation::new(&key.server, Some(flow));
                findings.observations.insert(observation);
            }
            if sighting.decision.is_none() {
                findings
                    .blind_spots
                    .insert(BlindSpot::new(&key.server, Cause::Uncounted));
            }
        }
        findings
    }

    /// Returns the violations of the `current` segments and services, and forgets all others.
    pub(super) fn violations(&mut self, current: BTreeSet<(SegmentId, String)>) -> Vec<Violations> {
        self.violations.retain(|owner, _| current.contains(owner));

        let mut violations = Vec::new();
        for owner in current {
            // A series must exist before its first increase, or Prometheus misses the increase.
            let mut packets = BTreeMap::from(Reason::ALL.map(|reason| (reason, 0)));
            if let Some(counted) = self.violations.get(&owner) {
                packets.extend(counted);
            }

            let (segment, service) = owner;
            violations.push(Violations {
                segment,
                service,
                packets,
            });
        }
        violations
    }

    /// Looks for harmless causes of the recent increases in `set`, which has been read at `now`.
    ///
    /// `is_explained` gets the time at which an increase was seen. It is asked again at every call,
    /// because the cause may become known only later.
    pub(super) fn explain(
        &mut self,
        set: CounterSet,
        now: Instant,
        is_explained: impl Fn(&Subject, Instant) -> bool,
    ) {
        for (key, reading) in self.counters.entry(set).or_default() {
            let Some(subject) = set.decode(key) else {
                continue;
            };

            let has_grown = reading.changed == now && !reading.is_inherited;
            let times = &mut reading.unexplained;
            let is_due = times
                .last()
                .is_none_or(|last| *last + UNEXPLAINED_INTERVAL <= now);
            if has_grown && is_due {
                if times.len() == MAX_UNEXPLAINED {
                    times.remove(0);
                }
                times.push(now);
            }

            times.retain(|seen| now < *seen + WARNING_LIFETIME && !is_explained(&subject, *seen));
        }
    }

    /// Returns the totals and the spoofed addresses whose counters have grown recently.
    pub(super) fn recent_violations(&self, now: Instant) -> Vec<RecentViolation> {
        let mut violations = Vec::new();
        for (set, readings) in &self.counters {
            if matches!(set, CounterSet::Flows(..)) {
                continue;
            }
            for (key, reading) in readings {
                if !reading.is_inherited
                    && now.duration_since(reading.changed) < WARNING_LIFETIME
                    && let Some(subject) = set.decode(key)
                {
                    violations.push(RecentViolation {
                        subject,
                        is_explained: reading.unexplained.is_empty(),
                    });
                }
            }
        }
        violations
    }

    /// Adds a counter's increase since its `last` reading, and returns the new reading.
    fn handle_increase(
        &mut self,
        last: Option<Reading>,
        counter: Counter,
        current: Option<Attribution>,
        now: Instant,
    ) -> Reading {
        let (before, former, unexplained) = match last {
            Some(last) => (last.counter, last.attribution, last.unexplained),
            None => (Counter::default(), Attribution::None, Vec::new()),
        };
        let increase = Counter {
            packets: counter.packets - before.packets,
            bytes: counter.bytes.saturating_sub(before.bytes),
        };

        let attribution = current.unwrap_or(former);
        match &attribution {
            Attribution::Flow(sighting) => self.add_flow(sighting, increase, now),
            Attribution::Violation(owner, reason) => {
                let packets = self.violations.entry(owner.clone()).or_default();
                *packets.entry(*reason).or_default() += increase.packets;
            }
            Attribution::None => {}
        }

        Reading {
            counter,
            changed: now,
            is_inherited: false,
            unexplained,
            attribution,
        }
    }

    fn add_flow(&mut self, sighting: &Sighting, increase: Counter, now: Instant) {
        let key = sighting.key.clone();
        let id = FlowId {
            outside_verdict: key.client.is_outside().then_some(key.verdict),
            segment: key.segment,
            client: key.client,
            server: key.server,
            port: key.port,
            is_ipv6: sighting.client_address.is_ipv6(),
        };
        let record = self.flows.entry(id).or_insert_with(|| Record {
            sighting: sighting.clone(),
            total: Counter::default(),
            seen: now,
            active_since: now,
            is_unwanted: false,
        });

        // If the verdict has changed between two passes, the flow has grown in two sets. The later
        // verdict is the one that agrees with the policy.
        if record.seen < now || sighting.decision == Some(key.verdict) {
            record.sighting = sighting.clone();
        }
        record.total.packets += increase.packets;
        record.total.bytes += increase.bytes;
        if now >= record.seen + ACTIVITY_TIMEOUT {
            record.active_since = now;
        }
        record.seen = now;
    }

    /// Enforces [`MAX_FLOWS`] for one kind of flow. The client with the most flows loses its oldest
    /// first, so that a scan or a crawler displaces only its own.
    fn evict(&mut self, is_denied: bool, now: Instant) {
        let flows = self.flows.iter();
        let flows = flows
            .filter(|(_, record)| (record.sighting.key.verdict == Verdict::Denied) == is_denied);
        let excess = flows.clone().count().saturating_sub(MAX_FLOWS);
        if excess == 0 {
            return;
        }
        debug!(excess, is_denied, "evicting flows from the full log");

        // A sender that is not a known endpoint can choose any address, so all such senders count
        // as one client.
        let mut by_client = BTreeMap::<_, Vec<_>>::new();
        for (id, record) in flows {
            let client = id.client.subnet().is_none().then_some(&id.client);
            let importance = (record.seen, record.total.packets);
            by_client.entry(client).or_default().push((importance, id));
        }

        let mut candidates = Vec::new();
        for mut flows in by_client.into_values() {
            flows.sort_unstable_by_key(|flow| Reverse(flow.0));
            for (rank, (importance, id)) in flows.into_iter().enumerate() {
                candidates.push((Reverse(rank), importance, id.clone()));
            }
        }
        candidates.sort_unstable();

        for (_, _, id) in &candidates[..excess] {
            if let Some(Record { sighting, .. }) = self.flows.remove(id) {
                sighting.record_loss(&mut self.losses, Cause::Evicted, now);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::counters::FlowSet;
    use crate::workload::tests::workload;

    const SET: CounterSet = CounterSet::Flows(FlowSet::Inbound, 4);

    fn counter(port: u16, packets: u64) -> (Vec<u8>, Counter) {
        let key = [
            &[0; 24][..],
            &[10, 0, 0, 1, 6, 0, 0, 0],
            &port.to_be_bytes(),
            &[0; 2],
        ]
        .concat();
        (
            key,
            Counter {
                packets,
                bytes: packets * 100,
            },
        )
    }

    fn db() -> Identity {
        workload("shop/db", &[]).identity.unwrap()
    }

    fn causes(log: &FlowLog) -> Vec<Cause> {
        log.findings()
            .blind_spots
            .iter()
            .map(|spot| spot.cause)
            .collect()
    }

    /// Attributes all counters to `shop/db`, whose policy allows them.
    fn attribute(verdict: Verdict) -> impl Fn(&Subject) -> Option<Attribution> {
        move |subject| {
            let Subject::Flow {
                address, traffic, ..
            } = subject
            else {
                return None;
            };
            let key = FlowKey {
                client: Identity::of_address(*address),
                server: db(),
                port: *traffic,
                verdict,
                segment: SegmentId::of_name("web"),
            };
            Some(Attribution::Flow(Box::new(Sighting {
                key,
                client: None,
                client_address: *address,
                server_address: *address,
                server_port: Some("vpe1".to_owned()),
                decision: Some(Verdict::Allowed),
                allowed_subnets: Vec::new(),
            })))
        }
    }

    #[test]
    fn totals_survive_the_deletion_of_idle_counters() {
        let (mut log, start) = (FlowLog::default(), Instant::now());
        let mut read = |packets, after| {
            let counters = vec![counter(80, packets), counter(80, packets)];
            log.handle_counters(SET, counters, attribute(Verdict::Allowed), start + after)
                .len()
        };
        assert_eq!(read(3, Duration::ZERO), 0);
        assert_eq!(read(5, Duration::ZERO), 0);
        assert_eq!(read(5, 2 * COUNTER_LIFETIME), 1);
        assert_eq!(read(7, 2 * COUNTER_LIFETIME), 0);
        let flows = log.flows(start + 2 * COUNTER_LIFETIME);
        assert_eq!(
            (flows.len(), flows[0].packets, flows[0].bytes),
            (1, 12, 1200)
        );
        assert_eq!(log.flows(start + 2 * FLOW_LIFETIME), []);
    }

    #[test]
    fn violations_from_before_a_restart_are_recent_only_once_they_recur() {
        let mut log = FlowLog::default();
        let now = Instant::now();
        log.inherit_counters();

        for (packets, recent) in [(3, 0), (3, 0), (4, 1)] {
            let total = (vec![0; 20], Counter { packets, bytes: 0 });
            log.handle_counters(CounterSet::Totals, vec![total], |_| None, now);
            assert_eq!(log.recent_violations(now).len(), recent);
        }
    }

    #[test]
    fn a_harmless_cause_explains_only_the_increases_around_it() {
        let set = CounterSet::Spoofed(4);
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let mut log = FlowLog::default();

        // The cause covers the 30 seconds before it.
        let mut read = |seconds, packets, cause: Option<u64>| {
            let counter = (vec![0; 20], Counter { packets, bytes: 0 });
            log.handle_counters(set, vec![counter], |_| None, at(seconds));

            let covers = |seen| cause.is_some_and(|cause| at(cause - 30) <= seen);
            log.explain(set, at(seconds), |_, seen| covers(seen));
            log.recent_violations(at(seconds))[0].is_explained
        };

        assert!(!read(100, 1, None));
        assert!(!read(110, 2, None));
        assert!(read(120, 2, Some(115)), "both increases precede the cause");

        assert!(!read(200, 3, None));
        assert!(!read(500, 4, Some(500)), "the earlier increase remains");
        assert!(read(800, 4, None), "the earlier increase has expired");
    }

    #[test]
    fn a_port_scan_does_not_displace_allowed_flows() {
        let (mut log, start) = (FlowLog::default(), Instant::now());
        log.handle_counters(
            SET,
            vec![counter(80, 1)],
            attribute(Verdict::Allowed),
            start,
        );
        let denied = CounterSet::Flows(FlowSet::Denied, 4);
        let mut scan = |seconds| {
            let counters = (100..10_100).map(|port| counter(port, 1)).collect();
            let now = start + Duration::from_secs(seconds);
            log.handle_counters(denied, counters, attribute(Verdict::Denied), now)
                .len()
        };
        assert_eq!((scan(1), scan(2)), (0, 10_000));
        let flows = log.flows(start);
        assert_eq!(flows.len(), MAX_FLOWS + 1);
        assert!(
            flows
                .iter()
                .any(|flow| flow.key.verdict == Verdict::Allowed)
        );
        assert_eq!(causes(&log), []);
    }

    #[test]
    fn a_busy_client_displaces_only_its_own_flows() {
        let start = Instant::now();
        let later = start + Duration::from_secs(1);
        let api = workload("shop/api", &[]).identity.unwrap();

        for (quiet, busy) in [
            (Verdict::Allowed, Verdict::Allowed),
            (Verdict::Denied, Verdict::Allowed),
            (Verdict::Denied, Verdict::Denied),
        ] {
            let from_api = |subject: &Subject| {
                let mut attribution = attribute(quiet)(subject)?;
                if let Attribution::Flow(sighting) = &mut attribution {
                    sighting.key.client = api.clone();
                }
                Some(attribution)
            };
            let mut log = FlowLog::default();
            log.handle_counters(SET, vec![counter(80, 1)], from_api, start);

            let counters = (100..5100).map(|port| counter(port, 1)).collect();
            log.handle_counters(SET, counters, attribute(busy), later);

            let flows = log.flows(later);
            assert!(flows.iter().any(|flow| flow.key.client == api), "{quiet}");
        }
    }

    #[test]
    fn a_flow_is_listed_once_with_its_latest_verdict() {
        let denied = CounterSet::Flows(FlowSet::Denied, 4);
        let start = Instant::now();
        let later = start + Duration::from_secs(1);
        let mut log = FlowLog::default();
        let mut read = |set, packets, verdict, now| {
            log.handle_counters(set, vec![counter(80, packets)], attribute(verdict), now);
            let flows = log.flows(now);
            assert_eq!(flows.len(), 1);
            flows[0].key.verdict
        };

        read(SET, 1, Verdict::Allowed, start);
        assert_eq!(read(denied, 1, Verdict::Denied, start), Verdict::Allowed);
        assert_eq!(read(denied, 2, Verdict::Denied, later), Verdict::Denied);
    }

    #[test]
    fn a_full_log_and_a_full_set_are_reported() {
        let read = |count: usize| {
            let mut log = FlowLog::default();
            let counters = (0..count).map(|port| counter(port as u16, 1)).collect();
            log.handle_counters(SET, counters, attribute(Verdict::Allowed), Instant::now());
            causes(&log)
        };

        assert_eq!(read(10), []);
        assert!(read(MAX_FLOWS + 1).contains(&Cause::Evicted));
        assert!(read(FLOW_SET_SIZE).contains(&Cause::CountersFull));
    }

    #[test]
    fn flows_expire_only_after_their_server_has_stopped_and_are_then_reported() {
        let mut log = FlowLog::default();
        let start = Instant::now();
        let later = start + 7 * FLOW_LIFETIME;
        log.handle_counters(
            SET,
            vec![counter(80, 1)],
            attribute(Verdict::Allowed),
            start,
        );

        log.handle_servers(&[("vpe2".to_owned(), Some(db()))].into(), later);
        assert_eq!(log.findings().observations.len(), 1);
        assert_eq!(causes(&log), []);

        log.handle_servers(&Servers::new(), later);
        assert!(!log.has_flows());
        assert_eq!(causes(&log), [Cause::Expired]);
    }
}

//! Accumulates the kernel's counters into flows between named parties. Sans-IO.
//!
//! The kernel counts by address, and addresses are reused, so a counter is attributed to containers
//! when it is first read.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use super::counters::{CounterSet, Reason, Subject};
use super::member::Verdict;
use super::status::{Flow, FlowKey, Violations};
use crate::common::types::SegmentId;
use crate::linux::nftables::Counter;

/// Maximum number of flows. Denied flows are evicted first, so that a port scan cannot displace the
/// others.
const MAX_FLOWS: usize = 4096;

/// How long an idle flow is listed.
const FLOW_LIFETIME: Duration = Duration::from_secs(24 * 3600);

/// How long an idle counter stays in the kernel. It knows which side of the flow is the client.
const COUNTER_LIFETIME: Duration = Duration::from_secs(3600);

/// The size of a set above which idle counters are deleted at once. A full set misses new flows,
/// and a large one is slow to read.
const CROWDED: usize = 8192;

/// What a counter contributes to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Attribution {
    Flow(Box<FlowKey>),
    /// The violations of a segment and service.
    Violation((SegmentId, String), Reason),
    /// Nothing: the port is unknown, or the flow is also counted at its destination.
    None,
}

/// The flows and violations that this host has seen.
#[derive(Debug, Default)]
pub(super) struct FlowLog {
    counters: BTreeMap<CounterSet, BTreeMap<Vec<u8>, Reading>>,
    flows: BTreeMap<FlowKey, (Counter, Instant)>,
    violations: BTreeMap<(SegmentId, String), BTreeMap<Reason, u64>>,
}

/// The last value of a counter.
#[derive(Debug)]
struct Reading {
    counter: Counter,
    changed: Instant,
    attribution: Attribution,
}

impl FlowLog {
    /// Adds the current contents of a set, and returns the keys to delete from it.
    ///
    /// `attribute` returns `None` if the counter's port no longer exists, and otherwise what it
    /// currently stands for.
    pub(super) fn handle_counters(
        &mut self,
        set: CounterSet,
        counters: Vec<(Vec<u8>, Counter)>,
        mut attribute: impl FnMut(&Subject) -> Option<Attribution>,
        now: Instant,
    ) -> Vec<Vec<u8>> {
        let mut previous = self.counters.remove(&set).unwrap_or_default();
        let lifetime = if counters.len() > CROWDED {
            Duration::ZERO
        } else {
            COUNTER_LIFETIME
        };
        // A dump repeats elements if the set grows meanwhile.
        let counters: BTreeMap<_, _> = counters.into_iter().collect();
        let (mut readings, mut expired) = (BTreeMap::new(), Vec::new());
        for (key, counter) in counters {
            // A lower value means that the element was recreated.
            let last = previous
                .remove(&key)
                .filter(|last| last.counter.packets <= counter.packets);
            let reading = match last {
                Some(last) if last.counter == counter => {
                    if now.duration_since(last.changed) > lifetime {
                        expired.push(key);
                        continue;
                    }
                    last
                }
                last => {
                    let before = last.as_ref().map(|last| last.counter).unwrap_or_default();
                    let current = set.decode(&key).and_then(|subject| attribute(&subject));
                    let attribution = current.or(last.map(|last| last.attribution));
                    let attribution = attribution.unwrap_or(Attribution::None);
                    let packets = counter.packets - before.packets;
                    let bytes = counter.bytes.saturating_sub(before.bytes);
                    self.add(&attribution, Counter { packets, bytes }, now);
                    Reading {
                        counter,
                        changed: now,
                        attribution,
                    }
                }
            };
            readings.insert(key, reading);
        }
        self.counters.insert(set, readings);
        self.evict(now);
        expired
    }

    /// Forgets the last readings, because the kernel's counters were deleted.
    pub(super) fn handle_reset(&mut self) {
        self.counters.clear();
    }

    pub(super) fn flows(&self, now: Instant) -> Vec<Flow> {
        let flows = self
            .flows
            .iter()
            .filter(|(_, (_, seen))| now.duration_since(*seen) < FLOW_LIFETIME);
        let flows = flows.map(|(key, (counter, seen))| Flow {
            key: key.clone(),
            network: String::new(),
            packets: counter.packets,
            bytes: counter.bytes,
            idle_seconds: now.duration_since(*seen).as_secs(),
        });
        flows.collect()
    }

    /// Returns the violations of the `current` segments and services, and forgets all others.
    pub(super) fn violations(&mut self, current: BTreeSet<(SegmentId, String)>) -> Vec<Violations> {
        self.violations.retain(|owner, _| current.contains(owner));
        let violations = current.into_iter().map(|owner| {
            // A series must exist before its first increase, or Prometheus misses that.
            let mut packets = BTreeMap::from(Reason::ALL.map(|reason| (reason, 0)));
            packets.extend(self.violations.get(&owner).into_iter().flatten());
            let (segment, service) = owner;
            Violations {
                segment,
                service,
                packets,
            }
        });
        violations.collect()
    }

    fn add(&mut self, attribution: &Attribution, new: Counter, now: Instant) {
        match attribution {
            Attribution::Flow(key) => {
                let flow = self.flows.entry(FlowKey::clone(key));
                let (total, seen) = flow.or_insert((Counter::default(), now));
                total.packets += new.packets;
                total.bytes += new.bytes;
                *seen = now;
            }
            Attribution::Violation(owner, reason) => {
                let packets = self.violations.entry(owner.clone()).or_default();
                *packets.entry(*reason).or_default() += new.packets;
            }
            Attribution::None => {}
        }
    }

    fn evict(&mut self, now: Instant) {
        self.flows
            .retain(|_, (_, seen)| now.duration_since(*seen) < FLOW_LIFETIME);
        let excess = self.flows.len().saturating_sub(MAX_FLOWS);
        if excess == 0 {
            return;
        }
        let mut keys: Vec<_> = self
            .flows
            .iter()
            .map(|(key, (counter, seen))| {
                (
                    key.verdict != Verdict::Denied,
                    *seen,
                    counter.packets,
                    key.clone(),
                )
            })
            .collect();
        keys.sort_unstable();
        for (.., key) in &keys[..excess] {
            self.flows.remove(key);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::policy::Identity;
    use crate::policy::counters::FlowSet;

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

    fn attribute(verdict: Verdict) -> impl Fn(&Subject) -> Option<Attribution> {
        move |subject| {
            let Subject::Flow {
                address, traffic, ..
            } = subject
            else {
                return None;
            };
            Some(Attribution::Flow(Box::new(FlowKey {
                client: Identity::of_address(*address),
                server: Identity::of_address(*address),
                port: *traffic,
                verdict,
                segment: SegmentId::of_name("web"),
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
            let counters = (0..10_000).map(|port| counter(port, 1)).collect();
            let now = start + Duration::from_secs(seconds);
            log.handle_counters(denied, counters, attribute(Verdict::Denied), now)
                .len()
        };
        assert_eq!((scan(1), scan(2)), (0, 10_000));
        let flows = log.flows(start);
        assert_eq!(flows.len(), MAX_FLOWS);
        assert!(
            flows
                .iter()
                .any(|flow| flow.key.verdict == Verdict::Allowed)
        );
    }
}

//! The sans-IO state machine for network policy.
//!
//! It combines the local endpoints with the records of other hosts, and derives the records to
//! publish and the contents of the kernel's table. After the `handle_*` methods, call
//! [`PolicyState::refresh`].

mod parties;
mod view;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;

pub use self::view::NetworkView;
use super::compiler::{Compiler, ElementChanges, MemberId, SelectorId, SetElement};
use super::member::Member;
use super::record::{Interest, Support, decode, encode};
use super::table::PortTable;
use super::workload::Workload;
use crate::common::types::{EndpointId, PeerId, SegmentId};
use crate::datapath::port_name;
use crate::mesh::{Key, Kind, MeshEvent};
use crate::network::{Port, Ports};

/// How long this host keeps its interest in a segment after it has ceased to need it. Otherwise a
/// restarting container would make all hosts withdraw their members and reload their tables.
const INTEREST_LINGER: Duration = Duration::from_secs(15);

/// How long, and how many, removed endpoints are remembered in order to name their last flows.
const DEPARTED_LIFETIME: Duration = Duration::from_secs(60);
const MAX_DEPARTED: usize = 1024;

/// The workloads of the local endpoints, which are stored while the table exists.
pub(super) type StoredWorkloads = BTreeMap<EndpointId, Workload>;

/// The policy of all segments, as this host knows it.
#[derive(Debug)]
pub(super) struct PolicyState {
    me: PeerId,
    /// The admitted endpoints, by port name.
    local: BTreeMap<String, Local>,
    /// The ports of removed endpoints. They are deleted asynchronously, and must not be open until
    /// then.
    blocked: BTreeSet<String>,
    /// The local and remote members.
    members: BTreeMap<MemberId, Arc<Member>>,
    departed: VecDeque<Departed>,
    segments: BTreeMap<SegmentId, Segment>,
    hosts: BTreeMap<PeerId, Host>,
    support: Support,
    /// Until when the flows of all local ports are counted.
    monitored_until: Option<Instant>,
    /// Whether anything but a remote member has changed since the last refresh.
    is_dirty: bool,
    published: BTreeMap<Key, Bytes>,
    ports: PortTable,
    are_ports_changed: bool,
    are_workloads_changed: bool,
    elements: ElementChanges,
    last_selector: SelectorId,
}

#[derive(Debug)]
struct Local {
    endpoint: EndpointId,
    port: Port,
    workload: Workload,
    member: Arc<Member>,
}

#[derive(Debug)]
struct Departed {
    at: Instant,
    member: Arc<Member>,
    /// The port, if the endpoint was local, and whether its flows were counted.
    port: Option<(String, bool)>,
}

#[derive(Debug)]
struct Segment {
    compiler: Compiler,
    /// The interests of other hosts.
    interests: BTreeMap<PeerId, Interest>,
    own_interest: Option<Interest>,
    /// When `own_interest` is lowered, if it is no longer needed.
    lingers_until: Option<Instant>,
}

#[derive(Debug, Default)]
struct Host {
    is_reachable: bool,
    support: Option<Support>,
}

impl PolicyState {
    /// Adopts the ports that exist when the daemon starts.
    ///
    /// If the kernel `has_table`, a port without a stored workload may be protected, and stays
    /// closed until Docker reports its labels.
    pub(super) fn new(
        me: PeerId,
        ports: &Ports,
        mut stored: StoredWorkloads,
        has_table: bool,
    ) -> Self {
        let mut state = Self {
            me,
            local: BTreeMap::new(),
            blocked: BTreeSet::new(),
            members: BTreeMap::new(),
            departed: VecDeque::new(),
            segments: BTreeMap::new(),
            hosts: BTreeMap::new(),
            support: Support::default(),
            monitored_until: None,
            is_dirty: true,
            published: BTreeMap::new(),
            ports: PortTable::default(),
            are_ports_changed: has_table,
            are_workloads_changed: false,
            elements: ElementChanges::default(),
            last_selector: 0,
        };
        for (endpoint, port) in ports {
            let is_unknown = has_table && !port.sandbox.as_os_str().is_empty();
            let fallback = if is_unknown {
                Workload::UNKNOWN
            } else {
                Workload::default()
            };
            state.handle_admit(endpoint, port, stored.remove(endpoint).unwrap_or(fallback));
        }
        state
            .blocked
            .extend(stored.keys().filter(|_| has_table).map(port_name));
        state
    }

    /// Adds or updates a local endpoint.
    pub(super) fn handle_admit(&mut self, endpoint: &EndpointId, port: &Port, workload: Workload) {
        let member = Arc::new(Member::new(port, &workload));
        self.set_member(
            (self.me, endpoint.short().into()),
            Some(Arc::clone(&member)),
        );
        let local = Local {
            endpoint: endpoint.clone(),
            port: port.clone(),
            workload,
            member,
        };
        self.blocked.remove(&port_name(endpoint));
        self.local.insert(port_name(endpoint), local);
        self.is_dirty = true;
    }

    /// Updates the workload of an endpoint, if it has been admitted.
    pub(super) fn handle_identified(&mut self, endpoint: &EndpointId, workload: &Workload) {
        if let Some(local) = self.local.get(&port_name(endpoint))
            && local.workload != *workload
        {
            self.handle_admit(endpoint, &local.port.clone(), workload.clone());
        }
    }

    /// Updates or removes the admitted endpoints. New ports are ignored until they are admitted.
    pub(super) fn handle_ports(&mut self, ports: &Ports, now: Instant) {
        let is_changed =
            |_: &String, local: &mut Local| ports.get(&local.endpoint) != Some(&local.port);
        let changed: Vec<_> = self.local.extract_if(.., is_changed).collect();
        for (name, local) in changed {
            if let Some(port) = ports.get(&local.endpoint) {
                self.handle_admit(&local.endpoint, port, local.workload);
                continue;
            }
            self.set_member((self.me, local.endpoint.short().into()), None);
            if self.ports.contains_key(&name) {
                self.depart(
                    local.member,
                    Some((name.clone(), self.counts_flows(&name))),
                    now,
                );
                self.blocked.insert(name);
            }
            self.is_dirty = true;
        }
    }

    /// Stops blocking ports that the kernel no longer has.
    pub(super) fn handle_deleted(&mut self, ports: &[String]) {
        for port in ports {
            self.is_dirty |= self.blocked.remove(port);
        }
    }

    /// Counts the flows of all local ports until the given time.
    pub(super) fn handle_monitor(&mut self, until: Instant) {
        self.is_dirty |= self.monitored_until.replace(until).is_none();
    }

    /// Records why the table could not be installed, or that it was.
    pub(super) fn handle_installed(&mut self, failure: Option<String>) {
        self.is_dirty |= self.support.failure != failure;
        self.support.failure = failure;
    }

    pub(super) fn handle_mesh_event(&mut self, event: MeshEvent, now: Instant) {
        match event {
            MeshEvent::Record { owner, key, value } => {
                if let Ok(id) = str::from_utf8(&key.id) {
                    self.handle_record(owner, key.kind, id, value.as_deref(), now);
                }
            }
            MeshEvent::Reachable { peer, .. } => {
                self.hosts.entry(peer).or_default().is_reachable = true
            }
            MeshEvent::Unreachable { peer } => {
                self.hosts.entry(peer).or_default().is_reachable = false
            }
            MeshEvent::Forgotten { peer } | MeshEvent::Excluded { peer } => {
                drop(self.hosts.remove(&peer))
            }
            MeshEvent::Current | MeshEvent::Message { .. } => {}
        }
    }

    /// Recomputes the rules of the local ports, and returns the records to publish or withdraw.
    pub(super) fn refresh(&mut self, now: Instant) -> Vec<(Key, Option<Bytes>)> {
        let is_due = self.poll_timeout().is_some_and(|deadline| deadline <= now);
        if !std::mem::take(&mut self.is_dirty) && !is_due {
            return Vec::new();
        }
        self.monitored_until.take_if(|until| *until <= now);
        self.are_workloads_changed = true;
        let is_monitored = self.monitored_until.is_some();
        let mut by_segment = BTreeMap::<_, Vec<_>>::new();
        for (name, local) in &self.local {
            by_segment
                .entry(&local.port.segment)
                .or_default()
                .push((name, local));
        }
        let mut records = BTreeMap::from([(Support::key(), encode(&self.support))]);
        let mut ports: BTreeMap<_, _> = self
            .blocked
            .iter()
            .map(|port| (port.clone(), None))
            .collect();
        for (id, segment) in &mut self.segments {
            let locals = by_segment.remove(id).unwrap_or_default();
            let is_enforcing = locals.iter().any(|(_, local)| local.member.guard.is_some());
            segment.update_interest(is_enforcing, is_monitored && !locals.is_empty(), now);
            records.extend(
                segment
                    .own_interest
                    .map(|interest| (Interest::key(id), encode(&interest))),
            );
            let selectors = (segment.has_policy() && !locals.is_empty()).then(|| {
                locals
                    .iter()
                    .flat_map(|(_, local)| Compiler::selectors_of(&local.member))
                    .collect()
            });
            segment
                .compiler
                .select(selectors, &mut self.last_selector, &mut self.elements);
            let mut addresses = BTreeMap::<_, Vec<_>>::new();
            for (_, Local { port, member, .. }) in &locals {
                addresses
                    .entry(&port.sandbox)
                    .or_default()
                    .extend(member.all_addresses());
            }
            for (name, local) in locals {
                let addresses = &addresses[&local.port.sandbox];
                if let Some(rules) =
                    segment
                        .compiler
                        .port_rules(&local.member, addresses, is_monitored)
                {
                    ports.insert(name.clone(), Some(rules));
                }
                if segment.has_interest() {
                    let key = Key::new(Kind::MEMBER, local.endpoint.short().to_owned());
                    records.insert(key, encode(&local.member));
                }
            }
        }
        self.segments
            .retain(|_, segment| segment.has_interest() || !segment.compiler.is_empty());
        if *self.ports != ports {
            self.ports = Arc::new(ports);
            self.are_ports_changed = true;
        }
        let before = std::mem::replace(&mut self.published, records);
        let withdrawn = before
            .keys()
            .filter(|key| !self.published.contains_key(key));
        let changed = self
            .published
            .iter()
            .filter(|(key, value)| before.get(key) != Some(value));
        withdrawn
            .map(|key| (key.clone(), None))
            .chain(changed.map(|(key, value)| (key.clone(), Some(value.clone()))))
            .collect()
    }

    /// Returns when [`refresh`](Self::refresh) must be called next.
    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        let lingering = self
            .segments
            .values()
            .filter_map(|segment| segment.lingers_until);
        lingering.chain(self.monitored_until).min()
    }

    /// Returns whether the table has changed since the last [`take_update`](Self::take_update).
    pub(super) fn has_update(&self) -> bool {
        self.are_ports_changed || !self.elements.0.is_empty()
    }

    /// Returns the rules of all ports, and the elements that have changed since the last call.
    pub(super) fn take_update(&mut self) -> (PortTable, BTreeMap<SetElement, bool>) {
        self.are_ports_changed = false;
        (
            Arc::clone(&self.ports),
            std::mem::take(&mut self.elements).0,
        )
    }

    /// Like [`take_update`](Self::take_update), but returns all elements.
    pub(super) fn take_snapshot(&mut self) -> (PortTable, Vec<SetElement>) {
        let (ports, _) = self.take_update();
        let elements = self
            .segments
            .values()
            .flat_map(|segment| segment.compiler.elements());
        (ports, elements.collect())
    }

    /// Returns the workloads to store, if they have changed since the last call.
    pub(super) fn take_workloads(&mut self) -> Option<StoredWorkloads> {
        let locals = self.local.values().filter(|_| !self.ports.is_empty());
        let workloads = locals.map(|local| (local.endpoint.clone(), local.workload.clone()));
        std::mem::take(&mut self.are_workloads_changed).then(|| workloads.collect())
    }

    fn handle_record(
        &mut self,
        owner: PeerId,
        kind: Kind,
        id: &str,
        value: Option<&[u8]>,
        now: Instant,
    ) {
        match kind {
            Kind::MEMBER => {
                let member = value.and_then(decode).map(Arc::new);
                let is_removed = member.is_none();
                if let Some(old) = self
                    .set_member((owner, id.into()), member)
                    .filter(|_| is_removed)
                {
                    self.depart(old, None, now);
                }
            }
            Kind::POLICY if id.is_empty() => {
                self.hosts.entry(owner).or_default().support = value.and_then(decode);
            }
            Kind::POLICY => {
                let Ok(segment) = SegmentId::parse(id) else {
                    return;
                };
                let interests = &mut Self::segment(&mut self.segments, &segment).interests;
                match value.and_then(decode) {
                    Some(interest) => interests.insert(owner, interest),
                    None => interests.remove(&owner),
                };
                self.is_dirty = true;
            }
            _ => {}
        }
    }

    /// Replaces or removes a member, and returns the previous one.
    fn set_member(&mut self, id: MemberId, member: Option<Arc<Member>>) -> Option<Arc<Member>> {
        let old = self.members.remove(&id);
        if let Some(old) = &old {
            let segment = Self::segment(&mut self.segments, &old.segment);
            segment.compiler.remove(&id, old, &mut self.elements);
            self.is_dirty |= segment.compiler.is_empty();
        }
        if let Some(member) = member {
            let segment = Self::segment(&mut self.segments, &member.segment);
            segment
                .compiler
                .insert(id.clone(), Arc::clone(&member), &mut self.elements);
            self.members.insert(id, member);
        }
        old
    }

    fn segment<'a>(
        segments: &'a mut BTreeMap<SegmentId, Segment>,
        id: &SegmentId,
    ) -> &'a mut Segment {
        segments.entry(id.clone()).or_insert_with(|| Segment {
            compiler: Compiler::new(id.tag()),
            interests: BTreeMap::new(),
            own_interest: None,
            lingers_until: None,
        })
    }

    fn depart(&mut self, member: Arc<Member>, port: Option<(String, bool)>, now: Instant) {
        self.departed
            .retain(|departed| now.duration_since(departed.at) < DEPARTED_LIFETIME);
        self.departed.truncate(MAX_DEPARTED - 1);
        if !self.ports.is_empty() {
            self.departed.push_front(Departed {
                at: now,
                member,
                port,
            });
        }
    }

    fn counts_flows(&self, port: &str) -> bool {
        matches!(self.ports.get(port), Some(Some(rules)) if rules.counts_flows)
    }
}

impl Segment {
    /// Returns whether any host has protected endpoints on the segment.
    fn has_policy(&self) -> bool {
        self.interests
            .values()
            .chain(&self.own_interest)
            .any(|interest| interest.is_enforcing)
    }

    /// Returns whether any host needs the segment's members.
    fn has_interest(&self) -> bool {
        self.own_interest.is_some() || !self.interests.is_empty()
    }

    fn update_interest(&mut self, is_enforcing: bool, is_monitored: bool, now: Instant) {
        // `None` is less than `Some`, and `false` is less than `true`.
        let needed = (is_enforcing || is_monitored).then_some(Interest { is_enforcing });
        self.lingers_until = (needed < self.own_interest)
            .then(|| self.lingers_until.unwrap_or(now + INTEREST_LINGER))
            .filter(|until| *until > now);
        if self.lingers_until.is_none() {
            self.own_interest = needed;
        }
    }
}

#[cfg(test)]
pub(super) mod tests;

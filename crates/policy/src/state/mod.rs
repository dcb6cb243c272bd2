//! The sans-IO state machine for network policy.
//!
//! It combines the local endpoints with the records of other hosts, and derives the records to
//! publish and the contents of the kernel's table. After the `handle_*` methods, call
//! [`PolicyState::refresh`].

mod attribution;
mod lockouts;
mod replicas;
mod report;
mod view;
mod violations;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use ipnet::IpNet;
use tracing::debug;
use weave_common::cached_json::CachedJson;
use weave_common::types::{EndpointId, PeerId, SegmentId};
use weave_datapath::port_name;
use weave_mesh::{Kind, MeshEvent, Presence, Records};
use weave_network::{EndpointPort, EndpointPorts};

pub use self::report::NetworkView;
use super::compiler::{Compiler, ElementChanges, PortRules, Selector, SelectorId, SetElement};
use super::party::{Party, address_ranges};
use super::record::{Interest, Support, decode, encode};
use super::table::PortTable;
use super::workload::Workload;

/// How long this host keeps its interest in a segment after it has ceased to need it. Otherwise a
/// restarting container would make all hosts withdraw their parties and reload their tables.
const INTEREST_LINGER: Duration = Duration::from_secs(15);

/// How long, and how many, removed endpoints are remembered in order to name their last flows.
const DEPARTED_LIFETIME: Duration = Duration::from_secs(60);
const MAX_DEPARTED: usize = 1024;

/// The workloads of the local endpoints, which are stored while the table exists.
pub(super) type StoredWorkloads = BTreeMap<EndpointId, CachedJson<Workload>>;

/// The policy of all segments, as this host knows it.
#[derive(Debug)]
pub(super) struct PolicyState {
    me: PeerId,
    /// The admitted endpoints, by port name.
    local: BTreeMap<String, Local>,
    /// The ports of removed endpoints. They are deleted asynchronously, and must not be open until
    /// then.
    blocked: BTreeSet<String>,
    /// The addresses that the container of each local endpoint has been given on any network.
    assigned_addresses: BTreeMap<EndpointId, Vec<IpNet>>,

    departed: VecDeque<Departed>,
    segments: BTreeMap<SegmentId, Segment>,
    /// The other hosts.
    hosts: BTreeMap<PeerId, Host>,
    support: Support,
    /// Until when the flows of all local ports are counted.
    monitored_until: Option<Instant>,
    /// Whether the mesh has replayed the records that the previous daemon knew.
    is_replayed: bool,
    /// Whether anything but a remote party has changed since the last refresh.
    is_dirty: bool,

    ports: PortTable,
    are_ports_changed: bool,
    are_workloads_changed: bool,
    elements: ElementChanges,
    last_selector: SelectorId,
}

#[derive(Debug)]
struct Local {
    endpoint: EndpointId,
    port: EndpointPort,
    workload: CachedJson<Workload>,
    party: Arc<Party>,
}

#[derive(Debug)]
struct Departed {
    at: Instant,
    party: Arc<Party>,
    /// The port, if the endpoint was local, and whether its flows were counted.
    port: Option<(String, bool)>,
}

#[derive(Debug, Default)]
struct Segment {
    /// The endpoints of all hosts, while there are local ones or their last flows may be counted.
    compiler: Option<Compiler>,
    /// The interests of other hosts.
    interests: BTreeMap<PeerId, Interest>,
    own_interest: Option<Interest>,
    /// When `own_interest` is lowered, if it is no longer needed.
    lingers_until: Option<Instant>,
}

#[derive(Debug, Default)]
struct Host {
    support: Option<Support>,
    /// The verdict on `support` and on the host's interests.
    support_presence: Presence,
    parties: Records,
    party_presence: Presence,
}

impl PolicyState {
    /// Adopts the ports that exist when the daemon starts.
    ///
    /// If the kernel `has_table`, a port without a stored workload may be protected, and stays
    /// closed until Docker reports its labels.
    pub(super) fn new(
        me: PeerId,
        ports: &EndpointPorts,
        mut stored: StoredWorkloads,
        has_table: bool,
    ) -> Self {
        let mut state = Self {
            me,
            local: BTreeMap::new(),
            blocked: BTreeSet::new(),
            assigned_addresses: BTreeMap::new(),

            departed: VecDeque::new(),
            segments: BTreeMap::new(),
            hosts: BTreeMap::new(),
            support: Support::default(),
            monitored_until: None,
            is_replayed: false,
            is_dirty: true,

            ports: PortTable::default(),
            are_ports_changed: has_table,
            are_workloads_changed: false,
            elements: ElementChanges::default(),
            last_selector: 0,
        };

        for (endpoint, port) in ports {
            let workload = match stored.remove(endpoint) {
                Some(workload) => Workload::clone(&workload),
                None if has_table && !port.is_host() => Workload::UNKNOWN,
                None => Workload::default(),
            };
            state.handle_admit(endpoint, port, workload);
        }

        // The remaining endpoints were removed while the daemon was down, but their ports may exist.
        if has_table {
            state.blocked.extend(stored.keys().map(port_name));
        }
        state
    }

    /// Adds or updates a local endpoint.
    pub(super) fn handle_admit(
        &mut self,
        endpoint: &EndpointId,
        port: &EndpointPort,
        workload: Workload,
    ) {
        let party = Arc::new(Party::new(port, &workload));
        debug!(endpoint = endpoint.short(), identity = ?party.identity, guard = ?party.guard, "admitting an endpoint");

        let local = Local {
            endpoint: endpoint.clone(),
            port: port.clone(),
            workload: workload.into(),
            party,
        };
        self.blocked.remove(&port_name(endpoint));
        self.local.insert(port_name(endpoint), local);
        self.is_dirty = true;
    }

    /// Updates the workload of an endpoint, if it has been admitted.
    pub(super) fn handle_identified(&mut self, endpoint: &EndpointId, workload: &Workload) {
        if let Some(local) = self.local.get(&port_name(endpoint))
            && *local.workload != *workload
        {
            self.handle_admit(endpoint, &local.port.clone(), workload.clone());
        }
    }

    /// Updates or removes the admitted endpoints. New ports are ignored until they are admitted.
    pub(super) fn handle_ports(&mut self, ports: &EndpointPorts, now: Instant) {
        let is_changed =
            |_: &String, local: &mut Local| ports.get(&local.endpoint) != Some(&local.port);
        let changed: Vec<_> = self.local.extract_if(.., is_changed).collect();

        for (name, local) in changed {
            if let Some(port) = ports.get(&local.endpoint) {
                self.handle_admit(&local.endpoint, port, Workload::clone(&local.workload));
                continue;
            }

            if self.ports.contains_key(&name) {
                debug!(port = name, "blocking the port of a removed endpoint");
                let port = (name.clone(), self.counts_flows(&name));
                self.depart(local.party, Some(port), now);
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
            MeshEvent::Records {
                owner,
                kind,
                records,
                presence,
            } => match kind {
                Kind::PARTY => self.handle_parties(owner, records, presence, now),
                Kind::POLICY => self.handle_interests(owner, &records, presence),
                _ => {}
            },
            MeshEvent::Forgotten { peer } | MeshEvent::Excluded { peer } => {
                self.hosts.remove(&peer);
            }
            MeshEvent::Current => {
                self.is_replayed = true;
                self.is_dirty = true;
            }
            _ => {}
        }
    }

    /// Recomputes the rules of the local ports. Returns whether the [`records`](Self::records) may
    /// have changed.
    pub(super) fn refresh(&mut self, now: Instant) -> bool {
        let is_due = self.poll_timeout().is_some_and(|deadline| deadline <= now);
        if !self.is_dirty && !is_due {
            return false;
        }

        self.monitored_until.take_if(|until| *until <= now);
        self.update_siblings();
        self.update_local_parties();
        self.update_ports(now);
        self.remove_unused_segments(now);

        self.is_dirty = false;
        self.are_workloads_changed = true;
        true
    }

    /// Returns this host's records of each kind.
    pub(super) fn records(&self) -> Vec<(Kind, Records)> {
        // The other hosts' records decide which parties to publish, so wait for the replay.
        // Meanwhile, those hosts keep the previous daemon's records.
        if !self.is_replayed {
            return Vec::new();
        }

        let mut policy = vec![("", encode(&self.support))];
        for (id, segment) in &self.segments {
            if let Some(interest) = segment.own_interest {
                policy.push((id.as_str(), encode(&interest)));
            }
        }

        let parties =
            self.local_parties(|id| self.segments.get(id).is_some_and(Segment::has_interest));
        vec![
            (Kind::POLICY, Records::from_iter(policy)),
            (Kind::PARTY, parties),
        ]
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
        self.are_ports_changed || self.elements != ElementChanges::default()
    }

    /// Returns the rules of all ports, and the elements that have changed since the last call.
    pub(super) fn take_update(&mut self) -> (PortTable, ElementChanges) {
        self.are_ports_changed = false;
        (Arc::clone(&self.ports), std::mem::take(&mut self.elements))
    }

    /// Like [`take_update`](Self::take_update), but returns all elements.
    pub(super) fn take_snapshot(&mut self) -> (PortTable, Vec<SetElement>) {
        let (ports, _) = self.take_update();
        let elements = self
            .segments
            .values()
            .filter_map(|segment| segment.compiler.as_ref())
            .flat_map(Compiler::elements);
        (ports, elements.collect())
    }

    /// Returns the workloads to store, if they have changed since the last call.
    pub(super) fn take_workloads(&mut self) -> Option<StoredWorkloads> {
        if !std::mem::take(&mut self.are_workloads_changed) {
            return None;
        }

        // Without a table, a restarted daemon has no ports to keep closed.
        let mut workloads = StoredWorkloads::new();
        if !self.ports.is_empty() {
            for local in self.local.values() {
                workloads.insert(local.endpoint.clone(), local.workload.clone());
            }
        }
        Some(workloads)
    }

    /// Gives each local endpoint the addresses of its container's other endpoints on the segment.
    fn update_siblings(&mut self) {
        let mut interfaces = BTreeMap::<_, Vec<&Local>>::new();
        for local in self.local.values() {
            let container = (local.port.sandbox.as_os_str(), &local.port.segment);
            interfaces.entry(container).or_default().push(local);
        }

        let mut changed = Vec::new();
        for (name, local) in &self.local {
            let mut sibling_addresses = Vec::new();
            for other in &interfaces[&(local.port.sandbox.as_os_str(), &local.port.segment)] {
                if other.endpoint != local.endpoint {
                    sibling_addresses.extend(other.party.all_addresses());
                }
            }

            if sibling_addresses != local.party.sibling_addresses {
                let party = Party {
                    sibling_addresses,
                    ..Party::clone(&local.party)
                };
                changed.push((name.clone(), Arc::new(party)));
            }
        }

        for (name, party) in changed {
            if let Some(local) = self.local.get_mut(&name) {
                local.party = party;
            }
        }
    }

    /// Updates this host's interest in each segment, and compiles the rules of the local ports.
    fn update_ports(&mut self, now: Instant) {
        let is_monitored = self.monitored_until.is_some();
        let mut by_segment = BTreeMap::<_, Vec<_>>::new();
        for local in self.local.values() {
            by_segment
                .entry(&local.port.segment)
                .or_default()
                .push(local);
        }

        let mut ports = BTreeMap::new();
        for port in &self.blocked {
            ports.insert(port.clone(), None);
        }
        for (id, segment) in &mut self.segments {
            let locals = by_segment.remove(id).unwrap_or_default();
            let is_enforcing = locals.iter().any(|local| local.party.guard.is_some());
            segment.update_interest(is_enforcing, is_monitored && !locals.is_empty(), now);
            let has_policy = segment.has_policy();
            let Some(compiler) = &mut segment.compiler else {
                continue;
            };
            let wanted = (has_policy && !locals.is_empty()).then(|| selectors(compiler, &locals));
            // Without ports there is no table, so the first one needs a snapshot anyway.
            if wanted.is_some() && self.ports.is_empty() {
                self.elements = ElementChanges::All;
            }
            compiler.select(wanted, &mut self.last_selector, &mut self.elements);

            if compiler.is_loaded() || is_monitored {
                for (port, rules) in port_rules(compiler, &locals, is_monitored) {
                    ports.insert(port, Some(rules));
                }
            }
        }

        if *self.ports != ports {
            debug!(
                ports = ports.len(),
                "the rules of the local ports have changed"
            );
            self.ports = Arc::new(ports);
            self.are_ports_changed = true;
        }
    }

    /// Returns the records of the local endpoints on the selected segments.
    fn local_parties(&self, is_selected: impl Fn(&SegmentId) -> bool) -> Records {
        let locals = self
            .local
            .values()
            .filter(|local| is_selected(&local.port.segment));
        locals
            .map(|local| (local.endpoint.short(), encode(&local.party)))
            .collect()
    }

    /// Passes the local endpoints to the compilers, and starts one for each segment that gets its first.
    fn update_local_parties(&mut self) {
        for local in self.local.values() {
            let id = &local.port.segment;
            let segment = self.segments.entry(id.clone()).or_default();
            if segment.compiler.is_none() {
                let compiler = segment.compiler.insert(Compiler::new(id));
                for (host, known) in &self.hosts {
                    compiler.set_parties(*host, &known.parties, &mut self.elements);
                }
            }
        }

        let records = self.local_parties(|_| true);
        for compiler in self
            .segments
            .values_mut()
            .filter_map(|segment| segment.compiler.as_mut())
        {
            compiler.set_parties(self.me, &records, &mut self.elements);
        }
    }

    fn remove_unused_segments(&mut self, now: Instant) {
        let local = self.local.values().map(|local| &local.port.segment);
        let departed = self
            .departed
            .iter()
            .filter(|old| old.port.is_some() && old.is_recent(now));
        let used: BTreeSet<_> = local
            .chain(departed.map(|old| &old.party.segment))
            .collect();

        self.segments.retain(|id, segment| {
            if !used.contains(id) {
                segment.compiler = None;
            }
            segment.has_interest() || segment.compiler.is_some()
        });
    }

    fn handle_parties(
        &mut self,
        owner: PeerId,
        records: Records,
        presence: Presence,
        now: Instant,
    ) {
        let mut removed = Vec::new();
        for compiler in self
            .segments
            .values_mut()
            .filter_map(|segment| segment.compiler.as_mut())
        {
            removed.extend(compiler.set_parties(owner, &records, &mut self.elements));
            self.is_dirty |= compiler.is_selection_stale();
        }
        for party in removed {
            self.depart(Arc::new(party), None, now);
        }

        let host = self.hosts.entry(owner).or_default();
        host.parties = records;
        host.party_presence = presence;
    }

    fn handle_interests(&mut self, owner: PeerId, records: &Records, presence: Presence) {
        let host = self.hosts.entry(owner).or_default();
        host.support = records.get("").and_then(decode);
        host.support_presence = presence;

        for (id, segment) in &mut self.segments {
            if records
                .get(id.as_str())
                .and_then(decode::<Interest>)
                .is_none()
            {
                self.is_dirty |= segment.interests.remove(&owner).is_some();
            }
        }
        for (id, value) in records.iter() {
            if let Ok(Ok(id)) = str::from_utf8(id).map(SegmentId::parse)
                && let Some(interest) = decode(value)
            {
                let interests = &mut self.segments.entry(id).or_default().interests;
                self.is_dirty |= interests.insert(owner, interest) != Some(interest);
            }
        }
    }

    fn depart(&mut self, party: Arc<Party>, port: Option<(String, bool)>, now: Instant) {
        self.departed.retain(|departed| departed.is_recent(now));
        self.departed.truncate(MAX_DEPARTED - 1);
        if !self.ports.is_empty() {
            self.departed.push_front(Departed {
                at: now,
                party,
                port,
            });
        }
    }

    fn counts_flows(&self, port: &str) -> bool {
        matches!(self.ports.get(port), Some(Some(rules)) if rules.counts_flows)
    }
}

impl Departed {
    fn is_recent(&self, now: Instant) -> bool {
        now.duration_since(self.at) < DEPARTED_LIFETIME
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

    /// Returns whether any host needs the segment's parties.
    fn has_interest(&self) -> bool {
        self.own_interest.is_some() || !self.interests.is_empty()
    }

    /// Raises this host's interest at once, and lowers it after [`INTEREST_LINGER`].
    fn update_interest(&mut self, is_enforcing: bool, is_monitored: bool, now: Instant) {
        let needed = (is_enforcing || is_monitored).then_some(Interest { is_enforcing });

        // `None` is less than `Some`, and `false` is less than `true`.
        if needed < self.own_interest {
            let until = *self.lingers_until.get_or_insert(now + INTEREST_LINGER);
            if until > now {
                return;
            }
        }

        self.lingers_until = None;
        self.own_interest = needed;
    }
}

/// Returns the selectors that the rules of the local endpoints need.
fn selectors(compiler: &Compiler, locals: &[&Local]) -> BTreeSet<Selector> {
    let parties = locals.iter().map(|local| &local.party);
    parties
        .flat_map(|party| compiler.selectors_of(party))
        .collect()
}

/// Returns the rules of the local endpoints, with the names of their ports.
fn port_rules(
    compiler: &Compiler,
    locals: &[&Local],
    is_monitored: bool,
) -> Vec<(String, PortRules)> {
    let mut ports = Vec::new();
    for local in locals {
        let port = &local.port;
        let filter = compiler.filter(&local.party);
        let rules = PortRules {
            tag: port.segment.tag(),
            mac: port.mac,
            addresses: local.party.source_addresses().collect(),
            subnets: port.subnets.clone(),
            ranges: address_ranges(port, &local.workload),
            is_host: port.is_host(),
            checks_source: compiler.is_loaded(),
            counts_flows: is_monitored || filter.is_some(),
            filter,
        };
        ports.push((port_name(&local.endpoint), rules));
    }
    ports
}

#[cfg(test)]
pub(super) mod tests;

//! The sans-IO state machine for gateways.
//!
//! It combines the routed containers of this host with the records of other hosts. After the
//! `handle_*` methods, the shell asks for the [sockets](State::wanted_sockets) to reserve, for a
//! [plan](State::plan) that uses those that it got, and for the [records](State::records) that
//! describe the outcome.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::net::IpAddr;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use tracing::debug;

use super::GatewayError;
use super::addresses::{Slot, Station};
use super::bridges::DockerBridge;
use super::label::{Port, Request};
use super::layout::{Container, Layout, Socket, Transit};
use super::ports::{self, Distance, Located, Publication};
use super::ranks::{Ranks, current_claimants};
use super::record::{Backend, Claim, GatewayRecord};
use super::status::{BackendStatus, PortStatus};
use super::uplink::UplinkNetwork;
use super::version::Version;
use crate::common::types::{EndpointId, Mac, PeerId, SegmentId};
use crate::datapath::port_name;
use crate::linux::interfaces::{DOCKER_BRIDGES, InterfaceAddress, UPLINK_BRIDGE};
use crate::mesh::MeshEvent;
use crate::network::record::Record;
use crate::network::{self, Ports};

/// How long an unused gateway is kept, so that a restarting container finds it again.
pub(super) const LINGER: Duration = Duration::from_secs(5);

/// How long an unreachable host keeps a port from another service. This must cover the restart of
/// a daemon, on either side.
pub(super) const FAILURE_TIMEOUT: Duration = Duration::from_secs(15);

const DNS_PORT: u16 = 53;

/// The outside addresses of the routed endpoints.
pub(crate) type OutsideAddresses = BTreeMap<EndpointId, Vec<IpAddr>>;

/// This host's identity and settings.
#[derive(Debug, Clone)]
pub(crate) struct Config {
    pub me: PeerId,
    /// The addresses at which this host opens published ports (`WEAVE_PUBLISH_ADDRESSES`).
    pub allowed: Vec<IpNet>,
    /// Whether weaveDNS needs port 53 on Docker's bridges.
    pub has_dns: bool,
    /// Whether the kernel supports IPv6.
    pub has_ipv6: bool,
}

/// The state that lasts as long as the kernel's devices do.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Stored {
    gateways: BTreeMap<SegmentId, Slot>,
    routed: BTreeMap<EndpointId, Routed>,
    /// The outside address that was assigned last. Addresses are reused as late as possible,
    /// because the host still tracks the connections of their previous holders.
    last_outside: u16,
    /// Docker's bridges while there are gateways, because Docker may be down at the next start.
    bridges: Vec<DockerBridge>,
    /// The hosts with records that have been unreachable for [`FAILURE_TIMEOUT`].
    failed: BTreeSet<PeerId>,
}

/// A local endpoint that has a gateway.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Routed {
    segment: SegmentId,
    sandbox: PathBuf,
    mac: Mac,
    subnets: Vec<IpNet>,
    outside: Slot,
    /// Docker gives the default route to only one of a container's endpoints. Only that one can
    /// publish ports, because replies must return through the gateway that requests came from.
    has_default_route: bool,
    backend: Backend,
}

/// An endpoint that is joining its network.
#[derive(Debug)]
pub(super) struct Admission<'a> {
    pub endpoint: &'a EndpointId,
    pub port: &'a network::Port,
    pub mtu: u16,
    pub is_encrypted: bool,
    pub request: &'a Request,
}

/// What Docker reports about a running container that publishes ports.
#[derive(Debug)]
pub(crate) struct Running {
    pub name: String,
    /// Whether it is ready for connections, or `None` until its first health check. That is also
    /// the case after a restart of Docker, which the container may have survived.
    pub is_ready: Option<bool>,
}

/// What the kernel has made of a gateway's layout.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Outcome {
    pub transit_mtu: Option<u16>,
    pub is_working: bool,
}

/// The gateways and published ports, as this host knows them.
#[derive(Debug)]
pub(super) struct State {
    config: Config,
    stored: Stored,
    remote: BTreeMap<SegmentId, BTreeMap<PeerId, GatewayRecord>>,
    reachable: BTreeSet<PeerId>,
    /// When each unreachable host with records counts as failed.
    failing: BTreeMap<PeerId, Instant>,
    ranks: Ranks,
    /// `None` until Docker has reported its networks.
    bridges: Option<Vec<DockerBridge>>,
    /// When the unused gateways are removed.
    unused_until: BTreeMap<SegmentId, Instant>,
    /// The ports that this host accepts, as of the last records.
    open: BTreeMap<SegmentId, BTreeSet<Port>>,
}

/// Inputs. Those that return a Boolean report whether the plan may have changed.
impl State {
    pub(super) fn new(config: Config, stored: Stored, ranks: Ranks) -> Self {
        Self {
            config,
            stored,
            remote: BTreeMap::new(),
            reachable: BTreeSet::new(),
            failing: BTreeMap::new(),
            ranks,
            bridges: None,
            unused_until: BTreeMap::new(),
            open: BTreeMap::new(),
        }
    }

    /// Routes an endpoint through its network's gateway, and returns the gateway's addresses.
    ///
    /// # Errors
    /// Fails if there is no address left for the gateway or the container.
    pub(super) fn handle_admit(
        &mut self,
        new: &Admission<'_>,
    ) -> Result<Vec<IpAddr>, GatewayError> {
        let Admission { port, request, .. } = new;
        self.stored.routed.remove(new.endpoint);

        // Docker would fail to add the route to the gateway a second time.
        let is_twin =
            |other: &Routed| other.sandbox == port.sandbox && other.segment == port.segment;
        if self.stored.routed.values().any(is_twin) {
            return Ok(Vec::new());
        }

        let slot = self.allocate_gateway(&port.segment)?;
        let outside = self.allocate_outside()?;

        let publications = self.publications();
        let mut claims = Vec::new();
        let entries = request.ports.iter().zip(transit_ports(new.endpoint));
        for (&(claimed, target), transit_port) in entries {
            let rank =
                self.ranks
                    .for_claim(&publications, &port.segment, &request.service, claimed);
            claims.push(Claim {
                port: claimed,
                target,
                rank,
                transit_port,
            });
        }

        let routed = Routed {
            segment: port.segment.clone(),
            sandbox: port.sandbox.clone(),
            mac: port.mac,
            subnets: port.subnets.clone(),
            outside,
            has_default_route: false,
            backend: Backend {
                container: request.container.clone(),
                service: request.service.clone(),
                addresses: port.addresses.clone(),
                mtu: new.mtu,
                is_encrypted: new.is_encrypted,
                is_ready: false,
                claims,
            },
        };
        self.stored.routed.insert(new.endpoint.clone(), routed);
        Ok(addresses_like(slot, &port.addresses))
    }

    /// Records whether an endpoint has its container's default route. Returns whether the endpoint
    /// publishes ports.
    pub(super) fn handle_default_route(&mut self, endpoint: &EndpointId, has_it: bool) -> bool {
        let Some(routed) = self.stored.routed.get_mut(endpoint) else {
            return false;
        };
        routed.has_default_route = has_it;
        !routed.backend.claims.is_empty()
    }

    /// Updates the backends' names and readiness. Those that are not `running` are not ready.
    pub(super) fn handle_running(&mut self, running: &BTreeMap<EndpointId, Running>) -> bool {
        let mut is_changed = false;
        for (endpoint, Routed { backend, .. }) in &mut self.stored.routed {
            let Some(container) = running.get(endpoint) else {
                is_changed |= backend.is_ready;
                backend.is_ready = false;
                continue;
            };

            let is_ready = container.is_ready.unwrap_or(backend.is_ready);
            if container.name != backend.container || is_ready != backend.is_ready {
                backend.container.clone_from(&container.name);
                backend.is_ready = is_ready;
                is_changed = true;
            }
        }
        is_changed
    }

    pub(super) fn handle_bridges(&mut self, bridges: Vec<DockerBridge>) -> bool {
        let is_changed = !self.stored.gateways.is_empty() && self.stored.bridges != bridges;
        self.bridges = Some(bridges);
        is_changed
    }

    /// Forgets the endpoints that no longer have a bridge port.
    pub(super) fn handle_ports(&mut self, ports: &Ports) -> bool {
        let routed = &mut self.stored.routed;
        let before = routed.len();
        routed.retain(|endpoint, _| ports.contains_key(endpoint));
        routed.len() != before
    }

    pub(super) fn handle_mesh_event(&mut self, event: MeshEvent) -> bool {
        match event {
            MeshEvent::Record { owner, key, value } => {
                let Ok(Ok(segment)) = str::from_utf8(&key.id).map(SegmentId::parse) else {
                    return false;
                };
                let records = self.remote.entry(segment.clone()).or_default();
                match value.and_then(|value| GatewayRecord::decode(&value).ok()) {
                    Some(record) => records.insert(owner, record.validated()),
                    None => records.remove(&owner),
                };
                if records.is_empty() {
                    self.remote.remove(&segment);
                }
                true
            }
            MeshEvent::Reachable { peer, .. } => {
                self.failing.remove(&peer);
                self.stored.failed.remove(&peer);
                self.reachable.insert(peer) && self.has_records_of(peer)
            }
            MeshEvent::Unreachable { peer }
            | MeshEvent::Forgotten { peer }
            | MeshEvent::Excluded { peer } => {
                self.reachable.remove(&peer) && self.has_records_of(peer)
            }
            MeshEvent::Current | MeshEvent::Message { .. } => false,
        }
    }

    /// Lets time pass for the unreachable hosts and the services that have left.
    pub(super) fn handle_time(&mut self, now: Instant) {
        let owners: BTreeSet<_> = self.remote.values().flat_map(BTreeMap::keys).collect();
        self.failing.retain(|peer, _| owners.contains(peer));
        self.stored.failed.retain(|peer| owners.contains(peer));
        for peer in owners.into_iter().filter(|p| !self.reachable.contains(p)) {
            let deadline = self.failing.entry(*peer).or_insert(now + FAILURE_TIMEOUT);
            if *deadline <= now && self.stored.failed.insert(*peer) {
                debug!(%peer, "offering the ports of an unreachable host to other services");
            }
        }

        let claimants = current_claimants(&self.publications());
        self.ranks.update(claimants, now);
    }

    fn has_records_of(&self, peer: PeerId) -> bool {
        let mut segments = self.remote.values();
        segments.any(|records| records.contains_key(&peer))
    }

    fn allocate_gateway(&mut self, segment: &SegmentId) -> Result<Slot, GatewayError> {
        let gateways = &mut self.stored.gateways;
        if let Some(slot) = gateways.get(segment) {
            return Ok(*slot);
        }

        let is_free = |slot: &Slot| !gateways.values().any(|used| used == slot);
        let slot = Slot::GATEWAYS.map(Slot).find(is_free);
        let slot = slot.ok_or(GatewayError::Exhausted("networks with a gateway"))?;
        debug!(%segment, ?slot, "adding a gateway");
        gateways.insert(segment.clone(), slot);
        Ok(slot)
    }

    fn allocate_outside(&mut self) -> Result<Slot, GatewayError> {
        let used: BTreeSet<_> = self.stored.routed.values().map(|r| r.outside.0).collect();
        let later = Slot::CONTAINERS.filter(|number| *number > self.stored.last_outside);
        let number = later.chain(Slot::CONTAINERS).find(|n| !used.contains(n));
        let number = number.ok_or(GatewayError::Exhausted("containers with a gateway"))?;
        self.stored.last_outside = number;
        Ok(Slot(number))
    }
}

/// Outputs.
impl State {
    pub(super) fn stored(&self) -> &Stored {
        &self.stored
    }

    pub(super) fn ranks(&self) -> &Ranks {
        &self.ranks
    }

    /// Returns Docker's bridges, as of the last plan.
    pub(super) fn bridges(&self) -> &[DockerBridge] {
        &self.stored.bridges
    }

    /// Returns whether there is nothing to maintain, on this host or for another.
    pub(super) fn is_idle(&self) -> bool {
        self.stored.gateways.is_empty() && self.remote.is_empty()
    }

    /// Returns whether any container on any host publishes a port.
    pub(super) fn has_backends(&self) -> bool {
        !self.backends().is_empty()
    }

    /// Returns the sockets that this host should open, given its addresses, each with the name of
    /// a container that asks for it.
    ///
    /// There is one for each address, so that a process that has the port at one address, as DNS
    /// resolvers tend to, keeps only that.
    pub(super) fn wanted_sockets(&self, own: &[InterfaceAddress]) -> BTreeMap<Socket, String> {
        let mut wanted = BTreeMap::new();
        for publication in self.publications().iter().filter(|p| p.winner.is_none()) {
            let port = publication.port;
            for candidate in own {
                let address = candidate.net.addr();
                if port.includes(address)
                    && self.may_open(candidate, port.number)
                    && publication.has_version(Version::of(address))
                {
                    let socket = Socket {
                        address,
                        protocol: port.protocol,
                        port: port.number,
                    };
                    wanted.insert(socket, publication.container().to_owned());
                }
            }
        }
        wanted
    }

    /// Adds and removes gateways as needed for the `reserved` sockets, and returns their layouts.
    pub(super) fn plan(&mut self, reserved: &BTreeSet<Socket>, now: Instant) -> Vec<Layout> {
        let routed = self.stored.routed.values();
        let mut used: BTreeSet<_> = routed.map(|routed| routed.segment.clone()).collect();
        for publication in self.publications() {
            if frontends(&publication, reserved).next().is_some() {
                used.insert(publication.segment.clone());
            }
        }

        // A network without a gateway has no open ports, about which its backends' hosts warn.
        used.retain(|segment| self.allocate_gateway(segment).is_ok());
        self.unused_until
            .retain(|segment, _| !used.contains(segment));
        self.stored.gateways.retain(|segment, _| {
            used.contains(segment)
                || now
                    < *self
                        .unused_until
                        .entry(segment.clone())
                        .or_insert(now + LINGER)
        });
        self.unused_until.retain(|_, until| now < *until);

        if self.stored.gateways.is_empty() {
            self.stored.bridges.clear();
        } else if let Some(bridges) = &self.bridges {
            self.stored.bridges.clone_from(bridges);
        }

        let publications = self.publications();
        let gateways = self.stored.gateways.iter();
        gateways
            .map(|(segment, slot)| self.layout(segment, *slot, &publications, reserved))
            .collect()
    }

    /// Returns this host's records, given its layouts and what has become of them.
    pub(super) fn records(
        &mut self,
        applied: &[(&Layout, Outcome)],
    ) -> BTreeMap<SegmentId, GatewayRecord> {
        let publications = self.publications();
        let mut records = BTreeMap::new();
        for (layout, outcome) in applied.iter().filter(|(l, _)| l.transit.is_some()) {
            let sockets = layout.frontends.keys().copied().collect();
            let mut record = GatewayRecord {
                transit_mtu: outcome.transit_mtu,
                ..GatewayRecord::default()
            };

            for publication in &publications {
                if outcome.is_working && frontends(publication, &sockets).next().is_some() {
                    record.open.insert(publication.port);
                }
            }
            for routed in self.publishers().filter(|r| r.segment == layout.segment) {
                record.backends.push(routed.backend.clone());
            }
            records.insert(layout.segment.clone(), record);
        }

        let open = records.iter().map(|(id, r)| (id.clone(), r.open.clone()));
        self.open = open.collect();
        records
    }

    /// Describes each port that a service has lost to another.
    pub(super) fn conflicts(&self) -> Vec<String> {
        let mut conflicts = Vec::new();
        for publication in self.publications() {
            if let Some((_, winner)) = publication.winner {
                conflicts.push(format!(
                    "port {} of container {} is not published, because container {winner} of \
                     another service or network claimed it first",
                    publication.port,
                    publication.container(),
                ));
            }
        }
        conflicts
    }

    /// Returns what Docker's network on the uplink bridge must support.
    pub(super) fn uplink_network(&self) -> UplinkNetwork {
        let addresses = self
            .stored
            .routed
            .values()
            .flat_map(|r| &r.backend.addresses);
        match addresses.map(IpAddr::is_ipv6).max() {
            None => UplinkNetwork::Absent,
            Some(false) => UplinkNetwork::Ipv4,
            Some(true) => UplinkNetwork::DualStack,
        }
    }

    pub(super) fn outside_addresses(&self) -> OutsideAddresses {
        let mut all = OutsideAddresses::new();
        for (endpoint, routed) in &self.stored.routed {
            let addresses = addresses_like(routed.outside, &routed.backend.addresses);
            all.insert(endpoint.clone(), addresses);
        }
        all
    }

    /// Returns whether an endpoint has its container's default route, or `None` if it has no
    /// gateway.
    pub(super) fn has_default_route(&self, endpoint: &EndpointId) -> Option<bool> {
        Some(self.stored.routed.get(endpoint)?.has_default_route)
    }

    pub(super) fn status(&self) -> Vec<PortStatus> {
        let mut all = Vec::new();
        for publication in self.publications() {
            let mut backends = Vec::new();
            for (located, claim) in &publication.backends {
                backends.push(BackendStatus {
                    container: located.backend.container.clone(),
                    peer: located.peer,
                    addresses: located.backend.addresses.clone(),
                    target: claim.target,
                    ready: located.backend.is_ready,
                    reachable: located.distance <= Distance::Reachable,
                });
            }

            all.push(PortStatus {
                port: publication.port,
                service: publication.service.to_owned(),
                segment: publication.segment.clone(),
                taken_by: publication.winner.map(|(service, _)| service.to_owned()),
                backends,
                open_on: self.open_on(&publication),
            });
        }
        all
    }

    fn open_on(&self, publication: &Publication<'_>) -> Vec<PeerId> {
        if publication.winner.is_some() {
            return Vec::new();
        }

        let own = self.open.get(publication.segment);
        let others = self.records_of(publication.segment);
        let others = others.filter(|(peer, _)| self.reachable.contains(peer));
        (own.map(|open| (self.config.me, open)).into_iter())
            .chain(others.map(|(peer, record)| (peer, &record.open)))
            .filter(|(_, open)| open.contains(&publication.port))
            .map(|(peer, _)| peer)
            .collect()
    }

    fn may_open(&self, own: &InterfaceAddress, port: u16) -> bool {
        let address = own.net.addr();
        // The kernel routes neither of these.
        if let IpAddr::V6(address) = address
            && (address.is_loopback() || address.is_unicast_link_local())
        {
            return false;
        }

        let is_for_dns =
            self.config.has_dns && port == DNS_PORT && DOCKER_BRIDGES.contains(&&*own.interface);
        let is_allowed = self.config.allowed.iter().any(|net| net.contains(&address));
        is_allowed && !is_for_dns && own.interface != UPLINK_BRIDGE
    }

    fn layout(
        &self,
        segment: &SegmentId,
        slot: Slot,
        publications: &[Publication<'_>],
        reserved: &BTreeSet<Socket>,
    ) -> Layout {
        let mut layout = Layout::new(slot, segment.clone());
        for (endpoint, routed) in &self.stored.routed {
            if routed.segment == *segment {
                layout.has_ipv6 |= routed.backend.addresses.iter().any(IpAddr::is_ipv6);
                layout.subnets.extend(&routed.subnets);
                layout.containers.push(Container {
                    port: port_name(endpoint),
                    mac: routed.mac,
                    addresses: routed.backend.addresses.clone(),
                    mtu: routed.backend.mtu,
                    outside: routed.outside,
                });
            }
        }

        let own: Vec<_> = publications
            .iter()
            .filter(|p| p.segment == segment)
            .collect();
        for publication in &own {
            layout.has_ipv6 |= self.config.has_ipv6 && publication.has_version(Version::V6);
        }

        // The record of a failed host must not lead to a local container that has reused its address.
        let local = layout.outside_addresses();
        let is_current = |distance: Distance, socket: &Socket| {
            distance == Distance::Local || !local.contains_key(&socket.address)
        };
        for publication in &own {
            add_backends(&mut layout, publication, is_current);
            if publication.winner.is_none() {
                add_frontends(&mut layout, publication, reserved, is_current);
            }
        }

        let has_local_backends = self.publishers().any(|routed| routed.segment == *segment);
        if has_local_backends || !layout.frontends.is_empty() {
            layout.transit = Some(self.transit(&layout, &own, has_local_backends));
        }
        layout
    }

    fn transit(
        &self,
        layout: &Layout,
        publications: &[&Publication<'_>],
        has_local_backends: bool,
    ) -> Transit {
        let mut transit = Transit::default();
        let records = self.records_of(&layout.segment);
        let mtus: BTreeMap<_, _> = records
            .filter_map(|(peer, record)| Some((peer, record.transit_mtu?)))
            .collect();
        if has_local_backends {
            transit.entries = mtus
                .iter()
                .map(|(p, mtu)| (Station::of(*p), *mtu))
                .collect();
        }

        // The record of a failed host may still have an address that has been reused.
        let all = publications.iter().flat_map(|p| &p.backends);
        let mut all: Vec<_> = all.map(|(located, _)| located).collect();
        all.sort_by_key(|located| (located.distance, !located.backend.is_ready));
        let local = layout.outside_addresses();
        for Located { peer, backend, .. } in all {
            transit.is_encrypted |= backend.is_encrypted;
            for address in &backend.addresses {
                if let Some(mtu) = mtus.get(peer)
                    && layout.versions().contains(&Version::of(*address))
                    && !local.contains_key(address)
                {
                    let way = (Station::of(*peer), backend.mtu.min(*mtu));
                    transit.backends.entry(*address).or_insert(way);
                }
            }
        }
        transit
    }

    fn publications(&self) -> Vec<Publication<'_>> {
        ports::resolve(&self.backends())
    }

    fn backends(&self) -> Vec<Located<'_>> {
        let mut all = Vec::new();
        for routed in self.publishers() {
            all.push(Located {
                segment: &routed.segment,
                peer: self.config.me,
                distance: Distance::Local,
                has_failed: false,
                backend: &routed.backend,
            });
        }

        for (segment, records) in &self.remote {
            for (peer, record) in records {
                let distance = match (record.transit_mtu, self.reachable.contains(peer)) {
                    (None, _) => Distance::Disconnected,
                    (Some(_), false) => Distance::Unreachable,
                    (Some(_), true) => Distance::Reachable,
                };
                all.extend(record.backends.iter().map(|backend| Located {
                    segment,
                    peer: *peer,
                    distance,
                    has_failed: self.stored.failed.contains(peer),
                    backend,
                }));
            }
        }
        all
    }

    /// Returns the local endpoints that publish ports.
    fn publishers(&self) -> impl Iterator<Item = &Routed> {
        let all = self.stored.routed.values();
        all.filter(|routed| routed.has_default_route && !routed.backend.claims.is_empty())
    }

    fn records_of(&self, segment: &SegmentId) -> impl Iterator<Item = (PeerId, &GatewayRecord)> {
        let records = self.remote.get(segment).into_iter().flatten();
        records.map(|(peer, record)| (*peer, record))
    }
}

/// Lets connections reach the backends of a port. This includes a port that its service has lost,
/// because its connections may finish, and other hosts may not agree yet.
fn add_backends(
    layout: &mut Layout,
    publication: &Publication<'_>,
    is_current: impl Fn(Distance, &Socket) -> bool,
) {
    for &version in layout.versions() {
        for (located, socket) in publication.sockets(version) {
            if is_current(located.distance, &socket) {
                layout.targets.insert(socket);
            }
        }
    }

    let backends = publication.backends.iter();
    for (located, claim) in backends.filter(|(located, _)| located.distance == Distance::Local) {
        for &address in &located.backend.addresses {
            let socket = |port| Socket {
                address,
                protocol: claim.port.protocol,
                port,
            };
            let arrival = socket(claim.transit_port);
            layout.arrivals.insert(arrival, socket(claim.target));
        }
    }
}

/// Makes those of the `reserved` sockets that belong to a port lead to its usable backends.
fn add_frontends(
    layout: &mut Layout,
    publication: &Publication<'_>,
    reserved: &BTreeSet<Socket>,
    is_current: impl Fn(Distance, &Socket) -> bool,
) {
    for &version in layout.versions() {
        let choices = publication.choices(version, &is_current);
        let usable = choices.usable();
        if usable.len() > 1 {
            layout.replaceable.extend(usable);
        }

        for frontend in frontends(publication, reserved).filter(|s| version.has(s.address)) {
            layout.frontends.insert(frontend, choices.clone());
        }
    }
}

/// Returns the transit ports for an endpoint's claims, which are distinct and not zero.
fn transit_ports(endpoint: &EndpointId) -> impl Iterator<Item = u16> + use<> {
    // Docker's IDs are random.
    let mut hasher = DefaultHasher::new();
    endpoint.hash(&mut hasher);
    let first = (hasher.finish() as u16).max(1);
    (first..=u16::MAX).chain(1..first)
}

/// Returns those of `sockets` that belong to a publication.
fn frontends(
    publication: &Publication<'_>,
    sockets: &BTreeSet<Socket>,
) -> impl Iterator<Item = Socket> {
    let port = publication.port;
    sockets.iter().copied().filter(move |socket| {
        publication.winner.is_none()
            && (socket.port, socket.protocol) == (port.number, port.protocol)
            && port.includes(socket.address)
    })
}

/// Returns a slot's address for the IP version of each of `addresses`.
fn addresses_like(slot: Slot, addresses: &[IpAddr]) -> Vec<IpAddr> {
    let versions = addresses.iter().copied().map(Version::of);
    versions.map(|version| slot.address(version)).collect()
}

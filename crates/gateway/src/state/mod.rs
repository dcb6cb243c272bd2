//! The sans-IO state machine for gateways.
//!
//! It combines the routed containers of this host with the records of other hosts. After the
//! `handle_*` methods, the shell asks for the [ports](State::wanted_ports) to reserve, for a
//! [plan](State::plan) that uses the reserved ports, and for the [records](State::records) that
//! describe the result.

pub(super) mod ports;
pub(super) mod ranks;
mod restoring;
pub(super) mod scope;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use tracing::debug;
use weave_common::cached_json::CachedJson;
use weave_common::port_range::PortRange;
use weave_common::types::{EndpointId, Mac, PeerId, SegmentId};
use weave_datapath::port_name;
use weave_linux::ip_version::IpVersion;
use weave_mesh::{MeshEvent, Presence, Records};
use weave_network::record::Record;
use weave_network::{EndpointPort, EndpointPorts};
use weave_policy::{Allowlist, NonPublic, Protocol};

use self::ports::{ClaimKey, Distance, Located, Publication};
use self::ranks::{Ranks, current_claimants};
use self::restoring::Restoring;
use self::scope::{Config, OwnAddress};
use super::GatewayError;
use super::addresses::{Slot, Station};
use super::findings::Monitor;
use super::label::{PublishedPort, Request};
use super::layout::{Arrival, Container, Frontend, Layout, Socket, Transit};
use super::record::{AcceptedRecord, Backend, Claim, GatewayRecord};
use super::restriction::{RestrictedEndpoint, Restriction};
use super::sockets::{Reserved, Wanted};
use super::status::{BackendStatus, DeclinedStatus, PortStatus};
use super::uplink::UplinkNetwork;

/// How long an unused gateway is kept, so that a restarting container finds it again.
pub(super) const LINGER: Duration = Duration::from_secs(5);

/// The outside addresses of the routed endpoints.
pub type OutsideAddresses = BTreeMap<EndpointId, Vec<IpAddr>>;

/// The state that lasts as long as the kernel's devices do.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Stored {
    gateways: BTreeMap<SegmentId, Slot>,
    routed: BTreeMap<EndpointId, CachedJson<Routed>>,
    frontends: BTreeMap<Slot, FrontendKey>,
    /// The hosts whose claims each frontend [waits for](restoring) after a restart.
    backend_hosts: BTreeMap<Slot, BTreeSet<PeerId>>,
    /// The slot of the pool that was assigned last. Slots are reused as late as possible, because
    /// the host still tracks the connections of their previous holders.
    last_assigned: u16,
    /// The Docker network that the gateways need on the uplink, as of the last plan.
    uplink: UplinkNetwork,
}

/// Identifies the frontends that share a slot. They keep the slot for as long as the service claims
/// the port, so that their connections can drain.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct FrontendKey {
    segment: SegmentId,
    service: String,
    port: PublishedPort,
    is_loopback: bool,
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
    egress: Option<Arc<Restriction>>,
}

/// An endpoint that is joining its network.
#[derive(Debug)]
pub(super) struct Admission<'a> {
    pub endpoint: &'a EndpointId,
    /// All endpoints that have a bridge port.
    pub ports: &'a EndpointPorts,
    pub port: &'a EndpointPort,
    pub mtu: u16,
    pub is_encrypted: bool,
    pub request: &'a Request,
}

/// The state of a running container that publishes ports, as reported by Docker.
#[derive(Debug)]
pub struct Running {
    /// The container's name.
    pub name: String,
    /// Whether the container is ready for connections, or `None` until its first health check. A
    /// container that survives a restart of Docker also returns to `None`.
    pub is_ready: Option<bool>,
    /// Whether another container has its names. It then publishes nothing, not even as a last resort.
    pub is_standby: bool,
}

/// A routed endpoint that may get or lose its container's default route without a call from Docker.
#[derive(Debug)]
pub(super) struct Unreported {
    pub endpoint: EndpointId,
    pub sandbox: PathBuf,
    /// The next hops of a default route through the gateway.
    pub gateway: Vec<IpAddr>,
}

/// The result of applying a gateway's layout to the kernel.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct GatewayCondition {
    pub transit_mtu: Option<u16>,
    pub is_working: bool,
}

/// The gateways and published ports, as this host knows them.
#[derive(Debug)]
pub(super) struct State {
    config: Config,
    stored: Stored,
    /// The routed endpoints that have joined since this daemon has started, and since Docker has
    /// last loaded the driver. Engine 29 forgets older endpoints: it reports no change of their
    /// default route, and fails to connect a network that would take over that route.
    remembered: BTreeSet<EndpointId>,
    /// The endpoints of the containers that [stand by](Running::is_standby).
    standby: BTreeSet<EndpointId>,
    remote: BTreeMap<SegmentId, BTreeMap<PeerId, (GatewayRecord, Presence)>>,
    /// The ports that other hosts open for containers elsewhere.
    accepted: BTreeMap<PeerId, Vec<PortRange>>,
    reachable: BTreeSet<PeerId>,
    /// The hosts whose records this daemon has had with another presence than those from its cache.
    judged: BTreeSet<PeerId>,

    ranks: Ranks,
    addresses: Vec<OwnAddress>,
    non_public: NonPublic,
    /// When the unused gateways are removed.
    unused_until: BTreeMap<SegmentId, Instant>,
    restoring: Restoring,
    /// This host's last records.
    own: BTreeMap<SegmentId, GatewayRecord>,
    /// The results of the latest inspection of the published ports.
    pub monitor: Monitor,
}

/// Inputs. Methods that return a Boolean report whether the plan may have changed.
impl State {
    pub(super) fn new(config: Config, stored: Stored, ranks: Ranks) -> Self {
        Self {
            restoring: Restoring::new(&stored),
            config,
            stored,
            remembered: BTreeSet::new(),
            remote: BTreeMap::new(),
            accepted: BTreeMap::new(),
            reachable: BTreeSet::new(),
            judged: BTreeSet::new(),
            standby: BTreeSet::new(),

            ranks,
            addresses: Vec::new(),
            non_public: NonPublic::default(),
            unused_until: BTreeMap::new(),
            own: BTreeMap::new(),
            monitor: Monitor::default(),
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
        // The container may have left the network a moment ago, with another endpoint.
        self.handle_ports(new.ports);
        self.stored.routed.remove(new.endpoint);

        // Docker would fail to add the route to the gateway a second time.
        let is_twin =
            |other: &Routed| other.sandbox == port.sandbox && other.segment == port.segment;
        if self.stored.routed.values().any(|other| is_twin(other)) {
            return Ok(Vec::new());
        }

        let slot = self.allocate_gateway(&port.segment)?;
        let outside = self.allocate_from_pool()?;

        let publications = self.publications();
        let mut claims = Vec::new();
        let entries = request
            .ports
            .iter()
            .zip(transit_ports(new.endpoint, request));
        for (&(claimed, target), random_port) in entries {
            let rank =
                self.ranks
                    .for_claim(&publications, &port.segment, &request.service, claimed);
            claims.push(Claim {
                port: claimed,
                target,
                rank,
                transit_port: if claimed.is_range() {
                    target
                } else {
                    random_port
                },
            });
        }

        // Docker does not report the default route of an internal network.
        let is_first = !self
            .stored
            .routed
            .values()
            .any(|other| other.sandbox == port.sandbox);
        let routed = Routed {
            segment: port.segment.clone(),
            sandbox: port.sandbox.clone(),
            mac: port.mac,
            subnets: port.subnets.clone(),
            outside,
            has_default_route: request.egress.is_some() && is_first,
            egress: request.egress.clone().map(Arc::new),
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
        self.stored
            .routed
            .insert(new.endpoint.clone(), routed.into());
        self.remembered.insert(new.endpoint.clone());
        Ok(addresses_like(slot, &port.addresses))
    }

    /// Records whether an endpoint has its container's default route. Returns whether the endpoint
    /// publishes ports.
    pub(super) fn handle_default_route(&mut self, endpoint: &EndpointId, has_it: bool) -> bool {
        let Some(routed) = self.stored.routed.get_mut(endpoint) else {
            return false;
        };
        // Any assignment would discard the entry's cached JSON.
        if routed.has_default_route != has_it {
            routed.has_default_route = has_it;
        }
        !routed.backend.claims.is_empty()
    }

    /// Records that Docker has reloaded the driver.
    pub(super) fn handle_activation(&mut self) {
        self.remembered.clear();
    }

    /// Updates the backends' names and readiness. Backends that are not `running` are not ready.
    pub(super) fn handle_running(&mut self, running: &BTreeMap<EndpointId, Running>) -> bool {
        let standby = running.iter().filter(|(_, now)| now.is_standby);
        let standby = standby.map(|(endpoint, _)| endpoint.clone()).collect();
        let mut is_changed = standby != self.standby;
        self.standby = standby;

        for (endpoint, routed) in &mut self.stored.routed {
            let backend = &routed.backend;
            let (name, is_ready) = match running.get(endpoint) {
                Some(now) => (&now.name, now.is_ready.unwrap_or(backend.is_ready)),
                None => (&backend.container, false),
            };

            if *name != backend.container || is_ready != backend.is_ready {
                routed.backend.container = name.clone();
                routed.backend.is_ready = is_ready;
                is_changed = true;
            }
        }
        is_changed
    }

    pub(super) fn ready_endpoints(&self) -> BTreeSet<EndpointId> {
        let all = self.stored.routed.iter();
        let ready = all.filter(|(_, routed)| routed.backend.is_ready);
        ready.map(|(endpoint, _)| endpoint.clone()).collect()
    }

    /// Notes that these containers cannot serve. Returns whether that is news.
    pub(super) fn handle_ended(&mut self, endpoints: &BTreeSet<EndpointId>) -> bool {
        let mut is_changed = false;
        for endpoint in endpoints {
            if let Some(routed) = self.stored.routed.get_mut(endpoint) {
                is_changed |= std::mem::take(&mut routed.backend.is_ready);
            }
        }
        is_changed
    }

    pub(super) fn handle_addresses(&mut self, addresses: Vec<OwnAddress>) {
        self.addresses = addresses;
    }

    pub(super) fn handle_non_public(&mut self, non_public: NonPublic) {
        self.non_public = non_public;
    }

    /// Replaces [`Config::dns_server`].
    pub(super) fn handle_dns_server(&mut self, address: Option<IpAddr>) {
        self.config.dns_server = address;
    }

    /// Replaces [`Config::allowed`] and [`Config::accepted`].
    pub(super) fn handle_consent(&mut self, addresses: Vec<IpNet>, ports: Vec<PortRange>) {
        self.config.allowed = addresses;
        self.config.accepted = ports;
    }

    /// Forgets the endpoints that no longer have a bridge port.
    pub(super) fn handle_ports(&mut self, ports: &EndpointPorts) -> bool {
        self.remembered
            .retain(|endpoint| ports.contains_key(endpoint));
        let routed = &mut self.stored.routed;
        let before = routed.len();
        routed.retain(|endpoint, _| ports.contains_key(endpoint));
        routed.len() != before
    }

    /// Takes the ports and destinations from an endpoint whose labels turn out not to ask for any.
    /// Returns whether it had some.
    pub(super) fn handle_labels(&mut self, endpoint: &EndpointId, request: &Request) -> bool {
        let Some(routed) = self.stored.routed.get_mut(endpoint) else {
            return false;
        };
        let mut has_changed = false;

        if request.ports.is_empty() && !routed.backend.claims.is_empty() {
            routed.backend.claims.clear();
            has_changed = true;
        }

        let is_closed = |one: &Restriction| one.allowlist == Allowlist::default();
        if request.egress.as_ref().is_some_and(is_closed)
            && routed.egress.as_deref().is_some_and(|own| !is_closed(own))
            && let Some(restriction) = &mut routed.egress
        {
            Arc::make_mut(restriction).allowlist = Allowlist::default();
            has_changed = true;
        }
        has_changed
    }

    pub(super) fn handle_mesh_event(&mut self, event: MeshEvent) -> bool {
        match event {
            MeshEvent::Records {
                owner,
                records,
                presence,
                ..
            } => return self.handle_records(owner, &records, presence),
            MeshEvent::Reachable { peer, .. } => _ = self.reachable.insert(peer),
            MeshEvent::Unreachable { peer } => _ = self.reachable.remove(&peer),
            _ => {}
        }
        false
    }

    /// Refreshes the ranks of current claimants, and expires the ranks of services that have left.
    pub(super) fn handle_time(&mut self, now: Instant) {
        let claimants = current_claimants(&self.publications());
        self.ranks.update(claimants, now);
    }

    fn handle_records(&mut self, owner: PeerId, records: &Records, presence: Presence) -> bool {
        match records
            .get("")
            .and_then(|value| AcceptedRecord::decode(value).ok())
        {
            Some(record) => self.accepted.insert(owner, record.ports),
            None => self.accepted.remove(&owner),
        };

        if records.is_empty() {
            self.judged.remove(&owner);
        } else if !matches!(presence, Presence::Missing | Presence::Unconfirmed) {
            self.judged.insert(owner);
        }

        let mut is_changed = false;
        self.remote.retain(|_, hosts| {
            is_changed |= hosts.remove(&owner).is_some();
            !hosts.is_empty()
        });
        for (id, value) in records.iter() {
            if let Ok(Some((segment, _))) = str::from_utf8(id).map(|id| id.split_once('\0'))
                && let Ok(segment) = SegmentId::parse(segment)
                && let Ok(record) = GatewayRecord::decode(value)
            {
                for backend in &record.backends {
                    self.restoring
                        .handle_remote_backend(owner, &segment, backend);
                }
                let hosts = self.remote.entry(segment).or_default();
                let (whole, _) = hosts
                    .entry(owner)
                    .or_insert_with(|| (GatewayRecord::default(), presence));
                whole.merge(record);
                is_changed = true;
            }
        }
        is_changed
    }

    /// Gives up the previous daemon's frontends that must no longer wait for other hosts.
    fn update_restoring(&mut self, now: Instant) {
        let restoring = &mut self.restoring;
        restoring.handle_time(now);
        restoring.handle_consent(|port| self.config.opens_for_others(port, &self.addresses));
        for routed in self.stored.routed.values() {
            if routed.has_default_route {
                restoring.handle_local_backend(&routed.segment, &routed.backend);
            }
        }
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

    fn allocate_from_pool(&mut self) -> Result<Slot, GatewayError> {
        let stored = &mut self.stored;
        let outside = stored.routed.values().map(|routed| &routed.outside);
        let used: BTreeSet<_> = outside.chain(stored.frontends.keys()).collect();

        let later = Slot::POOL.filter(|number| *number > stored.last_assigned);
        let slot = later
            .chain(Slot::POOL)
            .map(Slot)
            .find(|s| !used.contains(s));
        let slot = slot.ok_or(GatewayError::Exhausted(
            "routed containers and published ports",
        ))?;
        stored.last_assigned = slot.0;
        Ok(slot)
    }

    /// Gives a slot to each frontend that has addresses, and returns their networks.
    fn allocate_frontends(&mut self, reserved: &Reserved) -> BTreeSet<SegmentId> {
        let mut claimed = BTreeSet::new();
        let mut open = Vec::new();
        for publication in self.publications().iter().filter(|p| p.is_candidate()) {
            for is_loopback in [false, true] {
                let key = FrontendKey::new(publication, is_loopback);
                if !self.open_at(publication, is_loopback, reserved).is_empty() {
                    open.push(key.clone());
                }
                claimed.insert(key);
            }
        }

        let frontends = &mut self.stored.frontends;
        frontends.retain(|slot, key| claimed.contains(key) || self.restoring.contains(*slot));
        let segments = open.iter().map(|key| key.segment.clone()).collect();
        let known: BTreeSet<_> = frontends.values().collect();
        open.retain(|key| !known.contains(key));
        for key in open {
            // A port without a slot stays closed. The hosts of its backends report the warning.
            if let Ok(slot) = self.allocate_from_pool() {
                debug!(port = %key.port, key.service, key.is_loopback, ?slot, "opening a port");
                self.stored.frontends.insert(slot, key);
            }
        }
        segments
    }
}

/// Outputs.
impl State {
    pub(super) fn stored(&self) -> Stored {
        self.stored.clone()
    }

    pub(super) fn has_restricted(&self) -> bool {
        let mut routed = self.stored.routed.values();
        routed.any(|routed| routed.egress.is_some())
    }

    /// Returns the endpoints with outbound policy.
    pub(super) fn restricted(&self) -> Vec<RestrictedEndpoint> {
        let mut all = Vec::new();
        for (id, routed) in &self.stored.routed {
            if let Some(restriction) = &routed.egress
                && let Some(gateway) = self.stored.gateways.get(&routed.segment)
            {
                all.push(RestrictedEndpoint {
                    id: id.clone(),
                    segment: routed.segment.clone(),
                    sandbox: routed.sandbox.clone(),
                    restriction: restriction.clone(),
                    gateway: *gateway,
                    addresses: routed.backend.addresses.clone(),
                });
            }
        }
        all
    }

    pub(super) fn ranks(&self) -> &Ranks {
        &self.ranks
    }

    /// Returns the segments that have a gateway on this host.
    pub(super) fn segments(&self) -> impl Iterator<Item = &SegmentId> {
        self.stored.gateways.keys()
    }

    /// Returns whether there is nothing to maintain, on this host or for another host.
    pub(super) fn is_idle(&self) -> bool {
        self.stored.gateways.is_empty() && self.remote.is_empty()
    }

    /// Returns the ports that this host should open.
    pub(super) fn wanted_ports(&self) -> BTreeMap<PublishedPort, Wanted> {
        let mut all = BTreeMap::new();
        for publication in self.publications().iter().filter(|p| p.is_winner()) {
            let wanted = self.config.wanted(publication, &self.addresses);
            if !wanted.addresses.is_empty() || !wanted.everywhere.is_empty() {
                all.insert(publication.port, wanted);
            }
        }
        all
    }

    /// Adds and removes gateways as needed for the `reserved` ports, and returns their layouts.
    pub(super) fn plan(&mut self, reserved: &Reserved, now: Instant) -> Vec<Layout> {
        self.update_restoring(now);
        let mut used = self.allocate_frontends(reserved);
        used.extend(self.restoring.segments().cloned());
        let routed = self.stored.routed.values();
        used.extend(routed.map(|routed| routed.segment.clone()));

        // A network without a gateway has no open ports. The hosts of its backends report the
        // warning.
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

        let publications = self.publications();
        let mut layouts = Vec::new();
        for (segment, slot) in &self.stored.gateways {
            layouts.push(self.layout(segment, *slot, &publications, reserved));
        }

        let frontends = &self.stored.frontends;
        self.stored.backend_hosts = self
            .restoring
            .backend_hosts(frontends, &publications, &used);

        let in_use = layouts.iter().filter(|l| used.contains(&l.segment));
        self.stored.uplink = match in_use.map(|layout| layout.has_ipv6).max() {
            None => UplinkNetwork::Absent,
            Some(false) => UplinkNetwork::Ipv4,
            Some(true) => UplinkNetwork::DualStack,
        };
        layouts
    }

    /// Returns this host's records, given its layouts and their outcomes. `is_local` tells whether
    /// the host has an address that a label entry names.
    pub(super) fn records(
        &mut self,
        applied: &[(&Layout, GatewayCondition)],
        is_local: impl Fn(IpAddr) -> bool,
    ) -> Records {
        let diverted = self.monitor.diverted();
        let external = self.addresses.iter().filter(|own| own.is_external());
        let external: Vec<_> = external.map(|own| own.address).collect();

        // Most ports are open at the same few addresses, and `is_local` asks the kernel.
        let mut answers = BTreeMap::new();
        let mut is_local = |address| *answers.entry(address).or_insert_with(|| is_local(address));

        let mut records = BTreeMap::new();
        for (layout, condition) in applied.iter().filter(|(l, _)| l.transit.is_some()) {
            let mut record = GatewayRecord {
                transit_mtu: condition.transit_mtu,
                ..GatewayRecord::default()
            };

            if condition.is_working {
                for frontend in layout.open_frontends() {
                    let mut addresses = frontend.addresses.iter().copied();
                    if addresses.any(|address| address.is_unspecified() || is_local(address))
                        && !diverted.contains(&frontend.port)
                        && !self.monitor.is_blocked(frontend.version)
                        && let Some(key) = self.stored.frontends.get(&frontend.slot)
                    {
                        record.open.insert((frontend.port, key.service.clone()));
                    }

                    let is_everywhere =
                        frontend.addresses.contains(&frontend.version.unspecified());
                    record.addresses.extend(external.iter().filter(|address| {
                        frontend.addresses.contains(address)
                            || (is_everywhere && frontend.version.has(**address))
                    }));
                }
            }

            for (_, routed) in self
                .publishers()
                .filter(|(_, r)| r.segment == layout.segment)
            {
                record.backends.push(routed.backend.clone());
            }
            records.insert(layout.segment.clone(), record);
        }

        self.own = records;

        let mut encoded = Vec::new();
        for (segment, record) in &self.own {
            let publishers = self.publishers().filter(|(_, one)| one.segment == *segment);
            for (name, part) in record.split(publishers.map(|(id, _)| id.short())) {
                encoded.push((format!("{segment}\0{name}"), part.encode()));
            }
        }
        if !self.config.accepted.is_empty() {
            let ports = self.config.accepted.clone();
            encoded.push((String::new(), AcceptedRecord { ports }.encode()));
        }
        Records::from_iter(encoded)
    }

    /// Returns the addresses at which any host has ports open, as of the last records.
    pub(super) fn open_addresses(&self) -> BTreeSet<IpAddr> {
        // The record of a host that has left stays for days.
        if self.backends().is_empty() {
            return BTreeSet::new();
        }

        let remote = self.remote.values().flat_map(BTreeMap::values);
        let records = remote.map(|(record, _)| record).chain(self.own.values());
        records.flat_map(|r| &r.addresses).copied().collect()
    }

    /// Describes each port that a service has lost to another.
    pub(super) fn conflicts(&self) -> Vec<String> {
        let mut problems = Vec::new();
        for publication in self.publications() {
            let subject = format!(
                "port {} of container {}",
                publication.port,
                publication.container()
            );
            if let Some((_, winner)) = publication.winner {
                problems.push(format!(
                    "{subject} is not published on this host, because container {winner} of \
                     another service or network has it"
                ));
            }
        }
        problems
    }

    /// Describes each port that leads only to failed hosts.
    pub(super) fn unserved_ports(&self) -> Vec<String> {
        let mut problems = Vec::new();
        for publication in self.publications() {
            if publication.winner.is_none() && publication.is_accepted && publication.has_failed() {
                problems.push(format!(
                    "port {} of container {} has no ready container, because its hosts are \
                     unreachable",
                    publication.port,
                    publication.container()
                ));
            }
        }
        problems
    }

    /// Returns the Docker network that the gateways need on the uplink, as of the last plan.
    pub(super) fn uplink_network(&self) -> UplinkNetwork {
        self.stored.uplink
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

    /// Returns whether an endpoint that Docker may have forgotten has the default route in `sandbox`.
    pub(super) fn has_forgotten_route(&self, sandbox: &Path) -> bool {
        self.stored.routed.iter().any(|(endpoint, routed)| {
            routed.sandbox == sandbox
                && routed.has_default_route
                && !self.remembered.contains(endpoint)
        })
    }

    /// Returns the endpoints whose default route only the kernel knows.
    pub(super) fn unreported_routes(&self) -> Vec<Unreported> {
        let mut all = Vec::new();
        for (endpoint, routed) in &self.stored.routed {
            let is_forgotten = !routed.has_default_route && !self.remembered.contains(endpoint);
            let is_internal = routed.egress.is_some() && !routed.backend.claims.is_empty();
            if (is_forgotten || is_internal)
                && let Some(slot) = self.stored.gateways.get(&routed.segment)
            {
                all.push(Unreported {
                    endpoint: endpoint.clone(),
                    sandbox: routed.sandbox.clone(),
                    gateway: addresses_like(*slot, &routed.backend.addresses),
                });
            }
        }
        all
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
                declined_by: self.declined_by(&publication),
                over_limit: self.monitor.over_limit(&publication.port),
            });
        }
        all
    }

    fn open_on(&self, publication: &Publication<'_>) -> Vec<PeerId> {
        let key = (publication.port, publication.service.to_owned());
        let own = self.own.get(publication.segment);
        let others = self.remote.get(publication.segment).into_iter().flatten();
        let others = others
            .filter(|(_, (_, presence))| presence.is_current())
            .map(|(peer, (record, _))| (*peer, record));
        (own.map(|record| (self.config.me, record)).into_iter())
            .chain(others)
            .filter(|(_, record)| record.open.contains(&key))
            .map(|(peer, _)| peer)
            .collect()
    }

    fn declined_by(&self, publication: &Publication<'_>) -> Vec<DeclinedStatus> {
        if publication.port.is_loopback() {
            return Vec::new();
        }

        let mut by_setting = BTreeMap::<_, Vec<_>>::new();
        for &peer in self.reachable.iter().chain([&self.config.me]) {
            let accepted: &[PortRange] = if peer == self.config.me {
                &self.config.accepted
            } else {
                self.accepted.get(&peer).map_or(&[], Vec::as_slice)
            };

            let mut backends = publication.backends.iter();
            if !publication.port.range().is_within(accepted)
                && !backends.any(|(located, _)| located.peer == peer)
            {
                by_setting.entry(accepted).or_default().push(peer);
            }
        }

        let declined = |(ports, peers): (&[PortRange], _)| DeclinedStatus {
            peers,
            publish_ports: ports.to_vec(),
        };
        by_setting.into_iter().map(declined).collect()
    }

    /// Returns either the loopback or the non-loopback addresses at which this host opens a port.
    fn open_at(
        &self,
        publication: &Publication<'_>,
        is_loopback: bool,
        reserved: &Reserved,
    ) -> BTreeSet<IpAddr> {
        let Some(reserved) = reserved.get(&publication.port) else {
            return BTreeSet::new();
        };

        // Opening a port for IPv6 turns on forwarding, which is pointless without an external IPv6
        // address.
        let mut own = self.addresses.iter();
        let uses_ipv6 = own.any(|own| own.address.is_ipv6() && own.is_external());
        let permitted = publication.permitted(is_loopback);
        let is_open = |address: &IpAddr| {
            publication.is_winner()
                && address.is_loopback() == is_loopback
                && (address.is_ipv4() || uses_ipv6)
                && permitted.has_version(IpVersion::of(*address))
        };
        reserved.iter().copied().filter(is_open).collect()
    }

    fn layout(
        &self,
        segment: &SegmentId,
        slot: Slot,
        publications: &[Publication<'_>],
        reserved: &Reserved,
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
                    egress: routed.egress.clone(),
                });
            }
        }
        if layout.restricted().next().is_some() {
            layout.non_public = self.non_public.clone();
        }

        let mut own = Vec::new();
        for publication in publications {
            if publication.segment == segment && publication.is_candidate() {
                let open = self.open_at(publication, false, reserved);
                layout.has_ipv6 |= open.iter().any(IpAddr::is_ipv6);
                own.push(publication);
            }
        }

        self.restoring.add_to(&mut layout, &own);

        // The record of a failed host must not lead to a local container that has reused its address.
        let local = layout.outside_addresses();
        let is_current = |distance: Distance, socket: &Socket| {
            distance == Distance::Local || !local.contains_key(&socket.address)
        };
        let mut slots = BTreeMap::<_, Vec<_>>::new();
        for (slot, key) in &self.stored.frontends {
            if key.segment == *segment {
                let of_claim = slots.entry(key.claim()).or_default();
                of_claim.push((*slot, key.is_loopback));
            }
        }
        for publication in &own {
            add_backends(&mut layout, &publication.permitted(false), is_current);
            for &frontend @ (_, is_loopback) in
                slots.get(&publication.claim()).into_iter().flatten()
            {
                let addresses = self.open_at(publication, is_loopback, reserved);
                add_frontends(&mut layout, publication, frontend, &addresses, is_current);
            }
        }

        let has_local_backends = self
            .publishers()
            .any(|(_, routed)| routed.segment == *segment);
        if has_local_backends || layout.open_frontends().next().is_some() {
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
                    && layout.versions().contains(&IpVersion::of(*address))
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
        ports::resolve(&self.backends(), &self.config.accepted)
    }

    fn backends(&self) -> Vec<Located<'_>> {
        let mut all = Vec::new();
        for (_, routed) in self.publishers() {
            all.push(Located {
                segment: &routed.segment,
                peer: self.config.me,
                distance: Distance::Local,
                presence: Presence::Reachable,
                is_awaited: false,
                backend: &routed.backend,
            });
        }

        for (segment, records) in &self.remote {
            for (peer, (record, presence)) in records {
                let distance = match (record.transit_mtu, presence) {
                    (None, _) => Distance::Disconnected,
                    (Some(_), Presence::Reachable) => Distance::Reachable,
                    (Some(_), _) => Distance::Unreachable,
                };
                all.extend(record.backends.iter().map(|backend| Located {
                    segment,
                    peer: *peer,
                    distance,
                    presence: *presence,
                    is_awaited: !self.judged.contains(peer),
                    backend,
                }));
            }
        }
        all
    }

    /// Returns the local endpoints that publish ports.
    fn publishers(&self) -> impl Iterator<Item = (&EndpointId, &Routed)> {
        let all = self
            .stored
            .routed
            .iter()
            .map(|(id, routed)| (id, &**routed));
        all.filter(|(id, routed)| routed.publishes() && !self.standby.contains(*id))
    }

    fn records_of(&self, segment: &SegmentId) -> impl Iterator<Item = (PeerId, &GatewayRecord)> {
        let records = self.remote.get(segment).into_iter().flatten();
        records.map(|(peer, (record, _))| (*peer, record))
    }
}

impl Routed {
    fn publishes(&self) -> bool {
        self.has_default_route && !self.backend.claims.is_empty()
    }
}

impl FrontendKey {
    fn new(publication: &Publication<'_>, is_loopback: bool) -> Self {
        Self {
            segment: publication.segment.clone(),
            service: publication.service.to_owned(),
            port: publication.port,
            is_loopback,
        }
    }

    fn is_claimed_by(&self, segment: &SegmentId, backend: &Backend) -> bool {
        self.segment == *segment
            && self.service == backend.service
            && backend.claims.iter().any(|claim| claim.port == self.port)
    }

    fn claim(&self) -> ClaimKey<'_> {
        (self.port, &self.service, &self.segment)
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
            if !is_current(located.distance, &socket) {
                continue;
            }
            layout.targets.extend(socket.range(publication.port));
            if located.is_lost() && socket.protocol == Protocol::Tcp {
                layout.lost.extend(socket.range(publication.port));
            }
        }
    }

    let port = publication.port;
    for (located, claim) in &publication.backends {
        if located.distance != Distance::Local || port.is_loopback() {
            continue;
        }

        for &address in &located.backend.addresses {
            let [transit, own] = [claim.transit_port, claim.target].map(|first| Socket {
                address,
                protocol: port.protocol,
                port: first,
            });
            for (socket, backend) in transit.range(port).zip(own.range(port)) {
                layout.arrivals.insert(socket, Arrival { port, backend });
            }
        }
    }
}

/// Adds the frontends that share a slot, which lead from the host's `addresses` to the usable
/// backends.
fn add_frontends(
    layout: &mut Layout,
    publication: &Publication<'_>,
    (slot, is_loopback): (Slot, bool),
    addresses: &BTreeSet<IpAddr>,
    is_current: impl Fn(Distance, &Socket) -> bool,
) {
    let publication = publication.permitted(is_loopback);
    let (port, target) = (publication.port, publication.target());

    for &version in IpVersion::all(layout.has_ipv6 && !is_loopback) {
        let addresses = addresses.iter().copied().filter(|own| version.has(*own));
        let addresses: BTreeSet<_> = addresses.collect();

        // Only the host translates the ports of a range, so all backends must use the same target
        // ports.
        let choices = publication.choices(version, |distance, socket| {
            !addresses.is_empty()
                && is_current(distance, socket)
                && (!port.is_range() || socket.port == target)
        });
        let usable = choices.usable();
        if usable.len() > 1 {
            let sockets = usable.into_iter().flat_map(|first| first.range(port));
            layout.replaceable.extend(sockets);
        }

        layout.frontends.push(Frontend {
            slot,
            version,
            port,
            target,
            addresses,
            is_loopback,
            choices,
        });
    }
}

/// Returns the transit ports for an endpoint's single ports. They are distinct, not zero, and in
/// none of the endpoint's target ranges.
fn transit_ports(endpoint: &EndpointId, request: &Request) -> impl Iterator<Item = u16> {
    // Docker's endpoint IDs are random, so their hash gives a random first port.
    let mut hasher = DefaultHasher::new();
    endpoint.hash(&mut hasher);
    let first = (hasher.finish() as u16).max(1);

    (first..=u16::MAX).chain(1..first).filter(|number| {
        let mut entries = request.ports.iter();
        !entries.any(|(port, target)| port.numbers_from(*target).contains(number))
    })
}

/// Returns a slot's address for the IP version of each of `addresses`.
fn addresses_like(slot: Slot, addresses: &[IpAddr]) -> Vec<IpAddr> {
    let versions = addresses.iter().copied().map(IpVersion::of);
    versions.map(|version| slot.address(version)).collect()
}

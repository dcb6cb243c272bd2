//! The sans-IO state machine that selects a transport and a tunnel path for each peer.
//!
//! Pass each event to the matching `handle_*` method, then call [`PathSelector::poll_action`] until
//! it returns `None`. Call [`PathSelector::handle_timeout`] at the deadline returned by
//! [`PathSelector::poll_timeout`].
//!
//! Most events only mark the state as changed. Tunnel paths, TCP connections, the VXLAN filter,
//! probe targets and transports are then recomputed for all peers in a single pass.

mod connect;
mod failures;
mod nat;
mod paths;
mod preferred;
mod relay;
mod vxlan;
mod warnings;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use ipnet::IpNet;
use tracing::debug;
use weave_common::subnet::is_within;
use weave_common::types::PeerId;
use weave_firewall::vxlan_egress::Confinement;
use weave_mesh::addresses::{Choices, Path};
use weave_mesh::gossip::records::PeerInfo;
use weave_mesh::{ConnectionState, Kind, MeshEvent, MeshStatus, Presence};
use weave_network::record::Record;
use weave_network::{SelectedTransport, SharedPeers};
use weave_tunnel::{PathState, PeerPaths};

use self::connect::{Session, TcpState};
use self::failures::Failures;
use self::relay::Relay;
use super::Config;
use super::choice::{Choice, Chooser, Evidence, PlaintextPermission, Reason};
use super::vxlan_probe::{ProbeResult, Target};

/// Debounce delay between a mesh event and the topology query that it triggers.
const TOPOLOGY_DEBOUNCE: Duration = Duration::from_millis(100);

/// Added to the debounce delay for each known peer. In a large mesh, queries cost more and events
/// are more frequent while it forms.
const TOPOLOGY_DEBOUNCE_PER_PEER: Duration = Duration::from_millis(5);

/// Minimum interval between recomputations, for every 100 peers. Each pass visits all peers, and a
/// host that joins a large mesh receives several events per peer.
const UPDATE_INTERVAL_PER_HUNDRED: Duration = Duration::from_millis(25);

/// An operation that the shell must perform.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Action {
    /// Query the mesh topology and pass it to [`PathSelector::handle_mesh_status`].
    QueryTopology,
    /// Add a peer to the tunnel, or change the paths to try.
    SetPeer(PeerId, PeerPaths),
    /// Remove a peer from the tunnel.
    RemovePeer(PeerId),
    /// Replace the set of addresses that the VXLAN filter allows.
    AllowSenders(BTreeSet<IpAddr>),
    /// Replace the rules that keep VXLAN on its interfaces.
    Confine(Confinement),
    /// Replace the set of VXLAN probe targets.
    Probe(BTreeMap<PeerId, Target>),
    /// Open a TCP connection to carry tunnel datagrams to a peer.
    Connect(PeerId, SocketAddr),
    /// Close the TCP connection that carries tunnel datagrams to a peer.
    Disconnect(PeerId),
    /// Advertise this host's NAT mapping, or withdraw it.
    PublishMapping(Option<SocketAddr>),
    /// Notify the networks of a peer's new transport. See [`PathSelector::describe`].
    SetTransport(PeerId, Choice),
}

/// One peer's addresses, probe results and selected transport.
pub(super) struct Peer {
    nickname: String,
    /// The underlay address at which this host reaches the peer.
    pub(super) address: Option<IpAddr>,
    /// All addresses at which the peer is known. Its packets may come from any of them.
    addresses: BTreeSet<IpAddr>,
    /// The addresses that the peer itself knows of.
    advertised: Vec<IpAddr>,
    /// The path to its preferred address, if it has one.
    preferred: Option<Path>,
    /// Until when that path may carry no plaintext, because it has moved to another interface.
    closed_until: Option<Instant>,
    /// The session with the peer, if it is a neighbour.
    session: Option<Session>,
    /// The last preferred address at which the tunnel has reached the peer.
    answered_at: Option<IpAddr>,
    /// The NAT mapping that the peer advertises.
    mapping: Option<SocketAddr>,
    /// When the peer became reachable in the mesh, or `None` if it is unreachable.
    reached_since: Option<Instant>,
    /// See [`Target::generation`].
    generation: u64,
    /// When the peer started sharing a segment with this host.
    shared_since: Option<Instant>,
    /// If this host relays packets to the peer on behalf of others, when it last had one to relay.
    relayed_at: Option<Instant>,
    /// The peer's neighbours.
    links: Vec<PeerId>,
    /// The next hop on the mesh route to the peer.
    next_hop: Option<PeerId>,
    /// The subnets that the peer trusts.
    trusted: Vec<IpNet>,
    /// Whether its running daemon has yet to confirm `trusted`.
    is_trust_outdated: bool,
    /// When the permission to send plaintext last changed. VXLAN probes may have started then.
    trust_changed_at: Option<Instant>,
    /// The path that the tunnel has selected.
    path: PathState,
    /// When the peer stopped replying over UDP, or was added to the tunnel.
    silent_since: Instant,
    /// When the peer's reachability, paths or probe results last changed.
    pub(super) changed_at: Instant,
    relay: Option<Relay>,
    /// The paths that the tunnel has been told to try, or `None` if the peer is not in the tunnel.
    pub(super) paths: Option<PeerPaths>,
    tcp: TcpState,
    vxlan: ProbeResult,
    /// This host's tunnel address as observed by the peer.
    observed_address: Option<SocketAddr>,
    chooser: Chooser,
    /// The choice last reported to the networks.
    reported: Option<Choice>,
    failures: Failures,
}

/// Selects the transport and the tunnel path for each peer.
pub(super) struct PathSelector {
    id: PeerId,
    pub(super) config: Config,
    pub(super) peers: BTreeMap<PeerId, Peer>,
    shared: SharedPeers,
    /// The addresses at which other hosts reach this host.
    own_addresses: Vec<IpAddr>,
    choices: Choices,
    /// Whether the mesh has loaded the peers that the previous daemon knew.
    has_cached_peers: bool,
    /// The most recently requested confinement of VXLAN.
    confinement: Option<Confinement>,
    mapping: Option<SocketAddr>,
    /// The most recently requested VXLAN probe targets.
    probed: Option<BTreeMap<PeerId, Target>>,
    /// When to retry after the probes could not be set up.
    probe_retry_at: Option<Instant>,
    /// The last probe generation assigned. The counter is shared by all peers, so a peer that is
    /// removed and added again gets a new generation.
    generations: u64,
    /// When to query the mesh topology.
    query_at: Option<Instant>,
    /// Round-robin cursor over the idle peers.
    pub(super) probe_cursor: Option<PeerId>,
    /// Whether any input has changed since the last recomputation.
    changed: bool,
    /// When to recompute even if no input changes.
    decide_at: Option<Instant>,
    /// Earliest time of the next recomputation.
    pause_until: Option<Instant>,
    /// The hosts that the VXLAN filter allows.
    senders: BTreeSet<IpAddr>,
    /// Earliest time of the next change to `senders`.
    filter_update_at: Option<Instant>,
    /// When [`Config::former_senders`] expires. `None` until the first recomputation.
    former_until: Option<Instant>,
    actions: VecDeque<Action>,
}

impl PathSelector {
    /// Creates a selector with no known peers.
    pub(super) fn new(id: PeerId, config: Config) -> Self {
        Self {
            id,
            senders: config.former_senders.clone(),
            filter_update_at: None,
            former_until: None,
            config,
            peers: BTreeMap::new(),
            shared: SharedPeers::new(),
            own_addresses: Vec::new(),
            choices: Choices::default(),
            has_cached_peers: false,
            confinement: None,
            mapping: None,
            probed: None,
            probe_retry_at: None,
            generations: 0,
            query_at: None,
            probe_cursor: None,
            changed: false,
            decide_at: None,
            pause_until: None,
            actions: VecDeque::new(),
        }
    }

    /// Adds all peers to a newly started tunnel.
    pub(super) fn handle_tunnel_started(&mut self, now: Instant) {
        for (id, peer) in &mut self.peers {
            if let Some(paths) = peer.paths {
                peer.changed_at = now;
                self.actions.push_back(Action::SetPeer(*id, paths));
            }
        }
    }

    pub(super) fn handle_mesh_event(&mut self, event: MeshEvent, now: Instant) {
        match event {
            MeshEvent::Reachable { peer, address } => self.handle_reachable(peer, address, now),
            MeshEvent::Unreachable { peer } => self.handle_unreachable(peer, now),
            MeshEvent::Forgotten { peer } | MeshEvent::Excluded { peer } => self.remove_peer(peer),
            MeshEvent::Records {
                owner,
                kind: Kind::PEER,
                records,
                ..
            } => {
                let info = records
                    .iter()
                    .find_map(|(_, value)| PeerInfo::decode(value));
                let Some(info) = info else { return };
                let peer = self.ensure_peer(owner, now);
                peer.failures.handle_instance(info.instance);
                peer.advertised = info.addresses.iter().map(SocketAddr::ip).collect();
            }
            MeshEvent::Records {
                owner,
                kind,
                records,
                presence,
            } => {
                // A peer has at most one record of each of these kinds, so the ID is ignored.
                let value = records.iter().next().map(|(_, value)| value);
                let peer = self.ensure_peer(owner, now);
                match kind {
                    Kind::TRUST => peer.set_trust(value, presence, now),
                    // An outdated mapping does no harm, because it is only used if it answers probes.
                    Kind::MAPPING => {
                        peer.mapping = value.and_then(|value| SocketAddr::decode(value).ok())
                    }
                    _ => {}
                }
            }
            MeshEvent::Current => self.has_cached_peers = true,
            MeshEvent::Message { .. } => return,
        }
        self.changed = true;
    }

    /// Handles the result of [`Action::QueryTopology`].
    pub(super) fn handle_mesh_status(&mut self, status: MeshStatus) {
        for peer in status.peers {
            let addresses = peer.addresses.iter().map(SocketAddr::ip);
            if peer.id == status.id {
                self.own_addresses = addresses.clone().collect();
            }

            if let Some(known) = self.peers.get_mut(&peer.id) {
                known.addresses = addresses.collect();
                known.nickname = peer.nickname;
                known.next_hop = peer.via;
                known.links = peer.links;
                known.session = None;
            }
        }
        for connection in status.connections {
            if connection.state == ConnectionState::Established
                && let Some(known) = connection.peer.and_then(|id| self.peers.get_mut(&id))
            {
                known.session = Some(match connection.outbound {
                    true => Session::DialledAt(connection.address),
                    false => known.session.unwrap_or(Session::Accepted),
                });
            }
        }

        // Whether an observed address is a NAT mapping depends on our own addresses.
        self.update_mapping();
        self.changed = true;
    }

    /// Sets the peers that share a segment with this host.
    pub(super) fn handle_shared(&mut self, shared: SharedPeers) {
        self.shared = shared;
        self.changed = true;
    }

    /// Returns whether the tunnel to a peer is down, or its VXLAN probes get no response.
    pub(super) fn is_silent(&self, id: PeerId, peer: &Peer) -> bool {
        let is_probed = self
            .probed
            .as_ref()
            .is_some_and(|probed| probed.contains_key(&id));
        peer.path == PathState::Down || (is_probed && peer.vxlan.alive_since.is_none())
    }

    /// Handles a change of the tunnel's path to a peer.
    pub(super) fn handle_path(&mut self, id: PeerId, path: PathState, now: Instant) {
        let Some(peer) = self.peers.get_mut(&id) else {
            return;
        };

        // TCP counts as silence, so that the search for a UDP path goes on.
        let uses_udp = |path| matches!(path, PathState::Direct(_) | PathState::Relayed(_));
        if uses_udp(peer.path) && !uses_udp(path) {
            peer.silent_since = now;
        }

        let is_direct = |path| matches!(path, PathState::Direct(_));
        if path == PathState::Down || (is_direct(peer.path) && !is_direct(path)) {
            peer.failures.record(now);
        }
        peer.changed_at = now;
        peer.path = path;

        self.schedule_query(now);
        self.changed = true;
    }

    /// Records that another host wants to relay packets to `peer` through this host.
    pub(super) fn handle_relay_request(&mut self, peer: PeerId, now: Instant) {
        if let Some(known) = self.peers.get_mut(&peer) {
            known.relayed_at = known.reached_since.is_some().then_some(now);
            self.changed = true;
        }
    }

    /// Records this host's tunnel address as observed by another peer.
    pub(super) fn handle_observed_address(&mut self, by: PeerId, at: SocketAddr) {
        if let Some(known) = self.peers.get_mut(&by) {
            known.observed_address = Some(at);
            self.update_mapping();
        }
    }

    pub(super) fn handle_vxlan_result(&mut self, peer: PeerId, result: ProbeResult, now: Instant) {
        if let Some(known) = self.peers.get_mut(&peer) {
            if known.vxlan.alive_since.is_some() && result.alive_since.is_none() {
                known.failures.record(now);
            }
            known.changed_at = now;
            known.vxlan = result;
            self.changed = true;
        }
    }

    /// Records that the connection requested by [`Action::Connect`] failed or was closed.
    pub(super) fn handle_disconnected(&mut self, peer: PeerId, now: Instant) {
        if let Some(known) = self.peers.get_mut(&peer) {
            known.tcp = TcpState::FailedAt(now);
            self.changed = true;
        }
    }

    /// Handles expiry of the deadline returned by [`poll_timeout`](Self::poll_timeout).
    pub(super) fn handle_timeout(&mut self, now: Instant) {
        // Queue periodic queries only here. The result of one query can make the next one due
        // immediately, which would otherwise starve other events.
        if self.query_at.take_if(|at| *at <= now).is_some() {
            self.actions.push_back(Action::QueryTopology);
        }
        self.changed = true;
    }

    /// Returns the deadline for the next call to [`handle_timeout`](Self::handle_timeout).
    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        self.decide_at
    }

    /// Returns the next action. After each event, call this until it returns `None`.
    #[must_use]
    pub(super) fn poll_action(&mut self, now: Instant) -> Option<Action> {
        // Recompute once per batch of events. In a large mesh, pause between recomputations.
        if self.changed {
            if self.pause_until.is_some_and(|until| now < until) {
                self.decide_at = self.pause_until;
            } else {
                self.changed = false;
                self.pause_until = Some(now + UPDATE_INTERVAL_PER_HUNDRED * self.hundreds());
                self.update(now);
            }
        }

        self.actions.pop_front()
    }

    /// Starts afresh with a peer that has joined, returned, restarted or moved.
    fn handle_reachable(&mut self, id: PeerId, address: Option<IpAddr>, now: Instant) {
        let peer = self.peers.entry(id).or_insert_with(|| Peer::new(now));
        peer.changed_at = now;
        peer.reached_since.get_or_insert(now);

        // Probe results for the old address do not apply to the new one.
        if address.is_some() && peer.address != address {
            peer.address = address;
            peer.reached_since = Some(now);
        }

        // A new generation restarts the VXLAN probes.
        self.generations += 1;
        peer.generation = self.generations;

        // Reset a TCP connection that has failed or stalled. The kernel could take a long time to
        // time it out.
        let tcp_works = peer.tcp == TcpState::Open && peer.path != PathState::Down;
        if peer.tcp != TcpState::None && !tcp_works {
            debug!(peer = %id.short(), "peer is back; resetting the tunnel's TCP connection");
            peer.tcp = TcpState::None;
            self.actions.push_back(Action::Disconnect(id));
        }

        // Setting the paths again makes the tunnel recheck its keys with the peer.
        if let Some(paths) = peer.paths {
            self.actions.push_back(Action::SetPeer(id, paths));
        }
        self.schedule_query(now);
    }

    /// Notes that a peer has left the mesh. It keeps its paths, because its containers may still
    /// be running.
    fn handle_unreachable(&mut self, id: PeerId, now: Instant) {
        if let Some(peer) = self.peers.get_mut(&id) {
            peer.reached_since = None;
            peer.relayed_at = None;
        }
        self.schedule_query(now);
    }

    fn remove_peer(&mut self, id: PeerId) {
        debug!(peer = %id.short(), "removing all paths to a peer that is gone");
        let addresses: Vec<_> = match self.peers.remove(&id) {
            Some(peer) => peer.all_addresses().collect(),
            None => Vec::new(),
        };

        // A removed peer must not benefit from the grace period after our restart. If it has not
        // been seen since then, any of the former senders could be its address.
        if addresses.is_empty() {
            self.config.former_senders.clear();
        }
        for address in addresses {
            self.config.former_senders.remove(&address);
        }

        self.actions.push_back(Action::RemovePeer(id));
        self.actions.push_back(Action::Disconnect(id));
    }

    fn ensure_peer(&mut self, id: PeerId, now: Instant) -> &mut Peer {
        self.peers.entry(id).or_insert_with(|| Peer::new(now))
    }

    /// Returns the size of the mesh in hundreds of peers, by which intervals are scaled.
    fn hundreds(&self) -> u32 {
        (self.peers.len() / 100) as u32
    }

    fn schedule_query(&mut self, now: Instant) {
        let soon = now + TOPOLOGY_DEBOUNCE + TOPOLOGY_DEBOUNCE_PER_PEER * self.peers.len() as u32;
        bring_forward(&mut self.query_at, Some(soon));
    }

    /// Recomputes all derived state and queues the resulting actions.
    fn update(&mut self, now: Instant) {
        // Each step brings the deadline forward to when it next needs to run.
        self.decide_at = None;
        self.update_preferred_paths(now);
        self.update_confinement();
        self.update_paths(now);
        self.update_connections(now);
        self.update_senders(now);
        self.update_probes(now);
        self.update_choices(now);
        bring_forward(&mut self.decide_at, self.query_at);
    }

    /// Chooses the transport to each peer that shares a segment, and reports the changes.
    fn update_choices(&mut self, now: Instant) {
        let evidence: Vec<_> = self
            .peers
            .iter()
            .filter_map(|(id, peer)| Some((*id, self.evidence(peer)?)))
            .collect();

        let mut changes = Vec::new();
        for (id, evidence) in evidence {
            let peer = self
                .peers
                .get_mut(&id)
                .expect("the evidence is about known peers");
            let choice = peer.chooser.handle_evidence(&evidence, now);
            bring_forward(
                &mut self.decide_at,
                peer.chooser.poll_timeout(&evidence, now),
            );

            // A new chooser may arrive at the choice that was last reported, as when a peer leaves
            // all shared segments and later rejoins one.
            if let Some(choice) = choice
                && peer.reported != Some(choice)
            {
                debug!(peer = %id.short(), ?choice, ?evidence, "choosing a transport");
                changes.push((id, choice));
            }
        }
        self.report_choices(changes);
    }

    /// Queues the actions that put the choices for these known peers into effect.
    fn report_choices(&mut self, changes: Vec<(PeerId, Choice)>) {
        // Fetch missing nicknames first, so that the log can show them.
        if changes
            .iter()
            .any(|(id, _)| self.peers[id].nickname.is_empty())
        {
            self.actions.push_back(Action::QueryTopology);
        }

        for (id, choice) in changes {
            self.peers
                .entry(id)
                .and_modify(|peer| peer.reported = Some(choice));
            self.actions.push_back(Action::SetTransport(id, choice));
        }
    }

    /// Returns the selection inputs for a peer, or `None` if it shares no segment with this host.
    fn evidence(&self, peer: &Peer) -> Option<Evidence> {
        let shared_since = peer.shared_since?;
        let probed_since = shared_since.max(peer.trust_changed_at.unwrap_or(shared_since));
        let reached_since = peer.reached_since.filter(|_| !peer.is_trust_outdated);

        Some(Evidence {
            reached_since: reached_since.map(|since| since.max(probed_since)),
            plaintext: self.plaintext(peer),
            address: peer.address,
            has_worked: peer.proven_path().is_some(),
            is_behind_nat: peer.is_behind_nat(),
            has_vxlan: self.probe_retry_at.is_none(),
            vxlan: peer.vxlan,
            tunnel: peer.path,
        })
    }

    /// Returns whether the settings of both hosts permit unencrypted traffic between them.
    fn plaintext(&self, peer: &Peer) -> PlaintextPermission {
        let trusted = &self.config.encryption.trusted;
        let Some((remote, local)) = peer
            .preferred
            .as_ref()
            .and_then(|path| Some((path.remote, path.local?)))
        else {
            return PlaintextPermission::Forbidden;
        };

        // The peer's address arrives in an event, which may be behind its path.
        let is_current = peer.address.is_some_and(|to| is_within(trusted, to));
        let we_trust = is_current && is_within(trusted, remote) && is_within(trusted, local);
        match PlaintextPermission::of(we_trust, is_within(&peer.trusted, local)) {
            PlaintextPermission::Trusted if !peer.has_exit() => PlaintextPermission::OffNetwork,
            permission => permission,
        }
    }

    /// Converts a choice to its public form. `nic` is the interface that leads to the peer.
    pub(super) fn describe(&self, choice: Choice, nic: Option<&str>) -> SelectedTransport {
        SelectedTransport {
            transport: choice.transport,
            reason: choice
                .reason
                .text(&self.config, nic, |relay| self.name(relay)),
            fault: choice.reason.fault(),
        }
    }

    /// Returns a peer's display name.
    pub(super) fn name(&self, id: PeerId) -> String {
        let nickname = self.peers.get(&id).map_or("", |peer| &peer.nickname);
        id.called(nickname)
    }
}

impl Peer {
    fn new(now: Instant) -> Self {
        Self {
            nickname: String::new(),
            address: None,
            addresses: BTreeSet::new(),
            advertised: Vec::new(),
            mapping: None,
            reached_since: None,
            generation: 0,
            shared_since: None,
            relayed_at: None,
            links: Vec::new(),
            next_hop: None,
            trusted: Vec::new(),
            is_trust_outdated: false,
            trust_changed_at: None,
            path: PathState::Down,
            silent_since: now,
            changed_at: now,
            relay: None,
            paths: None,
            tcp: TcpState::None,
            vxlan: ProbeResult::default(),
            observed_address: None,
            chooser: Chooser::default(),
            reported: None,
            preferred: None,
            closed_until: None,
            session: None,
            answered_at: None,
            failures: Failures::default(),
        }
    }

    fn set_trust(&mut self, value: Option<&[u8]>, presence: Presence, now: Instant) {
        self.is_trust_outdated = value.is_some() && presence != Presence::Reachable;

        let trusted = value
            .and_then(|value| Vec::decode(value).ok())
            .unwrap_or_default();
        if trusted != self.trusted {
            self.trusted = trusted;
            self.trust_changed_at = Some(now);
        }
    }

    /// Returns whether no transport works.
    pub(super) fn is_down(&self) -> bool {
        self.reported
            .is_some_and(|choice| choice.reason == Reason::Unreachable)
    }

    /// Returns every address from which the peer's packets may come.
    fn all_addresses(&self) -> impl Iterator<Item = IpAddr> {
        self.addresses.iter().copied().chain(self.address)
    }
}

/// Moves `deadline` to `to` if that is earlier. `None` means no deadline.
fn bring_forward(deadline: &mut Option<Instant>, to: Option<Instant>) {
    *deadline = [*deadline, to].into_iter().flatten().min();
}

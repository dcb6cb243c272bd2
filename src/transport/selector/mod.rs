//! The sans-IO state machine that selects a transport and a tunnel path for each peer.
//!
//! Pass each event to the matching `handle_*` method, then call [`PathSelector::poll_action`] until
//! it returns `None`. Call [`PathSelector::handle_timeout`] at the deadline returned by
//! [`PathSelector::poll_timeout`].
//!
//! Most events only mark the state as changed. Routes, TCP connections, the VXLAN filter, probe
//! targets and transports are then recomputed for all peers in a single pass.

mod connect;
mod nat;
mod relay;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use ipnet::IpNet;

use self::connect::TcpState;
use super::Config;
use super::choice::{Choice, Chooser, Evidence, PlaintextPolicy};
use super::vxlan_probe::{ProbeResult, Target};
use crate::common::types::PeerId;
use crate::mesh::{Kind, MeshEvent, MeshStatus};
use crate::network::is_within;
use crate::network::record::Record;
use crate::network::{SelectedTransport, SharedPeers};
use crate::tunnel::{PathState, PeerRoute};

/// Interval at which the mesh topology is polled for relays while a peer has no direct path.
const TOPOLOGY_POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Added to the poll interval for every 100 peers. Each query returns all peers, and in a mesh of a
/// thousand there is often one without a direct path.
const TOPOLOGY_POLL_INTERVAL_PER_HUNDRED: Duration = Duration::from_secs(3);

/// Debounce delay between a mesh event and the topology query that it triggers.
const TOPOLOGY_DEBOUNCE: Duration = Duration::from_millis(100);

/// Added to the debounce delay for each known peer. In a large mesh, queries cost more and events
/// are more frequent while it forms.
const TOPOLOGY_DEBOUNCE_PER_PEER: Duration = Duration::from_millis(5);

/// Minimum interval between recomputations, for every 100 peers. Each pass visits all peers, and a
/// host that joins a large mesh receives several events per peer.
const UPDATE_INTERVAL_PER_HUNDRED: Duration = Duration::from_millis(25);

/// Delay before retrying a failed setup of the VXLAN probes.
const PROBE_RETRY_DELAY: Duration = Duration::from_secs(5);

/// Minimum interval between updates of the VXLAN filter, which come in bursts while a mesh forms.
/// VXLAN from a new host is dropped until the next update.
const FILTER_UPDATE_INTERVAL: Duration = Duration::from_millis(500);

/// How long after startup VXLAN is still accepted from hosts that were allowed before the restart
/// but have not reappeared in the mesh. Their daemons may be restarting too.
const FORMER_SENDER_GRACE_PERIOD: Duration = Duration::from_secs(600);

/// Length of an Ethernet header in bytes.
const ETHERNET_HEADER_LEN: u16 = 14;

/// An operation that the shell must perform.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Action {
    /// Query the mesh topology and pass it to [`PathSelector::handle_mesh_status`].
    QueryTopology,
    /// Set the tunnel's route to a peer.
    Route(PeerId, PeerRoute),
    /// Remove a peer from the tunnel.
    Unroute(PeerId),
    /// Replace the set of addresses that the VXLAN filter allows.
    AllowSenders(BTreeSet<IpAddr>),
    /// Replace the set of VXLAN probe targets.
    Probe(BTreeMap<PeerId, Target>),
    /// Open a TCP connection to carry tunnel datagrams to a peer.
    Connect(PeerId, SocketAddr),
    /// Close the TCP connection that carries tunnel datagrams to a peer.
    Disconnect(PeerId),
    /// Advertise this host's NAT mapping, or withdraw it.
    PublishMapping(Option<SocketAddr>),
    /// Notify the networks of a peer's new transport. See [`PathSelector::route`].
    SetTransport(PeerId, Choice),
}

/// Per-peer state.
pub(super) struct Peer {
    nickname: String,
    pub(super) address: Option<IpAddr>,
    /// All addresses that the peer advertises. Its packets may come from any of them.
    addresses: BTreeSet<IpAddr>,
    /// The NAT mapping that the peer advertises.
    pub(super) mapping: Option<SocketAddr>,
    pub(super) reached_since: Option<Instant>,
    generation: u64,
    /// When the peer started sharing a segment with this host.
    pub(super) shared_since: Option<Instant>,
    /// Whether this host relays packets to the peer on behalf of others.
    is_relay_target: bool,
    /// The peer's neighbours.
    pub(super) links: Vec<PeerId>,
    /// The next hop on the mesh route to the peer.
    pub(super) next_hop: Option<PeerId>,
    /// The subnets that the peer trusts.
    trusted: Vec<IpNet>,
    pub(super) path: PathState,
    pub(super) silent_since: Instant,
    /// When the peer's reachability, route or probe results last changed.
    pub(super) changed_at: Instant,
    pub(super) relay: Option<(PeerId, Instant)>,
    /// The route currently installed in the tunnel.
    pub(super) route: Option<PeerRoute>,
    tcp: TcpState,
    finding: ProbeResult,
    /// This host's tunnel address as observed by the peer.
    pub(super) observed_address: Option<SocketAddr>,
    chooser: Chooser,
    /// The choice last reported to the networks.
    reported: Option<Choice>,
}

/// Selects the transport and the tunnel path for each peer.
pub(super) struct PathSelector {
    pub(super) id: PeerId,
    pub(super) config: Config,
    pub(super) peers: BTreeMap<PeerId, Peer>,
    shared: SharedPeers,
    /// The addresses at which other hosts reach this host.
    pub(super) own_addresses: Vec<IpAddr>,
    pub(super) mapping: Option<SocketAddr>,
    /// The most recently requested VXLAN probe targets.
    probed: Option<BTreeMap<PeerId, Target>>,
    /// When to retry after the probes could not be set up.
    probe_retry_at: Option<Instant>,
    /// The last probe generation assigned. The counter is shared by all peers, so a peer that is
    /// removed and added again gets a new generation.
    generations: u64,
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
    pub(super) actions: VecDeque<Action>,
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

    /// Installs all routes in a newly started tunnel.
    pub(super) fn handle_tunnel(&mut self, now: Instant) {
        for (id, peer) in &mut self.peers {
            if let Some(route) = peer.route {
                peer.changed_at = now;
                self.actions.push_back(Action::Route(*id, route));
            }
        }
    }

    /// Handles a mesh event.
    pub(super) fn handle_mesh_event(&mut self, event: MeshEvent, now: Instant) {
        match event {
            MeshEvent::Reachable { peer, address } => {
                self.generations += 1;
                let generation = self.generations;
                let known = self.peer(peer, now);
                known.reached_since.get_or_insert(now);
                if address.is_some() && known.address != address {
                    known.address = address;
                    // Probe results for the old address do not apply to the new one.
                    known.reached_since = Some(now);
                }
                known.generation = generation;
                known.changed_at = now;
                // Setting the route again makes the tunnel recheck its keys with the peer.
                let route = known.route.map(|route| Action::Route(peer, route));
                // Reset a TCP connection that has failed or stalled. The kernel could take a long
                // time to time it out.
                let carries = known.tcp == TcpState::Open && known.path != PathState::Down;
                if !carries && known.tcp != TcpState::None {
                    known.tcp = TcpState::None;
                    self.actions.push_back(Action::Disconnect(peer));
                }
                self.actions.extend(route);
                self.schedule_query(now);
            }
            MeshEvent::Unreachable { peer } => {
                if let Some(known) = self.peers.get_mut(&peer) {
                    known.reached_since = None;
                    known.is_relay_target = false;
                }
                self.schedule_query(now);
            }
            MeshEvent::Forgotten { peer } | MeshEvent::Excluded { peer } => {
                if let Some(known) = self.peers.remove(&peer) {
                    for address in known.addresses.iter().chain(&known.address) {
                        self.config.former_senders.remove(address);
                    }
                    self.actions.push_back(Action::Unroute(peer));
                    self.actions.push_back(Action::Disconnect(peer));
                }
            }
            // A peer has at most one record of each of these kinds, so the name is ignored.
            MeshEvent::Record { owner, key, value } if key.kind == Kind::TRUST => {
                let subnets = value.and_then(|value| Vec::decode(&value).ok());
                self.peer(owner, now).trusted = subnets.unwrap_or_default();
            }
            MeshEvent::Record { owner, key, value } if key.kind == Kind::MAPPING => {
                let mapping = value.and_then(|value| SocketAddr::decode(&value).ok());
                self.peer(owner, now).mapping = mapping;
            }
            MeshEvent::Message { .. } | MeshEvent::Current | MeshEvent::Record { .. } => return,
        }
        self.changed = true;
    }

    /// Handles the result of [`Action::QueryTopology`].
    pub(super) fn handle_mesh_status(&mut self, status: MeshStatus) {
        for peer in status.peers {
            if peer.id == status.id {
                self.own_addresses = peer.addresses.iter().map(SocketAddr::ip).collect();
            }
            if let Some(known) = self.peers.get_mut(&peer.id) {
                known.nickname = peer.nickname;
                known.next_hop = peer.via;
                known.addresses = peer.addresses.iter().map(SocketAddr::ip).collect();
                known.links = peer.links;
            }
        }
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
        let is_probed = |probed: &BTreeMap<_, _>| probed.contains_key(&id);
        let vxlan_is_down =
            peer.finding.alive_since.is_none() && self.probed.as_ref().is_some_and(is_probed);
        peer.path == PathState::Down || vxlan_is_down
    }

    /// Handles a change of the tunnel's path to a peer.
    pub(super) fn handle_path(&mut self, peer: PeerId, path: PathState, now: Instant) {
        let Some(known) = self.peers.get_mut(&peer) else {
            return;
        };
        let answered = |path| matches!(path, PathState::Direct(_) | PathState::Relayed(_));
        if answered(known.path) && !answered(path) {
            known.silent_since = now;
        }
        known.changed_at = now;
        known.path = path;
        self.schedule_query(now);
        self.changed = true;
    }

    /// Records that another host wants to relay packets to `peer` through this host.
    pub(super) fn handle_unrouted(&mut self, peer: PeerId) {
        if let Some(known) = self.peers.get_mut(&peer) {
            known.is_relay_target = known.reached_since.is_some();
            self.changed = true;
        }
    }

    /// Records this host's tunnel address as observed by another peer.
    pub(super) fn handle_seen(&mut self, by: PeerId, at: SocketAddr) {
        if let Some(known) = self.peers.get_mut(&by) {
            known.observed_address = Some(at);
            self.update_mapping();
        }
    }

    /// Handles the result of [`Action::Probe`]. A failure is retried after [`PROBE_RETRY_DELAY`].
    pub(super) fn handle_probed(&mut self, are_set_up: bool, now: Instant) {
        self.probe_retry_at = (!are_set_up).then(|| now + PROBE_RETRY_DELAY);
        self.changed = true;
    }

    /// Handles a VXLAN probe result.
    pub(super) fn handle_finding(&mut self, peer: PeerId, finding: ProbeResult, now: Instant) {
        if let Some(known) = self.peers.get_mut(&peer) {
            known.changed_at = now;
            known.finding = finding;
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
        // Recompute once per batch of events.
        if self.changed && self.pause_until.is_some_and(|until| now < until) {
            self.decide_at = self.pause_until;
        } else if std::mem::take(&mut self.changed) {
            self.pause_until = Some(now + UPDATE_INTERVAL_PER_HUNDRED * self.hundreds());
            self.update(now);
        }
        self.actions.pop_front()
    }

    fn peer(&mut self, id: PeerId, now: Instant) -> &mut Peer {
        self.peers.entry(id).or_insert_with(|| Peer::new(now))
    }

    fn hundreds(&self) -> u32 {
        (self.peers.len() / 100) as u32
    }

    fn schedule_query(&mut self, now: Instant) {
        let soon = now + TOPOLOGY_DEBOUNCE + TOPOLOGY_DEBOUNCE_PER_PEER * self.peers.len() as u32;
        bring_forward(&mut self.query_at, Some(soon));
    }

    /// Recomputes all derived state and queues the resulting actions.
    fn update(&mut self, now: Instant) {
        self.decide_at = None;
        self.update_routes(now);
        self.update_connections(now);
        self.update_senders(now);
        self.update_probes(now);
        self.update_choices(now);
        bring_forward(&mut self.decide_at, self.query_at);
    }

    /// Updates the set of peers for which the tunnel needs keys, and the route to each.
    fn update_routes(&mut self, now: Instant) {
        let mut relays = BTreeMap::new();
        for (id, peer) in &self.peers {
            let wanted = self.shared.contains_key(id) || peer.is_relay_target;
            if wanted && let Some(relay) = self.relay(*id, peer, now) {
                relays.insert(*id, relay);
            }
        }
        let extra_delay = TOPOLOGY_POLL_INTERVAL_PER_HUNDRED * self.hundreds();
        let relays_in_use: BTreeSet<_> = relays.values().map(|(relay, _)| *relay).collect();
        for (id, peer) in &mut self.peers {
            let shares = self.shared.contains_key(id);
            peer.shared_since = shares.then(|| peer.shared_since.unwrap_or(now));
            if !(shares || peer.is_relay_target || relays_in_use.contains(id)) {
                if peer.route.take().is_some() {
                    self.actions.push_back(Action::Unroute(*id));
                    peer.path = PathState::Down;
                    peer.silent_since = now;
                    peer.chooser = Chooser::default();
                }
                continue;
            }
            if peer.route.is_none() {
                peer.silent_since = now;
            }
            let direct = matches!(peer.path, PathState::Direct(_));
            if !direct && peer.reached_since.is_some() {
                let silent = now.saturating_duration_since(peer.silent_since);
                let left = relay::direct_path_timeout(*id, peer).saturating_sub(silent);
                let wait = if left.is_zero() {
                    TOPOLOGY_POLL_INTERVAL
                } else {
                    left.min(TOPOLOGY_POLL_INTERVAL)
                };
                bring_forward(&mut self.decide_at, Some(now + wait));
                bring_forward(&mut self.query_at, Some(now + wait + extra_delay));
            }
            peer.relay = relays.get(id).copied();
            let route = PeerRoute {
                address: peer.tunnel_address(self.config.port, now),
                relay: peer.relay.map(|(relay, _)| relay),
            };
            if peer.route != Some(route) {
                peer.route = Some(route);
                peer.changed_at = now;
                self.actions.push_back(Action::Route(*id, route));
            }
        }
    }

    /// Updates the VXLAN filter to allow every peer for which the policy permits plaintext.
    ///
    /// Each peer selects its transport independently and may switch to VXLAN before this host does.
    /// Unreachable peers stay allowed, because their containers keep sending while their daemon
    /// restarts.
    fn update_senders(&mut self, now: Instant) {
        let mut senders: BTreeSet<IpAddr> = self
            .peers
            .values()
            .filter(|peer| self.plaintext(peer).allows())
            .flat_map(|peer| peer.addresses.iter().chain(&peer.address))
            .copied()
            .filter(|address| self.config.encryption.allows_vxlan_to(*address))
            .collect();
        let former_until = *self
            .former_until
            .get_or_insert(now + FORMER_SENDER_GRACE_PERIOD);
        if now < former_until {
            senders.extend(&self.config.former_senders);
            bring_forward(&mut self.decide_at, Some(former_until));
        }
        if self.senders == senders {
            return;
        }
        let pause = self.filter_update_at.filter(|at| *at > now);
        bring_forward(&mut self.decide_at, pause);
        if pause.is_none() {
            self.filter_update_at = Some(now + FILTER_UPDATE_INTERVAL);
            self.senders = senders.clone();
            self.actions.push_back(Action::AllowSenders(senders));
        }
    }

    /// Updates the VXLAN probe targets: peers that share a segment and may use plaintext.
    fn update_probes(&mut self, now: Instant) {
        let is_due = self.probe_retry_at.is_some_and(|at| at <= now);
        if self.probe_retry_at.is_some() && !is_due {
            return bring_forward(&mut self.decide_at, self.probe_retry_at);
        }
        let wanted: BTreeMap<_, _> = self
            .shared
            .iter()
            .filter_map(|(id, exchanged)| {
                let peer = self.peers.get(id)?;
                let target = Target {
                    address: peer.address.filter(|_| self.plaintext(peer).allows())?,
                    size: exchanged.saturating_add(ETHERNET_HEADER_LEN),
                    generation: peer.generation,
                };
                Some((*id, target))
            })
            .collect();
        if !is_due && self.probed.as_ref() == Some(&wanted) {
            return;
        }
        for (id, peer) in &mut self.peers {
            if !wanted.contains_key(id) {
                peer.finding = ProbeResult::default();
            }
        }
        // During a retry, VXLAN counts as unavailable until the shell reports success.
        self.probe_retry_at = is_due.then(|| now + PROBE_RETRY_DELAY);
        self.probed = Some(wanted.clone());
        self.actions.push_back(Action::Probe(wanted));
    }

    fn update_choices(&mut self, now: Instant) {
        let evidence: Vec<_> = self
            .peers
            .iter()
            .filter_map(|(id, peer)| Some((*id, self.evidence(peer)?)))
            .collect();
        let (mut choices, mut are_named) = (Vec::new(), true);
        for (id, evidence) in evidence {
            let Some(peer) = self.peers.get_mut(&id) else {
                continue;
            };
            let choice = peer.chooser.handle_evidence(&evidence, now);
            let timeout = peer.chooser.poll_timeout(&evidence, now);
            bring_forward(&mut self.decide_at, timeout);
            // Do not report an unchanged choice, as when a peer leaves all shared segments and
            // later rejoins one.
            if let Some(choice) = choice.filter(|choice| peer.reported != Some(*choice)) {
                peer.reported = Some(choice);
                are_named &= !peer.nickname.is_empty();
                choices.push(Action::SetTransport(id, choice));
            }
        }
        // Fetch missing nicknames first, so that the log can show them.
        if !are_named {
            self.actions.push_back(Action::QueryTopology);
        }
        self.actions.extend(choices);
    }

    /// Returns the selection inputs for a peer, or `None` if it shares no segment with this host.
    fn evidence(&self, peer: &Peer) -> Option<Evidence> {
        let shared_since = peer.shared_since?;
        Some(Evidence {
            reached_since: peer.reached_since.map(|since| since.max(shared_since)),
            plaintext: self.plaintext(peer),
            address: peer.address,
            has_vxlan: self.probe_retry_at.is_none(),
            vxlan: peer.finding,
            tunnel: peer.path,
        })
    }

    fn plaintext(&self, peer: &Peer) -> PlaintextPolicy {
        let encryption = &self.config.encryption;
        let we_trust = peer
            .address
            .is_some_and(|to| is_within(&encryption.trusted, to));
        let they_trust = self
            .own_addresses
            .iter()
            .any(|address| is_within(&peer.trusted, *address));
        PlaintextPolicy::of(encryption.encrypt, we_trust, they_trust)
    }

    /// Converts a choice to its public form. `nic` is the interface that leads to the peer.
    pub(super) fn describe(&self, choice: Choice, nic: Option<&str>) -> SelectedTransport {
        SelectedTransport {
            transport: choice.transport,
            reason: choice
                .reason
                .text(&self.config, nic, |relay| self.name(relay)),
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
            mapping: None,
            reached_since: None,
            generation: 0,
            shared_since: None,
            is_relay_target: false,
            links: Vec::new(),
            next_hop: None,
            trusted: Vec::new(),
            path: PathState::Down,
            silent_since: now,
            changed_at: now,
            relay: None,
            route: None,
            tcp: TcpState::None,
            finding: ProbeResult::default(),
            observed_address: None,
            chooser: Chooser::default(),
            reported: None,
        }
    }
}

/// Moves `deadline` to `to` if that is earlier. `None` means no deadline.
fn bring_forward(deadline: &mut Option<Instant>, to: Option<Instant>) {
    *deadline = [*deadline, to].into_iter().flatten().min();
}

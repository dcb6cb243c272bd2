//! Decides how frames reach each peer.
//!
//! Pure: there is no clock, socket or task inside. Call a `handle_*` function for each update, then draw
//! what is to be done with [`Core::poll_action`] until there is nothing more, and call
//! [`Core::handle_timeout`] when [`Core::poll_timeout`] says so.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use ipnet::IpNet;

use super::choice::{Choice, Chooser, Clearance, Evidence};
use super::connect::Tcp;
use super::route::is_within;
use super::{Policy, Route, relay};
use crate::datapath::tunnel::{PathState, PeerRoute};
use crate::datapath::vxlan_probe::{Finding, Target};
use crate::gather::Gather;
use crate::mesh::{Kind, MeshEvent, MeshStatus};
use crate::network::SharedPeers;
use crate::network::record::Record;
use crate::types::PeerId;

/// How often the mesh is asked for ways around, while a peer does not answer itself.
const LOOK_INTERVAL: Duration = Duration::from_secs(2);

/// How much longer that is for each full hundred of peers: the answer is about all of them, and among a thousand there is
/// often one that does not answer.
const LOOK_INTERVAL_PER_HUNDRED: Duration = Duration::from_secs(3);

/// How long updates of the mesh are collected before it is asked.
const SETTLE: Duration = Duration::from_millis(100);

/// How much longer updates of the mesh are collected for each known peer: in a large mesh there is more to
/// tell, and more updates while it forms.
const SETTLE_PER_PEER: Duration = Duration::from_millis(5);

/// The least time between two rounds of decisions, for each full hundred of peers. A round looks at all of them, and a host
/// that joins a large mesh has several updates about each.
const PAUSE_PER_HUNDRED: Duration = Duration::from_millis(25);

/// How long probes of VXLAN that could not be set up wait for the next try.
const PROBE_RETRY: Duration = Duration::from_secs(5);

/// The least time between two changes of whom VXLAN is allowed with: they come one after the other while a mesh forms. A new
/// host is not heard meanwhile.
const ADMIT_PAUSE: Duration = Duration::from_millis(500);

/// How long VXLAN is still taken from the hosts that sent it before the daemon was started again, if the
/// mesh does not tell of them: their daemons may be on their way up as well.
const FORMER_FOR: Duration = Duration::from_secs(600);

/// Bytes of an Ethernet header.
const ETHERNET: u16 = 14;

/// The settings that decide about transports.
#[derive(Debug, Clone)]
pub struct Config {
    /// The address to listen on; all without it.
    pub address: Option<IpAddr>,
    /// The port of all peers, for TCP and for the tunnel's UDP.
    pub port: u16,
    /// The UDP port of VXLAN.
    pub vxlan_port: u16,
    /// Which transports may carry frames.
    pub policy: Policy,
    /// With whom VXLAN was allowed when the daemon was started.
    pub former_senders: BTreeSet<IpAddr>,
}

/// What the shell has to do for the choice of transports.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Action {
    /// Ask the mesh who is connected with whom.
    Look,
    /// Tell the tunnel how a peer is reached.
    Route(PeerId, PeerRoute),
    /// Remove a peer from the tunnel.
    Unroute(PeerId),
    /// Allow VXLAN with exactly these addresses.
    Admit(BTreeSet<IpAddr>),
    /// Probe VXLAN to exactly these peers.
    Probe(BTreeMap<PeerId, Target>),
    /// Connect to a peer by TCP, for the tunnel's datagrams.
    Connect(PeerId, SocketAddr),
    /// Ends the TCP connection that carried datagrams to a peer.
    Disconnect(PeerId),
    /// Tell the other peers where a NAT lets this host be seen.
    PublishMapping(Option<SocketAddr>),
    /// Tell the networks what carries the frames for a peer from now on, as [`Core::route`] says it.
    Choose(PeerId, Choice),
}

/// What is known of one peer.
pub(super) struct Peer {
    nickname: String,
    pub(super) address: Option<IpAddr>,
    /// Where else it can be reached; what it sends may come from any of these.
    others: BTreeSet<IpAddr>,
    /// Where a NAT lets it be seen, as it says.
    pub(super) mapping: Option<SocketAddr>,
    pub(super) reached_since: Option<Instant>,
    generation: u64,
    /// Since when it has taken part in segments of this host.
    pub(super) shared_since: Option<Instant>,
    /// Whether others want packets passed on to it.
    passed_on: bool,
    /// Who is connected with it, and the next on the mesh's way to it.
    pub(super) links: Vec<PeerId>,
    pub(super) next_hop: Option<PeerId>,
    /// The subnets that it trusts.
    trusted: Vec<IpNet>,
    pub(super) path: PathState,
    pub(super) silent_since: Instant,
    /// When something changed last about how it is reached.
    pub(super) changed_at: Instant,
    pub(super) relay: Option<(PeerId, Instant)>,
    /// The route that the tunnel has for the peer.
    pub(super) route: Option<PeerRoute>,
    pub(super) tcp: Tcp,
    finding: Finding,
    /// The address at which the peer sees this host's tunnel.
    pub(super) sees_us: Option<SocketAddr>,
    chooser: Chooser,
    /// The choice that the networks were told last.
    told: Option<Choice>,
}

/// Decides which transport carries frames to each peer. It is a state machine without input and output of its
/// own.
pub(super) struct Core {
    pub(super) id: PeerId,
    pub(super) config: Config,
    pub(super) peers: BTreeMap<PeerId, Peer>,
    shared: SharedPeers,
    /// The addresses at which other hosts reach this host.
    pub(super) own_addresses: Vec<IpAddr>,
    pub(super) mapping: Option<SocketAddr>,
    /// The probes of VXLAN that were requested last.
    probed: Option<BTreeMap<PeerId, Target>>,
    /// When they are requested again, because they could not be set up.
    probe_again: Option<Instant>,
    /// The last generation of probes that was given to a peer. One that is removed and comes back gets another.
    generations: u64,
    look_at: Option<Instant>,
    /// The last one of the peers that were asked in turn.
    pub(super) asked_last: Option<PeerId>,
    /// Whether anything has changed that decisions depend on.
    changed: bool,
    /// When a decision may be another although nothing else changes.
    decide_at: Option<Instant>,
    /// The earliest time of the next round of decisions.
    pause_until: Option<Instant>,
    /// The hosts with which VXLAN is allowed.
    senders: BTreeSet<IpAddr>,
    /// When `senders` may change again.
    admit_at: Option<Instant>,
    /// Until when those of before the start count among them; `None` before the first updates.
    former_until: Option<Instant>,
    pub(super) actions: VecDeque<Action>,
}

impl Core {
    /// Makes the state of a peer that knows nothing of others yet.
    pub(super) fn new(id: PeerId, config: Config) -> Self {
        Self {
            id,
            senders: config.former_senders.clone(),
            admit_at: None,
            former_until: None,
            config,
            peers: BTreeMap::new(),
            shared: SharedPeers::new(),
            own_addresses: Vec::new(),
            mapping: None,
            probed: None,
            probe_again: None,
            generations: 0,
            look_at: None,
            asked_last: None,
            changed: false,
            decide_at: None,
            pause_until: None,
            actions: VecDeque::new(),
        }
    }

    /// Notes that the tunnel has started, which knows no peer yet.
    pub(super) fn handle_tunnel(&mut self, now: Instant) {
        for (id, peer) in &mut self.peers {
            if let Some(route) = peer.route {
                peer.changed_at = now;
                self.actions.push_back(Action::Route(*id, route));
            }
        }
    }

    /// Handles an event of the mesh.
    pub(super) fn handle_mesh_event(&mut self, event: MeshEvent, now: Instant) {
        match event {
            MeshEvent::Reachable { peer, address } => {
                self.generations += 1;
                let generation = self.generations;
                let known = self.peer(peer, now);
                known.reached_since.get_or_insert(now);
                if address.is_some() && known.address != address {
                    known.address = address;
                    // What was found out of another address says nothing of this one.
                    known.reached_since = Some(now);
                }
                known.generation = generation;
                known.changed_at = now;
                // The tunnel sees to its keys with the peer again.
                let route = known.route.map(|route| Action::Route(peer, route));
                // A connection that failed, or carries nothing any more, is made anew: it may be long until the kernel
                // gives it up.
                let carries = known.tcp == Tcp::Open && known.path != PathState::Down;
                if !carries && known.tcp != Tcp::None {
                    known.tcp = Tcp::None;
                    self.actions.push_back(Action::Disconnect(peer));
                }
                self.actions.extend(route);
                self.look_soon(now);
            }
            MeshEvent::Unreachable { peer } => {
                if let Some(known) = self.peers.get_mut(&peer) {
                    known.reached_since = None;
                    known.passed_on = false;
                }
                self.look_soon(now);
            }
            MeshEvent::Forgotten { peer } | MeshEvent::Excluded { peer } => {
                if let Some(known) = self.peers.remove(&peer) {
                    for address in known.others.iter().chain(&known.address) {
                        self.config.former_senders.remove(address);
                    }
                    self.actions.push_back(Action::Unroute(peer));
                    self.actions.push_back(Action::Disconnect(peer));
                }
            }
            // There is one record of each of these kinds.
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

    /// Takes the answer to [`Action::Look`], which tells who is connected with whom.
    pub(super) fn handle_mesh_status(&mut self, status: MeshStatus) {
        for peer in status.peers {
            if peer.id == status.id {
                self.own_addresses = peer.addresses.iter().map(SocketAddr::ip).collect();
            }
            if let Some(known) = self.peers.get_mut(&peer.id) {
                known.nickname = peer.nickname;
                known.next_hop = peer.via;
                known.others = peer.addresses.iter().map(SocketAddr::ip).gather();
                known.links = peer.links;
            }
        }
        self.update_mapping();
        self.changed = true;
    }

    /// Takes the peers that take part in segments of this host.
    pub(super) fn handle_shared(&mut self, shared: SharedPeers) {
        self.shared = shared;
        self.changed = true;
    }

    /// Whether a peer does not answer by each transport that it is expected to answer by.
    pub(super) fn is_silent(&self, id: PeerId, peer: &Peer) -> bool {
        let mut probed = self.probed.iter();
        let vxlan = peer.finding.answered_since.is_none();
        peer.path == PathState::Down || (vxlan && probed.any(|probed| probed.contains_key(&id)))
    }

    /// Takes the path by which packets of the tunnel reach a peer.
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
        self.look_soon(now);
        self.changed = true;
    }

    /// Notes that another host wants packets passed on to this peer.
    pub(super) fn handle_unrouted(&mut self, peer: PeerId) {
        if let Some(known) = self.peers.get_mut(&peer) {
            known.passed_on = known.reached_since.is_some();
            self.changed = true;
        }
    }

    /// Notes the address at which another peer sees this host's tunnel.
    pub(super) fn handle_seen(&mut self, by: PeerId, at: SocketAddr) {
        if let Some(known) = self.peers.get_mut(&by) {
            known.sees_us = Some(at);
            self.update_mapping();
        }
    }

    /// Notes whether the probes of [`Action::Probe`] are set up. If not, they are requested again after a while.
    pub(super) fn handle_probed(&mut self, are_set_up: bool, now: Instant) {
        self.probe_again = (!are_set_up).then(|| now + PROBE_RETRY);
        self.changed = true;
    }

    /// Takes the result of VXLAN's probes.
    pub(super) fn handle_finding(&mut self, peer: PeerId, finding: Finding, now: Instant) {
        if let Some(known) = self.peers.get_mut(&peer) {
            known.changed_at = now;
            known.finding = finding;
            self.changed = true;
        }
    }

    /// Notes that the connection of [`Action::Connect`] has ended, or could not be made.
    pub(super) fn handle_disconnected(&mut self, peer: PeerId, now: Instant) {
        if let Some(known) = self.peers.get_mut(&peer) {
            known.tcp = Tcp::FailedAt(now);
            self.changed = true;
        }
    }

    /// Has everything worked out again; to be called at the time that [`poll_timeout`](Self::poll_timeout) returns.
    pub(super) fn handle_timeout(&mut self, now: Instant) {
        // Only here: what a look tells may have the next one due at once, and other events are to be handled in between.
        if self.look_at.take_if(|at| *at <= now).is_some() {
            self.actions.push_back(Action::Look);
        }
        self.changed = true;
    }

    /// When to call [`handle_timeout`](Self::handle_timeout) at the latest.
    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        self.decide_at
    }

    /// Returns the next action for the shell. To be called after every other call until there is none.
    #[must_use]
    pub(super) fn poll_action(&mut self, now: Instant) -> Option<Action> {
        // Once for all the updates that came together.
        if self.changed && self.pause_until.is_some_and(|until| now < until) {
            self.decide_at = self.pause_until;
        } else if std::mem::take(&mut self.changed) {
            self.pause_until = Some(now + PAUSE_PER_HUNDRED * self.hundreds());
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

    fn look_soon(&mut self, now: Instant) {
        let soon = now + SETTLE + SETTLE_PER_PEER * self.peers.len() as u32;
        bring_forward(&mut self.look_at, Some(soon));
    }

    /// Works out everything that may follow from what has just changed.
    fn update(&mut self, now: Instant) {
        self.decide_at = None;
        self.update_routes(now);
        self.update_connections(now);
        self.update_senders(now);
        self.update_probes(now);
        self.update_choices(now);
        bring_forward(&mut self.decide_at, self.look_at);
    }

    /// The peers that the tunnel should have keys for, and how they are reached.
    fn update_routes(&mut self, now: Instant) {
        let mut relays = BTreeMap::new();
        for (id, peer) in &self.peers {
            let wanted = self.shared.contains_key(id) || peer.passed_on;
            if wanted && let Some(relay) = self.relay(*id, peer, now) {
                relays.insert(*id, relay);
            }
        }
        let look_later = LOOK_INTERVAL_PER_HUNDRED * self.hundreds();
        let passing: BTreeSet<_> = relays.values().map(|(relay, _)| *relay).gather();
        for (id, peer) in &mut self.peers {
            let shares = self.shared.contains_key(id);
            match shares {
                true => peer.shared_since = peer.shared_since.or(Some(now)),
                false => peer.shared_since = None,
            }
            if !(shares || peer.passed_on || passing.contains(id)) {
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
                let left = relay::silence_limit(*id, peer).saturating_sub(silent);
                let wait = match left.is_zero() {
                    true => LOOK_INTERVAL,
                    false => left.min(LOOK_INTERVAL),
                };
                bring_forward(&mut self.decide_at, Some(now + wait));
                bring_forward(&mut self.look_at, Some(now + wait + look_later));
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

    /// VXLAN may come from all peers that it may be used with: each of them chooses for itself how its frames
    /// travel, and may do so before this host does. One that cannot be reached may only be restarting its
    /// daemon, while its containers go on talking.
    fn update_senders(&mut self, now: Instant) {
        let peers = self.peers.values();
        let peers = peers.filter(|peer| self.clearance(peer).allows());
        let addresses = peers.flat_map(|peer| peer.others.iter().chain(&peer.address));
        let allowed = |address: &IpAddr| self.config.policy.allows_vxlan_to(*address);
        let mut senders: BTreeSet<IpAddr> = addresses.copied().filter(allowed).gather();
        let former_until = *self.former_until.get_or_insert(now + FORMER_FOR);
        if now < former_until {
            senders.extend(&self.config.former_senders);
            bring_forward(&mut self.decide_at, Some(former_until));
        }
        if self.senders == senders {
            return;
        }
        let pause = self.admit_at.filter(|at| *at > now);
        bring_forward(&mut self.decide_at, pause);
        if pause.is_none() {
            self.admit_at = Some(now + ADMIT_PAUSE);
            self.senders = senders.clone();
            self.actions.push_back(Action::Admit(senders));
        }
    }

    /// VXLAN is probed to the peers whose frames it may carry.
    fn update_probes(&mut self, now: Instant) {
        let is_due = self.probe_again.is_some_and(|at| at <= now);
        if self.probe_again.is_some() && !is_due {
            return bring_forward(&mut self.decide_at, self.probe_again);
        }
        let wanted: BTreeMap<_, _> = self
            .shared
            .iter()
            .filter_map(|(id, exchanged)| {
                let peer = self.peers.get(id)?;
                let target = Target {
                    address: peer.address.filter(|_| self.clearance(peer).allows())?,
                    size: exchanged.saturating_add(ETHERNET),
                    generation: peer.generation,
                };
                Some((*id, target))
            })
            .gather();
        if !is_due && self.probed.as_ref() == Some(&wanted) {
            return;
        }
        for (id, peer) in &mut self.peers {
            if !wanted.contains_key(id) {
                peer.finding = Finding::default();
            }
        }
        // It does not work yet, until that is said.
        self.probe_again = is_due.then(|| now + PROBE_RETRY);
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
            // A peer whose last container left and that has one again is reached as before.
            if let Some(choice) = choice.filter(|choice| peer.told != Some(*choice)) {
                peer.told = Some(choice);
                are_named &= !peer.nickname.is_empty();
                choices.push(Action::Choose(id, choice));
            }
        }
        // The log names the peers, and the mesh knows what they are called.
        if !are_named {
            self.actions.push_back(Action::Look);
        }
        self.actions.extend(choices);
    }

    /// What the choice for a peer depends on; nothing where there is nothing to choose.
    fn evidence(&self, peer: &Peer) -> Option<Evidence> {
        let shared_since = peer.shared_since?;
        Some(Evidence {
            reached_since: peer.reached_since.map(|since| since.max(shared_since)),
            clearance: self.clearance(peer),
            address: peer.address,
            has_vxlan: self.probe_again.is_none(),
            vxlan: peer.finding,
            tunnel: peer.path,
        })
    }

    fn clearance(&self, peer: &Peer) -> Clearance {
        let policy = &self.config.policy;
        let we_trust = peer
            .address
            .is_some_and(|to| is_within(&policy.trusted, to));
        let mut own = self.own_addresses.iter();
        let they_trust = own.any(|address| is_within(&peer.trusted, *address));
        Clearance::of(policy.encrypt, we_trust, they_trust)
    }

    /// A choice as the networks and people are told of it. `card` is the network card by which the peer is reached.
    pub(super) fn route(&self, choice: Choice, card: Option<&str>) -> Route {
        Route {
            transport: choice.transport,
            reason: choice
                .reason
                .text(&self.config, card, |relay| self.name(relay)),
        }
    }

    /// A peer as people know it.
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
            others: BTreeSet::new(),
            mapping: None,
            reached_since: None,
            generation: 0,
            shared_since: None,
            passed_on: false,
            links: Vec::new(),
            next_hop: None,
            trusted: Vec::new(),
            path: PathState::Down,
            silent_since: now,
            changed_at: now,
            relay: None,
            route: None,
            tcp: Tcp::None,
            finding: Finding::default(),
            sees_us: None,
            chooser: Chooser::default(),
            told: None,
        }
    }
}

/// Moves a deadline to this time, if that is earlier.
fn bring_forward(deadline: &mut Option<Instant>, to: Option<Instant>) {
    *deadline = [*deadline, to].into_iter().flatten().min();
}

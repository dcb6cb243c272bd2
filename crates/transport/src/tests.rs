//! Tests of one host's `PathSelector` in simulated time.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use bytes::Bytes;
use ipnet::IpNet;
use proptest::prelude::*;
use weave_common::types::PeerId;
use weave_mesh::addresses::{Choices, Path};
use weave_mesh::gossip::records::PeerInfo;
use weave_mesh::{
    ConnectionState, ConnectionStatus, Kind, MeshEvent, MeshStatus, PeerStatus, Presence,
};
use weave_network::record::Record;
use weave_network::{EncryptionSettings, SelectedTransport, SharedPeers, Transport};
use weave_tunnel::{PathState, PeerPaths, Usage};

use super::Config;
use super::probe_schedule::ActivePeers;
use super::selector::{Action, PathSelector};
use super::vxlan_probe::{ProbeResult, Target};

const ME: PeerId = PeerId::from_bytes([1; 16]);
const PEER: PeerId = PeerId::from_bytes([2; 16]);
const OTHER: PeerId = PeerId::from_bytes([3; 16]);
const ADDRESS: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(172, 16, 2, 2));
/// The address of a host that was allowed before the daemon restarted.
const FORMER: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(172, 16, 2, 99));
const SECOND: Duration = Duration::from_secs(1);

struct Host {
    selector: PathSelector,
    now: Instant,
    paths: BTreeMap<PeerId, PeerPaths>,
    probed: BTreeMap<PeerId, Target>,
    allowed: BTreeSet<IpAddr>,
    choices: Choices,
    exits: BTreeSet<(IpAddr, String)>,
    chosen: Vec<SelectedTransport>,
    connections: Vec<Action>,
    mapping: Option<SocketAddr>,
    links: Vec<PeerId>,
    sessions: Vec<ConnectionStatus>,
}

impl Host {
    /// Unless it must `encrypt`, the host and its peers trust each other's addresses.
    fn new(id: PeerId, encrypt: bool) -> Self {
        let config = Config {
            address: None,
            port: 7000,
            vxlan_port: 7001,
            encryption: trusting(if encrypt { Vec::new() } else { private() }),
            former_senders: BTreeSet::from([FORMER]),
            former_exits: BTreeSet::new(),
        };
        let now = Instant::now();
        let mut host = Self {
            selector: PathSelector::new(id, config),
            now,
            paths: BTreeMap::new(),
            probed: BTreeMap::new(),
            allowed: BTreeSet::from([FORMER]),
            choices: Choices::default(),
            exits: BTreeSet::new(),
            chosen: Vec::new(),
            connections: Vec::new(),
            mapping: None,
            links: Vec::new(),
            sessions: Vec::new(),
        };
        host.selector.handle_mesh_event(MeshEvent::Current, now);
        host.reach(PEER, ADDRESS);
        host.share();
        host
    }

    /// Makes a peer reachable at its preferred address.
    fn reach(&mut self, peer: PeerId, address: IpAddr) {
        let local = [10, 0, 0, 1].into();
        let path = Path {
            remote: address,
            local: Some(local),
            exits: ["eth0".to_owned()].into(),
            route_source: Some(local),
            is_listed: false,
            detour: None,
        };
        self.choices.paths.insert(peer, path);
        self.selector.handle_choices(self.choices.clone());

        let info = PeerInfo {
            nickname: String::new(),
            version: String::new(),
            addresses: vec![(address, 7000).into()],
            instance: 1,
            proof: None,
            preferred: vec![address],
        };
        let records = [("", info.encode())].into_iter().collect();
        let event = MeshEvent::records(peer, Kind::PEER, &records, Presence::Reachable);
        self.selector.handle_mesh_event(event, self.now);

        if self.selector.config.encryption.allows_vxlan() {
            let records = [("", private().encode())].into_iter().collect();
            let event = MeshEvent::records(peer, Kind::TRUST, &records, Presence::Reachable);
            self.selector.handle_mesh_event(event, self.now);
        }

        let address = Some(address);
        let event = MeshEvent::Reachable { peer, address };
        self.selector.handle_mesh_event(event, self.now);
        self.run_actions();
    }

    /// Makes the peer unreachable in both the mesh and the tunnel.
    fn lose(&mut self) {
        let event = MeshEvent::Unreachable { peer: PEER };
        self.selector.handle_mesh_event(event, self.now);
        self.path(PEER, PathState::Down);
    }

    /// Delivers a record published by the peer.
    fn receive_record(&mut self, kind: Kind, value: Bytes) {
        let records = [("any", value)].into_iter().collect();
        let event = MeshEvent::records(PEER, kind, &records, Presence::Reachable);
        self.selector.handle_mesh_event(event, self.now);
        self.run_actions();
    }

    fn share(&mut self) {
        let peers = SharedPeers::from([(PEER, 1450)]);
        self.selector.handle_shared(peers);
        self.run_actions();
    }

    fn path(&mut self, peer: PeerId, path: PathState) {
        self.selector.handle_path(peer, path, self.now);
        self.run_actions();
    }

    fn find(&mut self, answered: bool, intact: bool) {
        let result = ProbeResult {
            alive_since: answered.then_some(self.now),
            full_size: answered,
            intact_since: intact.then_some(self.now),
        };
        self.selector.handle_vxlan_result(PEER, result, self.now);
        self.run_actions();
    }

    /// Advances the clock, firing the selector's timeouts on the way.
    fn wait(&mut self, duration: Duration) {
        self.run_actions();
        let end = self.now + duration;
        while let Some(at) = self.selector.poll_timeout()
            && at <= end
        {
            self.now = at.max(self.now + Duration::from_millis(1));
            self.selector.handle_timeout(self.now);
            self.run_actions();
        }
        self.now = end;
    }

    fn run_actions(&mut self) {
        while let Some(action) = self.selector.poll_action(self.now) {
            match action {
                Action::QueryTopology => self.selector.handle_mesh_status(self.status()),
                Action::SetPeer(peer, paths) => {
                    self.paths.insert(peer, paths);
                }
                Action::RemovePeer(peer) => {
                    self.paths.remove(&peer);
                }
                Action::AllowSenders(senders) => self.allowed = senders,
                Action::Confine(confinement) => self.exits = confinement.exits,
                Action::Probe(peers) => self.probed = peers,
                Action::Connect(..) | Action::Disconnect(_) => self.connections.push(action),
                Action::PublishMapping(mapping) => self.mapping = mapping,
                Action::SetTransport(peer, choice) => {
                    // Peers that are in the topology must be logged with their nickname.
                    let known = self.status().peers.iter().any(|known| known.id == peer);
                    assert!(!known || self.selector.name(peer).starts_with("host"));
                    self.chosen
                        .push(self.selector.describe(choice, Some("eth0")));
                }
            }
        }
    }

    /// Returns a topology in which every peer is a neighbour of this host and of `links`.
    fn status(&self) -> MeshStatus {
        let peer = |id, address: [u8; 4]| PeerStatus {
            id,
            nickname: format!("host{}", id.as_bytes()[0]),
            version: String::new(),
            reachable: true,
            via: Some(id),
            addresses: vec![(address, 7000).into()],
            port: None,
            links: self.links.clone(),
            records: 0,
            changes: 0,
        };
        MeshStatus {
            rotation: None,
            shut_out: Vec::new(),
            missing: Vec::new(),
            removal: None,
            dial_outcomes: Default::default(),
            id: ME,
            nickname: String::new(),
            listening: Err(String::new()),
            swarm: false,
            password: false,
            generated: false,
            waiting: Vec::new(),
            targets: Vec::new(),
            connections: self.sessions.clone(),
            peers: vec![
                peer(ME, [10, 0, 0, 1]),
                peer(PEER, [172, 16, 2, 2]),
                peer(OTHER, [172, 16, 2, 3]),
            ],
            counters: Default::default(),
            tombstones: 0,
            name_tombstones: 0,
            warnings: Vec::new(),
        }
    }

    fn last(&self) -> (Transport, &str) {
        let selected = self.chosen.last().unwrap();
        (selected.transport, &selected.reason)
    }
}

fn trusting(trusted: Vec<ipnet::IpNet>) -> EncryptionSettings {
    EncryptionSettings { trusted }
}

fn private() -> Vec<IpNet> {
    Vec::from(["10.0.0.0/8", "172.16.0.0/12"].map(|subnet| subnet.parse().unwrap()))
}

fn direct(to: SocketAddr) -> PathState {
    PathState::Direct(to)
}

fn warns(host: &Host, text: &str) -> bool {
    let warnings = host.selector.warnings(host.now);
    let mut warnings = warnings.iter();
    warnings.any(|warning| warning.message.contains(text))
}

#[test]
fn traffic_is_encrypted_while_the_preferred_network_is_down() {
    let choose = |host: &mut Host, detour: Option<IpAddr>| {
        let path = host.choices.paths.get_mut(&PEER).unwrap();
        path.route_source = path.local.filter(|_| detour.is_none());
        path.exits = BTreeSet::from_iter(detour.is_none().then(|| "eth0".to_owned()));
        path.detour = detour;
        host.selector.handle_choices(host.choices.clone());
        host.wait(SECOND * 10);
    };
    let (chosen, public) = (
        (ADDRESS, 7000).into(),
        SocketAddr::from(([203, 0, 113, 2], 7000)),
    );

    let mut host = Host::new(ME, false);
    host.find(true, true);

    // A path that has never worked has not failed.
    choose(&mut host, Some(public.ip()));
    assert!(host.exits.is_empty() && !warns(&host, ""));

    choose(&mut host, None);
    host.path(PEER, direct(chosen));
    assert_eq!(host.exits, [(ADDRESS, "eth0".to_owned())].into());
    assert!(!warns(&host, ""));

    host.path(PEER, PathState::Down);
    choose(&mut host, Some(public.ip()));
    assert_eq!(host.last().0, Transport::Tunnel);
    assert!(warns(&host, "traffic has stopped"));
    let paths = host.paths[&PEER];
    assert_eq!(
        (paths.address, paths.preferred),
        (Some(public), Some(chosen))
    );
    host.path(PEER, direct(public));
    assert!(warns(&host, "traffic is encrypted"));

    choose(&mut host, None);
    host.path(PEER, direct(chosen));
    host.find(true, true);
    host.wait(SECOND * 5);
    assert_eq!(host.last().0, Transport::Vxlan);
    assert!(!warns(&host, ""));
}

#[test]
fn a_peer_without_a_path_is_encrypted_without_a_warning() {
    let mut host = Host::new(ME, false);
    host.selector.handle_choices(Choices::default());
    host.path(PEER, direct((ADDRESS, 7000).into()));
    host.wait(SECOND * 10);
    assert_eq!(host.last().0, Transport::Tunnel);
    assert!(host.exits.is_empty() && host.probed.is_empty() && !warns(&host, ""));

    // The peer was only slow to publish its address, so VXLAN needs no hold-down.
    host.reach(PEER, ADDRESS);
    host.find(true, true);
    assert_eq!(host.last().0, Transport::Vxlan);
}

#[test]
fn another_interface_carries_no_frames_until_a_probe_is_answered_by_it() {
    for has_restarted in [false, true] {
        let mut host = Host::new(ME, false);
        host.find(true, true);
        assert_eq!(host.last().0, Transport::Vxlan);
        if has_restarted {
            let config = Config {
                former_exits: host.exits.clone(),
                ..host.selector.config.clone()
            };
            host.selector = PathSelector::new(ME, config);
            let event = MeshEvent::Reachable {
                peer: PEER,
                address: Some(ADDRESS),
            };
            let trust = [("", private().encode())].into_iter().collect();
            let trust = MeshEvent::records(PEER, Kind::TRUST, &trust, Presence::Reachable);
            for event in [event, trust, MeshEvent::Current] {
                host.selector.handle_mesh_event(event, host.now);
            }
        }

        host.choices.paths.get_mut(&PEER).unwrap().exits = ["wan0".to_owned()].into();
        host.selector.handle_choices(host.choices.clone());
        host.share();
        assert_eq!(host.last().0, Transport::Tunnel);
        assert!(host.exits.is_empty());

        host.wait(SECOND * 30);
        assert_eq!(host.exits, [(ADDRESS, "wan0".to_owned())].into());
        assert_eq!(host.last().0, Transport::Tunnel);
        host.find(true, true);
        host.wait(SECOND * 6);
        assert_eq!(host.last().0, Transport::Vxlan);
    }
}

#[test]
fn the_tcp_fallback_dials_the_port_of_the_session() {
    for forwarded in ["172.16.2.2:443", "127.0.0.1:2222"] {
        let address = forwarded.parse().unwrap();
        let mut host = Host::new(OTHER, true);
        host.sessions.push(ConnectionStatus {
            address,
            outbound: true,
            state: ConnectionState::Established,
            reason: String::new(),
            peer: Some(PEER),
            nickname: None,
            rtt: None,
            retry_in: None,
        });
        host.wait(SECOND * 3);
        assert_eq!(host.connections, [Action::Connect(PEER, address)]);
    }
}

#[test]
fn a_path_that_keeps_failing_gets_a_warning() {
    let mut host = Host::new(ME, true);
    for _ in 0..3 {
        assert!(!warns(&host, "flapping"));
        for path in [PathState::OverTcp, PathState::Down] {
            host.path(PEER, path);
            host.wait(SECOND * 5);
        }
    }
    assert!(warns(&host, "flapping"));
    host.wait(SECOND * 60);
    assert!(!warns(&host, "flapping"));
}

fn direct_to_own_address() -> PathState {
    direct(SocketAddr::new(ADDRESS, 7000))
}

#[test]
fn excluded_peer_that_returns_gets_a_new_probe_generation() {
    let mut host = Host::new(ME, false);
    let before = host.probed[&PEER];
    host.selector
        .handle_mesh_event(MeshEvent::Excluded { peer: PEER }, host.now);
    host.reach(PEER, ADDRESS);
    assert_ne!(host.probed[&PEER], before);
}

#[test]
fn a_peer_is_down_while_no_transport_works() {
    for encrypt in [false, true] {
        let mut host = Host::new(ME, encrypt);
        host.wait(SECOND * 30);
        assert!(host.selector.peers[&PEER].is_down());

        host.path(PEER, direct_to_own_address());
        host.wait(SECOND * 5);
        assert!(!host.selector.peers[&PEER].is_down());

        host.path(PEER, PathState::Down);
        host.wait(SECOND * 30);
        assert!(host.selector.peers[&PEER].is_down());
    }
}

#[test]
fn a_peer_whose_daemon_has_stopped_is_not_down() {
    let mut host = Host::new(ME, true);
    host.path(PEER, direct_to_own_address());
    host.lose();
    host.wait(SECOND * 60);
    assert!(!host.selector.peers[&PEER].is_down());
}

#[test]
fn large_mesh_batches_updates_without_losing_any() {
    let mut host = Host::new(ME, false);
    for number in 10..210 {
        host.reach(PeerId::from_bytes([number; 16]), [10, 1, 0, number].into());
    }
    host.find(true, true);
    assert!(host.chosen.is_empty());
    host.wait(SECOND / 10);
    assert_eq!(host.last().0, Transport::Vxlan);
    host.wait(SECOND);
    assert!(host.allowed.contains(&[10, 1, 0, 209].into()));
}

#[test]
fn vxlan_is_probed_on_shared_segments_and_selected_when_it_works() {
    let mut host = Host::new(ME, false);
    assert_eq!(host.probed[&PEER].size, 1464);
    host.path(PEER, direct_to_own_address());
    host.find(true, true);
    assert_eq!(host.last().0, Transport::Vxlan);
    host.selector.handle_shared(SharedPeers::new());
    host.run_actions();
    assert!(host.probed.is_empty() && host.paths.is_empty());
    // An unchanged choice is not reported again.
    host.share();
    host.path(PEER, direct_to_own_address());
    host.find(true, true);
    assert_eq!(host.chosen.len(), 1);
}

#[test]
fn slow_topology_query_does_not_starve_other_events() {
    let mut host = Host::new(ME, false);
    // The next query is long overdue by the time the previous one completes.
    host.now += SECOND * 60;
    host.selector.handle_mesh_status(host.status());
    let mut actions = std::iter::from_fn(|| host.selector.poll_action(host.now));
    assert!(actions.all(|action| action != Action::QueryTopology));
    host.selector.handle_timeout(host.now);
    assert_eq!(
        host.selector.poll_action(host.now),
        Some(Action::QueryTopology)
    );
}

/// A host in a large mesh whose peers all share one segment.
struct LargeMesh {
    host: Host,
    others: Vec<(PeerId, IpAddr)>,
}

impl LargeMesh {
    fn new(count: u16) -> Self {
        let mut host = Host::new(ME, false);
        let other = |number: u16| {
            let [high, low] = number.to_be_bytes();
            let id = PeerId::from_bytes([[9, high, low, 0]; 4].concat().try_into().unwrap());
            (id, IpAddr::from([10, 9, high, low]))
        };
        let others: Vec<_> = (0..count).map(other).collect();
        for (peer, address) in &others {
            let (peer, address) = (*peer, Some(*address));
            let event = MeshEvent::Reachable { peer, address };
            host.selector.handle_mesh_event(event, host.now);
        }
        let shared = others.iter().map(|(id, _)| (*id, 1450)).collect();
        host.selector.handle_shared(shared);
        host.run_actions();
        for (id, address) in &others {
            let path = direct(SocketAddr::new(*address, 7000));
            host.selector.handle_path(*id, path, host.now);
            let result = ProbeResult {
                alive_since: Some(host.now),
                full_size: true,
                intact_since: Some(host.now),
            };
            host.selector.handle_vxlan_result(*id, result, host.now);
        }
        let mut mesh = Self { host, others };
        mesh.seconds(12, &ActivePeers::default());
        mesh
    }

    fn lose(&mut self, peer: PeerId) {
        let (selector, now) = (&mut self.host.selector, self.host.now);
        selector.handle_path(peer, PathState::Down, now);
    }

    /// Runs `count` probe rounds and returns the peers probed in each.
    fn seconds(&mut self, count: u32, used: &ActivePeers) -> Vec<BTreeSet<PeerId>> {
        let used = ActivePeers {
            tunnel: used.tunnel.clone(),
            vxlan: Some(used.vxlan.clone().unwrap_or_default()),
        };
        let probed = (0..count).map(|_| {
            self.host.wait(SECOND);
            self.host.selector.next_probe_round(&used, self.host.now)
        });
        probed.collect()
    }
}

#[test]
fn active_peers_are_probed_every_second_and_idle_peers_round_robin() {
    let mut mesh = LargeMesh::new(300);
    let idle = mesh.seconds(60, &ActivePeers::default());
    assert!(idle.iter().all(|probed| probed.len() == 5));
    assert_eq!(idle.iter().flatten().collect::<BTreeSet<_>>().len(), 300);
    let (by_vxlan, at) = mesh.others[7];
    let (by_tunnel, _) = mesh.others[200];
    let used = ActivePeers {
        tunnel: Usage {
            own: BTreeSet::from([by_tunnel]),
            ..Usage::default()
        },
        vxlan: Some(BTreeSet::from([at])),
    };
    for probed in mesh.seconds(10, &used) {
        assert!(probed.contains(&by_vxlan) && probed.contains(&by_tunnel));
        assert!(probed.len() <= 7);
    }
}

fn relayed_to(peer: PeerId) -> ActivePeers {
    let mut used = ActivePeers::default();
    used.tunnel.relayed.insert(peer);
    used
}

#[test]
fn relaying_to_a_peer_causes_probes_but_no_heartbeats() {
    let mut mesh = LargeMesh::new(100);
    let (peer, _) = mesh.others[7];
    let used = relayed_to(peer);
    let probed = mesh.seconds(10, &used);
    assert!(probed.iter().all(|round| round.contains(&peer)));
    let mut monitored = mesh.host.selector.needing_heartbeats(&used);
    assert!(monitored.all(|id| id != peer));
}

#[test]
fn a_relay_keeps_its_path_to_a_peer_only_while_it_is_used() {
    let mut mesh = LargeMesh::new(200);
    let host = &mut mesh.host;
    host.reach(OTHER, [172, 16, 2, 3].into());
    host.selector.handle_relay_request(OTHER, host.now);

    // In a mesh of this size, an idle path is probed every 41 seconds. One probe may be lost.
    for _ in 0..3 {
        mesh.seconds(82, &ActivePeers::default());
        assert!(mesh.host.paths.contains_key(&OTHER));
        mesh.seconds(1, &relayed_to(OTHER));
    }
    mesh.seconds(120, &ActivePeers::default());
    assert!(!mesh.host.paths.contains_key(&OTHER));
}

#[test]
fn small_mesh_probes_all_peers_every_second() {
    let mut mesh = LargeMesh::new(5);
    let idle = mesh.seconds(10, &ActivePeers::default());
    assert!(idle.iter().all(|probed| probed.len() == 5));
}

#[test]
fn all_peers_are_probed_if_the_kernel_does_not_report_activity() {
    let mut mesh = LargeMesh::new(100);
    let (selector, now) = (&mut mesh.host.selector, mesh.host.now);
    let probed = selector.next_probe_round(&ActivePeers::default(), now);
    assert_eq!(probed.len(), 100);
}

#[test]
fn lost_peers_are_watched_and_speed_up_probing_of_the_rest() {
    let mut mesh = LargeMesh::new(300);
    let [(one, _), (two, _)] = [mesh.others[100], mesh.others[200]];
    mesh.lose(one);
    let probed = mesh.seconds(5, &ActivePeers::default());
    let watched = |probed: &BTreeSet<_>| probed.contains(&one) && probed.len() == 6;
    assert!(probed.iter().all(watched));
    // A second failure suggests a common cause.
    mesh.lose(two);
    let probed = mesh.seconds(4, &ActivePeers::default());
    assert_eq!(probed.iter().flatten().collect::<BTreeSet<_>>().len(), 300);
}

#[test]
fn vxlan_filter_allows_only_known_peers_and_former_senders() {
    let mut host = Host::new(ME, false);
    // Peers reappear gradually after a restart, so former senders stay allowed.
    assert_eq!(host.allowed, BTreeSet::from([ADDRESS, FORMER]));
    host.selector.handle_shared(SharedPeers::new());
    let other = IpAddr::from([172, 16, 2, 3]);
    host.reach(OTHER, other);
    host.wait(SECOND);
    assert_eq!(host.allowed, BTreeSet::from([ADDRESS, other, FORMER]));
    host.wait(SECOND * 600);
    assert_eq!(host.allowed, BTreeSet::from([ADDRESS, other]));
    // An unreachable peer stays allowed: its daemon may just be restarting.
    let event = MeshEvent::Unreachable { peer: PEER };
    host.selector.handle_mesh_event(event, host.now);
    host.wait(SECOND);
    assert_eq!(host.allowed, BTreeSet::from([ADDRESS, other]));
    let event = MeshEvent::Forgotten { peer: PEER };
    host.selector.handle_mesh_event(event, host.now);
    host.run_actions();
    assert_eq!(host.allowed, BTreeSet::from([other]));
    let mut encrypting = Host::new(ME, true);
    encrypting.wait(SECOND * 600);
    assert!(encrypting.allowed.is_empty());
}

#[test]
fn excluded_peer_is_removed_from_the_former_senders() {
    let mut host = Host::new(ME, false);
    host.reach(OTHER, FORMER);
    host.wait(SECOND);
    assert!(host.allowed.contains(&FORMER));
    let event = MeshEvent::Excluded { peer: OTHER };
    host.selector.handle_mesh_event(event, host.now);
    host.wait(SECOND);
    assert_eq!(host.allowed, BTreeSet::from([ADDRESS]));
}

#[test]
fn expired_deadline_is_handled_when_another_event_comes_first() {
    let mut host = Host::new(ME, false);
    host.path(PEER, direct_to_own_address());
    host.find(true, true);
    host.wait(SECOND * 599);
    assert_eq!(host.allowed, BTreeSet::from([ADDRESS, FORMER]));
    // The ten-minute grace period expires while the machine is busy.
    host.now += SECOND * 2;
    host.selector.handle_relay_request(OTHER, host.now);
    host.run_actions();
    host.wait(SECOND);
    assert_eq!(host.allowed, BTreeSet::from([ADDRESS]));
}

#[test]
fn nic_corruption_selects_the_tunnel() {
    let mut host = Host::new(ME, false);
    host.path(PEER, direct_to_own_address());
    host.find(true, false);
    let reason = "eth0 corrupts VXLAN packets (checksum offload)";
    assert_eq!(host.last(), (Transport::Tunnel, reason));
    host.find(true, true);
    host.wait(SECOND * 6);
    assert_eq!(host.last().0, Transport::Vxlan);
}

#[test]
fn stalled_peer_keeps_vxlan_whichever_probe_fails_first() {
    let mut host = Host::new(ME, false);
    host.path(PEER, direct_to_own_address());
    host.find(true, true);
    host.wait(SECOND * 20);
    host.find(false, false);
    host.wait(SECOND);
    host.path(PEER, PathState::Down);
    host.wait(SECOND * 20);
    assert!(
        host.chosen
            .iter()
            .all(|selected| selected.transport == Transport::Vxlan)
    );
}

#[test]
fn without_trust_vxlan_is_not_probed_and_the_tunnel_is_selected() {
    let mut host = Host::new(ME, true);
    host.path(PEER, direct_to_own_address());
    assert!(host.probed.is_empty());
    assert_eq!(
        host.last(),
        (Transport::Tunnel, "the subnet is not trusted")
    );
}

#[test]
fn vxlan_is_probed_where_both_hosts_trust_the_subnet() {
    let mut host = Host::new(ME, true);
    let subnets = |subnet: &str| -> Vec<IpNet> { vec![subnet.parse().unwrap()] };
    host.selector.config.encryption.trusted = private();
    host.wait(SECOND);
    assert!(host.probed.is_empty());
    host.receive_record(Kind::TRUST, subnets("10.0.0.0/24").encode());
    assert!(host.probed.contains_key(&PEER));
    host.receive_record(Kind::TRUST, subnets("10.0.1.0/24").encode());
    assert!(host.probed.is_empty());
}

#[test]
fn a_subnet_that_becomes_trusted_is_probed_before_vxlan_counts_as_blocked() {
    let mut host = Host::new(ME, true);
    let subnets = |subnet: &str| -> Vec<IpNet> { vec![subnet.parse().unwrap()] };
    host.path(PEER, direct_to_own_address());
    host.receive_record(Kind::TRUST, subnets("10.0.0.0/24").encode());
    host.wait(SECOND * 10);

    host.selector
        .handle_encryption(trusting(private()), BTreeSet::new(), host.now);
    host.run_actions();
    assert!(!host.last().1.contains("blocked"));
    host.find(true, true);
    host.wait(SECOND * 6);
    assert_eq!(host.last().0, Transport::Vxlan);

    host.selector
        .handle_encryption(trusting(Vec::new()), host.allowed.clone(), host.now);
    host.wait(SECOND);
    assert_eq!(host.last().0, Transport::Tunnel);
    assert!(host.allowed.is_empty() && host.probed.is_empty());
}

proptest! {
    #[test]
    fn arbitrary_records_do_not_panic(value: Vec<u8>) {
        let mut host = Host::new(ME, true);
        host.receive_record(Kind::TRUST, value.clone().into());
        host.receive_record(Kind::MAPPING, value.into());
    }
}

#[test]
fn tunnel_falls_back_to_tcp_when_udp_is_blocked() {
    let connect = Action::Connect(PEER, SocketAddr::new(ADDRESS, 7000));
    for encrypt in [false, true] {
        let mut host = Host::new(ME, encrypt);
        host.wait(SECOND * 3);
        assert_eq!(host.connections, std::slice::from_ref(&connect));
        let over_tcp = PathState::OverTcp;
        host.path(PEER, over_tcp);
        host.wait(SECOND * 2);
        let reason = "UDP is blocked; the tunnel uses TCP";
        assert_eq!(host.last(), (Transport::Tunnel, reason));
        assert_eq!(host.chosen.len(), 1);
        // The peer restarts, or is partitioned without the kernel noticing.
        for has_ended in [true, false] {
            host.connections.clear();
            host.lose();
            if has_ended {
                host.selector.handle_disconnected(PEER, host.now);
            }
            host.wait(SECOND * 5);
            host.reach(PEER, ADDRESS);
            host.wait(SECOND * 3);
            let again = [Action::Disconnect(PEER), connect.clone()];
            assert_eq!(host.connections, again);
            host.path(PEER, over_tcp);
        }
        // The first successful UDP probe closes the connection.
        host.path(PEER, direct_to_own_address());
        assert_eq!(host.connections.last(), Some(&Action::Disconnect(PEER)));
    }
}

#[test]
fn larger_id_delays_connecting_and_retries_after_failure() {
    let mut later = Host::new(OTHER, false);
    later.wait(SECOND * 3);
    assert!(later.connections.is_empty());
    later.wait(SECOND * 3);
    assert_eq!(later.connections.len(), 1);
    later.selector.handle_disconnected(PEER, later.now);
    later.wait(SECOND * 13);
    assert_eq!(later.connections.len(), 2);
    assert_eq!(
        later.last().1,
        "the other host does not respond on UDP 7000 or UDP 7001"
    );
    // Both peers become reachable to each other at the same time.
    later.lose();
    later.wait(SECOND * 60);
    later.connections.clear();
    later.reach(PEER, ADDRESS);
    later.wait(SECOND * 3);
    assert_eq!(later.connections, [Action::Disconnect(PEER)]);
    later.wait(SECOND * 3);
    assert_eq!(later.connections.len(), 2);
}

#[test]
fn another_peer_relays_before_tcp_is_tried() {
    let mut host = Host::new(ME, false);
    let other = [172, 16, 2, 3].into();
    host.reach(OTHER, other);
    host.path(OTHER, direct(SocketAddr::new(other, 7000)));
    host.links = vec![OTHER];
    host.wait(SECOND * 5);
    assert_eq!(host.paths[&PEER].relay, Some(OTHER));
    assert!(host.connections.is_empty());
    let relayed = PathState::Relayed(OTHER);
    host.path(PEER, relayed);
    let reason = "traffic is relayed via host3 (0303030303)";
    assert_eq!(host.last(), (Transport::Tunnel, reason));
    host.wait(SECOND * 60);
    assert!(host.connections.is_empty());
}

#[test]
fn peer_behind_a_nat_is_tried_at_its_mapping() {
    let mut host = Host::new(ME, false);
    let mapping: SocketAddr = "198.51.100.9:40001".parse().unwrap();
    host.receive_record(Kind::MAPPING, mapping.encode());
    assert_eq!(host.paths[&PEER].address, Some((ADDRESS, 7000).into()));
    host.wait(SECOND * 5);
    assert_eq!(host.paths[&PEER].address, Some(mapping));
    host.path(PEER, direct(mapping));
    host.wait(SECOND * 60);
    assert_eq!(host.paths[&PEER].address, Some(mapping));
    assert_eq!(
        host.last(),
        (Transport::Tunnel, "the other host is behind a NAT")
    );
}

#[test]
fn mapping_is_advertised_only_behind_a_nat() {
    let mut host = Host::new(ME, false);
    host.wait(SECOND);
    host.selector
        .handle_observed_address(PEER, "10.0.0.1:7000".parse().unwrap());
    host.run_actions();
    assert_eq!(host.mapping, None);
    let mapping = "198.51.100.7:7000".parse().unwrap();
    host.selector.handle_observed_address(PEER, mapping);
    host.run_actions();
    assert_eq!(host.mapping, Some(mapping));
}

#[test]
fn without_vxlan_the_tunnel_carries_the_traffic() {
    let mut host = Host::new(ME, false);
    host.path(PEER, direct_to_own_address());
    host.selector.handle_probe_setup(false, host.now);
    host.wait(SECOND);
    assert_eq!(
        host.last(),
        (Transport::Tunnel, "this host cannot use VXLAN")
    );
    // The probe setup is retried.
    host.probed.clear();
    host.wait(SECOND * 6);
    assert!(!host.probed.is_empty());
}

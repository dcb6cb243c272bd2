//! One host's view of others, in made-up time.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use bytes::Bytes;
use ipnet::IpNet;
use proptest::prelude::*;

use super::core::{Action, Config, Core};
use super::turns::Used;
use super::{Policy, Route, Transport};
use crate::datapath::tunnel::{PathState, PeerRoute};
use crate::datapath::vxlan_probe::{Finding, Target};
use crate::mesh::{Key, Kind, MeshEvent, MeshStatus, PeerStatus};
use crate::network::SharedPeers;
use crate::network::record::Record;
use crate::types::PeerId;

const ME: PeerId = PeerId::from_bytes([1; 16]);
const PEER: PeerId = PeerId::from_bytes([2; 16]);
const OTHER: PeerId = PeerId::from_bytes([3; 16]);
const ADDRESS: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(192, 0, 2, 2));
/// Where a host was when the daemon ended.
const FORMER: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(192, 0, 2, 99));
const SECOND: Duration = Duration::from_secs(1);

struct Host {
    core: Core,
    now: Instant,
    route: BTreeMap<PeerId, PeerRoute>,
    probed: BTreeMap<PeerId, Target>,
    admitted: BTreeSet<IpAddr>,
    chosen: Vec<Route>,
    connections: Vec<Action>,
    mapping: Option<SocketAddr>,
    links: Vec<PeerId>,
}

impl Host {
    fn new(id: PeerId, encrypt: bool) -> Self {
        let config = Config {
            address: None,
            port: 7000,
            vxlan_port: 7001,
            policy: Policy {
                encrypt,
                trusted: Vec::new(),
            },
            former_senders: BTreeSet::from([FORMER]),
        };
        let now = Instant::now();
        let mut host = Self {
            core: Core::new(id, config),
            now,
            route: BTreeMap::new(),
            probed: BTreeMap::new(),
            admitted: BTreeSet::from([FORMER]),
            chosen: Vec::new(),
            connections: Vec::new(),
            mapping: None,
            links: Vec::new(),
        };
        host.reach(PEER, ADDRESS);
        host.share();
        host
    }

    fn reach(&mut self, peer: PeerId, address: IpAddr) {
        let address = Some(address);
        let event = MeshEvent::Reachable { peer, address };
        self.core.handle_mesh_event(event, self.now);
        self.act();
    }

    /// The mesh does not reach the peer any more, and it answers nothing.
    fn lose(&mut self) {
        let event = MeshEvent::Unreachable { peer: PEER };
        self.core.handle_mesh_event(event, self.now);
        self.path(PEER, PathState::Down);
    }

    /// The peer says something about how it is reached.
    fn hear(&mut self, kind: Kind, value: Bytes) {
        let event = MeshEvent::Record {
            owner: PEER,
            key: Key::new(kind, "any"),
            value: Some(value),
        };
        self.core.handle_mesh_event(event, self.now);
        self.act();
    }

    fn share(&mut self) {
        let peers = SharedPeers::from([(PEER, 1450)]);
        self.core.handle_shared(peers);
        self.act();
    }

    fn path(&mut self, peer: PeerId, path: PathState) {
        self.core.handle_path(peer, path, self.now);
        self.act();
    }

    fn find(&mut self, answered: bool, intact: bool) {
        let finding = Finding {
            answered_since: answered.then_some(self.now),
            full_size: answered,
            intact_since: intact.then_some(self.now),
        };
        self.core.handle_finding(PEER, finding, self.now);
        self.act();
    }

    /// Lets time pass, waking the core when it wants to be woken.
    fn wait(&mut self, duration: Duration) {
        self.act();
        let end = self.now + duration;
        while let Some(at) = self.core.poll_timeout()
            && at <= end
        {
            self.now = at.max(self.now + Duration::from_millis(1));
            self.core.handle_timeout(self.now);
            self.act();
        }
        self.now = end;
    }

    fn act(&mut self) {
        while let Some(action) = self.core.poll_action(self.now) {
            match action {
                Action::Look => self.core.handle_mesh_status(self.status()),
                Action::Route(peer, route) => drop(self.route.insert(peer, route)),
                Action::Unroute(peer) => drop(self.route.remove(&peer)),
                Action::Admit(senders) => self.admitted = senders,
                Action::Probe(peers) => self.probed = peers,
                Action::Connect(..) | Action::Disconnect(_) => self.connections.push(action),
                Action::PublishMapping(mapping) => self.mapping = mapping,
                Action::Choose(peer, choice) => {
                    // The log names those peers that the mesh knows.
                    let known = self.status().peers.iter().any(|known| known.id == peer);
                    assert!(!known || self.core.name(peer).starts_with("host"));
                    self.chosen.push(self.core.route(choice, Some("eth0")));
                }
            }
        }
    }

    /// All peers are connected with this host, and with those in `links`.
    fn status(&self) -> MeshStatus {
        let peer = |id, address: [u8; 4]| PeerStatus {
            id,
            nickname: format!("host{}", id.as_bytes()[0]),
            version: String::new(),
            reachable: true,
            via: Some(id),
            addresses: vec![(address, 7000).into()],
            links: self.links.clone(),
            records: 0,
            changes: 0,
        };
        MeshStatus {
            id: ME,
            nickname: String::new(),
            listening: Err(String::new()),
            swarm: false,
            password: false,
            targets: Vec::new(),
            connections: Vec::new(),
            peers: vec![
                peer(ME, [10, 0, 0, 1]),
                peer(PEER, [192, 0, 2, 2]),
                peer(OTHER, [192, 0, 2, 3]),
            ],
            counters: Default::default(),
            tombstones: Default::default(),
            warnings: Vec::new(),
        }
    }

    fn last(&self) -> (Transport, &str) {
        let route = self.chosen.last().unwrap();
        (route.transport, &route.reason)
    }
}

fn direct(to: SocketAddr) -> PathState {
    PathState::Direct(to)
}

fn at_home() -> PathState {
    direct(SocketAddr::new(ADDRESS, 7000))
}

#[test]
fn a_peer_that_is_excluded_and_back_at_once_is_probed_anew() {
    let mut host = Host::new(ME, false);
    let before = host.probed[&PEER];
    host.core
        .handle_mesh_event(MeshEvent::Excluded { peer: PEER }, host.now);
    host.reach(PEER, ADDRESS);
    assert_ne!(host.probed[&PEER], before);
}

#[test]
fn among_many_peers_updates_are_collected_and_none_is_left_out() {
    let mut host = Host::new(ME, false);
    for number in 10..210 {
        host.reach(PeerId::from_bytes([number; 16]), [10, 1, 0, number].into());
    }
    host.find(true, true);
    assert!(host.chosen.is_empty());
    host.wait(SECOND / 10);
    assert_eq!(host.last().0, Transport::Vxlan);
    host.wait(SECOND);
    assert!(host.admitted.contains(&[10, 1, 0, 209].into()));
}

#[test]
fn vxlan_is_probed_to_peers_with_shared_segments_and_taken_when_it_works() {
    let mut host = Host::new(ME, false);
    assert_eq!(host.probed[&PEER].size, 1464);
    host.path(PEER, at_home());
    host.find(true, true);
    let reason = "no password is set and UDP 7001 gets through";
    assert_eq!(host.last(), (Transport::Vxlan, reason));
    host.core.handle_shared(SharedPeers::new());
    host.act();
    assert!(host.probed.is_empty() && host.route.is_empty());
    // Nobody is told again what did not change.
    host.share();
    host.path(PEER, at_home());
    host.find(true, true);
    assert_eq!(host.chosen.len(), 1);
}

#[test]
fn a_slow_look_at_the_mesh_leaves_time_for_other_events() {
    let mut host = Host::new(ME, false);
    // The next look has been due for long when the one before is over.
    host.now += SECOND * 60;
    host.core.handle_mesh_status(host.status());
    let mut actions = std::iter::from_fn(|| host.core.poll_action(host.now));
    assert!(actions.all(|action| action != Action::Look));
    host.core.handle_timeout(host.now);
    assert_eq!(host.core.poll_action(host.now), Some(Action::Look));
}

/// A mesh of many hosts that share a segment and say nothing to each other: this one, and what was asked each second.
struct Crowd {
    host: Host,
    others: Vec<(PeerId, IpAddr)>,
}

impl Crowd {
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
            host.core.handle_mesh_event(event, host.now);
        }
        let shared = others.iter().map(|(id, _)| (*id, 1450)).collect();
        host.core.handle_shared(shared);
        host.act();
        for (id, address) in &others {
            let path = direct(SocketAddr::new(*address, 7000));
            host.core.handle_path(*id, path, host.now);
            let finding = Finding {
                answered_since: Some(host.now),
                full_size: true,
                intact_since: Some(host.now),
            };
            host.core.handle_finding(*id, finding, host.now);
        }
        let mut crowd = Self { host, others };
        crowd.seconds(12, &Used::default());
        crowd
    }

    fn lose(&mut self, peer: PeerId) {
        let (core, now) = (&mut self.host.core, self.host.now);
        core.handle_path(peer, PathState::Down, now);
    }

    /// Lets time pass; returns whom the host asked in each second.
    fn seconds(&mut self, count: u32, used: &Used) -> Vec<BTreeSet<PeerId>> {
        let used = Used {
            tunnel: used.tunnel.clone(),
            vxlan: Some(used.vxlan.clone().unwrap_or_default()),
        };
        let asked = (0..count).map(|_| {
            self.host.wait(SECOND);
            self.host.core.handle_use(&used, self.host.now)
        });
        asked.collect()
    }
}

#[test]
fn peers_in_use_are_asked_every_second_and_hundreds_of_others_in_turn() {
    let mut crowd = Crowd::new(300);
    let idle = crowd.seconds(60, &Used::default());
    assert!(idle.iter().all(|asked| asked.len() == 5));
    assert_eq!(idle.iter().flatten().collect::<BTreeSet<_>>().len(), 300);
    let (by_vxlan, at) = crowd.others[7];
    let (by_tunnel, _) = crowd.others[200];
    let used = Used {
        tunnel: BTreeSet::from([by_tunnel]),
        vxlan: Some(BTreeSet::from([at])),
    };
    for asked in crowd.seconds(10, &used) {
        assert!(asked.contains(&by_vxlan) && asked.contains(&by_tunnel));
        assert!(asked.len() <= 7);
    }
}

#[test]
fn in_a_small_mesh_all_are_asked_every_second() {
    let mut crowd = Crowd::new(5);
    let idle = crowd.seconds(10, &Used::default());
    assert!(idle.iter().all(|asked| asked.len() == 5));
}

#[test]
fn where_the_kernel_does_not_tell_who_is_in_use_all_are_asked() {
    let mut crowd = Crowd::new(100);
    let (core, now) = (&mut crowd.host.core, crowd.host.now);
    let asked = core.handle_use(&Used::default(), now);
    assert_eq!(asked.len(), 100);
}

#[test]
fn peers_that_are_lost_are_watched_and_all_others_asked_soon() {
    let mut crowd = Crowd::new(300);
    let [(one, _), (two, _)] = [crowd.others[100], crowd.others[200]];
    crowd.lose(one);
    let asked = crowd.seconds(5, &Used::default());
    let watched = |asked: &BTreeSet<_>| asked.contains(&one) && asked.len() == 6;
    assert!(asked.iter().all(watched));
    // It may not be their fault.
    crowd.lose(two);
    let asked = crowd.seconds(4, &Used::default());
    assert_eq!(asked.iter().flatten().collect::<BTreeSet<_>>().len(), 300);
}

#[test]
fn vxlan_is_taken_from_peers_before_any_is_sent_to_them_and_from_nobody_else() {
    let mut host = Host::new(ME, false);
    // The mesh tells of the peers one after the other: traffic of those before the start goes on.
    assert_eq!(host.admitted, BTreeSet::from([ADDRESS, FORMER]));
    host.core.handle_shared(SharedPeers::new());
    let other = IpAddr::from([192, 0, 2, 3]);
    host.reach(OTHER, other);
    host.wait(SECOND);
    assert_eq!(host.admitted, BTreeSet::from([ADDRESS, other, FORMER]));
    host.wait(SECOND * 600);
    assert_eq!(host.admitted, BTreeSet::from([ADDRESS, other]));
    // One whose daemon restarts is none that has gone.
    let event = MeshEvent::Unreachable { peer: PEER };
    host.core.handle_mesh_event(event, host.now);
    host.wait(SECOND);
    assert_eq!(host.admitted, BTreeSet::from([ADDRESS, other]));
    let event = MeshEvent::Forgotten { peer: PEER };
    host.core.handle_mesh_event(event, host.now);
    host.act();
    assert_eq!(host.admitted, BTreeSet::from([other]));
    let mut encrypting = Host::new(ME, true);
    encrypting.wait(SECOND * 600);
    assert!(encrypting.admitted.is_empty());
}

#[test]
fn an_excluded_peer_is_no_former_sender_any_more() {
    let mut host = Host::new(ME, false);
    host.reach(OTHER, FORMER);
    host.wait(SECOND);
    assert!(host.admitted.contains(&FORMER));
    let event = MeshEvent::Excluded { peer: OTHER };
    host.core.handle_mesh_event(event, host.now);
    host.wait(SECOND);
    assert_eq!(host.admitted, BTreeSet::from([ADDRESS]));
}

#[test]
fn what_is_due_is_done_although_another_event_comes_first() {
    let mut host = Host::new(ME, false);
    host.path(PEER, at_home());
    host.find(true, true);
    host.wait(SECOND * 599);
    assert_eq!(host.admitted, BTreeSet::from([ADDRESS, FORMER]));
    // The ten minutes end while the machine is busy.
    host.now += SECOND * 2;
    host.core.handle_unrouted(OTHER);
    host.act();
    host.wait(SECOND);
    assert_eq!(host.admitted, BTreeSet::from([ADDRESS]));
}

#[test]
fn packets_that_a_network_card_damages_take_the_tunnel() {
    let mut host = Host::new(ME, false);
    host.path(PEER, at_home());
    host.find(true, false);
    let reason = "eth0 damages packets inside VXLAN (checksum offload)";
    assert_eq!(host.last(), (Transport::Tunnel, reason));
    host.find(true, true);
    host.wait(SECOND * 6);
    assert_eq!(host.last().0, Transport::Vxlan);
}

#[test]
fn a_peer_whose_daemon_stands_still_keeps_vxlan_whichever_probe_it_answered_last() {
    let mut host = Host::new(ME, false);
    host.path(PEER, at_home());
    host.find(true, true);
    host.wait(SECOND * 20);
    host.find(false, false);
    host.wait(SECOND);
    host.path(PEER, PathState::Down);
    host.wait(SECOND * 20);
    assert!(
        host.chosen
            .iter()
            .all(|route| route.transport == Transport::Vxlan)
    );
}

#[test]
fn with_a_password_nobody_is_probed_and_the_tunnel_is_taken() {
    let mut host = Host::new(ME, true);
    host.path(PEER, at_home());
    assert!(host.probed.is_empty());
    assert_eq!(host.last(), (Transport::Tunnel, "a password is set"));
}

#[test]
fn with_a_password_vxlan_is_probed_where_both_hosts_trust_the_subnet() {
    let mut host = Host::new(ME, true);
    let subnets = |subnet: &str| -> Vec<IpNet> { vec![subnet.parse().unwrap()] };
    host.core.config.policy.trusted = subnets("192.0.2.0/24");
    host.wait(SECOND);
    assert!(host.probed.is_empty());
    host.hear(Kind::TRUST, subnets("10.0.0.0/24").encode());
    assert!(host.probed.contains_key(&PEER));
    host.hear(Kind::TRUST, subnets("10.0.1.0/24").encode());
    assert!(host.probed.is_empty());
}

proptest! {
    #[test]
    fn no_record_of_a_peer_makes_decoding_panic(value: Vec<u8>) {
        let mut host = Host::new(ME, true);
        host.hear(Kind::TRUST, value.clone().into());
        host.hear(Kind::MAPPING, value.into());
    }
}

#[test]
fn where_no_udp_is_answered_tcp_is_the_last_resort() {
    let connect = Action::Connect(PEER, SocketAddr::new(ADDRESS, 7000));
    for encrypt in [false, true] {
        let mut host = Host::new(ME, encrypt);
        host.wait(SECOND * 3);
        assert_eq!(host.connections, std::slice::from_ref(&connect));
        let over_tcp = PathState::OverTcp;
        host.path(PEER, over_tcp);
        host.wait(SECOND * 2);
        let reason = "no UDP gets through; TCP 7000 carries the tunnel";
        assert_eq!(host.last(), (Transport::Tunnel, reason));
        assert_eq!(host.chosen.len(), 1);
        // The other host restarts, or is cut off for a while, which the kernel has not noticed yet.
        for has_ended in [true, false] {
            host.connections.clear();
            host.lose();
            if has_ended {
                host.core.handle_disconnected(PEER, host.now);
            }
            host.wait(SECOND * 5);
            host.reach(PEER, ADDRESS);
            host.wait(SECOND * 3);
            let again = [Action::Disconnect(PEER), connect.clone()];
            assert_eq!(host.connections, again);
            host.path(PEER, over_tcp);
        }
        // The first UDP probe that is answered ends it.
        host.path(PEER, at_home());
        assert_eq!(host.connections.last(), Some(&Action::Disconnect(PEER)));
    }
}

#[test]
fn a_connection_is_made_by_one_side_first_and_tried_again() {
    let mut later = Host::new(OTHER, false);
    later.wait(SECOND * 3);
    assert!(later.connections.is_empty());
    later.wait(SECOND * 3);
    assert_eq!(later.connections.len(), 1);
    later.core.handle_disconnected(PEER, later.now);
    later.wait(SECOND * 13);
    assert_eq!(later.connections.len(), 2);
    assert_eq!(
        later.last().1,
        "the peer answers on neither UDP 7000 nor UDP 7001"
    );
    // Both find each other again at the same time.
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
    let other = [192, 0, 2, 3].into();
    host.reach(OTHER, other);
    host.path(OTHER, direct(SocketAddr::new(other, 7000)));
    host.links = vec![OTHER];
    host.wait(SECOND * 5);
    assert_eq!(host.route[&PEER].relay, Some(OTHER));
    assert!(host.connections.is_empty());
    let relayed = PathState::Relayed(OTHER);
    host.path(PEER, relayed);
    let reason = "the peer is reached by way of host3 (0303030303) only";
    assert_eq!(host.last(), (Transport::Tunnel, reason));
    host.wait(SECOND * 60);
    assert!(host.connections.is_empty());
}

#[test]
fn a_peer_behind_a_nat_is_looked_for_where_others_see_it() {
    let mut host = Host::new(ME, false);
    let mapping: SocketAddr = "198.51.100.9:40001".parse().unwrap();
    host.hear(Kind::MAPPING, mapping.encode());
    assert_eq!(host.route[&PEER].address, Some((ADDRESS, 7000).into()));
    host.wait(SECOND * 5);
    assert_eq!(host.route[&PEER].address, Some(mapping));
    host.path(PEER, direct(mapping));
    host.wait(SECOND * 60);
    assert_eq!(host.route[&PEER].address, Some(mapping));
    assert_eq!(host.last(), (Transport::Tunnel, "the peer is behind a NAT"));
}

#[test]
fn others_are_told_of_a_nat_and_of_nothing_else() {
    let mut host = Host::new(ME, false);
    host.wait(SECOND);
    host.core
        .handle_seen(PEER, "10.0.0.1:7000".parse().unwrap());
    host.act();
    assert_eq!(host.mapping, None);
    let mapping = "198.51.100.7:7000".parse().unwrap();
    host.core.handle_seen(PEER, mapping);
    host.act();
    assert_eq!(host.mapping, Some(mapping));
}

#[test]
fn without_vxlan_the_tunnel_carries_the_traffic() {
    let mut host = Host::new(ME, false);
    host.path(PEER, at_home());
    host.core.handle_probed(false, host.now);
    host.wait(SECOND);
    assert_eq!(
        host.last(),
        (Transport::Tunnel, "this host cannot use VXLAN")
    );
    // It is tried again.
    host.probed.clear();
    host.wait(SECOND * 6);
    assert!(!host.probed.is_empty());
}
